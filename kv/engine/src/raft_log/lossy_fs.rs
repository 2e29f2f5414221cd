//! A file system wrapper with which a simulated crash loses unsynced log writes. Outside of tests, the
//! wrapper only forwards each call.
//!
//! All writes go to real files. On a crash, the data written since each file's last sync is cut at a sector
//! boundary, and the rest reads as zeros, like preallocated space.

use std::collections::BTreeMap;
use std::io::{Read, Result, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

/// Disks write a sector atomically.
const SECTOR_SIZE_BYTES: usize = 512;

type Inner = DefaultFileSystem;

#[derive(Default)]
struct LossyState {
    /// Whether the machine has crashed, so that all further operations are ignored.
    crashed: bool,
    fails_next_sync: bool,
    /// The writes to each file since its last sync, as `(offset, length)` in order.
    unsynced: BTreeMap<PathBuf, Vec<(usize, usize)>>,
}

/// The file system. Cheap to clone.
#[derive(Clone)]
pub struct LossyFs(Option<Arc<Mutex<LossyState>>>);

impl LossyFs {
    /// Returns a file system that simulates syncs and crashes.
    #[must_use]
    pub fn simulated() -> Self {
        LossyFs(Some(Arc::default()))
    }

    /// Returns a file system that forwards every call, including syncs.
    pub(crate) fn real() -> Self {
        LossyFs(None)
    }

    /// Locks the state of the simulation. Returns `None` for the real file system.
    fn simulation(&self) -> Option<MutexGuard<'_, LossyState>> {
        self.0.as_ref().map(|state| state.lock())
    }

    fn has_crashed(&self) -> bool {
        self.simulation().is_some_and(|state| state.crashed)
    }

    /// Makes the next sync fail. Later syncs succeed, as they do on Linux.
    pub fn fail_next_sync(&self) {
        self.simulation().expect("the file system is simulated").fails_next_sync = true;
    }

    /// Simulates a power failure. Of a file's `n` unsynced bytes, `surviving(n)` reach the disk, rounded down
    /// to a sector.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn crash(&self, mut surviving: impl FnMut(usize) -> usize) -> Result<()> {
        let mut state = self.simulation().expect("the file system is simulated");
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

pub struct LossyHandle {
    inner: Arc<<Inner as FileSystem>::Handle>,
    path: PathBuf,
    files: LossyFs,
}

impl Handle for LossyHandle {
    fn truncate(&self, offset: usize) -> Result<()> {
        if self.files.has_crashed() { Ok(()) } else { self.inner.truncate(offset) }
    }

    fn file_size(&self) -> Result<usize> {
        self.inner.file_size()
    }

    fn sync(&self) -> Result<()> {
        let Some(mut state) = self.files.simulation() else { return self.inner.sync() };
        if std::mem::take(&mut state.fails_next_sync) {
            return Err(std::io::Error::other("injected failure"));
        }
        if !state.crashed {
            state.unsynced.remove(&self.path);
        }
        Ok(())
    }
}

pub struct LossyWriter {
    inner: <Inner as FileSystem>::Writer,
    handle: Arc<LossyHandle>,
    offset: usize,
}

impl Write for LossyWriter {
    fn write(&mut self, buf: &[u8]) -> Result<usize> {
        let Some(mut state) = self.handle.files.simulation() else { return self.inner.write(buf) };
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
        self.inner.flush()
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
        if self.handle.files.has_crashed() {
            return Ok(());
        }
        self.offset = offset;
        self.inner.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        if self.handle.files.has_crashed() { Ok(()) } else { self.inner.allocate(offset, size) }
    }
}

pub struct LossyReader(<Inner as FileSystem>::Reader);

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
        LossyHandle { inner: Arc::new(inner), path: path.to_owned(), files: self.clone() }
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
        let Some(mut state) = self.simulation() else { return Inner {}.delete(path) };
        if state.crashed {
            return Ok(());
        }
        state.unsynced.remove(path.as_ref());
        Inner {}.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        let Some(mut state) = self.simulation() else { return Inner {}.rename(from, to) };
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
