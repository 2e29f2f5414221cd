//! What a starting store does about state that it has lost.
//!
//! A running store that finds such a loss only leaves a *note* in its directory, and restarts. The note is `OUTDATED` if
//! the directory is an old copy, and `DAMAGED` if a file is corrupt. Each has one line per finding.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use crate::engine::Error;

const OUTDATED_NOTE: &str = "OUTDATED";
const DAMAGED_NOTE: &str = "DAMAGED";

/// Durably notes an error in a store's directory, if it is evidence of lost state.
///
/// # Errors
///
/// Fails if the note cannot be written.
pub fn record(dir: &Path, error: &Error) -> io::Result<()> {
    match error {
        Error::Outdated(reason) => mark_outdated(dir, reason),
        Error::Corruption(_) => append_line(dir, DAMAGED_NOTE, &error.to_string()),
        _ => Ok(()),
    }
}

/// Tells the next start of the store in `dir`, if there is one, that any replica may have forgotten entries and votes.
///
/// # Errors
///
/// Fails if the note cannot be written.
pub fn mark_outdated(dir: &Path, reason: &str) -> io::Result<()> {
    if dir.is_dir() { append_line(dir, OUTDATED_NOTE, reason) } else { Ok(()) }
}

/// Durably appends a line to a file in `dir`.
fn append_line(dir: &Path, name: &str, line: &str) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(dir.join(name))?;
    file.write_all((line.replace('\n', " ") + "\n").as_bytes())?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}
