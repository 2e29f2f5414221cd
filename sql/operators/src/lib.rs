//! The relational operators that SQL servers and stores share, built on DataFusion.
//!
//! - `agg`, `window`: aggregate and window functions with MySQL's result types.
//! - `store_plan`: coprocessor plans pushed down to the stores, and their wire format.
//! - `adapter`: runs one DataFusion operator over a stream of batches.
//! - `physical`, `error`, `memory_pool`, `spill`: let DataFusion use Rutile's expressions, errors, memory
//!   quotas and spill files.

pub mod adapter;
pub mod agg;
pub mod error;
pub mod memory_pool;
pub mod physical;
pub mod spill;
pub mod store_plan;
pub mod window;
