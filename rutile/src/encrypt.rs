//! `rutile encrypt`, and the check of a data directory against the master key before anything starts.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rutile_encryption::{DirectoryState, KeySource, MasterKey};
use rutile_kv_server::encryption as store;

use crate::cli::EncryptArgs;
use crate::error::{Error, Result};
use crate::playground::{store_dir, stores_on_disk};
use crate::recover::{MEMBER_MARKER, file_error, lock, remove_copies};
use crate::release;

const SPILL_DIR: &str = "tmp";

/// The directories of the servers in a data directory. Each has its own key file.
struct Servers {
    pd: Option<PathBuf>,
    stores: Vec<PathBuf>,
}

impl Servers {
    /// Finds the servers of a node or a playground, or the one with a separate role whose directory this is.
    fn find(dir: &Path) -> Servers {
        if dir.join(MEMBER_MARKER).exists() {
            return Servers { pd: Some(dir.to_owned()), stores: Vec::new() };
        }
        if dir.join("db").exists() {
            return Servers { pd: None, stores: vec![dir.to_owned()] };
        }
        let stores = (1..=stores_on_disk(dir)).map(|i| store_dir(dir, i)).collect();
        Servers { pd: Some(dir.join("pd")).filter(|pd| pd.is_dir()), stores }
    }

    fn dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.pd.iter().chain(&self.stores)
    }

    /// Fails if PD has lost its key file, and would pass for a server that has yet to be converted.
    fn check_pd_key_file(&self) -> Result<()> {
        Ok(self.pd.as_deref().map_or(Ok(()), rutile_pd::check_key_file)?)
    }

    /// Returns the states of the directories that have been used.
    fn states(&self) -> Result<Vec<DirectoryState>> {
        let used = self.dirs().filter(|dir| dir.join(MEMBER_MARKER).exists() || store::has_data(dir));
        used.map(|dir| DirectoryState::of(dir).map_err(Error::from)).collect()
    }
}

fn store_error(error: rutile_kv_engine::Error) -> Error {
    Error::Config(error.to_string())
}

/// Checks that all servers in a data directory can open it with `master`, so that none starts if another
/// cannot.
///
/// # Errors
///
/// Fails if the key is missing or wrong, if the data is unencrypted despite a key, or if a conversion is
/// unfinished.
pub fn check_data_dir(dir: &Path, master: Option<&MasterKey>) -> Result<()> {
    if !dir.is_dir() {
        return Ok(());
    }
    release::check_directory(dir)?;
    let servers = Servers::find(dir);
    // A store that has lost its key file would otherwise pass for a store that has yet to be converted.
    for store in &servers.stores {
        if DirectoryState::of(store)? == DirectoryState::Plain {
            store::check(store, None).map_err(store_error)?;
        }
    }
    servers.check_pd_key_file()?;
    let states = servers.states()?;
    if states.contains(&DirectoryState::Converting) || states.iter().any(|state| *state != states[0]) {
        return Err(rutile_encryption::Error::Converting { dir: dir.to_owned() }.into());
    }
    if master.is_some() && states.contains(&DirectoryState::Plain) {
        return Err(rutile_encryption::Error::NotEncrypted { dir: dir.to_owned() }.into());
    }
    if let Some(pd) = &servers.pd {
        rutile_encryption::check_directory(pd, master, false)?;
    }
    servers.stores.iter().try_for_each(|dir| store::check(dir, master)).map_err(store_error)
}

/// Runs `rutile encrypt`.
///
/// # Errors
///
/// Fails if the key cannot be read or written, or a directory is in use, damaged or encrypted with another
/// key.
pub fn run(args: &EncryptArgs) -> Result<()> {
    if let Some(path) = &args.generate_key {
        write_new_key(path).map_err(|error| file_error(path, error))?;
        say!("Wrote {}. Keep a copy in a safe place: without the key, the data is lost.", path.display());
    }
    let Some(source) = &args.encryption_key else { return Ok(()) };
    let source = KeySource::parse(source);
    // The conversion would delete the key.
    if let KeySource::File(path) = &source
        && let Ok(key) = path.canonicalize()
        && args
            .data_dir
            .iter()
            .any(|dir| dir.join(SPILL_DIR).canonicalize().is_ok_and(|dir| key.starts_with(dir)))
    {
        return Err(Error::Config(format!(
            "{source} is among the temporary files of the data directory; move the key elsewhere"
        )));
    }
    let master = MasterKey::load(source)?;
    for dir in &args.data_dir {
        convert(dir, &master)?;
        say!(
            "{} is encrypted with the master key {}. Start it with --encryption-key.",
            dir.display(),
            master.id()
        );
    }
    Ok(())
}

fn write_new_key(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(format!("{}\n", rutile_encryption::generate_key()).as_bytes())?;
    file.sync_all()?;
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}

fn convert(dir: &Path, master: &MasterKey) -> Result<()> {
    release::check_directory(dir)?;
    let servers = Servers::find(dir);
    if servers.dirs().next().is_none() {
        return Err(Error::Ctl(format!(
            "{} is not a data directory; a new one is encrypted if it is first started with --encryption-key",
            dir.display()
        )));
    }
    let locks: Vec<Option<File>> = servers.dirs().map(|dir| lock(dir)).collect::<Result<_>>()?;
    if let Some(pd) = &servers.pd
        && DirectoryState::of(pd)? == DirectoryState::Encrypted
    {
        rutile_encryption::check_directory(pd, Some(master), true)?;
    }
    servers.check_pd_key_file()?;
    servers.stores.iter().try_for_each(|dir| store::check_convertible(dir, master)).map_err(store_error)?;
    // These go first, so that a directory which can start has none of them.
    if servers.states()?.iter().any(|state| *state != DirectoryState::Encrypted) {
        for dir in servers.dirs() {
            remove_copies(dir).map_err(|error| file_error(dir, error))?;
        }
        remove_logs_and_spill_files(dir).map_err(|error| file_error(dir, error))?;
    }
    // Each conversion takes its own lock. No server can start between them, because their states differ.
    drop(locks);
    if let Some(pd) = &servers.pd {
        rutile_pd::encrypt_directory(pd, master)?;
    }
    servers.stores.iter().try_for_each(|dir| store::encrypt_directory(dir, master)).map_err(store_error)
}

/// Durably removes the unredacted slow-query logs, and the spill files that a killed process has left.
fn remove_logs_and_spill_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("slow.log") {
            fs::remove_file(entry.path())?;
            say!("Deleted {}, which was not redacted.", entry.path().display());
        }
    }
    match fs::remove_dir_all(dir.join(SPILL_DIR)) {
        // A mount point has been emptied.
        Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy) => Err(e),
        _ => File::open(dir)?.sync_all(),
    }
}
