//! Finding and damaging the files of a data directory, which may be in use.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Returns the files that are not empty, largest first, by their kind. A *kind* consists of the words of the
/// relative path that have no digit: that of `kv-1/db/000012.sst` is `kv-db-sst`.
pub fn by_kind(dir: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let with_size = |path: PathBuf| (path.metadata().map_or(0, |metadata| metadata.len()), path);
    let mut files: Vec<(u64, PathBuf)> = files_below(dir).into_iter().map(with_size).collect();
    files.sort_by_key(|(size, _)| Reverse(*size));
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for (_, path) in files.into_iter().filter(|(size, _)| *size > 0) {
        let relative = path.strip_prefix(dir).expect("it is below the directory").display().to_string();
        let words = relative.split(|c: char| !c.is_alphanumeric());
        let words: Vec<&str> = words.filter(|word| word.chars().all(char::is_alphabetic)).collect();
        kinds.entry(words.join("-")).or_default().push(path);
    }
    kinds
}

/// Flips one bit in place, and returns the offset of its byte. `position`, in `0.0..1.0`, is a fraction of
/// the contents without their trailing zeros, which are preallocated space.
pub fn flip_bit(path: &Path, position: f64) -> std::io::Result<usize> {
    let contents = std::fs::read(path)?;
    let last = contents.iter().rposition(|byte| *byte != 0).ok_or(ErrorKind::UnexpectedEof)?;
    let bit = (8.0 * (last + 1) as f64 * position) as usize;
    let offset = last.min(bit / 8);
    let flipped = contents[offset] ^ (1_u8 << (bit % 8));
    File::options().write(true).open(path)?.write_all_at(&[flipped], offset as u64)?;
    Ok(offset)
}
