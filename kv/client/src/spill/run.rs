//! Sorted runs: immutable sequences of records, in memory or in a spill file. They resemble LevelDB's tables.
//!
//! Records are ordered by ascending key, and then by descending sequence number. They are stored in a tree of blocks
//! with three levels: the root, which stays in memory, index blocks and data blocks. An entry of the upper two levels
//! has the key and sequence number of the last record below it, and the offset and length of its child as its payload.
//!
//! ```text
//! block = entry ... | offset of each entry, and of their end (u32) | CRC-32 (u32)
//! entry = key length (u32) | sequence number (u64) | key | payload
//! ```

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use rutile_base::spill::SpillFile;

use super::SpillConfig;

const ROOT: usize = 0;
const INDEX: usize = 1;
const DATA: usize = 2;
/// Number of blocks that a run keeps in memory after it has read them.
const CACHED_BLOCKS_MAX: usize = 8;
/// Size of the largest block that is cached.
const CACHED_BLOCK_BYTES_MAX: usize = 32 << 10;
/// Number of records over which a cursor steps before it searches instead.
const STEPS_MAX: usize = 8;
const FILTER_BITS_PER_KEY: usize = 10;

/// A record, or an entry of the index.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub key: &'a [u8],
    pub seq: u64,
    pub payload: &'a [u8],
}

impl<'a> Entry<'a> {
    fn parse(mut bytes: &'a [u8]) -> Self {
        let key_len = bytes.get_u32_le() as usize;
        let seq = bytes.get_u64_le();
        let (key, payload) = bytes.split_at(key_len);
        Entry { key, seq, payload }
    }

    /// Returns whether the entry precedes all records of `key` whose sequence numbers are below `below`.
    fn precedes(&self, key: &[u8], below: u64) -> bool {
        self.key.cmp(key).then(if self.seq >= below { Ordering::Less } else { Ordering::Greater }).is_lt()
    }
}

/// A block without its checksum.
#[derive(Clone, Debug, Default)]
struct Block {
    bytes: Bytes,
    /// The position of the offsets in `bytes`.
    offsets_start: usize,
    /// The number of entries.
    len: usize,
}

impl Block {
    fn new(bytes: Bytes) -> Self {
        let offsets_start = (&bytes[bytes.len() - 4..]).get_u32_le() as usize;
        Block { len: (bytes.len() - offsets_start) / 4 - 1, offsets_start, bytes }
    }

    fn verify(mut bytes: Bytes) -> io::Result<Self> {
        let checksum = bytes.split_off(bytes.len() - 4).get_u32_le();
        if crc32fast::hash(&bytes) != checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a block has a wrong checksum"));
        }
        Ok(Block::new(bytes))
    }

    fn get(&self, index: usize) -> Option<Entry<'_>> {
        if index >= self.len {
            return None;
        }
        let mut offsets = &self.bytes[self.offsets_start + 4 * index..];
        let start = offsets.get_u32_le() as usize;
        let end = offsets.get_u32_le() as usize;
        Some(Entry::parse(&self.bytes[start..end]))
    }

    /// Returns the number of entries that [precede](Entry::precedes) a position.
    fn search(&self, key: &[u8], below: u64) -> usize {
        let mut low = 0usize;
        let mut high = self.len;
        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle).is_some_and(|entry| entry.precedes(key, below)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

#[derive(Default)]
struct BlockBuilder {
    bytes: Vec<u8>,
    offsets: Vec<u32>,
}

impl BlockBuilder {
    fn add(&mut self, key: &[u8], seq: u64, payload: impl FnOnce(&mut Vec<u8>)) {
        self.push_offset();
        self.bytes.put_u32_le(key.len() as u32);
        self.bytes.put_u64_le(seq);
        self.bytes.extend_from_slice(key);
        payload(&mut self.bytes);
    }

    fn push_offset(&mut self) {
        self.offsets.push(u32::try_from(self.bytes.len()).expect("a value is smaller than 4 GiB"));
    }

    /// Appends the offsets to the entries.
    fn seal(&mut self) {
        self.push_offset();
        for offset in self.offsets.drain(..) {
            self.bytes.put_u32_le(offset);
        }
    }
}

/// A Bloom filter in which each key sets four bits of one word. The number of words is a power of two.
#[derive(Clone, Debug)]
pub(super) struct Filter(Arc<Vec<u64>>);

impl Filter {
    pub fn hash(key: &[u8]) -> u64 {
        ahash::RandomState::with_seeds(1, 2, 3, 4).hash_one(key)
    }

    /// Returns the index of the word for a hash, and its bits.
    fn probe(words: &[u64], hash: u64) -> (usize, u64) {
        let bits =
            [40, 46, 52, 58].into_iter().fold(0u64, |bits, shift| bits | (1u64 << ((hash >> shift) & 63)));
        (hash as usize & (words.len() - 1), bits)
    }

    pub fn may_contain(&self, hash: u64) -> bool {
        let (index, bits) = Filter::probe(&self.0, hash);
        self.0[index] & bits == bits
    }

    pub fn size_bytes(&self) -> usize {
        8 * self.0.len()
    }

    /// Halves the size of a filter of several words, at the cost of more false positives.
    pub fn halve(&mut self) {
        let (lower, upper) = self.0.split_at(self.0.len() / 2);
        self.0 = Arc::new(lower.iter().zip(upper).map(|(a, b)| a | b).collect());
    }
}

/// Builds a run from records that are added in order.
pub(crate) struct RunWriter {
    block_bytes: usize,
    /// The open block of each level.
    blocks: [BlockBuilder; 3],
    /// The closed blocks that have not been written to a file.
    output: Vec<u8>,
    written_bytes: u64,
    filter: Vec<u64>,
    filter_keys: usize,
}

impl RunWriter {
    /// Creates a writer whose Bloom filter is sized for `filter_keys` keys. Zero suits a run that is only scanned.
    pub fn new(config: &SpillConfig, filter_keys: usize) -> Self {
        let words = (filter_keys * FILTER_BITS_PER_KEY).div_ceil(64).next_power_of_two();
        let words_max = 1usize << (config.filter_bytes_max() / 8).ilog2();
        RunWriter {
            block_bytes: config.block_bytes,
            blocks: Default::default(),
            output: Vec::new(),
            written_bytes: 0,
            filter: vec![0; words.min(words_max)],
            filter_keys,
        }
    }

    /// Adds a record, whose payload is what `payload` appends to a buffer.
    pub fn add(&mut self, key: &[u8], seq: u64, payload: impl FnOnce(&mut Vec<u8>)) {
        let (index, bits) = Filter::probe(&self.filter, Filter::hash(key));
        self.filter[index] |= bits;
        self.blocks[DATA].add(key, seq, payload);
        if self.blocks[DATA].bytes.len() >= self.block_bytes {
            self.close(DATA);
            if self.blocks[INDEX].bytes.len() >= self.block_bytes {
                self.close(INDEX);
            }
        }
    }

    /// Moves the open block of a level to the output, and adds it to its parent.
    fn close(&mut self, level: usize) {
        let (upper, lower) = self.blocks.split_at_mut(level);
        let parent = &mut upper[level - 1];
        let block = &mut lower[0];
        let Some(&last_offset) = block.offsets.last() else { return };
        block.seal();
        let offset = self.written_bytes + self.output.len() as u64;
        self.output.reserve(block.bytes.len() + 4);
        self.output.extend_from_slice(&block.bytes);
        self.output.put_u32_le(crc32fast::hash(&block.bytes));
        let last = Entry::parse(&block.bytes[last_offset as usize..]);
        parent.add(last.key, last.seq, |out| {
            out.put_u64_le(offset);
            out.put_u64_le(block.bytes.len() as u64 + 4);
        });
        block.bytes.clear();
    }

    /// Appends the closed blocks to `file` if they have at least `bytes_min` bytes.
    pub(super) fn write_to(&mut self, file: &SpillFile, bytes_min: usize) -> io::Result<()> {
        if self.output.len() >= bytes_min {
            file.append(&self.output)?;
            self.written_bytes += self.output.len() as u64;
            self.output.clear();
        }
        Ok(())
    }

    /// Completes a run of which nothing was written to a file.
    pub(super) fn finish(mut self) -> (Run, Filter) {
        self.close(DATA);
        self.close(INDEX);
        let storage = Storage::Memory(std::mem::take(&mut self.output).into());
        self.into_run(storage)
    }

    /// Completes a run in the file that was passed to [`RunWriter::write_to`].
    pub(super) fn finish_in(mut self, file: SpillFile) -> io::Result<(Run, Filter)> {
        self.close(DATA);
        self.close(INDEX);
        self.write_to(&file, 0)?;
        Ok(self.into_run(Storage::File(file)))
    }

    fn into_run(self, storage: Storage) -> (Run, Filter) {
        let [mut root, ..] = self.blocks;
        root.seal();
        let root = Block::new(root.bytes.into());
        let run = Run { storage, root, cache: Mutex::default(), filter_keys: self.filter_keys };
        (run, Filter(Arc::new(self.filter)))
    }
}

#[derive(Debug)]
enum Storage {
    Memory(Bytes),
    File(SpillFile),
}

/// An immutable sequence of records.
#[derive(Debug)]
pub(super) struct Run {
    storage: Storage,
    root: Block,
    /// The blocks that were read last, with their offsets, oldest first.
    cache: Mutex<VecDeque<(u64, Block)>>,
    /// The number of keys for which the Bloom filter was sized.
    pub filter_keys: usize,
}

impl Run {
    /// Returns the size of the blocks if they are in memory, and otherwise zero.
    pub fn unwritten_bytes(&self) -> usize {
        match &self.storage {
            Storage::Memory(bytes) => bytes.len(),
            Storage::File(_) => 0,
        }
    }

    pub fn size_bytes(&self) -> u64 {
        match &self.storage {
            Storage::Memory(bytes) => bytes.len() as u64,
            Storage::File(file) => file.len(),
        }
    }

    pub fn memory_bytes(&self) -> usize {
        let cached_bytes: usize = self.cache.lock().iter().map(|(_, block)| block.bytes.len()).sum();
        self.unwritten_bytes() + self.root.bytes.len() + cached_bytes
    }

    /// Returns a copy in a file of a run that is in memory.
    pub fn copy_to_file(&self) -> io::Result<Run> {
        let Storage::Memory(bytes) = &self.storage else { unreachable!("the run is in a file already") };
        let file = SpillFile::create()?;
        file.append(bytes)?;
        Ok(Run {
            storage: Storage::File(file),
            root: self.root.clone(),
            cache: Mutex::default(),
            filter_keys: self.filter_keys,
        })
    }

    /// Returns a cursor at the end.
    pub fn cursor(&self) -> Cursor<'_> {
        Cursor {
            run: self,
            path: [(self.root.clone(), self.root.len), Default::default(), Default::default()],
        }
    }

    /// Reads the block that the payload of an index entry refers to.
    fn read_block(&self, mut handle: &[u8]) -> io::Result<Block> {
        let offset = handle.get_u64_le();
        let len = handle.get_u64_le() as usize;
        if let Some((_, block)) = self.cache.lock().iter().find(|(cached, _)| *cached == offset) {
            return Ok(block.clone());
        }
        let block = Block::verify(match &self.storage {
            Storage::Memory(bytes) => bytes.slice(offset as usize..offset as usize + len),
            Storage::File(file) => {
                let mut bytes = vec![0; len];
                file.read_exact_at(&mut bytes, offset)?;
                Bytes::from(bytes)
            }
        })?;
        if len <= CACHED_BLOCK_BYTES_MAX {
            let mut cache = self.cache.lock();
            if cache.len() == CACHED_BLOCKS_MAX {
                cache.pop_front();
            }
            cache.push_back((offset, block.clone()));
        }
        Ok(block)
    }
}

/// A position in a run. It must not be used after an error.
pub(super) struct Cursor<'a> {
    run: &'a Run,
    /// The block and the position in it at each level. At the end, the blocks below the root are empty.
    path: [(Block, usize); 3],
}

impl Cursor<'_> {
    /// Returns the current record, or `None` at the end.
    pub fn current(&self) -> Option<Entry<'_>> {
        let (block, index) = &self.path[DATA];
        block.get(*index)
    }

    /// Returns a part of the current record without copying it.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.path[DATA].0.bytes.slice_ref(part)
    }

    /// Moves to the first record that has a larger key than `key`, or that key and a sequence number below `below`.
    pub fn seek(&mut self, key: &[u8], below: u64) -> io::Result<()> {
        self.path[ROOT].1 = self.run.root.search(key, below);
        self.descend(ROOT, |block| block.search(key, below))
    }

    /// Like [`Cursor::seek`], for a position that is not behind the cursor and is probably near.
    pub fn advance(&mut self, key: &[u8], below: u64) -> io::Result<()> {
        for _ in 0..STEPS_MAX {
            if self.current().is_none_or(|entry| !entry.precedes(key, below)) {
                return Ok(());
            }
            self.next()?;
        }
        self.seek(key, below)
    }

    /// Moves to the next record. The cursor must not be at the end.
    pub fn next(&mut self) -> io::Result<()> {
        let level = self.path.iter().rposition(|(block, index)| index + 1 < block.len).unwrap_or(ROOT);
        self.path[level].1 += 1;
        self.descend(level, |_| 0)
    }

    /// Moves to the previous record, and returns whether there is one.
    pub fn previous(&mut self) -> io::Result<bool> {
        let Some(level) = self.path.iter().rposition(|(_, index)| *index > 0) else { return Ok(false) };
        self.path[level].1 -= 1;
        self.descend(level, |block| block.len - 1).map(|()| true)
    }

    /// Reads the blocks below `top`, and chooses a position in each.
    fn descend(&mut self, top: usize, position: impl Fn(&Block) -> usize) -> io::Result<()> {
        for level in top..DATA {
            let (block, index) = &self.path[level];
            let child = match block.get(*index) {
                Some(entry) => self.run.read_block(entry.payload)?,
                None => Block::default(),
            };
            let index = position(&child);
            self.path[level + 1] = (child, index);
        }
        Ok(())
    }
}

#[cfg(test)]
impl Run {
    /// Inverts one byte of a run that is in memory.
    pub fn corrupt(&mut self, offset: usize) {
        let Storage::Memory(bytes) = &mut self.storage else { unreachable!("the run is in a file") };
        let mut changed = bytes.to_vec();
        changed[offset] ^= 0xFF;
        *bytes = changed.into();
    }
}
