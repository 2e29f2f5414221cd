//! Transactions of any size: the write buffer and the key locks [spill](crate::spill) to local disk.
//!
//! A transaction that has spilled is *large*. The stores see no difference until its commit, which is a two-phase commit
//! in chunks. The transaction charges what stays in memory to [its budget](crate::TxnOptions::memory_budget).
//!
//! After a failed read of a spill file, every operation but a rollback fails. A failed write only fails its caller.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::spill::{Job, MemoryCharge, Merged, RunSet, SpillConfig};
use crate::txn::Transaction;
use crate::txn::membuffer::TakenWrites;
use crate::txn::transaction::TxnState;

/// The current phase of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnPhase {
    /// It has not ended, or it was not large when it did.
    #[default]
    Running,
    /// It has not ended, and takes the locks that a statement has [postponed](Transaction::lock_writes_or_postpone).
    Locking,
    /// It sends its writes to the stores.
    Prewriting,
    /// It commits its primary key, or has done so and commits the others.
    Committing,
    /// It removes its locks.
    RollingBack,
}

/// The progress of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnProgress {
    /// The current phase, or the last one.
    pub phase: TxnPhase,
    /// The number of writes that were not undone. A key counts each time that it is written.
    pub keys_written: u64,
    /// The number of keys that the phase has locked, prewritten, committed or rolled back, whether or not they are written.
    pub keys_done: u64,
    /// The size of the spilled writes and locks.
    pub spilled_bytes: u64,
}

/// The progress of a large transaction after its end, shared with the tasks that finish it.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedProgress(Arc<Mutex<TxnProgress>>);

impl SharedProgress {
    pub fn enter(&self, phase: TxnPhase) {
        let mut progress = self.0.lock();
        (progress.phase, progress.keys_done) = (phase, 0);
    }

    pub fn add_keys(&self, keys: usize) {
        self.0.lock().keys_done += keys as u64;
    }
}

/// The part of a transaction's state that controls spilling.
#[derive(Default)]
pub(super) struct SpillState {
    pub charge: MemoryCharge,
    /// Set when a large transaction ends.
    pub progress: Option<SharedProgress>,
    /// Alive while some task runs jobs.
    job_runners: Weak<()>,
}

impl Transaction {
    /// Returns whether the transaction has spilled writes or locks, or had when it ended.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.with_state(|state| state.is_large() || state.spill.progress.is_some())
    }

    /// Returns the progress. That of a large transaction stays valid during and after its commit or rollback.
    #[must_use]
    pub fn progress(&self) -> TxnProgress {
        self.with_state(|state| state.progress())
    }

    /// Returns the approximate memory usage of the buffered writes and the locks, without what has spilled.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.with_state(|state| state.memory_bytes())
    }

    /// Checks that all reads of buffered writes were complete. Methods that return no `Result`, such as
    /// [`Transaction::buffered_write`], find nothing if a read fails, so this must precede revealing their results.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file could not be read. The transaction can then only be rolled back.
    pub fn check_spill(&self) -> Result<()> {
        self.with_state(|state| state.check_spill())
    }

    /// Bounds the transaction's memory usage, if [`TxnOptions::spill`](crate::TxnOptions::spill) is set: charges it to its
    /// budget, spills if it is too high, and merges range locks if they are too many. A caller that writes
    /// much should call this between batches, unless it locks keys meanwhile. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file cannot be written, which leaves the transaction intact. Also fails as
    /// [`Transaction::check_spill`] does, or if a region stays unavailable.
    pub async fn spill_if_needed(&self) -> Result<()> {
        let Some(config) = &self.options().spill else { return Ok(()) };
        let (spills, escalates) = self.with_state(|state| {
            let escalates =
                state.locks.range_count() > config.range_locks_max.max(state.locks.escalations.due_above);
            state.check_spill().map(|()| (state.update_charge(config), escalates))
        })?;
        if spills {
            self.spill().await?;
        }
        if escalates {
            self.escalate_range_locks().await?;
        }
        Ok(())
    }

    /// Spills all writes and key locks now, if [`TxnOptions::spill`](crate::TxnOptions::spill) is set. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file cannot be written, which leaves the transaction intact.
    pub fn spill(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(config) = &self.options().spill else { return Ok(()) };
            let runner = self.with_state(|state| {
                state.flush(config);
                let runner = state.spill.job_runners.upgrade().unwrap_or_default();
                state.spill.job_runners = Arc::downgrade(&runner);
                runner
            });
            while let Some(job) = self.with_state(|state| state.next_job(config)) {
                let done = job.run().await?;
                self.with_state(|state| state.install(done, config));
            }
            drop(runner);
            self.with_state(|state| state.update_charge(config));
            Ok(())
        })
    }

    /// Spills before the commit, if that is due. A full disk matters only for private keys, because the transaction's own
    /// runs may stay in memory.
    pub(super) async fn spill_before_commit(&self) -> Result<()> {
        self.settle_private_keys().await?;
        let Some(config) = &self.options().spill else { return Ok(()) };
        if self.with_state(|state| state.update_charge(config)) {
            drop(self.spill().await);
        }
        self.check_spill()
    }

    /// Takes the writes to private keys out of `state`. A large transaction is flushed first.
    pub(super) fn take_private_writes(&self, state: &mut TxnState) -> TakenWrites {
        if let Some(config) = self.options().spill.as_ref().filter(|_| state.is_large()) {
            state.flush(config);
        }
        let range: Option<&KeyRange> = self.core().private.as_ref().map(|private| private.range());
        range.map(|range| state.buffer.take(range)).unwrap_or_default()
    }
}

impl TxnState {
    pub fn is_large(&self) -> bool {
        self.buffer.is_spilled() || self.locks.keys().is_spilled()
    }

    /// See [`Transaction::check_spill`].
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

    fn memory_bytes(&self) -> usize {
        let run_bytes: usize = self.runs().into_iter().map(RunSet::memory_bytes).sum();
        self.memtable_bytes() + run_bytes + self.locks.range_bytes()
    }

    pub(super) fn progress(&self) -> TxnProgress {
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

    /// Makes the progress of a large transaction outlive this state, and returns the spill state of its successor.
    pub(super) fn share_progress(&mut self, phase: TxnPhase) -> SpillState {
        if self.is_large() {
            let progress = TxnProgress { phase, keys_done: 0, ..self.progress() };
            self.spill.progress = Some(SharedProgress(Arc::new(Mutex::new(progress))));
        }
        SpillState { progress: self.spill.progress.clone(), ..SpillState::default() }
    }

    /// Charges the current memory usage, and returns whether to spill.
    fn update_charge(&mut self, config: &SpillConfig) -> bool {
        let memory_bytes = self.memory_bytes();
        let mut spillable_bytes = self.memtable_bytes();
        if self.spill.job_runners.strong_count() == 0 {
            // These are left over from jobs that have failed or were cancelled.
            spillable_bytes +=
                self.runs().into_iter().map(|runs| runs.unwritten_bytes(config)).sum::<usize>();
        }
        self.spill.charge.update(config, memory_bytes, spillable_bytes)
    }

    fn flush(&mut self, config: &SpillConfig) {
        self.buffer.flush(config);
        self.buffer.overlay.entries.flush(config);
        self.locks.flush(config);
        self.owed.postponed.keys.flush(config);
    }

    fn next_job(&self, config: &SpillConfig) -> Option<Job> {
        self.runs().into_iter().find_map(|runs| runs.next_job(config))
    }

    fn install(&mut self, done: Merged, config: &SpillConfig) {
        self.buffer.install(&done, config);
        self.buffer.overlay.entries.runs_mut().install(&done, config);
        self.owed.postponed.keys.runs_mut().install(&done, config);
        self.locks.install(done, config);
    }
}
