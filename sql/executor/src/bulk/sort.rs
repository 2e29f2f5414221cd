//! External merge sort for key-value pairs. Chunks that fit in the CPU cache are sorted as they arrive and
//! merged at the end. Data that does not fit in memory is first merged into runs on disk.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io::{BufWriter, ErrorKind, Write};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use rutile_base::cpu;
use rutile_base::spill::SpillFile;
use rutile_client::KvPair;

use rutile_error::{Error, Result};

/// Approximate size of the frames in which runs are written and read.
const FRAME_BYTES: usize = 256 << 10;
/// Number of runs at which the smaller half of them is merged. The final merge holds a frame and a file for each.
const RUNS_MAX: usize = 128;
/// Number of pairs that a merge produces between two checks for its turn.
const PAIRS_PER_PACE: usize = 1024;

/// Typical size of an entry in an index on one integer column.
const PAIR_BYTES_TYPICAL: usize = 48;

/// The location of a pair in a chunk's buffer. The value directly follows the key.
struct PairSlot {
    /// Abbreviated key, which decides most comparisons.
    abbreviated_key: u128,
    offset: u32,
    key_len: u32,
    value_len: u32,
}

/// Collects pairs for one sorted chunk.
pub struct ChunkBuilder {
    /// Length of the prefix shared by all keys.
    prefix_len: usize,
    data: Vec<u8>,
    slots: Vec<PairSlot>,
}

/// Sorted pairs in memory. A clone continues from the same read position.
#[derive(Clone)]
pub struct Chunk {
    data: Bytes,
    slots: Arc<Vec<PairSlot>>,
    next: usize,
}

/// Returns the abbreviated key: the 16 bytes after the common prefix, zero-padded.
fn abbreviate_key(key: &[u8], prefix_len: usize) -> u128 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    match rest.first_chunk::<16>() {
        Some(head) => u128::from_be_bytes(*head),
        None => {
            let mut head = [0; 16];
            head[..rest.len()].copy_from_slice(rest);
            u128::from_be_bytes(head)
        }
    }
}

impl ChunkBuilder {
    /// Creates a builder for keys that share their first `prefix_len` bytes.
    pub fn new(prefix_len: usize) -> Self {
        ChunkBuilder { prefix_len, data: Vec::new(), slots: Vec::new() }
    }

    /// Like [`ChunkBuilder::new`], with capacity for `pairs` pairs.
    pub fn with_capacity(prefix_len: usize, pairs: usize) -> Self {
        ChunkBuilder {
            prefix_len,
            data: Vec::with_capacity(pairs * PAIR_BYTES_TYPICAL),
            slots: Vec::with_capacity(pairs),
        }
    }

    /// Adds a pair.
    ///
    /// # Errors
    ///
    /// Fails if the chunk exceeds 4 GiB.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let offset = u32::try_from(self.data.len()).map_err(|_| Error::internal("a chunk is too large"))?;
        self.slots.push(PairSlot {
            abbreviated_key: abbreviate_key(key, self.prefix_len),
            offset,
            key_len: key.len() as u32,
            value_len: value.len() as u32,
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        Ok(())
    }

    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.data.len() + self.slots.len() * size_of::<PairSlot>()
    }

    /// Sorts the pairs by key.
    pub fn sorted(mut self) -> Chunk {
        let data = self.data;
        let key = |slot: &PairSlot| &data[slot.offset as usize..(slot.offset + slot.key_len) as usize];
        self.slots.sort_unstable_by(|a, b| {
            a.abbreviated_key.cmp(&b.abbreviated_key).then_with(|| key(a).cmp(key(b)))
        });
        // Reorder the data while it is in the CPU cache, so that merging and writing read it sequentially.
        let mut in_order = Vec::with_capacity(data.len());
        for slot in &mut self.slots {
            let old_offset = std::mem::replace(&mut slot.offset, in_order.len() as u32) as usize;
            in_order
                .extend_from_slice(&data[old_offset..][..slot.key_len as usize + slot.value_len as usize]);
        }
        Chunk { data: in_order.into(), slots: Arc::new(self.slots), next: 0 }
    }
}

impl Chunk {
    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.data.len() + self.slots.len() * size_of::<PairSlot>()
    }

    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn key(&self, slot: &PairSlot) -> Bytes {
        self.data.slice(slot.offset as usize..(slot.offset + slot.key_len) as usize)
    }

    /// Returns the first and last key, or `None` if the chunk is empty or contains a duplicate key.
    pub fn distinct_bounds(&self) -> Option<(Bytes, Bytes)> {
        let is_duplicate = |pair: &[PairSlot]| {
            pair[0].abbreviated_key == pair[1].abbreviated_key && self.key(&pair[0]) == self.key(&pair[1])
        };
        let first = self.slots.first()?;
        let last = self.slots.last()?;
        (!self.slots.windows(2).any(is_duplicate)).then(|| (self.key(first), self.key(last)))
    }

    fn next(&mut self) -> Option<KvPair> {
        let slot = self.slots.get(self.next)?;
        self.next += 1;
        let middle = (slot.offset + slot.key_len) as usize;
        Some(KvPair { key: self.key(slot), value: self.data.slice(middle..middle + slot.value_len as usize) })
    }
}

/// A sorted run in a spill file, which is freed when the last clone is dropped. A clone
/// continues from the same read position.
#[derive(Clone)]
pub struct Run {
    file: Arc<SpillFile>,
    /// File offset of the next frame.
    offset: u64,
    frame: Bytes,
}

impl Run {
    /// Writes the output of a merge to a new run.
    ///
    /// # Errors
    ///
    /// Fails if the merge fails or the spill file cannot be written.
    pub fn write(merge: &mut MergeIterator) -> Result<Run> {
        let mut file = BufWriter::with_capacity(FRAME_BYTES, SpillFile::create().map_err(Error::spill)?);
        let mut frame = BytesMut::with_capacity(FRAME_BYTES + (4 << 10));
        loop {
            let pair = merge.next()?;
            if frame.len() >= FRAME_BYTES || (pair.is_none() && !frame.is_empty()) {
                let len = (frame.len() as u64).to_le_bytes();
                file.write_all(&len).and_then(|()| file.write_all(&frame)).map_err(Error::spill)?;
                frame.clear();
            }
            let Some(pair) = pair else { break };
            for bytes in [&pair.key, &pair.value] {
                frame.put_u32_le(bytes.len() as u32);
                frame.put_slice(bytes);
            }
        }
        let file = file.into_inner().map_err(|e| Error::spill(e.into_error()))?;
        Ok(Run { file: Arc::new(file), offset: 0, frame: Bytes::new() })
    }

    fn next(&mut self) -> Result<Option<KvPair>> {
        if self.frame.is_empty() {
            let mut len = [0; 8];
            match self.file.read_exact_at(&mut len, self.offset) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
                result => result.map_err(Error::spill)?,
            }
            let mut frame = vec![0; u64::from_le_bytes(len) as usize];
            self.file.read_exact_at(&mut frame, self.offset + len.len() as u64).map_err(Error::spill)?;
            self.offset += (len.len() + frame.len()) as u64;
            self.frame = frame.into();
        }
        let mut take = || {
            let len = self.frame.get_u32_le() as usize;
            self.frame.split_to(len)
        };
        Ok(Some(KvPair { key: take(), value: take() }))
    }
}

/// A source of sorted pairs, in memory or on disk.
#[derive(Clone)]
pub enum SortedSource {
    InMemory(Chunk),
    OnDisk(Run),
}

impl SortedSource {
    fn next(&mut self) -> Result<Option<KvPair>> {
        match self {
            SortedSource::InMemory(chunk) => Ok(chunk.next()),
            SortedSource::OnDisk(run) => run.next(),
        }
    }
}

/// Merges the in-memory chunks among `sources` into one run, and returns all runs, which are fewer than [`RUNS_MAX`].
pub(super) fn spill(sources: Vec<SortedSource>, prefix_len: usize) -> Result<Vec<SortedSource>> {
    let mut chunks = Vec::new();
    let mut runs = Vec::new();
    for source in sources {
        match source {
            SortedSource::OnDisk(run) => runs.push(run),
            chunk => chunks.push(chunk),
        }
    }
    runs.push(Run::write(&mut MergeIterator::new(chunks, prefix_len)?)?);
    if runs.len() >= RUNS_MAX {
        runs.sort_by_key(|run| run.file.len());
        let smallest = runs.drain(..RUNS_MAX / 2).map(SortedSource::OnDisk).collect();
        runs.push(Run::write(&mut MergeIterator::new(smallest, prefix_len)?)?);
    }
    Ok(runs.into_iter().map(SortedSource::OnDisk).collect())
}

struct HeapEntry {
    abbreviated_key: u128,
    pair: KvPair,
    source: usize,
}

impl Ord for HeapEntry {
    /// Reversed, so that the max-heap yields the smallest key.
    fn cmp(&self, other: &Self) -> Ordering {
        other.abbreviated_key.cmp(&self.abbreviated_key).then_with(|| other.pair.key.cmp(&self.pair.key))
    }
}

impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for HeapEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for HeapEntry {}

/// A k-way merge of sorted sources. On a [paced](cpu::paced) thread, it waits for its turns.
pub struct MergeIterator {
    prefix_len: usize,
    sources: Vec<SortedSource>,
    heap: BinaryHeap<HeapEntry>,
    returned: usize,
}

impl MergeIterator {
    /// Creates a merge of sources whose keys share their first `prefix_len` bytes.
    ///
    /// # Errors
    ///
    /// Fails if a run cannot be read.
    pub fn new(mut sources: Vec<SortedSource>, prefix_len: usize) -> Result<MergeIterator> {
        let mut heap = BinaryHeap::with_capacity(sources.len());
        for (source, sorted) in sources.iter_mut().enumerate() {
            if let Some(pair) = sorted.next()? {
                heap.push(HeapEntry { abbreviated_key: abbreviate_key(&pair.key, prefix_len), pair, source });
            }
        }
        Ok(MergeIterator { prefix_len, sources, heap, returned: 0 })
    }

    /// Returns the total size of all keys and values, or `None` if any source is on disk.
    pub fn bytes(&self) -> Option<usize> {
        let bytes = |sorted: &SortedSource| match sorted {
            SortedSource::InMemory(chunk) => Some(chunk.data.len()),
            SortedSource::OnDisk(_) => None,
        };
        self.sources.iter().map(bytes).sum()
    }

    /// Returns the next pair in key order.
    ///
    /// # Errors
    ///
    /// Fails if a run cannot be read.
    pub fn next(&mut self) -> Result<Option<KvPair>> {
        self.returned += 1;
        if self.returned.is_multiple_of(PAIRS_PER_PACE) {
            cpu::pace();
        }
        let Some(mut first) = self.heap.peek_mut() else { return Ok(None) };
        match self.sources[first.source].next()? {
            Some(pair) => {
                first.abbreviated_key = abbreviate_key(&pair.key, self.prefix_len);
                Ok(Some(std::mem::replace(&mut first.pair, pair)))
            }
            None => Ok(Some(PeekMut::pop(first).pair)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_memory_and_disk() {
        let chunk = |step: usize| {
            let mut builder = ChunkBuilder::new(1);
            for i in (0..40_000usize).rev().filter(|i| i % 3 == step) {
                builder.push(format!("k{i:07}").as_bytes(), i.to_string().as_bytes()).unwrap();
            }
            SortedSource::InMemory(builder.sorted())
        };
        let run = Run::write(&mut MergeIterator::new(vec![chunk(0), chunk(1)], 1).unwrap()).unwrap();
        let mut merge = MergeIterator::new(vec![SortedSource::OnDisk(run), chunk(2)], 1).unwrap();
        for i in 0..40_000 {
            let pair = merge.next().unwrap().unwrap();
            assert_eq!(
                (&pair.key[..], &pair.value[..]),
                (format!("k{i:07}").as_bytes(), i.to_string().as_bytes())
            );
        }
        assert!(merge.next().unwrap().is_none());
    }

    #[test]
    fn number_of_runs_is_bounded() {
        let key = |number: usize| format!("k{number:04}");
        let mut sources = Vec::new();
        for number in (0..2 * RUNS_MAX).rev() {
            let mut builder = ChunkBuilder::new(1);
            builder.push(key(number).as_bytes(), b"").unwrap();
            sources.push(SortedSource::InMemory(builder.sorted()));
            sources = spill(sources, 1).unwrap();
            assert!(sources.len() < RUNS_MAX);
        }
        let mut merge = MergeIterator::new(sources, 1).unwrap();
        for number in 0..2 * RUNS_MAX {
            assert_eq!(merge.next().unwrap().unwrap().key, key(number));
        }
        assert!(merge.next().unwrap().is_none());
    }

    #[test]
    fn short_and_long_keys_are_in_order() {
        let keys: [&[u8]; 6] = [b"p", b"p\0", b"pa", b"paaaaaaaaaaaaaaaaa", b"paaaaaaaaaaaaaaaaab", b"pb"];
        let mut builder = ChunkBuilder::new(1);
        keys.iter().rev().for_each(|key| builder.push(key, b"").unwrap());
        let mut merge = MergeIterator::new(vec![SortedSource::InMemory(builder.sorted())], 1).unwrap();
        for key in keys {
            assert_eq!(merge.next().unwrap().unwrap().key, key);
        }
    }
}
