//! A file system wrapper that zero-fills log files ahead of the write position.
//!
//! The first write to a block changes the file's metadata, even if the block was preallocated, and a sync
//! must then write that too. Overwriting zeros that are already on disk syncs only the data, in little more
//! than half the time.

use std::io::{Result, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use raft_engine::env::{FileSystem, Permission, WriteExt};

/// Zeros are written one page at a time, so that a later sync handles no more than a page.
const PAGE_BYTES: u64 = 4096;
/// Number of bytes zero-filled at a time.
const AHEAD_BYTES: u64 = 256 << 10;
/// Largest append that triggers zero-filling. For larger ones, writing everything twice costs more than the
/// metadata.
const APPEND_BYTES_MAX: usize = 32 << 10;

/// Wraps another file system to zero-fill its files.
pub(super) struct ZeroedFs<F>(pub F);

pub(super) struct ZeroingWriter<W> {
    inner: W,
    offset: u64,
    /// End of the zero-filled part of the file.
    zeroed: u64,
    /// End of the preallocated space, which the log releases when it closes the file.
    allocated: u64,
}

impl<W: Write + Seek> ZeroingWriter<W> {
    fn zero_ahead(&mut self) -> Result<()> {
        let end = (self.offset + AHEAD_BYTES).next_multiple_of(PAGE_BYTES).min(self.allocated);
        self.zeroed = self.offset;
        while self.zeroed < end {
            let next = (self.zeroed + 1).next_multiple_of(PAGE_BYTES).min(end);
            self.inner.write_all(&[0; PAGE_BYTES as usize][..(next - self.zeroed) as usize])?;
            self.zeroed = next;
        }
        Ok(())
    }
}

impl<W: Write + Seek> Write for ZeroingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        if bytes.len() <= APPEND_BYTES_MAX && self.offset + bytes.len() as u64 > self.zeroed {
            // Ignore errors, because a disk without space for the zeros may still have space for the append.
            let _ = self.zero_ahead();
            self.inner.seek(SeekFrom::Start(self.offset))?;
        }
        let written = self.inner.write(bytes)?;
        self.offset += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> Result<()> {
        self.inner.flush()
    }
}

impl<W: Seek> Seek for ZeroingWriter<W> {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        self.offset = self.inner.seek(to)?;
        Ok(self.offset)
    }
}

impl<W: WriteExt> WriteExt for ZeroingWriter<W> {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.inner.truncate(offset)?;
        [self.offset, self.zeroed, self.allocated] = [offset as u64; 3];
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        self.inner.allocate(offset, size)?;
        self.allocated = (offset + size) as u64;
        Ok(())
    }
}

impl<F: FileSystem> FileSystem for ZeroedFs<F> {
    type Handle = F::Handle;
    type Reader = F::Reader;
    type Writer = ZeroingWriter<F::Writer>;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<F::Handle> {
        self.0.create(path)
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<F::Handle> {
        self.0.open(path, permission)
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        self.0.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        self.0.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<F::Handle>) -> Result<F::Reader> {
        self.0.new_reader(handle)
    }

    fn new_writer(&self, handle: Arc<F::Handle>) -> Result<Self::Writer> {
        Ok(ZeroingWriter { inner: self.0.new_writer(handle)?, offset: 0, zeroed: 0, allocated: 0 })
    }
}
