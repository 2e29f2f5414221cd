//! The decisions of a commit, as pure functions: which protocol it uses, and what a failed prewrite can have
//! left behind.

const ASYNC_COMMIT_KEY_BYTES_MAX: usize = 4 << 10;
pub(super) const ASYNC_COMMIT_KEYS_MAX: usize = 256;

/// The properties of a transaction that determine its [`CommitProtocol`].
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitInputs {
    pub size: Size,
    pub ranges: Ranges,
    pub write_locks: WriteLocks,
    /// Whether a mutation only checks that its key does not exist, and leaves no lock.
    pub has_existence_checks: bool,
    /// Whether the transaction is [pipelined](crate::TxnOptions::pipelined).
    pub is_pipelined: bool,
    /// Whether the timestamps that the transaction already has are a sufficient lower bound for its commit.
    pub has_commit_bound: bool,
}

/// The amount of a transaction's mutations.
#[derive(Clone, Copy, Debug)]
pub(super) enum Size {
    InMemory {
        keys: usize,
        key_bytes: usize,
    },
    /// The mutations are read from the spill files in chunks.
    Large,
}

/// The protection of the ranges that a transaction has scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ranges {
    /// The transaction has scanned no range.
    None,
    /// All ranges have range locks, which must be validated.
    Locked,
    /// Some ranges must be read again at the commit timestamp.
    ReadAgain,
}

/// The protection of a transaction's written keys before the prewrite.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriteLocks {
    /// A pessimistic transaction has locked the keys.
    Taken,
    /// Some of the keys are protected only by range locks.
    Covered,
    /// A pessimistic transaction has deferred the locks of the keys.
    Deferred,
    /// An optimistic transaction has no locks, and may wait for the locks of other transactions.
    Optimistic,
    /// An optimistic autocommit statement has no locks, and must not wait.
    OptimisticNoWait,
}

/// The commit protocol of a transaction. The regions of its keys decide whether `one_phase` or `phases`
/// applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommitProtocol {
    /// The protocol if one request can carry the whole transaction.
    pub one_phase: OnePhase,
    /// The protocol otherwise.
    pub phases: Phases,
    pub floor: Floor,
    pub on_lock: OnLock,
}

/// Whether and how a single prewrite may commit the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnePhase {
    Never,
    /// The store releases the locks once the commit is durable.
    Durable,
    /// The store may release the locks before the commit is durable.
    Pipelined,
}

/// The protocol of a transaction that does not commit in one phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phases {
    AsyncCommit,
    TwoPhase,
}

/// The source of the lower bound on a commit timestamp that a store chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Floor {
    /// A new timestamp from PD.
    Fresh,
    /// The timestamps that the transaction already has.
    Known,
}

/// The reaction of a prewrite to another transaction's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnLock {
    /// The prewrite resolves the lock, or waits for it.
    Wait,
    /// The prewrite fails with a write conflict if the lock's owner is alive.
    Conflict,
    /// Like `Conflict`, for a pessimistic prewrite. A duplicate key also counts as a conflict.
    DeferredConflict,
    /// The prewrite fails with `LockLost`, because a range lock should have kept the other transaction out.
    /// A committed lock that the range lock has passed is resolved instead.
    LockLost,
}

impl CommitProtocol {
    pub fn choose(inputs: CommitInputs) -> CommitProtocol {
        let one_phase = match (inputs.size, inputs.ranges) {
            (Size::Large, _) | (_, Ranges::ReadAgain) => OnePhase::Never,
            _ if inputs.is_pipelined => OnePhase::Pipelined,
            _ => OnePhase::Durable,
        };
        let fits_async_commit = match inputs.size {
            Size::InMemory { keys, key_bytes } => {
                keys <= ASYNC_COMMIT_KEYS_MAX && key_bytes <= ASYNC_COMMIT_KEY_BYTES_MAX
            }
            Size::Large => false,
        };
        // Async commit is ruled out by existence checks, which recovery cannot verify, and by the validation
        // of ranges, which must run after the commit timestamp is known but before the outcome is decided.
        let is_async = fits_async_commit && inputs.ranges == Ranges::None && !inputs.has_existence_checks;
        CommitProtocol {
            one_phase,
            phases: if is_async { Phases::AsyncCommit } else { Phases::TwoPhase },
            floor: if inputs.has_commit_bound { Floor::Known } else { Floor::Fresh },
            on_lock: match inputs.write_locks {
                WriteLocks::Taken | WriteLocks::Optimistic => OnLock::Wait,
                WriteLocks::OptimisticNoWait => OnLock::Conflict,
                WriteLocks::Deferred => OnLock::DeferredConflict,
                WriteLocks::Covered => OnLock::LockLost,
            },
        }
    }

    pub fn is_async(self) -> bool {
        self.phases == Phases::AsyncCommit
    }
}

/// The possible effects of the prewrite requests so far. Both parts only advance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub stage: Stage,
    pub spread: Spread,
}

/// Whether a prewrite request can commit the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// Only the commit of the primary key can commit the transaction.
    #[default]
    Locking,
    /// A request has asked for one-phase or async commit.
    MayCommit,
    /// A store has refused a request after one-phase or async commit was requested. If a lock was the reason,
    /// a late copy of the request could still succeed.
    MayCommitLate,
}

/// The number of requests that share the mutations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Spread {
    #[default]
    OneRequest,
    /// A failed request may leave the locks of the other requests behind.
    SeveralRequests,
}

/// The way to end a transaction after a failed prewrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// The only request was rejected for good, so only the earlier pessimistic locks remain.
    ReleaseLocks,
    /// The primary key must record the outcome. If that fails, the transaction has failed all the same.
    Decide,
    /// The primary key must record the outcome. If that fails, the result is undetermined.
    DecideInDoubt,
}

impl Progress {
    /// Returns whether a prewrite alone may commit the transaction.
    pub fn may_commit(self) -> bool {
        self.stage != Stage::Locking
    }

    /// Notes that a request asks for one-phase or async commit.
    pub fn on_committing_request(&mut self) {
        if self.stage == Stage::Locking {
            self.stage = Stage::MayCommit;
        }
    }

    /// Notes that a store has refused a request.
    pub fn on_refusal(&mut self) {
        if self.stage == Stage::MayCommit {
            self.stage = Stage::MayCommitLate;
        }
    }

    /// Returns how to end the transaction now. `has_lost_response` means that a request may have been
    /// executed.
    pub fn recovery(self, has_lost_response: bool) -> Recovery {
        if has_lost_response && self.may_commit() {
            Recovery::DecideInDoubt
        } else if has_lost_response
            || self.stage == Stage::MayCommitLate
            || self.spread == Spread::SeveralRequests
        {
            Recovery::Decide
        } else {
            Recovery::ReleaseLocks
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: CommitInputs = CommitInputs {
        size: Size::InMemory { keys: 2, key_bytes: 40 },
        ranges: Ranges::None,
        write_locks: WriteLocks::Taken,
        has_existence_checks: false,
        is_pipelined: false,
        has_commit_bound: false,
    };

    #[test]
    fn protocol_follows_from_size_and_ranges() {
        use {OnePhase::*, Phases::*};
        let sized = |keys, key_bytes| CommitInputs { size: Size::InMemory { keys, key_bytes }, ..SMALL };
        let pipelined = CommitInputs { is_pipelined: true, ..SMALL };
        let table = [
            (SMALL, Durable, AsyncCommit),
            (sized(256, 4096), Durable, AsyncCommit),
            (sized(257, 4096), Durable, TwoPhase),
            (sized(256, 4097), Durable, TwoPhase),
            (CommitInputs { size: Size::Large, ..SMALL }, Never, TwoPhase),
            (CommitInputs { has_existence_checks: true, ..SMALL }, Durable, TwoPhase),
            (CommitInputs { ranges: Ranges::Locked, ..SMALL }, Durable, TwoPhase),
            (CommitInputs { ranges: Ranges::ReadAgain, ..SMALL }, Never, TwoPhase),
            (pipelined, Pipelined, AsyncCommit),
            (CommitInputs { size: Size::Large, ..pipelined }, Never, TwoPhase),
            (CommitInputs { ranges: Ranges::ReadAgain, ..pipelined }, Never, TwoPhase),
        ];
        for (inputs, one_phase, phases) in table {
            let expected = CommitProtocol { one_phase, phases, floor: Floor::Fresh, on_lock: OnLock::Wait };
            assert_eq!(CommitProtocol::choose(inputs), expected, "{inputs:?}");
        }
        assert_eq!(
            CommitProtocol::choose(CommitInputs { has_commit_bound: true, ..SMALL }).floor,
            Floor::Known
        );
    }

    #[test]
    fn reaction_to_a_lock_follows_from_the_write_locks() {
        let table = [
            (WriteLocks::Taken, OnLock::Wait),
            (WriteLocks::Covered, OnLock::LockLost),
            (WriteLocks::Deferred, OnLock::DeferredConflict),
            (WriteLocks::Optimistic, OnLock::Wait),
            (WriteLocks::OptimisticNoWait, OnLock::Conflict),
        ];
        for (write_locks, on_lock) in table {
            assert_eq!(CommitProtocol::choose(CommitInputs { write_locks, ..SMALL }).on_lock, on_lock);
        }
    }

    #[test]
    fn only_a_single_request_that_was_rejected_for_good_needs_no_decision() {
        use {Recovery::*, Spread::*, Stage::*};
        // The last two columns are the recovery without and with a lost response.
        let table = [
            (Locking, OneRequest, ReleaseLocks, Decide),
            (Locking, SeveralRequests, Decide, Decide),
            (MayCommit, OneRequest, ReleaseLocks, DecideInDoubt),
            (MayCommit, SeveralRequests, Decide, DecideInDoubt),
            (MayCommitLate, OneRequest, Decide, DecideInDoubt),
            (MayCommitLate, SeveralRequests, Decide, DecideInDoubt),
        ];
        for (stage, spread, answered, lost) in table {
            let progress = Progress { stage, spread };
            assert_eq!((progress.recovery(false), progress.recovery(true)), (answered, lost), "{progress:?}");
        }
    }
}
