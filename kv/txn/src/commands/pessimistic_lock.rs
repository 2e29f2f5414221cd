//! The `KvPessimisticLock` command, including waiting for other transactions' locks.

use std::time::Duration;

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{
    Assertion, Context, KeyError, LockInfo, Mutation, Op, PessimisticLockKeyResult,
    PessimisticLockKeyResultType, PessimisticLockRequest, PessimisticLockResponse, PessimisticLockWakeUpMode,
};

use crate::actions::acquire_pessimistic_lock::{
    KeyLockRequest, KeyLockResult, LockProps, acquire_pessimistic_lock,
};
use crate::error::{Error, Result};
use crate::lock_manager::lock_wait::{WAIT_MS_MAX, WaitHandle, WaitRequest};
use crate::lock_manager::mode::LockMode;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::scheduler::Scheduler;
use crate::scheduler::locking::enqueue;

/// Time for which a woken request that fails with a write conflict keeps its place for the client's retry.
const RETRY_PARK_DURATION: Duration = Duration::from_millis(5);

/// A parsed lock request.
struct LockCommand {
    ctx: Context,
    props: LockProps,
    keys: Vec<KeyLockRequest>,
}

/// The outcome of one lock attempt.
enum Attempt {
    Locked(Vec<KeyLockResult>),
    /// The request is queued behind the given lock.
    Waiting(Box<LockInfo>),
    /// The request does not wait; holds all conflicting locks.
    Blocked(Vec<KeyError>),
}

/// Locks all keys or none. A request that does not wait receives all conflicting locks.
///
/// # Errors
///
/// Fails with `KeyIsLocked` when the wait times out, `Deadlock`, `WriteConflict` or another lock error,
/// or on a region error.
pub fn pessimistic_lock(
    scheduler: &Scheduler,
    req: PessimisticLockRequest,
) -> BoxFuture<'_, Result<PessimisticLockResponse>> {
    boxed(|| async move {
        let deadline = wait_deadline(req.wait_timeout);
        let force = req.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
        let command = parse_request(req)?;
        scheduler.timestamps().check_safe_point(command.props.start_ts)?;
        if command.props.return_value || force {
            scheduler.timestamps().observe_ts(command.props.for_update_ts).await?;
        }
        let wants = |key: &bytes::Bytes| command.keys.iter().any(|request| request.key.raw() == key);
        let mut place = scheduler.lock_wait().resume(command.props.start_ts, 0, wants);
        loop {
            let info = match try_lock(scheduler, &command, deadline.is_some(), &mut place).await {
                Ok(Attempt::Locked(locked)) => return Ok(build_response(&command.props, locked)),
                Ok(Attempt::Blocked(errors)) => {
                    return Ok(PessimisticLockResponse { errors, ..PessimisticLockResponse::default() });
                }
                Ok(Attempt::Waiting(info)) => info,
                Err(error) => {
                    if let (Error::WriteConflict(_), Some(place)) = (&error, place)
                        && scheduler.lock_wait().waiter_count() > 1
                    {
                        place.park(RETRY_PARK_DURATION, false);
                    }
                    return Err(error);
                }
            };
            let (handle, deadline) = place.as_ref().zip(deadline).expect("a waiting request is queued");
            if !handle.wait(deadline).await.map_err(Error::Deadlock)? {
                let duration_to_last_update_ms = handle.holder_age_ms().max(1);
                return Err(Error::locked(LockInfo { duration_to_last_update_ms, ..*info }));
            }
        }
    })
}

/// Makes one attempt. On a conflict, queues (if `may_wait`) before the latches are released.
async fn try_lock(
    scheduler: &Scheduler,
    command: &LockCommand,
    may_wait: bool,
    place: &mut Option<WaitHandle>,
) -> Result<Attempt> {
    let LockCommand { ctx, props, keys } = command;
    let mut latched = scheduler.start(ctx, keys.iter().map(|w| &w.key)).await?;
    let mut txn = MvccTxn::new();
    let mut locked = Vec::with_capacity(keys.len());
    let mut blocked = Vec::new();
    for request in keys {
        let error =
            match acquire_pessimistic_lock(&mut txn, &mut latched.reader, props, request, place.as_ref()) {
                Ok(result) => {
                    locked.push(result);
                    continue;
                }
                Err(error) => error,
            };
        match error.lock_info() {
            Some(info) if may_wait => {
                let start_ts = props.start_ts;
                let mode = LockMode::key(request.shared);
                let wait = WaitRequest {
                    start_ts,
                    mode,
                    primary: props.primary.clone(),
                    ttl: props.ttl,
                    range_lock_id: 0,
                    is_scan: false,
                    weight: 0,
                };
                enqueue(scheduler.lock_wait(), &mut latched.reader, &request.key, wait, place)?;
                return Ok(Attempt::Waiting(Box::new(info.clone())));
            }
            Some(_) => blocked.push(error.split()?),
            None => return Err(error),
        }
    }
    if !blocked.is_empty() {
        return Ok(Attempt::Blocked(blocked));
    }
    scheduler.finish(ctx, latched, txn, None).await?;
    Ok(Attempt::Locked(locked))
}

/// Returns the deadline for a request's wait timeout, or `None` if it must not wait.
fn wait_deadline(wait_timeout_ms: i64) -> Option<tokio::time::Instant> {
    let ms = match wait_timeout_ms {
        ..0 => return None,
        0 => WAIT_MS_MAX,
        ms => (ms as u64).min(WAIT_MS_MAX),
    };
    Some(tokio::time::Instant::now() + Duration::from_millis(ms))
}

fn key_lock_request(mutation: &Mutation) -> KeyLockRequest {
    KeyLockRequest {
        key: Key::from_raw(&mutation.key),
        must_not_exist: mutation.assertion() == Assertion::NotExist,
        shared: mutation.op() == Op::SharedPessimisticLock,
    }
}

fn parse_request(req: PessimisticLockRequest) -> Result<LockCommand> {
    let force = req.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
    if force && req.mutations.len() > 1 {
        return Err(Error::InvalidRequest("force lock requires exactly one key".into()));
    }
    // A later prewrite would derive its commit timestamp from the lock.
    if req.for_update_ts == Timestamp::MAX.0 {
        return Err(Error::InvalidRequest("no commit timestamp can follow the largest timestamp".into()));
    }
    let is_lock = |m: &&Mutation| matches!(m.op(), Op::PessimisticLock | Op::SharedPessimisticLock);
    if let Some(m) = req.mutations.iter().find(|m| !is_lock(m)) {
        return Err(Error::InvalidRequest(format!("{:?} in a pessimistic lock request", m.op())));
    }
    Ok(LockCommand {
        keys: req.mutations.iter().map(key_lock_request).collect(),
        props: LockProps {
            start_ts: Timestamp(req.start_version),
            primary: req.primary_lock,
            ttl: req.lock_ttl,
            for_update_ts: Timestamp(req.for_update_ts),
            min_commit_ts: Timestamp(req.min_commit_ts),
            return_value: req.return_values,
            check_existence: req.check_existence,
            lock_only_if_exists: req.lock_only_if_exists,
            force,
        },
        ctx: req.context.unwrap_or_default(),
    })
}

fn build_response(props: &LockProps, locked: Vec<KeyLockResult>) -> PessimisticLockResponse {
    let mut response = PessimisticLockResponse::default();
    if props.force {
        response.results = locked.into_iter().map(key_result).collect();
        return response;
    }
    if props.return_value || props.check_existence {
        response.not_founds = locked.iter().map(|l| !l.exists).collect();
    }
    if props.return_value {
        response.values = locked.into_iter().map(|l| l.value.unwrap_or_default()).collect();
    }
    response
}

fn key_result(locked: KeyLockResult) -> PessimisticLockKeyResult {
    let kind = match locked.conflict_ts {
        Some(_) => PessimisticLockKeyResultType::LockResultLockedWithConflict,
        None => PessimisticLockKeyResultType::LockResultNormal,
    };
    PessimisticLockKeyResult {
        r#type: kind as i32,
        value: locked.value.unwrap_or_default(),
        existence: locked.exists,
        locked_with_conflict_ts: locked.conflict_ts.map_or(0, |ts| ts.0),
        ..PessimisticLockKeyResult::default()
    }
}
