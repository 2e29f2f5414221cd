//! Waiting for space on a full disk.
//!
//! A write that fails for lack of space has promised nothing, so it is repeated. To the other members, a
//! waiting member is a stalled one. A failed sync is never repeated on the same file, because the kernel may
//! have dropped the pages.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use rutile_base::disk::DiskSpace;
use rutile_base::faults;

use crate::error::{Error, Result};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats file operations while the disk is full. It starts out disabled, so that a start or a tool fails
/// instead.
#[derive(Debug, Default)]
pub struct DiskWait {
    is_enabled: AtomicBool,
    waiters: AtomicU32,
}

impl DiskWait {
    /// Turns waiting on or off. Turning it off fails the operations that are waiting.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Returns whether an operation is waiting for space.
    pub fn is_waiting(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Repeats an operation on `path` while it lacks space.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` for any other error, or if waiting is disabled.
    pub fn retry<T>(&self, path: &Path, mut attempt: impl FnMut() -> io::Result<T>) -> Result<T> {
        let mut has_waited = false;
        let result: io::Result<T> = loop {
            let result = if faults::is_active("pd-disk-full") {
                Err(ErrorKind::StorageFull.into())
            } else {
                attempt()
            };
            if !result.as_ref().is_err_and(lacks_space) || !self.is_enabled.load(Ordering::Relaxed) {
                break result;
            }
            if !std::mem::replace(&mut has_waited, true) {
                self.waiters.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(path = %path.display(), "the disk is full: the PD member waits for space");
            }
            std::thread::sleep(RETRY_INTERVAL);
        };
        if has_waited {
            self.waiters.fetch_sub(1, Ordering::Relaxed);
            tracing::info!(path = %path.display(), "the PD member no longer waits for space");
        }
        result.map_err(Error::io(path))
    }

    /// Creates, writes and syncs a temporary file. A failed attempt removes it.
    ///
    /// # Errors
    ///
    /// Fails like [`DiskWait::retry`].
    pub fn write_new(&self, path: &Path, parts: &[&[u8]]) -> Result<File> {
        let size_bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let fits = || {
            path.parent()
                .and_then(|dir| DiskSpace::of(dir).ok())
                .is_none_or(|disk| disk.available_bytes >= size_bytes)
        };
        let mut is_repeat = false;
        self.retry(path, || {
            // A large file must not take the store's last bytes again and again.
            if std::mem::replace(&mut is_repeat, true) && !fits() {
                return Err(ErrorKind::StorageFull.into());
            }
            write_synced(path, parts).inspect_err(|_| drop(fs::remove_file(path)))
        })
    }

    /// Renames a file. The caller syncs the directory.
    ///
    /// # Errors
    ///
    /// Fails like [`DiskWait::retry`].
    pub fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.retry(to, || fs::rename(from, to))
    }
}

fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn write_synced(path: &Path, parts: &[&[u8]]) -> io::Result<File> {
    let mut file = File::create(path)?;
    for part in parts {
        file.write_all(part)?;
    }
    file.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lack_of_space_is_waited_out() {
        let disk = DiskWait::default();
        let fail_twice = |kind: ErrorKind| {
            let mut attempts = 0;
            disk.retry(Path::new("log"), || {
                attempts += 1;
                assert_eq!(disk.is_waiting(), attempts > 1);
                if attempts > 2 { Ok(()) } else { Err(io::Error::from(kind)) }
            })
        };
        assert!(fail_twice(ErrorKind::StorageFull).is_err());
        disk.set_enabled(true);
        assert!(fail_twice(ErrorKind::StorageFull).is_ok());
        assert!(fail_twice(ErrorKind::PermissionDenied).is_err());
        assert!(!disk.is_waiting());
    }
}
