//! Files as they are read: unpacked where they are packed.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use super::progress::Progress;
use crate::error::Error;

/// A file whose bytes count as they are read.
struct Counted {
    file: File,
    progress: Progress,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        self.progress.add_bytes(read as u64);
        Ok(read)
    }
}

/// A file's name without what says how it is packed.
pub fn unpacked_name(name: &str) -> &str {
    let endings = [".gz", ".zst", ".zstd"];
    endings.iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(name)
}

/// Why a file cannot be read.
pub fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::Import(format!("{} cannot be read: {error}", path.display()))
}

/// What a file holds.
pub fn open(path: &Path, progress: &Progress) -> io::Result<Box<dyn Read + Send>> {
    let file = Counted { file: File::open(path)?, progress: progress.clone() };
    let ending = path.extension().unwrap_or_default();
    Ok(match ending.to_str() {
        Some("gz") => Box::new(MultiGzDecoder::new(file)),
        Some("zst" | "zstd") => Box::new(zstd::Decoder::new(file)?),
        _ => Box::new(file),
    })
}
