//! Lock modes and their compatibility. Every conflict is decided at one key.
//!
//! | Requested | Key lock S | Key lock X | Range lock S | Range lock X | Waiter S or gap | Waiter X |
//! |---|---|---|---|---|---|---|
//! | `Shared` | | waits | | waits if the key exists | | waits |
//! | `Exclusive` | waits | waits | waits | waits | waits | waits |
//! | `Gap` | | waits | | | | |

use rutile_proto::ids::{LeaseId, Timestamp};

use crate::mvcc::lock::Lock;

/// The access that a request needs to one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The key must not change.
    Shared,
    /// The key may be written. On an absent key, this is a write intent.
    Exclusive,
    /// The key is absent and must stay so.
    Gap,
}

/// The access that a request needs, depending on whether the key exists when the lock is granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockMode {
    pub if_exists: Access,
    pub if_absent: Access,
}

/// A transaction that holds a key lock on a key or a range lock over it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holder {
    pub start_ts: Timestamp,
    pub lease: LeaseId,
    /// TTL in milliseconds, measured from the physical part of `start_ts`.
    pub ttl: u64,
    pub shared: bool,
    pub is_range: bool,
}

/// A request's standing towards the earlier waiters for its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The transaction has no lock on or over the key, and needs this access.
    Newcomer(Access),
    /// The transaction upgrades its shared lock on an existing key. As in InnoDB, it passes only the
    /// exclusive waiters, which wait for that lock.
    Upgrade,
    /// The transaction has a lock on or over the key, and passes all waiters.
    Holder,
}

impl Standing {
    /// Returns the standing of a request whose transaction has the `own` locks on or over the key.
    #[must_use]
    pub fn new(access: Access, exists: bool, own: impl Iterator<Item = Holder>) -> Self {
        match own.map(|holder| holder.shared).reduce(|a, b| a && b) {
            None => Standing::Newcomer(access),
            Some(true) if exists && access == Access::Exclusive => Standing::Upgrade,
            Some(_) => Standing::Holder,
        }
    }

    /// Returns whether the request queues behind an earlier waiter.
    #[must_use]
    pub fn queues_behind(self, earlier: Access) -> bool {
        match self {
            Standing::Newcomer(Access::Exclusive) => true,
            Standing::Newcomer(Access::Shared) => earlier == Access::Exclusive,
            Standing::Upgrade => earlier == Access::Shared,
            Standing::Newcomer(Access::Gap) | Standing::Holder => false,
        }
    }
}

impl LockMode {
    /// Returns the mode of a key lock that is taken whether or not the key exists.
    #[must_use]
    pub fn key(shared: bool) -> Self {
        let access = if shared { Access::Shared } else { Access::Exclusive };
        LockMode { if_exists: access, if_absent: access }
    }

    /// Returns the mode of a locking read, for which an absent key is a gap.
    #[must_use]
    pub fn read(shared: bool) -> Self {
        LockMode { if_absent: Access::Gap, ..LockMode::key(shared) }
    }

    /// Returns the access to a key in the given state.
    #[must_use]
    pub fn access(self, exists: bool) -> Access {
        if exists { self.if_exists } else { self.if_absent }
    }
}

impl Holder {
    /// Returns the holder of a key lock.
    #[must_use]
    pub fn of_key_lock(lock: &Lock) -> Self {
        Holder {
            start_ts: lock.start_ts,
            lease: lock.lease,
            ttl: lock.ttl,
            shared: lock.shared,
            is_range: false,
        }
    }

    /// Returns whether the lock blocks another transaction's access to the key.
    #[must_use]
    pub fn blocks(&self, access: Access, exists: bool) -> bool {
        access == Access::Exclusive || (!self.shared && (exists || !self.is_range))
    }
}
