//! Fault injection tests: real cluster processes are killed, paused, partitioned and slowed down under a
//! client workload.

mod catch_up;
mod clocks;
mod damage;
mod dead_parts;
mod disks;
mod full_disks;
mod haproxy;
mod incidents;
mod kill;
mod links;
mod load;
mod lock_owners;
mod nemesis;
mod region_changes;
mod runs;
mod saturation;
mod scale_out;
mod takeover;
mod workload;
