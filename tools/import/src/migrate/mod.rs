//! `rutile migrate`: copies a running MySQL, MariaDB or Rutile server into a cluster, and follows its binary
//! log.
//!
//! The job, [`replicate`], runs inside a SQL server. The commands are its clients, and control it with SQL
//! statements. The public modules serve both. See `docs/architecture/migration.md`.
//!
//! Every function fails with [`Error::Connection`](crate::error::Error::Connection) if trying again may help,
//! and with another variant if not.

#![allow(clippy::missing_errors_doc)]

pub mod accounts;
pub mod args;
pub mod check;
mod commands;
pub mod control;
mod cutover;
pub mod definitions;
mod job;
pub mod log;
pub mod paired;
pub mod replay;
pub mod schema;
pub mod scope;
pub mod snapshot;
pub mod source;
pub mod verify;

pub use self::commands::{follow, run};
pub use self::job::replicate;
