//! Builds and validates table definitions from the syntax tree. These modules do no I/O.

pub(crate) mod auto_random;
pub(crate) mod check;
pub mod column;
pub(crate) mod comment;
pub mod create_table;
pub(crate) mod default_expr;
pub(crate) mod expression;
pub(crate) mod foreign_key;
pub(crate) mod generated;
pub(crate) mod generated_key;
pub(crate) mod index;
pub(crate) mod index_kind;
pub(crate) mod key_expr;
pub(crate) mod names;
pub(crate) mod partition;
pub(crate) mod partition_expr;
pub(crate) mod table_options;
pub(crate) mod timestamp;
pub(crate) mod ttl;
