//! A file system wrapper that zero-fills log files ahead of the write position.
//!
//! The first write to a block changes the file's metadata, even if the block was preallocated, and a sync
//! must then write that too. Overwriting zeros that are already on disk syncs only the data, in little more
//! than half the time.
//!
//! The wrapper also makes a failed sync final. raft-engine gives the writers of a group their results before
//! it syncs, and panics if that fails. Unwinding would release them with a success, and the next sync could
//! succeed although the kernel has dropped the pages.

use std::io::{Result, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};
use rutile_base::supervisor;

/// Zeros are written one page at a time, so that a later sync handles no more than a page.
const PAGE_BYTES: u64 = 4096;
/// Number of bytes zero-filled at a time.
const AHEAD_BYTES: u64 = 256 << 10;
/// Largest append that triggers zero-filling. For larger appends, writing everything twice costs more than
/// the metadata.
const APPEND_BYTES_MAX: usize = 32 << 10;

/// Wraps another file system to zero-fill its files.
pub(super) struct ZeroedFs<F> {
    pub inner: F,
    /// Set when a sync fails, before raft-engine learns of it.
    pub has_sync_failed: Arc<AtomicBool>,
}

impl<F: FileSystem> ZeroedFs<F> {
    fn checked(&self, path: &Path, handle: F::Handle) -> CheckedHandle<F::Handle> {
        let has_sync_failed = Arc::clone(&self.has_sync_failed);
        CheckedHandle { inner: Arc::new(handle), path: path.to_owned(), has_sync_failed }
    }
}

/// A file whose failure to sync ends the process.
pub(super) struct CheckedHandle<H> {
    inner: Arc<H>,
    path: PathBuf,
    has_sync_failed: Arc<AtomicBool>,
}

impl<H: Handle> Handle for CheckedHandle<H> {
    fn truncate(&self, offset: usize) -> Result<()> {
        self.inner.truncate(offset)
    }

    fn file_size(&self) -> Result<usize> {
        self.inner.file_size()
    }

    fn sync(&self) -> Result<()> {
        self.inner.sync().inspect_err(|error| {
            self.has_sync_failed.store(true, Ordering::SeqCst);
            let path = self.path.display();
            supervisor::fail(&format!(
                "store: cannot sync {path}: {error}; check the disk and the kernel log"
            ));
        })
    }
}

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
    type Handle = CheckedHandle<F::Handle>;
    type Reader = F::Reader;
    type Writer = ZeroingWriter<F::Writer>;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<Self::Handle> {
        Ok(self.checked(path.as_ref(), self.inner.create(path.as_ref())?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<Self::Handle> {
        Ok(self.checked(path.as_ref(), self.inner.open(path.as_ref(), permission)?))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        self.inner.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        self.inner.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Self::Handle>) -> Result<F::Reader> {
        self.inner.new_reader(Arc::clone(&handle.inner))
    }

    fn new_writer(&self, handle: Arc<Self::Handle>) -> Result<Self::Writer> {
        let inner = self.inner.new_writer(Arc::clone(&handle.inner))?;
        Ok(ZeroingWriter { inner, offset: 0, zeroed: 0, allocated: 0 })
    }
}
