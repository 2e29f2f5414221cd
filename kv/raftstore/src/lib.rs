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
        if rutile_kv_engine::in_unit_tests!() {
            $crate::sim_hooks::crash_point($name);
        }
    };
}

/// Evaluates to whether the simulator has injected this bug, to verify that its checkers detect it.
macro_rules! injected_bug {
    ($bug:ident) => {
        rutile_kv_engine::in_unit_tests!() && $crate::sim_hooks::is_injected($crate::sim_hooks::Bug::$bug)
    };
}

mod admin;
pub(crate) mod api;
pub mod apply;
pub mod backlog;
pub mod clock;
pub mod command;
pub mod config;
pub mod context;
mod disk_state;
mod follower_health;
pub mod keys;
mod lease;
pub mod messages;
pub mod metrics;
pub mod pacer;
pub mod pd_client;
mod peer;
pub mod region;
pub mod region_error;
mod registry;
pub mod repair;
pub mod sim_hooks;
pub mod storage;
pub mod store;
mod store_loop;
mod threads;
pub mod worker;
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
