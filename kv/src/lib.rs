//! The key-value store, Rutile's counterpart of TiKV: storage engine, multi-Raft, MVCC, transactions, the raw
//! API and their gRPC service.
//!
//! The layers, lowest first, are `engine`, `pd_client`, `raftstore`, `mvcc`, `txn` and `raw`, `copr` and
//! `import`, and `server`. All of them use `config` and `metrics`.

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
