//! The table layer: encodes and modifies rows and index entries.

pub mod constraint;
pub mod foreign_key;
pub mod index;
pub mod index_kind;
pub mod row;

pub use row::{Handle, Row};
