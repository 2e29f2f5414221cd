//! The recovery branches of the commit protocol, recognized by requests and their responses. A long
//! enumeration must reach each of them.

use rutile_client::{StoreRequest, StoreResponse};
use rutile_proto::kvrpcpb::{
    Action, CheckTxnStatusRequest, CheckTxnStatusResponse, KeyError, PrewriteRequest, PrewriteResponse,
    update_locks_request,
};

use super::network::Network;

macro_rules! recovery_branches {
    ($($variant:ident: $name:literal,)*) => {
        #[derive(Clone, Copy)]
        pub(super) enum RecoveryBranch { $($variant,)* }

        impl RecoveryBranch {
            pub(super) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(super) fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

recovery_branches! {
    StatusCommitted: "status: committed",
    StatusRolledBack: "status: rolled back before",
    StatusExpired: "status: expired primary rolled back",
    StatusMissing: "status: missing primary rolled back",
    StatusExpiredPessimistic: "status: expired pessimistic primary released",
    StatusMissingPessimistic: "status: pessimistic primary missing",
    StatusNotFound: "status: primary not locked yet",
    StatusPushed: "status: min_commit_ts pushed",
    StatusPrimaryMismatch: "status: primary has changed",
    StatusForcedSync: "status: async commit ended at its primary key",
    StatusForcedCommitted: "status: a forced check finds a commit",
    RangeEvicted: "lease: range lock evicted",
    SecondariesLocked: "async recovery: all keys locked",
    SecondariesCommitted: "async recovery: a key is committed",
    SecondariesRolledBack: "async recovery: a key is missing",
    ResolveCommit: "resolve: commit",
    ResolveRollback: "resolve: roll back",
    ResolveFullPage: "resolve: another page follows",
    PrewriteRetryCommitted: "prewrite: a retried one-phase commit succeeds",
    PrewriteFellBack: "prewrite: falls back to two phases",
    PrewriteLockLost: "prewrite: lock lost",
    PrewriteRolledBack: "prewrite: rolled back before",
    CommitTsExpired: "commit: timestamp too small",
    CommitTsChosen: "commit: the store takes a later timestamp",
    CommitRolledBack: "commit: rolled back before",
    RollbackDone: "rollback: done",
    ValidationFailed: "validation: lock lost",
    RelockFailed: "lock again: lock lost",
    PendingVersionRead: "pipeline: pending version read",
    PendingVersionFailed: "pipeline: prewrite on a pending version fails",
    FeedPush: "change feed: lock pushed",
    XaCommit: "XA: committed by another client",
    XaRollback: "XA: rolled back by another client",
}

fn is_lock_lost(error: &KeyError) -> bool {
    error.lock_lost.is_some() || error.abort.starts_with("pessimistic lock of")
}

impl RecoveryBranch {
    pub(super) fn count(self, network: &Network) {
        network.count(self.name());
    }

    /// Returns the branch that a store has taken, if any.
    pub(super) fn of(request: &StoreRequest, response: &StoreResponse) -> Option<Self> {
        use {StoreRequest as Request, StoreResponse as Response};
        match (request, response) {
            (Request::CheckTxnStatus(request), Response::CheckTxnStatus(response))
                if response.region_error.is_none() =>
            {
                Self::of_status(request, response)
            }
            (Request::Prewrite(request), Response::Prewrite(response)) if response.region_error.is_none() => {
                Self::of_prewrite(request, response)
            }
            (_, Response::CheckSecondaryLocks(response)) if response.region_error.is_none() => {
                Some(match (response.commit_ts, response.locks.len()) {
                    (0, 0) => Self::SecondariesRolledBack,
                    (0, _) => Self::SecondariesLocked,
                    _ => Self::SecondariesCommitted,
                })
            }
            (_, Response::ResolveLock(response)) if response.next_page_start.is_some() => {
                Some(Self::ResolveFullPage)
            }
            (Request::ResolveLock(request), Response::ResolveLock(response))
                if response.region_error.is_none() =>
            {
                Some(if request.commit_version == 0 { Self::ResolveRollback } else { Self::ResolveCommit })
            }
            (Request::Commit(request), Response::Commit(response))
                if request.max_commit_version > 0 && response.commit_version > request.commit_version =>
            {
                Some(Self::CommitTsChosen)
            }
            (_, Response::Commit(response)) => match response.error.as_ref()? {
                KeyError { commit_ts_expired: Some(_), .. } => Some(Self::CommitTsExpired),
                error => error.txn_lock_not_found.as_ref().map(|_| Self::CommitRolledBack),
            },
            (_, Response::BatchRollback(response)) => {
                (response.region_error.is_none() && response.error.is_none()).then_some(Self::RollbackDone)
            }
            (Request::UpdateLocks(request), _) if request.action() == update_locks_request::Action::Evict => {
                Some(Self::RangeEvicted)
            }
            (_, Response::UpdateLocks(response)) => {
                is_lock_lost(response.error.as_ref()?).then_some(Self::ValidationFailed)
            }
            (_, Response::LockRead(response)) if !response.pending_versions.is_empty() => {
                Some(Self::PendingVersionRead)
            }
            (_, Response::LockRead(response)) => {
                is_lock_lost(response.error.as_ref()?).then_some(Self::RelockFailed)
            }
            (Request::TxnHeartBeat(request), _) => (request.min_commit_ts > 0).then_some(Self::FeedPush),
            _ => None,
        }
    }

    fn of_status(request: &CheckTxnStatusRequest, response: &CheckTxnStatusResponse) -> Option<Self> {
        Some(match (&response.error, response.action()) {
            (Some(KeyError { txn_not_found: Some(_), .. }), _) => Self::StatusNotFound,
            (Some(KeyError { primary_mismatch: Some(_), .. }), _) => Self::StatusPrimaryMismatch,
            (Some(_), _) => return None,
            _ if request.force_sync_commit => Self::StatusForcedSync,
            _ if response.commit_version > 0 && request.current_ts == u64::MAX => Self::StatusForcedCommitted,
            _ if response.commit_version > 0 => Self::StatusCommitted,
            (_, Action::TtlExpireRollback) => Self::StatusExpired,
            (_, Action::LockNotExistRollback) => Self::StatusMissing,
            (_, Action::TtlExpirePessimisticRollback) => Self::StatusExpiredPessimistic,
            (_, Action::LockNotExistDoNothing) => Self::StatusMissingPessimistic,
            (_, Action::MinCommitTsPushed) => Self::StatusPushed,
            _ if response.lock_ttl == 0 => Self::StatusRolledBack,
            _ => return None,
        })
    }

    fn of_prewrite(request: &PrewriteRequest, response: &PrewriteResponse) -> Option<Self> {
        let is_retry = request.context.as_ref().is_some_and(|context| context.is_retry_request);
        let may_commit = request.try_one_pc || request.use_async_commit;
        Some(match response.errors.first() {
            None if response.one_pc_commit_ts > 0 && is_retry => Self::PrewriteRetryCommitted,
            None if response.one_pc_commit_ts == 0 && response.min_commit_ts == 0 && may_commit => {
                Self::PrewriteFellBack
            }
            Some(error) if is_lock_lost(error) && !request.pending_versions.is_empty() => {
                Self::PendingVersionFailed
            }
            Some(error) if is_lock_lost(error) => Self::PrewriteLockLost,
            Some(KeyError { conflict: Some(conflict), .. })
                if conflict.conflict_ts == request.start_version =>
            {
                Self::PrewriteRolledBack
            }
            _ => return None,
        })
    }
}
