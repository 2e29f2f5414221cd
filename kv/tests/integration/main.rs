//! Stores in one process. Tests that measure their whole process are programs of their own, beside this one.

mod corruption;
mod deadlock;
mod group_commit;
mod grpc_cluster;
mod ingest;
mod linear;
mod merge;
mod raftstore;
mod replica_read;
mod replication;
#[path = "../support/mod.rs"]
mod support;
