//! Token-level transformations of SQL text: digests, shapes and optimizer hint substitution.

pub mod digest;
pub mod hint_transfer;
pub mod shape;
