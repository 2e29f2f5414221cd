//! The catalog: the persistent form of the [`model`](rutile_schema::model), and each server's versioned snapshot of it.
//!
//! This crate also holds schema leases and metadata locks, collects optimizer statistics, and maintains vector
//! indexes.

pub mod auto_id;
pub mod auto_increment;
pub mod change_cursor;
pub mod display;
pub mod encryption;
pub mod estimate;
pub mod foreign_data;
pub mod gc;
pub mod history;
pub mod identity;
pub mod meta;
pub mod metadata_lock;
pub mod peers;
pub mod recycle_bin;
pub mod schema_use;
pub mod service;
pub mod short_uuid;
pub mod statistics;
pub mod temporary;
pub mod vector_index;

pub use self::service::Catalog;
pub use self::service::job_counters::JobTotals;
pub use self::service::tasks::ClusterTask;
