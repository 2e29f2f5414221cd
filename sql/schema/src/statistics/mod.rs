//! Table statistics for the optimizer: row counts, numbers of distinct values (NDV), most frequent values and
//! histograms.
//!
//! `model` defines the immutable statistics. `selectivity` estimates conditions from them, using `histogram`
//! for the values of one column or index.

mod histogram;
pub mod model;
pub mod selectivity;

pub use self::model::TableStats;
