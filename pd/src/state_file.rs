//! PD's small text files, each of which has a copy with a checksum.
//!
//! `<name>` holds only the text, as release 0.5.0 expects, and decides whether the file exists. `<name>.copy`
//! holds the CRC32 of the text on its first line, and then the text. A valid copy takes precedence, so damage
//! to either file has no effect.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::error::{Error, Result};

/// Returns the text, or `None` if the file does not exist. It never writes.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match (fs::read_to_string(path), read_copy(path)) {
        (Err(error), _) if error.kind() == ErrorKind::NotFound => Ok(None),
        (_, Some(text)) | (Ok(text), None) => Ok(Some(text)),
        (Err(error), None) if error.kind() == ErrorKind::InvalidData => {
            Err(Error::Corrupt { path: path.into(), offset: 0, reason: "it is not text".into() })
        }
        (Err(error), None) => Err(Error::io(path)(error)),
    }
}

/// Replaces the text atomically and durably.
pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    replace(&copy_path(path), &with_checksum(text))?;
    replace(path, text)
}

/// Writes the file and its copy again unless both hold `text`. That comes from memory, because both may be
/// damaged.
pub(crate) fn repair(path: &Path, text: &str) -> Result<()> {
    // Concurrent repairs would share a temporary file.
    static REPAIRING: Mutex<()> = Mutex::new(());
    let _guard = REPAIRING.lock();
    if read_copy(path).is_some_and(|copy| copy == text)
        && fs::read_to_string(path).is_ok_and(|stored| stored == text)
    {
        return Ok(());
    }
    if has_copy(path) {
        tracing::warn!(path = %path.display(), "repairing a damaged file or its copy; check the disk");
    }
    write(path, text)
}

/// Returns whether a file has a copy, even a damaged one.
pub(crate) fn has_copy(path: &Path) -> bool {
    copy_path(path).exists()
}

/// Makes the creations, renames and removals of a directory's files durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::io(dir))
}

fn copy_path(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}

fn with_checksum(text: &str) -> String {
    format!("{:08x}\n{text}", crc32fast::hash(text.as_bytes()))
}

/// Returns the text of the copy if it is valid.
fn read_copy(path: &Path) -> Option<String> {
    let content = fs::read_to_string(copy_path(path)).ok()?;
    let (_, text) = content.split_once('\n')?;
    (with_checksum(text) == content).then(|| text.to_owned())
}

fn replace(path: &Path, content: &str) -> Result<()> {
    let temporary = path.with_added_extension("tmp");
    File::create(&temporary)
        .and_then(|mut file| file.write_all(content.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(Error::io(path))?;
    path.parent().map_or(Ok(()), sync_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "id = 7\n";

    #[test]
    fn damage_to_either_file_has_no_effect() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.toml");
        assert_eq!(read(&path).unwrap(), None);
        write(&path, TEXT).unwrap();
        for victim in [path.clone(), copy_path(&path)] {
            let content = fs::read(&victim).unwrap();
            for bit in 0..content.len() * 8 {
                let mut flipped = content.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                fs::write(&victim, flipped).unwrap();
                assert_eq!(read(&path).unwrap().unwrap(), TEXT, "bit {bit}");
            }
            for length in 0..content.len() {
                fs::write(&victim, &content[..length]).unwrap();
                assert_eq!(read(&path).unwrap().unwrap(), TEXT, "length {length}");
            }
            repair(&path, TEXT).unwrap();
            assert_eq!(fs::read(&victim).unwrap(), content);
        }
    }

    #[test]
    fn damage_to_both_files_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.toml");
        fs::write(&path, "id = 6\n").unwrap();
        fs::write(copy_path(&path), with_checksum(TEXT).replace("id", "ie")).unwrap();
        repair(&path, TEXT).unwrap();
        assert_eq!(read_copy(&path).unwrap(), TEXT);
        assert_eq!(fs::read_to_string(&path).unwrap(), TEXT);
    }

    #[test]
    fn file_without_a_copy_gets_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.toml");
        fs::write(&path, TEXT).unwrap();
        repair(&path, TEXT).unwrap();
        assert_eq!(read_copy(&path).unwrap(), TEXT);
        assert_eq!(fs::read_to_string(&path).unwrap(), TEXT);
        fs::remove_file(&path).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }
}
