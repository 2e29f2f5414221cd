//! The append-only Raft log file, which is read only at startup.
//!
//! Format: magic (8 B), then records of `marker (4 B) | payload length (4 B, LE) | CRC32 of length and
//! payload (4 B, LE) | payload`. In an encrypted directory, each payload is [sealed](super::sealing).
//!
//! Invariant: every synced record is read back, or startup fails. A torn write appears as a record prefix (or
//! zeros) at the end of the file with no valid record after it. It was never acknowledged and is truncated.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rutile_encryption::DataKey;

use super::disk::DiskWait;
use super::sealing::{LOG, MAGIC_BYTES};
use crate::error::{Error, Result};

const MARKER: [u8; 4] = [0xA7, 0x52, 0x4C, 0x1E];
const HEADER_SIZE_BYTES: usize = 12;
/// Maximum record size. Larger records are rejected on write, so a larger length on read means corruption.
pub const RECORD_SIZE_BYTES_MAX: usize = 64 << 20;

/// An open log file.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: File,
    size_bytes: u64,
    /// The size at the last successful sync.
    synced_bytes: u64,
    buffer: Vec<u8>,
    key: Option<DataKey>,
}

impl LogFile {
    /// Atomically creates or replaces a file, so that it contains `records`. The caller syncs the directory.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` if the file cannot be written.
    pub fn create(path: &Path, records: &[Vec<u8>], key: Option<&DataKey>, disk: &DiskWait) -> Result<Self> {
        let mut content = LOG.magic(key).to_vec();
        for record in records {
            push_record(&mut content, &LOG.seal(record, key));
        }
        let temporary = path.with_extension("tmp");
        let file = disk.write_new(&temporary, &[content.as_slice()])?;
        disk.rename(&temporary, path)?;
        Ok(LogFile::new(path, file, content.len() as u64, key))
    }

    fn new(path: &Path, file: File, size_bytes: u64, key: Option<&DataKey>) -> Self {
        LogFile {
            path: path.into(),
            file,
            size_bytes,
            synced_bytes: size_bytes,
            buffer: Vec::new(),
            key: key.cloned(),
        }
    }

    /// Opens an existing file, passes every record to `visit` and truncates a torn tail.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` on I/O errors, and `Error::Corrupt` if a record is corrupt or `visit` fails.
    /// Returns `Error::Encryption` if `key` does not fit the file.
    pub fn open(
        path: &Path,
        key: Option<&DataKey>,
        mut visit: impl FnMut(&[u8]) -> std::result::Result<(), String>,
    ) -> Result<Self> {
        let mut file = OpenOptions::new().read(true).write(true).open(path).map_err(Error::io(path))?;
        let mut content = Vec::new();
        file.read_to_end(&mut content).map_err(Error::io(path))?;
        let corrupt = |offset: usize, reason: String| Error::Corrupt {
            path: path.into(),
            offset: offset as u64,
            reason,
        };
        LOG.check_magic(path, &content, key)?;
        let mut offset = MAGIC_BYTES;
        while offset < content.len() {
            match read_record(&content[offset..]) {
                Ok(payload) => {
                    visit(&LOG.unseal(path, payload, key)?).map_err(|reason| corrupt(offset, reason))?;
                    offset += HEADER_SIZE_BYTES + payload.len();
                }
                Err(reason) => {
                    if !is_torn_tail(&content[offset..]) {
                        return Err(corrupt(offset, reason.into()));
                    }
                    tracing::warn!(path = %path.display(), offset, "truncated a torn, unacknowledged log record");
                    file.set_len(offset as u64).map_err(Error::io(path))?;
                    break;
                }
            }
        }
        // A killed process may have left records that were never synced.
        file.sync_all().map_err(Error::io(path))?;
        Ok(LogFile::new(path, file, offset as u64, key))
    }

    /// Appends a record. With `sync`, the record is durable when this returns.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if the record is too large, and `Error::Io` if the write or the sync fails.
    /// The file must not be used after the latter.
    pub fn append(&mut self, payload: &[u8], sync: bool, disk: &DiskWait) -> Result<()> {
        let payload = LOG.seal(payload, self.key.as_ref());
        if payload.len() > RECORD_SIZE_BYTES_MAX {
            return Err(Error::Invalid(format!("a log record of {} bytes is too large", payload.len())));
        }
        self.buffer.clear();
        push_record(&mut self.buffer, &payload);
        // A repeated write overwrites what the failed one has left.
        disk.retry(&self.path, || self.file.write_all_at(&self.buffer, self.size_bytes))?;
        self.size_bytes += self.buffer.len() as u64;
        if sync {
            if let Err(error) = self.file.sync_data() {
                // The next start must not read these records from pages that the kernel will never write.
                drop(self.file.set_len(self.synced_bytes));
                return Err(Error::io(&self.path)(error));
            }
            self.synced_bytes = self.size_bytes;
        }
        Ok(())
    }

    /// Returns the file size in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }
}

fn push_record(out: &mut Vec<u8>, payload: &[u8]) {
    let length = (payload.len() as u32).to_le_bytes();
    out.extend_from_slice(&MARKER);
    out.extend_from_slice(&length);
    out.extend_from_slice(&checksum(&length, payload).to_le_bytes());
    out.extend_from_slice(payload);
}

fn checksum(length: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(length);
    hasher.update(payload);
    hasher.finalize()
}

fn read_record(input: &[u8]) -> std::result::Result<&[u8], &'static str> {
    let (header, rest) = input.split_at_checked(HEADER_SIZE_BYTES).ok_or("truncated record header")?;
    if header[..4] != MARKER {
        return Err("missing record marker");
    }
    let length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
    let payload = rest.get(..length).ok_or("truncated record")?;
    if checksum(&header[4..8], payload).to_le_bytes() != header[8..12] {
        return Err("record checksum mismatch");
    }
    Ok(payload)
}

/// Returns whether an invalid record can be explained by a torn write during a crash.
fn is_torn_tail(tail: &[u8]) -> bool {
    let later_record = (1..tail.len().saturating_sub(HEADER_SIZE_BYTES - 1))
        .any(|at| tail[at..].starts_with(&MARKER) && read_record(&tail[at..]).is_ok());
    if later_record {
        return false;
    }
    let zeros_from = tail.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    if zeros_from == 0 {
        return true;
    }
    let marker_len = tail.len().min(MARKER.len());
    if tail[..marker_len.min(zeros_from)] != MARKER[..marker_len.min(zeros_from)] {
        return false;
    }
    if tail.len() < HEADER_SIZE_BYTES {
        return true;
    }
    let length = u32::from_le_bytes([tail[4], tail[5], tail[6], tail[7]]) as usize;
    let record_end = HEADER_SIZE_BYTES + length;
    // The record is truncated or its last sectors were never written. A complete record with a bad checksum
    // is corruption.
    (record_end > tail.len() && length <= RECORD_SIZE_BYTES_MAX) || tail.len() - zeros_from >= 512
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Result<Vec<Vec<u8>>> {
        let mut records = Vec::new();
        LogFile::open(path, None, |record| {
            records.push(record.to_vec());
            Ok(())
        })?;
        Ok(records)
    }

    fn sample(path: &Path) -> (Vec<Vec<u8>>, Vec<u8>) {
        let records: Vec<Vec<u8>> = (1..=3u8).map(|i| vec![i; 40 * usize::from(i)]).collect();
        LogFile::create(path, &records, None, &DiskWait::default()).unwrap();
        (records, std::fs::read(path).unwrap())
    }

    #[test]
    fn every_torn_tail_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let (records, content) = sample(&path);
        let last = content.len() - HEADER_SIZE_BYTES - records[2].len();
        for cut in last..content.len() {
            std::fs::write(&path, &content[..cut]).unwrap();
            assert_eq!(read(&path).unwrap(), records[..2], "cut at {cut}");
            let mut log = LogFile::open(&path, None, |_| Ok(())).unwrap();
            log.append(b"after", true, &DiskWait::default()).unwrap();
            assert_eq!(read(&path).unwrap()[2], b"after");
        }
        std::fs::write(&path, [&content[..last], &[0; 4096]].concat()).unwrap();
        assert_eq!(read(&path).unwrap(), records[..2]);
    }

    #[test]
    fn every_bit_flip_is_reported_with_the_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft-1.log");
        let (_, content) = sample(&path);
        for offset in 0..content.len() {
            let mut bad = content.clone();
            bad[offset] ^= 0x10;
            std::fs::write(&path, &bad).unwrap();
            let last_length = content.len() - 40 * 3 - HEADER_SIZE_BYTES + 4;
            if (last_length..last_length + 4).contains(&offset) {
                continue; // A corrupt length in the last record is indistinguishable from a torn write.
            }
            let error = read(&path).expect_err(&format!("flip at {offset}")).to_string();
            assert!(error.contains("raft-1.log"), "{error}");
        }
    }
}
