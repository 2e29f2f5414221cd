//! What whole-system tests share: a database as a real process, and its clients' environment.

pub mod cluster;
pub mod limiter;
pub mod network;
pub mod ports;
pub mod process;
pub mod session;
pub mod slow_disk;
pub mod tools;
pub mod wait;
