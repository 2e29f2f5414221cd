//! An external sorter for the changes that a feed has received but not yet returned.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::PathBuf;

use bytes::Bytes;
use prost::Message;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::FeedChange;

/// Size at which a batch ends.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Number of open files at which they are merged into one.
const FILES_MAX: usize = 128;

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

/// A sorted temporary file, and its next change.
struct Run {
    file: BufReader<File>,
    head: Option<FeedChange>,
}

impl Run {
    /// Returns the next change and reads the one after it.
    fn pop(&mut self) -> io::Result<Option<FeedChange>> {
        if self.file.fill_buf()?.is_empty() {
            return Ok(self.head.take());
        }
        let mut len = [0; 8];
        self.file.read_exact(&mut len)?;
        let mut encoded = vec![0; u64::from_le_bytes(len) as usize];
        self.file.read_exact(&mut encoded)?;
        Ok(self.head.replace(FeedChange::decode(Bytes::from(encoded)).map_err(io::Error::other)?))
    }
}

/// Sorts changes by `(commit_ts, start_ts, key)` and removes duplicates. Its methods may block on files.
pub(super) struct Sorter {
    dir: PathBuf,
    bytes_max: usize,
    /// The changes in memory; in descending order if `is_sorted`.
    memory: Vec<FeedChange>,
    is_sorted: bool,
    bytes: usize,
    runs: Vec<Run>,
    /// The position of the next change of each run that has one, with the index of that run.
    heads: BinaryHeap<Reverse<(Order, usize)>>,
    /// The position of the last change that was returned.
    returned: Option<Order>,
}

impl Sorter {
    pub(super) fn new(dir: PathBuf, bytes_max: usize) -> Self {
        let (memory, runs, heads) = (Vec::new(), Vec::new(), BinaryHeap::new());
        Self { dir, bytes_max, memory, is_sorted: true, bytes: 0, runs, heads, returned: None }
    }

    /// Adds changes, which must be later than any timestamp passed to `take`. Never blocks.
    pub(super) fn add(&mut self, changes: Vec<FeedChange>) {
        self.is_sorted &= changes.is_empty();
        self.bytes += changes.iter().map(size_bytes).sum::<usize>();
        self.memory.extend(changes);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.memory.is_empty() && self.heads.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Returns whether the sorter has files, needs one, or has more than one batch to sort.
    pub(super) fn may_block(&self) -> bool {
        !self.runs.is_empty() || self.is_full() || self.bytes > BATCH_BYTES_MAX
    }

    /// Moves the changes from memory to a file.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        let mut file = BufWriter::new(tempfile::tempfile_in(&self.dir)?);
        let merges_files = self.runs.len() >= FILES_MAX;
        let kept_heads = if merges_files { BinaryHeap::new() } else { std::mem::take(&mut self.heads) };
        while let Some(change) = self.pop(Timestamp::MAX)? {
            file.write_all(&(change.encoded_len() as u64).to_le_bytes())?;
            file.write_all(&change.encode_to_vec())?;
        }
        self.heads = kept_heads;
        self.close_files();
        let mut file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        self.runs.push(Run { file: BufReader::new(file), head: None });
        self.advance(self.runs.len() - 1).map(drop)
    }

    /// Removes the next batch of changes up to `until`. It is empty if there are none.
    pub(super) fn take(&mut self, until: Timestamp) -> io::Result<Vec<FeedChange>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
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
        self.close_files();
        Ok(batch)
    }

    /// Deletes the files once all of them have been read.
    fn close_files(&mut self) {
        if self.heads.is_empty() {
            self.runs.clear();
        }
    }

    /// Returns the next change of a run.
    fn advance(&mut self, run: usize) -> io::Result<Option<FeedChange>> {
        let change = self.runs[run].pop()?;
        self.heads.extend(self.runs[run].head.as_ref().map(|head| Reverse((order(head), run))));
        Ok(change)
    }

    /// Removes the first change, unless it is after `until`.
    fn pop(&mut self, until: Timestamp) -> io::Result<Option<FeedChange>> {
        if !std::mem::replace(&mut self.is_sorted, true) {
            sort_descending(&mut self.memory);
        }
        if let Some(Reverse((head, run))) = self.heads.peek()
            && head.0 <= until.0
            && self.memory.last().is_none_or(|change| *head <= order(change))
        {
            let run = *run;
            self.heads.pop();
            return self.advance(run);
        }
        let change = self.memory.pop_if(|change| change.commit_ts <= until.0);
        self.bytes -= change.as_ref().map_or(0, size_bytes);
        Ok(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_changes_come_in_order_and_once() {
        let change =
            |n: u64| FeedChange { commit_ts: n / 3, key: vec![(n % 3) as u8].into(), ..Default::default() };
        let mut sorter = Sorter::new(std::env::temp_dir(), 500);
        for i in 0..2000 {
            sorter.add(vec![change(i * 7 % 1000)]);
            if sorter.is_full() {
                sorter.spill().unwrap();
            }
        }
        assert_eq!(sorter.take(Timestamp(99)).unwrap(), (0..300).map(change).collect::<Vec<_>>());
        assert!(sorter.take(Timestamp(99)).unwrap().is_empty());
        sorter.add(vec![change(1000), change(300)]);
        assert_eq!(sorter.take(Timestamp::MAX).unwrap(), (300..=1000).map(change).collect::<Vec<_>>());
        assert!(sorter.is_empty() && sorter.runs.is_empty() && sorter.bytes == 0);
    }
}
