//! Temporary files without names. All temporary user data goes through [`TempFile`].
//!
//! In a process with a [master key](crate::encryption), each file is encrypted with a key that exists only in
//! memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::Location;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rutile_encryption::StreamCipher;

use crate::{encryption, faults};

/// Size of the pieces in which a write is copied and encrypted.
const PIECE_BYTES: usize = 256 << 10;

/// A file that disappears when it is dropped or the process dies.
#[derive(Debug)]
pub struct TempFile {
    file: File,
    cipher: Option<Box<StreamCipher>>,
    /// Whether an encrypted write has failed. Another one in its place would reuse the key stream.
    has_failed: AtomicBool,
}

impl TempFile {
    /// Creates an empty file in `dir`.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error.
    #[track_caller]
    pub fn create_in(dir: &Path) -> io::Result<TempFile> {
        let file = if faults::is_active("keep-temporary-files") {
            create_kept(dir, Location::caller())?
        } else {
            tempfile::tempfile_in(dir)?
        };
        Ok(TempFile::new(file, encryption::is_enabled()))
    }

    fn new(file: File, is_encrypted: bool) -> TempFile {
        let cipher = is_encrypted.then(|| Box::new(StreamCipher::throwaway()));
        TempFile { file, cipher, has_failed: AtomicBool::new(false) }
    }

    /// Writes `bytes` at `offset`. The range must not overlap that of an earlier successful write.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error. An encrypted file then refuses further writes, but can still be
    /// read.
    pub fn write_all_at(&self, bytes: &[u8], mut offset: u64) -> io::Result<()> {
        let Some(cipher) = &self.cipher else { return self.file.write_all_at(bytes, offset) };
        if self.has_failed.load(Ordering::Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "an earlier write to the file has failed",
            ));
        }
        for piece in bytes.chunks(PIECE_BYTES) {
            let mut piece = piece.to_vec();
            cipher.apply(offset, &mut piece);
            self.file
                .write_all_at(&piece, offset)
                .inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?;
            offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error.
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)?;
        if let Some(cipher) = &self.cipher {
            cipher.apply(offset, buffer);
        }
        Ok(())
    }
}

/// Creates a deleted file that stays open, so that a test finds it in `/proc` under the name of its creator's
/// source file.
fn create_kept(dir: &Path, creator: &Location<'_>) -> io::Result<File> {
    let file =
        tempfile::Builder::new().prefix(&creator.file().replace('/', "-")).tempfile_in(dir)?.into_file();
    std::mem::forget(file.try_clone()?);
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_file_is_read_at_any_offset() {
        let file = TempFile::new(tempfile::tempfile().unwrap(), true);
        let text = b"marker-".repeat(PIECE_BYTES / 3);
        file.write_all_at(&text[..5], 0).unwrap();
        file.write_all_at(&text[5..], 5).unwrap();
        for range in [0..text.len(), 3..3, 3..9, PIECE_BYTES - 1..PIECE_BYTES + 40] {
            let mut read = vec![0; range.len()];
            file.read_exact_at(&mut read, range.start as u64).unwrap();
            assert!(read == text[range]);
        }
        let mut stored = vec![0; text.len()];
        file.file.read_exact_at(&mut stored, 0).unwrap();
        assert!(!stored.windows(7).any(|bytes| bytes == b"marker-"));
    }

    #[test]
    fn failed_encrypted_write_is_not_repeated() {
        let read_only = File::open("/dev/null").unwrap();
        let file = TempFile::new(read_only, true);
        assert_ne!(file.write_all_at(b"a", 0).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.write_all_at(b"b", 0).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
