//! Lock records, stored in the `lock` column family at `mce(key)`.
//!
//! Layout: `type byte | primary (compact bytes) | start_ts (var u64) | TTL in ms (var u64) | tagged fields`.
//! A tagged field is a tag byte followed by its content, and absent fields take their default. Source: TiKV's
//! lock format.
//!
//! A key may instead hold the shared locks of several transactions: `H`, followed by each lock in the same
//! layout as compact bytes. Shared locks never block reads.

use std::convert::identity;

use bytes::Bytes;
use rutile_proto::codec::{self, CodecError};
use rutile_proto::ids::{GrantId, LeaseId, Timestamp};
use rutile_proto::kvrpcpb::{LockInfo, Op};

use super::inline_value;
use super::varint::{decode_compact_bytes, decode_u8, decode_var_u64, encode_compact_bytes, encode_var_u64};

const TAG_FOR_UPDATE_TS: u8 = b'f';
const TAG_TXN_SIZE: u8 = b't';
const TAG_MIN_COMMIT_TS: u8 = b'c';
const TAG_ASYNC_COMMIT: u8 = b'a';
const TAG_ROLLBACK_TS: u8 = b'r';
const TAG_LOCKED_WITH_CONFLICT: u8 = b'F';
const TAG_LEASE: u8 = b'O';
const TAG_GRANT: u8 = b'G';
const TAG_PREPARED: u8 = b'X';
/// Type byte that introduces a list of shared locks.
const SHARED: u8 = b'H';

/// The locks on one key: a single exclusive lock, or shared locks of different transactions.
pub type KeyLocks = Vec<Lock>;

/// The kind of write that a lock becomes when it is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockType {
    /// Writes a new value.
    Put,
    /// Deletes the key.
    Delete,
    /// Writes nothing; the key is only locked.
    Lock,
    /// A pessimistic lock that has not been prewritten yet.
    Pessimistic,
}

impl LockType {
    fn to_byte(self) -> u8 {
        match self {
            LockType::Put => b'P',
            LockType::Delete => b'D',
            LockType::Lock => b'L',
            LockType::Pessimistic => b'S',
        }
    }

    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            b'P' => Some(LockType::Put),
            b'D' => Some(LockType::Delete),
            b'L' => Some(LockType::Lock),
            b'S' => Some(LockType::Pessimistic),
            _ => None,
        }
    }

    /// Converts the type to its protobuf form.
    #[must_use]
    pub fn to_op(self) -> Op {
        match self {
            LockType::Put => Op::Put,
            LockType::Delete => Op::Del,
            LockType::Lock => Op::Lock,
            LockType::Pessimistic => Op::PessimisticLock,
        }
    }
}

/// A lock whose keys and value are borrowed from its record. Scans use it to examine locks without copying.
pub type LockRef<'a> = Lock<&'a [u8]>;

/// A lock on one key. `B` is the type of its byte strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lock<B = Bytes> {
    pub lock_type: LockType,
    /// Primary key of the transaction, in request form.
    pub primary: B,
    pub start_ts: Timestamp,
    /// TTL in milliseconds, measured from the physical part of `start_ts`.
    pub ttl: u64,
    /// The value, if it is short enough to be [inlined](super::inline_value).
    pub short_value: Option<B>,
    /// Zero for optimistic transactions.
    pub for_update_ts: Timestamp,
    /// Number of the transaction's keys in this region.
    pub txn_size: u64,
    /// Lower bound on the commit timestamp.
    pub min_commit_ts: Timestamp,
    pub use_async_commit: bool,
    /// The secondary keys of an async-commit transaction, in request form. Set only on the primary lock.
    pub secondaries: Vec<B>,
    /// Start timestamps of other transactions rolled back on this key while it was locked.
    pub rollback_ts: Vec<Timestamp>,
    /// Whether this pessimistic lock was acquired although a newer version existed.
    pub locked_with_conflict: bool,
    /// Whether the lock is shared with other transactions. Only locks that write nothing can be shared.
    pub shared: bool,
    /// The liveness lease of the lock's owner, if it has one.
    pub lease: LeaseId,
    /// The execution of `LockRead` that created this pessimistic lock, if any.
    pub grant: GrantId,
    /// Whether this pessimistic lock belongs to a prepared transaction. Late requests from before the prepare
    /// can neither change nor release it.
    pub is_prepared: bool,
}

impl<B> Lock<B> {
    fn without_options(lock_type: LockType, primary: B, start_ts: Timestamp, ttl: u64) -> Self {
        Lock {
            lock_type,
            primary,
            start_ts,
            ttl,
            short_value: None,
            for_update_ts: Timestamp::ZERO,
            txn_size: 0,
            min_commit_ts: Timestamp::ZERO,
            use_async_commit: false,
            secondaries: Vec::new(),
            rollback_ts: Vec::new(),
            locked_with_conflict: false,
            shared: false,
            lease: LeaseId::UNSET,
            grant: GrantId::UNSET,
            is_prepared: false,
        }
    }

    /// Returns whether this is a pessimistic lock that has not been prewritten yet.
    #[must_use]
    pub fn is_pessimistic(&self) -> bool {
        self.lock_type == LockType::Pessimistic
    }

    /// Returns whether the lock's TTL has expired at `current_ts`. `Timestamp::MAX` expires every lock.
    #[must_use]
    pub fn is_expired(&self, current_ts: Timestamp) -> bool {
        self.start_ts.physical_ms().saturating_add(self.ttl) < current_ts.physical_ms()
    }

    /// Returns whether this lock blocks a snapshot read at `read_ts`.
    ///
    /// `bypass` holds the start timestamps of locks that the reader can ignore.
    #[must_use]
    pub fn blocks_read(&self, read_ts: Timestamp, bypass: &[u64]) -> bool {
        if matches!(self.lock_type, LockType::Lock | LockType::Pessimistic)
            || self.start_ts > read_ts
            || self.min_commit_ts > read_ts
        {
            return false;
        }
        !bypass.contains(&self.start_ts.0)
    }

    /// Parses the format written by [`Lock::to_bytes`], and passes each byte string through `convert`.
    fn parse_with<'a>(mut input: &'a [u8], convert: impl Fn(&'a [u8]) -> B) -> Result<Self, CodecError> {
        let input = &mut input;
        let lock_type = LockType::from_byte(decode_u8(input)?).ok_or(CodecError::InvalidPadding)?;
        let primary = convert(decode_compact_bytes(input)?);
        let start_ts = Timestamp(decode_var_u64(input)?);
        let ttl = if input.is_empty() { 0 } else { decode_var_u64(input)? };
        let mut lock = Lock::without_options(lock_type, primary, start_ts, ttl);
        while !input.is_empty() {
            match decode_u8(input)? {
                tag @ (inline_value::TAG_SHORT | inline_value::TAG_LONG) => {
                    lock.short_value = Some(convert(inline_value::decode(tag, input)?));
                }
                TAG_FOR_UPDATE_TS => lock.for_update_ts = Timestamp(codec::decode_u64(input)?),
                TAG_TXN_SIZE => lock.txn_size = codec::decode_u64(input)?,
                TAG_MIN_COMMIT_TS => lock.min_commit_ts = Timestamp(codec::decode_u64(input)?),
                TAG_LEASE => lock.lease = LeaseId(codec::decode_u64(input)?),
                TAG_GRANT => lock.grant = GrantId(codec::decode_u64(input)?),
                TAG_ASYNC_COMMIT => {
                    lock.use_async_commit = true;
                    for _ in 0..decode_var_u64(input)? {
                        lock.secondaries.push(convert(decode_compact_bytes(input)?));
                    }
                }
                TAG_ROLLBACK_TS => {
                    for _ in 0..decode_var_u64(input)? {
                        lock.rollback_ts.push(Timestamp(codec::decode_u64(input)?));
                    }
                }
                TAG_LOCKED_WITH_CONFLICT => lock.locked_with_conflict = true,
                TAG_PREPARED => lock.is_prepared = true,
                // An unknown field from a newer format cannot be skipped safely.
                _ => return Err(CodecError::InvalidPadding),
            }
        }
        Ok(lock)
    }
}

impl<'a> LockRef<'a> {
    /// Like [`Lock::parse_exclusive`], without copying.
    ///
    /// # Errors
    ///
    /// Fails if the record is malformed.
    pub fn borrow_exclusive(stored: &'a [u8]) -> Result<Option<Self>, CodecError> {
        if stored.first() == Some(&SHARED) {
            return Ok(None);
        }
        Lock::parse_with(stored, identity).map(Some)
    }
}

impl Lock {
    /// Creates a lock with no optional fields set.
    #[must_use]
    pub fn new(lock_type: LockType, primary: Bytes, start_ts: Timestamp, ttl: u64) -> Self {
        Lock::without_options(lock_type, primary, start_ts, ttl)
    }

    /// Encodes an exclusive lock. See [`locks_to_bytes`] for shared locks.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let value_len = self.short_value.as_ref().map_or(0, |v| v.len() + 2);
        let mut out = Vec::with_capacity(64 + self.primary.len() + value_len);
        out.push(self.lock_type.to_byte());
        encode_compact_bytes(&mut out, &self.primary);
        encode_var_u64(&mut out, self.start_ts.0);
        encode_var_u64(&mut out, self.ttl);
        if let Some(value) = &self.short_value {
            inline_value::encode(&mut out, value);
        }
        for (tag, v) in [
            (TAG_FOR_UPDATE_TS, self.for_update_ts.0),
            (TAG_TXN_SIZE, self.txn_size),
            (TAG_MIN_COMMIT_TS, self.min_commit_ts.0),
            (TAG_LEASE, self.lease.get()),
            (TAG_GRANT, self.grant.get()),
        ] {
            if v != 0 {
                out.push(tag);
                codec::encode_u64(&mut out, v);
            }
        }
        if self.use_async_commit {
            out.push(TAG_ASYNC_COMMIT);
            encode_var_u64(&mut out, self.secondaries.len() as u64);
            for key in &self.secondaries {
                encode_compact_bytes(&mut out, key);
            }
        }
        if !self.rollback_ts.is_empty() {
            out.push(TAG_ROLLBACK_TS);
            encode_var_u64(&mut out, self.rollback_ts.len() as u64);
            for ts in &self.rollback_ts {
                codec::encode_u64(&mut out, ts.0);
            }
        }
        if self.locked_with_conflict {
            out.push(TAG_LOCKED_WITH_CONFLICT);
        }
        if self.is_prepared {
            out.push(TAG_PREPARED);
        }
        out
    }

    /// Parses the stored lock if it is exclusive. Returns `None` for shared locks, which never block reads.
    ///
    /// # Errors
    ///
    /// Fails if the record is malformed.
    pub fn parse_exclusive(stored: &[u8]) -> Result<Option<Self>, CodecError> {
        if stored.first() == Some(&SHARED) { Ok(None) } else { Lock::parse(stored).map(Some) }
    }

    /// Parses the format written by [`Lock::to_bytes`].
    ///
    /// # Errors
    ///
    /// Fails if the record is truncated or has an unknown type or tag.
    pub fn parse(input: &[u8]) -> Result<Self, CodecError> {
        Lock::parse_with(input, Bytes::copy_from_slice)
    }

    /// Builds the `LockInfo` reported to clients. `key` is in request form.
    #[must_use]
    pub fn to_info(&self, key: Bytes) -> LockInfo {
        LockInfo {
            primary_lock: self.primary.clone(),
            lock_version: self.start_ts.0,
            key,
            lock_ttl: self.ttl,
            txn_size: self.txn_size,
            lock_type: self.lock_type.to_op() as i32,
            lock_for_update_ts: self.for_update_ts.0,
            use_async_commit: self.use_async_commit,
            min_commit_ts: self.min_commit_ts.0,
            secondaries: self.secondaries.clone(),
            lease_id: self.lease.get(),
            ..LockInfo::default()
        }
    }
}

/// Encodes all locks on a key.
#[must_use]
pub fn locks_to_bytes(locks: &[Lock]) -> Vec<u8> {
    if let [lock] = locks
        && !lock.shared
    {
        return lock.to_bytes();
    }
    let mut out = vec![SHARED];
    for lock in locks {
        assert!(lock.shared, "an exclusive lock cannot coexist with other locks");
        encode_compact_bytes(&mut out, &lock.to_bytes());
    }
    out
}

/// Parses the format written by [`locks_to_bytes`].
///
/// # Errors
///
/// Fails if any lock record is malformed.
pub fn parse_locks(stored: &[u8]) -> Result<KeyLocks, CodecError> {
    let Some((&SHARED, mut shared)) = stored.split_first() else {
        return Ok(vec![Lock::parse(stored)?]);
    };
    let mut locks = KeyLocks::new();
    while !shared.is_empty() {
        locks.push(Lock { shared: true, ..Lock::parse(decode_compact_bytes(&mut shared)?)? });
    }
    Ok(locks)
}

/// Returns whether a record written by [`locks_to_bytes`] has a lock that passes `filter`.
///
/// # Errors
///
/// Fails if a lock is malformed.
pub fn has_lock(stored: &[u8], filter: impl Fn(&LockRef<'_>) -> bool) -> Result<bool, CodecError> {
    let Some((&SHARED, mut shared)) = stored.split_first() else {
        return Ok(filter(&Lock::parse_with(stored, identity)?));
    };
    while !shared.is_empty() {
        let lock = Lock::parse_with(decode_compact_bytes(&mut shared)?, identity)?;
        if filter(&Lock { shared: true, ..lock }) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Builds the `LockInfo` for all locks on a key. Shared locks are listed in `shared_lock_infos`, and the
/// outer fields describe the first one.
#[must_use]
pub fn to_lock_info(locks: &[Lock], key: &Bytes) -> LockInfo {
    let mut info = locks[0].to_info(key.clone());
    if locks[0].shared {
        info.shared_lock_infos = locks.iter().map(|lock| lock.to_info(key.clone())).collect();
        info.lock_type = Op::SharedLock as i32;
    }
    info
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Lock {
        Lock::new(LockType::Put, Bytes::from_static(b"pk"), Timestamp(100), 3000)
    }

    #[test]
    fn layout() {
        let mut lock = sample();
        lock.short_value = Some(Bytes::from_static(b"val"));
        lock.for_update_ts = Timestamp(7);
        assert_eq!(
            lock.to_bytes(),
            [b"P\x04pk\x64".as_slice(), &[0xB8, 0x17], b"v\x03val", b"f\0\0\0\0\0\0\0\x07"].concat()
        );
        assert!(Lock::parse(b"X").is_err());
        assert!(Lock::parse(b"").is_err());
        assert!(Lock::parse(b"P\x04p").is_err());
    }

    #[test]
    fn shared_locks_are_stored_in_one_record() {
        let shared = |ts| Lock { shared: true, ..Lock::new(LockType::Lock, Bytes::new(), Timestamp(ts), 0) };
        let both = [shared(1), shared(2)];
        let stored = locks_to_bytes(&both);
        assert_eq!(stored, b"H\x08L\0\x01\0\x08L\0\x02\0");
        assert_eq!(parse_locks(&stored).unwrap()[..], both);
        assert_eq!(Lock::parse_exclusive(&stored).unwrap(), None);
        for start_ts in 1..=3 {
            let found = has_lock(&stored, |lock| lock.shared && lock.start_ts == Timestamp(start_ts));
            assert_eq!(found.unwrap(), start_ts < 3);
        }
        let exclusive = sample();
        assert_eq!(parse_locks(&locks_to_bytes(std::slice::from_ref(&exclusive))).unwrap()[..], [exclusive]);
        assert!(parse_locks(b"").is_err());
    }

    #[test]
    fn expiry_is_strict() {
        let lock = Lock::new(LockType::Put, Bytes::new(), Timestamp::compose(1000, 5), 10);
        assert!(!lock.is_expired(Timestamp::compose(1010, 0)));
        assert!(lock.is_expired(Timestamp::compose(1011, 0)));
        assert!(lock.is_expired(Timestamp::MAX));
    }

    #[test]
    fn lock_blocks_read_by_type_and_timestamp() {
        let mut lock = sample();
        assert!(lock.blocks_read(Timestamp(100), &[]));
        assert!(!lock.blocks_read(Timestamp(99), &[]));
        assert!(!lock.blocks_read(Timestamp(100), &[1, 100]));
        assert!(lock.blocks_read(Timestamp::MAX, &[]));
        lock.min_commit_ts = Timestamp(150);
        assert!(!lock.blocks_read(Timestamp(149), &[]));
        assert!(lock.blocks_read(Timestamp(150), &[]));
        lock.lock_type = LockType::Lock;
        assert!(!lock.blocks_read(Timestamp(200), &[]));
        lock.lock_type = LockType::Pessimistic;
        assert!(!lock.blocks_read(Timestamp(200), &[]));
    }

    proptest! {
        #[test]
        fn round_trip(
            kind in 0usize..4, primary: Vec<u8>, nums: [u64; 7], value in prop::option::of(prop::collection::vec(any::<u8>(), 0..600)),
            async_commit: bool, secondaries: Vec<Vec<u8>>, rollbacks: Vec<u64>, conflict: bool,
        ) {
            let kinds = [LockType::Put, LockType::Delete, LockType::Lock, LockType::Pessimistic];
            let mut lock = Lock::new(kinds[kind], primary.into(), Timestamp(nums[0]), nums[1]);
            lock.short_value = value.map(Bytes::from);
            lock.for_update_ts = Timestamp(nums[2]);
            lock.txn_size = nums[3];
            lock.min_commit_ts = Timestamp(nums[4]);
            lock.lease = LeaseId(nums[5]);
            lock.grant = GrantId(nums[6]);
            lock.use_async_commit = async_commit;
            if async_commit {
                lock.secondaries = secondaries.into_iter().map(Bytes::from).collect();
            }
            lock.rollback_ts = rollbacks.into_iter().map(Timestamp).collect();
            lock.locked_with_conflict = conflict;
            prop_assert_eq!(Lock::parse(&lock.to_bytes()).unwrap(), lock);
        }
    }
}
