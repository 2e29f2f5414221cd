//! The commit protocol: one-phase commit (1PC) if all keys are in one region, async commit for small
//! transactions, and two-phase commit (2PC) otherwise.
//!
//! | protocol | committed when | background work |
//! |---|---|---|
//! | 1PC | the only prewrite returns a commit timestamp | none |
//! | async commit | all prewrites succeed; commit_ts is the largest min_commit_ts | commit all keys, shared locks last |
//! | 2PC | the primary key is committed | commit the secondary keys |
//!
//! [`CommitProtocol::choose`] decides which of them a transaction may use.
//!
//! Range locks are validated by 1PC if its store leads all of their regions. Otherwise they rule out both 1PC
//! and async commit, and are validated at the commit timestamp, before the primary is committed.
//!
//! Once a request that can commit the transaction may be on its way, an error does not prove that the commit
//! has failed. The committer then makes the primary key record an outcome, as a lock resolver would, and
//! reports that outcome. The result is undetermined only if this step fails too. Heartbeats keep the primary
//! lock alive until the commit is decided.

mod large;
mod protocol;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::codec;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use rutile_proto::kvrpcpb::{
    BatchRollbackRequest, CommitRequest, Context, DiskFullOpt, KeyError, LockInfo, Mutation, PendingVersion,
    PrewriteRequest, PrewriteResponse, RangeLock, ReadVersion, TxnHeartBeatRequest,
};
use rutile_proto::lock::LARGE_TXN_SIZE_MIN;
use rutile_proto::release::Release;

use self::large::{Chunks, PrewrittenSpans};
use self::protocol::{
    ASYNC_COMMIT_KEYS_MAX, CommitInputs, CommitProtocol, Floor, OnLock, OnePhase, Progress, Ranges, Recovery,
    Size, Spread, Stage, WriteLocks,
};
use crate::backoff::{Backoff, BackoffKind};
use crate::batch;
use crate::error::{Error, Result, from_key_error, would_wait};
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::context::TxnContext;
use crate::txn::gate::CommitGate;
use crate::txn::heartbeat::keep_alive;
use crate::txn::lock_owner::{LockOwner, LockSet};
use crate::txn::locking::finish_without_writes;
use crate::txn::mutations::{TxnMutation, build_mutations};
use crate::txn::read_set::ReadValidator;
use crate::txn::resolver::{ResolveScope, flatten_shared_locks, key_is_locked, resolve_request};
use crate::txn::state::{Ending, TxnState};
use crate::txn::{TxnCore, TxnMode, TxnOptions};

/// Maximum size of the keys and values of a single-region transaction that is sent to Rutile's stores as one
/// request, and so can use 1PC. The `INSERT` statements of a dump fit.
const ONE_PHASE_BYTES_MAX: usize = 2 << 20;
/// Maximum estimated size of the Raft entry of such a request. Rutile's stores accept 128 MiB by default.
const ONE_PHASE_ENTRY_BYTES_MAX: usize = 32 << 20;
/// Maximum number of concurrent prewrite requests of a two-phase commit. Stores hold each request in memory
/// until it is written.
const PARALLEL_BATCHES: usize = 8;
/// Maximum number of concurrent requests that commit secondary keys, for which other transactions may be
/// queued.
const PARALLEL_COMMITS: usize = 32;
/// Maximum total number of keys in the concurrent requests that commit secondary keys. Other writes to their
/// regions are applied after them.
const PARALLEL_COMMIT_KEYS_MAX: usize = 4 * batch::KEYS_MAX;
/// Maximum time for which the result of a commit is held back until its range locks are released.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Duration from which an attempt to commit is likely to be overtaken by a change feed's next push.
const SLOW_ATTEMPT: Duration = Duration::from_millis(200);
/// Number of overtaken attempts to commit from which even a fast attempt asks for a pause of the pushes.
const FAST_ATTEMPTS_MAX: u32 = 3;
/// Time that a pause of the pushes allows for its own request.
const PAUSE_MARGIN_MS: u64 = 50;
const TTL_MS_MIN: u64 = 3_000;
const TTL_MS_MAX: u64 = 20_000;
/// Maximum time for which an optimistic commit that holds locks waits for a pessimistic transaction, which
/// may in turn be waiting for those locks. The deadlock detector does not see that cycle, and readers wait as
/// well.
const WAIT_WHILE_LOCKED_MAX: Duration = Duration::from_millis(500);
/// Transaction size up to which the minimum lock TTL is used.
const SMALL_TXN_BYTES: usize = 16 << 10;
/// The first release whose stores may defer the commit records of an async commit.
const DEFERS_COMMITS: Release = Release(0, 6, 0);

/// A region and the indexes of mutations in it.
type Batch = (Arc<Region>, Vec<usize>);

/// Drives one commit.
struct Committer {
    core: Arc<TxnCore>,
    start_ts: Timestamp,
    owner: LockOwner,
    /// Zero if the transaction is optimistic. Otherwise it covers every version that a locking read has seen,
    /// because a repeated prewrite fails on a newer version of an unlocked key, such as an index entry.
    for_update_ts: Timestamp,
    items: Vec<TxnMutation>,
    /// Set if the transaction is large, so that `items` is only its primary key or one of its chunks.
    spans: Option<Arc<PrewrittenSpans>>,
    /// The other mutations, if `items` is the primary key of a large transaction.
    chunks: Option<Arc<Chunks>>,
    primary: Bytes,
    range_locks: Vec<RangeLock>,
    /// Locks whose response was lost, which must be released in any case.
    uncertain_locks: LockSet,
    /// Time for which a lock stays valid without a heartbeat.
    base_ttl_ms: u64,
    protocol: CommitProtocol,
    /// Maximum time to wait for other transactions' locks.
    lock_wait_ms: u64,
    disk_full_opt: DiskFullOpt,
    /// Versions of written keys that were read before they were durable.
    pending_versions: Vec<PendingVersion>,
    /// The start timestamps of the committed transactions whose locks may remain under the range locks.
    passed_txns: Vec<u64>,
    /// The version that was read before there was a start timestamp, which the prewrite must check.
    early_read: Option<ReadVersion>,
    /// Validation of the ranges that were scanned without range locks.
    reads: Option<ReadValidator>,
    gate: Option<Arc<dyn CommitGate>>,
    /// Whether the prewrites have decided the transaction, so that the stores may defer its commit records.
    may_defer_commit: bool,
    /// Shared by concurrent prewrite requests.
    progress: Mutex<Progress>,
}

/// Result of the prewrite phase.
#[derive(Default)]
struct PrewriteResult {
    /// The commit timestamp if the transaction committed with 1PC, otherwise 0.
    one_pc_commit_ts: u64,
    /// The region of a one-phase commit, in which it has released the range locks.
    one_pc_region: Option<Arc<Region>>,
    min_commit_ts: u64,
    /// Whether any batch fell back from async commit.
    fell_back: bool,
}

impl PrewriteResult {
    fn merge(&mut self, part: &PrewriteResult) {
        self.one_pc_commit_ts = self.one_pc_commit_ts.max(part.one_pc_commit_ts);
        self.min_commit_ts = self.min_commit_ts.max(part.min_commit_ts);
        self.fell_back |= part.fell_back;
    }
}

/// Commits the `state` of a transaction that has ended. Returns the commit timestamp, or `None` if there are
/// no writes.
pub(super) async fn commit(
    txn: &TxnContext,
    mut state: Box<TxnState>,
    gate: Option<Arc<dyn CommitGate>>,
) -> Result<Option<Timestamp>> {
    let is_pessimistic = txn.mode() == TxnMode::Pessimistic;
    let holds_locks = is_pessimistic && !(state.locks.is_empty() && state.locks.uncertain.is_empty());
    let has_writes = !state.buffer.is_empty();
    // A debt remains only if a clone has used the transaction during its commit, or if the writes that were
    // to settle it are all private.
    let is_settled = match state.next_debt(txn.mode(), Ending::Commit) {
        None => Ok(()),
        Some(_) => Err(txn.lacks_lock(Bytes::new())),
    };
    if !has_writes && !holds_locks {
        return is_settled.map(|()| None);
    }
    let owner = txn.lock_owner().await?;
    // Below the safe point, the stores may have removed the versions that the transaction conflicts with.
    let is_safe = owner.core.check_safe_point(owner.start_ts).await;
    let reads = ReadValidator::new(&owner.core, owner.start_ts, state.locks.unlocked_ranges());
    if let Err(error) = is_safe.and(state.check_spill()).and(is_settled) {
        if holds_locks {
            drop(Box::pin(state.locks.release_all(&owner)).await);
        }
        return Err(error);
    }
    if !has_writes {
        let valid = match reads {
            // No client can have relied on an autocommit statement's locks after its last read.
            Some(reads) if txn.options().autocommit => {
                Box::pin(reads.run(state.locks.newest_commit_ts)).await
            }
            Some(reads) => Box::pin(reads.run_now()).await,
            None => Ok(()),
        };
        let seen_ts = txn.sufficient_commit_bound(&state);
        // The locks are released even if the validation has failed.
        let finished = Box::pin(finish_without_writes(&owner, state.locks, seen_ts)).await;
        return valid.and(finished).map(|()| None);
    }
    // `state` keeps the heartbeats of the pessimistic locks running.
    let result = if state.is_large() {
        Committer::run_large(txn, owner, &mut state, reads, gate).await
    } else {
        let items = build_mutations(&state, is_pessimistic);
        Committer::new(txn, owner, &state, items, reads, gate).run().await
    };
    if let Err(Error::AlreadyExists { key }) = &result {
        if !state.owed.pending_versions.is_empty() {
            // The duplicate may have been computed from a version that was never committed.
            return Err(Error::LockLost { key: key.clone() });
        }
        // Restore the buffer, because the caller reads it to describe the duplicate key.
        txn.state().buffer = state.buffer;
    }
    result.map(Some)
}

impl Committer {
    fn new(
        txn: &TxnContext,
        owner: LockOwner,
        state: &TxnState,
        items: Vec<TxnMutation>,
        reads: Option<ReadValidator>,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Self {
        let is_pessimistic = txn.mode() == TxnMode::Pessimistic;
        let start_ts = owner.start_ts;
        let range_locks = state.locks.range_locks();
        let ranges = if reads.is_some() {
            Ranges::ReadAgain
        } else if range_locks.is_empty() {
            Ranges::None
        } else {
            Ranges::Locked
        };
        let protocol = CommitProtocol::choose(commit_inputs(txn, state, &items, ranges));

        let primary = primary_mutation(&items, state.locks.primary(), protocol).key.clone();
        let size: usize = items.iter().map(TxnMutation::size_bytes).sum();
        let for_update_ts = if is_pessimistic {
            state.for_update_ts.max(start_ts).max(state.locks.newest_commit_ts)
        } else {
            Timestamp::ZERO
        };
        Committer {
            core: txn.core().clone(),
            start_ts,
            for_update_ts,
            primary,
            base_ttl_ms: base_ttl_ms(size),
            protocol,
            uncertain_locks: state.locks.uncertain.clone(),
            range_locks,
            owner,
            lock_wait_ms: txn.options().lock_wait_ms.unwrap_or(Backoff::WRITE_MS),
            disk_full_opt: disk_full_opt(txn.options()),
            pending_versions: state.owed.pending_versions.clone(),
            passed_txns: state.locks.passed_txns.clone(),
            early_read: state.owed.early_read.clone(),
            reads,
            gate,
            may_defer_commit: false,
            progress: Mutex::default(),
            spans: None,
            chunks: None,
            items,
        }
    }

    /// Commits the transaction and returns its commit timestamp.
    ///
    /// # Errors
    ///
    /// Fails on a write conflict, duplicate key, lock timeout or unavailable region. Returns
    /// `Error::ResultUndetermined` if the deciding response was lost, and the outcome cannot be read.
    async fn run(mut self) -> Result<Timestamp> {
        let owner = self.owner.clone();
        let mut unreleased = std::mem::take(&mut self.uncertain_locks);
        let mut range_locks = self.range_locks.clone();
        let cluster = Arc::clone(&self.core.cluster);
        let primary = self.primary.clone();
        let heartbeat = keep_alive(cluster, self.start_ts, owner.started, primary, self.base_ttl_ms);
        let result = tokio::select! {
            biased;
            result = self.execute(&mut range_locks) => result,
            never = heartbeat => match never {},
        };
        unreleased.ranges.append(&mut range_locks);
        if !unreleased.is_empty() {
            // Range locks cannot be resolved, so the result waits for their release. Otherwise the session's
            // next statement could meet them.
            let release = owner.release_in_background(unreleased);
            drop(Box::pin(tokio::time::timeout(RELEASE_WAIT_MAX, release)).await);
        }
        result
    }

    /// Runs the protocol. Range locks that a one-phase commit releases are removed from `held_ranges`.
    async fn execute(mut self, held_ranges: &mut Vec<RangeLock>) -> Result<Timestamp> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let all_items: Vec<usize> = (0..self.items.len()).collect();
        let is_permitted = match self.gate.as_ref().and_then(|gate| gate.permit(self.start_ts, &self.primary))
        {
            Some(permit) => permit.await,
            None => true,
        };
        let prewritten = match &self.chunks {
            _ if !is_permitted => Err(Error::Cancelled),
            None => self.prewrite(all_items, 0, &mut backoff).await,
            Some(chunks) => Box::pin(self.prewrite_chunks(chunks)).await,
        };
        let prewritten = match prewritten {
            Ok(prewritten) => prewritten,
            Err(error) => return Box::pin(self.on_prewrite_failure(error, backoff.maybe_executed())).await,
        };
        assert!(
            self.items.iter().all(|item| item.is_sent.load(Ordering::Relaxed)),
            "a transaction commits only after all of its mutations were prewritten"
        );
        if prewritten.one_pc_commit_ts > 0 {
            // The attempt that committed may have been interrupted before it released the range locks.
            if let Some(region) = prewritten.one_pc_region.filter(|_| !backoff.maybe_executed()) {
                held_ranges.retain(|lock| !is_in_region(lock, &region));
            }
            return Ok(Timestamp(prewritten.one_pc_commit_ts));
        }
        if !self.items.iter().any(TxnMutation::is_locked) {
            return Ok(self.start_ts);
        }
        if self.protocol.is_async() && !prewritten.fell_back && prewritten.min_commit_ts > 0 {
            assert!(!self.validates_ranges(), "an async commit is decided before ranges can be validated");
            // If a request was repeated, a resolver may have committed the transaction after the first copy.
            // The second copy can then take a shared lock again, unless a grant prevents it, and return a
            // `min_commit_ts` above the real commit timestamp. Only the primary key knows that timestamp.
            let is_repeated = backoff.maybe_executed() || self.progress().stage == Stage::MayCommitLate;
            let is_shared_without_grant =
                |item: &TxnMutation| item.is_shared() && item.grant == GrantId::UNSET;
            if is_repeated && self.items.iter().any(is_shared_without_grant) {
                let error = Error::LockLost { key: self.primary.clone() };
                return Box::pin(self.decide(error, true)).await;
            }
            let commit_ts = Timestamp(prewritten.min_commit_ts);
            self.may_defer_commit = !self.core.is_on_tikv()
                && *self.core.release.read() >= DEFERS_COMMITS
                && !self.items.iter().any(TxnMutation::is_shared);
            self.commit_in_background(commit_ts, None);
            return Ok(commit_ts);
        }
        let is_in_doubt = backoff.maybe_executed() && self.progress().may_commit();
        Box::pin(self.commit_in_two_phases(is_in_doubt)).await
    }

    /// Returns the lower bound on the commit timestamp that orders this commit after all commits that have
    /// finished.
    async fn min_commit_ts_floor(&self) -> Result<u64> {
        Ok(self.core.cluster.timestamp().await?.0 + 1)
    }

    /// Prewrites the mutations with the given indexes. `floor` is zero if no lower bound has been taken yet.
    /// Two-phase commit needs no lower bound, because it takes its timestamp afterwards.
    ///
    /// It loops instead of recursing, because an unavailable store may be retried hundreds of times.
    async fn prewrite(
        &self,
        items: Vec<usize>,
        mut floor: u64,
        backoff: &mut Backoff,
    ) -> Result<PrewriteResult> {
        let mut total = PrewriteResult::default();
        let mut pending = items;
        let mut try_one_pc = self.protocol.one_phase != OnePhase::Never;
        loop {
            let groups = self.group_by_region(std::mem::take(&mut pending), backoff).await?;
            let batches = if groups.len() == 1 && self.fits_one_phase() {
                groups
            } else {
                self.split(groups, |item| self.prewrite_entry_bytes(item))
            };
            try_one_pc =
                try_one_pc && batches.len() == 1 && self.has_all_range_locks_at_leader_of(&batches[0].0);
            let store_chooses_commit_ts = try_one_pc || self.protocol.is_async();
            if floor == 0 && store_chooses_commit_ts && self.protocol.floor == Floor::Fresh {
                floor = self.min_commit_ts_floor().await?;
            }
            if let [(region, items)] = &batches[..] {
                total.one_pc_region = try_one_pc.then(|| Arc::clone(region));
                self.before_prewrite(items, try_one_pc);
                match self.prewrite_batch(region, items, try_one_pc, floor, None, backoff).await? {
                    Some(part) => total.merge(&part),
                    None => pending.clone_from(items),
                }
            } else {
                pending = Box::pin(self.prewrite_batches(&batches, floor, &mut total, backoff)).await?;
            }
            if pending.is_empty() {
                return Ok(total);
            }
        }
    }

    /// Returns whether each range lock lies in one region that has the same leader store as `region`.
    fn has_all_range_locks_at_leader_of(&self, region: &Region) -> bool {
        let is_at_same_leader = |lock: &RangeLock| {
            let cached = self.core.cluster.regions().cached(&codec::encoded_bytes(&lock.start_key));
            cached.is_some_and(|other| {
                other.leader_store() == region.leader_store() && is_in_region(lock, &other)
            })
        };
        self.range_locks.iter().all(|lock| is_in_region(lock, region) || is_at_same_leader(lock))
    }

    /// Prewrites several batches concurrently and returns the mutations whose regions moved.
    async fn prewrite_batches(
        &self,
        batches: &[Batch],
        floor: u64,
        total: &mut PrewriteResult,
        backoff: &mut Backoff,
    ) -> Result<Vec<usize>> {
        self.progress.lock().spread = Spread::SeveralRequests;
        let mut to_retry = Vec::new();
        let mut failure: Option<Error> = None;
        let mut maybe_executed = backoff.maybe_executed();
        let is_small = !self.is_large() && self.fits_one_phase();
        let round_len = if self.protocol.is_async() { ASYNC_COMMIT_KEYS_MAX } else { PARALLEL_BATCHES };
        for round in batches.chunks(round_len) {
            if self.may_cancel_prewrite() && self.is_cancelled() {
                failure = Some(Error::Cancelled);
                break;
            }
            let mut requests = Vec::with_capacity(round.len());
            for (region, items) in round {
                self.before_prewrite(items, false);
                requests.push((region, self.prewrite_request(items, false, floor)));
            }
            let is_retry = backoff.maybe_executed();
            let adjust = |context: &mut Context| self.adjust_prewrite(context, is_retry);
            let sent = self.core.cluster.send_all(requests, is_small, adjust, backoff).await;
            let calls = round.iter().zip(sent).map(|((region, items), (outcome, mut backoff))| async move {
                let result = match outcome {
                    Ok(first) => {
                        self.prewrite_batch(region, items, false, floor, Some(first), &mut backoff).await
                    }
                    Err(error) => Err(error),
                };
                (result, items, backoff)
            });
            for (result, items, batch_backoff) in futures::future::join_all(calls).await {
                maybe_executed |= batch_backoff.maybe_executed();
                match result {
                    Ok(Some(part)) => total.merge(&part),
                    Ok(None) => {
                        to_retry.extend_from_slice(items);
                        *backoff = batch_backoff;
                    }
                    Err(error) if failure.as_ref().is_none_or(|previous| rank(&error) > rank(previous)) => {
                        failure = Some(error);
                    }
                    Err(_) => {}
                }
            }
            if failure.is_some() {
                break;
            }
        }
        if maybe_executed {
            backoff.set_maybe_executed();
        }
        failure.map_or(Ok(to_retry), Err)
    }

    fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    fn is_large(&self) -> bool {
        self.spans.is_some()
    }

    fn is_cancelled(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_cancelled())
    }

    /// Returns whether only the commit of the primary key can commit the transaction.
    fn may_cancel_prewrite(&self) -> bool {
        !self.protocol.is_async() && !self.progress().may_commit()
    }

    async fn group_by_region(&self, items: Vec<usize>, backoff: &mut Backoff) -> Result<Vec<Batch>> {
        let pd_key = |i: &usize, out: &mut Vec<u8>| codec::encode_bytes(out, &self.items[*i].key);
        self.core.cluster.group_by_region(items, pd_key, backoff).await
    }

    fn prewrite_entry_bytes(&self, item: &TxnMutation) -> usize {
        batch::entry_bytes(&item.key, item.value.len() + self.primary.len())
    }

    /// Returns whether the whole transaction may be prewritten in one request, even if that exceeds the usual
    /// batch.
    fn fits_one_phase(&self) -> bool {
        !self.core.is_on_tikv()
            && self.items.iter().map(TxnMutation::size_bytes).sum::<usize>() <= ONE_PHASE_BYTES_MAX
            && self.items.iter().map(|item| self.prewrite_entry_bytes(item)).sum::<usize>()
                <= ONE_PHASE_ENTRY_BYTES_MAX
    }

    /// Groups mutations into the batches that commit them or roll them back.
    async fn unlock_batches(&self, items: Vec<usize>, backoff: &mut Backoff) -> Result<Vec<Batch>> {
        let groups = self.group_by_region(items, backoff).await?;
        Ok(self.split(groups, |item| batch::unlock_entry_bytes(&item.key, Some(item.value.len()))))
    }

    /// Splits the mutations of each region into batches of bounded size, with the primary's batch first.
    fn split(&self, groups: Vec<Batch>, entry_bytes: impl Fn(&TxnMutation) -> usize) -> Vec<Batch> {
        let mut batches = batch::split(groups, |i| entry_bytes(&self.items[*i]));
        let has_primary =
            |(_, items): &(_, Vec<usize>)| items.iter().any(|i| self.items[*i].key == self.primary);
        if let Some(index) = batches.iter().position(has_primary) {
            batches.swap(0, index);
        }
        batches
    }

    /// Records that some mutations are about to be prewritten.
    fn before_prewrite(&self, items: &[usize], one_pc: bool) {
        assert!(
            !one_pc || (items.len() == self.items.len() && !self.is_large() && self.reads.is_none()),
            "a one-phase commit carries the whole transaction"
        );
        for index in items {
            self.items[*index].is_sent.store(true, Ordering::Relaxed);
        }
        if one_pc || self.protocol.is_async() {
            self.progress.lock().on_committing_request();
        }
    }

    fn adjust_prewrite(&self, context: &mut Context, is_retry: bool) {
        context.is_retry_request = is_retry;
        context.disk_full_opt = self.disk_full_opt as i32;
    }

    /// Prewrites one batch, whose `first` attempt may already have been made. Returns `None` after a region error,
    /// because the mutations may now span several regions.
    async fn prewrite_batch(
        &self,
        region: &Arc<Region>,
        items: &[usize],
        one_pc: bool,
        mut floor: u64,
        mut first: Option<SendOutcome<PrewriteResponse>>,
        backoff: &mut Backoff,
    ) -> Result<Option<PrewriteResult>> {
        let mut is_retry = false;
        let mut lock_backoff = Backoff::new(self.lock_wait_ms);
        let start = Instant::now();
        let deadline = start + Duration::from_millis(self.lock_wait_ms);
        loop {
            let outcome = match first.take() {
                Some(outcome) => outcome,
                None => {
                    let retry = is_retry || backoff.maybe_executed();
                    let adjust = |context: &mut Context| self.adjust_prewrite(context, retry);
                    let request = self.prewrite_request(items, one_pc, floor);
                    self.core.cluster.send(region, request, adjust, backoff).await?
                }
            };
            let SendOutcome::Response(response) = outcome else { return Ok(None) };
            if response.errors.is_empty() {
                if let Some(spans) = &self.spans {
                    spans.add(region, items.iter().map(|i| &self.items[*i].key));
                }
                return Ok(Some(self.prewrite_result(&response, one_pc)));
            }
            self.progress.lock().on_refusal();
            lock_backoff.set_deadline(deadline);
            Box::pin(self.on_prewrite_errors(response.errors, start, backoff, &mut lock_backoff)).await?;
            if one_pc || self.protocol.is_async() {
                // The commit timestamp must exceed that of the transaction for which this prewrite has
                // waited.
                floor = floor.max(self.min_commit_ts_floor().await?);
            }
            is_retry = true;
        }
    }

    fn lock_ttl_ms(&self) -> u64 {
        self.base_ttl_ms + self.owner.started.elapsed().as_millis() as u64
    }

    fn prewrite_result(&self, response: &PrewriteResponse, one_pc: bool) -> PrewriteResult {
        let fell_back = self.protocol.is_async() && response.min_commit_ts == 0;
        let one_pc_commit_ts = if one_pc { response.one_pc_commit_ts } else { 0 };
        PrewriteResult {
            one_pc_commit_ts,
            one_pc_region: None,
            min_commit_ts: response.min_commit_ts,
            fell_back,
        }
    }

    fn prewrite_request(&self, items: &[usize], one_pc: bool, floor: u64) -> PrewriteRequest {
        let batch = || items.iter().map(|i| &self.items[*i]);
        let mutation = |i: &TxnMutation| Mutation {
            op: i.op as i32,
            key: i.key.clone(),
            value: i.value.clone(),
            ..Default::default()
        };
        let pessimistic = !self.for_update_ts.is_zero();
        let holds_primary = batch().any(|i| i.key == self.primary);
        let secondaries = if self.protocol.is_async() && holds_primary && !one_pc {
            let secondaries = self.items.iter().filter(|i| i.key != self.primary);
            secondaries.map(|i| i.key.clone()).collect()
        } else {
            Vec::new()
        };
        let constraint = |(index, item): (usize, &TxnMutation)| {
            let expected_for_update_ts = item.expected_for_update_ts.0;
            (expected_for_update_ts != 0)
                .then_some(ForUpdateTsConstraint { index: index as u32, expected_for_update_ts })
        };
        let is_in_batch = |key: &Bytes| batch().any(|i| i.key == *key);
        PrewriteRequest {
            mutations: batch().map(mutation).collect(),
            primary_lock: self.primary.clone(),
            start_version: self.start_ts.0,
            lock_ttl: self.lock_ttl_ms(),
            pessimistic_actions: if pessimistic {
                batch().map(|i| i.action as i32).collect()
            } else {
                Vec::new()
            },
            txn_size: (items.len() as u64).max(if self.is_large() { LARGE_TXN_SIZE_MIN } else { 0 }),
            for_update_ts: self.for_update_ts.0,
            min_commit_ts: floor.max(self.start_ts.0 + 1).max(self.for_update_ts.0 + 1),
            // If 1PC falls back, it leaves ordinary locks that are committed with 2PC.
            use_async_commit: self.protocol.is_async() && !one_pc,
            // Above this timestamp, the stores fall back to 2PC.
            max_commit_ts: self.gate.as_ref().map_or(0, |gate| gate.max_commit_ts().0.max(1)),
            secondaries,
            try_one_pc: one_pc,
            for_update_ts_constraints: batch().enumerate().filter_map(constraint).collect(),
            range_locks: if one_pc { self.range_locks.clone() } else { Vec::new() },
            pipelined: one_pc && self.protocol.one_phase == OnePhase::Pipelined,
            dependent: if one_pc && !pessimistic {
                batch().map(|i| i.is_dependent).collect()
            } else {
                Vec::new()
            },
            grants: if batch().any(|i| i.grant != GrantId::UNSET) {
                batch().map(|i| i.grant.get()).collect()
            } else {
                Vec::new()
            },
            pending_versions: self.pending_versions.iter().filter(|v| is_in_batch(&v.key)).cloned().collect(),
            read_versions: self.early_read.iter().filter(|v| is_in_batch(&v.key)).cloned().collect(),
            commits_shared_locks_last: batch().any(TxnMutation::is_shared),
            ..Default::default()
        }
    }

    /// Resolves or waits for the locks that blocked a prewrite. Any other key error fails the commit.
    async fn on_prewrite_errors(
        &self,
        errors: Vec<KeyError>,
        start: Instant,
        backoff: &mut Backoff,
        lock_backoff: &mut Backoff,
    ) -> Result<()> {
        let on_lock = self.protocol.on_lock;
        let fails_on_locks = matches!(on_lock, OnLock::Conflict | OnLock::DeferredConflict);
        let mut locks = Vec::new();
        let mut duplicate = None;
        for error in errors {
            match error.locked {
                Some(lock)
                    if on_lock == OnLock::LockLost && !self.passed_txns.contains(&lock.lock_version) =>
                {
                    return Err(Error::LockLost { key: lock.key });
                }
                Some(lock) => locks.push(lock),
                // A duplicate is reported only once no locks remain, because the owner of a lock may still
                // change which key is the duplicate.
                None if error.already_exist.is_some() => duplicate = duplicate.or(Some(error)),
                None => return Err(self.key_error(error)),
            }
        }
        if on_lock == OnLock::DeferredConflict {
            // Stores report a TTL of zero to a pessimistic prewrite, which would roll back a live
            // transaction.
            locks = flatten_shared_locks(locks);
            for lock in &mut locks {
                lock.lock_ttl = u32::MAX.into();
            }
        }
        let Some(first) = locks.first().cloned() else {
            return duplicate.map_or(Ok(()), |error| Err(self.key_error(error)));
        };
        let give_up =
            |lock: &LockInfo| would_wait(lock.key.clone(), self.start_ts, Timestamp(lock.lock_version));
        let now = self.owner.estimated_now();
        if fails_on_locks
            && let Some(lock) = locks.iter().find(|lock| self.core.resolver.is_surely_held(lock, now))
        {
            return Err(give_up(lock));
        }
        // Two commits that each hold some locks could wait for each other without the deadlock detector
        // knowing. The older transaction aborts, because it would conflict with the younger transaction's
        // commit anyway. A pessimistic transaction never aborts in this way, so the wait for its locks has a
        // time limit.
        let may_hold_locks =
            self.for_update_ts.is_zero() && self.progress().spread == Spread::SeveralRequests;
        let waited_too_long = start.elapsed() > WAIT_WHILE_LOCKED_MAX;
        let has_priority = |lock: &&LockInfo| {
            let is_younger = lock.lock_version > self.start_ts.0;
            let is_pessimistic = lock.lock_for_update_ts > 0 || lock.unresolvable;
            is_younger || (waited_too_long && is_pessimistic)
        };
        let winner = locks.iter().find(has_priority).filter(|_| may_hold_locks).cloned();
        // A prewrite reports all locks on its keys at once.
        let resolution =
            self.core.resolver.resolve(locks, Timestamp::ZERO, ResolveScope::Keys, backoff).await?;
        if resolution.wait {
            if let Some(winner) = &winner {
                return Err(give_up(winner));
            }
            if fails_on_locks {
                return Err(give_up(&first));
            }
            if self.is_cancelled() {
                return Err(Error::Cancelled);
            }
            lock_backoff.wait(BackoffKind::TxnLock, key_is_locked(&first)).await?;
        }
        Ok(())
    }

    fn key_error(&self, error: KeyError) -> Error {
        match from_key_error(self.start_ts, error) {
            Error::AlreadyExists { key } if self.protocol.on_lock == OnLock::DeferredConflict => {
                would_wait(key, self.start_ts, Timestamp::ZERO)
            }
            error => error,
        }
    }

    /// Ends the transaction after a failed prewrite. `has_lost_response` means that a request may have been
    /// executed.
    async fn on_prewrite_failure(self, error: Error, has_lost_response: bool) -> Result<Timestamp> {
        let progress = self.progress();
        let error = if self.is_cancelled() && !progress.may_commit() { Error::Cancelled } else { error };
        match progress.recovery(has_lost_response) {
            Recovery::Decide => return self.decide(error, false).await,
            Recovery::DecideInDoubt => return self.decide(error, true).await,
            Recovery::ReleaseLocks => {}
        }
        if let Err(failure) = self.release_locks(self.locked_items().collect()).await {
            tracing::warn!(error = %failure, start_ts = %self.start_ts, "locks of a failed commit are left to expire");
        }
        Err(error)
    }

    /// Ends the transaction after `error`, and returns the outcome that the primary key records.
    /// `is_in_doubt` means that a request whose response was lost may have committed it.
    async fn decide(self, error: Error, is_in_doubt: bool) -> Result<Timestamp> {
        if !self.items.iter().any(TxnMutation::is_locked) {
            return Err(error);
        }
        let start_ts = self.start_ts;
        let awaits_cleanup = match self.recorded_outcome(is_in_doubt).await {
            Ok(Some(commit_ts)) => {
                self.commit_in_background(commit_ts, None);
                return Ok(commit_ts);
            }
            Ok(None) => !self.is_cancelled(),
            Err(failure) if is_in_doubt => {
                return Err(Error::ResultUndetermined(format!("{error}; {failure}")));
            }
            // The outcome is not in doubt: a request that the commit needs was never executed.
            Err(_) => false,
        };
        let cleanup = async move {
            if let Err(error) = self.roll_back().await {
                tracing::warn!(%error, %start_ts, "locks of a failed commit are left to expire");
            }
        };
        if awaits_cleanup {
            cleanup.await;
        } else {
            tokio::spawn(cleanup);
        }
        Err(error)
    }

    async fn recorded_outcome(&self, is_in_doubt: bool) -> Result<Option<Timestamp>> {
        if is_in_doubt {
            self.core.resolver.decide_in_doubt(self.start_ts, &self.primary).await
        } else {
            self.core.resolver.decide(self.start_ts, &self.primary, Backoff::READ_MS).await
        }
    }

    /// Releases the pessimistic locks on the keys of some mutations.
    async fn release_locks(&self, mut items: Vec<usize>) -> Result<()> {
        if self.for_update_ts.is_zero() {
            return Ok(());
        }
        items.retain(|i| self.items[*i].action != PessimisticAction::SkipPessimisticCheck);
        self.owner.release(LockSet { keys: self.keys(&items), ranges: Vec::new() }).await
    }

    /// Rolls back the secondary keys that may have been prewritten, and releases the pessimistic locks on the
    /// keys that were never sent.
    async fn roll_back(&self) -> Result<()> {
        if let Some(chunks) = &self.chunks {
            return Box::pin(self.roll_back_chunks(chunks)).await;
        }
        let (sent, unsent) = self
            .locked_items()
            .filter(|i| self.items[*i].key != self.primary)
            .partition(|i| self.items[*i].is_sent.load(Ordering::Relaxed));
        self.roll_back_keys(sent).await?;
        self.release_locks(unsent).await
    }

    async fn roll_back_keys(&self, mut pending: Vec<usize>) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        while !pending.is_empty() {
            for (region, items) in self.unlock_batches(std::mem::take(&mut pending), &mut backoff).await? {
                let request = BatchRollbackRequest {
                    start_version: self.start_ts.0,
                    keys: self.keys(&items),
                    ..Default::default()
                };
                match self.core.cluster.send(&region, request, |_| (), &mut backoff).await? {
                    SendOutcome::Relocate => pending.extend(items),
                    SendOutcome::Response(response) => {
                        if let Some(error) = response.error {
                            return Err(Error::Protocol(format!("rollback: {error:?}")));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs the second phase. `is_in_doubt` means that an earlier prewrite, whose response was lost, may have
    /// committed the transaction.
    async fn commit_in_two_phases(self, mut is_in_doubt: bool) -> Result<Timestamp> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        assert!(
            self.locked_items().any(|i| self.items[i].key == self.primary),
            "the primary key has a lock, whose commit decides the outcome"
        );
        let mut attempts = 0;
        let commit_ts = loop {
            attempts += 1;
            let attempt_start = Instant::now();
            let committed = match self.validated_commit_ts().await {
                Ok(_) if self.is_large() && self.is_cancelled() => Err(Error::Cancelled),
                Ok(commit_ts) => self.commit_primary(commit_ts, &mut backoff).await,
                Err(error) => Err(error),
            };
            match committed {
                Ok(Some(commit_ts)) => break commit_ts,
                Ok(None) => {
                    // The store may choose the commit timestamp itself, so a late copy of the request could
                    // still commit.
                    is_in_doubt |= !self.validates_ranges();
                    self.pause_pushes(attempt_start.elapsed(), attempts).await;
                }
                Err(error) => return self.decide(error, is_in_doubt || backoff.maybe_executed()).await,
            }
        };
        let primary = self.primary.clone();
        self.commit_in_background(commit_ts, Some(primary));
        Ok(commit_ts)
    }

    /// Asks readers and change feeds not to push `min_commit_ts` during the next attempt to commit. Otherwise
    /// a push could overtake every attempt. The store holds back readers, and change feeds recognize a TTL
    /// that is renewed in advance. `attempt` is the duration of the last of the `attempts` so far.
    async fn pause_pushes(&self, attempt: Duration, attempts: u32) {
        let is_slow = attempt >= SLOW_ATTEMPT;
        let is_on_tikv = self.core.is_on_tikv();
        if !is_slow && (attempts < FAST_ATTEMPTS_MAX || is_on_tikv) {
            return;
        }
        let needed_ms = 2 * attempt.as_millis() as u64;
        let doublings = attempts.saturating_sub(FAST_ATTEMPTS_MAX).min(8);
        let request = TxnHeartBeatRequest {
            primary_lock: self.primary.clone(),
            start_version: self.start_ts.0,
            advise_lock_ttl: if is_slow { self.owner.lock_ttl_ms() + needed_ms } else { 0 },
            pause_pushes_ms: if is_on_tikv { 0 } else { (needed_ms + PAUSE_MARGIN_MS) << doublings },
            ..Default::default()
        };
        let pd_key = codec::encoded_bytes(&self.primary);
        let mut backoff = Backoff::new(Backoff::READ_MS);
        // After a failure, the next attempt asks again.
        drop(self.core.cluster.call(&pd_key, &request, |_| (), &mut backoff).await);
    }

    /// Allocates a commit timestamp, and checks that the transaction may commit at it.
    async fn validated_commit_ts(&self) -> Result<Timestamp> {
        let commit_ts = self.core.cluster.commit_timestamp().await?;
        self.owner.validate(self.range_locks.clone(), commit_ts).await?;
        self.core.check_safe_point(self.start_ts).await?;
        if let Some(reads) = &self.reads {
            reads.run(commit_ts).await?;
        }
        if let Some(gate) = &self.gate
            && commit_ts > gate.max_commit_ts()
            && !gate.allows_commit(commit_ts).await
        {
            return Err(Error::CommitTsRejected);
        }
        Ok(commit_ts)
    }

    /// Returns whether the transaction may commit only at a timestamp at which its ranges have been
    /// validated.
    fn validates_ranges(&self) -> bool {
        !self.range_locks.is_empty() || self.reads.is_some()
    }

    /// Commits the primary key and returns its commit timestamp, which is `commit_ts` unless a lock resolver
    /// committed it first or the store has chosen a later timestamp. Returns `None` if a reader has pushed
    /// `min_commit_ts`, so that a later timestamp must be validated.
    async fn commit_primary(&self, commit_ts: Timestamp, backoff: &mut Backoff) -> Result<Option<Timestamp>> {
        let mut request = self.commit_request(vec![self.primary.clone()], commit_ts);
        if !self.validates_ranges() {
            request.max_commit_version = self.gate.as_ref().map_or(u64::MAX, |gate| gate.max_commit_ts().0);
        }
        let pd_key = codec::encoded_bytes(&self.primary);
        let response = self.core.cluster.call(&pd_key, &request, |_| (), backoff).await?;
        match response.error {
            None => Ok(Some(Timestamp(response.commit_version))),
            Some(error) if error.commit_ts_expired.is_some() => Ok(None),
            Some(error) => Err(self.key_error(error)),
        }
    }

    /// Commits all keys except `committed_key` in the background. Readers that encounter the locks also
    /// resolve them.
    fn commit_in_background(mut self, commit_ts: Timestamp, committed_key: Option<Bytes>) {
        if let Some(spans) = &self.spans {
            self.commit_spans_in_background(spans, commit_ts);
            return;
        }
        // The stores already have the values.
        for item in &mut self.items {
            item.value = Bytes::new();
        }
        let is_pending = |i: &usize| committed_key.as_ref() != Some(&self.items[*i].key);
        let pending: Vec<usize> = self.locked_items().filter(is_pending).collect();
        if pending.is_empty() {
            return;
        }
        self.core.resolver.on_committed(self.start_ts, commit_ts);
        let follows_primary = |i: &usize| committed_key.is_none() && self.items[*i].is_shared();
        let (after_primary, with_primary): (Vec<usize>, Vec<usize>) =
            pending.into_iter().partition(follows_primary);
        tokio::spawn(async move {
            let commits = async {
                self.commit_keys(with_primary, commit_ts).await?;
                self.commit_keys(after_primary, commit_ts).await
            };
            if let Err(error) = commits.await {
                tracing::warn!(%error, start_ts = %self.start_ts, "locks of a committed transaction are left to readers");
            }
        });
    }

    async fn commit_keys(&self, mut pending: Vec<usize>, commit_ts: Timestamp) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        while !pending.is_empty() {
            let batches = self.unlock_batches(std::mem::take(&mut pending), &mut backoff).await?;
            let mut rest = &batches[..];
            while !rest.is_empty() {
                let (round, later) = rest.split_at(commit_round_len(rest));
                rest = later;
                for (items, sent, batch_backoff) in self.commit_batches(round, commit_ts, &backoff).await {
                    match sent? {
                        SendOutcome::Relocate => {
                            pending.extend_from_slice(items);
                            backoff = batch_backoff;
                        }
                        SendOutcome::Response(Some(error)) => return Err(self.key_error(error)),
                        SendOutcome::Response(None) => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// Commits batches concurrently, and returns the mutations, the outcome and the backoff of each.
    async fn commit_batches<'a>(
        &self,
        batches: &'a [Batch],
        commit_ts: Timestamp,
        backoff: &Backoff,
    ) -> Vec<(&'a [usize], Result<SendOutcome<Option<KeyError>>>, Backoff)> {
        // Where a lock is gone, a commit request fails unless it finds a commit record. A shared lock may leave no
        // record, so its batch is resolved instead.
        let (shared, exclusive): (Vec<&Batch>, Vec<&Batch>) =
            batches.iter().partition(|(_, items)| items.iter().any(|i| self.items[*i].is_shared()));
        let commit = |(region, items): &&'a Batch| (region, self.commit_request(self.keys(items), commit_ts));
        let resolve = |(region, items): &&'a Batch| {
            (region, resolve_request(self.start_ts.0, commit_ts.0, self.keys(items)))
        };
        let cluster = &self.core.cluster;
        let is_small = self.items.len() <= ASYNC_COMMIT_KEYS_MAX && !self.is_large();
        let (committed, resolved) = futures::future::join(
            cluster.send_all(exclusive.iter().map(commit).collect(), is_small, |_| (), backoff),
            cluster.send_all(shared.iter().map(resolve).collect(), false, |_| (), backoff),
        )
        .await;
        let mut outcomes = Vec::with_capacity(batches.len());
        for ((_, items), (sent, backoff)) in exclusive.into_iter().zip(committed) {
            outcomes.push((&items[..], sent.map(|sent| sent.map(|response| response.error)), backoff));
        }
        for ((_, items), (sent, backoff)) in shared.into_iter().zip(resolved) {
            outcomes.push((&items[..], sent.map(|sent| sent.map(|response| response.error)), backoff));
        }
        outcomes
    }

    fn commit_request(&self, keys: Vec<Bytes>, commit_ts: Timestamp) -> CommitRequest {
        CommitRequest {
            start_version: self.start_ts.0,
            keys,
            commit_version: commit_ts.0,
            primary_key: self.primary.clone(),
            use_async_commit: self.protocol.is_async(),
            may_defer: self.may_defer_commit,
            ..Default::default()
        }
    }

    fn locked_items(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.items.len()).filter(|i| self.items[*i].is_locked())
    }

    fn keys(&self, items: &[usize]) -> Vec<Bytes> {
        items.iter().map(|i| self.items[*i].key.clone()).collect()
    }
}

/// Chooses the primary key of a commit. It prefers `locked_primary`, to which the pessimistic locks already
/// refer.
fn primary_mutation<'a>(
    items: &'a [TxnMutation],
    locked_primary: Option<&Bytes>,
    protocol: CommitProtocol,
) -> &'a TxnMutation {
    let locked_items = || items.iter().filter(|item| item.is_locked());
    // A shared lock cannot record the outcome of an async commit, because another holder may commit at the
    // same timestamp.
    let may_be_primary = |item: &TxnMutation| !(protocol.is_async() && item.is_shared());
    if let Some(item) = locked_items().find(|item| may_be_primary(item) && locked_primary == Some(&item.key))
    {
        return item;
    }
    // The store looks up the records of the primary key. A dependent key would otherwise need no such lookup.
    let best = locked_items().min_by_key(|item| (item.is_shared(), item.is_dependent));
    best.or(items.first()).expect("a commit has a mutation")
}

/// Returns how full a store's disk may be for the store to accept a prewrite.
fn disk_full_opt(options: &TxnOptions) -> DiskFullOpt {
    if !options.allow_on_almost_full {
        DiskFullOpt::NotAllowedOnFull
    } else if options.spares_reserve {
        DiskFullOpt::AllowedAboveHalfReserve
    } else {
        DiskFullOpt::AllowedOnAlmostFull
    }
}

/// Returns the properties of a transaction that determine its protocol.
fn commit_inputs(txn: &TxnContext, state: &TxnState, items: &[TxnMutation], ranges: Ranges) -> CommitInputs {
    let size = if state.is_large() {
        Size::Large
    } else {
        Size::InMemory { keys: items.len(), key_bytes: items.iter().map(|item| item.key.len()).sum() }
    };
    let write_locks = match txn.mode() {
        TxnMode::Optimistic if txn.fails_on_locks() => WriteLocks::OptimisticNoWait,
        TxnMode::Optimistic => WriteLocks::Optimistic,
        TxnMode::Pessimistic if txn.is_deferring(state) => WriteLocks::Deferred,
        TxnMode::Pessimistic if state.locks.has_covered_writes => WriteLocks::Covered,
        TxnMode::Pessimistic => WriteLocks::Taken,
    };
    assert_eq!(
        state.locks.has_covered_writes,
        matches!(write_locks, WriteLocks::Covered),
        "only a transaction that locks its writes leaves some of them to range locks"
    );
    CommitInputs {
        size,
        ranges,
        write_locks,
        has_existence_checks: !items.iter().all(TxnMutation::is_locked),
        is_pipelined: txn.is_pipelined(),
        has_commit_bound: txn.sufficient_commit_bound(state).is_some(),
    }
}

/// Returns whether a range lock lies entirely in a region.
fn is_in_region(lock: &RangeLock, region: &Region) -> bool {
    let range = KeyRange::new(lock.start_key.clone(), lock.end_key.clone());
    region.txn_bounds().is_ok_and(|(start, end)| range.intersection(&start, &end) == range)
}

/// Returns how many leading batches are committed concurrently, which is at least one.
fn commit_round_len(batches: &[Batch]) -> usize {
    let mut keys = 0;
    let fits = |(_, items): &&Batch| {
        keys += items.len();
        keys <= PARALLEL_COMMIT_KEYS_MAX
    };
    batches.iter().take(PARALLEL_COMMITS).take_while(fits).count().max(1)
}

/// Returns the lock TTL, which grows with the square root of the size because larger transactions take longer
/// to commit. It is 3 seconds up to 256 KiB, 6 seconds for 1 MiB, and at most 20 seconds.
fn base_ttl_ms(size_bytes: usize) -> u64 {
    if size_bytes <= SMALL_TXN_BYTES {
        return TTL_MS_MIN;
    }
    let mib = size_bytes as f64 / f64::from(1 << 20);
    ((6000.0 * mib.sqrt()) as u64).clamp(TTL_MS_MIN, TTL_MS_MAX)
}

/// Ranks the errors of parallel prewrites; the highest is reported. A rejection beats an unavailable region,
/// and a conflict beats a duplicate key, which a retry may no longer find.
fn rank(error: &Error) -> u8 {
    match error {
        Error::AlreadyExists { .. } => 1,
        Error::WriteConflict { .. }
        | Error::Aborted { .. }
        | Error::LockLost { .. }
        | Error::EntryTooLarge { .. }
        | Error::KeyTooLarge { .. } => 2,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ttl_grows_with_size() {
        assert_eq!(base_ttl_ms(100), TTL_MS_MIN);
        assert_eq!(base_ttl_ms(1 << 20), 6000);
        assert_eq!(base_ttl_ms(1 << 30), TTL_MS_MAX);
    }
}
