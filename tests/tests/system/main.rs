//! System tests: they run the `rutile` binary as separate processes, through the harness in `tests/src`.
//!
//! Build the binary first (`make build`). The tests run concurrently in this process, so they share no state
//! and get their ports from `rutile_tests::ports`. `rutile_tests::limiter` keeps them from overloading the
//! machine.

mod clients;
mod cluster;
mod fault;
mod operations;
mod project;
mod proxy;
mod schema;
mod sql;
mod transactions;
