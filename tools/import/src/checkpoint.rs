//! Import checkpoint: records the completed tables, so that an interrupted import resumes with the rest.
//!
//! The file has one line per table. Each table is imported atomically. A line that begins with a tab is a
//! name that the import has claimed instead.

use std::collections::HashSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rutile_parser::NameCase;
use rutile_transfer::error::{Error, Result};

/// The set of completed tables, backed by a file.
pub struct Checkpoint {
    path: PathBuf,
    /// The keys of the names under `case`, the `lower_case_table_names` of the target.
    done: Mutex<HashSet<String>>,
    /// The names that were free when the import began to define them, as its sources spell them.
    claimed: Mutex<HashSet<String>>,
    case: NameCase,
}

impl Checkpoint {
    /// Opens or creates the checkpoint for an import of `sources` into the cluster whose `server_uuid` is
    /// `target`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unusable or belongs to an import with other sources or another target.
    pub fn open(path: PathBuf, sources: &[PathBuf], target: &str, case: NameCase) -> Result<Checkpoint> {
        let title = title(sources, target)?;
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(checkpoint_error(&path, &error)),
        };
        let mut lines = text.lines();
        if lines.next().is_some_and(|first| first != title) {
            return Err(Error::Import(format!(
                "{} belongs to an import of other files or into another cluster; remove it, or choose another \
                 with --checkpoint",
                path.display()
            )));
        }
        if text.is_empty() {
            std::fs::write(&path, format!("{title}\n")).map_err(|error| checkpoint_error(&path, &error))?;
        }
        let (claimed, done): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with('\t'));
        Ok(Checkpoint {
            path,
            done: Mutex::new(done.into_iter().map(|line| case.key(line).into_owned()).collect()),
            claimed: Mutex::new(claimed.into_iter().map(|line| line[1..].to_owned()).collect()),
            case,
        })
    }

    pub fn contains(&self, table: &str) -> bool {
        self.done.lock().contains(&*self.case.key(table))
    }

    pub fn count(&self) -> usize {
        self.done.lock().len()
    }

    /// Durably records a table as completed.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn add(&self, table: &str) -> Result<()> {
        let mut done = self.done.lock();
        self.append(table)?;
        done.insert(self.case.key(table).into_owned());
        Ok(())
    }

    pub fn has_claimed(&self, name: &str) -> bool {
        self.claimed.lock().contains(name)
    }

    /// Durably records that the object of this name is the import's own.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn claim(&self, name: &str) -> Result<()> {
        self.append(&format!("\t{name}"))?;
        self.claimed.lock().insert(name.to_owned());
        Ok(())
    }

    fn append(&self, line: &str) -> Result<()> {
        let write = || {
            let mut file = std::fs::File::options().append(true).open(&self.path)?;
            file.write_all(format!("{line}\n").as_bytes())?;
            file.sync_data()
        };
        write().map_err(|error| checkpoint_error(&self.path, &error))
    }

    /// Deletes the checkpoint file.
    pub fn remove(&self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

fn checkpoint_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Import(format!("checkpoint {}: {error}", path.display()))
}

/// Returns the header line that identifies an import by its target and its sources' paths and sizes.
fn title(sources: &[PathBuf], target: &str) -> Result<String> {
    let mut title = format!("import into {target}");
    for source in sources {
        let absolute = source.canonicalize().map_err(|error| checkpoint_error(source, &error))?;
        let size = absolute.metadata().map_or(0, |metadata| metadata.len());
        title.push_str(&format!(" {}:{size}", absolute.display()));
    }
    Ok(title)
}
