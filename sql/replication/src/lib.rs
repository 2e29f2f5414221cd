//! The replication job, which copies a running MySQL, MariaDB or Rutile server into the cluster and follows
//! its binary log.
//!
//! The job, [`replicate`], runs inside a SQL server, its [`host`], but is a client of the MySQL protocol on
//! both sides. The other public modules read a source, and also serve the commands of `rutile migrate`. See
//! `docs/internals/migration.md`.
//!
//! Every function fails with [`Error::Connection`](rutile_transfer::error::Error::Connection) if trying again
//! may help, and with another variant if not.

#![allow(clippy::missing_errors_doc)]

pub mod accounts;
pub mod binlog;
pub mod channel;
pub mod definitions;
pub mod grants;
pub mod host;
mod job;
pub mod load;
pub mod probe;
pub mod schema;
pub mod scope;
pub mod snapshot;
pub mod source;
pub mod values;
pub mod zone;

pub use self::job::replicate;
