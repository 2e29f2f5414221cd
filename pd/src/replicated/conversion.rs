//! Offline encryption of the logs and snapshots in a data directory, including those that were retired or set
//! aside.
//!
//! Each file is replaced atomically, and says itself whether it is sealed, so a conversion can be resumed
//! anywhere.

use std::fs;
use std::path::{Path, PathBuf};

use rutile_encryption::{DataKey, Error as KeyError};

use super::disk::DiskWait;
use super::log_file::LogFile;
use super::raft_log::{read_snapshot_payload, write_snapshot_payload};
use crate::error::{Error, Result};
use crate::state_file::sync_dir;

/// The payloads of a file.
enum Contents {
    Log(Vec<Vec<u8>>),
    Snapshot(Vec<u8>),
}

/// Returns the logs and snapshots below `dir`, and their temporary files.
///
/// # Errors
///
/// Fails if a directory cannot be read.
pub(crate) fn list_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(Error::io(dir))? {
        let path = entry.map_err(Error::io(dir))?.path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let index = stem.strip_prefix("log-").or(stem.strip_prefix("snapshot-")).unwrap_or_default();
        if path.is_dir() && stem != "lost+found" {
            files.extend(list_files(&path)?);
        } else if index.len() == 16
            && u64::from_str_radix(index, 16).is_ok()
            && path.extension().is_none_or(|extension| extension == "tmp")
        {
            files.push(path);
        }
    }
    Ok(files)
}

fn is_temporary(path: &Path) -> bool {
    path.extension().is_some()
}

fn read(path: &Path, key: Option<&DataKey>) -> Result<Contents> {
    if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snapshot-")) {
        return read_snapshot_payload(path, key).map(Contents::Snapshot);
    }
    let mut records = Vec::new();
    LogFile::open(path, key, |record| {
        records.push(record.to_vec());
        Ok(())
    })?;
    Ok(Contents::Log(records))
}

/// Checks that the files in use are intact and not sealed.
///
/// # Errors
///
/// Fails otherwise.
pub(crate) fn check_plain(data_dir: &Path) -> Result<()> {
    let live_dir = data_dir.join("raft");
    let mut files = list_files(data_dir)?;
    files.retain(|path| path.starts_with(&live_dir) && !is_temporary(path));
    files.iter().try_for_each(|path| read(path, None).map(drop))
}

/// Durably seals all files. Deletes temporary files, and damaged ones that are no longer in use.
///
/// # Errors
///
/// Fails on I/O errors, or if a file in use is damaged or sealed with another key.
pub(crate) fn seal_files(data_dir: &Path, key: &DataKey) -> Result<()> {
    let live_dir = data_dir.join("raft");
    let disk = DiskWait::default();
    let mut files = list_files(data_dir)?;
    // The names of the temporary files are needed again.
    files.sort_by_key(|path| !is_temporary(path));
    for path in &files {
        let remove = || fs::remove_file(path).map_err(Error::io(path));
        if is_temporary(path) {
            remove()?;
        } else {
            match seal_file(path, key, &disk) {
                Err(Error::Corrupt { .. }) if !path.starts_with(&live_dir) => remove()?,
                sealed => sealed?,
            }
        }
        sync_dir(path.parent().unwrap_or(data_dir))?;
    }
    Ok(())
}

fn seal_file(path: &Path, key: &DataKey, disk: &DiskWait) -> Result<()> {
    match read(path, Some(key)) {
        Err(Error::Encryption(KeyError::NotEncrypted { .. })) => {}
        sealed => return sealed.map(drop),
    }
    match read(path, None)? {
        Contents::Log(records) => LogFile::create(path, &records, Some(key), disk).map(drop),
        Contents::Snapshot(payload) => {
            let temporary = path.with_extension("tmp");
            write_snapshot_payload(&temporary, &payload, Some(key), disk)?;
            disk.rename(&temporary, path)
        }
    }
}
