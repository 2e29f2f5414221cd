//! The key-value store, Rutile's counterpart of TiKV: storage engine, multi-Raft, MVCC, transactions, the raw
//! API and their gRPC service.
//!
//! The layers, lowest first, are `engine`, `pd_client`, `raftstore`, `mvcc`, `txn` and `raw`, `copr` and
//! `import`, and `server`. All of them use `config` and `metrics`.
//!
//! # Assertions
//!
//! An invariant that no request can break is checked with `assert!`, also in release builds. If a malformed request could
//! break it, or the check is expensive, it is checked with `test_assert!`.

/// Like `assert!`, but only in the unit tests and the simulations. Those are optimized builds, which skip `debug_assert!`.
macro_rules! test_assert {
    ($($arguments:tt)+) => {
        if cfg!(test) {
            assert!($($arguments)+);
        }
    };
}

pub mod config;
pub mod copr;
pub mod engine;
pub mod import;
pub mod metrics;
pub mod mvcc;
pub mod pd_client;
pub mod raftstore;
pub mod raw;
pub mod server;
#[cfg(test)]
mod sim;
pub mod txn;

pub use config::Config;
