//! Multi-Raft store. The key space is divided into regions, each a Raft group, and one store hosts many of
//! them. Counterpart of TiKV's raftstore.
//!
//! Upper layers use [`RaftKv`] for region snapshots, replicated writes, splits and events.
//!
//! The write path:
//!
//! 1. The caller's thread validates the request and encodes the entry (`store`).
//! 2. A store thread proposes it, and appends it to the Raft log with the rest of the round in a single sync
//!    (`store_loop`).
//! 3. An apply thread writes it to RocksDB and invokes the callback (`apply`).
//!
//! Lease reads use none of these threads (`registry`, `lease`).

/// Marks a point between two steps where the simulator may crash the store.
macro_rules! crash_point {
    ($name:literal) => {
        #[cfg(test)]
        $crate::raftstore::sim_hooks::crash_point($name);
    };
}

/// Evaluates to whether the simulator has injected this bug, to verify that its checkers detect it.
#[cfg(test)]
macro_rules! injected_bug {
    ($bug:ident) => {
        $crate::raftstore::sim_hooks::is_injected($crate::raftstore::sim_hooks::Bug::$bug)
    };
}
#[cfg(not(test))]
macro_rules! injected_bug {
    ($bug:ident) => {
        false
    };
}

mod admin;
pub(crate) mod api;
pub(crate) mod apply;
pub(crate) mod backlog;
pub(crate) mod clock;
pub(crate) mod command;
pub(crate) mod context;
mod disk_state;
mod follower_health;
pub(crate) mod keys;
mod lease;
pub(crate) mod messages;
pub(crate) mod pacer;
mod peer;
pub(crate) mod region;
pub mod region_error;
mod registry;
pub(crate) mod repair;
#[cfg(test)]
pub(crate) mod sim_hooks;
pub(crate) mod storage;
pub(crate) mod store;
mod store_loop;
mod threads;
pub(crate) mod worker;
mod write_throttle;

pub use admin::split::split_bound;
pub use api::{
    AppliedRegions, FailureFlag, Handover, LockObserver, Modify, PeerStatus, RaftKv, RecordObserver,
    RegionEvent, RegionObserver, RegionResult, TrackedLock, WriteCallback, WriteData,
};
pub use command::GcProgress;
pub use context::{NoopTransport, RaftRouter, RaftTransport};
pub use disk_state::DiskLevel;
pub use region::commit_buffer::{CommitBuffer, Gap, KeyFilter};
pub use region::dirty_keys::{DirtyKeyTracker, RegionChanges, SharedMark};
pub use region::empty_ranges::{Probe, after_versions};
pub use region::late_commits::ResolvedMark;
pub use region::snapshot::{FlowCounter, RegionIterator, RegionSnapshot};
pub use storage::peer_storage::FIRST_TERM;
pub use storage::snapshot::{SnapshotChunks, SnapshotSource};
pub use store::{RaftStore, StoreOptions, bootstrap};
