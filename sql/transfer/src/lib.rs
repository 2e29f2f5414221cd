//! Transfers data to a server over the MySQL protocol: connections, input files and LOAD DATA streams.
//!
//! The importer, the replication job and the migration commands are built on this crate, and share its
//! [error type](error::Error).

pub mod encoding;
pub mod error;
pub mod file;
pub mod load;
pub mod names;
pub mod output;
pub mod progress;
pub mod remote;
