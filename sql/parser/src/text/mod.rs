//! Token-level transformations of SQL text: digests, parameterization and optimizer hint substitution.

pub mod digest;
pub mod hint_transfer;
pub mod normalize;
