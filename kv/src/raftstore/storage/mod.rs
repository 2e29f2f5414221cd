//! Durable state of a peer outside the key-value data: the Raft log, Raft snapshots, and SST files awaiting
//! ingestion.

pub(crate) mod ingest;
pub(crate) mod peer_storage;
pub(crate) mod snapshot;
