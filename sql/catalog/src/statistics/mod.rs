//! Table statistics for the optimizer: row counts, numbers of distinct values (NDV), most frequent values and
//! histograms.
//!
//! - `model` defines the immutable statistics. `selectivity` estimates conditions from them, using
//!   `histogram` for the values of one column or index.
//! - `sample` takes a uniform sample of a table's rows, and `build` computes statistics from a sample
//!   without I/O.
//! - `store` persists statistics in the cluster under the `mstat` prefix.
//! - [`Statistics`] is one server's cache, which also counts the rows that this server's commits change.
//! - `worker` flushes those counts, loads what other servers wrote, and runs auto-analyze.
//!
//! A table that was never analyzed has pseudo statistics (`TableStats::pseudo`). Outdated statistics remain
//! in use, scaled to the current row count, until the table is analyzed again.

pub mod build;
mod cache;
mod distinct;
mod histogram;
pub mod model;
mod mysql_histogram;
pub mod sample;
pub mod selectivity;
pub mod store;
pub mod worker;

pub use self::cache::{Statistics, StatsSnapshot};
pub use crate::model::TableDelta;
pub use model::{Bucket, ColumnStats, Histogram, MysqlHistogram, TableStats, TopValue};
