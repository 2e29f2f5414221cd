//! The store's server: gRPC services, listeners, and the startup and shutdown sequence.
//!
//! The store is Rutile's counterpart of TiKV. Its layers, lowest first, are `rutile-kv-engine`,
//! `rutile-kv-raftstore`, `rutile-kv-txn`, `rutile-kv-copr` and this crate.

pub mod batch_commands;
mod client_service;
mod cluster_id;
pub mod config;
pub mod deadlock;
pub mod encryption;
mod error;
pub mod grpc;
pub mod health;
pub mod import;
mod key_samples;
mod load;
pub mod metrics;
pub mod node;
pub mod raft_client;
pub mod recover;
pub mod salvage;
pub mod service;
pub mod spans;
pub mod status;
pub mod store_client;
mod verify;

#[cfg(test)]
mod client_service_tests;
#[cfg(test)]
mod tests;

pub use config::Config;
pub use error::Error;
