//! A file system for simulations, in which a crash loses unsynced log writes.
//!
//! All writes go to real files. On a crash, the data written since each file's last sync is cut at a sector
//! boundary, and the rest reads as zeros, like preallocated space.

use std::collections::BTreeMap;
use std::io::{Read, Result, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

/// Disks write a sector atomically.
const SECTOR_SIZE_BYTES: usize = 512;

type Inner = DefaultFileSystem;
type SharedState = Arc<Mutex<LossyState>>;

#[derive(Default)]
struct LossyState {
    /// Whether the machine has crashed, so that all further operations are ignored.
    crashed: bool,
    fails_next_sync: bool,
    /// The writes to each file since its last sync, as `(offset, length)` in order.
    unsynced: BTreeMap<PathBuf, Vec<(usize, usize)>>,
}

/// The file system. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LossyFs(SharedState);

impl LossyFs {
    /// Makes the next sync fail. Later ones succeed, as they do on Linux.
    pub(crate) fn fail_next_sync(&self) {
        self.0.lock().fails_next_sync = true;
    }

    /// Simulates a power failure. Of a file's `n` unsynced bytes, `surviving(n)` reach the disk, rounded down
    /// to a sector.
    pub(crate) fn crash(&self, mut surviving: impl FnMut(usize) -> usize) -> Result<()> {
        let mut state = self.0.lock();
        state.crashed = true;
        for (path, writes) in std::mem::take(&mut state.unsynced) {
            let total: usize = writes.iter().map(|(_, len)| len).sum();
            let keep = surviving(total);
            discard_unsynced(&path, &writes, keep)?;
        }
        Ok(())
    }
}

fn discard_unsynced(path: &Path, writes: &[(usize, usize)], mut keep: usize) -> Result<()> {
    let file = match std::fs::OpenOptions::new().write(true).open(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    for (offset, len) in writes {
        let persisted = keep.min(*len);
        keep -= persisted;
        if persisted == *len {
            continue;
        }
        // All writes after the first cut are lost too.
        keep = 0;
        let cut = ((offset + persisted) / SECTOR_SIZE_BYTES * SECTOR_SIZE_BYTES).max(*offset);
        file.write_all_at(&vec![0; offset + len - cut], cut as u64)?;
    }
    Ok(())
}

pub(crate) struct LossyHandle {
    inner: Arc<<Inner as FileSystem>::Handle>,
    path: PathBuf,
    files: SharedState,
}

impl Handle for LossyHandle {
    fn truncate(&self, offset: usize) -> Result<()> {
        if self.files.lock().crashed { Ok(()) } else { self.inner.truncate(offset) }
    }

    fn file_size(&self) -> Result<usize> {
        self.inner.file_size()
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.files.lock();
        if std::mem::take(&mut state.fails_next_sync) {
            return Err(std::io::Error::other("injected failure"));
        }
        if !state.crashed {
            state.unsynced.remove(&self.path);
        }
        Ok(())
    }
}

pub(crate) struct LossyWriter {
    inner: <Inner as FileSystem>::Writer,
    handle: Arc<LossyHandle>,
    offset: usize,
}

impl Write for LossyWriter {
    fn write(&mut self, buf: &[u8]) -> Result<usize> {
        let mut state = self.handle.files.lock();
        if state.crashed {
            return Ok(buf.len());
        }
        let written = self.inner.write(buf)?;
        // Preallocation zeros read the same whether or not they are lost.
        if buf.iter().any(|byte| *byte != 0) {
            state.unsynced.entry(self.handle.path.clone()).or_default().push((self.offset, written));
        }
        self.offset += written;
        Ok(written)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Seek for LossyWriter {
    fn seek(&mut self, pos: SeekFrom) -> Result<u64> {
        let offset = self.inner.seek(pos)?;
        self.offset = offset as usize;
        Ok(offset)
    }
}

impl WriteExt for LossyWriter {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        if self.handle.files.lock().crashed {
            return Ok(());
        }
        self.offset = offset;
        self.inner.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        if self.handle.files.lock().crashed { Ok(()) } else { self.inner.allocate(offset, size) }
    }
}

pub(crate) struct LossyReader(<Inner as FileSystem>::Reader);

impl Read for LossyReader {
    fn read(&mut self, buf: &mut [u8]) -> Result<usize> {
        self.0.read(buf)
    }
}

impl Seek for LossyReader {
    fn seek(&mut self, pos: SeekFrom) -> Result<u64> {
        self.0.seek(pos)
    }
}

impl LossyFs {
    fn handle(&self, path: &Path, inner: <Inner as FileSystem>::Handle) -> LossyHandle {
        LossyHandle { inner: Arc::new(inner), path: path.to_owned(), files: Arc::clone(&self.0) }
    }
}

impl FileSystem for LossyFs {
    type Handle = LossyHandle;
    type Reader = LossyReader;
    type Writer = LossyWriter;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<LossyHandle> {
        Ok(self.handle(path.as_ref(), Inner {}.create(&path)?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, perm: Permission) -> Result<LossyHandle> {
        Ok(self.handle(path.as_ref(), Inner {}.open(&path, perm)?))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        let mut state = self.0.lock();
        if state.crashed {
            return Ok(());
        }
        state.unsynced.remove(path.as_ref());
        Inner {}.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        let mut state = self.0.lock();
        if state.crashed {
            return Ok(());
        }
        if let Some(writes) = state.unsynced.remove(from.as_ref()) {
            state.unsynced.insert(to.as_ref().to_owned(), writes);
        }
        Inner {}.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<LossyHandle>) -> Result<LossyReader> {
        Inner {}.new_reader(Arc::clone(&handle.inner)).map(LossyReader)
    }

    fn new_writer(&self, handle: Arc<LossyHandle>) -> Result<LossyWriter> {
        let inner = Inner {}.new_writer(Arc::clone(&handle.inner))?;
        Ok(LossyWriter { inner, handle, offset: 0 })
    }
}
