//! Prewrites one key: checks for conflicts, then writes a lock with the value.

use bytes::Bytes;
use rutile_proto::ids::{GrantId, LeaseId, Timestamp};
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::write_conflict::Reason;
use rutile_proto::kvrpcpb::{Assertion, AssertionLevel, LockInfo, Op, PendingVersion};

use super::commit::put_commit_record;
use super::conflict::Claim;
use super::reader::{CommandReader, FoundLock};
use super::rollback::{MissingLock, own_status};
use super::validate_locks::is_granted;
use super::{check_not_exists, is_rollback_of, own_lock_and_conflict};
use crate::error::{Error, Result, WriteConflictInfo};
use crate::lock_manager::concurrency::InFlightLocks;
use crate::lock_manager::mode::LockMode;
use crate::mvcc::inline_value;
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, LockType};
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::{Write, WriteType};

/// The commit protocol of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitKind {
    TwoPhase,
    /// Committed once every key is prewritten.
    Async,
    /// Committed by the prewrite request itself (1PC).
    OnePhase,
}

/// Parameters shared by all mutations of a prewrite.
#[derive(Debug, Clone)]
pub struct PrewriteProps {
    pub start_ts: Timestamp,
    pub primary: Bytes,
    pub ttl: u64,
    pub lease: LeaseId,
    pub txn_size: u64,
    /// Zero for an optimistic transaction.
    pub for_update_ts: Timestamp,
    pub min_commit_ts: Timestamp,
    /// Zero for no limit.
    pub max_commit_ts: Timestamp,
    pub kind: CommitKind,
    /// All other keys of an async-commit transaction, for the primary lock.
    pub secondaries: Vec<Bytes>,
    pub skip_constraint_check: bool,
    pub assertion_level: AssertionLevel,
    pub is_retry: bool,
    /// Versions that must be committed before this transaction.
    pub pending_versions: Vec<PendingVersion>,
}

impl PrewriteProps {
    fn is_pessimistic(&self) -> bool {
        !self.for_update_ts.is_zero()
    }
}

/// One key of a prewrite.
#[derive(Debug, Clone)]
pub struct Mutation {
    pub key: Key,
    pub op: Op,
    pub value: Bytes,
    pub assertion: Assertion,
    pub action: PessimisticAction,
    pub expected_for_update_ts: Option<Timestamp>,
    /// The grant under which the transaction must still hold the key's lock, if it is set.
    pub grant: GrantId,
    /// Whether another mutation of the request detects the write conflicts of this mutation.
    pub is_dependent: bool,
    /// The commit timestamp that the key's value must have, or zero if it must have no value.
    pub read_version: Option<Timestamp>,
}

impl Mutation {
    /// Returns whether the key must not exist, which makes the prewrite a read as well.
    #[must_use]
    pub fn checks_absence(&self) -> bool {
        matches!(self.op, Op::Insert | Op::CheckNotExists)
    }

    /// Returns whether the mutation is a shared lock, which only requires the value to stay unchanged.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.op == Op::SharedLock
    }
}

/// A lock that a one-phase commit immediately turns into a write record.
pub struct OnePhaseLock<'m> {
    pub key: &'m Key,
    pub lock: Lock,
    /// The transaction's persisted pessimistic lock that it replaces.
    pub replaced: Option<Box<Lock>>,
}

/// The buffers that receive the results of a prewrite.
pub struct PrewriteOutput<'a, 'm> {
    pub txn: &'a mut MvccTxn,
    pub in_flight: &'a mut InFlightLocks,
    pub one_phase: &'a mut Vec<OnePhaseLock<'m>>,
}

enum LockStatus {
    /// The key was already prewritten. Holds the lock's `min_commit_ts` for async commit, otherwise zero.
    AlreadyPrewritten(Timestamp),
    /// The transaction holds a pessimistic lock that must be replaced.
    Replace(FoundLock),
    Unlocked,
}

/// Prewrites one key. Returns its `min_commit_ts` for async commit and 1PC, otherwise zero.
///
/// # Errors
///
/// Fails with `KeyIsLocked`, `WriteConflict`, `AlreadyExists`, `AssertionFailed`, `PessimisticLockNotFound`,
/// `LockLost`, `LockTypeNotMatch` or `CommitTsTooLarge`, or if the request is invalid.
pub fn prewrite<'m>(
    out: &mut PrewriteOutput<'_, 'm>,
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutation: &'m Mutation,
) -> Result<Timestamp> {
    if props.is_pessimistic() && mutation.op == Op::CheckNotExists {
        return Err(Error::InvalidRequest("CheckNotExists in a pessimistic transaction".into()));
    }
    let mode = match mutation.op {
        Op::CheckNotExists => LockMode::read(false),
        _ => LockMode::key(mutation.is_shared()),
    };
    let claim = Claim { start_ts: props.start_ts, mode, place: None };
    let status = match own_lock_and_conflict(reader, &mutation.key, claim)? {
        (Some(found), conflict) => check_own_lock(props, mutation, found, conflict)?,
        (None, _) if mutation.grant != GrantId::UNSET => return Err(lock_lost(props, mutation)),
        (None, Some(conflict)) => return Err(blocked_error(props, mutation, conflict)),
        (None, None) => {
            if props.is_pessimistic() && mutation.action == PessimisticAction::DoPessimisticCheck {
                amend_pessimistic_lock(reader, props, mutation)?;
            }
            LockStatus::Unlocked
        }
    };
    if let LockStatus::AlreadyPrewritten(min_commit_ts) = status {
        let was_two_phase = props.kind == CommitKind::Async && min_commit_ts.is_zero();
        if props.kind == CommitKind::OnePhase || was_two_phase {
            // An earlier attempt prewrote the key for two-phase commit, so this attempt must fall back too.
            return Err(Error::CommitTsTooLarge { min_commit_ts });
        }
        return Ok(min_commit_ts);
    }
    let newest = if skips_version_check(props, mutation) {
        None
    } else {
        Some(check_newer_version(reader, props, mutation)?)
    };
    if may_miss_own_record(props, mutation, newest.is_some()) {
        check_no_own_record(reader, props, &mutation.key)?;
    }
    check_read_version(reader, props, mutation)?;
    check_assertion(reader, props, mutation, newest)?;
    if mutation.op == Op::CheckNotExists {
        return Ok(Timestamp::ZERO);
    }
    let replaced = match status {
        LockStatus::Replace(found) => Some(found),
        _ => None,
    };
    write_lock(out, props, mutation, replaced)
}

fn lock_lost(props: &PrewriteProps, mutation: &Mutation) -> Error {
    Error::LockLost { start_ts: props.start_ts, key: mutation.key.raw().clone() }
}

/// Returns whether the other checks of a key could let a late request pass although its transaction has
/// ended.
fn may_miss_own_record(props: &PrewriteProps, mutation: &Mutation, has_checked_version: bool) -> bool {
    // Ending a transaction removes its lock, and a late lock request gets another grant.
    let is_still_locked = mutation.grant != GrantId::UNSET;
    let rejects_any_record = has_checked_version
        && !mutation.is_shared()
        && (!props.is_pessimistic() || mutation.action == PessimisticAction::DoConstraintCheck);
    // A one-phase commit fails as a whole, and the primary key is the first to get a record.
    let relies_on_primary = props.kind == CommitKind::OnePhase && props.primary != mutation.key.raw();
    !(is_still_locked || rejects_any_record || relies_on_primary)
}

/// Fails with `WriteConflict` if the transaction has already committed or rolled back `key`.
fn check_no_own_record(reader: &mut CommandReader, props: &PrewriteProps, key: &Key) -> Result<()> {
    let (commit_ts, reason) = match own_status(reader, key, props.start_ts)? {
        Some(MissingLock::Committed(commit_ts)) => (commit_ts, Reason::Optimistic),
        Some(_) => (props.start_ts, Reason::SelfRolledBack),
        None => return Ok(()),
    };
    Err(conflict(props, key, commit_ts, props.start_ts, reason))
}

/// Fails with `WriteConflict` if the key has changed since an early read, even if that was before the start
/// timestamp.
fn check_read_version(reader: &mut CommandReader, props: &PrewriteProps, mutation: &Mutation) -> Result<()> {
    let Some(expected) = mutation.read_version else { return Ok(()) };
    let (commit_ts, writer, exists) = match reader.visible_write(&mutation.key, Timestamp::MAX)? {
        Some((commit_ts, write)) => (commit_ts, write.start_ts, write.write_type == WriteType::Put),
        None => (Timestamp::ZERO, Timestamp::ZERO, false),
    };
    let actual = if exists { commit_ts } else { Timestamp::ZERO };
    if actual != expected {
        return Err(conflict(props, &mutation.key, commit_ts, writer, Reason::Optimistic));
    }
    Ok(())
}

/// Builds the error for a blocked key on which the transaction has no lock. A prewrite never waits.
fn blocked_error(props: &PrewriteProps, mutation: &Mutation, mut conflict: LockInfo) -> Error {
    if props.is_pessimistic() && mutation.action == PessimisticAction::DoPessimisticCheck {
        return pessimistic_lock_not_found(props, mutation.key.raw(), "another transaction holds the lock");
    }
    if props.is_pessimistic() && !conflict.unresolvable {
        // A pessimistic transaction has already done its waiting. A zero TTL makes the client resolve the
        // locks immediately.
        conflict.lock_ttl = 0;
        conflict.shared_lock_infos.iter_mut().for_each(|info| info.lock_ttl = 0);
    }
    Error::locked(conflict)
}

/// Checks the transaction's own lock. There can be a `conflict` only if that lock is shared.
fn check_own_lock(
    props: &PrewriteProps,
    mutation: &Mutation,
    found: FoundLock,
    conflict: Option<LockInfo>,
) -> Result<LockStatus> {
    let lock = &found.lock;
    let key = mutation.key.raw();
    if lock.is_pessimistic() {
        if !props.is_pessimistic() {
            return Err(Error::LockTypeNotMatch {
                start_ts: props.start_ts,
                key: key.clone(),
                pessimistic: true,
            });
        }
        if !is_granted(lock, mutation.grant) {
            return Err(lock_lost(props, mutation));
        }
        if mutation.expected_for_update_ts.is_some_and(|ts| ts != lock.for_update_ts) {
            return Err(pessimistic_lock_not_found(props, key, "for_update_ts is not the expected one"));
        }
        if let Some(conflict) = conflict {
            return Err(Error::locked(conflict));
        }
        return Ok(LockStatus::Replace(found));
    }
    let min_commit_ts = if lock.use_async_commit { lock.min_commit_ts } else { Timestamp::ZERO };
    Ok(LockStatus::AlreadyPrewritten(min_commit_ts))
}

fn pessimistic_lock_not_found(props: &PrewriteProps, key: &Bytes, reason: &'static str) -> Error {
    Error::PessimisticLockNotFound { start_ts: props.start_ts, key: key.clone(), reason }
}

/// Tolerates a lost lock of `PessimisticLock` if the key has no record since the transaction started, as TiKV
/// does.
fn amend_pessimistic_lock(
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutation: &Mutation,
) -> Result<()> {
    let mut record = reader.seek_write(&mutation.key, Timestamp::MAX)?;
    while let Some((commit_ts, write)) = record.filter(|(commit_ts, _)| *commit_ts >= props.start_ts) {
        let harmless = mutation.is_shared() && !write.is_data();
        if !harmless || is_rollback_of(props.start_ts, commit_ts, &write) {
            return Err(pessimistic_lock_not_found(
                props,
                mutation.key.raw(),
                "it is lost and a newer version exists",
            ));
        }
        record = reader.next_write(&mutation.key)?;
    }
    Ok(())
}

fn skips_version_check(props: &PrewriteProps, mutation: &Mutation) -> bool {
    if !props.is_pessimistic() {
        // Only a first attempt that leaves no locks cannot have been rolled back by someone else.
        let is_covered = mutation.is_dependent && props.kind == CommitKind::OnePhase && !props.is_retry;
        return props.skip_constraint_check || (is_covered && !mutation.checks_absence());
    }
    match mutation.action {
        PessimisticAction::DoPessimisticCheck => true,
        // A retry must not overwrite versions committed after the first attempt.
        PessimisticAction::SkipPessimisticCheck => !props.is_retry,
        PessimisticAction::DoConstraintCheck => false,
    }
}

type NewestWrite = Option<(Timestamp, Write)>;

fn check_newer_version(
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutation: &Mutation,
) -> Result<NewestWrite> {
    let key = &mutation.key;
    let checks_from_start =
        !props.is_pessimistic() || mutation.action == PessimisticAction::DoConstraintCheck;
    if checks_from_start && mutation.checks_absence() && reader.is_known_absent(key, props.start_ts) {
        return Ok(None);
    }
    let mut record = reader.seek_write(key, Timestamp::MAX)?;
    while let Some((commit_ts, write)) = record {
        if is_rollback_of(props.start_ts, commit_ts, &write) {
            return Err(conflict(props, key, commit_ts, write.start_ts, Reason::SelfRolledBack));
        }
        if mutation.is_shared() && !write.is_data() {
            if may_precede_holder(props, commit_ts, &write) {
                // Two-phase commit takes a fresh timestamp.
                return Err(Error::CommitTsTooLarge { min_commit_ts: commit_ts.next() });
            }
            record = reader.next_write(key)?;
            continue;
        }
        if !props.is_pessimistic() {
            if commit_ts > props.start_ts {
                return Err(conflict(props, key, commit_ts, write.start_ts, Reason::Optimistic));
            }
        } else if mutation.action == PessimisticAction::DoConstraintCheck {
            if commit_ts > props.start_ts {
                return Err(conflict(props, key, commit_ts, write.start_ts, Reason::LazyUniquenessCheck));
            }
        } else if commit_ts > props.for_update_ts {
            if write.write_type == WriteType::Rollback {
                record = reader.next_write(key)?;
                continue;
            }
            return Err(pessimistic_lock_not_found(
                props,
                key.raw(),
                "a retried key without lock has a newer version",
            ));
        }
        if mutation.checks_absence() {
            check_not_exists(reader, key, commit_ts, &write)?;
        }
        return Ok(Some((commit_ts, write)));
    }
    Ok(None)
}

/// Returns whether this transaction could derive a commit timestamp below `commit_ts`, at which another
/// transaction committed an exclusive lock and left the record `write`. Such a record is no write conflict
/// for a shared lock, and an optimistic transaction has taken no lock that would order it after the other
/// transaction. For example, with a `start_ts` of 10 and a `min_commit_ts` of 11, an async commit could get
/// 11, although the exclusive lock was held until 15.
fn may_precede_holder(props: &PrewriteProps, commit_ts: Timestamp, write: &Write) -> bool {
    let is_exclusive = write.write_type == WriteType::Lock && !write.is_shared_lock_record();
    let is_recent = commit_ts > props.start_ts.max(props.min_commit_ts);
    is_exclusive && is_recent && !props.is_pessimistic() && props.kind != CommitKind::TwoPhase
}

fn conflict(
    props: &PrewriteProps,
    key: &Key,
    commit_ts: Timestamp,
    writer: Timestamp,
    reason: Reason,
) -> Error {
    Error::WriteConflict(Box::new(WriteConflictInfo {
        start_ts: props.start_ts,
        conflict_start_ts: writer,
        conflict_commit_ts: commit_ts,
        key: key.raw().clone(),
        primary: props.primary.clone(),
        reason,
    }))
}

/// Checks the mutation's existence assertion. `newest` is the newest record, if the version check loaded it.
fn check_assertion(
    reader: &mut CommandReader,
    props: &PrewriteProps,
    mutation: &Mutation,
    newest: Option<NewestWrite>,
) -> Result<()> {
    if mutation.assertion == Assertion::None || props.assertion_level == AssertionLevel::Off {
        return Ok(());
    }
    let newest_data = match newest {
        Some(None) => None,
        Some(Some((commit_ts, write))) if write.is_data() => Some((commit_ts, write)),
        _ if props.assertion_level == AssertionLevel::Fast => return Ok(()),
        _ => reader.visible_write(&mutation.key, Timestamp::MAX)?,
    };
    let exists = newest_data.as_ref().is_some_and(|(_, w)| w.write_type == WriteType::Put);
    if exists == (mutation.assertion == Assertion::Exist) {
        return Ok(());
    }
    let (existing_commit_ts, existing_start_ts) =
        newest_data.map_or((Timestamp::ZERO, Timestamp::ZERO), |(c, w)| (c, w.start_ts));
    Err(Error::AssertionFailed {
        start_ts: props.start_ts,
        key: mutation.key.raw().clone(),
        assertion: mutation.assertion,
        existing_start_ts,
        existing_commit_ts,
    })
}

/// Builds the lock, without its value.
fn new_lock(
    lock_type: LockType,
    props: &PrewriteProps,
    mutation: &Mutation,
    replaced: Option<&FoundLock>,
) -> Lock {
    let mut lock = Lock::new(lock_type, props.primary.clone(), props.start_ts, props.ttl);
    lock.lease = props.lease;
    lock.txn_size = props.txn_size;
    lock.for_update_ts = props.for_update_ts;
    lock.min_commit_ts = props.min_commit_ts;
    if let Some(FoundLock { lock: old, .. }) = replaced {
        lock.ttl = lock.ttl.max(old.ttl);
        lock.min_commit_ts = lock.min_commit_ts.max(old.min_commit_ts);
        lock.for_update_ts = lock.for_update_ts.max(old.for_update_ts);
        lock.rollback_ts.clone_from(&old.rollback_ts);
    }
    // A 1PC lock is only visible in flight. Like an async-commit lock, it must block reads of the latest
    // version.
    lock.use_async_commit = props.kind != CommitKind::TwoPhase;
    if props.kind == CommitKind::Async && props.primary == mutation.key.raw() {
        lock.secondaries.clone_from(&props.secondaries);
    }
    lock
}

fn write_lock<'m>(
    out: &mut PrewriteOutput<'_, 'm>,
    props: &PrewriteProps,
    mutation: &'m Mutation,
    replaced: Option<FoundLock>,
) -> Result<Timestamp> {
    let key = &mutation.key;
    let (lock_type, value) = match mutation.op {
        Op::Put | Op::Insert => (LockType::Put, Some(&mutation.value)),
        Op::Del => (LockType::Delete, None),
        Op::Lock | Op::SharedLock => (LockType::Lock, None),
        op => return Err(Error::InvalidRequest(format!("{op:?} in a prewrite"))),
    };
    let mut lock = new_lock(lock_type, props, mutation, replaced.as_ref());
    lock.shared = mutation.is_shared();
    if mutation.op == Op::Del {
        out.txn.set_deletes_keys();
    }
    if let Some(value) = value {
        out.txn.set_adds_data();
        if value.len() <= inline_value::BYTES_MAX {
            lock.short_value = Some(value.clone());
        } else {
            out.txn.put_value(key, props.start_ts, value.clone());
        }
    }
    let mut min_commit_ts = Timestamp::ZERO;
    if props.kind != CommitKind::TwoPhase {
        out.in_flight.add(key, &mut lock);
        min_commit_ts = lock.min_commit_ts;
        if !props.max_commit_ts.is_zero() && min_commit_ts > props.max_commit_ts {
            return Err(Error::CommitTsTooLarge { min_commit_ts });
        }
    }
    if props.kind == CommitKind::OnePhase {
        let replaced = match replaced {
            Some(FoundLock { lock, in_memory: true }) => {
                out.txn.unlock(key, &lock, true);
                None
            }
            persisted => persisted.map(|found| Box::new(found.lock)),
        };
        out.one_phase.push(OnePhaseLock { key, lock, replaced });
        return Ok(min_commit_ts);
    }
    if replaced.is_some_and(|found| found.in_memory) {
        out.txn.replace_memory_lock(key, props.start_ts);
    }
    out.txn.put_lock(key, &lock);
    Ok(min_commit_ts)
}

/// Turns the locks of a one-phase commit into write records. Returns false if the primary key cannot get a
/// record of its own at `commit_ts`, in which case the changes must be discarded.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn commit_one_phase(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    locks: Vec<OnePhaseLock<'_>>,
    commit_ts: Timestamp,
) -> Result<bool> {
    for OnePhaseLock { key, lock, replaced } in locks {
        assert!(
            commit_ts >= lock.min_commit_ts,
            "a one-phase commit at {commit_ts} precedes a read of its key"
        );
        if !put_commit_record(txn, reader, key, &lock, commit_ts)? && lock.primary == key.raw() {
            return Ok(false);
        }
        if let Some(replaced) = replaced {
            txn.unlock(key, &replaced, false);
        }
    }
    Ok(true)
}
