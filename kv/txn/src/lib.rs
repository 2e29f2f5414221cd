//! Transactional commands: the store's side of the Percolator protocol, on top of the records in [`mvcc`].
//! The crate also holds the other two ways to write keys: the [`raw`] API and the [`import`] of SST files.
//!
//! A write command acquires the latches of its keys, takes a region snapshot, runs the pure checks in
//! [`actions`], replicates one write, releases the latches and wakes lock waiters. A read command raises
//! `max_ts`, checks the in-flight locks, takes a snapshot and reads.
//!
//! Lock order: key latches (in ascending slot order), the range latch, then the short-lived mutexes of
//! [`lock_wait`], [`memory_locks`] and [`concurrency`], in that order. None of those mutexes is held across
//! an await.
//!
//! [`memory_locks`]: lock_manager::memory_locks
//! [`concurrency`]: lock_manager::concurrency
//! [`lock_wait`]: lock_manager::lock_wait

pub mod actions;
pub mod cache_fill;
pub mod commands;
pub mod error;
pub mod feed;
pub mod gc;
pub mod import;
pub mod lock_manager;
pub mod metrics;
pub mod mvcc;
pub mod raw;
pub mod read;
pub mod scheduler;
pub mod timestamps;

#[cfg(test)]
mod tests;

pub use error::{Error, Result};
pub use scheduler::Scheduler;
pub use timestamps::{PdTimestamps, TimestampSource};
