//! Opening the files of a store, and salvaging them if the note `DAMAGED` exists.
//!
//! | Damage | Result |
//! |---|---|
//! | An SST file with data | Its unreadable keys become gaps, and their replicas are damaged |
//! | An SST file with region metadata, or the MANIFEST | The store starts without any replica |
//! | The Raft log | The replicas that have lost entries or votes are [fenced](super::log) |
//! | A file of a snapshot or an import | It is set aside, so that its replica gets a gap or a snapshot |
//!
//! The salvage builds `db.new` and `raft.new`, and makes all its decisions before it replaces anything. The
//! old directories move to `damaged/salvage-<number>`, and the first such move commits the replacement of
//! both. After a crash at any point, the salvage is repeated on what is then in place.
//!
//! Invariant: the only store of a cluster accepts gaps, but gives up no replica.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rutile_kv_engine::{Engine, Error, RaftLog, Result, Salvaged, describe_keys, sst_numbers};
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::repair::{KEPT_DIR, LOG_DIR};
use rutile_kv_raftstore::storage::region_states::load_region_states;
use rutile_proto::key::{DATA_END, data_end_key, data_key};
use rutile_proto::raft_serverpb::PeerState;

use super::{DAMAGED_NOTE, append_reason, log, read_note, record, remove_note};
use crate::config::Config;

pub(crate) const ENGINE_DIR: &str = "db";
/// The directories of the files that wait to be ingested.
pub(crate) const RECEIVED_DIRS: [&str; 2] = ["snap", "import"];
/// Maximum number of salvages in one start. Each may reveal damage to another kind of file.
const SALVAGES_MAX: usize = 3;

/// Opens and verifies the files in a store's locked directory, and salvages them if they are damaged. Without
/// `pd`, other stores are assumed to exist.
///
/// # Errors
///
/// Fails if the files cannot be opened or salvaged, if the only store of a cluster would lose a replica, or
/// if PD cannot list the stores.
pub async fn open(
    config: &Config,
    pd: Option<&dyn PdClient>,
) -> std::result::Result<(Engine, RaftLog), crate::Error> {
    let mut salvages = 0;
    loop {
        match run_blocking(config, open_unless_noted).await {
            Ok(Some(opened)) => return Ok(opened),
            Ok(None) => {}
            Err(error) => {
                let is_noted =
                    matches!(error, Error::Corruption(_)) && record(&config.data_dir, &error).is_ok();
                if !is_noted || salvages >= SALVAGES_MAX {
                    return Err(error.into());
                }
            }
        }
        salvages += 1;
        let has_other_stores = match pd {
            Some(pd) => pd.get_all_stores().await?.len() > 1,
            None => true,
        };
        run_blocking(config, move |config| salvage(config, has_other_stores)).await?;
    }
}

async fn run_blocking<T: Send + 'static>(
    config: &Config,
    work: impl FnOnce(&Config) -> T + Send + 'static,
) -> T {
    let config = config.clone();
    let result = tokio::task::spawn_blocking(move || work(&config)).await;
    result.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()))
}

fn open_unless_noted(config: &Config) -> Result<Option<(Engine, RaftLog)>> {
    let dir = &config.data_dir;
    finish_replacement(dir)?;
    if read_note(dir, DAMAGED_NOTE)?.is_some() {
        return Ok(None);
    }
    // The engine comes first, because opening the log removes the evidence of a clean shutdown.
    let engine = Engine::open(&dir.join(ENGINE_DIR), &config.engine)?;
    if !engine.verify(config.engine.verify_at_start_max.bytes())? {
        tracing::debug!(
            "skipping SST verification at startup because of the data size; files are verified when read"
        );
    }
    Ok(Some((engine, RaftLog::open(&dir.join(LOG_DIR), &config.raft_log)?)))
}

/// Puts the new directories in place if an old directory has been moved away. Otherwise removes the new
/// directories.
fn finish_replacement(dir: &Path) -> Result<()> {
    // The log is the first to leave and the last to return, so a crash in between leaves the evidence.
    let names = [ENGINE_DIR, LOG_DIR];
    let is_committed = names.iter().any(|name| !dir.join(name).exists() && new_dir(dir, name).exists());
    for name in names {
        let path = dir.join(name);
        let new = new_dir(dir, name);
        if !is_committed {
            remove_dir(&new)?;
        } else if new.exists() {
            if path.exists() {
                rename(&path, &create_kept_dir(dir)?.join(name))?;
            }
            rename(&new, &path)?;
        }
    }
    Ok(())
}

/// The changes that a salvage has prepared.
#[derive(Default)]
struct Changes {
    /// The directories that have a new version, in the order in which they must be moved away.
    replaced: Vec<&'static str>,
    /// The received files that are damaged.
    set_aside: Vec<PathBuf>,
    /// The descriptions of the gaps.
    gaps: Vec<String>,
    /// A description of the replicas that are given up, if there are any.
    given_up: Option<String>,
}

fn salvage(config: &Config, has_other_stores: bool) -> std::result::Result<(), crate::Error> {
    let dir = &config.data_dir;
    let note = read_note(dir, DAMAGED_NOTE)?.unwrap_or_default();
    let reason = note.lines().next_back().unwrap_or_default();
    let Changes { replaced, mut set_aside, gaps, given_up } = prepare(config, &note)?;
    if !has_other_stores && let Some(affected) = given_up {
        for name in replaced {
            remove_dir(&new_dir(dir, name))?;
        }
        // The next start then accepts a file that has been put back.
        remove_note(dir, DAMAGED_NOTE)?;
        return Err(crate::Error::Damaged { reason: reason.to_owned(), affected });
    }
    if has_other_stores {
        set_aside.extend(ingested_sources(dir, &note));
        set_aside.sort();
        set_aside.dedup();
    }
    if !replaced.is_empty() || !set_aside.is_empty() {
        append_reason(dir, reason)?;
        let kept = create_kept_dir(dir)?;
        for name in replaced {
            rename(&dir.join(name), &kept.join(name))?;
        }
        finish_replacement(dir)?;
        for path in set_aside {
            rename(&path, &kept.join(path.file_name().unwrap_or_default()))?;
        }
        tracing::error!(
            reason,
            gaps = %gaps.join("; "),
            given_up = given_up.as_deref(),
            old_files = %kept.display(),
            "salvaged the store's damaged files; check its disk"
        );
    }
    Ok(remove_note(dir, DAMAGED_NOTE)?)
}

/// Builds the new directories for the damage that a note names, or for any in the SST files if it names
/// nothing.
fn prepare(config: &Config, note: &str) -> Result<Changes> {
    let dir = &config.data_dir;
    let old_db = dir.join(ENGINE_DIR);
    let new_db = new_dir(dir, ENGINE_DIR);
    let old_log = dir.join(LOG_DIR);
    let new_log = new_dir(dir, LOG_DIR);
    let suspects = sst_numbers(note);
    let is_log_named = note.contains(&old_log.display().to_string());
    let mut changes = Changes { set_aside: received_files_in(dir, note), ..Changes::default() };
    if !changes.set_aside.is_empty() {
        changes.given_up = Some("the data of an import".to_owned());
    }
    let names_nothing = suspects.is_empty() && !is_log_named && changes.set_aside.is_empty();
    let verified_bytes_max = if names_nothing { u64::MAX } else { config.engine.verify_at_start_max.bytes() };
    let engine =
        match rutile_kv_engine::salvage((&old_db, &new_db), &config.engine, &suspects, verified_bytes_max)? {
            Salvaged::Intact => Engine::open(&old_db, &config.engine)?,
            Salvaged::Copied(engine) => {
                end_gaps_outside_replicas(&engine)?;
                changes.replaced.push(ENGINE_DIR);
                engine
            }
            Salvaged::MetadataLost => {
                log::start_afresh(
                    (&old_log, &new_log),
                    &config.raft_log,
                    &Engine::open(&new_db, &config.engine)?,
                )?;
                let given_up = Some("all tables".to_owned());
                return Ok(Changes { replaced: vec![LOG_DIR, ENGINE_DIR], given_up, ..changes });
            }
        };
    changes.gaps = engine.gaps().iter().map(|gap| describe_keys(&gap.start, &gap.end)).collect();
    changes.gaps.dedup();
    if is_log_named {
        let fenced = log::copy((&old_log, &new_log), &config.raft_log, &engine)?;
        let start = fenced.iter().map(|region| data_key(&region.start_key)).min();
        let end = fenced.iter().map(|region| data_end_key(&region.end_key)).max();
        if let Some((start, end)) = start.zip(end) {
            changes.given_up = Some(describe_keys(&start, &end));
        }
        changes.replaced.insert(0, LOG_DIR);
    }
    Ok(changes)
}

/// Returns the files of the snapshots and imports of which a note names one.
fn received_files_in(dir: &Path, note: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for subdir in RECEIVED_DIRS {
        for entry in fs::read_dir(dir.join(subdir)).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.split_once('.').is_some_and(|(stem, _)| note.contains(&format!("/{subdir}/{stem}."))) {
                files.push(entry.path());
            }
        }
    }
    files
}

/// Returns the received files that are hard links of the SST files which a note names. A replay of the log
/// would ingest them again.
fn ingested_sources(dir: &Path, note: &str) -> Vec<PathBuf> {
    let inode = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let sst_inode = |number: u64| inode(&dir.join(ENGINE_DIR).join(format!("{number:06}.sst")));
    let damaged: Vec<(u64, u64)> = sst_numbers(note).into_iter().filter_map(sst_inode).collect();
    let mut files = Vec::new();
    for subdir in RECEIVED_DIRS {
        for entry in fs::read_dir(dir.join(subdir)).into_iter().flatten().flatten() {
            if inode(&entry.path()).is_some_and(|id| damaged.contains(&id)) {
                files.push(entry.path());
            }
        }
    }
    files
}

/// Ends the gaps between the store's replicas, which no repair would reach. A new replica clears its range
/// first.
fn end_gaps_outside_replicas(engine: &Engine) -> Result<()> {
    let replicas =
        load_region_states(engine)?.into_values().filter(|state| state.kind != PeerState::Tombstone);
    let mut ranges: Vec<(Vec<u8>, Vec<u8>)> = replicas
        .map(|state| (data_key(&state.region.start_key), data_end_key(&state.region.end_key)))
        .collect();
    ranges.sort();
    let mut batch = engine.batch();
    let mut covered = data_key(b"");
    for (start, end) in ranges {
        if covered < start {
            batch.end_gaps(&covered, &start);
        }
        covered = covered.max(end);
    }
    batch.end_gaps(&covered, DATA_END);
    engine.write(batch)?;
    engine.flush()
}

fn new_dir(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

fn create_kept_dir(dir: &Path) -> Result<PathBuf> {
    let mut paths = (1..u32::MAX).map(|number| dir.join(KEPT_DIR).join(format!("salvage-{number}")));
    let path = paths.find(|path| !path.exists()).expect("a directory has fewer entries");
    fs::create_dir_all(&path).map_err(|e| Error::io(&path, &e))?;
    sync_parent(&path)?;
    Ok(path)
}

fn remove_dir(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io(path, &e)),
        _ => Ok(()),
    }
}

/// Durably renames a file or a directory.
fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|e| Error::io(from, &e))?;
    sync_parent(to)?;
    sync_parent(from)
}

fn sync_parent(path: &Path) -> Result<()> {
    let parent = path.parent().unwrap_or(path);
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(|e| Error::io(parent, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_of_a_damaged_ingested_file_is_found() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        for name in [ENGINE_DIR, "import"] {
            fs::create_dir(dir.join(name)).unwrap();
        }
        for (source, ingested) in
            [("import/2-a.write.sst", "db/000012.sst"), ("import/2-b.write.sst", "db/000013.sst")]
        {
            fs::write(dir.join(source), "data").unwrap();
            fs::hard_link(dir.join(source), dir.join(ingested)).unwrap();
        }
        let note = "block checksum mismatch in /d/db/000012.sst";
        assert_eq!(ingested_sources(dir, note), [dir.join("import/2-a.write.sst")]);
    }

    #[test]
    fn interrupted_salvage_replaces_both_directories_or_neither() {
        for moved in 0..=2 {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            let names = [LOG_DIR, ENGINE_DIR];
            for name in names {
                fs::create_dir_all(dir.join(name).join("old")).unwrap();
                fs::create_dir_all(new_dir(dir, name).join("new")).unwrap();
            }
            for name in names.into_iter().take(moved) {
                fs::remove_dir_all(dir.join(name)).unwrap();
            }
            finish_replacement(dir).unwrap();
            let version = if moved == 0 { "old" } else { "new" };
            for name in names {
                assert!(dir.join(name).join(version).exists(), "{name} after {moved} moves");
                assert!(!new_dir(dir, name).exists());
            }
        }
    }
}
