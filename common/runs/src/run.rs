//! Sorted runs: immutable sequences of records, in memory or in a spill file. They resemble LevelDB's tables.
//!
//! Records are ordered by ascending key, and then by descending sequence number. They are stored in a tree of
//! blocks with three levels: the root, which stays in memory, index blocks and data blocks. An entry of the
//! upper two levels has the key and sequence number of the last record below it, and the offset and length of
//! its child as its payload.
//!
//! ```text
//! block = entry ... | offset of each entry, and of their end (u32) | CRC-32 (u32)
//! entry = header (u32) | sequence number (u64), unless it is 0 | key | payload
//! ```
//!
//! The header is twice the key's length, plus 1 if a sequence number follows.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use rutile_base::spill::SpillFile;

use crate::merge::Source;

const ROOT: usize = 0;
const INDEX: usize = 1;
const DATA: usize = 2;
/// Number of blocks that a run keeps in memory after it has read them.
const CACHED_BLOCKS_MAX: usize = 8;
/// Size of the largest block that is cached.
const CACHED_BLOCK_BYTES_MAX: usize = 32 << 10;
/// Number of records over which a cursor steps before it searches instead.
const STEPS_MAX: usize = 8;
/// Size from which the closed blocks are written to the file.
const WRITE_BYTES_MIN: usize = 256 << 10;

/// A record, or an entry of the index.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    pub key: &'a [u8],
    pub seq: u64,
    pub payload: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline]
    fn parse(mut bytes: &'a [u8]) -> Self {
        let header = bytes.get_u32_le();
        let seq = if header & 1 == 1 { bytes.get_u64_le() } else { 0 };
        let (key, payload) = bytes.split_at((header >> 1) as usize);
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

    #[inline]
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
        self.bytes.put_u32_le(((key.len() as u32) << 1) | u32::from(seq != 0));
        if seq != 0 {
            self.bytes.put_u64_le(seq);
        }
        self.bytes.extend_from_slice(key);
        payload(&mut self.bytes);
    }

    #[inline]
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

/// Builds a run from records that are added in order.
pub struct RunWriter {
    block_bytes: usize,
    /// The open block of each level.
    blocks: [BlockBuilder; 3],
    /// The closed blocks that have not been written to the file.
    output: Vec<u8>,
    file: Option<Arc<SpillFile>>,
    /// The offset of the run in the file.
    start: u64,
    written_bytes: u64,
}

impl RunWriter {
    /// Creates a writer that closes a block once it has `block_bytes`. The run is appended to `file`, to
    /// which nothing else may be written until the run is finished. Without a file, the run stays in memory
    /// and no call fails.
    #[must_use]
    pub fn new(block_bytes: usize, file: Option<Arc<SpillFile>>) -> Self {
        let start = file.as_ref().map_or(0, |file| file.len());
        RunWriter {
            block_bytes,
            blocks: Default::default(),
            output: Vec::new(),
            file,
            start,
            written_bytes: 0,
        }
    }

    /// Adds a record, whose payload is what `payload` appends to a buffer. It does no I/O: a writer with a
    /// file must call [`RunWriter::write_blocks`] after each record to bound its memory.
    pub fn add(&mut self, key: &[u8], seq: u64, payload: impl FnOnce(&mut Vec<u8>)) {
        self.blocks[DATA].add(key, seq, payload);
        if self.blocks[DATA].bytes.len() >= self.block_bytes {
            self.end_block();
        }
    }

    /// Makes the next record start a new block, so that a cursor does not load it together with the preceding
    /// records.
    pub fn end_block(&mut self) {
        self.close(DATA);
        if self.blocks[INDEX].bytes.len() >= self.block_bytes {
            self.close(INDEX);
        }
    }

    /// Moves the open block of a level to the output, and adds it to its parent.
    fn close(&mut self, level: usize) {
        let (upper, lower) = self.blocks.split_at_mut(level);
        let parent = &mut upper[level - 1];
        let block = &mut lower[0];
        let Some(&last_offset) = block.offsets.last() else { return };
        block.seal();
        let checksum = crc32fast::hash(&block.bytes);
        block.bytes.put_u32_le(checksum);

        let offset = self.start + self.written_bytes + self.output.len() as u64;
        let last = Entry::parse(&block.bytes[last_offset as usize..]);
        parent.add(last.key, last.seq, |out| {
            out.put_u64_le(offset);
            out.put_u64_le(block.bytes.len() as u64);
        });
        if self.output.is_empty() && block.bytes.len() >= WRITE_BYTES_MIN {
            // The block is large enough to be written on its own, so it need not be copied.
            std::mem::swap(&mut self.output, &mut block.bytes);
        } else {
            self.output.append(&mut block.bytes);
        }
    }

    /// Writes the closed blocks to the file, if there is one and they are worth a write.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The writer must not be used afterwards.
    #[inline]
    pub fn write_blocks(&mut self) -> io::Result<()> {
        if self.output.len() >= WRITE_BYTES_MIN { self.write_output() } else { Ok(()) }
    }

    fn write_output(&mut self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let offset = file.append(&self.output)?;
        assert_eq!(offset, self.start + self.written_bytes, "a file has one writer at a time");
        self.written_bytes += self.output.len() as u64;
        self.output.clear();
        Ok(())
    }

    /// Completes the run.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn finish(mut self) -> io::Result<Run> {
        self.close(DATA);
        self.close(INDEX);
        self.write_output()?;
        let storage = match self.file {
            Some(file) => Storage::File { file, size_bytes: self.written_bytes },
            None => Storage::Memory(self.output.into()),
        };
        let [mut root, ..] = self.blocks;
        root.seal();
        Ok(Run { storage, root: Block::new(root.bytes.into()), cache: Mutex::default() })
    }
}

#[derive(Debug)]
enum Storage {
    Memory(Bytes),
    /// A part of a file, which may hold other runs too.
    File {
        file: Arc<SpillFile>,
        size_bytes: u64,
    },
}

/// An immutable sequence of records, ordered by ascending key and then by descending sequence number.
#[derive(Debug)]
pub struct Run {
    storage: Storage,
    root: Block,
    /// The blocks that were read last, with their offsets, oldest first.
    cache: Mutex<VecDeque<(u64, Block)>>,
}

impl Run {
    /// Returns the size of the blocks if they are in memory, and otherwise zero.
    pub fn unwritten_bytes(&self) -> usize {
        match &self.storage {
            Storage::Memory(bytes) => bytes.len(),
            Storage::File { .. } => 0,
        }
    }

    /// Returns the size of the blocks, wherever they are.
    pub fn size_bytes(&self) -> u64 {
        match &self.storage {
            Storage::Memory(bytes) => bytes.len() as u64,
            Storage::File { size_bytes, .. } => *size_bytes,
        }
    }

    /// Returns the memory usage, without the blocks that only cursors hold.
    pub fn memory_bytes(&self) -> usize {
        let cached_bytes: usize = self.cache.lock().iter().map(|(_, block)| block.bytes.len()).sum();
        self.unwritten_bytes() + self.root.bytes.len() + cached_bytes
    }

    /// Returns a copy of the run in a new file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    ///
    /// # Panics
    ///
    /// Panics unless the run is in memory.
    pub fn copy_to_file(&self) -> io::Result<Run> {
        let Storage::Memory(bytes) = &self.storage else { unreachable!("the run is in a file already") };
        let file = Arc::new(SpillFile::create()?);
        file.append(bytes)?;
        let storage = Storage::File { file, size_bytes: bytes.len() as u64 };
        Ok(Run { storage, root: self.root.clone(), cache: Mutex::default() })
    }

    /// Returns a cursor at the end, for lookups. The run caches the last blocks that such cursors have read.
    pub fn cursor(self: &Arc<Self>) -> Cursor {
        let path = [(self.root.clone(), self.root.len), Default::default(), Default::default()];
        Cursor { run: Arc::clone(self), path, fills_cache: true }
    }

    /// Returns a cursor at the first record, for one pass over the run. It holds one index block and one data
    /// block, and adds nothing to the cache.
    ///
    /// # Errors
    ///
    /// Fails if a block cannot be read or is damaged.
    pub fn scan(self: &Arc<Self>) -> io::Result<Cursor> {
        let mut cursor = Cursor { fills_cache: false, ..self.cursor() };
        cursor.path[ROOT].1 = 0;
        cursor.descend(ROOT, |_| 0)?;
        Ok(cursor)
    }

    /// Inverts one byte of a run that is in memory, for tests of the handling of damage.
    #[doc(hidden)]
    pub fn corrupt(&mut self, offset: usize) {
        let Storage::Memory(bytes) = &mut self.storage else { unreachable!("the run is in a file") };
        let mut changed = bytes.to_vec();
        changed[offset] ^= 0xFF;
        *bytes = changed.into();
    }

    /// Reads the block that the payload of an index entry refers to.
    fn read_block(&self, mut handle: &[u8], fills_cache: bool) -> io::Result<Block> {
        let offset = handle.get_u64_le();
        let len = handle.get_u64_le() as usize;
        if let Some((_, block)) = self.cache.lock().iter().find(|(cached, _)| *cached == offset) {
            return Ok(block.clone());
        }
        let block = Block::verify(match &self.storage {
            Storage::Memory(bytes) => bytes.slice(offset as usize..offset as usize + len),
            Storage::File { file, .. } => {
                let mut bytes = vec![0; len];
                file.read_exact_at(&mut bytes, offset)?;
                Bytes::from(bytes)
            }
        })?;
        if fills_cache && len <= CACHED_BLOCK_BYTES_MAX {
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
pub struct Cursor {
    run: Arc<Run>,
    fills_cache: bool,
    /// The block and the position in it at each level. At the end, the blocks below the root are empty.
    path: [(Block, usize); 3],
}

impl Cursor {
    /// Returns the current record, or `None` at the end.
    #[inline]
    pub fn current(&self) -> Option<Entry<'_>> {
        let (block, index) = &self.path[DATA];
        block.get(*index)
    }

    /// Returns the buffer that holds the current record.
    #[inline]
    pub fn block(&self) -> &Bytes {
        &self.path[DATA].0.bytes
    }

    /// Returns a part of the current record without copying it.
    #[inline]
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.block().slice_ref(part)
    }

    /// Moves to the first record that has a larger key than `key`, or that key and a sequence number below
    /// `below`.
    ///
    /// # Errors
    ///
    /// Fails if a block cannot be read or is damaged.
    pub fn seek(&mut self, key: &[u8], below: u64) -> io::Result<()> {
        self.path[ROOT].1 = self.run.root.search(key, below);
        self.descend(ROOT, |block| block.search(key, below))
    }

    /// Like [`Cursor::seek`], for a position that is not behind the cursor and is probably near.
    ///
    /// # Errors
    ///
    /// Fails if a block cannot be read or is damaged.
    pub fn advance(&mut self, key: &[u8], below: u64) -> io::Result<()> {
        for _ in 0..STEPS_MAX {
            if self.current().is_none_or(|entry| !entry.precedes(key, below)) {
                return Ok(());
            }
            self.next()?;
        }
        self.seek(key, below)
    }

    /// Moves to the previous record, and returns whether there is one.
    ///
    /// # Errors
    ///
    /// Fails if a block cannot be read or is damaged.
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
                Some(entry) => self.run.read_block(entry.payload, self.fills_cache)?,
                None => Block::default(),
            };
            let index = position(&child);
            self.path[level + 1] = (child, index);
        }
        Ok(())
    }
}

impl Source for Cursor {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        self.current().map(|entry| entry.key)
    }

    #[inline]
    fn next(&mut self) -> io::Result<()> {
        let level = self.path.iter().rposition(|(block, index)| index + 1 < block.len).unwrap_or(ROOT);
        self.path[level].1 += 1;
        if level == DATA { Ok(()) } else { self.descend(level, |_| 0) }
    }
}
