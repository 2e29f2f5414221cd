//! Query planner: turns a syntax tree into a physical plan.
//!
//! 1. [`binder`] resolves names, types and collations, and builds a logical plan.
//! 2. [`optimizer`] applies rewrite rules, chooses access paths and the join order, and pushes operators down
//!    to the coprocessor. It does no I/O.
//!
//! [`plan`] defines the logical and physical plans. [`context`] defines the statement context, which the
//! session creates and which the binder and the executor read.

pub mod binder;
pub mod context;
pub mod optimizer;
pub mod plan;
