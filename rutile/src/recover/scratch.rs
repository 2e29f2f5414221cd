//! Scratch copies of data directories for a dry run, because even opening a store writes to its files.
//!
//! A copy lies within the original, so that SST files, which never change, can be hard links. It needs about
//! as much space as the Raft log.

use std::fs;
use std::io::Result;
use std::path::Path;

use tempfile::TempDir;

const PREFIX: &str = "dry-run-";

/// Removes the copies that interrupted dry runs have left in a directory.
pub(crate) fn remove_copies(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Copies a directory. The copy is removed when it is dropped.
pub(super) fn copy(dir: &Path) -> Result<TempDir> {
    let copy = tempfile::Builder::new().prefix(PREFIX).tempdir_in(dir)?;
    copy_entries(dir, copy.path())?;
    Ok(copy)
}

fn copy_entries(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        // The root of a file system has a `lost+found` that only its superuser can read.
        if name.to_string_lossy().starts_with(PREFIX) || name == "lost+found" {
            continue;
        }
        let source = from.join(&name);
        let target = to.join(&name);
        let is_sst = source.extension().is_some_and(|extension| extension == "sst");
        if source.is_dir() {
            fs::create_dir(&target)?;
            copy_entries(&source, &target)?;
        } else if !is_sst || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target)?;
        }
    }
    Ok(())
}
