//! Shared support for end-to-end tests: Rutile processes and the client programs that drive them.

pub mod cluster;
pub mod commit_gate;
pub mod deployment;
pub mod devices;
pub mod grammar;
mod grpc;
pub mod limiter;
pub mod network;
pub mod ports;
pub mod privilege_matrix;
pub mod process;
pub mod proxy;
pub mod session;
pub mod tikv;
pub mod tools;
pub mod wait;
