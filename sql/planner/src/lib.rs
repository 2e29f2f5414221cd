//! Query planner: turns a syntax tree into a physical plan.
//!
//! 1. [`binder`] resolves names, types and collations, and builds a logical plan.
//! 2. [`optimizer`] applies rewrite rules, chooses access paths and the join order, and pushes operators down
//!    to the coprocessor. It does no I/O.
//!
//! [`plan`] defines the logical and physical plans. [`context`] defines what the planner reads of a statement
//! and its session.

pub mod binder;
pub mod context;
pub mod optimizer;
pub mod plan;
