//! The key file of a directory, which holds its data key, wrapped by a master key.
//!
//! A line has the format, the id of the master key and the sealed data key. The file has that line twice,
//! since nothing in the directory can be read without it. It is only ever replaced atomically.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::cipher::{DataKey, Secret};
use crate::error::{Error, Result};

/// The name of the key file in an encrypted directory.
pub const KEY_FILE: &str = "ENCRYPTION";
/// The name of the key file until a conversion has finished.
pub const CONVERTING_KEY_FILE: &str = "ENCRYPTION.converting";
const TEMPORARY_FILE: &str = "ENCRYPTION.tmp";
const FORMAT: &str = "rutile-key-1";

/// Whether a directory is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryState {
    /// The directory is unencrypted, empty or absent.
    Plain,
    Converting,
    Encrypted,
}

impl DirectoryState {
    /// Returns the state of `dir`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is inaccessible.
    pub fn of(dir: &Path) -> Result<DirectoryState> {
        let has = |name: &str| dir.join(name).try_exists().map_err(|e| Error::io(dir, &e));
        Ok(match (has(KEY_FILE)?, has(CONVERTING_KEY_FILE)?) {
            (true, _) => DirectoryState::Encrypted,
            (false, true) => DirectoryState::Converting,
            (false, false) => DirectoryState::Plain,
        })
    }
}

/// Returns the data key, and the position in `masters` of the key that wraps it.
pub(crate) fn read(dir: &Path, name: &str, masters: &[DataKey]) -> Result<(Secret, usize)> {
    let path = dir.join(name);
    let bytes = fs::read(&path).map_err(|e| Error::io(&path, &e))?;
    let text = String::from_utf8_lossy(&bytes);
    let words: Vec<&str> = text.split_whitespace().collect();
    for sealed in words.iter().filter_map(|word| hex::decode(word).ok()) {
        for (position, master) in masters.iter().enumerate() {
            if let Some(Ok(secret)) = master.unseal(FORMAT.as_bytes(), &sealed).map(Secret::try_from) {
                return Ok((secret, position));
            }
        }
    }
    let supplied: Vec<String> = masters.iter().map(DataKey::id).collect();
    Err(match words[..] {
        [FORMAT, needed, ..] if supplied.iter().all(|id| id != needed) => {
            Error::WrongKey { dir: dir.to_owned(), needed: needed.to_owned(), supplied: supplied.join(", ") }
        }
        _ => Error::DamagedKeyFile { path },
    })
}

/// Creates or replaces a key file, durably.
pub(crate) fn write(dir: &Path, name: &str, secret: &Secret, master: &DataKey) -> Result<()> {
    let line = format!("{FORMAT} {} {}\n", master.id(), hex::encode(master.seal(FORMAT.as_bytes(), secret)));
    let temporary = dir.join(TEMPORARY_FILE);
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary);
    file.and_then(|mut file| file.write_all(line.repeat(2).as_bytes()).and_then(|()| file.sync_all()))
        .map_err(|e| Error::io(&temporary, &e))?;
    rename(dir, TEMPORARY_FILE, name)
}

/// Renames a file, durably.
pub(crate) fn rename(dir: &Path, from: &str, to: &str) -> Result<()> {
    fs::rename(dir.join(from), dir.join(to)).map_err(|e| Error::io(dir, &e))?;
    sync(dir)
}

pub(crate) fn sync(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|e| Error::io(dir, &e))
}
