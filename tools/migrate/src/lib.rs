//! `rutile migrate`: copies a running MySQL, MariaDB or Rutile server into a cluster, and follows its binary
//! log.
//!
//! The [replication job](rutile_replication) runs inside a SQL server. The commands are its clients, and
//! control it with SQL statements. See `docs/internals/migration-commands.md`.
//!
//! Every function fails with [`Error::Connection`](rutile_transfer::error::Error::Connection) if trying again
//! may help, and with another variant if not.

#![allow(clippy::missing_errors_doc)]

pub mod args;
pub mod check;
mod commands;
pub mod control;
mod cutover;
mod definers;
pub mod log;
pub mod paired;
pub mod repair;
pub mod replay;
pub mod verify;

pub use self::commands::{follow, run};
