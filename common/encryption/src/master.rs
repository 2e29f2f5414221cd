//! The master key of a process, and its rotation.
//!
//! The operator puts a new key at the top of the source, and keeps the previous one below it until every
//! directory has been rewrapped. A crash at any point thus leaves each key file wrapped by a key that the
//! source supplies.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cipher::{DataKey, Secret, random};
use crate::error::Result;
use crate::key_file::{self, KEY_FILE};
use crate::source::KeySource;

/// The master keys of a process, and the directories that were opened with them. Clones share their state.
#[derive(Clone)]
pub struct MasterKey(Arc<Inner>);

struct Inner {
    /// `None` for a throwaway key.
    source: Option<KeySource>,
    /// Held while key files are written.
    state: Mutex<State>,
    /// The id of the current key, which can be read while a rotation waits for the source or the disk.
    id: Mutex<String>,
}

struct State {
    /// The current key, followed by the previous ones.
    keys: Vec<DataKey>,
    /// The data keys of the open directories.
    directories: BTreeMap<PathBuf, Secret>,
}

/// The outcome of [`MasterKey::rotate`]. The ids are equal if the source has no new key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    pub previous_id: String,
    pub id: String,
}

fn read_keys(source: &KeySource) -> Result<Vec<DataKey>> {
    Ok(source.read()?.iter().map(DataKey::new).collect())
}

impl MasterKey {
    /// Reads the keys. Blocks while a command runs.
    ///
    /// # Errors
    ///
    /// Fails if the source cannot be read or holds anything but keys.
    pub fn load(source: KeySource) -> Result<MasterKey> {
        Ok(MasterKey::new(read_keys(&source)?, Some(source)))
    }

    /// Returns a random key that exists only in memory, for directories that do not outlive the process.
    #[must_use]
    pub fn throwaway() -> MasterKey {
        MasterKey::new(vec![DataKey::throwaway()], None)
    }

    fn new(keys: Vec<DataKey>, source: Option<KeySource>) -> MasterKey {
        let id = Mutex::new(keys[0].id());
        let state = Mutex::new(State { keys, directories: BTreeMap::new() });
        MasterKey(Arc::new(Inner { source, state, id }))
    }

    /// Returns the id of the key that wraps all open directories: 16 hexadecimal digits that are not secret.
    #[must_use]
    pub fn id(&self) -> String {
        self.0.id.lock().clone()
    }

    /// Reads the source again, and wraps the keys of all open directories with its first key. Blocks, and is
    /// safe to repeat.
    ///
    /// # Errors
    ///
    /// Fails if the source cannot be read, which changes nothing, or a key file cannot be written.
    pub fn rotate(&self) -> Result<Rotation> {
        let mut state = self.0.state.lock();
        let keys = self.0.source.as_ref().map_or_else(|| Ok(state.keys.clone()), read_keys)?;
        for (dir, secret) in &state.directories {
            key_file::write(dir, KEY_FILE, secret, &keys[0])?;
        }
        let id = keys[0].id();
        state.keys = keys;
        let previous_id = std::mem::replace(&mut *self.0.id.lock(), id.clone());
        Ok(Rotation { previous_id, id })
    }

    /// Returns the data key in a key file, and changes nothing.
    pub(crate) fn unwrap_key(&self, dir: &Path, name: &str) -> Result<DataKey> {
        Ok(DataKey::new(&key_file::read(dir, name, &self.0.state.lock().keys)?.0))
    }

    /// Returns the data key in a key file, after wrapping it with the current key. With `is_new`, creates the
    /// file.
    pub(crate) fn adopt(&self, dir: &Path, name: &str, is_new: bool) -> Result<DataKey> {
        let mut state = self.0.state.lock();
        let (secret, position) = if is_new { (random(), 0) } else { key_file::read(dir, name, &state.keys)? };
        if is_new || position > 0 {
            key_file::write(dir, name, &secret, &state.keys[0])?;
        } else {
            // The process that wrote the file may have died before it synced the directory.
            key_file::sync(dir)?;
        }
        if name == KEY_FILE {
            state.directories.insert(dir.to_owned(), secret);
        }
        Ok(DataKey::new(&secret))
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKey({})", self.id())
    }
}

/// Clones are equal. This lets a configuration hold a key.
impl PartialEq for MasterKey {
    fn eq(&self, other: &MasterKey) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for MasterKey {}
