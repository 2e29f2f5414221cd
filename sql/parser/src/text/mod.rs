//! Transformations of SQL text that work on tokens: digests, parameterization, and optimizer hint substitution.

pub mod digest;
pub mod hint_transfer;
pub mod normalize;
