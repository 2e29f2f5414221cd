//! The memory that a transaction's state uses, the steps that [spill](crate::txn::spilling) it, and the
//! progress of a large transaction.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::TxnState;
use crate::error::Result;
use crate::spill::{Job, MemoryCharge, Merged, RunSet, SpillConfig};

/// The current phase of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnPhase {
    /// The transaction has not ended, or was not large when it ended.
    #[default]
    Running,
    /// The transaction has not ended, and is taking the locks that a statement has
    /// [postponed](crate::Locker::lock_writes_or_postpone).
    Locking,
    /// The transaction is sending its writes to the stores.
    Prewriting,
    /// The transaction is committing its primary key or, after that, its other keys.
    Committing,
    /// The transaction is removing its locks.
    RollingBack,
}

/// The progress of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnProgress {
    /// The current phase, or the last phase if the transaction has finished.
    pub phase: TxnPhase,
    /// The number of writes that were not undone. A key counts each time that it is written.
    pub keys_written: u64,
    /// The number of keys that the phase has locked, prewritten, committed or rolled back, whether or not
    /// they are written.
    pub keys_done: u64,
    /// The size of the spilled writes and locks.
    pub spilled_bytes: u64,
}

/// The progress of a large transaction after its end, shared with the tasks that finish it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedProgress(Arc<Mutex<TxnProgress>>);

impl SharedProgress {
    pub fn enter(&self, phase: TxnPhase) {
        let mut progress = self.0.lock();
        progress.phase = phase;
        progress.keys_done = 0;
    }

    pub fn add_keys(&self, keys: usize) {
        self.0.lock().keys_done += keys as u64;
    }
}

/// The part of a transaction's state that controls spilling.
#[derive(Default)]
pub(crate) struct SpillState {
    pub charge: MemoryCharge,
    /// Set when a large transaction ends.
    pub progress: Option<SharedProgress>,
    /// Has a strong reference while some task is writing or merging runs.
    pub job_runners: Weak<()>,
}

impl TxnState {
    pub fn is_large(&self) -> bool {
        self.buffer.is_spilled() || self.locks.keys().is_spilled()
    }

    /// See [`Transaction::check_spill`](crate::Transaction::check_spill).
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file could not be read.
    pub fn check_spill(&self) -> Result<()> {
        self.buffer.check()?;
        self.locks.keys().check()
    }

    fn runs(&self) -> [&RunSet; 5] {
        let [versions, log] = self.buffer.runs();
        [
            versions,
            log,
            self.buffer.overlay.entries.runs(),
            self.locks.runs(),
            self.owed.postponed.keys.runs(),
        ]
    }

    fn memtable_bytes(&self) -> usize {
        self.buffer.memtable_bytes()
            + self.buffer.overlay.entries.memtable_bytes()
            + self.locks.memtable_bytes()
            + self.owed.postponed.keys.memtable_bytes()
    }

    pub fn memory_bytes(&self) -> usize {
        let run_bytes: usize = self.runs().into_iter().map(RunSet::memory_bytes).sum();
        self.memtable_bytes() + run_bytes + self.locks.range_bytes()
    }

    pub fn progress(&self) -> TxnProgress {
        let keys_locked = self.owed.postponed.keys_locked;
        match &self.spill.progress {
            Some(shared) => *shared.0.lock(),
            None => TxnProgress {
                phase: if keys_locked.is_some() { TxnPhase::Locking } else { TxnPhase::Running },
                keys_written: self.buffer.savepoint() as u64,
                keys_done: keys_locked.unwrap_or(0),
                spilled_bytes: self.runs().into_iter().map(RunSet::size_bytes).sum(),
            },
        }
    }

    /// Makes the progress of a large transaction outlive this state, and returns the spill state for the
    /// empty state that replaces this state.
    pub(super) fn share_progress(&mut self, phase: TxnPhase) -> SpillState {
        if self.is_large() {
            let progress = TxnProgress { phase, keys_done: 0, ..self.progress() };
            self.spill.progress = Some(SharedProgress(Arc::new(Mutex::new(progress))));
        }
        SpillState { progress: self.spill.progress.clone(), ..SpillState::default() }
    }

    /// Charges the current memory usage, and returns whether to spill.
    pub fn update_charge(&mut self, config: &SpillConfig) -> bool {
        let mut spillable_bytes = self.memtable_bytes();
        let mut memory_bytes = spillable_bytes + self.locks.range_bytes();
        for runs in self.runs() {
            memory_bytes += runs.memory_bytes();
            // If no job is running, any unwritten runs are left over from jobs that have failed or were
            // cancelled.
            if self.spill.job_runners.strong_count() == 0 {
                spillable_bytes += runs.unwritten_bytes(config);
            }
        }
        self.spill.charge.update(config, memory_bytes, spillable_bytes)
    }

    pub fn flush(&mut self, config: &SpillConfig) {
        self.buffer.flush(config);
        self.buffer.overlay.entries.flush(config);
        self.locks.flush(config);
        self.owed.postponed.keys.flush(config);
    }

    pub fn next_job(&self, config: &SpillConfig) -> Option<Job> {
        self.runs().into_iter().find_map(|runs| runs.next_job(config))
    }

    pub fn install(&mut self, done: Merged, config: &SpillConfig) {
        self.buffer.install(&done, config);
        self.buffer.overlay.entries.runs_mut().install(&done, config);
        self.owed.postponed.keys.runs_mut().install(&done, config);
        self.locks.install(done, config);
    }
}
