//! Deterministic simulation of transactions.
//!
//! On top of the simulated raftstores of a `World`, every store runs the real RPC service, scheduler, lock
//! tables, version cache, GC worker and resolved timestamps. Client processes run `rutile_client` through a
//! simulated transport. Their sessions append to lists in the rows of a [`table`], and the [`checker`] looks
//! for anomalies in the recorded [`history`]. Every transaction must also have one [outcome](outcomes), and
//! the change [`feed`] must match the records.
//!
//! Faults come from a seed, in [`cluster`], or from the [`enumeration`] of [schedules](schedule) for each of
//! the commit [`paths`].
//!
//! Only PD is a stub, which has the real keeper of liveness leases. Deadlock detection between stores needs
//! gRPC and is left out, so such deadlocks end with a lock wait timeout.
//!
//! A seed determines the run as long as the code under test takes its randomness from
//! `rutile_client::random`, does not act in the iteration order of a hash table, uses `biased` in a `select!`
//! whose branches can be ready together, and leaves its thread only through `run_blocking`.

mod checker;
mod checker_tests;
mod cluster;
mod enumeration;
mod feed;
mod history;
mod network;
mod outcomes;
mod paths;
mod recovery;
mod schedule;
mod session;
mod store;
mod table;
mod tests;
mod transport;
mod xa;
