//! In-memory concurrency control: latches, in-flight and pessimistic lock tables, lock wait queues, and
//! deadlock detection.

pub mod concurrency;
pub mod deadlock;
pub mod latch;
pub mod lock_wait;
pub mod memory_locks;
