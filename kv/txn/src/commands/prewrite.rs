//! The `KvPrewrite` command: the first phase of two-phase commit, async commit, and one-phase commit.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_kv_engine::{in_unit_tests, test_assert};
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::{Context, KeyError, PrewriteRequest, PrewriteResponse};

use crate::actions;
use crate::actions::prewrite::{
    CommitKind, Mutation, OnePhaseLock, PrewriteOutput, PrewriteProps, commit_one_phase,
};
use crate::actions::reader::CommandReader;
use crate::actions::rollback::{MissingLock, recorded_status};
use crate::actions::validate_locks::validate_pending_versions;
use crate::cache_fill::MissKind;
use crate::error::{Error, Result};
use crate::lock_manager::concurrency::InFlightLocks;
use crate::lock_manager::span::{KeySpan, successor};
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::scheduler::locking::RangeLocks;
use crate::scheduler::pipeline::commit_records;
use crate::scheduler::{LatchedCommand, Scheduler};

/// Maximum number of keys in a pipelined commit, and in a prewrite whose cache misses lead to fills.
const SMALL_TXN_KEYS_MAX: usize = 16;

/// Returns the number of keys from which a request handles them as a span.
fn span_keys_min() -> usize {
    if in_unit_tests!() { 2 } else { 32 }
}

/// The outcome of a whole prewrite request.
enum PrewriteOutcome {
    /// All keys are prewritten, or committed by 1PC. Holds the largest `min_commit_ts`.
    Prewritten(MvccTxn, InFlightLocks, Timestamp),
    /// The request is a retry of a transaction that has already committed.
    Committed(Timestamp),
    /// Other transactions hold conflicting locks.
    Locked(Vec<KeyError>),
    /// Neither async commit nor 1PC is possible.
    FallBack,
}

/// Locks the keys with their new values, or commits them directly with 1PC.
///
/// # Errors
///
/// Fails with `WriteConflict`, `AlreadyExists`, `AssertionFailed`, `PessimisticLockNotFound`, `LockLost`
/// or `BelowSafePoint`, or on a region error. Conflicting locks are returned in the response.
pub fn prewrite(scheduler: &Scheduler, mut req: PrewriteRequest) -> BoxFuture<'_, Result<PrewriteResponse>> {
    boxed(|| async move {
        let ctx = req.context.take().unwrap_or_default();
        let use_async_commit = req.use_async_commit;
        let (ranges, other_ranges) =
            scheduler.range_locks().split_range_locks(&ctx, Timestamp(req.start_version), &req.range_locks);
        let is_small = req.mutations.len() <= SMALL_TXN_KEYS_MAX;
        let mut is_pipelined = req.pipelined && req.try_one_pc && req.range_locks.is_empty() && is_small;
        is_pipelined &= !scheduler.raft().is_throttled();
        let (mut props, mutations) = parse_request(&ctx, req)?;
        // The record of a shared lock need not be the newest of its key.
        is_pipelined &= !mutations.iter().any(Mutation::is_shared);
        if mutations.iter().any(|m| m.checks_absence()) {
            scheduler.timestamps().observe_ts(props.start_ts).await?;
        }
        scheduler.timestamps().check_safe_point(props.start_ts)?;
        if ranges.hull.is_some() || other_ranges.hull.is_some() {
            // Whatever is written into the ranges after their validation must not commit earlier.
            scheduler.timestamps().observe_ts(props.min_commit_ts.prev().max(props.for_update_ts)).await?;
        }
        let locked_span = locked_span(scheduler, &ctx, props.start_ts, &mutations).filter(|_| !is_pipelined);
        let (mut latched, outcome, records) = loop {
            let keys = mutations.iter().map(|m| &m.key);
            let mut latched = if is_pipelined {
                scheduler.start_pipelined(&ctx, keys, true).await?
            } else {
                scheduler.start_with_range_locks(&ctx, keys, locked_span.clone(), &ranges).await?
            };
            if let Some(span) = &locked_span {
                latched.reader.find_contended_keys(props.start_ts, span)?;
            }
            if props.kind != CommitKind::TwoPhase {
                scheduler.timestamps().sync_max_ts(latched.snapshot()).await?;
            }
            let outcome =
                try_prewrite(scheduler, &mut latched, &mut props, &mutations, (&ranges, &other_ranges));
            latched.reader.memory().check_current()?;
            let records = match &outcome {
                Ok(PrewriteOutcome::Prewritten(txn, ..))
                    if is_pipelined
                        && props.kind == CommitKind::OnePhase
                        && !latched.reader.has_decided() =>
                {
                    commit_records(txn)
                }
                _ => None,
            };
            if records.is_none() && latched.reader.has_pending() {
                // Any other outcome must be based on durable versions.
                is_pipelined = false;
                continue;
            }
            break (latched, outcome?, records);
        };
        if is_small {
            // A cached gap tells later inserts that their keys are absent.
            scheduler.cache_filler().on_misses(&ctx, latched.reader.take_cache_misses(), MissKind::Write);
        }
        let mut response = PrewriteResponse::default();
        match outcome {
            PrewriteOutcome::Prewritten(txn, in_flight, min_commit_ts) => {
                test_assert!(
                    in_flight.is_empty()
                        || !scheduler.resolver().has_resolved(latched.snapshot(), min_commit_ts),
                    "transaction {} may commit at the resolved timestamp {min_commit_ts}",
                    props.start_ts
                );
                if props.kind == CommitKind::OnePhase {
                    latched.release_on_finish(ranges);
                }
                match records {
                    Some(records) => {
                        Box::pin(scheduler.finish_pipelined(&ctx, latched, (txn, records), in_flight)).await?
                    }
                    None => scheduler.finish(&ctx, latched, txn, Some(in_flight)).await?,
                }
                if props.kind == CommitKind::OnePhase {
                    response.one_pc_commit_ts = min_commit_ts.0;
                }
                if props.kind == CommitKind::Async || (props.kind == CommitKind::OnePhase && use_async_commit)
                {
                    response.min_commit_ts = min_commit_ts.0;
                }
            }
            PrewriteOutcome::Committed(commit_ts) => {
                response.min_commit_ts = commit_ts.0;
                if props.kind == CommitKind::OnePhase {
                    response.one_pc_commit_ts = commit_ts.0;
                    scheduler.range_locks().release_ranges(latched.reader.memory(), &ranges);
                }
            }
            PrewriteOutcome::Locked(errors) => response.errors = errors,
            PrewriteOutcome::FallBack => {
                return Err(Error::InvalidRequest("a two-phase prewrite cannot fall back".into()));
            }
        }
        Ok(response)
    })
}

/// Returns the raw span of the last keys of a sorted request, if there are many and the transaction has locked
/// that whole span exclusively, as a statement that changes a range of rows has. Rows sort after the entries
/// of their indexes.
///
/// The request latches and examines this span as a whole instead of key by key. That would be correct for any
/// span, but only here does it delay no other writer.
fn locked_span(
    scheduler: &Scheduler,
    ctx: &Context,
    start_ts: Timestamp,
    mutations: &[Mutation],
) -> Option<KeySpan> {
    let last = &mutations.last().filter(|_| mutations.len() >= span_keys_min())?.key;
    let start = scheduler.memory_locks().exclusive_range_start(ctx.region_id(), start_ts, last.encoded())?;
    let locked = &mutations[mutations.partition_point(|mutation| *mutation.key.encoded() < start[..])..];
    if locked.len() < span_keys_min() {
        return None;
    }
    KeySpan::new(locked[0].key.raw(), &successor(last.raw()))
}

/// Prewrites all keys, falling back to two-phase commit if necessary, and validates the range locks of a
/// one-phase commit. The locks in other regions can be validated only if this store still holds them.
fn try_prewrite(
    scheduler: &Scheduler,
    latched: &mut LatchedCommand,
    props: &mut PrewriteProps,
    mutations: &[Mutation],
    (ranges, other_ranges): (&RangeLocks, &RangeLocks),
) -> Result<PrewriteOutcome> {
    let mut outcome = prewrite_all(scheduler, &mut latched.reader, props, mutations)?;
    // The commit timestamp is already chosen, so a lock that expires after these checks has done its job.
    if props.kind == CommitKind::OnePhase
        && matches!(outcome, PrewriteOutcome::Prewritten(..))
        && !scheduler.range_locks().holds_range_locks(other_ranges)
    {
        outcome = PrewriteOutcome::FallBack;
    }
    if matches!(outcome, PrewriteOutcome::FallBack) {
        props.kind = CommitKind::TwoPhase;
        outcome = prewrite_all(scheduler, &mut latched.reader, props, mutations)?;
    }
    if let (Some(hull), PrewriteOutcome::Prewritten(..)) = (&ranges.hull, &outcome)
        && props.kind == CommitKind::OnePhase
    {
        latched.check_range(hull)?;
        ranges.validate(latched)?;
    }
    Ok(outcome)
}

fn prewrite_all(
    scheduler: &Scheduler,
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutations: &[Mutation],
) -> Result<PrewriteOutcome> {
    let mut txn = MvccTxn::with_capacity(mutations.len());
    let mut in_flight = scheduler.concurrency().in_flight();
    if let [first, .., last] = mutations
        && mutations.len() >= span_keys_min()
        && props.kind != CommitKind::TwoPhase
    {
        in_flight.begin_batch(&first.key, &last.key, mutations.len());
    }
    let mut one_phase: Vec<OnePhaseLock<'_>> =
        Vec::with_capacity(if props.kind == CommitKind::OnePhase { mutations.len() } else { 0 });
    let mut min_commit_ts = Timestamp::ZERO;
    let mut locked = Vec::new();
    let mut duplicate = None;
    // Handle shared locks last, because a batch without the primary key learns of its commit only from the
    // others.
    let exclusive = mutations.iter().filter(|m| !m.is_shared());
    for mutation in exclusive.chain(mutations.iter().filter(|m| m.is_shared())) {
        let mut out = PrewriteOutput { txn: &mut txn, in_flight: &mut in_flight, one_phase: &mut one_phase };
        let error = match actions::prewrite::prewrite(&mut out, reader, props, mutation) {
            Ok(ts) => {
                min_commit_ts = min_commit_ts.max(ts);
                continue;
            }
            Err(error) => error,
        };
        if may_be_committed(&error)
            && let Some(commit_ts) = recorded_commit(reader, props, mutations, mutation)?
        {
            return Ok(PrewriteOutcome::Committed(commit_ts));
        }
        match error {
            e if e.lock_info().is_some() => locked.push(e.split()?),
            Error::CommitTsTooLarge { .. } if props.kind != CommitKind::TwoPhase => {
                return Ok(PrewriteOutcome::FallBack);
            }
            // Locks take precedence, because their owners may yet change which key is the duplicate.
            e @ Error::AlreadyExists { .. } => duplicate = duplicate.or(Some(e)),
            e => return Err(e),
        }
    }
    let is_latched = |key: &Key| mutations.iter().any(|mutation| mutation.key == *key);
    validate_pending_versions(reader, &props.pending_versions, props.start_ts, is_latched)?;
    if !locked.is_empty() {
        return Ok(PrewriteOutcome::Locked(locked));
    }
    if let Some(error) = duplicate {
        return Err(error);
    }
    if props.kind == CommitKind::OnePhase {
        // Without any lock there is nothing to order, so any timestamp above `start_ts` is valid.
        min_commit_ts = min_commit_ts.max(props.start_ts.next());
        if !commit_one_phase(&mut txn, reader, one_phase, min_commit_ts)? {
            return Ok(PrewriteOutcome::FallBack);
        }
    }
    // Recovery derives the commit timestamp from the locks, so a retry must not report more than they hold.
    if props.kind == CommitKind::Async && min_commit_ts.is_zero() {
        // Existence checks leave no lock, but returning zero would signal a fallback to two-phase commit.
        min_commit_ts = props.start_ts.next();
    }
    Ok(PrewriteOutcome::Prewritten(txn, in_flight, min_commit_ts))
}

/// Returns the commit timestamp if the transaction has committed the key of the `failed` mutation. Later
/// holders replace the record of a shared lock, so the primary key answers for it if the request has that.
fn recorded_commit(
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutations: &[Mutation],
    failed: &Mutation,
) -> Result<Option<Timestamp>> {
    let is_primary = |mutation: &&Mutation| props.primary == mutation.key.raw();
    let primary = if failed.is_shared() { mutations.iter().find(is_primary) } else { None };
    Ok(match recorded_status(reader, &primary.unwrap_or(failed).key, props.start_ts)? {
        Ok(MissingLock::Committed(commit_ts)) => Some(commit_ts),
        _ => None,
    })
}

/// Returns whether a retry of an already committed transaction could cause this error.
fn may_be_committed(error: &Error) -> bool {
    match error {
        Error::WriteConflict(c) => c.conflict_commit_ts > c.start_ts,
        Error::PessimisticLockNotFound { .. } | Error::LockLost { .. } | Error::CommitTsTooLarge { .. } => {
            true
        }
        e => e.lock_info().is_some(),
    }
}

fn parse_request(ctx: &Context, mut req: PrewriteRequest) -> Result<(PrewriteProps, Vec<Mutation>)> {
    let kind = match (req.try_one_pc, req.use_async_commit) {
        (true, _) => CommitKind::OnePhase,
        (false, _) if !req.range_locks.is_empty() => {
            return Err(Error::InvalidRequest("range locks in a prewrite without one-phase commit".into()));
        }
        (false, true) => CommitKind::Async,
        (false, false) => CommitKind::TwoPhase,
    };
    if kind != CommitKind::TwoPhase && req.start_version.max(req.for_update_ts) == Timestamp::MAX.0 {
        return Err(Error::InvalidRequest("no commit timestamp can follow the largest timestamp".into()));
    }
    let action = |i: usize| -> Result<PessimisticAction> {
        let action = req.pessimistic_actions.get(i).copied().unwrap_or_default();
        PessimisticAction::try_from(action).map_err(|e| Error::InvalidRequest(e.to_string()))
    };
    let mut mutations = Vec::with_capacity(req.mutations.len());
    for (i, m) in std::mem::take(&mut req.mutations).into_iter().enumerate() {
        let read = req.read_versions.iter().find(|read| read.key == m.key);
        mutations.push(Mutation {
            key: Key::from_raw(&m.key),
            op: m.op(),
            assertion: m.assertion(),
            value: m.value,
            action: action(i)?,
            expected_for_update_ts: None,
            grant: GrantId(req.grants.get(i).copied().unwrap_or_default()),
            is_dependent: req.dependent.get(i) == Some(&true),
            read_version: read.map(|read| Timestamp(read.commit_version)),
        });
    }
    for constraint in &req.for_update_ts_constraints {
        let mutation = mutations
            .get_mut(constraint.index as usize)
            .ok_or_else(|| Error::InvalidRequest("for_update_ts_constraints index out of range".into()))?;
        mutation.expected_for_update_ts = Some(Timestamp(constraint.expected_for_update_ts));
    }
    // A committed shared lock may leave no record of its own, so the primary key must have one by then.
    let needs_two_phases =
        |m: &Mutation| m.is_shared() && (!req.commits_shared_locks_last || req.primary_lock == m.key.raw());
    let kind = match kind {
        CommitKind::Async if mutations.iter().any(needs_two_phases) => CommitKind::TwoPhase,
        kind => kind,
    };
    let props = PrewriteProps {
        start_ts: Timestamp(req.start_version),
        ttl: req.lock_ttl,
        lease: ctx.lease_id(),
        txn_size: req.txn_size,
        for_update_ts: Timestamp(req.for_update_ts),
        min_commit_ts: Timestamp(req.min_commit_ts),
        max_commit_ts: Timestamp(req.max_commit_ts),
        kind,
        skip_constraint_check: req.skip_constraint_check,
        assertion_level: req.assertion_level(),
        is_retry: ctx.is_retry_request,
        pending_versions: req.pending_versions,
        primary: req.primary_lock,
        secondaries: req.secondaries,
    };
    Ok((props, mutations))
}
