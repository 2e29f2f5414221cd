//! The state of a store's repair, and the files that it keeps meanwhile.
//!
//! A replica is *broken* if it has lost state. A *fenced* one may have forgotten entries or votes, and takes
//! no part in Raft. A *damaged* one has only lost keys, and still votes. The store reports both to PD, which
//! replaces them.
//!
//! Invariant: a broken replica is destroyed only after a committed change of members or a merge. Its files
//! stay linked until the region has its voters again:
//!
//! ```text
//! damaged/REASON            why replicas are broken, one line per incident
//! damaged/region-7/VOTERS   the number of voters that region 7 must reach
//! damaged/region-7/*.sst    the files that held its replica
//! damaged/region-7/raft/    the store's Raft log, which has the entries that the replica has not applied
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rutile_kv_engine::{Engine, Error};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::pdpb::BrokenPeer;
use tokio::sync::Notify;

use super::registry::data_range;

/// Name of the directory with the kept files, within the store's.
pub const KEPT_DIR: &str = "damaged";
pub const REASON_FILE: &str = "REASON";
const REGION_PREFIX: &str = "region-";
pub const VOTERS_FILE: &str = "VOTERS";
/// Name of the directory of the Raft log, within the store's.
pub const LOG_DIR: &str = "raft";

/// The state that the repair worker shares with the rest of the store.
#[derive(Default)]
pub struct RepairState {
    /// The last line of `REASON`, until the repair is complete.
    pub(super) reason: Mutex<Option<String>>,
    broken: Mutex<Vec<BrokenPeer>>,
    /// Whether `broken` has changed since the last store heartbeat.
    is_unreported: AtomicBool,
    pass_requested: Notify,
}

impl RepairState {
    pub(super) fn load(engine: &Engine) -> Self {
        let text = std::fs::read_to_string(kept_dir(engine).join(REASON_FILE)).unwrap_or_default();
        Self { reason: Mutex::new(text.lines().next_back().map(str::to_owned)), ..Self::default() }
    }

    /// Returns the broken replicas that are still members of their regions.
    pub fn broken(&self) -> Vec<BrokenPeer> {
        self.broken.lock().clone()
    }

    pub(super) fn set_broken(&self, broken: Vec<BrokenPeer>) {
        let mut current = self.broken.lock();
        if *current != broken {
            *current = broken;
            self.is_unreported.store(true, Ordering::SeqCst);
        }
    }

    /// Returns whether the broken replicas have changed since the last call.
    pub(super) fn take_change(&self) -> bool {
        self.is_unreported.swap(false, Ordering::SeqCst)
    }

    /// Makes the worker look for broken replicas.
    pub(super) fn request_pass(&self) {
        self.pass_requested.notify_one();
    }

    /// Waits for [`RepairState::request_pass`].
    pub(super) async fn pass_requested(&self) {
        self.pass_requested.notified().await;
    }
}

fn kept_dir(engine: &Engine) -> PathBuf {
    engine.dir().with_file_name(KEPT_DIR)
}

fn region_dir(engine: &Engine, region_id: RegionId) -> PathBuf {
    kept_dir(engine).join(format!("{REGION_PREFIX}{region_id}"))
}

/// Arranges that the files of a region's replica are kept when it is destroyed, until the region has `voters`
/// voters.
pub(super) fn keep(engine: &Engine, region_id: RegionId, voters: usize) -> io::Result<()> {
    let dir = region_dir(engine, region_id);
    let path = dir.join(VOTERS_FILE);
    if path.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(&dir)?;
    std::fs::write(path, voters.to_string())
}

/// Links the files of a replica that is about to be destroyed, if they are to be kept. After an error, it
/// must stay.
pub(super) fn link_kept_files(engine: &Engine, region: &metapb::Region) -> rutile_kv_engine::Result<()> {
    let dir = region_dir(engine, region.id());
    if !dir.exists() {
        return Ok(());
    }
    let (start, end) = data_range(region);
    let linked = engine.link_files(&start, &end, &dir).and_then(|()| {
        let log_dir = engine.dir().with_file_name(LOG_DIR);
        link_log(&log_dir, &dir.join(LOG_DIR)).map_err(|e| Error::io(&log_dir, &e))
    });
    match linked {
        // The region may have been repaired meanwhile.
        Err(Error::Io { reason, .. }) if dir.exists() => {
            let reason = format!(
                "cannot keep a broken replica's files: {reason}; delete this directory to do without them"
            );
            Err(Error::Io { path: dir, reason })
        }
        Ok(()) | Err(Error::Io { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Hard-links the files of the Raft log in `from` into `to`, unless they are on another file system.
fn link_log(from: &Path, to: &Path) -> io::Result<()> {
    use io::ErrorKind::{AlreadyExists, CrossesDevices, NotFound};
    // A file may be purged at any time, and an earlier attempt may have linked some.
    let tolerate = |result: io::Result<()>| match result {
        Err(e) if matches!(e.kind(), AlreadyExists | CrossesDevices | NotFound) => Ok(()),
        other => other,
    };
    tolerate(std::fs::create_dir(to))?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "raftlog" || extension == "rewrite")
        {
            tolerate(std::fs::hard_link(entry.path(), to.join(entry.file_name())))?;
        }
    }
    Ok(())
}

/// Deletes the kept files of the regions that pass `is_repaired`, which is given the voters that they must
/// reach. Returns whether none are left.
pub(super) fn release(engine: &Engine, is_repaired: impl Fn(RegionId, usize) -> bool) -> io::Result<bool> {
    let dir = kept_dir(engine);
    if !dir.exists() {
        return Ok(true);
    }
    let mut is_empty = true;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix(REGION_PREFIX)?.parse::<u64>().ok());
        let Some(id) = id else { continue };
        let voters = std::fs::read_to_string(entry.path().join(VOTERS_FILE)).unwrap_or_default();
        if is_repaired(RegionId(id), voters.parse().unwrap_or(0)) {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            is_empty = false;
        }
    }
    Ok(is_empty)
}

/// Deletes all kept files, and the reason.
pub(super) fn release_all(engine: &Engine) -> io::Result<()> {
    match std::fs::remove_dir_all(kept_dir(engine)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
