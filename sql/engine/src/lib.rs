//! Rutile's SQL engine: sessions, the statement runner, stored programs, SHOW and the plan cache.
//!
//! A statement passes through these modules and crates, each of which imports only the layers below it:
//!
//! 1. `rutile_server` reads a packet from the connection and decodes the command.
//! 2. `session` holds the connection's state, and `commands` dispatches its statements and those of stored
//!    programs. Those that have a plan go to `runner`, which drives steps 4 to 6 and checks privileges and
//!    table locks.
//! 3. `rutile_parser` turns the SQL text into an AST.
//! 4. `rutile_planner::binder` resolves names, types and collations, and builds a logical plan.
//! 5. `rutile_planner::optimizer` uses statistics to choose access paths and joins, and builds a physical
//!    plan.
//! 6. `rutile_executor` runs the plan on Arrow record batches, reading and writing through
//!    `rutile_schema::table` and the transaction.
//! 7. `rutile_ddl` executes schema changes on the catalog (`rutile_catalog`), and `show` executes SHOW
//!    statements.
//! 8. `rutile_server` encodes the result batches directly into the connection's output buffer.
//!
//! Finished statements are reported to `rutile_monitor`.
//!
//! All state is stored in the key-value cluster, accessed through `rutile_client`, so any number of SQL
//! servers can run side by side.

pub mod commands;
pub mod config;
pub mod events;
pub mod instance;
pub mod job_list;
pub mod jobs;
pub mod plan_cache;
#[cfg(test)]
pub(crate) mod plan_tests;
pub mod replica;
pub mod runner;
pub mod session;
pub mod show;
#[cfg(test)]
#[path = "../../ddl/src/test_context.rs"]
mod test_context;
pub mod transaction;
mod ttl;
pub mod variables;
pub mod xa;
