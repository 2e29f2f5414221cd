//! The runs of one map, and the jobs that write them to files and merge them.
//!
//! Runs cover consecutive intervals of sequence numbers, and records beyond the interval of their run are
//! dead. The newest records can therefore be discarded without I/O. Merging is size-tiered: `fan_in` runs of
//! one level become one of the next, so both the number of runs and the number of times that a record is
//! written are logarithmic.

use std::io;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use rutile_base::spill::SpillFile;
use rutile_proto::key::KeyRange;
use rutile_runs::{Cursor, Merge, Run, Source};

use super::filter::{Filter, FilteredWriter};
use super::{Page, SpillConfig, spill_error};
use crate::error::{Error, Result};

/// Size of the keys and payloads at which a page ends.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Size from which a payload fills most of its block.
const LARGE_PAYLOAD_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
struct RunRef {
    run: Arc<Run>,
    filter: Filter,
    /// The start of the interval of sequence numbers.
    first: u64,
    /// The exclusive end of that interval.
    end: u64,
    level: u8,
}

/// The spilled records of a map. A clone is a cheap snapshot.
#[derive(Clone, Debug)]
pub(crate) struct RunSet {
    /// Oldest first.
    runs: Vec<RunRef>,
    /// Whether a merge keeps all live records of a key, instead of only the newest.
    keeps_versions: bool,
    /// The first failure of a read, shared with all snapshots. `None` until there is a run.
    failure: Option<Arc<OnceLock<String>>>,
}

impl Default for RunSet {
    fn default() -> Self {
        RunSet::new(true)
    }
}

impl RunSet {
    pub const fn new(keeps_versions: bool) -> Self {
        RunSet { runs: Vec::new(), keeps_versions, failure: None }
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Returns the sequence number after those of all live records.
    pub fn end(&self) -> u64 {
        self.runs.last().map_or(0, |part| part.end)
    }

    pub fn size_bytes(&self) -> u64 {
        self.runs.iter().map(|part| part.run.size_bytes()).sum()
    }

    pub fn memory_bytes(&self) -> usize {
        self.runs.iter().map(|part| part.run.memory_bytes() + part.filter.size_bytes()).sum()
    }

    /// Returns the size of the runs that jobs have yet to write to files.
    pub fn unwritten_bytes(&self, config: &SpillConfig) -> usize {
        if config.on_disk { self.runs.iter().map(|part| part.run.unwritten_bytes()).sum() } else { 0 }
    }

    /// Fails if a read has ever failed.
    pub fn check(&self) -> Result<()> {
        match self.failure.as_ref().and_then(|failure| failure.get()) {
            Some(message) => Err(Error::Spill { message: message.clone(), is_full: false }),
            None => Ok(()),
        }
    }

    /// Returns the result of a read, or records its failure and returns an empty one.
    fn or_fail<T: Default>(&self, result: io::Result<T>) -> T {
        result.unwrap_or_else(|error| {
            if let Some(failure) = &self.failure {
                failure.get_or_init(|| error.to_string());
            }
            T::default()
        })
    }

    /// Iterates over the runs that have sequence numbers below `below`, newest first.
    fn runs_below(&self, below: u64) -> impl Iterator<Item = &RunRef> {
        self.runs.iter().rev().filter(move |part| part.first < below)
    }

    /// Returns `false` if `key` certainly has no record. It does no I/O.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        !self.is_empty() && {
            let hash = Filter::hash(key);
            self.runs.iter().any(|part| part.filter.may_contain(hash))
        }
    }

    /// Returns the payload of the newest record of `key` whose sequence number is below `below`.
    #[inline]
    pub fn get(&self, key: &[u8], below: u64) -> Option<Bytes> {
        if self.is_empty() { None } else { self.or_fail(self.try_get(key, below)) }
    }

    fn try_get(&self, key: &[u8], below: u64) -> io::Result<Option<Bytes>> {
        let hash = Filter::hash(key);
        for part in self.runs_below(below).filter(|part| part.filter.may_contain(hash)) {
            let mut cursor = part.run.cursor();
            cursor.seek(key, below.min(part.end))?;
            if let Some(entry) = cursor.current().filter(|entry| entry.key == key) {
                return Ok(Some(detach(cursor.share(entry.payload))));
            }
        }
        Ok(None)
    }

    /// Examines at most `limit` keys of a range in scan order, and returns what [`RunSet::get`] finds for
    /// them.
    pub fn page(&self, range: &KeyRange, reverse: bool, limit: usize, below: u64) -> Page<Bytes> {
        self.or_fail(self.try_page(range, reverse, limit, below))
    }

    fn try_page(&self, range: &KeyRange, reverse: bool, limit: usize, below: u64) -> io::Result<Page<Bytes>> {
        let mut scans = Vec::new();
        for part in self.runs_below(below) {
            let mut scan =
                Scan { cursor: part.run.cursor(), range, reverse, below: below.min(part.end), head: None };
            scan.start()?;
            if scan.head.is_some() {
                scans.push(scan);
            }
        }
        let mut entries = Vec::new();
        let mut examined = 0;
        let mut bytes = 0;
        loop {
            let keys = scans.iter().filter_map(|scan| scan.head.as_ref().map(|(key, _)| key));
            let nearest = if reverse { keys.max() } else { keys.min() };
            let Some(key) = nearest.map(|key| Bytes::copy_from_slice(key)) else {
                return Ok((entries, None));
            };
            let mut newest: Option<Bytes> = None;
            for scan in &mut scans {
                if let Some((_, payload)) = scan.head.take_if(|(head, _)| *head == key) {
                    newest = newest.or(payload);
                    scan.step()?;
                }
            }
            examined += 1;
            bytes += key.len() + newest.as_ref().map_or(0, Bytes::len);
            let last = (examined >= limit || bytes >= PAGE_BYTES_MAX).then(|| key.clone());
            entries.extend(newest.map(|payload| (key, detach(payload))));
            if last.is_some() {
                return Ok((entries, last));
            }
        }
    }

    /// Adds a run whose sequence numbers lie from [`RunSet::end`] to just below `end`.
    pub fn push(&mut self, writer: FilteredWriter, end: u64, config: &SpillConfig) {
        let (run, filter) = writer.finish().expect("the run is in memory");
        let first = self.end();
        assert!(first < end, "a run covers at least one sequence number");
        self.failure.get_or_insert_default();
        self.runs.push(RunRef { run: Arc::new(run), filter, first, end, level: 0 });
        self.limit_filters(config);
    }

    fn limit_filters(&mut self, config: &SpillConfig) {
        while self.runs.iter().map(|part| part.filter.size_bytes()).sum::<usize>() > config.filter_bytes_max()
        {
            let filters = self.runs.iter_mut().map(|part| &mut part.filter);
            match filters.max_by_key(|filter| filter.size_bytes()) {
                Some(largest) if largest.size_bytes() > 8 => largest.halve(),
                _ => return,
            }
        }
    }

    /// Discards the records from the sequence number `seq` on.
    pub fn truncate(&mut self, seq: u64) {
        self.runs.retain(|part| part.first < seq);
        if let Some(last) = self.runs.last_mut() {
            last.end = last.end.min(seq);
        }
    }

    /// Returns a snapshot without the runs that end before the sequence number `seq`.
    pub fn since(&self, seq: u64) -> RunSet {
        let mut snapshot = self.clone();
        snapshot.runs.retain(|part| part.end > seq);
        snapshot
    }

    /// Returns the next merge or write that is due.
    pub fn next_job(&self, config: &SpillConfig) -> Option<Job> {
        let is_one_level = |parts: &&[RunRef]| parts.iter().all(|part| part.level == parts[0].level);
        let is_unwritten = |parts: &&[RunRef]| config.on_disk && parts[0].run.unwritten_bytes() > 0;
        let merged = self.runs.windows(config.fan_in.max(2)).find(is_one_level);
        let inputs = merged.or_else(|| self.runs.windows(1).find(is_unwritten))?;
        Some(Job { inputs: inputs.to_vec(), keeps_versions: self.keeps_versions, config: *config })
    }

    /// Replaces the inputs of a job with its result. Does nothing if they have changed or belong to another
    /// set.
    pub fn install(&mut self, done: &Merged, config: &SpillConfig) {
        let is_same = |(a, b): (&RunRef, &RunRef)| Arc::ptr_eq(&a.run, &b.run) && a.end == b.end;
        let are_inputs = |parts: &[RunRef]| parts.iter().zip(&done.inputs).all(is_same);
        if let Some(start) = self.runs.windows(done.inputs.len()).position(are_inputs) {
            self.runs.drain(start + 1..start + done.inputs.len());
            self.runs[start] = done.output.clone();
            self.limit_filters(config);
        }
    }
}

/// Copies a small payload, so that keeping it does not keep its block in memory.
fn detach(payload: Bytes) -> Bytes {
    if payload.len() < LARGE_PAYLOAD_BYTES { Bytes::copy_from_slice(&payload) } else { payload }
}

/// Visits the distinct keys of one run in scan order.
struct Scan<'a> {
    /// At the first record above the key of `head`, or in a reverse scan at the first record of that key.
    cursor: Cursor,
    range: &'a KeyRange,
    reverse: bool,
    below: u64,
    /// The current key, and the payload of its newest record below `below`. `None` at the end.
    head: Option<(Bytes, Option<Bytes>)>,
}

impl Scan<'_> {
    fn start(&mut self) -> io::Result<()> {
        if !self.reverse {
            self.cursor.seek(&self.range.start, u64::MAX)?;
        } else if !self.range.end.is_empty() {
            self.cursor.seek(&self.range.end, u64::MAX)?;
        }
        self.step()
    }

    /// Sets `head`, which is `None`, to the next key.
    fn step(&mut self) -> io::Result<()> {
        let cursor = &mut self.cursor;
        if self.reverse && !cursor.previous()? {
            return Ok(());
        }
        let Some(entry) = cursor.current().filter(|entry| self.range.contains(entry.key)) else {
            return Ok(());
        };
        let key = cursor.share(entry.key);
        if self.reverse {
            cursor.seek(&key, self.below)?;
        } else {
            cursor.advance(&key, self.below)?;
        }
        let version = cursor.current().filter(|entry| entry.key == &key[..]);
        let payload = version.map(|entry| cursor.share(entry.payload));
        if self.reverse {
            cursor.seek(&key, u64::MAX)?;
        } else {
            cursor.advance(&key, 0)?;
        }
        self.head = Some((key, payload));
        Ok(())
    }
}

/// Work on the runs of a map that needs no access to the map: it writes one run to a file, or merges several.
#[derive(Debug)]
pub struct Job {
    /// Consecutive runs, oldest first.
    inputs: Vec<RunRef>,
    keeps_versions: bool,
    config: SpillConfig,
}

/// The result of a [`Job`], to be passed to [`SpillMap::install`](super::SpillMap::install).
#[derive(Debug)]
pub struct Merged {
    inputs: Vec<RunRef>,
    output: RunRef,
}

impl Job {
    /// Runs the job, on another thread if it writes a file. Cancel-safe: dropping the future stops it.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a file cannot be written or read.
    pub async fn run(self) -> Result<Merged> {
        if !self.config.on_disk {
            return self.run_blocking();
        }
        let caller = Arc::new(());
        let weak_caller = Arc::downgrade(&caller);
        let result = tokio::task::spawn_blocking(move || self.execute(&weak_caller)).await;
        drop(caller);
        result.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(spill_error)
    }

    /// Runs the job on this thread.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a file cannot be written or read.
    pub fn run_blocking(self) -> Result<Merged> {
        let caller = Arc::new(());
        self.execute(&Arc::downgrade(&caller)).map_err(spill_error)
    }

    /// Runs the job, unless `caller` is dropped first.
    fn execute(self, caller: &Weak<()>) -> io::Result<Merged> {
        let oldest = &self.inputs[0];
        let newest = &self.inputs[self.inputs.len() - 1];
        let output = if self.inputs.len() == 1 {
            RunRef { run: Arc::new(oldest.run.copy_to_file()?), ..oldest.clone() }
        } else {
            let (run, filter) = self.merge(caller)?;
            RunRef {
                run: Arc::new(run),
                filter,
                first: oldest.first,
                end: newest.end,
                level: oldest.level + 1,
            }
        };
        Ok(Merged { inputs: self.inputs, output })
    }

    fn merge(&self, caller: &Weak<()>) -> io::Result<(Run, Filter)> {
        let file = if self.config.on_disk { Some(Arc::new(SpillFile::create()?)) } else { None };
        let filter_keys = self.inputs.iter().map(|part| part.filter.keys).sum();
        let mut writer = FilteredWriter::with_file(&self.config, filter_keys, file);
        // The merge is stable, so adding the newest run first puts the records of each key in descending
        // order.
        let mut merge = Merge::new(0);
        for part in self.inputs.iter().rev() {
            merge.add(MergeInput { cursor: part.run.scan()?, end: part.end });
        }
        let mut last_key: Option<Bytes> = None;
        while let Some(MergeInput { cursor, end }) = merge.first()
            && let Some(entry) = cursor.current()
        {
            if caller.strong_count() == 0 {
                return Err(io::ErrorKind::Interrupted.into());
            }
            if entry.seq < *end && last_key.as_deref() != Some(entry.key) {
                writer.add(entry.key, entry.seq, |out| out.extend_from_slice(entry.payload));
                writer.write_blocks()?;
                last_key = (!self.keeps_versions).then(|| cursor.share(entry.key));
            }
            merge.next()?;
        }
        writer.finish()
    }
}

/// A run that a job merges.
struct MergeInput {
    cursor: Cursor,
    /// The sequence number from which the records of the run are dead.
    end: u64,
}

impl Source for MergeInput {
    fn key(&self) -> Option<&[u8]> {
        self.cursor.key()
    }

    fn next(&mut self) -> io::Result<()> {
        self.cursor.next()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::spill::range_after;

    const CONFIG: SpillConfig = SpillConfig::tiny();

    /// Adds a run with one record per key, whose payload is its sequence number.
    fn push(set: &mut RunSet, keys: &[u8]) {
        let mut records: Vec<(u8, u64)> = keys.iter().copied().zip(set.end()..).collect();
        records.sort_by_key(|&(key, seq)| (key, u64::MAX - seq));
        let mut writer = FilteredWriter::new(&CONFIG, keys.len());
        for (key, seq) in records {
            writer.add(&[key], seq, |out| out.extend_from_slice(&seq.to_be_bytes()));
        }
        let end = set.end() + keys.len() as u64;
        set.push(writer, end, &CONFIG);
    }

    fn scan(set: &RunSet, range: KeyRange, reverse: bool, below: u64) -> Vec<(Bytes, Bytes)> {
        let mut entries = Vec::new();
        let mut rest = Some(range);
        while let Some(range) = rest {
            let (page, last) = set.page(&range, reverse, 3, below);
            entries.extend(page);
            rest = range_after(&range, last, reverse);
        }
        entries
    }

    #[test]
    fn damaged_block_is_reported_from_then_on() {
        let mut set = RunSet::new(true);
        push(&mut set, &[1, 2, 3, 4, 5, 6, 7, 8]);
        Arc::get_mut(&mut set.runs[0].run).unwrap().corrupt(14);
        let snapshot = set.clone();
        assert!(set.get(&[8], u64::MAX).is_some() && set.check().is_ok());
        assert_eq!(snapshot.get(&[1], u64::MAX), None);
        set.truncate(0);
        assert!(matches!(set.check(), Err(Error::Spill { is_full: false, .. })));
    }

    #[test]
    fn result_of_a_job_is_discarded_after_a_truncation() {
        let mut set = RunSet::new(true);
        push(&mut set, &[1, 2]);
        push(&mut set, &[3, 4]);
        let done = set.next_job(&CONFIG).unwrap().run_blocking().unwrap();
        set.truncate(3);
        set.install(&done, &CONFIG);
        assert_eq!((set.runs.len(), set.get(&[4], u64::MAX)), (2, None));
    }

    #[test]
    fn filters_are_bounded_and_miss_no_key() {
        let mut set = RunSet::new(false);
        let config = SpillConfig { block_bytes: 4096, ..CONFIG };
        for seq in 0..4u64 {
            let mut writer = FilteredWriter::new(&config, 2000);
            for number in 0..2000u64 {
                writer.add(&(number * 4 + seq).to_be_bytes(), seq, |_| ());
            }
            set.push(writer, seq + 1, &config);
        }
        let filter_bytes: usize = set.runs.iter().map(|part| part.filter.size_bytes()).sum();
        assert!(filter_bytes <= config.filter_bytes_max());
        assert!((0..8000u64).all(|number| set.get(&number.to_be_bytes(), u64::MAX).is_some()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn reads_match_a_list_of_writes(
            steps in prop::collection::vec((prop::collection::vec(0u8..6, 1..40), 0usize..200, any::<bool>()), 1..8),
            (start, end) in (0u8..3, 3u8..7),
        ) {
            let mut set = RunSet::new(true);
            let mut writes = Vec::<u8>::new();
            for (keys, kept, merges) in steps {
                push(&mut set, &keys);
                writes.extend(keys);
                while let Some(job) = set.next_job(&CONFIG).filter(|_| merges) {
                    set.install(&job.run_blocking().unwrap(), &CONFIG);
                }
                set.truncate(kept as u64);
                writes.truncate(kept);
            }
            for below in (0..=writes.len()).rev().step_by(7) {
                let record = |(key, seq): (&u8, u64)| (Bytes::from(vec![*key]), Bytes::from(seq.to_be_bytes().to_vec()));
                let mut model = BTreeMap::<Bytes, Bytes>::new();
                model.extend(writes[..below].iter().zip(0u64..).map(record));
                let below = if below == writes.len() { u64::MAX } else { below as u64 };
                for key in 0u8..7 {
                    prop_assert_eq!(set.get(&[key], below), model.get(&[key][..]).cloned());
                }
                for range in [KeyRange::default(), KeyRange::new(vec![start], vec![end])] {
                    let mut expected: Vec<(Bytes, Bytes)> =
                        model.clone().into_iter().filter(|(key, _)| range.contains(key)).collect();
                    prop_assert_eq!(scan(&set, range.clone(), false, below), expected.clone());
                    expected.reverse();
                    prop_assert_eq!(scan(&set, range, true, below), expected);
                }
            }
        }
    }
}
