//! Rutile's SQL layer: MySQL protocol server, sessions, parser, binder, optimizer, executor, catalog and DDL.
//!
//! A statement passes through these modules, each of which imports only the layers below it:
//!
//! 1. `server` reads a packet from the connection and decodes the command.
//! 2. `session` holds the connection's variables and transaction, and drives the remaining steps.
//! 3. `parser` turns the SQL text into an AST.
//! 4. `binder` resolves names, types and collations, and builds a logical `plan`.
//! 5. `optimizer` uses `statistics` to choose access paths and joins, and builds a physical plan.
//! 6. `executor` runs the plan on Arrow record batches, reading and writing through `table` and the
//!    transaction.
//! 7. `ddl` executes schema changes on the `catalog`, and `show` executes SHOW statements.
//! 8. `server` encodes the result batches directly into the connection's output buffer.
//!
//! Finished statements are reported to `monitor`.
//!
//! All state is stored in the key-value cluster, accessed through `rutile_client`, so any number of SQL
//! servers can run side by side.

pub mod backup;
pub mod config;
pub mod ddl;
pub mod instance;
pub mod plan_cache;
#[cfg(test)]
pub(crate) mod plan_tests;
pub mod server;
pub mod session;
pub mod show;
#[cfg(test)]
mod test_context;
pub mod variables;
