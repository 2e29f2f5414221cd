//! Key locks in a given order, without one round trip per key.
//!
//! The keys of all regions are requested in parallel, without waiting. After a conflict, the locks on later
//! keys are released and the conflicting key is awaited alone. The remaining keys follow in rounds of growing
//! size, so that few locks are taken in vain under contention. For example, if `c` is locked among the keys
//! `a` to `z`, the transaction keeps `a` and `b`, releases `d` to `z`, waits for `c`, and then requests `d`
//! to `k` and finally the rest. To other transactions, a waiter thus looks as if it had locked one key at a
//! time, and two transactions that lock in the same order cannot deadlock.
//!
//! Invariant: a key lock is recorded only after the primary that it refers to has been recorded. The first
//! locks of a transaction may be requested together with an [expected primary](ExpectedPrimary), and are
//! released unless that key becomes the primary.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use rutile_proto::codec;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::lock_read_request::{self, OnConflict};
use rutile_proto::kvrpcpb::{LockInfo, LockReadRequest, LockReadResponse, RangeLock};

use super::diagnostics::RequestRecorder;
use super::unrecorded::UnrecordedLocks;
use super::waiter::{Obstacle, Waiter};
use super::{AbsentKey, KeyLock, LockOptions, LockedValue, Locker, fallback};
use crate::backoff::Backoff;
use crate::batch;
use crate::error::{Error, Result, from_key_error};
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::lock_owner::{LockOwner, LockSet, PARALLEL_REQUESTS};
use crate::txn::state::{HeldLock, LockPages, RangeSlot};

/// Maximum number of keys in a round.
const WINDOW_MAX: usize = 4 * batch::KEYS_MAX;
/// Factor by which a round without conflicts enlarges the next.
const WINDOW_GROWTH: usize = 8;
/// Number of keys up to which a list is handled without hashing or grouping.
const FEW_KEYS_MAX: usize = 8;
/// Number of shared locks up to which they are upgraded one at a time, and never speculatively.
const SERIAL_UPGRADES_MAX: usize = 8;

/// The progress of one key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The key must be requested.
    Pending,
    /// A store has returned the key.
    Returned,
    /// The result was known without a request.
    Known,
    /// The key also occurs at this earlier position.
    Repeats(usize),
}

/// The response to one request, after the transaction has recorded its locks.
#[derive(Default)]
struct BatchResult {
    /// The results of the leading keys.
    values: Vec<LockedValue>,
    obstacle: Option<Box<Obstacle>>,
    skipped_locks: Vec<LockInfo>,
}

/// The first key of a round, to which the requests for other regions refer while the transaction has no
/// primary.
struct ExpectedPrimary {
    key: Bytes,
    /// Completes when the request for that key has ended, and its locks are recorded.
    settled: Shared<oneshot::Receiver<()>>,
}

impl ExpectedPrimary {
    /// Waits for the key's request, and returns whether the key has become the primary.
    async fn is_granted(&self, locker: &Locker) -> bool {
        _ = self.settled.clone().await;
        locker.txn.with_state(|state| state.locks.primary() == Some(&self.key))
    }
}

/// Locks one list of keys for a pessimistic transaction.
pub(super) struct KeyLocker<'a> {
    locker: &'a Locker,
    keys: &'a [Bytes],
    options: LockOptions,
    /// Whether the locks only protect buffered writes.
    for_writes: bool,
    /// The lock on each key. Empty if `options` applies to all.
    locks: &'a [KeyLock],
    /// Whether the keys with [`KeyLock::Blind`] are left unread.
    allows_blind: bool,
    /// Whether the next round may use an [`ExpectedPrimary`].
    expects_primary: bool,
    results: Vec<LockedValue>,
    progress: Vec<Progress>,
    /// The position after the last key that a store has returned.
    horizon: usize,
    waiter: Waiter,
}

impl<'a> KeyLocker<'a> {
    pub fn new(locker: &'a Locker, keys: &'a [Bytes], options: LockOptions) -> Self {
        KeyLocker {
            locker,
            keys,
            options,
            for_writes: false,
            locks: &[],
            allows_blind: false,
            expects_primary: false,
            results: vec![LockedValue::default(); keys.len()],
            progress: vec![Progress::Pending; keys.len()],
            horizon: 0,
            waiter: Waiter::new(options.wait),
        }
    }

    /// Marks the new locks as implicit.
    pub fn for_writes(self) -> Self {
        KeyLocker { for_writes: true, ..self }
    }

    /// Gives each key its own lock. Of the options, only the wait policy still applies.
    pub fn with_locks(self, locks: &'a [KeyLock]) -> Self {
        assert_eq!(locks.len(), self.keys.len(), "each key has one lock");
        // In a blind request, a store cannot tell `Overwrite` from `Blind`, and would not read the key of
        // either.
        let allows_blind = self.locker.txn.uses_range_locks() && !locks.contains(&KeyLock::Overwrite);
        KeyLocker { locks, allows_blind, ..self }
    }

    /// Lets the first round reach all regions even without a primary. This pays off if the lock on the first
    /// key is likely to be granted.
    pub fn expecting_primary(self) -> Self {
        KeyLocker { expects_primary: self.locker.txn.uses_range_locks(), ..self }
    }

    fn options_at(&self, position: usize) -> LockOptions {
        let options = self.locks.get(position).map_or(self.options, |lock| lock.options());
        LockOptions { shared: options.shared && self.locker.txn.uses_range_locks(), ..options }
    }

    fn is_blind(&self, position: usize) -> bool {
        self.allows_blind && self.locks[position] == KeyLock::Blind
    }

    /// Locks the keys. The first `required` follow the wait policy, and a conflict at a later key ends the
    /// result there.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_keys`] does.
    pub async fn run(mut self, required: usize) -> Result<Vec<LockedValue>> {
        // `lock_writes` spills before it looks its keys up. A flush now would send the remaining lookups to
        // the runs.
        if !self.for_writes {
            self.locker.spill_if_needed().await?;
        }
        let upgrades = self.use_held_locks()?;
        // An upgrade cannot be undone, so the result ends before the first upgrade that is not required.
        if upgrades.len() <= SERIAL_UPGRADES_MAX
            && let Some(&end) = upgrades.iter().find(|position| **position >= required.max(1))
        {
            self.keys = &self.keys[..end];
            self.results.truncate(end);
            self.progress.truncate(end);
        }
        if self.progress.contains(&Progress::Pending) {
            let count = self.request_pending(required).await?;
            self.results.truncate(count);
        }
        if self.for_writes {
            return Ok(self.results);
        }
        self.locker.txn.with_state(|state| {
            for (position, key) in self.keys[..self.results.len()].iter().enumerate() {
                if let Progress::Repeats(first) = self.progress[position] {
                    assert_eq!(self.locks.get(position), self.locks.get(first), "a key has two locks");
                    self.results[position] =
                        LockedValue { acquired: false, gap: None, ..self.results[first].clone() };
                } else {
                    let options = self.options_at(position);
                    let write = state.buffer.visible(key, options.before_statement);
                    self.results[position].apply_write(write, options);
                }
            }
            state.check_spill()
        })?;
        Ok(self.results)
    }

    /// Fills in the results that need no request. Returns the positions of the shared locks to upgrade.
    fn use_held_locks(&mut self) -> Result<Vec<usize>> {
        let locker = self.locker;
        let keys = self.keys;
        if keys.len() <= FEW_KEYS_MAX {
            for position in 1..keys.len() {
                if let Some(first) = keys[..position].iter().position(|key| *key == keys[position]) {
                    self.progress[position] = Progress::Repeats(first);
                }
            }
        } else if !keys.is_sorted_by(|a, b| a < b) {
            let mut first_positions = HashMap::with_capacity(keys.len());
            for (position, key) in keys.iter().enumerate() {
                let first = *first_positions.entry(key).or_insert(position);
                if first != position {
                    self.progress[position] = Progress::Repeats(first);
                }
            }
        }
        locker.txn.with_state(|state| {
            state.check_running()?;
            let mut upgrades = Vec::new();
            for (position, key) in keys.iter().enumerate() {
                if self.progress[position] != Progress::Pending {
                    continue;
                }
                let (exists, value) = if let Some(private) = locker.txn.core().private_keys_for(key) {
                    let value = private.get(key)?;
                    (value.is_some(), value)
                } else {
                    let Some(lock) = state.locks.get(key).map(Cow::into_owned) else { continue };
                    let options = self.options_at(position);
                    // A statement may have read a stored key under a range lock, and then locked it blindly.
                    let is_stored =
                        || lock.exists || (lock.blind && state.buffer.visible(key, true).is_none());
                    if lock.implicit && !self.for_writes && (options.absent == AbsentKey::Gap || is_stored())
                    {
                        match state.buffer.visible(key, options.before_statement) {
                            Some(Some(_)) if !is_stored() => state.locks.keep_range_on_undo(key),
                            _ => state.locks.make_explicit(key),
                        }
                    }
                    if lock.shared && !options.shared {
                        upgrades.push(position);
                        continue;
                    }
                    let is_unknown = (lock.blind && !self.for_writes)
                        || (options.return_values && lock.exists && lock.value.is_none());
                    let lacks_value =
                        is_unknown && state.buffer.visible(key, options.before_statement).is_none();
                    if lacks_value {
                        continue;
                    }
                    (lock.exists, lock.value)
                };
                self.results[position] = LockedValue { exists, value, ..LockedValue::default() };
                self.progress[position] = Progress::Known;
            }
            Ok(upgrades)
        })
    }

    /// Requests the pending keys, and returns the number of leading keys that have a result.
    async fn request_pending(&mut self, required: usize) -> Result<usize> {
        let owner = self.locker.begin_locking().await?;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut next = 0;
        let mut window = WINDOW_MAX;
        loop {
            while self.progress.get(next).is_some_and(|progress| *progress != Progress::Pending) {
                next += 1;
            }
            if next == self.keys.len() {
                return Ok(next);
            }
            let batches = match self.single_batch(&owner, next, window) {
                Some(batch) => vec![batch],
                None => Box::pin(self.batches(&owner, next, window, &mut backoff)).await?,
            };
            let may_wait = next < required && batches.len() == 1 && self.horizon <= next;
            let conflict = self.run_round(&owner, &batches, may_wait, &mut backoff).await?;
            self.expects_primary = false;
            if self.progress[next] != Progress::Pending {
                self.waiter.reset();
            }
            let Some((position, obstacle)) = conflict else {
                if self.waiter.key().is_none() {
                    window = (window * WINDOW_GROWTH).min(WINDOW_MAX);
                }
                continue;
            };
            // An earlier key may be left over from a region error or a full response.
            let earlier = self.progress[next..position].iter().filter(|p| **p == Progress::Pending).count();
            if earlier > 0 {
                window = earlier;
                continue;
            }
            self.give_back_after(position).await?;
            if position >= required {
                return Ok(position);
            }
            Box::pin(self.waiter.on_blocked(self.locker, &owner, *obstacle)).await?;
            window = 1;
        }
    }

    /// Returns the result of [`KeyLocker::batches`] in the common case: one request to a cached region.
    fn single_batch(
        &self,
        owner: &LockOwner,
        next: usize,
        window: usize,
    ) -> Option<(Arc<Region>, Vec<usize>)> {
        if !owner.uses_range_locks || self.keys.len() - next > FEW_KEYS_MAX {
            return None;
        }
        let mut pd_key = codec::encoded_bytes(&self.keys[next]);
        let region = owner.core.cluster.regions().cached(&pd_key)?;
        let mut positions = Vec::with_capacity(self.keys.len() - next);
        positions.push(next);
        for position in next + 1..self.keys.len() {
            if self.progress[position] == Progress::Pending && positions.len() < window {
                pd_key.clear();
                codec::encode_bytes(&mut pd_key, &self.keys[position]);
                if !region.contains(&pd_key) {
                    return None;
                }
                positions.push(position);
            }
        }
        Some((region, positions))
    }

    /// Groups up to `window` pending keys from `next` on into requests.
    async fn batches(
        &self,
        owner: &LockOwner,
        next: usize,
        window: usize,
        backoff: &mut Backoff,
    ) -> Result<Vec<(Arc<Region>, Vec<usize>)>> {
        let keys = self.keys;
        let pending = (next..keys.len()).filter(|position| self.progress[*position] == Progress::Pending);
        let positions: Vec<usize> = pending.take(window).collect();
        let pd_key = |position: &usize, out: &mut Vec<u8>| codec::encode_bytes(out, &keys[*position]);
        let mut groups = owner.core.cluster.group_by_region(positions, pd_key, backoff).await?;
        let primary_len = self.locker.txn.with_state(|state| state.locks.primary().map(Bytes::len));
        let is_parallel = primary_len.is_some() || self.expects_primary;
        if !is_parallel && groups.len() > 1 {
            // The primary must be locked before the locks in other regions refer to it. It must also precede
            // their keys in the list, so that a conflict cannot release the primary but keep those locks.
            let (_, second_region_positions) = &groups[1];
            let first_elsewhere = second_region_positions[0];
            groups.truncate(1);
            let (_, first_region_positions) = &mut groups[0];
            first_region_positions.retain(|position| *position < first_elsewhere);
        }
        if !owner.uses_range_locks {
            groups = self.split_for_fallback(groups);
        }
        let entry_bytes = |position: &usize| {
            let key = &keys[*position];
            batch::entry_bytes(key, primary_len.unwrap_or(key.len().max(keys[next].len())))
        };
        let mut batches = batch::split(groups, entry_bytes);
        batches.sort_by_key(|(_, positions)| positions[0]);
        batches.truncate(if is_parallel { PARALLEL_REQUESTS } else { 1 });
        Ok(batches)
    }

    /// Separates keys that are already locked, because `PessimisticLock` must request each at its original
    /// timestamp. It also treats all absent keys of a request alike.
    fn split_for_fallback(&self, groups: Vec<(Arc<Region>, Vec<usize>)>) -> Vec<(Arc<Region>, Vec<usize>)> {
        self.locker.txn.with_state(|state| {
            let mut split = Vec::with_capacity(groups.len());
            for (region, positions) in groups {
                let mut by_kind: BTreeMap<(Option<Timestamp>, bool), Vec<usize>> = BTreeMap::new();
                for position in positions {
                    let locked_at = state.locks.get(&self.keys[position]).map(|lock| lock.locked_at);
                    let only_existing = self.options_at(position).absent == AbsentKey::Ignore;
                    by_kind.entry((locked_at, only_existing)).or_default().push(position);
                }
                split.extend(by_kind.into_values().map(|positions| (Arc::clone(&region), positions)));
            }
            split
        })
    }

    /// Sends requests in parallel and stores their results. Returns the first key that met a conflict.
    async fn run_round(
        &mut self,
        owner: &LockOwner,
        batches: &[(Arc<Region>, Vec<usize>)],
        may_wait: bool,
        backoff: &mut Backoff,
    ) -> Result<Option<(usize, Box<Obstacle>)>> {
        let responses = match batches {
            [(region, positions)] => {
                vec![self.lock_batch(owner, region, positions, None, may_wait, backoff).await?]
            }
            _ => Box::pin(self.lock_batches(owner, batches, backoff)).await?,
        };
        let mut conflict: Option<(usize, Box<Obstacle>)> = None;
        let mut skipped_locks = Vec::new();
        for ((_, positions), result) in batches.iter().zip(responses) {
            let Some(result) = result else { continue };
            if let Some(&position) = positions.get(result.values.len())
                && let Some(obstacle) = result.obstacle
                && conflict.as_ref().is_none_or(|(first, _)| position < *first)
            {
                conflict = Some((position, obstacle));
            }
            for (&position, value) in positions.iter().zip(result.values) {
                self.results[position] = value;
                self.progress[position] = Progress::Returned;
                self.horizon = self.horizon.max(position + 1);
            }
            skipped_locks.extend(result.skipped_locks);
        }
        if !skipped_locks.is_empty() && Box::pin(self.waiter.remove_leftovers(owner, skipped_locks)).await? {
            for &position in batches.iter().flat_map(|(_, positions)| positions) {
                if self.results[position].skipped {
                    self.progress[position] = Progress::Pending;
                }
            }
        }
        Ok(conflict)
    }

    /// Sends several requests in parallel, none of which waits.
    async fn lock_batches(
        &self,
        owner: &LockOwner,
        batches: &[(Arc<Region>, Vec<usize>)],
        backoff: &mut Backoff,
    ) -> Result<Vec<Option<BatchResult>>> {
        let (settle, settled) = oneshot::channel::<()>();
        let lacks_primary = self.locker.txn.with_state(|state| state.locks.primary().is_none());
        let expected = lacks_primary.then(|| {
            let (_, first_positions) = &batches[0];
            ExpectedPrimary { key: self.keys[first_positions[0]].clone(), settled: settled.shared() }
        });
        let expected = expected.as_ref();
        let mut settle = Some(settle);
        let calls = batches.iter().map(|(region, positions)| {
            // Only the first request holds `settle`, and signals its end by dropping it. That request names
            // no primary, so its store chooses the primary.
            let mut backoff = backoff.clone();
            let settle = settle.take();
            let expected = if settle.is_some() { None } else { expected };
            async move {
                let result = self.lock_batch(owner, region, positions, expected, false, &mut backoff).await;
                drop(settle);
                (result, backoff)
            }
        });
        let mut results = Vec::with_capacity(batches.len());
        for (result, batch_backoff) in futures::future::join_all(calls).await {
            let result = result?;
            if result.is_none() {
                *backoff = batch_backoff;
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Sends one request. Returns `None` after a region error.
    async fn lock_batch(
        &self,
        owner: &LockOwner,
        region: &Arc<Region>,
        positions: &[usize],
        expected: Option<&ExpectedPrimary>,
        may_wait: bool,
        backoff: &mut Backoff,
    ) -> Result<Option<BatchResult>> {
        let (mut request, locks) = self.request(owner, positions);
        if let Some(expected) = expected {
            request.primary_lock = expected.key.clone();
        }
        // A `PessimisticLock` request waits only if it has a single key.
        let may_wait = may_wait && (owner.uses_range_locks || positions.len() == 1);
        self.waiter.configure(self.locker, &mut request, may_wait);
        let primary = request.primary_lock.clone();
        let waits = request.on_conflict() == OnConflict::Wait;
        let recorder = RequestRecorder::new(&self.locker.txn, &request);
        let mut unrecorded = UnrecordedLocks::new(&self.locker.txn, owner.clone(), locks);
        let sent = if owner.uses_range_locks {
            let sent = unrecorded.send(region, request, backoff).await;
            let with_template = |response: Box<LockReadResponse>| {
                let locked_at = owner.start_ts.max(Timestamp(response.newest_commit_ts));
                (response, HeldLock { locked_at, ..HeldLock::default() })
            };
            sent.map(|sent| sent.map(with_template))
        } else {
            Box::pin(fallback::lock_keys(&self.locker.txn, owner, &mut unrecorded, region, request, backoff))
                .await
        };
        let SendOutcome::Response((mut response, template)) = sent? else {
            unrecorded.disarm();
            return Ok(None);
        };
        recorder.finish(&response);
        if response.error.is_some() {
            if response.range_locks.is_empty() {
                unrecorded.disarm();
            }
            return Err(from_key_error(owner.start_ts, *response.error.take().unwrap_or_default()));
        }
        let has_extra_entries = response.entries.len() > positions.len();
        let is_empty_without_reason = response.entries.is_empty() && response.blocked_by.is_none();
        if has_extra_entries || is_empty_without_reason {
            return Err(Error::Protocol("wrong number of values for locked keys".to_owned()));
        }
        if let Some(expected) = expected
            && !expected.is_granted(self.locker).await
        {
            Box::pin(unrecorded.release()).await?;
            return Ok(Some(BatchResult::default()));
        }
        let ticket = response.wait_ticket;
        let waited = waits && response.entries.is_empty();
        let obstacle =
            response.blocked_by.take().map(|lock| Box::new(Obstacle { lock: *lock, ticket, waited }));
        let skipped_locks = std::mem::take(&mut response.skipped_locks);
        let (values, is_misdirected) = self.record(owner, positions, &mut response, &template, &primary)?;
        unrecorded.disarm();
        if is_misdirected && owner.uses_range_locks {
            let keys = positions.iter().zip(&values).filter(|(_, value)| value.acquired);
            let keys: Vec<Bytes> = keys.map(|(position, _)| self.keys[*position].clone()).collect();
            Box::pin(point_at_primary(self.locker, owner, keys)).await?;
        }
        Ok(Some(BatchResult { values, obstacle, skipped_locks }))
    }

    /// Returns the request for some keys, and the new locks that it may take.
    fn request(&self, owner: &LockOwner, positions: &[usize]) -> (LockReadRequest, LockSet) {
        let mut request = self.locker.lock_read_request(owner);
        let mut locks = LockSet::default();
        request.key_only = !positions.iter().any(|position| self.options_at(*position).return_values);
        request.pipelined = self.locker.txn.is_pipelined();
        request.blind = positions.iter().any(|position| self.is_blind(*position));
        self.locker.txn.with_state(|state| {
            let key_request = |position: &usize| {
                let key = &self.keys[*position];
                let options = self.options_at(*position);
                let held = state.locks.get(key);
                let held = held.as_deref();
                if held.is_none() {
                    locks.keys.push(key.clone());
                }
                let absent = match options.absent {
                    AbsentKey::Ignore if held.is_none() => lock_read_request::AbsentKey::Ignore,
                    AbsentKey::Gap if held.is_none() && owner.uses_range_locks => {
                        lock_read_request::AbsentKey::Gap
                    }
                    _ => lock_read_request::AbsentKey::WriteIntent,
                };
                let shared = options.shared && held.is_none_or(|lock| lock.shared);
                lock_read_request::Key {
                    key: key.clone(),
                    shared,
                    absent: absent.into(),
                    grant: held.map_or(0, |lock| lock.grant.get()),
                    key_only: !options.return_values,
                }
            };
            request.keys = positions.iter().map(key_request).collect();
        });
        if self.options.absent == AbsentKey::Gap
            && owner.uses_range_locks
            && let Some(first) = locks.keys.iter().min()
            && let Some(last) = locks.keys.iter().max()
        {
            let start_key = first.clone();
            let end_key = KeyRange::point(last).end;
            locks.ranges.push(RangeLock { id: request.range_lock_id, start_key, end_key, grant: 0 });
        }
        (request, locks)
    }

    /// Records the locks of a response in the transaction. Also returns whether the locks refer to a key
    /// other than the current primary. This happens if a concurrent operation has changed the primary.
    fn record(
        &self,
        owner: &LockOwner,
        positions: &[usize],
        response: &mut LockReadResponse,
        template: &HeldLock,
        requested_primary: &Bytes,
    ) -> Result<(Vec<LockedValue>, bool)> {
        self.locker.txn.with_state(|state| {
            state.check_running()?;
            let locks = &mut state.locks;
            let savepoint = state.buffer.savepoint();
            locks.newest_commit_ts = locks.newest_commit_ts.max(Timestamp(response.newest_commit_ts));
            state.owed.pending_versions.append(&mut response.pending_versions);
            let gap = |lock: RangeLock| (lock.start_key.clone(), locks.hold_range_lock(lock, true, owner));
            let gaps: BTreeMap<Bytes, RangeSlot> = if response.range_locks.is_empty() {
                BTreeMap::new()
            } else {
                response.range_locks.drain(..).map(gap).collect()
            };
            let mut first_locked = None;
            let mut values = Vec::with_capacity(response.entries.len());
            for (position, entry) in positions.iter().zip(response.entries.drain(..)) {
                let key = &self.keys[*position];
                let options = self.options_at(*position);
                let locks_absent = match options.absent {
                    AbsentKey::WriteIntent => true,
                    AbsentKey::Gap => !owner.uses_range_locks,
                    AbsentKey::Ignore => false,
                };
                let blind = self.is_blind(*position);
                let exists = entry.exists && !blind;
                let value = (exists && options.return_values).then_some(entry.value);
                let mut acquired = false;
                if !entry.skipped && (exists || locks_absent || locks.get(key).is_some()) {
                    let is_intent = !exists && options.absent == AbsentKey::WriteIntent;
                    let shared = options.shared && !is_intent;
                    let implicit = self.for_writes || is_intent;
                    let lock = HeldLock {
                        exists,
                        value: value.clone(),
                        shared,
                        implicit,
                        blind,
                        grant: GrantId(entry.grant),
                        ..template.clone()
                    };
                    let upgrades = self.for_writes && locks.get(key).is_some_and(|held| held.shared);
                    acquired = locks.hold(key, lock);
                    if upgrades {
                        locks.keep_range_on_undo(key);
                    }
                    if upgrades || (acquired && implicit) {
                        locks.add_implicit(key.clone(), savepoint);
                    }
                    first_locked = first_locked.or(Some(key));
                }
                let gap = gaps.get(key).copied();
                values.push(LockedValue { exists, value, skipped: entry.skipped, acquired, gap });
            }
            let Some(first_locked) = first_locked else { return Ok((values, false)) };
            if locks.primary().is_none() {
                locks.set_primary(first_locked.clone(), owner);
            }
            let referred_to = if requested_primary.is_empty() { first_locked } else { requested_primary };
            Ok((values, locks.primary() != Some(referred_to)))
        })
    }

    /// Releases the new locks on the keys after `position`, which become pending again.
    async fn give_back_after(&mut self, position: usize) -> Result<()> {
        let mut keys = Vec::new();
        let mut gaps = Vec::new();
        for later in position + 1..self.horizon {
            if self.progress[later] == Progress::Returned {
                self.progress[later] = Progress::Pending;
                let result = std::mem::take(&mut self.results[later]);
                gaps.extend(result.gap);
                if result.acquired {
                    keys.push(self.keys[later].clone());
                }
            }
        }
        self.horizon = self.horizon.min(position);
        if keys.is_empty() && gaps.is_empty() {
            return Ok(());
        }
        let ranges = self.locker.txn.with_state(|state| state.locks.forget_ranges(&gaps));
        self.locker.give_back(LockSet { keys, ranges }).await
    }
}

/// Chooses a new primary among the remaining key locks, and points them at it.
pub(super) async fn replace_primary(locker: &Locker) -> Result<()> {
    let owner = locker.txn.lock_owner().await?;
    // With a newer `for_update_ts`, a resolver that has seen a lock refer to the old primary cannot release
    // it.
    locker.txn.advance_for_update_ts(owner.core.cluster.timestamp().await?);
    let keys = locker.txn.with_state(|state| {
        let mut keys = Vec::<Bytes>::new();
        let mut pages = LockPages::new(Bytes::new());
        while let Some(page) = pages.next(state.locks.keys())? {
            keys.extend(page.into_iter().map(|(key, _)| key));
        }
        // A written key is preferred, because it stays locked until the transaction ends.
        if let Some(primary) = keys.iter().find(|key| state.buffer.get(key).is_some()).or(keys.first()) {
            state.locks.set_primary(primary.clone(), &owner);
        }
        Ok::<_, Error>(keys)
    })?;
    let primary = locker.txn.with_state(|state| state.locks.primary().cloned());
    // The primary comes first. A lock that leads to a key with another primary is treated as stale.
    let (first, others) = keys.into_iter().partition(|key| Some(key) == primary.as_ref());
    point_at_primary(locker, &owner, first).await?;
    point_at_primary(locker, &owner, others).await
}

/// Locks held keys again, which makes them refer to the current primary. Fails if any of the locks was lost.
pub(super) async fn point_at_primary(
    locker: &Locker,
    owner: &LockOwner,
    mut pending: Vec<Bytes>,
) -> Result<()> {
    let cluster = &owner.core.cluster;
    let mut backoff = Backoff::new(Backoff::WRITE_MS);
    while !pending.is_empty() {
        let pd_key = |key: &Bytes, out: &mut Vec<u8>| codec::encode_bytes(out, key);
        let groups = cluster.group_by_region(std::mem::take(&mut pending), pd_key, &mut backoff).await?;
        let template = LockReadRequest { key_only: true, max_bytes: 0, ..locker.lock_read_request(owner) };
        for (region, keys) in batch::split(groups, |key| batch::entry_bytes(key, template.primary_lock.len()))
        {
            let mut request = template.clone();
            request.set_on_conflict(OnConflict::Stop);
            request.keys = locker.txn.with_state(|state| {
                let relock = |key: &Bytes| {
                    let (shared, grant) = state.locks.get(key).map(|lock| (lock.shared, lock.grant.get()))?;
                    Some(lock_read_request::Key { key: key.clone(), shared, grant, ..Default::default() })
                };
                let keys: Vec<lock_read_request::Key> = keys.iter().filter_map(relock).collect();
                state.check_spill().map(|()| keys)
            })?;
            let keys: Vec<Bytes> = request.keys.iter().map(|request| request.key.clone()).collect();
            if keys.is_empty() {
                continue;
            }
            match cluster.send(&region, request, |_| (), &mut backoff).await? {
                SendOutcome::Relocate => pending.extend(keys),
                SendOutcome::Response(LockReadResponse { error: Some(error), .. }) => {
                    return Err(from_key_error(owner.start_ts, *error));
                }
                SendOutcome::Response(LockReadResponse { blocked_by: Some(lock), .. }) => {
                    return Err(Error::LockLost { key: lock.key });
                }
                SendOutcome::Response(response) => {
                    pending.extend(keys.into_iter().skip(response.entries.len()))
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rutile_base::future::{assert_sizes, size_of_future};

    use super::*;

    #[test]
    fn future_and_messages_of_a_lock_request_are_small() {
        assert_sizes(&[
            ("KeyLocker::run", size_of_future(&|locker| KeyLocker::run(locker, 0)), 3400),
            ("StoreRequest", size_of::<crate::StoreRequest>(), 700),
            ("StoreResponse", size_of::<crate::StoreResponse>(), 1200),
            ("GetResponse", size_of::<rutile_proto::kvrpcpb::GetResponse>(), 80),
            ("LockReadResponse", size_of::<rutile_proto::kvrpcpb::LockReadResponse>(), 200),
            ("PrewriteResponse", size_of::<rutile_proto::kvrpcpb::PrewriteResponse>(), 64),
        ]);
    }
}
