//! What those do who run a cluster.

mod backup;
mod changes;
mod console;
mod deploy;
mod follow;
mod machines;
mod security;
mod strangers;
mod tikv;
