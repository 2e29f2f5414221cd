//! Deferred commits: the commit records of an async commit join the next entry of their region, instead of
//! taking an entry of their own.
//!
//! An async commit is decided once all its prewrites are durable. When its client asks to commit some keys,
//! the leader only *notes* that [decision](crate::lock_manager::decisions) and wakes the waiters. Their locks
//! are then *decided*. The request is answered once the records are applied. If no entry has taken them along
//! after [`delay`], it writes them itself. If the leader fails, the client repeats the request like any other.
//!
//! | Request that meets a decided lock | Behavior |
//! |---|---|
//! | A locking read of keys, a prewrite | Sees the committed version instead of the lock |
//! | A get or a scan on the leader | Reads through the lock, or passes it |
//! | A command with a range latch, a status check, a commit, a rollback, a pushed-down plan | Has the records written first |
//! | A read on a follower, a scan of locks, the resolved timestamp | Sees the stored lock |
//!
//! Invariants:
//!
//! 1. An entry that changes a key contains, or follows, the commit record of that key's decided lock. Otherwise
//!    it would replace the lock, and recovery would roll back an acknowledged transaction.
//! 2. A commit record is built and proposed under its key's latch, from the lock that is stored then. The
//!    deletion of a lock names no transaction, so it could otherwise delete a later lock.
//! 3. An in-memory lock hides a stored lock only while that has a note. The notes therefore live and move with
//!    the in-memory locks of their region, and one is removed only when its stored lock is gone.

use std::time::Duration;

use rutile_kv_engine::{Cf, in_unit_tests};
use rutile_kv_raftstore::sim_hooks::{self, Bug};
use rutile_kv_raftstore::{DiskLevel, Modify, RegionSnapshot, WriteData};
use rutile_proto::kvrpcpb::{Context, IsolationLevel};

use super::detached::Detached;
use super::{HeldLatches, LatchedCommand, Scheduler, write_context};
use crate::actions::commit::commit_record;
use crate::error::Result;
use crate::lock_manager::decisions::Decision;
use crate::lock_manager::memory_locks::RegionView;
use crate::lock_manager::span::{Bounds, KeySpan, bounds};
use crate::metrics;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::{Key, append_ts};
use crate::mvcc::reader::{MvccReader, PendingRecord};

/// Maximum number of keys whose commit a request defers. More are worth an entry of their own.
const REQUEST_KEYS_MAX: usize = 64;

/// Returns the time for which commit records wait for another entry. The simulation needs time for its faults.
#[must_use]
pub fn delay() -> Duration {
    Duration::from_millis(if in_unit_tests!() { 600 } else { 50 })
}

/// The commit records of decided locks that an entry takes along.
pub(super) struct CarriedRecords {
    view: RegionView,
    records: Vec<PendingRecord>,
    /// The latches of the keys that the entry's own command does not hold.
    _latches: Option<HeldLatches>,
}

impl CarriedRecords {
    /// Returns the changes that commit the locks, followed by the command's `own` changes.
    pub(super) fn before(&self, own: Vec<Modify>) -> Vec<Modify> {
        let mut modifies = Vec::with_capacity(2 * self.records.len() + own.len());
        for PendingRecord { key, commit_ts, write, .. } in &self.records {
            modifies.push(Modify::Put(Cf::Write, append_ts(key, *commit_ts).into(), write.to_bytes().into()));
            modifies.push(Modify::Delete(Cf::Lock, key.clone()));
        }
        modifies.extend(own);
        modifies
    }

    /// Removes the notes, after the entry has been applied. If it fails instead, they stay for the next one. That
    /// is safe even if its outcome is unknown, because the leader then serves nothing more in its term.
    pub(super) fn on_applied(&self) {
        self.view.with_decisions(|decisions| {
            for record in &self.records {
                decisions.remove(&record.key, true);
            }
        });
    }
}

/// Returns the commit records of the decided locks on latched keys and in a latched raw range. Removes the notes
/// whose locks are gone.
pub(super) fn decided_records<'a>(
    view: &RegionView,
    reader: &MvccReader,
    keys: impl Iterator<Item = &'a Key>,
    range: Option<&KeySpan>,
) -> Result<Vec<PendingRecord>> {
    let mut noted: Vec<(Key, Decision)> = Vec::new();
    view.with_decisions(|decisions| {
        let single_keys = keys.filter(|key| range.is_none_or(|range| !range.contains(key.raw())));
        noted.extend(single_keys.filter_map(|key| Some((key.clone(), decisions.get(key.encoded())?))));
        if let Some(range) = range {
            let KeySpan { start, end } = range.encoded();
            let in_range = decisions.range(bounds(&start, &end));
            noted.extend(in_range.map(|(_, raw, decision)| (Key::from_raw(raw), decision)));
        }
    });
    // A request may name a key twice.
    noted.sort_unstable();
    noted.dedup();
    let mut records = Vec::with_capacity(noted.len());
    for (key, Decision { start_ts, commit_ts }) in noted {
        let lock = reader.load_locks(&key)?.into_iter().find(|lock| lock.start_ts == start_ts);
        match lock.and_then(|lock| commit_record(&lock, commit_ts)) {
            Some(write) => {
                let key = bytes::Bytes::copy_from_slice(key.encoded());
                records.push(PendingRecord { key, commit_ts, write, replaces_lock: true });
            }
            None => drop(view.with_decisions(|decisions| decisions.remove(key.encoded(), false))),
        }
    }
    Ok(records)
}

impl Scheduler {
    /// Notes that an async commit has been decided, and waits until other entries have taken the commit records
    /// of `keys` along. Returns false if that has not happened in time, or the locks do not allow it. The caller
    /// must then commit the keys as usual.
    ///
    /// # Cancel safety
    ///
    /// The notes stay until the next write to the region.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error.
    pub(crate) async fn defer_commit(&self, ctx: &Context, keys: &[Key], decision: Decision) -> Result<bool> {
        if keys.is_empty() || keys.len() > REQUEST_KEYS_MAX {
            return Ok(false);
        }
        let logged = {
            let latched = self.start(ctx, keys.iter()).await?;
            for key in keys {
                let locks = latched.reader.locks(key)?;
                let [found] = &locks[..] else { return Ok(false) };
                let lock = &found.lock;
                let is_decidable =
                    lock.start_ts == decision.start_ts && lock.use_async_commit && !lock.shared;
                if !is_decidable || decision.commit_ts < lock.min_commit_ts {
                    return Ok(false);
                }
            }
            let Some(logged) = latched.reader.memory().note_decision(keys, decision) else {
                return Ok(false);
            };
            let released: Vec<_> = keys.iter().map(|key| (key.clone(), decision.start_ts)).collect();
            self.0.lock_wait.on_keys_released(&released);
            logged
        };
        let all_logged = async {
            for receiver in logged {
                receiver.await.ok()?;
            }
            Some(())
        };
        let is_logged = matches!(tokio::time::timeout(delay(), all_logged).await, Ok(Some(())));
        if is_logged {
            metrics::DEFERRED_COMMITS.inc();
        }
        Ok(is_logged)
    }

    /// Returns the commit records for the entry that a command is about to propose: those of its own keys, and
    /// those of the region's other decided locks that can be latched at once.
    pub(super) fn carried_records(&self, ctx: &Context, latched: &LatchedCommand) -> Option<CarriedRecords> {
        let view = latched.reader.memory();
        if !view.has_decisions() {
            return None;
        }
        let mut records: Vec<PendingRecord> = latched.reader.decided_records().cloned().collect();
        let mut latches = None;
        if in_unit_tests!() && sim_hooks::is_injected(Bug::CarryWithoutLatch) {
            let everything = KeySpan::default();
            let reader = MvccReader::new(latched.snapshot().clone());
            records =
                decided_records(view, &reader, std::iter::empty(), Some(&everything)).unwrap_or_default();
        } else if let Some(others) = self.latch_other_decided_keys(ctx, view) {
            records.extend(others.reader.decided_records().cloned());
            latches = Some(others.latches);
        }
        (!records.is_empty()).then(|| CarriedRecords { view: view.clone(), records, _latches: latches })
    }

    /// Latches the keys with notes that no command is using. A key that the next transaction has already locked is
    /// left to that transaction's prewrite, which would otherwise wait for the latch.
    fn latch_other_decided_keys(&self, ctx: &Context, view: &RegionView) -> Option<LatchedCommand> {
        let mut keys = view.unlocked_decided_keys();
        keys.retain(|key| self.0.latches.is_free(key.encoded()) && !self.0.lock_wait.has_waiters(key));
        if keys.is_empty() {
            return None;
        }
        // The records stay for a later entry if this fails. So they do if the region has changed since `view`.
        self.try_start(ctx, &keys, None, false).ok().filter(|_| view.is_current())
    }

    /// Writes the commit records of a command's decided locks, and returns its latches without releasing them.
    /// The write completes even if the caller is cancelled.
    pub(super) async fn log_decided_locks(
        &self,
        ctx: &Context,
        latched: LatchedCommand,
    ) -> Result<HeldLatches> {
        let carried = self.carried_records(ctx, &latched).expect("the command has decided locks");
        let ctx = write_context(ctx, latched.snapshot().term());
        let LatchedCommand { latches, .. } = latched;
        let data = WriteData { modifies: carried.before(Vec::new()), disk_level_max: DiskLevel::VeryLow };
        let raft = self.0.raft.clone();
        Detached::new(async move {
            raft.write(&ctx, data).await?;
            carried.on_applied();
            Ok(latches)
        })
        .await
    }

    /// Has the decided locks in a raw range turned into versions, for a read that cannot read through them.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error.
    pub async fn log_decisions_in(&self, ctx: &Context, range: &KeySpan) -> Result<()> {
        let mut keys = Vec::new();
        let KeySpan { start, end } = range.encoded();
        self.0.memory_locks.visit_decisions(ctx.region_id(), bounds(&start, &end), |raw, _| {
            keys.push(Key::from_raw(raw));
        });
        if !keys.is_empty() {
            Box::pin(self.start(ctx, keys.iter())).await?;
        }
        Ok(())
    }

    /// Lets a read of the engine read through, or pass, the decided locks in an encoded span.
    pub(crate) fn pass_decided_locks(
        &self,
        snapshot: &RegionSnapshot,
        span: Bounds<'_>,
        options: &mut ReadOptions,
    ) {
        if options.isolation != IsolationLevel::Si || options.needs_commit_ts {
            return;
        }
        self.0.memory_locks.visit_decisions(snapshot.region().id(), span, |_, decision| {
            let is_visible = decision.commit_ts <= options.ts;
            let txns = if is_visible { &mut options.access_locks } else { &mut options.bypass_locks };
            if !txns.contains(&decision.start_ts.0) {
                txns.push(decision.start_ts.0);
            }
        });
    }
}
