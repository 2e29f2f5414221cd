//! Region scheduling: pure functions that compute a target placement from the cluster state, and the
//! operators that reach it.
//!
//! A scheduler reads a `ClusterView` and returns `Proposal`s. The `builder` module turns a goal into operator
//! steps, and the `OperatorController` advances the operators on region heartbeats.

pub mod balance_leader;
pub mod balance_region;
pub mod builder;
pub mod config;
pub mod controller;
pub mod demand;
pub mod keyspace_split;
pub mod locality;
pub mod merge_checker;
pub mod operator;
pub mod patrol;
pub mod placement;
pub mod preferred_node;
pub mod proposal;
pub mod replica_checker;
pub mod scatter;
pub mod view;
