//! Sorts the key-value pairs of a bulk load. Chunks that fit in the CPU cache are sorted as they arrive and
//! merged at the end. Data that does not fit in memory is first merged into [runs](rutile_runs) on disk.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rutile_base::cpu;
use rutile_base::spill::SpillFile;
use rutile_client::KvPair;
use rutile_runs::{Cursor, Merge, Run, RunWriter, Source, abbreviate_key};

use rutile_error::{Error, Result};

/// Approximate size of the blocks in which runs are written and read.
const BLOCK_BYTES: usize = 256 << 10;
/// Number of runs at which the smaller half of them is merged. The final merge holds a block and a file for
/// each.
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

/// Sorted pairs in memory. Clones share them.
#[derive(Clone)]
pub struct Chunk {
    data: Bytes,
    slots: Arc<Vec<PairSlot>>,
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
        Chunk { data: in_order.into(), slots: Arc::new(self.slots) }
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
}

/// Sorted pairs, in memory or on disk. Clones share them, and a run's file is freed with the last clone.
#[derive(Clone)]
pub enum SortedSource {
    InMemory(Chunk),
    OnDisk(Arc<Run>),
}

/// A position in a [`SortedSource`].
enum SourceCursor {
    InMemory { chunk: Chunk, position: usize },
    OnDisk(Cursor),
}

impl SourceCursor {
    /// Returns the buffer that holds the current pair, and the key and the value in it.
    fn current(&self) -> Option<(&Bytes, &[u8], &[u8])> {
        match self {
            SourceCursor::InMemory { chunk, position } => {
                let slot = chunk.slots.get(*position)?;
                let (key, rest) = chunk.data[slot.offset as usize..].split_at(slot.key_len as usize);
                Some((&chunk.data, key, &rest[..slot.value_len as usize]))
            }
            SourceCursor::OnDisk(cursor) => {
                cursor.current().map(|entry| (cursor.block(), entry.key, entry.payload))
            }
        }
    }
}

impl Source for SourceCursor {
    fn key(&self) -> Option<&[u8]> {
        self.current().map(|(_, key, _)| key)
    }

    fn next(&mut self) -> io::Result<()> {
        match self {
            SourceCursor::InMemory { position, .. } => *position += 1,
            SourceCursor::OnDisk(cursor) => cursor.next()?,
        }
        Ok(())
    }
}

/// Merges sources into a new run, which has a spill file of its own.
fn write_run(sources: Vec<SortedSource>, prefix_len: usize) -> Result<Arc<Run>> {
    let mut merge = MergeIterator::new(sources, prefix_len)?;
    let file = SpillFile::create().map_err(Error::spill)?;
    let mut writer = RunWriter::new(BLOCK_BYTES, Some(Arc::new(file)));
    while let Some((_, key, value)) = merge.current() {
        writer.add(key, 0, |out| out.extend_from_slice(value));
        writer.write_blocks().map_err(Error::spill)?;
        merge.advance()?;
    }
    writer.finish().map(Arc::new).map_err(Error::spill)
}

/// Merges the in-memory chunks among `sources` into one run, and returns all runs, which are fewer than
/// [`RUNS_MAX`].
pub(super) fn spill(sources: Vec<SortedSource>, prefix_len: usize) -> Result<Vec<SortedSource>> {
    let mut chunks = Vec::new();
    let mut runs = Vec::new();
    for source in sources {
        match source {
            SortedSource::OnDisk(run) => runs.push(run),
            chunk => chunks.push(chunk),
        }
    }
    runs.push(write_run(chunks, prefix_len)?);
    if runs.len() >= RUNS_MAX {
        runs.sort_by_key(|run| run.size_bytes());
        let smallest = runs.drain(..RUNS_MAX / 2).map(SortedSource::OnDisk).collect();
        runs.push(write_run(smallest, prefix_len)?);
    }
    Ok(runs.into_iter().map(SortedSource::OnDisk).collect())
}

/// The pairs of several sources in key order, including duplicates. On a [paced](cpu::paced) thread, it waits
/// for its turns.
pub struct MergeIterator {
    merge: Merge<SourceCursor>,
    /// See [`MergeIterator::bytes`].
    bytes: Option<usize>,
    returned: usize,
}

impl MergeIterator {
    /// Creates a merge of sources whose keys share their first `prefix_len` bytes.
    ///
    /// # Errors
    ///
    /// Fails if a run cannot be read.
    pub fn new(sources: Vec<SortedSource>, prefix_len: usize) -> Result<MergeIterator> {
        let mut merge = Merge::new(prefix_len);
        let mut bytes = Some(0);
        for source in sources {
            match source {
                SortedSource::InMemory(chunk) => {
                    bytes = bytes.map(|bytes| bytes + chunk.data.len());
                    merge.add(SourceCursor::InMemory { chunk, position: 0 });
                }
                SortedSource::OnDisk(run) => {
                    bytes = None;
                    merge.add(SourceCursor::OnDisk(run.scan().map_err(Error::spill)?));
                }
            }
        }
        Ok(MergeIterator { merge, bytes, returned: 0 })
    }

    /// Returns the total size of all keys and values, or `None` if any source is on disk.
    pub fn bytes(&self) -> Option<usize> {
        self.bytes
    }

    /// Returns the next pair in key order, without copying it.
    ///
    /// # Errors
    ///
    /// Fails if a run cannot be read.
    pub fn next(&mut self) -> Result<Option<KvPair>> {
        let Some((buffer, key, value)) = self.current() else { return Ok(None) };
        let pair = KvPair { key: buffer.slice_ref(key), value: buffer.slice_ref(value) };
        self.advance()?;
        Ok(Some(pair))
    }

    fn current(&self) -> Option<(&Bytes, &[u8], &[u8])> {
        self.merge.first()?.current()
    }

    fn advance(&mut self) -> Result<()> {
        self.returned += 1;
        if self.returned.is_multiple_of(PAIRS_PER_PACE) {
            cpu::pace();
        }
        self.merge.next().map_err(Error::spill)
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
        let run = write_run(vec![chunk(0), chunk(1)], 1).unwrap();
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
