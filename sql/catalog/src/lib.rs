//! Databases, tables, columns and indexes: the model, its stored form and its versioned snapshot.

pub mod display;
pub mod gc;
pub mod meta;
pub mod metadata_lock;
pub mod model;
pub mod privilege;
pub mod service;
pub mod statistics;
pub mod system_schema;
pub mod table;
pub mod temporary;
pub mod types;

pub use self::service::Catalog;
pub use self::service::job_counters::Ended;
