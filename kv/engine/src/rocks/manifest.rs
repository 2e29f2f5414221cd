//! RocksDB's MANIFEST, which lists the live files, and the file `CURRENT`, which names it.
//!
//! RocksDB has no call that removes a live file without reading it. That takes one more record in the
//! MANIFEST of a closed database, as `ldb unsafe_remove_sst_file` writes it.
//!
//! The file consists of blocks of 32 KiB. A record is a masked CRC-32C of its type and payload (u32 LE), the
//! length of the payload (u16 LE), the type, and the payload. A reader skips zeros at the end of a block.
//!
//! Source: `db/log_format.h` and `db/version_edit.h` of RocksDB 11.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};
use std::fs::{self, File};
use std::path::Path;

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily};
use rutile_encryption::DataKey;

use crate::{Engine, Error, Result, encryption};

pub(super) const CURRENT: &str = "CURRENT";
pub(super) const MANIFEST_PREFIX: &str = "MANIFEST-";
/// Size from which RocksDB may replace the MANIFEST by a compacted one.
pub(super) const MANIFEST_SIZE_BYTES_MAX: usize = 16 << 20;
const BLOCK_SIZE_BYTES: usize = 32 << 10;
const RECORD_HEADER_BYTES: usize = 7;
/// Type of a record that is not split.
const FULL_RECORD: u8 = 1;
const TAG_DELETED_FILE: u64 = 6;
const TAG_COLUMN_FAMILY: u64 = 200;

/// The place of a live file.
pub(super) struct FilePosition {
    family_id: u32,
    level: i32,
    number: u64,
}

impl FilePosition {
    pub(super) fn new(family: &ColumnFamily, level: i32, number: u64) -> FilePosition {
        // SAFETY: the handle is valid while it is borrowed.
        let family_id = unsafe { ffi::rocksdb_column_family_handle_get_id(AsColumnFamilyRef::inner(family)) };
        FilePosition { family_id, level, number }
    }

    /// Returns the record that removes the file.
    fn removal(&self) -> Vec<u8> {
        let mut body = vec![FULL_RECORD];
        for value in
            [TAG_DELETED_FILE, self.level as u64, self.number, TAG_COLUMN_FAMILY, self.family_id.into()]
        {
            prost::encoding::encode_varint(value, &mut body);
        }
        let masked = crc32c(&body).rotate_right(15).wrapping_add(0xA282_EAD8);
        [&masked.to_le_bytes()[..], &(body.len() as u16 - 1).to_le_bytes()[..], &body[..]].concat()
    }
}

fn crc32c(data: &[u8]) -> u32 {
    let shift = |crc: u32, _: u8| (crc >> 1) ^ ((crc & 1) * 0x82F6_3B78);
    !data.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Returns the bytes that remove `files` if they follow the first `size_bytes` of a MANIFEST.
fn removals(size_bytes: usize, files: &[FilePosition]) -> Vec<u8> {
    let mut appended = Vec::new();
    for record in files.iter().map(FilePosition::removal) {
        let room = BLOCK_SIZE_BYTES - (size_bytes + appended.len()) % BLOCK_SIZE_BYTES;
        if record.len() > room {
            appended.resize(appended.len() + room, 0);
        }
        appended.extend(record);
    }
    appended
}

/// Removes files from a database that was closed cleanly. RocksDB deletes them when it is opened again.
pub(super) fn remove_files(dir: &Path, key: Option<&DataKey>, files: &[FilePosition]) -> Result<()> {
    let append = || -> std::io::Result<()> {
        let name = encryption::read_file(&dir.join(CURRENT), key)?;
        let manifest = dir.join(String::from_utf8_lossy(&name).trim_end());
        encryption::append_to_file(&manifest, key, |size_bytes| removals(size_bytes, files))
    };
    append().map_err(|e| Error::io(dir, &e))
}

/// Cuts off the torn writes that RocksDB tolerates only without encryption:
///
/// - The incomplete prefix of a WAL or of `IDENTITY`.
/// - The zeros that a power failure can leave in place of the last write to a MANIFEST. RocksDB skips zeros,
///   but not what they decrypt to. The first few stay, because they may be ciphertext; RocksDB ignores less
///   than a header at the end of a file.
pub(super) fn cut_torn_writes(dir: &Path) -> Result<()> {
    for name in file_names(dir)? {
        let is_manifest = name.starts_with(MANIFEST_PREFIX);
        if !is_manifest && name != "IDENTITY" && !name.ends_with(".log") {
            continue;
        }
        let path = dir.join(name);
        // RocksDB reports a file that it needs and cannot read.
        let bytes = fs::read(&path).unwrap_or_default();
        let len = match bytes.iter().rposition(|byte| *byte != 0) {
            Some(last) if is_manifest => last + RECORD_HEADER_BYTES,
            _ if bytes.len() < encryption::PREFIX_BYTES => 0,
            _ => continue,
        };
        if len < bytes.len() {
            let file = File::options().write(true).open(&path);
            file.and_then(|file| file.set_len(len as u64)).map_err(|e| Error::io(&path, &e))?;
        }
    }
    Ok(())
}

/// Returns the names of the files in a directory. Names that are not valid UTF-8 do not belong to RocksDB.
pub(super) fn file_names(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(|e| Error::io(dir, &e))? {
        names.extend(entry.map_err(|e| Error::io(dir, &e))?.file_name().into_string().ok());
    }
    Ok(names)
}

/// Fails if there are SST files but no `CURRENT`. RocksDB would create a new database, and then delete them.
pub(super) fn check_current(dir: &Path) -> Result<()> {
    let names = file_names(dir)?;
    if names.iter().any(|name| name.ends_with(".sst")) && !names.iter().any(|name| name == CURRENT) {
        return Err(Error::Corruption(format!("{}: the file is missing", dir.join(CURRENT).display())));
    }
    Ok(())
}

/// Writes a damaged or missing `CURRENT` again, if there is only one MANIFEST that it can name.
pub(super) fn repair_current(dir: &Path, key: Option<&DataKey>) -> Result<()> {
    let mut names = file_names(dir)?;
    names.retain(|name| name.starts_with(MANIFEST_PREFIX));
    let [manifest] = names.as_slice() else { return Ok(()) };
    let path = dir.join(CURRENT);
    let text = format!("{manifest}\n");
    if encryption::read_file(&path, key).is_ok_and(|current| current == text.as_bytes()) {
        return Ok(());
    }
    tracing::warn!(path = %path.display(), "writing a damaged file again");
    encryption::write_file(&path, key, text.as_bytes()).map_err(|e| Error::io(&path, &e))
}

impl Engine {
    /// Writes the MANIFEST and `CURRENT` again from memory, because damage to them would only show at the
    /// next start. This flushes the memtables.
    ///
    /// # Errors
    ///
    /// Fails if the flush does, which also marks the engine as failed.
    pub fn rewrite_manifest(&self) -> Result<()> {
        self.limit_manifest(1, 0);
        // Only a flush that has something to write changes the MANIFEST.
        let flushed = self.write_with_gaps(self.batch()).and_then(|()| self.flush());
        // The percentage is RocksDB's default.
        self.limit_manifest(MANIFEST_SIZE_BYTES_MAX, 500);
        flushed
    }

    /// Makes RocksDB replace the MANIFEST once it has both reached a size, and grown by a percentage.
    fn limit_manifest(&self, size_bytes: usize, growth_percent: u32) {
        let keys = [c"max_manifest_file_size", c"max_manifest_space_amp_pct"].map(CStr::as_ptr);
        let texts = [format!("{size_bytes}\0"), format!("{growth_percent}\0")];
        let values = texts.each_ref().map(|text| text.as_ptr().cast::<c_char>());
        let mut message: *mut c_char = std::ptr::null_mut();
        // SAFETY: the database is open while `self` is borrowed. Both arrays point to two terminated strings
        // that outlive the call. RocksDB leaves the message null, or sets it to a string that the caller must
        // free.
        unsafe {
            let db = self.inner.db.as_raw_ptr();
            ffi::rocksdb_set_db_options(db, 2, keys.as_ptr(), values.as_ptr(), &raw mut message);
            if !message.is_null() {
                let error = CStr::from_ptr(message).to_string_lossy().into_owned();
                ffi::rocksdb_free(message.cast());
                tracing::warn!(%error, "cannot change an option of RocksDB");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cf;
    use crate::config::EngineConfig;

    #[test]
    fn checksum_is_crc32c() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283);
    }

    #[test]
    fn record_never_crosses_a_block() {
        let file = [FilePosition { family_id: 2, level: 6, number: 300 }];
        let record = file[0].removal();
        for room in 1..=20 {
            let padding = vec![0; if room < record.len() { room } else { 0 }];
            assert_eq!(removals(BLOCK_SIZE_BYTES - room, &file), [padding, record.clone()].concat());
        }
    }

    #[test]
    fn encrypted_files_may_be_torn() {
        let dir = tempfile::tempdir().unwrap();
        let config = EngineConfig { key: Some(DataKey::throwaway()), ..EngineConfig::default() };
        let engine = Engine::open(dir.path(), &config).unwrap();
        let mut batch = engine.batch();
        batch.put(Cf::Default, b"key", b"value");
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        drop(engine);
        let name = encryption::read_file(&dir.path().join(CURRENT), config.key.as_ref()).unwrap();
        let manifest = dir.path().join(String::from_utf8(name).unwrap().trim_end());
        // Enough for any length that the header of a record may claim.
        encryption::append_to_file(&manifest, None, |_| vec![0; 2 * BLOCK_SIZE_BYTES]).unwrap();
        let wal = file_names(dir.path()).unwrap().into_iter().filter(|name| name.ends_with(".log")).max();
        for name in [wal.as_deref().unwrap(), "IDENTITY", CURRENT] {
            fs::write(dir.path().join(name), b"RUTILE").unwrap();
        }
        assert!(matches!(Engine::open(dir.path(), &config), Err(Error::Corruption(_))));
        repair_current(dir.path(), config.key.as_ref()).unwrap();
        assert!(Engine::open(dir.path(), &config).unwrap().get(Cf::Default, b"key").unwrap().is_some());
    }

    #[test]
    fn damaged_manifest_is_rewritten_from_memory() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::open(dir.path(), &EngineConfig::default());
        let engine = open().unwrap();
        let mut batch = engine.batch();
        batch.put(Cf::Default, b"key", b"value");
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        let name = fs::read_to_string(dir.path().join(CURRENT)).unwrap();
        let manifest = dir.path().join(name.trim_end());
        let mut data = fs::read(&manifest).unwrap();
        data[10] ^= 1;
        fs::write(&manifest, data).unwrap();
        engine.rewrite_manifest().unwrap();
        drop(engine);
        assert!(open().unwrap().get(Cf::Default, b"key").unwrap().is_some());

        fs::remove_file(dir.path().join(CURRENT)).unwrap();
        assert!(matches!(open(), Err(Error::Corruption(_))));
        repair_current(dir.path(), None).unwrap();
        assert!(open().unwrap().get(Cf::Default, b"key").unwrap().is_some());
    }
}
