//! The catalog: the model of databases, tables, columns and indexes, its persistent form, and versioned
//! schema snapshots.
//!
//! This crate also holds schema leases and metadata locks, optimizer statistics, and
//! the row and index encoding of tables.

pub mod auto_id;
pub mod auto_increment;
pub mod change_cursor;
pub mod display;
pub mod estimate;
pub mod foreign_data;
pub mod gc;
pub mod meta;
pub mod metadata_lock;
pub mod model;
pub mod peers;
pub mod schema_use;
pub mod service;
pub mod short_uuid;
pub mod statistics;
pub mod system_schema;
pub mod table;
pub mod temporary;
pub mod types;
pub mod vector_index;

pub use self::service::Catalog;
pub use self::service::job_counters::JobTotals;
