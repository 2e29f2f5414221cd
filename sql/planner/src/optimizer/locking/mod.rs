//! Planning of locking reads.
//!
//! A locking read locks every row and gap that it scans, so its plan decides which other transactions wait or
//! deadlock. Applications expect InnoDB's locks, which follow from MySQL's plans: index ranges and nested
//! loop joins. The goal here is therefore the plan that reads the fewest rows, not the fastest one, and it
//! must be found even if the statistics are missing or describe an almost empty table.

pub mod joins;
pub mod path;
