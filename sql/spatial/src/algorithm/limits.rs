//! Cancellation, size limits and panic isolation.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;

use crate::error::{Error, Result};

/// The number of points that one operation may create. Two shapes can cross a quadratic number of times.
const NEW_POINTS_MAX: usize = 1 << 20;
/// The estimated memory for a new point, with its edge, its index entries and its copies in intermediate
/// results.
const NEW_POINT_BYTES: usize = 256;

/// The functions through which the algorithms report their use of resources.
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// Receives the steps of long loops. It cancels an operation by unwinding, with a payload that is not a
    /// string.
    pub checkpoint: fn(usize),
    /// Receives the bytes that the new points of an operation take so far. A checkpoint follows.
    pub use_memory: fn(usize),
}

static HOOKS: OnceLock<Hooks> = OnceLock::new();

/// Installs the hooks for all threads. Only the first call has an effect.
pub fn set_hooks(hooks: Hooks) {
    HOOKS.get_or_init(|| hooks);
}

pub(super) fn checkpoint(steps: usize) {
    if let Some(hooks) = HOOKS.get() {
        (hooks.checkpoint)(steps);
    }
}

/// Accounts for an operation that has created `count` points so far, and refuses it if they are too many.
pub(super) fn check_new_points(count: usize) -> Result<()> {
    if count > NEW_POINTS_MAX {
        return Err(Error::Unsupported(format!("computing more than {NEW_POINTS_MAX} new points")));
    }
    if let Some(hooks) = HOOKS.get() {
        (hooks.use_memory)(count * NEW_POINT_BYTES);
        (hooks.checkpoint)(1);
    }
    Ok(())
}

/// Runs library code, and converts its panic to [`Error::Unknown`]. A cancellation keeps unwinding.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
        if payload.is::<String>() || payload.is::<&str>() { Error::Unknown } else { resume_unwind(payload) }
    })
}
