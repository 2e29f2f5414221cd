//! Simulated disks: loss of unsynced log data on a crash, and isolation of raft-engine's per-thread block
//! cache.

use raft::eraftpb::Entry;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_kv_engine::{LossyFs, RaftLog};
use rutile_proto::ids::RegionId;

use super::World;

/// A dummy Raft log used to evict raft-engine's block cache. raft-engine caches the last block read by each
/// thread, keyed by file position. Here a single thread runs all stores, across restarts, and their files
/// have the same names.
pub(crate) struct BlockCacheEvictor {
    log: RaftLog,
    _dir: tempfile::TempDir,
}

impl BlockCacheEvictor {
    /// Offset of the dummy block, chosen so that no store's log has a block there.
    const DUMMY_OFFSET_BYTES: usize = 1 << 20;

    pub(crate) fn new(config: &rutile_kv_engine::config::RaftLogConfig) -> Self {
        let dir = temporary_dir();
        let log = RaftLog::open(dir.path(), config).expect("a log opens");
        for (index, size) in [(1, Self::DUMMY_OFFSET_BYTES), (2, 1)] {
            let mut batch = log.batch();
            let mut noise = StdRng::seed_from_u64(0);
            let mut data = vec![0u8; size];
            noise.fill(&mut data[..]);
            let entry = Entry { index, term: 1, data: data.into(), ..Default::default() };
            batch.append(RegionId(1), &[entry]).expect("an entry is appended");
            log.write(&mut batch, false).expect("a log can be written");
        }
        Self { log, _dir: dir }
    }

    /// Evicts any store's block from this thread's cache.
    pub(crate) fn evict(&self) {
        self.log.entry(RegionId(1), 2).expect("the log can be read");
    }
}

pub(crate) fn temporary_dir() -> tempfile::TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    dir.expect("a temporary directory")
}

impl World {
    pub(crate) fn power_off(&mut self, fs: &LossyFs) {
        let rng = &mut self.rng;
        fs.crash(|n| match rng.random_range(0..3) {
            0 => 0,
            1 => n,
            _ => rng.random_range(0..=n),
        })
        .expect("log files can be written");
    }
}
