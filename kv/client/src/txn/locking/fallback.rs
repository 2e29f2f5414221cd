//! Key locks for stores without `LockRead`, such as TiKV.
//!
//! `PessimisticLock` locks all of its keys or none, and only if they are unchanged since its `for_update_ts`.
//! A new lock must succeed on newer data too. A request for a single key therefore uses `ForceLock`, which
//! also keeps its place in the queue, and a request for several keys is retried at a later timestamp. A held
//! lock is only ever requested at its original timestamp, so that it cannot be taken again on newer data
//! after the store has lost it.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::lock_read_request::{AbsentKey, OnConflict};
use rutile_proto::kvrpcpb::lock_read_response::Entry;
use rutile_proto::kvrpcpb::{
    KeyError, LockInfo, LockReadRequest, LockReadResponse, Mutation, Op, PessimisticLockRequest,
    PessimisticLockResponse, PessimisticLockWakeUpMode, ScanLockRequest,
};

use super::unrecorded::UnrecordedLocks;
use crate::backoff::Backoff;
use crate::batch;
use crate::error::{Error, Result, from_key_error};
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::Snapshot;
use crate::txn::context::TxnContext;
use crate::txn::lock_owner::{LockOwner, LockSet, PARALLEL_REQUESTS};
use crate::txn::state::{HeldLock, HeldLocks, LockPages};

/// Emulates a `LockRead` of keys that are either all new or all held with the same timestamp. Also returns
/// the properties that the new locks have in common.
pub(super) async fn lock_keys(
    txn: &TxnContext,
    owner: &LockOwner,
    unrecorded: &mut UnrecordedLocks<'_>,
    region: &Arc<Region>,
    request: LockReadRequest,
    backoff: &mut Backoff,
) -> Result<SendOutcome<(Box<LockReadResponse>, HeldLock)>> {
    let first = &request.keys[0];
    let only_existing = first.absent() == AbsentKey::Ignore;
    // Keys that are locked even if absent mostly belong to new rows, which have no values to return.
    let limit = if only_existing { owner.core.page_limit(&first.key) } else { usize::MAX };
    let keys = &request.keys[..request.keys.len().min(limit)];
    let held_at = txn.with_state(|state| state.locks.get(&keys[0].key).map(|lock| lock.locked_at));
    let mut template = HeldLock { forced: held_at.is_none() && keys.len() == 1, ..HeldLock::default() };
    let mut response = LockReadResponse { entries: vec![Entry::default(); keys.len()], ..Default::default() };
    let mut wanted: Vec<usize> = (0..keys.len()).collect();
    while !wanted.is_empty() {
        template.locked_at = held_at.unwrap_or_else(|| txn.for_update_ts());
        let lock_request = lock_request(&request, &wanted, &template, only_existing);
        let SendOutcome::Response(mut reply) = unrecorded.send(region, lock_request, backoff).await? else {
            return Ok(SendOutcome::Relocate);
        };
        if !reply.errors.is_empty() {
            match on_errors(txn, owner, std::mem::take(&mut reply.errors), held_at, template.locked_at).await
            {
                Ok(locks) => drop_locked_keys(&request, locks, &mut wanted, &mut response),
                Err(Failure::Refused(error)) => {
                    let response = LockReadResponse { error: Some(error), ..Default::default() };
                    return Ok(SendOutcome::Response((Box::new(response), template)));
                }
                Err(Failure::Other(error)) => return Err(error),
            }
            continue;
        }
        let entries = into_entries(*reply, wanted.len(), &mut template)?;
        if only_existing {
            owner.core.record_page(&first.key, entries.len(), entries.iter().map(|entry| entry.value.len()));
        }
        txn.observe_commit_ts(template.locked_at);
        if request.primary_lock.is_empty()
            && only_existing
            && !entries[0].exists
            && entries.iter().any(|e| e.exists)
        {
            // The locks refer to the first key, which was not locked. Start again at the first key that
            // exists.
            let locked = wanted.iter().zip(&entries).filter(|(_, entry)| entry.exists);
            let locked = locked.map(|(index, _)| keys[*index].key.clone()).collect();
            owner.release(LockSet { keys: locked, ranges: Vec::new() }).await?;
            wanted.drain(..entries.iter().take_while(|entry| !entry.exists).count());
            continue;
        }
        for (index, entry) in wanted.drain(..).zip(entries) {
            response.entries[index] = entry;
        }
    }
    if !response.skipped_locks.is_empty() {
        read_skipped_keys(owner, &request, &mut response.entries).await?;
    }
    Ok(SendOutcome::Response((Box::new(response), template)))
}

fn lock_request(
    request: &LockReadRequest,
    wanted: &[usize],
    template: &HeldLock,
    only_existing: bool,
) -> PessimisticLockRequest {
    let keys = wanted.iter().map(|index| &request.keys[*index]);
    let is_first_lock = request.primary_lock.is_empty();
    let primary = if is_first_lock { &request.keys[wanted[0]].key } else { &request.primary_lock };
    let mut lock_request = PessimisticLockRequest {
        mutations: keys.map(|key| mutation(&key.key)).collect(),
        primary_lock: primary.clone(),
        start_version: request.start_version,
        lock_ttl: request.lock_ttl,
        for_update_ts: template.locked_at.0,
        is_first_lock,
        wait_timeout: match request.on_conflict() {
            OnConflict::Wait => i64::try_from(request.wait_timeout_ms).unwrap_or(i64::MAX),
            OnConflict::Stop | OnConflict::Skip => -1,
        },
        return_values: !request.key_only || only_existing,
        check_existence: true,
        lock_only_if_exists: only_existing,
        min_commit_ts: template.locked_at.0 + 1,
        ..Default::default()
    };
    if template.forced {
        lock_request.set_wake_up_mode(PessimisticLockWakeUpMode::WakeUpModeForceLock);
    }
    lock_request
}

fn mutation(key: &Bytes) -> Mutation {
    Mutation { op: Op::PessimisticLock.into(), key: key.clone(), ..Default::default() }
}

/// The reason why a request is not retried.
enum Failure {
    /// The store has refused it, and locked nothing.
    Refused(Box<KeyError>),
    Other(Error),
}

/// Prepares the retry of a request that was sent at `requested_at`, and returns the locks that it met.
async fn on_errors(
    txn: &TxnContext,
    owner: &LockOwner,
    errors: Vec<KeyError>,
    held_at: Option<Timestamp>,
    requested_at: Timestamp,
) -> Result<Vec<LockInfo>, Failure> {
    let mut locks = Vec::new();
    for error in errors {
        match (error.locked, error.conflict) {
            (Some(lock), _) => locks.push(lock),
            (None, Some(conflict)) if held_at.is_some() => {
                return Err(Failure::Other(Error::LockLost { key: conflict.key }));
            }
            (None, Some(conflict)) => {
                // A parallel request may have refreshed the timestamp already.
                let commit_ts = Timestamp(conflict.conflict_commit_ts);
                if txn.for_update_ts() <= requested_at.max(commit_ts) {
                    let now = owner.core.cluster.timestamp().await.map_err(Failure::Other)?;
                    txn.advance_for_update_ts(now.max(commit_ts));
                }
                txn.observe_commit_ts(commit_ts);
            }
            (None, None) => {
                return Err(Failure::Refused(Box::new(KeyError { locked: None, conflict: None, ..error })));
            }
        }
    }
    Ok(locks)
}

/// Removes the keys of `locks` from `wanted`: either skips them, or ends the response before the first.
fn drop_locked_keys(
    request: &LockReadRequest,
    mut locks: Vec<LockInfo>,
    wanted: &mut Vec<usize>,
    response: &mut LockReadResponse,
) {
    let locked: HashSet<Bytes> = locks.iter().map(|lock| lock.key.clone()).collect();
    let is_locked = |index: usize| locked.contains(&request.keys[index].key);
    if request.on_conflict() == OnConflict::Skip {
        for index in wanted.extract_if(.., |index| is_locked(*index)) {
            response.entries[index].skipped = true;
        }
        response.skipped_locks.append(&mut locks);
    } else if let Some(first) = wanted.iter().copied().find(|index| is_locked(*index)) {
        wanted.retain(|index| *index < first);
        response.entries.truncate(first);
        response.blocked_by =
            locks.into_iter().find(|lock| lock.key == request.keys[first].key).map(Box::new);
    }
}

/// Converts a successful response. If the lock was forced over a newer version, `template` gets the timestamp
/// of that version.
fn into_entries(
    response: PessimisticLockResponse,
    count: usize,
    template: &mut HeldLock,
) -> Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(count);
    if template.forced {
        for result in response.results {
            template.locked_at = template.locked_at.max(Timestamp(result.locked_with_conflict_ts));
            entries.push(Entry { value: result.value, exists: result.existence, ..Entry::default() });
        }
    } else {
        let mut values = response.values.into_iter();
        for not_found in response.not_founds {
            entries.push(Entry {
                value: values.next().unwrap_or_default(),
                exists: !not_found,
                ..Entry::default()
            });
        }
    }
    if entries.len() != count {
        return Err(Error::Protocol("wrong number of values for locked keys".to_owned()));
    }
    Ok(entries)
}

/// Fills in the committed values of skipped keys.
async fn read_skipped_keys(
    owner: &LockOwner,
    request: &LockReadRequest,
    entries: &mut [Entry],
) -> Result<()> {
    let skipped = request.keys.iter().zip(&*entries).filter(|(_, entry)| entry.skipped);
    let keys: Vec<Bytes> = skipped.map(|(key, _)| key.key.clone()).collect();
    let snapshot = Snapshot::new(Arc::clone(&owner.core), owner.core.cluster.timestamp().await?);
    let mut values = snapshot.batch_get(keys).await?;
    for (key, entry) in request.keys.iter().zip(entries) {
        if let Some(value) = values.remove(&key.key) {
            entry.exists = true;
            entry.value = value;
        }
    }
    Ok(())
}

/// Returns the keys that other transactions have locked, among the first `limit` locks in the first region of
/// `range`. They include the keys of uncommitted inserts, which no snapshot shows. Only the transactions that
/// began at or before `began_by` count. It must be a timestamp from PD.
pub(super) async fn keys_locked_by_others(
    owner: &LockOwner,
    range: &KeyRange,
    began_by: Timestamp,
    limit: usize,
) -> Result<Vec<Bytes>> {
    let cluster = &owner.core.cluster;
    let mut backoff = Backoff::new(Backoff::READ_MS);
    loop {
        let region = cluster.locate(&codec::encoded_bytes(&range.start), &mut backoff).await?;
        let KeyRange { start: start_key, end: end_key } = region.clip(range)?;
        let request = ScanLockRequest {
            max_version: began_by.0,
            start_key,
            end_key,
            limit: limit as u32,
            ..Default::default()
        };
        if let SendOutcome::Response(response) = cluster.send(&region, request, |_| (), &mut backoff).await? {
            let locks = response.locks.into_iter().chain(response.error.and_then(|error| error.locked));
            return Ok(locks
                .filter(|lock| lock.lock_version != owner.start_ts.0)
                .map(|lock| lock.key)
                .collect());
        }
    }
}

/// Checks that no key has changed since it was locked, by requesting each lock again at its original
/// timestamp.
pub(super) async fn validate_keys(owner: &LockOwner, held: &HeldLocks) -> Result<()> {
    let primary = held.primary().cloned().unwrap_or_default();
    let mut pages = LockPages::new(Bytes::new());
    while let Some(page) = pages.next(held.keys())? {
        validate_page(owner, &primary, page).await?;
    }
    Ok(())
}

async fn validate_page(owner: &LockOwner, primary: &Bytes, page: Vec<(Bytes, HeldLock)>) -> Result<()> {
    let cluster = &owner.core.cluster;
    let mut backoff = Backoff::new(Backoff::WRITE_MS);
    let mut pending: Vec<(Timestamp, Mutation)> =
        page.into_iter().map(|(key, lock)| (lock.locked_at, mutation(&key))).collect();
    while !pending.is_empty() {
        let pd_key = |item: &(Timestamp, Mutation), out: &mut Vec<u8>| codec::encode_bytes(out, &item.1.key);
        let groups = cluster.group_by_region(std::mem::take(&mut pending), pd_key, &mut backoff).await?;
        let mut requests = Vec::new();
        for (region, items) in batch::split(groups, |item| batch::entry_bytes(&item.1.key, primary.len())) {
            let mut by_timestamp: BTreeMap<Timestamp, Vec<Mutation>> = BTreeMap::new();
            for (locked_at, mutation) in items {
                by_timestamp.entry(locked_at).or_default().push(mutation);
            }
            for (locked_at, mutations) in by_timestamp {
                let request = PessimisticLockRequest {
                    mutations,
                    primary_lock: primary.clone(),
                    start_version: owner.start_ts.0,
                    lock_ttl: owner.lock_ttl_ms(),
                    for_update_ts: locked_at.0,
                    wait_timeout: -1,
                    ..Default::default()
                };
                requests.push((Arc::clone(&region), request));
            }
        }
        for requests in requests.chunks(PARALLEL_REQUESTS) {
            let calls = requests.iter().map(|(region, request)| {
                let mut backoff = backoff.clone();
                async move {
                    (cluster.send(region, request.clone(), |_| (), &mut backoff).await, request, backoff)
                }
            });
            for (sent, request, batch_backoff) in futures::future::join_all(calls).await {
                let SendOutcome::Response(response) = sent? else {
                    let locked_at = Timestamp(request.for_update_ts);
                    pending.extend(request.mutations.iter().map(|mutation| (locked_at, mutation.clone())));
                    backoff = batch_backoff;
                    continue;
                };
                if let Some(error) = response.errors.into_iter().next() {
                    if let Some(conflict) = &error.conflict {
                        return Err(Error::LockLost { key: conflict.key.clone() });
                    }
                    if let Some(lock) = &error.locked {
                        return Err(Error::LockLost { key: lock.key.clone() });
                    }
                    return Err(from_key_error(owner.start_ts, error));
                }
            }
        }
    }
    Ok(())
}
