//! Collects, stores and caches the table statistics that [`rutile_schema::statistics`] defines.
//!
//! - `sample` takes a uniform sample of a table's rows, and `build` computes statistics from a sample
//!   without I/O.
//! - `store` persists statistics in the cluster under the `mstat` prefix.
//! - [`Statistics`] is one server's cache, which loads analyses on demand. It also counts the rows that this
//!   server's commits change.
//! - `worker` analyzes a table, flushes those counts, and loads what other servers wrote.
//! - `auto_analyze` chooses the tables to analyze, and `history` remembers the latest analyses.
//!
//! A table that was never analyzed has pseudo statistics (`TableStats::pseudo`). Outdated statistics remain
//! in use, scaled to the current row count, until the table is analyzed again.

pub mod auto_analyze;
pub mod build;
mod cache;
mod distinct;
pub mod history;
mod mysql_histogram;
pub mod sample;
pub mod store;
mod store_sample;
pub mod worker;

pub use self::cache::{Analysis, Statistics, StatsSnapshot};
