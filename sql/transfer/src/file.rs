//! Opens source files, decompressing them if necessary.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use super::progress::ImportProgress;
use crate::error::Error;

/// A file and line, for error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLocation {
    pub path: PathBuf,
    pub line: u64,
}

impl std::fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.path.display(), self.line)
    }
}

/// A file reader that reports the bytes read to the progress tracker.
struct CountingReader {
    file: File,
    progress: ImportProgress,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        self.progress.add_bytes(read as u64);
        Ok(read)
    }
}

/// Returns the file name without its compression suffix.
pub fn strip_compression_suffix(name: &str) -> &str {
    let suffixes = [".gz", ".zst", ".zstd"];
    suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

/// Returns the error for a file that cannot be read.
pub fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::Import(format!("{} cannot be read: {error}", path.display()))
}

/// Opens a file for reading, decompressing it according to its extension.
///
/// # Errors
///
/// Fails if the file cannot be opened or the decoder cannot be created.
pub fn open(path: &Path, progress: &ImportProgress) -> io::Result<Box<dyn Read + Send>> {
    let file = CountingReader { file: File::open(path)?, progress: progress.clone() };
    let extension = path.extension().unwrap_or_default();
    Ok(match extension.to_str() {
        Some("gz") => Box::new(MultiGzDecoder::new(file)),
        Some("zst" | "zstd") => Box::new(zstd::Decoder::new(file)?),
        _ => Box::new(file),
    })
}
