//! The placement driver (PD): timestamp oracle, cluster metadata, id allocation, GC safe points, scheduling
//! and a small replicated key-value store.
//!
//! Each layer imports only the layers to its right:
//! `server` → `schedule` → `cluster` → `tso`, `id_alloc`, `gc_safe_point`, `lease` → `replicated`, `clock`.

mod clock;
pub mod cluster;
pub mod config;
pub mod error;
pub mod gc_safe_point;
pub mod id_alloc;
pub mod lease;
pub mod members;
pub mod metrics;
pub mod nodes;
pub mod replicated;
pub mod schedule;
pub mod server;
mod state_file;
pub mod tso;

pub use config::Config;
pub use error::{Error, Result};
pub use server::{
    DatabaseHome, JoinOptions, NodeStatus, PdService, Server, check_key_file, encrypt_directory, recover,
};
