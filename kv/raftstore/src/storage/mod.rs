//! Durable state of a peer outside the key-value data: the region's state, the Raft log, Raft snapshots, the
//! history of its epoch, SST files awaiting ingestion, and the ranges that were destroyed outside Raft.

pub(crate) mod destroyed_ranges;
pub(crate) mod epoch_history;
pub mod ingest;
pub mod peer_storage;
pub mod region_states;
pub(crate) mod snapshot;
