//! The key of a store's directory, and the conversion of an unencrypted one.
//!
//! The conversion replaces each file of RocksDB by an encrypted copy, whose prefix shows that it is done. It
//! copies the Raft log into a subdirectory of its own, since the log may be a mount point. That one's name
//! records the progress:
//!
//! | Name | Next step |
//! |---|---|
//! | None, or `converting-copy` | Copy the log, from the beginning |
//! | `converting-delete` | Delete the unencrypted files |
//! | `converting-move` | Move the copy's files up |
//!
//! Invariant: the store cannot start from before the first change until after the last one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rutile_encryption::{DataKey, DirectoryState, KEY_FILE, MasterKey};
use rutile_kv_engine::config::RaftLogConfig;
use rutile_kv_engine::{Error, RaftLog, Result, file_key_id, write_file};
use rutile_kv_raftstore::repair::{KEPT_DIR, LOG_DIR, REASON_FILE, VOTERS_FILE};

use super::salvage::{ENGINE_DIR, RECEIVED_DIRS};

const TEMPORARY_FILE: &str = "converting.tmp";
const LOG_STAGES: [&str; 3] = ["converting-copy", "converting-delete", "converting-move"];

/// Called between the steps of a conversion. Tests fail in it, in place of a crash.
type Step<'a> = &'a mut dyn FnMut() -> Result<()>;

/// Returns whether a store has used a directory.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    dir.join(ENGINE_DIR).exists() || dir.join(LOG_DIR).exists() || is_salvage_unfinished(dir)
}

fn is_salvage_unfinished(dir: &Path) -> bool {
    [ENGINE_DIR, LOG_DIR].iter().any(|name| dir.join(format!("{name}.new")).exists())
}

/// Checks that a store could open a directory with `master`. Writes nothing.
///
/// # Errors
///
/// Fails with [`Error::Encryption`] if it could not.
pub fn check(dir: &Path, master: Option<&MasterKey>) -> Result<()> {
    if DirectoryState::of(dir)? == DirectoryState::Plain {
        check_key_file(dir, None)?;
    }
    let key = rutile_encryption::check_directory(dir, master, has_data(dir))?;
    check_key_file(dir, key.as_ref())
}

/// Checks that the data has this key. If the key file were lost or another store's, intact files would look
/// corrupt, and be salvaged. One matching file suffices, because the other may be damaged.
fn check_key_file(dir: &Path, key: Option<&DataKey>) -> Result<()> {
    let paths = ["CURRENT", "IDENTITY"].map(|name| dir.join(ENGINE_DIR).join(name));
    let mut ids: Vec<Option<String>> =
        paths.iter().filter_map(|path| file_key_id(path).ok().flatten()).map(Some).collect();
    if fs::read(&paths[0]).is_ok_and(|current| current.starts_with(b"MANIFEST-")) {
        ids.push(None);
    }
    if ids.is_empty() || ids.contains(&key.map(DataKey::id)) {
        return Ok(());
    }
    Err(rutile_encryption::Error::DamagedKeyFile { path: dir.join(KEY_FILE) }.into())
}

/// Returns the key of a locked directory. A new directory gets one.
pub(super) fn open(dir: &Path, master: Option<&MasterKey>) -> Result<Option<DataKey>> {
    check(dir, master)?;
    Ok(rutile_encryption::open_directory(dir, master, has_data(dir))?)
}

/// Checks that the conversion of a locked directory can start or continue. A store with a damaged log must
/// repair it first, since it cannot start once the conversion has begun.
///
/// # Errors
///
/// Fails if the directory has another key, or is damaged.
pub fn check_convertible(dir: &Path, master: &MasterKey) -> Result<()> {
    match DirectoryState::of(dir)? {
        DirectoryState::Encrypted => return check(dir, Some(master)),
        DirectoryState::Converting => return Ok(()),
        DirectoryState::Plain => check_key_file(dir, None)?,
    }
    let log_dir = dir.join(LOG_DIR);
    let reason = match log_dir.exists().then(|| RaftLog::verify_stopped(&log_dir)) {
        Some(Err(error @ Error::Corruption(_))) => error.to_string(),
        Some(Err(error)) => return Err(error),
        _ if is_salvage_unfinished(dir) => "a salvage was interrupted".to_owned(),
        _ => return Ok(()),
    };
    let reason = format!("{reason}; start the node once without a key, so that it repairs itself");
    Err(Error::Io { path: dir.to_owned(), reason })
}

/// Encrypts the directory of a stopped store, unless that has been done. An interrupted call can be repeated.
///
/// # Errors
///
/// Fails if the directory is in use, [`check_convertible`] fails, or a file cannot be read or written.
pub fn encrypt_directory(dir: &Path, master: &MasterKey) -> Result<()> {
    let _lock = super::node::lock_dir(dir)?;
    convert(dir, master, &mut || Ok(()))
}

fn convert(dir: &Path, master: &MasterKey, step: Step<'_>) -> Result<()> {
    check_convertible(dir, master)?;
    let log_dir = dir.join(LOG_DIR);
    if let Some(key) = rutile_encryption::begin_conversion(dir, master)? {
        step()?;
        if log_dir.exists() {
            convert_log(&log_dir, &key, step)?;
        }
        for name in [ENGINE_DIR, KEPT_DIR].into_iter().chain(RECEIVED_DIRS) {
            if dir.join(name).exists() {
                convert_files(&dir.join(name), &key, step)?;
            }
        }
        rutile_encryption::finish_conversion(dir)?;
        step()?;
    }
    remove_dir(&log_dir.join(LOG_STAGES[2]))
}

fn convert_log(dir: &Path, key: &DataKey, step: Step<'_>) -> Result<()> {
    let [copying, deleting, moving] = LOG_STAGES.map(|name| dir.join(name));
    if !deleting.exists() && !moving.exists() {
        remove_dir(&copying)?;
        let config = RaftLogConfig { key: Some(key.clone()), ..RaftLogConfig::default() };
        RaftLog::copy_unencrypted(dir, &copying, &config)?;
        sync(&copying)?;
        step()?;
        at(dir, fs::rename(&copying, &deleting))?;
    }
    sync(dir)?;
    if deleting.exists() {
        for path in list(dir)?.into_iter().filter(|path| path.is_file()) {
            step()?;
            at(&path, fs::remove_file(&path))?;
        }
        sync(dir)?;
        at(dir, fs::rename(&deleting, &moving))?;
        sync(dir)?;
    }
    for path in list(&moving)? {
        step()?;
        at(&path, fs::rename(&path, dir.join(path.file_name().unwrap_or_default())))?;
    }
    sync(dir)?;
    sync(&moving)
}

/// Encrypts the files below a directory, except the notes of a repair, and deletes RocksDB's text logs.
fn convert_files(dir: &Path, key: &DataKey, step: Step<'_>) -> Result<()> {
    let temporary = dir.join(TEMPORARY_FILE);
    for path in list(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if [TEMPORARY_FILE, REASON_FILE, VOTERS_FILE, "LOCK", "lost+found"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            convert_files(&path, key, step)?;
        } else if name == "LOG" || name.starts_with("LOG.old") {
            at(&path, fs::remove_file(&path))?;
        } else if at(&path, file_key_id(&path))? != Some(key.id()) {
            at(&path, File::open(&path).and_then(|plain| write_file(&temporary, Some(key), plain)))?;
            step()?;
            at(&path, fs::rename(&temporary, &path))?;
        }
    }
    sync(dir)
}

fn at<T>(path: &Path, result: io::Result<T>) -> Result<T> {
    result.map_err(|e| Error::io(path, &e))
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = at(dir, fs::read_dir(dir))?;
    entries.map(|entry| at(dir, entry).map(|entry| entry.path())).collect()
}

fn sync(dir: &Path) -> Result<()> {
    at(dir, File::open(dir).and_then(|dir| dir.sync_all()))
}

fn remove_dir(dir: &Path) -> Result<()> {
    if dir.exists() { at(dir, fs::remove_dir_all(dir)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};
    use rutile_encryption::Error as KeyError;
    use rutile_kv_engine::config::EngineConfig;
    use rutile_kv_engine::{Cf, Engine, SstWriter};
    use rutile_proto::ids::RegionId;
    use rutile_proto::metapb::Region;
    use rutile_proto::raft_serverpb::RaftSnapshotData;

    use super::*;

    const MARKER: &[u8] = b"Qx7-secret-marker";
    const REGION: RegionId = RegionId(2);

    fn open_store(dir: &Path, master: Option<&MasterKey>) -> (Engine, RaftLog) {
        let key = open(dir, master).unwrap();
        let engine = EngineConfig { key: key.clone(), ..EngineConfig::default() };
        let log = RaftLogConfig { key, ..RaftLogConfig::default() };
        (
            Engine::open(&dir.join(ENGINE_DIR), &engine).unwrap(),
            RaftLog::open(&dir.join(LOG_DIR), &log).unwrap(),
        )
    }

    /// The second entry is large enough to be compressed.
    fn entries() -> [Entry; 2] {
        [(6, 1), (7, 1000)].map(|(index, count)| Entry {
            index,
            term: 5,
            data: MARKER.repeat(count).into(),
            context: MARKER.to_vec().into(),
            ..Entry::default()
        })
    }

    fn applying() -> RaftSnapshotData {
        let region = Region { start_key: MARKER.to_vec().into(), ..Region::default() };
        RaftSnapshotData { region: Some(region), ..RaftSnapshotData::default() }
    }

    fn write_store(dir: &Path, master: Option<&MasterKey>) {
        let (engine, log) = open_store(dir, master);
        let mut batch = engine.batch();
        batch.put(Cf::Raft, MARKER, MARKER);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        for name in ["snap", "import", "damaged/region-2"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        let options = engine.sst_options(Cf::Default);
        let path = dir.join("snap/2.sst");
        let mut writer = SstWriter::create(&options, &path).unwrap();
        writer.put(MARKER, MARKER).unwrap();
        writer.finish().unwrap();
        fs::hard_link(&path, dir.join("import/2.sst")).unwrap();
        engine.link_files(b"", b"z", &dir.join("damaged/region-2")).unwrap();
        let mut batch = log.batch();
        batch.append(REGION, &entries()).unwrap();
        batch.put_hard_state(REGION, &HardState { vote: 3, ..HardState::default() }).unwrap();
        batch.put_applying(REGION, &applying()).unwrap();
        batch.put_generation(9).unwrap();
        log.write(&mut batch, true).unwrap();
    }

    fn check_store(dir: &Path, master: &MasterKey) {
        assert_eq!(files_with_marker(dir), 0);
        // Another thread, because raft-engine caches each thread's last block by its position alone.
        let read = || {
            assert!(!RaftLog::was_closed(&dir.join(LOG_DIR)).unwrap());
            let (engine, log) = open_store(dir, Some(master));
            engine.ingest(&[(Cf::Default, dir.join("snap/2.sst"))]).unwrap();
            for cf in [Cf::Raft, Cf::Default] {
                assert_eq!(engine.get(cf, MARKER).unwrap().as_deref(), Some(MARKER));
            }
            assert!(engine.verify_files(&mut |_| true).unwrap());
            assert_eq!(log.entries(REGION, 6, 8, None).unwrap(), entries());
            assert_eq!(log.entries(REGION, 6, 8, Some(5000)).unwrap(), entries()[..1]);
            assert_eq!(log.hard_state(REGION).unwrap().unwrap().vote, 3);
            assert_eq!((log.applying(REGION).unwrap(), log.generation().unwrap()), (Some(applying()), 9));
        };
        std::thread::scope(|scope| scope.spawn(read).join()).unwrap();
        assert!(files_with_marker(dir) == 0 && !dir.join("db/LOG").exists());
    }

    fn files_with_marker(path: &Path) -> usize {
        if path.is_dir() {
            return list(path).unwrap().iter().map(PathBuf::as_path).map(files_with_marker).sum();
        }
        usize::from(fs::read(path).unwrap().windows(MARKER.len()).any(|bytes| bytes == MARKER))
    }

    #[test]
    fn conversion_survives_a_crash_at_every_step() {
        let master = MasterKey::throwaway();
        for crash_at in 1.. {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            let mut steps = 0;
            write_store(dir, None);
            assert!(files_with_marker(dir) >= 4);
            let result = convert(dir, &master, &mut || {
                steps += 1;
                if steps == crash_at { Err(Error::Rocks("crash".to_owned())) } else { Ok(()) }
            });
            if !dir.join(KEY_FILE).exists() {
                for master in [None, Some(&master)] {
                    assert!(matches!(open(dir, master), Err(Error::Encryption(KeyError::Converting { .. }))));
                }
            }
            encrypt_directory(dir, &master).unwrap();
            check_store(dir, &master);
            if result.is_ok() {
                assert!(crash_at > 10);
                break;
            }
        }
    }

    #[test]
    fn problems_with_keys_are_not_corruption() {
        let [plain, encrypted, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let dir = encrypted.path();
        let master = MasterKey::throwaway();
        write_store(plain.path(), None);
        write_store(dir, Some(&master));
        check_store(dir, &master);
        let refusal = |dir: &Path, master: Option<&MasterKey>| match open(dir, master) {
            Err(Error::Encryption(error)) => error,
            result => panic!("{result:?}"),
        };
        assert!(matches!(refusal(plain.path(), Some(&master)), KeyError::NotEncrypted { .. }));
        assert!(matches!(refusal(dir, None), KeyError::MissingKey { .. }));
        assert!(matches!(refusal(dir, Some(&MasterKey::throwaway())), KeyError::WrongKey { .. }));

        open(other.path(), Some(&master)).unwrap();
        fs::copy(other.path().join(KEY_FILE), dir.join(KEY_FILE)).unwrap();
        assert!(matches!(refusal(dir, Some(&master)), KeyError::DamagedKeyFile { .. }));
        fs::remove_file(dir.join(KEY_FILE)).unwrap();
        assert!(matches!(refusal(dir, None), KeyError::DamagedKeyFile { .. }));
        assert!(encrypt_directory(dir, &master).is_err());
        assert_eq!(DirectoryState::of(dir), Ok(DirectoryState::Plain));
    }
}
