//! The `KvPessimisticLock` command, including waiting for other transactions' locks.

use std::time::Duration;

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{
    Assertion, Context, KeyError, LockInfo, Mutation, Op, PessimisticLockKeyResult,
    PessimisticLockKeyResultType, PessimisticLockRequest, PessimisticLockResponse, PessimisticLockWakeUpMode,
};

use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, to_lock_info};
use crate::mvcc::txn::MvccTxn;
use crate::txn::actions::acquire_pessimistic_lock::{
    KeyLockRequest, KeyLockResult, LockProps, acquire_pessimistic_lock,
};
use crate::txn::actions::reader::CommandReader;
use crate::txn::error::{Error, Result};
use crate::txn::lock_manager::lock_wait::{WAIT_MS_MAX, WaitHandle, WaitRequest, WakeReason, WakeToken};
use crate::txn::scheduler::Scheduler;

/// A parsed lock request.
struct LockCommand {
    ctx: Context,
    props: LockProps,
    keys: Vec<KeyLockRequest>,
    /// False for a transaction's first lock.
    detect_deadlock: bool,
}

/// The outcome of one lock attempt.
enum Attempt {
    Locked(Vec<KeyLockResult>),
    /// The request is queued behind the given lock.
    Waiting(WaitHandle, LockInfo),
    /// The request does not wait; holds all conflicting locks.
    Blocked(Vec<KeyError>),
}

impl Scheduler {
    /// Locks all keys or none. A request that does not wait receives all conflicting locks.
    ///
    /// # Errors
    ///
    /// Fails with `KeyIsLocked` when the wait times out, `Deadlock`, `WriteConflict` or another lock error,
    /// or on a region error.
    pub async fn pessimistic_lock(&self, req: PessimisticLockRequest) -> Result<PessimisticLockResponse> {
        let deadline = wait_deadline(req.wait_timeout);
        let force = req.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
        let command = parse_request(req)?;
        self.check_safe_point(command.props.start_ts)?;
        if command.props.return_value || force {
            self.observe_ts(command.props.for_update_ts).await?;
        }
        let mut token: Option<WakeToken> = None;
        let mut position: Option<(usize, u64)> = None;
        loop {
            match self.try_lock(&command, deadline.is_some(), &mut position).await {
                Ok(Attempt::Locked(locked)) => {
                    for (key_request, result) in command.keys.iter().zip(&locked) {
                        if result.exists || !command.props.lock_only_if_exists {
                            self.lock_wait().on_lock_acquired(
                                &key_request.key,
                                command.props.start_ts,
                                key_request.shared,
                            );
                        }
                    }
                    match token {
                        // The next waiter may be able to share the lock.
                        Some(token) if command.keys.iter().any(|key_request| key_request.shared) => {
                            drop(token)
                        }
                        Some(token) => token.consume(),
                        None => {}
                    }
                    return Ok(build_response(&command.props, locked));
                }
                Ok(Attempt::Blocked(errors)) => {
                    return Ok(PessimisticLockResponse { errors, ..PessimisticLockResponse::default() });
                }
                Ok(Attempt::Waiting(mut handle, info)) => {
                    if let Some(token) = token.take() {
                        token.consume();
                    }
                    let deadline = deadline.unwrap_or_else(tokio::time::Instant::now);
                    match handle.wait(deadline).await {
                        Some(WakeReason::Released(woken)) => token = Some(woken),
                        Some(WakeReason::Deadlock(deadlock)) => return Err(Error::Deadlock(deadlock)),
                        None => {
                            let duration_to_last_update_ms = handle.holder_age_ms().max(1);
                            return Err(Error::locked(LockInfo { duration_to_last_update_ms, ..info }));
                        }
                    }
                }
                Err(e) => {
                    if let Some(token) = token {
                        match e {
                            Error::WriteConflict(_) => token.wake_next_delayed(),
                            _ => drop(token),
                        }
                    }
                    return Err(e);
                }
            }
        }
    }

    /// Returns an earlier exclusive waiter that a new shared request must queue behind to avoid starving it,
    /// together with the locks that it waits for.
    fn exclusive_ahead(
        &self,
        reader: &CommandReader,
        key: &Key,
        start_ts: Timestamp,
        ticket: Option<u64>,
    ) -> Result<Option<(LockInfo, Timestamp)>> {
        let ahead = self.lock_wait().exclusive_ahead(key, ticket).filter(|waiter| *waiter != start_ts);
        let Some(waiter) = ahead else { return Ok(None) };
        let locks: Vec<Lock> = reader.locks(key)?.into_iter().map(|found| found.lock).collect();
        let joins_shared_locks =
            locks.first().is_some_and(|lock| lock.shared) && locks.iter().all(|l| l.start_ts != start_ts);
        Ok(joins_shared_locks.then(|| (to_lock_info(&locks, key.raw()), waiter)))
    }

    /// Makes one attempt. On a conflicting lock, queues (if `may_wait`) before the latches are released.
    async fn try_lock(
        &self,
        command: &LockCommand,
        may_wait: bool,
        position: &mut Option<(usize, u64)>,
    ) -> Result<Attempt> {
        let LockCommand { ctx, props, keys, detect_deadlock } = command;
        let mut latched = self.start(ctx, keys.iter().map(|w| &w.key)).await?;
        let mut txn = MvccTxn::new();
        let mut locked = Vec::with_capacity(keys.len());
        let mut blocked = Vec::new();
        for (i, key_request) in keys.iter().enumerate() {
            let ticket = position.filter(|(index, _)| *index == i).map(|(_, ticket)| ticket);
            let ahead = if may_wait && key_request.shared {
                self.exclusive_ahead(&latched.reader, &key_request.key, props.start_ts, ticket)?
            } else {
                None
            };
            let (info, holders) = match ahead {
                Some((info, waiter)) => (info, vec![waiter]),
                None => match acquire_pessimistic_lock(&mut txn, &mut latched.reader, props, key_request) {
                    Ok(result) => {
                        locked.push(result);
                        continue;
                    }
                    Err(e) => match e.lock_info() {
                        Some(info) if may_wait => (info.clone(), holders(info)),
                        Some(_) => {
                            blocked.push(e.split()?);
                            continue;
                        }
                        None => return Err(e),
                    },
                },
            };
            let request = WaitRequest {
                key: &key_request.key,
                start_ts: props.start_ts,
                holders: &holders,
                shared: key_request.shared,
                ticket,
                detect_deadlock: *detect_deadlock,
            };
            let handle = self.lock_wait().enqueue(&request).map_err(|d| Error::Deadlock(Box::new(d)))?;
            *position = Some((i, handle.ticket()));
            return Ok(Attempt::Waiting(handle, info));
        }
        if !blocked.is_empty() {
            return Ok(Attempt::Blocked(blocked));
        }
        if !txn.is_empty() {
            self.finish(ctx, latched, txn, None).await?;
        }
        Ok(Attempt::Locked(locked))
    }
}

/// Returns the transactions that hold the given lock.
fn holders(info: &LockInfo) -> Vec<Timestamp> {
    if info.shared_lock_infos.is_empty() {
        return vec![Timestamp(info.lock_version)];
    }
    info.shared_lock_infos.iter().map(|shared| Timestamp(shared.lock_version)).collect()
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
    let is_lock = |m: &&Mutation| matches!(m.op(), Op::PessimisticLock | Op::SharedPessimisticLock);
    if let Some(m) = req.mutations.iter().find(|m| !is_lock(m)) {
        return Err(Error::InvalidRequest(format!("{:?} in a pessimistic lock request", m.op())));
    }
    Ok(LockCommand {
        keys: req.mutations.iter().map(key_lock_request).collect(),
        detect_deadlock: !req.is_first_lock,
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
