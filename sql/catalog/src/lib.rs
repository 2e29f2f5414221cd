//! The catalog: the persistent form of the [`model`](rutile_schema::model), and each server's versioned
//! snapshot of it.
//!
//! [`Catalog`] commits schema changes and follows the changes of other servers, for which it uses the
//! registry, the leases and the metadata locks of `rutile-cluster`. Most other modules deal with the history
//! of the schema: past versions, the recycle bin, and the deletion of dropped data. [`auto_id`] and
//! [`short_uuid`] allocate values from counters that are stored beside the schema, and [`estimate`] estimates
//! the sizes of tables.

pub mod auto_id;
pub mod change_cursor;
pub mod display;
pub mod encryption;
pub mod estimate;
pub mod foreign_data;
pub mod gc;
pub mod history;
pub mod identity;
pub mod meta;
pub mod recycle_bin;
pub mod service;
pub mod short_uuid;
pub mod temporary;

pub use self::service::Catalog;
pub use self::service::job_counters::JobTotals;
