//! Tests of an in-process cluster through the KV client, over both the local and the gRPC transport.

mod command_reference;
mod config_reference;
mod faults;
mod gc;
mod inline_values;
mod large;
mod locking;
mod orphan_locks;
mod outcomes;
mod reads;
mod reference;
mod support;
mod timestamps;
mod transactions;
