//! Tests of an in-process cluster through the KV client, over both the local and the gRPC transport.

mod faults;
mod gc;
mod reads;
mod support;
mod timestamps;
mod transactions;
mod vanished;
