//! The `rutile` binary: the playground, nodes, the `pd`, `kv` and `sql` servers, and the operator tools. As a
//! library, it runs a playground inside a test process.

#[macro_use]
mod output;

pub mod backup;
pub mod cert;
pub mod cli;
pub mod config;
pub mod ctl;
pub mod doctor;
pub mod error;
pub mod liveness;
pub mod local_pd;
pub mod local_transport;
pub mod logging;
pub mod memory;
pub mod node;
pub mod playground;
pub mod ports;
pub mod processes;
pub mod recover;
pub mod runtime;
pub mod security;
pub mod waiting;

pub use error::{Error, Result};
