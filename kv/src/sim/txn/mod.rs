//! Deterministic simulation of transactions.
//!
//! On top of the simulated raftstores of a `World`, every store runs the real RPC service, scheduler, lock
//! tables, version cache, GC worker and resolved timestamps. Client processes run `rutile_client` through a
//! simulated transport. Their sessions append to lists in the rows of a [`table`], and the [`checker`] looks for
//! anomalies in the recorded [`history`].
//!
//! Only PD is a stub. Deadlock detection between stores needs gRPC and is left out, so such deadlocks end with a
//! lock wait timeout.
//!
//! A seed determines the run as long as the code under test takes its randomness from `rutile_client::random`,
//! does not act in the iteration order of a hash table, uses `biased` in a `select!` whose branches can be ready
//! together, and leaves its thread only through `run_blocking`.

mod checker;
mod checker_tests;
mod cluster;
mod history;
mod network;
mod scenarios;
mod session;
mod store;
mod table;
mod tests;
mod transport;
