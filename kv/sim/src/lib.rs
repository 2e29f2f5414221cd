//! Deterministic simulation testing: one thread drives several stores, including their threads, disks, clocks
//! and network.
//!
//! A seed determines everything: which component of which store runs next, what the network does to each
//! message, when a store crashes (also between two steps of one component, see `sim_hooks::crash_point`),
//! which unsynced data survives, and how each clock drifts. Clients write unique values to registers and read
//! them back; the history must be linearizable. The simulation in `txn` runs transactions on top of
//! these stores instead.
//!
//! `SIM_SEEDS=17,42` or `SIM_SEEDS=1-1000` replays seeds, and `SIM_TRACE=1` prints every event.
//!
//! The crate holds only tests. They need the hooks of the test build, so run them with `scripts/test.sh`.
#![cfg(test)]

mod check;
mod clock;
mod elections;
mod faults;
mod net;
mod pd;
mod process;
mod raft_tests;
mod scenarios;
mod txn;
mod world;
