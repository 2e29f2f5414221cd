//! Sorts the changes that a feed has received but not yet returned.
//!
//! Changes that do not fit in memory go to [sorted runs](rutile_runs). Many runs share a spill file, which is
//! deleted when all of them have been read. The key of a record is the position of its change, and its
//! payload is a `FeedChange` that has only the values.
//!
//! The merge holds the current block of every run. A large change therefore gets a block of its own, and is
//! preceded by a *placeholder*, a record with the same key and no payload. A run waits at the placeholder
//! until it is the change's turn.

use std::io;
use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use rutile_base::Reservation;
use rutile_base::spill::SpillFile;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::FeedChange;
use rutile_runs::{Cursor, Merge, RunWriter, Source};

/// Size at which a batch ends.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Number of unfinished runs at which they are merged into one.
const RUNS_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// Size from which a file takes no further runs.
const FILE_BYTES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 256 << 20 };
/// Size of the blocks of a run, and the size of values from which a change is large.
const BLOCK_BYTES: usize = 8 << 10;
/// The sequence numbers of the two kinds of records.
const CHANGE: u64 = 0;
const PLACEHOLDER: u64 = 1;
/// Number of changes for which an empty sorter keeps room.
const IDLE_CAPACITY_MAX: usize = 4096;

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

/// Splits the key of a record into the commit timestamp, the start timestamp and the key of its change.
fn parse_position(mut position: &[u8]) -> (u64, u64, &[u8]) {
    let commit_ts = position.get_u64();
    let start_ts = position.get_u64();
    (commit_ts, start_ts, position)
}

/// Adds a change to a run. `position` is a buffer for the key of the record.
fn write_change(writer: &mut RunWriter, change: FeedChange, position: &mut Vec<u8>) -> io::Result<()> {
    position.clear();
    position.put_u64(change.commit_ts);
    position.put_u64(change.start_ts);
    position.extend_from_slice(&change.key);
    let values = FeedChange { value: change.value, old_value: change.old_value, ..FeedChange::default() };
    if values.encoded_len() >= BLOCK_BYTES {
        writer.add(position, PLACEHOLDER, |_| ());
        writer.end_block();
    }
    writer.add(position, CHANGE, |out| values.encode(out).expect("a vector grows as needed"));
    writer.write_blocks()
}

/// Returns the change at a cursor, or `None` for a placeholder. The change is a copy, so it keeps no block in
/// memory.
fn read_change(cursor: &Cursor) -> io::Result<Option<FeedChange>> {
    let Some(entry) = cursor.current().filter(|entry| entry.seq == CHANGE) else { return Ok(None) };
    let (commit_ts, start_ts, key) = parse_position(entry.key);
    let values = FeedChange::decode(Bytes::copy_from_slice(entry.payload)).map_err(io::Error::other)?;
    Ok(Some(FeedChange { key: Bytes::copy_from_slice(key), start_ts, commit_ts, ..values }))
}

/// Sorts changes by `(commit_ts, start_ts, key)` and removes duplicates. Its methods may block on files.
/// After an error it must be dropped.
pub(super) struct Sorter {
    bytes_max: usize,
    /// The changes in memory; in descending order if `is_sorted`.
    memory: Vec<FeedChange>,
    is_sorted: bool,
    bytes: usize,
    reservation: Reservation,
    /// Whether the memory budget has asked for a spill.
    must_spill: bool,
    /// The unread parts of the runs.
    runs: Merge<Cursor>,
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
            runs: Merge::new(0),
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
        self.memory.is_empty() && self.runs.source_count() == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.bytes_max || self.must_spill
    }

    /// Returns whether the sorter has files, needs one, or has more than one batch to sort.
    pub(super) fn may_block(&self) -> bool {
        self.runs.source_count() > 0 || self.is_full() || self.bytes > BATCH_BYTES_MAX
    }

    /// Moves the changes from memory to a new run.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        let file = match self.file.upgrade() {
            Some(file) if file.len() < FILE_BYTES_MAX => file,
            _ => Arc::new(SpillFile::create()?),
        };
        self.file = Arc::downgrade(&file);
        let mut writer = RunWriter::new(BLOCK_BYTES, Some(file));
        // The new run also takes the changes of the runs that are not set aside here.
        let merges_runs = self.runs.source_count() >= RUNS_MAX;
        let kept_runs =
            if merges_runs { Merge::new(0) } else { std::mem::replace(&mut self.runs, Merge::new(0)) };
        let mut position = Vec::new();
        while let Some(change) = self.pop(Timestamp::MAX)? {
            write_change(&mut writer, change, &mut position)?;
        }
        let run = Arc::new(writer.finish()?);
        self.runs = kept_runs;
        self.runs.add(run.scan()?);
        self.update_reservation();
        Ok(())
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

    /// Returns whether the first record of the runs is the first of all changes, and is not after `until`.
    fn is_turn_of_runs(&self, until: Timestamp) -> bool {
        let Some(position) = self.runs.first().and_then(Cursor::key) else { return false };
        let in_runs = parse_position(position);
        let in_memory = self.memory.last().map(|change| (change.commit_ts, change.start_ts, &change.key[..]));
        in_runs.0 <= until.0 && in_memory.is_none_or(|in_memory| in_runs <= in_memory)
    }

    /// Removes the first change, unless it is after `until`.
    fn pop(&mut self, until: Timestamp) -> io::Result<Option<FeedChange>> {
        if !std::mem::replace(&mut self.is_sorted, true) {
            sort_descending(&mut self.memory);
        }
        while self.is_turn_of_runs(until)
            && let Some(cursor) = self.runs.first()
        {
            let change = read_change(cursor)?;
            self.runs.next()?;
            if change.is_some() {
                return Ok(change);
            }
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
                assert!(sorter.runs.source_count() <= RUNS_MAX && sorter.reservation.bytes() == 0);
            }
        }
        assert_eq!(sorter.take(Timestamp(99)).unwrap(), (0..300).map(change).collect::<Vec<_>>());
        assert!(sorter.take(Timestamp(99)).unwrap().is_empty());
        sorter.add(vec![change(1000), change(300)]);
        assert_eq!(sorter.take(Timestamp::MAX).unwrap(), (300..=1000).map(change).collect::<Vec<_>>());
        assert!(sorter.is_empty() && sorter.file.upgrade().is_none() && sorter.reservation.bytes() == 0);
    }

    #[test]
    fn large_change_is_read_only_when_it_is_taken() {
        let large = |n: u64| FeedChange { value: Some(vec![n as u8; 4 * BLOCK_BYTES].into()), ..change(n) };
        let mut sorter = Sorter::new(0);
        for changes in [vec![large(0), change(1), large(3)], vec![large(0), large(4)]] {
            sorter.add(changes);
            sorter.spill().unwrap();
        }
        assert_eq!(sorter.take(Timestamp(0)).unwrap(), [large(0), change(1)]);
        assert_eq!(sorter.runs.first().and_then(Cursor::current).map(|entry| entry.seq), Some(PLACEHOLDER));
        assert_eq!(sorter.take(Timestamp::MAX).unwrap(), [large(3), large(4)]);
        assert!(sorter.is_empty());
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
