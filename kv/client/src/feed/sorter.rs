//! An external sorter for the changes that a feed has received but not yet returned.
//!
//! Changes that do not fit in memory go to sorted runs in spill files. A run stores each change as two records, its
//! position and then its values, so that a merge holds only one key per run in memory. A record is a length, a CRC32 and
//! a partial `FeedChange`. A file is deleted when all its runs have been read.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use prost::Message;
use rutile_base::Reservation;
use rutile_base::spill::{SpillFile, SpillReader};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::FeedChange;

/// Size at which a batch ends.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Number of unfinished runs at which they are merged into one.
const RUNS_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// Size from which a file takes no further runs.
const FILE_BYTES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 256 << 20 };
const READ_BUFFER_BYTES: usize = 16 << 10;
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Number of changes for which an empty sorter keeps room.
const IDLE_CAPACITY_MAX: usize = 4096;

/// The unread part of a run.
type Run = BufReader<io::Take<SpillReader>>;

type Order = (u64, u64, Bytes);

fn order(change: &FeedChange) -> Order {
    (change.commit_ts, change.start_ts, change.key.clone())
}

fn size_bytes(change: &FeedChange) -> usize {
    size_of::<FeedChange>() + change.encoded_len()
}

/// Sorts in descending order, so that changes can be taken from the end.
fn sort_descending(changes: &mut [FeedChange]) {
    changes
        .sort_unstable_by(|a, b| (b.commit_ts, b.start_ts, &b.key).cmp(&(a.commit_ts, a.start_ts, &a.key)));
}

fn write_record(out: &mut impl Write, change: &FeedChange) -> io::Result<()> {
    let encoded = change.encode_to_vec();
    out.write_all(&(encoded.len() as u32).to_le_bytes())?;
    out.write_all(&crc32fast::hash(&encoded).to_le_bytes())?;
    out.write_all(&encoded)
}

fn read_record(run: &mut Run) -> io::Result<FeedChange> {
    let mut len = [0u8; 4];
    let mut checksum = [0u8; 4];
    run.read_exact(&mut len)?;
    run.read_exact(&mut checksum)?;
    let mut encoded = vec![0u8; u32::from_le_bytes(len) as usize];
    run.read_exact(&mut encoded)?;
    if crc32fast::hash(&encoded) != u32::from_le_bytes(checksum) {
        return Err(io::Error::other("a record has a wrong checksum"));
    }
    FeedChange::decode(Bytes::from(encoded)).map_err(io::Error::other)
}

/// Sorts changes by `(commit_ts, start_ts, key)` and removes duplicates. Its methods may block on files. After an error
/// it must be dropped.
pub(super) struct Sorter {
    bytes_max: usize,
    /// The changes in memory; in descending order if `is_sorted`.
    memory: Vec<FeedChange>,
    is_sorted: bool,
    bytes: usize,
    reservation: Reservation,
    /// Whether the memory budget has asked for a spill.
    must_spill: bool,
    /// The unfinished runs, by the position of their next change and their number.
    runs: BTreeMap<(Order, u64), Run>,
    last_run_number: u64,
    /// The file of the last run.
    file: Weak<SpillFile>,
    /// The position of the last change that was returned.
    returned: Option<Order>,
}

impl Sorter {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            memory: Vec::new(),
            is_sorted: true,
            bytes: 0,
            reservation: Reservation::in_process(),
            must_spill: false,
            runs: BTreeMap::new(),
            last_run_number: 0,
            file: Weak::new(),
            returned: None,
        }
    }

    /// Adds changes, which must be later than any timestamp passed to `take`. Never blocks.
    pub(super) fn add(&mut self, changes: Vec<FeedChange>) {
        self.is_sorted &= changes.is_empty();
        self.bytes += changes.iter().map(size_bytes).sum::<usize>();
        self.memory.extend(changes);
        self.update_reservation();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.memory.is_empty() && self.runs.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.bytes_max || self.must_spill
    }

    /// Returns whether the sorter has files, needs one, or has more than one batch to sort.
    pub(super) fn may_block(&self) -> bool {
        !self.runs.is_empty() || self.is_full() || self.bytes > BATCH_BYTES_MAX
    }

    /// Moves the changes from memory to a new run.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        let file = match self.file.upgrade() {
            Some(file) if file.len() < FILE_BYTES_MAX => file,
            _ => Arc::new(SpillFile::create()?),
        };
        self.file = Arc::downgrade(&file);
        let start = file.len();
        let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, &*file);
        let merges_runs = self.runs.len() >= RUNS_MAX;
        let kept_runs = if merges_runs { BTreeMap::new() } else { std::mem::take(&mut self.runs) };
        while let Some(FeedChange { key, value, old_value, start_ts, commit_ts }) =
            self.pop(Timestamp::MAX)?
        {
            write_record(&mut out, &FeedChange { key, start_ts, commit_ts, ..FeedChange::default() })?;
            write_record(&mut out, &FeedChange { value, old_value, ..FeedChange::default() })?;
        }
        out.flush()?;
        self.runs = kept_runs;
        self.update_reservation();
        self.last_run_number += 1;
        let run = BufReader::with_capacity(READ_BUFFER_BYTES, file.reader(start).take(file.len() - start));
        self.advance(self.last_run_number, run)
    }

    /// Removes the next batch of changes up to `until`. It is empty if there are none.
    pub(super) fn take(&mut self, until: Timestamp) -> io::Result<Vec<FeedChange>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(change) = self.pop(until)?
        {
            let position = Some(order(&change));
            if self.returned != position {
                self.returned = position;
                bytes += size_bytes(&change);
                batch.push(change);
            }
        }
        self.update_reservation();
        Ok(batch)
    }

    fn update_reservation(&mut self) {
        if self.memory.is_empty() {
            self.memory.shrink_to(IDLE_CAPACITY_MAX);
        }
        self.must_spill = !self.reservation.resize_or_spill(self.bytes);
    }

    /// Reads the position of a run's next change and keeps the run under it, unless the run has ended.
    fn advance(&mut self, number: u64, mut run: Run) -> io::Result<()> {
        if !run.fill_buf()?.is_empty() {
            let position = order(&read_record(&mut run)?);
            self.runs.insert((position, number), run);
        }
        Ok(())
    }

    /// Removes the first change, unless it is after `until`.
    fn pop(&mut self, until: Timestamp) -> io::Result<Option<FeedChange>> {
        if !std::mem::replace(&mut self.is_sorted, true) {
            sort_descending(&mut self.memory);
        }
        let is_in_run = self.runs.first_key_value().is_some_and(|((head, _), _)| {
            head.0 <= until.0 && self.memory.last().is_none_or(|change| *head <= order(change))
        });
        if is_in_run && let Some((((commit_ts, start_ts, key), number), mut run)) = self.runs.pop_first() {
            let FeedChange { value, old_value, .. } = read_record(&mut run)?;
            self.advance(number, run)?;
            return Ok(Some(FeedChange { key, value, old_value, start_ts, commit_ts }));
        }
        let change = self.memory.pop_if(|change| change.commit_ts <= until.0);
        self.bytes -= change.as_ref().map_or(0, size_bytes);
        Ok(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(n: u64) -> FeedChange {
        FeedChange {
            commit_ts: n / 3,
            start_ts: 1,
            key: vec![(n % 3) as u8].into(),
            value: (n % 2 == 1).then(|| Bytes::from(n.to_string())),
            old_value: (n % 5 == 1).then(Bytes::new),
        }
    }

    #[test]
    fn spilled_changes_come_in_order_and_once() {
        let mut sorter = Sorter::new(500);
        for i in 0..2000 {
            sorter.add(vec![change(i * 7 % 1000)]);
            assert_eq!(sorter.reservation.bytes(), sorter.bytes);
            if sorter.is_full() {
                sorter.spill().unwrap();
                assert!(sorter.runs.len() <= RUNS_MAX && sorter.reservation.bytes() == 0);
            }
        }
        assert_eq!(sorter.take(Timestamp(99)).unwrap(), (0..300).map(change).collect::<Vec<_>>());
        assert!(sorter.take(Timestamp(99)).unwrap().is_empty());
        sorter.add(vec![change(1000), change(300)]);
        assert_eq!(sorter.take(Timestamp::MAX).unwrap(), (300..=1000).map(change).collect::<Vec<_>>());
        assert!(sorter.is_empty() && sorter.file.upgrade().is_none() && sorter.reservation.bytes() == 0);
    }

    #[test]
    fn files_are_deleted_while_the_feed_keeps_lagging() {
        let mut sorter = Sorter::new(0);
        let mut files = Vec::new();
        for ts in 0..200u64 {
            sorter.add((ts * 3..ts * 3 + 3).map(change).collect());
            sorter.spill().unwrap();
            files.push(sorter.file.clone());
            if let Some(resolved) = ts.checked_sub(2) {
                let expected: Vec<_> = (resolved * 3..resolved * 3 + 3).map(change).collect();
                assert_eq!(sorter.take(Timestamp(resolved)).unwrap(), expected);
            }
        }
        assert!(!sorter.is_empty() && files[..100].iter().all(|file| file.upgrade().is_none()));
    }
}
