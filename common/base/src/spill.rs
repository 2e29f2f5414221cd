//! Spill files: temporary files for data that does not fit in memory, with one quota for the process.
//!
//! The files have no names, so they disappear when they are dropped and when the process dies. They are never
//! synced and have no checksums. All calls block, as a rule only for as long as a copy to or from the page
//! cache takes. Each file holds a descriptor, so a user with many runs keeps them in one file.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::disk::DiskSpace;
use crate::temp_file::TempFile;

/// Spill files leave this much of their disk free, whatever their quota.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// The free space is checked whenever the total size passes a multiple of this.
const FREE_CHECK_BYTES: u64 = 8 << 20;

static SPACE: OnceLock<Arc<Space>> = OnceLock::new();

/// Sets the directory and the quota of all spill files. Without a quota, they may take half of the space that
/// would be free without them. Only the first call counts, and only before the first file is created; without
/// it, the files are in the system's temporary directory.
pub fn configure(dir: PathBuf, limit_bytes: Option<u64>) {
    SPACE.get_or_init(|| Space::new(dir, limit_bytes));
}

/// Returns the total size of all spill files.
#[must_use]
pub fn used_bytes() -> u64 {
    SPACE.get().map_or(0, |space| space.used_bytes.load(Ordering::Relaxed))
}

/// Returns true if `error` means that the quota is used up or the disk is nearly full.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

/// A directory for spill files, with its quota.
#[derive(Debug)]
struct Space {
    dir: PathBuf,
    limit_bytes: Option<u64>,
    used_bytes: AtomicU64,
}

impl Space {
    fn new(dir: PathBuf, limit_bytes: Option<u64>) -> Arc<Space> {
        Arc::new(Space { dir, limit_bytes, used_bytes: AtomicU64::new(0) })
    }

    fn charge(&self, bytes: u64) -> io::Result<()> {
        let before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let after = before + bytes;
        let is_refused = self.limit_bytes.is_some_and(|limit| after > limit)
            || (before / FREE_CHECK_BYTES != after / FREE_CHECK_BYTES
                && DiskSpace::of(&self.dir)
                    .is_ok_and(|disk| !has_room(disk.available_bytes, after, self.limit_bytes.is_some())));
        if is_refused {
            self.release(bytes);
            let message = "the spill files have reached spill-limit or half of the free disk space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    fn release(&self, bytes: u64) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Returns true if the disk can afford spill files of `used_bytes`. Unless a quota says otherwise, as much
/// must stay free, so that a store on the same disk has room for the transactions that were spilled.
fn has_room(free_bytes: u64, used_bytes: u64, has_quota: bool) -> bool {
    free_bytes >= FREE_BYTES_MIN && (has_quota || free_bytes >= used_bytes)
}

/// An append-only temporary file. It may be read while it is written.
#[derive(Debug)]
pub struct SpillFile {
    file: TempFile,
    len: AtomicU64,
    /// Held while the length changes.
    writing: Mutex<()>,
    space: Arc<Space>,
}

impl SpillFile {
    /// Creates an empty file.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error.
    #[track_caller]
    pub fn create() -> io::Result<SpillFile> {
        SpillFile::create_in(SPACE.get_or_init(|| Space::new(std::env::temp_dir(), None)))
    }

    #[track_caller]
    fn create_in(space: &Arc<Space>) -> io::Result<SpillFile> {
        std::fs::create_dir_all(&space.dir)?;
        let file = TempFile::create_in(&space.dir)?;
        Ok(SpillFile { file, len: AtomicU64::new(0), writing: Mutex::new(()), space: Arc::clone(space) })
    }

    /// Appends `bytes`, and returns their offset.
    ///
    /// # Errors
    ///
    /// Returns an error that satisfies [`is_full`], or the operating system's error. The length is then
    /// unchanged.
    pub fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        let _writing = self.writing.lock();
        let offset = self.len();
        let size = bytes.len() as u64;
        self.space.charge(size)?;
        self.file.write_all_at(bytes, offset).inspect_err(|_| self.space.release(size))?;
        self.len.store(offset + size, Ordering::Release);
        Ok(offset)
    }

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    ///
    /// Returns `UnexpectedEof` if the file ends before the buffer is full, or the operating system's error.
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if buffer.len() as u64 > self.len().saturating_sub(offset) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.file.read_exact_at(buffer, offset)
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// Returns true if the length is 0.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns an unbuffered reader that starts at `offset`.
    #[must_use]
    pub fn reader(self: &Arc<Self>, offset: u64) -> SpillReader {
        SpillReader { file: Arc::clone(self), offset }
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        self.space.release(self.len());
    }
}

impl io::Write for &SpillFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|_| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl io::Write for SpillFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|_| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a [`SpillFile`] up to its current end, from a position of its own.
#[derive(Debug)]
pub struct SpillReader {
    file: Arc<SpillFile>,
    offset: u64,
}

impl io::Read for SpillReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.file.len().saturating_sub(self.offset).min(buffer.len() as u64);
        self.file.read_exact_at(&mut buffer[..size as usize], self.offset)?;
        self.offset += size;
        Ok(size as usize)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn spill_files_share_a_quota_and_return_it() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::new(dir.path().join("tmp"), Some(10));
        let used_bytes = || space.used_bytes.load(Ordering::Relaxed);
        let first = Arc::new(SpillFile::create_in(&space).unwrap());
        let second = SpillFile::create_in(&space).unwrap();
        assert_eq!(std::fs::read_dir(&space.dir).unwrap().count(), 0);

        assert_eq!(first.append(b"abcd").unwrap(), 0);
        assert_eq!(first.append(b"efg").unwrap(), 4);
        assert!(is_full(&second.append(b"1234").unwrap_err()));
        assert_eq!((second.len(), used_bytes()), (0, 7));

        second.append(b"12").unwrap();
        first.append(b"X").unwrap();
        let mut text = String::new();
        first.reader(2).read_to_string(&mut text).unwrap();
        assert_eq!(text, "cdefgX");
        assert_eq!(first.read_exact_at(&mut [0; 2], 7).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

        drop((first, second));
        assert_eq!(used_bytes(), 0);
    }

    #[test]
    fn spill_files_leave_room_on_the_disk() {
        assert!(has_room(10 << 30, 10 << 30, false));
        assert!(!has_room(9 << 30, 10 << 30, false));
        assert!(has_room(1 << 30, 10 << 30, true));
        assert!(!has_room(100 << 20, 1 << 20, true));
    }
}
