//! A deterministic simulation: some stores with their threads, disks, clocks and network, driven by one thread.
//!
//! Everything that happens follows from a seed: which part of which store does its next step, what the network does to each message, when
//! a store crashes (also between two steps of one part, see [`crash_point`]) and what its disk has kept, how its clock runs. Clients write
//! unique values and read them; what they saw must be the history of registers. `SIM_SEEDS=17,42` or `SIM_SEEDS=1-1000` replays seeds,
//! `SIM_TRACE=1` prints what happens.
//!
//! [`crash_point`]: crate::raftstore::sim_hooks::crash_point

mod check;
mod clients;
mod disk;
mod faults;
mod net;
mod pd;
mod scenarios;
mod tests;
mod world;
