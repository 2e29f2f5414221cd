//! The definitions of databases, tables and stored programs, the encoding of rows and index entries, and the
//! statistics from which the optimizer estimates.
//!
//! Nothing here does I/O. `rutile-catalog` stores and loads these values.

pub mod model;
pub mod statistics;
pub mod system_schema;
pub mod table;
pub mod types;
