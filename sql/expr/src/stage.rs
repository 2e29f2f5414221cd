//! Execution stage of a running statement, for SHOW PROCESSLIST.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The current activity of a connection's statement, as shown in the State column of SHOW PROCESSLIST (empty
/// by default), and its count of examined rows.
#[derive(Debug, Default)]
pub struct ExecutionStage {
    text: Mutex<Cow<'static, str>>,
    examined: AtomicU64,
}

impl ExecutionStage {
    /// Sets the stage to `text` until the returned guard is dropped.
    #[must_use]
    pub fn enter(&self, text: impl Into<Cow<'static, str>>) -> StageGuard<'_> {
        let previous = std::mem::replace(&mut *self.text.lock(), text.into());
        StageGuard { stage: self, previous }
    }

    /// Adds to the number of examined rows and index entries.
    pub fn add_examined(&self, rows: u64) {
        self.examined.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns the number of examined rows and resets it.
    pub fn take_examined(&self) -> u64 {
        self.examined.swap(0, Ordering::Relaxed)
    }

    /// Returns the current stage text.
    pub fn text(&self) -> Cow<'static, str> {
        self.text.lock().clone()
    }
}

/// Restores the previous text of an [`ExecutionStage`] when dropped.
#[derive(Debug)]
pub struct StageGuard<'a> {
    stage: &'a ExecutionStage,
    previous: Cow<'static, str>,
}

impl Drop for StageGuard<'_> {
    fn drop(&mut self) {
        *self.stage.text.lock() = std::mem::take(&mut self.previous);
    }
}
