//! CPU and heap profiles of the running process.
//!
//! - [`cpu`] samples the stacks of the running threads on request.
//! - [`heap`] samples allocations all the time, and reports those that have not been freed.
//! - `symbols` finds the names of the functions in those stacks.
//! - `format` writes a [`Profile`] in pprof's format, and [`http`] serves it.
//!
//! A profile holds the names of functions and threads, and no addresses or data.

pub mod cpu;
mod format;
pub mod heap;
pub mod http;
mod symbols;

use std::sync::Arc;
use std::time::Duration;

/// The resource that a profile measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Processor time, in nanoseconds.
    Cpu,
    /// Memory that is in use, in bytes.
    Heap,
}

/// The use of one resource, by call stack.
#[derive(Debug)]
pub struct Profile {
    pub kind: Kind,
    /// The start of the recording, in Unix milliseconds.
    pub started_at_ms: u64,
    /// The length of the recording. It is zero for the heap.
    pub duration: Duration,
    /// The mean distance between two samples, in the unit of the kind.
    pub period: u64,
    /// Several samples can have the same stack.
    pub samples: Vec<Sample>,
}

/// The use of a resource by one call stack.
#[derive(Debug)]
pub struct Sample {
    /// The names of the functions, from the innermost to the outermost. Inlined functions are left out.
    pub stack: Vec<Arc<str>>,
    /// The name of the thread. Only CPU profiles have it.
    pub thread: Option<String>,
    /// The number of timer ticks, or the estimated number of allocations.
    pub count: u64,
    /// The estimated use, in the unit of the profile's kind.
    pub value: u64,
}

/// Failure to take a profile.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("seconds must be a number from 1 to {}", cpu::SECONDS_MAX)]
    InvalidDuration,
    #[error("another CPU profile of this process is being recorded; try again when it has ended")]
    Busy,
    #[error("a CPU profile needs a temporary file; set TMPDIR to a writable directory: {0}")]
    TemporaryFile(std::io::Error),
    #[error("the profiler has failed: {0}")]
    Failed(String),
}

impl Error {
    fn failed(reason: impl ToString) -> Error {
        Error::Failed(reason.to_string())
    }
}
