//! Operators that read tables and indexes: point gets, range scans, index lookups and coprocessor requests.

pub mod batch_point_get;
mod descending;
pub(crate) mod expected_reads;
mod fallback;
pub(crate) mod full_text;
pub mod gather;
pub mod index_lookup;
mod io_counts;
pub mod key_ranges;
pub(crate) mod locking;
pub mod mem_table;
mod paged_scan;
pub mod partitions;
pub mod point_get;
pub mod point_read;
pub(crate) mod reader;
pub mod row_batch;
pub(crate) mod row_fetch;
pub(crate) mod skip_scan;
pub(crate) mod stored_row;
pub(crate) mod vector_search;
