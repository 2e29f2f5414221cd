//! Opening and converting a directory, which is either wholly encrypted or not at all.
//!
//! Except for [`check_directory`], the caller must hold the lock that keeps other processes out of the
//! directory.

use std::path::Path;

use crate::cipher::DataKey;
use crate::error::{Error, Result};
use crate::key_file::{self, CONVERTING_KEY_FILE, DirectoryState, KEY_FILE};
use crate::master::MasterKey;

/// Checks that `master` fits a directory, and returns its key if it has one. Writes nothing, and `dir` need
/// not exist. `has_data` says whether the directory has been used.
///
/// # Errors
///
/// Fails if the key is missing or wrong, if there is a key for unencrypted data, or if a conversion is
/// unfinished.
pub fn check_directory(dir: &Path, master: Option<&MasterKey>, has_data: bool) -> Result<Option<DataKey>> {
    match (DirectoryState::of(dir)?, master) {
        (DirectoryState::Converting, _) => Err(Error::Converting { dir: dir.to_owned() }),
        (DirectoryState::Encrypted, None) => Err(Error::MissingKey { dir: dir.to_owned() }),
        (DirectoryState::Encrypted, Some(master)) => master.unwrap_key(dir, KEY_FILE).map(Some),
        (DirectoryState::Plain, Some(_)) if has_data => Err(Error::NotEncrypted { dir: dir.to_owned() }),
        (DirectoryState::Plain, _) => Ok(None),
    }
}

/// Returns the key of an existing directory, or `None` without a master key. A directory without data gets a
/// new key, and the key of a directory that has missed a rotation is rewrapped. From now on,
/// [`MasterKey::rotate`] includes the directory.
///
/// # Errors
///
/// Fails like [`check_directory`], without any change, or if the key file cannot be written.
pub fn open_directory(dir: &Path, master: Option<&MasterKey>, has_data: bool) -> Result<Option<DataKey>> {
    let is_new = check_directory(dir, master, has_data)?.is_none();
    master.map(|master| master.adopt(dir, KEY_FILE, is_new)).transpose()
}

/// Starts or resumes the conversion of a directory, and returns its key, or `None` if it is encrypted
/// already. The directory cannot be opened until [`finish_conversion`].
///
/// # Errors
///
/// Fails if the directory has another master key, or the key file cannot be written.
pub fn begin_conversion(dir: &Path, master: &MasterKey) -> Result<Option<DataKey>> {
    match DirectoryState::of(dir)? {
        DirectoryState::Encrypted => master.adopt(dir, KEY_FILE, false).map(|_| None),
        state => master.adopt(dir, CONVERTING_KEY_FILE, state == DirectoryState::Plain).map(Some),
    }
}

/// Marks a directory as encrypted. All its files must be durably converted.
///
/// # Errors
///
/// Fails if the key file cannot be renamed.
pub fn finish_conversion(dir: &Path) -> Result<()> {
    key_file::rename(dir, CONVERTING_KEY_FILE, KEY_FILE)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::source::{KeySource, generate_key};

    fn load(file: &Path, keys: &[&str]) -> MasterKey {
        fs::write(file, keys.join("\n")).unwrap();
        MasterKey::load(KeySource::File(file.to_owned())).unwrap()
    }

    #[test]
    fn only_the_right_key_opens_a_directory() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let file = temp.path().join("master");
        let right = load(&file, &[&generate_key()]);
        let wrong = load(&file, &[&generate_key()]);
        assert!(open_directory(dir, None, true).unwrap().is_none());
        assert!(matches!(open_directory(dir, Some(&right), true), Err(Error::NotEncrypted { .. })));
        assert_eq!(DirectoryState::of(dir), Ok(DirectoryState::Plain));

        let sealed = begin_conversion(dir, &right).unwrap().unwrap().seal(b"", b"row");
        assert!(matches!(open_directory(dir, Some(&right), true), Err(Error::Converting { .. })));
        assert!(matches!(begin_conversion(dir, &wrong), Err(Error::WrongKey { .. })));
        assert!(begin_conversion(dir, &right).unwrap().unwrap().unseal(b"", &sealed).is_some());
        finish_conversion(dir).unwrap();
        assert!(begin_conversion(dir, &right).unwrap().is_none());

        let mut contents = fs::read(dir.join(KEY_FILE)).unwrap();
        assert!(matches!(open_directory(dir, None, true), Err(Error::MissingKey { .. })));
        assert!(matches!(open_directory(dir, Some(&wrong), false), Err(Error::WrongKey { .. })));
        assert_eq!(fs::read(dir.join(KEY_FILE)).unwrap(), contents);
        // One of the two copies suffices.
        contents[50] = b'x';
        fs::write(dir.join(KEY_FILE), &contents).unwrap();
        assert!(open_directory(dir, Some(&right), true).unwrap().unwrap().unseal(b"", &sealed).is_some());
        fs::write(dir.join(KEY_FILE), &contents[..100]).unwrap();
        assert!(matches!(open_directory(dir, Some(&right), true), Err(Error::DamagedKeyFile { .. })));
    }

    #[test]
    fn rotation_reaches_running_and_stopped_nodes() {
        let [running, stopped, keys] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let file = keys.path().join("master");
        let old = generate_key();
        let new = generate_key();
        let open =
            |dir: &Path, master: &MasterKey| open_directory(dir, Some(master), false).map(Option::unwrap);
        let master = load(&file, &[&old]);
        let sealed = [
            open(running.path(), &master).unwrap().seal(b"", b"row"),
            open(stopped.path(), &load(&file, &[&old])).unwrap().seal(b"", b"row"),
        ];
        fs::write(&file, "nonsense").unwrap();
        assert!(master.rotate().is_err());

        let both = load(&file, &[&new, &old]);
        let rotation = master.rotate().unwrap();
        assert!(rotation.previous_id != rotation.id && rotation.id == both.id() && master.id() == both.id());
        assert!(matches!(open(stopped.path(), &load(&file, &[&new])), Err(Error::WrongKey { .. })));
        open(stopped.path(), &both).unwrap();
        for (dir, sealed) in [running.path(), stopped.path()].into_iter().zip(sealed) {
            assert!(open(dir, &load(&file, &[&old])).is_err());
            assert_eq!(open(dir, &load(&file, &[&new])).unwrap().unseal(b"", &sealed).unwrap(), b"row");
        }
    }
}
