//! Multi-raft: the key space cut into regions, each a raft group, many of them on one store.
//!
//! The layers above see [`RaftKv`]: snapshots of a region, replicated writes to it, splits, and events.
//!
//! A write's life: its caller's thread checks it and encodes the entry ([`store`]) → a store thread proposes it, writes it
//! to the raft log together with everything else of that round and syncs once ([`store_loop`]) → an apply thread puts its
//! effects into RocksDB and calls back ([`apply`]). A read under a lease touches none of these threads ([`registry`]).

/// An edge between two steps at which a test may end the store: a failpoint, and a place where a simulation may crash.
macro_rules! edge {
    ($name:literal) => {
        fail::fail_point!($name);
        #[cfg(test)]
        $crate::raftstore::sim_hooks::edge($name);
    };
}

/// Whether a simulation has put this fault in here, to see that it is found.
#[cfg(test)]
macro_rules! planted {
    ($bug:ident) => {
        $crate::raftstore::sim_hooks::is_planted($crate::raftstore::sim_hooks::Bug::$bug)
    };
}
#[cfg(not(test))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

mod admin;
pub(crate) mod api;
pub(crate) mod apply;
pub(crate) mod clock;
mod command;
pub(crate) mod context;
pub(crate) mod keys;
pub(crate) mod messages;
mod peer;
pub(crate) mod region;
pub mod region_error;
mod registry;
#[cfg(test)]
pub(crate) mod sim_hooks;
pub(crate) mod storage;
pub(crate) mod store;
mod store_loop;
pub(crate) mod worker;

pub use admin::split::split_bound;
pub use api::{
    LockWatch, Modify, PeerState, RaftKv, RecordWatch, RegionEvent, RegionObserver, RegionResult,
    WriteCallback, WriteData,
};
pub use context::{NoTransport, RaftRouter, Transport};
pub use region::changed_key_index::Journal;
pub use region::dirty_keys::{Changed, Notes};
pub use region::snapshot::{Flow, RegionIterator, RegionSnapshot};
pub use storage::peer_storage::FIRST_TERM;
pub use storage::snapshot::{Chunks, SnapshotSource};
pub use store::{RaftStore, StoreOptions, bootstrap, recover};
