//! The history of a cluster's statements, load and key accesses, which is stored in the cluster.
//!
//! The console records it. Its pages and the system tables read it.

pub mod key_samples;
pub mod keys;
pub mod metrics;
