//! The job runner: claiming, fencing, takeover, retries, rate limits and progress of background jobs.
//!
//! A *job* is work that outlives a server, and whose state is stored in the cluster. An *attempt* is one run
//! of a job on one server. Each [`JobKind`] lists its unfinished jobs and resumes a job from its stored
//! state. The rest is shared:
//!
//! | Module | Purpose |
//! |---|---|
//! | `placement` | Which server should run a job: a pure function of the registry |
//! | `runner` | The loop that starts, stops and retries attempts |
//! | `fence` | The claim of a job's record, and the check that every write of an attempt makes |
//! | `progress` | Rate limits and estimates of the remaining time |
//!
//! Invariants:
//!
//! - A server runs at most one attempt of a job at a time ([`LocalJobs`]).
//! - Once a claim has committed, no earlier attempt commits anything, wherever it has stalled ([`Fence`]).
//!   Row expiry, statistics and pruning have no fence, because their work is safe to repeat.
//! - Safety does not depend on the placement. Two servers that see different registries may both start an
//!   attempt.
//!
//! The records, fences and [weights](crate::tasks) are those of release 0.5.0, so the servers of both
//! releases take jobs over from each other. The model is CockroachDB's `jobs.Registry`. See
//! `docs/internals/jobs.md`.

mod fence;
mod placement;
mod progress;
mod runner;
#[cfg(test)]
mod takeover_tests;

pub use self::fence::{Claimant, Fence, FencedRecord, TokenKind};
pub use self::placement::Placement;
pub use self::progress::{ProgressReport, RateLimiter};
pub use self::runner::{
    Attempt, JobGuard, JobKey, JobKind, LocalJobs, PendingJob, RETRY_DELAY, Servers, retry_delay, run,
};
