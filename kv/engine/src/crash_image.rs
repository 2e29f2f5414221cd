//! Crash images of an engine's files and the wait for its release, for recovery tests.

use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::Engine;

/// Maximum time to wait for remaining readers to release a closed engine.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A point-in-time copy of an engine's files, stored next to its directory.
#[must_use]
pub struct CrashImage {
    files: PathBuf,
    copy: PathBuf,
    open: Weak<()>,
}

impl Engine {
    /// Captures the files that a crash at this moment would leave. Closing an engine flushes its memtables;
    /// [`CrashImage::restore`] undoes that.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be copied.
    pub fn crash_image(&self) -> Result<CrashImage> {
        let image = CrashImage {
            files: self.dir().to_owned(),
            copy: self.dir().with_extension("image"),
            open: Arc::downgrade(&self.inner.open),
        };
        copy_files(&image.files, &image.copy)?;
        Ok(image)
    }

    /// Drops this handle and waits until the others are dropped too, so that the directory can be opened
    /// again.
    ///
    /// # Errors
    ///
    /// Fails if the engine is not released in time.
    pub fn release(self) -> Result<()> {
        let open = Arc::downgrade(&self.inner.open);
        drop(self);
        wait_until_closed(&open)
    }
}

impl CrashImage {
    /// Replaces the files of the engine, which must have been closed, with this image.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be moved or the engine is not released in time.
    pub fn restore(self) -> Result<()> {
        wait_until_closed(&self.open)?;
        std::fs::remove_dir_all(&self.files)?;
        std::fs::rename(&self.copy, &self.files)
    }
}

fn wait_until_closed(open: &Weak<()>) -> Result<()> {
    let start = Instant::now();
    while open.strong_count() > 0 {
        if start.elapsed() > CLOSE_TIMEOUT {
            return Err(ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir(to)?;
    // Link the SST files both before and after copying the manifest, because background compactions continue.
    for tables in [true, false, true] {
        for entry in std::fs::read_dir(from)? {
            let path = entry?.path();
            let is_table = path.extension().is_some_and(|e| e == "sst");
            let Some(name) = path.file_name().filter(|name| *name != "LOCK" && is_table == tables) else {
                continue;
            };
            match if tables {
                std::fs::hard_link(&path, to.join(name))
            } else {
                std::fs::copy(&path, to.join(name)).map(drop)
            } {
                // The file was already linked or has since been deleted.
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => {}
                copied => copied?,
            }
        }
    }
    Ok(())
}
