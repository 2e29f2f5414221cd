//! Integration tests of stores that run in the test process.
//!
//! A test that measures process-wide state runs in its own child process; see `support::run_in_own_process`.

mod change_feed;
mod corruption;
mod deadlock;
mod full_disks;
mod gc;
mod group_commit;
mod grpc_cluster;
mod hibernation;
mod ingest;
mod linearizability;
mod lock_handover;
mod log_retention;
mod lost_locks;
mod many_regions;
mod merge;
mod raftstore;
mod recover;
mod repair;
mod replica_read;
mod replication;
mod support;
