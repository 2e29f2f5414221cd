//! The coprocessor: runs pushed-down plans (scan, filter, partial aggregation and top-N) on the store that
//! holds the rows.
//!
//! - `endpoint`: request validation and dispatch.
//! - `source`: the visible rows of the ranges, as batches within a page's limits.
//! - `cache`: the column cache, made of `block`s of `column`s in memory or in `spill` files.
//! - `split_keys`: divides a region's range among several threads.
//! - `page`: runs the plan over the source and encodes one page.
//! - `pool`: worker threads, separate from those that serve point gets.
//! - `row_keys`: decodes index entries for the scans and batch gets that follow them to their rows.
//!
//! Results are paged: a response that stops early reports the range it covers, and the caller continues after
//! it. The caller merges the partial aggregates and top-N rows of pages just as it merges the results of
//! regions.

pub mod block;
pub mod cache;
pub mod column;
pub mod endpoint;
pub mod error;
pub mod page;
pub mod pool;
pub mod range;
pub mod row_keys;
pub mod source;
pub mod spill;
pub mod split_keys;
#[cfg(test)]
mod tests;

pub use endpoint::Endpoint;
