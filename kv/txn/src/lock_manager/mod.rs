//! In-memory concurrency control: latches, the tables of in-flight, pessimistic and range locks, lock wait
//! queues, and deadlock detection.

pub mod concurrency;
pub mod deadlock;
pub mod decisions;
mod in_flight_batch;
mod key_shards;
pub mod latch;
pub mod lock_wait;
pub mod memory_locks;
pub mod mode;
pub mod range_latch;
pub mod range_locks;
pub mod span;
