//! Locking, isolation, garbage collection and crash recovery.

mod as_of;
mod crash;
mod foreign_keys;
mod gc;
mod held_commits;
mod hot_rows;
mod large_commit;
mod large_statements;
mod latest_reads;
mod locking;
mod lost_locks;
mod named_locks;
mod range_locks;
mod serializable;
mod snapshots;
mod stalled_locks;
mod undetermined;
mod undo;
mod xa;
