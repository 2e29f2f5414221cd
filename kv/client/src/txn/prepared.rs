//! Prepared transactions: the first phase of an external two-phase commit, such as XA.
//!
//! A prepared transaction is not prewritten, because readers would have to resolve its locks and resolved
//! timestamps could not advance. It consists of replicated pessimistic locks, and of a write set that the
//! caller stores. Any client that has the write set can finish it.
//!
//! All locks refer to a primary key of their own, and only that lock has an endless TTL. The lock gets that
//! TTL from a heartbeat, which fails if the lock is gone. So once the primary lock is released, no delayed
//! request can leave a lock behind that never expires.
//!
//! The write set consists of *parts* of bounded size. Each pass over it reads one part at a time.
//!
//! Range locks stay in the leader's memory. As in InnoDB, a crash after the prepare loses them, which is safe
//! because the transaction reads nothing more.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::lock_read_request::{self, AbsentKey, OnConflict};
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::{
    CheckTxnStatusRequest, CommitRequest, Context, DiskFullOpt, KeyError, LockReadRequest, Mutation, Op,
    PrewriteRequest, RangeLock, TxnHeartBeatRequest,
};
use tokio::task::AbortHandle;

use crate::backoff::Backoff;
use crate::batch::{self, BatchQueue};
use crate::error::{Error, Result, from_key_error};
use crate::spill::SpillMap;
use crate::txn::active_ts::ActiveTsGuard;
use crate::txn::context::TxnContext;
use crate::txn::heartbeat::{ENDLESS_TTL_MS, LOCK_TTL_MS, keep_alive};
use crate::txn::lock_owner::{LockOwner, LockSet};
use crate::txn::membuffer::TakenWrites;
use crate::txn::mutations::{LargeWrites, TxnMutation, build_mutations};
use crate::txn::read_set::ReadValidator;
use crate::txn::resolver::{ResolveScope, resolve_request};
use crate::txn::state::{TxnPhase, TxnState};
use crate::txn::{PrivateKeys, Snapshot, TxnCore, TxnMode};

/// Number of stored parts up to which they are read in one request and kept: one of mutations, and one of
/// range locks.
const CACHED_PARTS_MAX: usize = 2;

/// The serialized write set: the writes, the keys that are only locked, and the range locks.
#[derive(Default)]
struct Parts {
    len: usize,
    /// The parts by big-endian index, unless they are `stored`.
    local: SpillMap,
    /// The keys of the parts in the cluster. The snapshot holds back GC, and hides a concurrent deletion.
    stored: Option<(Snapshot, Vec<Bytes>)>,
}

impl Parts {
    fn push(&mut self, part: Bytes) {
        self.local.put(Bytes::copy_from_slice(&self.len.to_be_bytes()), part);
        self.len += 1;
    }

    async fn get(&self, index: usize) -> Result<Bytes> {
        let part = match &self.stored {
            Some((snapshot, keys)) => snapshot.get(&keys[index]).await?,
            None => self.local.get(&index.to_be_bytes()).as_deref().cloned(),
        };
        self.local.check()?;
        part.ok_or_else(|| Error::Protocol(format!("part {index} of a prepared transaction is missing")))
    }

    async fn mutations(&self, index: usize) -> Result<Vec<Mutation>> {
        let mut part = PrewriteRequest::default();
        merge_part(&mut part, self.get(index).await?)?;
        Ok(part.mutations)
    }
}

/// Adds the contents of a part to `all`, where the part's mutations replace the earlier mutations.
fn merge_part(all: &mut PrewriteRequest, part: Bytes) -> Result<()> {
    all.mutations.clear();
    all.merge(part).map_err(|error| Error::Protocol(format!("a prepared transaction is corrupt: {error}")))
}

/// A transaction whose locks are replicated. See [`Transaction::prepare`](crate::Transaction::prepare).
pub struct PreparedTransaction {
    owner: LockOwner,
    primary: Bytes,
    parts: Parts,
    ranges: Vec<RangeLock>,
    /// The grant of the primary lock, until it is made permanent.
    primary_grant: GrantId,
    /// Keeps the primary lock alive until it is made permanent.
    heartbeat: Option<AbortHandle>,
    /// Holds back GC for the transaction's start timestamp. After this value is dropped, the transaction's
    /// locks hold GC back.
    _gc_guard: Option<ActiveTsGuard>,
}

/// A prepared transaction's writes to private keys, which exist only in the process that prepared it.
#[derive(Default)]
pub struct PrivateWrites {
    pub(super) keys: Option<Arc<PrivateKeys>>,
    pub(super) writes: TakenWrites,
}

impl PrivateWrites {
    /// Applies the writes, after the transaction has committed.
    pub async fn apply(self) {
        if let Some(keys) = self.keys {
            keys.commit(self.writes).await;
        }
    }
}

impl Drop for PreparedTransaction {
    fn drop(&mut self) {
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.abort();
        }
    }
}

fn allow_on_almost_full(context: &mut Context) {
    context.disk_full_opt = DiskFullOpt::AllowedOnAlmostFull as i32;
}

fn check(error: Option<KeyError>) -> Result<()> {
    error.map_or(Ok(()), |error| Err(Error::Protocol(format!("finishing a prepared transaction: {error:?}"))))
}

impl PreparedTransaction {
    /// Ends `txn`, and replicates its key locks under a new primary key. Its owed locks must have been
    /// settled, and its private writes taken.
    pub(super) async fn prepare(txn: &TxnContext, primary_prefix: &[u8]) -> Result<PreparedTransaction> {
        let owner = txn.lock_owner().await?;
        if txn.mode() != TxnMode::Pessimistic || !owner.uses_range_locks {
            let message = "only a transaction with range locks can be prepared".to_owned();
            return Err(Error::Aborted { start_ts: owner.start_ts.0, message });
        }
        let primary = Bytes::from([primary_prefix, &owner.start_ts.0.to_be_bytes()].concat());
        let mut prepared = PreparedTransaction::new(owner, primary, Parts::default(), Vec::new());
        // Until the transaction has ended, a full disk leaves an ordinary transaction for the caller to roll
        // back.
        prepared.add_writes(txn).await?;
        // The state keeps the heartbeats of the old primary key running until no lock refers to it.
        let state = txn.end(TxnPhase::Prewriting)?;
        prepared.add_range_locks(&state);
        if let Err(error) = Box::pin(prepared.persist(&state)).await {
            if let Err(error) = prepared.rollback().await {
                tracing::warn!(%error, start_ts = %prepared.owner.start_ts, "locks of a failed prepare are left to expire");
            }
            return Err(error);
        }
        Ok(prepared)
    }

    fn new(owner: LockOwner, primary: Bytes, parts: Parts, ranges: Vec<RangeLock>) -> PreparedTransaction {
        PreparedTransaction {
            primary,
            parts,
            ranges,
            primary_grant: GrantId::UNSET,
            heartbeat: None,
            _gc_guard: owner.core.active_ts.register(owner.start_ts),
            owner,
        }
    }

    /// Serializes the writes and key locks of `txn`, whose private writes have been taken.
    async fn add_writes(&mut self, txn: &TxnContext) -> Result<()> {
        let Some(writes) = txn.with_state(|state| state.is_large().then(|| LargeWrites::new(txn, state)))
        else {
            self.add_mutations(txn.with_state(|state| build_mutations(state, true)));
            return Ok(());
        };
        let config = txn.options().spill.unwrap_or_default();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let (chunk, rest) = writes.chunk(&start)?;
            self.add_mutations(chunk);
            self.parts.local.spill_if_needed(&config).await?;
            next = rest;
        }
        Ok(())
    }

    fn add_mutations(&mut self, items: Vec<TxnMutation>) {
        let mutation = |item: TxnMutation| Mutation {
            op: item.op as i32,
            key: item.key,
            value: item.value,
            ..Mutation::default()
        };
        let mutations: Vec<Mutation> = items.into_iter().map(mutation).collect();
        let mut rest = &mutations[..];
        while let len @ 1.. = batch::leading_len(rest.iter().map(|mutation| self.entry_bytes(mutation))) {
            self.add_part(&rest[..len], &[]);
            rest = &rest[len..];
        }
    }

    fn add_range_locks(&mut self, state: &TxnState) {
        // The uncertain range locks are released at the end too.
        let mut ranges = state.locks.range_locks();
        ranges.extend(state.locks.uncertain.ranges.iter().cloned());
        let mut rest = &ranges[..];
        while let len @ 1.. = batch::leading_len(rest.iter().map(Message::encoded_len)) {
            self.add_part(&[], &rest[..len]);
            rest = &rest[len..];
        }
        self.ranges = ranges;
    }

    fn add_part(&mut self, mutations: &[Mutation], range_locks: &[RangeLock]) {
        let part = PrewriteRequest {
            start_version: self.owner.start_ts.0,
            primary_lock: self.primary.clone(),
            mutations: mutations.to_vec(),
            range_locks: range_locks.to_vec(),
            ..PrewriteRequest::default()
        };
        self.parts.push(Bytes::from(part.encode_to_vec()));
    }

    /// Validates and replicates the key locks.
    async fn persist(&mut self, state: &TxnState) -> Result<()> {
        let owner = &self.owner;
        let heartbeat = keep_alive(
            Arc::clone(&owner.core.cluster),
            owner.start_ts,
            owner.started,
            self.primary.clone(),
            LOCK_TTL_MS,
        );
        self.heartbeat = Some(tokio::spawn(heartbeat).abort_handle());
        let unused = state.locks.uncertain.keys.iter().filter(|key| state.locks.get(key).is_none());
        let unused = LockSet { keys: unused.cloned().collect(), ranges: Vec::new() };
        self.owner.release(unused).await?;
        self.primary_grant =
            self.lock_durably(vec![self.primary_mutation()], &|_| GrantId::UNSET, &[]).await?;
        let passed_txns = &state.locks.passed_txns;
        // A lock that leads to a key with another primary counts as stale, so the old primary is moved last.
        let mut last: Vec<Mutation> = Vec::new();
        for index in 0..self.parts.len {
            let mut mutations = self.parts.mutations(index).await?;
            last.extend(mutations.extract_if(.., |mutation| state.locks.primary() == Some(&mutation.key)));
            self.lock_durably(mutations, &|key| state.locks.grant(key), passed_txns).await?;
        }
        self.lock_durably(last, &|key| state.locks.grant(key), passed_txns).await?;
        let reads = ReadValidator::new(&self.owner.core, self.owner.start_ts, state.locks.unlocked_ranges());
        state.check_spill()?;
        match reads {
            Some(reads) => reads.run_now().await,
            None => Ok(()),
        }
    }

    fn primary_mutation(&self) -> Mutation {
        Mutation { op: Op::Lock as i32, key: self.primary.clone(), ..Mutation::default() }
    }

    fn entry_bytes(&self, mutation: &Mutation) -> usize {
        let prewrite = batch::entry_bytes(&mutation.key, mutation.value.len() + self.primary.len());
        prewrite.max(batch::unlock_entry_bytes(&mutation.key, Some(mutation.value.len())))
    }

    /// Takes replicated locks, each of which must still have the grant that `held` returns for its key.
    /// Returns the grant of the last lock. The committed locks of `passed_txns` may remain under the range locks,
    /// and are resolved.
    async fn lock_durably(
        &self,
        mutations: Vec<Mutation>,
        held: &(dyn Fn(&[u8]) -> GrantId + Sync),
        passed_txns: &[u64],
    ) -> Result<GrantId> {
        let cluster = &self.owner.core.cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut queue = BatchQueue::new(mutations);
        let mut grant = GrantId::UNSET;
        let entry_bytes = |mutation: &Mutation| self.entry_bytes(mutation);
        while !queue.is_empty() {
            // With a newer `for_update_ts`, a resolver that has seen the old lock cannot release the new
            // lock.
            let now = cluster.timestamp().await?;
            let request = |batch: &[Mutation]| self.lock_request(batch, now, held);
            let (batch, response) = queue.send(cluster, entry_bytes, request, |_| (), &mut backoff).await?;
            if let Some(error) = response.error {
                return Err(from_key_error(self.owner.start_ts, *error));
            }
            if let Some(blocker) = response.blocked_by {
                if !passed_txns.contains(&blocker.lock_version) {
                    return Err(Error::LockLost { key: blocker.key });
                }
                // The following keys probably have such locks too.
                let resolver = &self.owner.core.resolver;
                resolver
                    .resolve(vec![*blocker], Timestamp::ZERO, ResolveScope::Regions, &mut backoff)
                    .await?;
            }
            let mut locked = batch.iter().zip(&response.entries);
            if let Some((inserted, _)) =
                locked.find(|(mutation, entry)| mutation.op() == Op::Insert && entry.exists)
            {
                return Err(Error::AlreadyExists { key: inserted.key.clone() });
            }
            grant = response.entries.last().map_or(grant, |entry| GrantId(entry.grant));
            queue.put_back(batch.into_iter().skip(response.entries.len()).collect());
        }
        Ok(grant)
    }

    fn lock_request(
        &self,
        batch: &[Mutation],
        now: Timestamp,
        held: impl Fn(&[u8]) -> GrantId,
    ) -> LockReadRequest {
        let key = |mutation: &Mutation| lock_read_request::Key {
            key: mutation.key.clone(),
            shared: mutation.op() == Op::SharedLock,
            absent: AbsentKey::WriteIntent as i32,
            grant: held(&mutation.key).get(),
            ..Default::default()
        };
        LockReadRequest {
            start_version: self.owner.start_ts.0,
            primary_lock: self.primary.clone(),
            lock_ttl: self.owner.lock_ttl_ms(),
            for_update_ts: now.0,
            keys: batch.iter().map(key).collect(),
            on_conflict: OnConflict::Stop as i32,
            key_only: true,
            durable: true,
            ..LockReadRequest::default()
        }
    }

    /// Returns the number of parts that the transaction is serialized into.
    #[must_use]
    pub fn part_count(&self) -> usize {
        self.parts.len
    }

    /// Returns a part, which is small enough to be stored as one value. `index` must be below the number of
    /// parts.
    ///
    /// # Errors
    ///
    /// Fails if the part cannot be read.
    pub async fn part(&self, index: usize) -> Result<Bytes> {
        self.parts.get(index).await
    }

    /// Restores a transaction from its parts. Returns `Error::Protocol` if one is corrupt.
    pub(crate) fn decode(core: &Arc<TxnCore>, encoded: Vec<Bytes>) -> Result<PreparedTransaction> {
        let mut all = PrewriteRequest::default();
        let mut parts = Parts::default();
        for part in encoded {
            merge_part(&mut all, part.clone())?;
            parts.push(part);
        }
        Ok(PreparedTransaction::restored(core, all, parts))
    }

    /// Restores a transaction whose parts are stored under `keys`. Returns `None` if they have been deleted.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be read or a part is corrupt.
    pub async fn load(snapshot: Snapshot, keys: Vec<Bytes>) -> Result<Option<PreparedTransaction>> {
        let core = Arc::clone(snapshot.core());
        if keys.len() <= CACHED_PARTS_MAX {
            let mut stored = snapshot.batch_get(keys.clone()).await?;
            let parts: Option<Vec<Bytes>> = keys.iter().map(|key| stored.remove(key)).collect();
            return parts.map(|parts| PreparedTransaction::decode(&core, parts)).transpose();
        }
        let mut all = PrewriteRequest::default();
        for key in &keys {
            let Some(part) = snapshot.get(key).await? else { return Ok(None) };
            merge_part(&mut all, part)?;
        }
        let parts = Parts { len: keys.len(), local: SpillMap::default(), stored: Some((snapshot, keys)) };
        Ok(Some(PreparedTransaction::restored(&core, all, parts)))
    }

    fn restored(core: &Arc<TxnCore>, all: PrewriteRequest, parts: Parts) -> PreparedTransaction {
        let start_ts = Timestamp(all.start_version);
        let owner =
            LockOwner { core: Arc::clone(core), start_ts, started: Instant::now(), uses_range_locks: true };
        PreparedTransaction::new(owner, all.primary_lock, parts, all.range_locks)
    }

    /// Validates the range locks and stops all locks from expiring. The caller must have stored the
    /// transaction, because from now on only [`PreparedTransaction::commit`] and
    /// [`PreparedTransaction::rollback`] free them.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable. The transaction must then be rolled back.
    pub async fn make_permanent(&self) -> Result<()> {
        let request = TxnHeartBeatRequest {
            primary_lock: self.primary.clone(),
            start_version: self.owner.start_ts.0,
            advise_lock_ttl: ENDLESS_TTL_MS,
            ..TxnHeartBeatRequest::default()
        };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let response =
            self.owner.core.cluster.call(&txn_pd_key(&self.primary), &request, |_| (), &mut backoff).await?;
        if response.error.is_some() {
            return Err(Error::LockLost { key: self.primary.clone() });
        }
        // Had the primary lock been lost for a while, the locks that refer to it might have been removed.
        self.lock_durably(vec![self.primary_mutation()], &|_| self.primary_grant, &[]).await?;
        self.owner.renew(self.ranges.clone(), ENDLESS_TTL_MS).await?;
        let granted = self.ranges.iter().filter(|lock| lock.grant() != GrantId::UNSET);
        self.owner.validate(granted.cloned().collect(), Timestamp::ZERO).await
    }

    /// Commits the transaction at a timestamp above `decided`, which all callers must agree on. It never
    /// rolls back, and may be repeated or run by several clients at once.
    ///
    /// # Errors
    ///
    /// Fails if PD or a region stays unavailable. The commit must then be repeated.
    pub fn commit(&self, decided: Timestamp) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut is_committed = self.prewrite(vec![self.primary_mutation()], decided).await?;
            for index in 0..self.parts.len {
                if is_committed {
                    break;
                }
                let mutations = self.parts.mutations(index).await?;
                is_committed = self.prewrite(mutations, decided).await?;
            }
            let commit_ts = self.commit_primary().await?;
            for index in 0..self.parts.len {
                let mutations = self.parts.mutations(index).await?;
                self.commit_secondaries(mutations, commit_ts).await?;
            }
            self.owner.release_at(LockSet { keys: Vec::new(), ranges: self.ranges.clone() }, commit_ts).await
        })
    }

    async fn commit_secondaries(&self, mutations: Vec<Mutation>, commit_ts: Timestamp) -> Result<()> {
        let cluster = &self.owner.core.cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let entry_bytes = |mutation: &Mutation| self.entry_bytes(mutation);
        let request = |batch: &[Mutation]| {
            let keys = batch.iter().map(|mutation| mutation.key.clone()).collect();
            resolve_request(self.owner.start_ts.0, commit_ts.0, keys)
        };
        let mut queue = BatchQueue::new(mutations);
        while !queue.is_empty() {
            let (_, response) =
                queue.send(cluster, entry_bytes, request, allow_on_almost_full, &mut backoff).await?;
            check(response.error)?;
        }
        Ok(())
    }

    /// Prewrites mutations. Stops and returns `true` if the transaction turns out to be committed already.
    async fn prewrite(&self, mutations: Vec<Mutation>, decided: Timestamp) -> Result<bool> {
        let cluster = &self.owner.core.cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let entry_bytes = |mutation: &Mutation| self.entry_bytes(mutation);
        let request = |batch: &[Mutation]| PrewriteRequest {
            mutations: batch.to_vec(),
            primary_lock: self.primary.clone(),
            start_version: self.owner.start_ts.0,
            lock_ttl: LOCK_TTL_MS,
            pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck as i32; batch.len()],
            txn_size: batch.len() as u64,
            for_update_ts: decided.0,
            min_commit_ts: decided.next().0,
            ..PrewriteRequest::default()
        };
        let mut queue = BatchQueue::new(mutations);
        while !queue.is_empty() {
            let (_, response) =
                queue.send(cluster, entry_bytes, request, allow_on_almost_full, &mut backoff).await?;
            if !response.errors.is_empty() && self.is_committed().await? {
                return Ok(true);
            }
            check(response.errors.into_iter().next())?;
        }
        Ok(false)
    }

    async fn is_committed(&self) -> Result<bool> {
        let request = CheckTxnStatusRequest {
            primary_key: self.primary.clone(),
            lock_ts: self.owner.start_ts.0,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let response =
            self.owner.core.cluster.call(&txn_pd_key(&self.primary), &request, |_| (), &mut backoff).await?;
        Ok(response.commit_version > 0)
    }

    /// Commits the primary key, and returns the timestamp of whichever client did so first.
    async fn commit_primary(&self) -> Result<Timestamp> {
        let pd_key = txn_pd_key(&self.primary);
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        loop {
            let request = CommitRequest {
                start_version: self.owner.start_ts.0,
                keys: vec![self.primary.clone()],
                commit_version: self.owner.core.cluster.timestamp().await?.0,
                primary_key: self.primary.clone(),
                max_commit_version: u64::MAX,
                ..CommitRequest::default()
            };
            let response =
                self.owner.core.cluster.call(&pd_key, &request, allow_on_almost_full, &mut backoff).await?;
            // Even the store's own timestamp may be below a `min_commit_ts` that a reader has pushed.
            if response.error.as_ref().is_none_or(|error| error.commit_ts_expired.is_none()) {
                return check(response.error).map(|()| Timestamp(response.commit_version));
            }
        }
    }

    /// Releases all locks. It may be repeated, but must not follow an attempt to commit.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable. The rollback must then be repeated.
    pub fn rollback(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // `UpdateLocks` spares prepared key locks, so these are released with `PessimisticRollback`.
            let key_owner = LockOwner { uses_range_locks: false, ..self.owner.clone() };
            key_owner.release(LockSet { keys: vec![self.primary.clone()], ranges: Vec::new() }).await?;
            for index in 0..self.parts.len {
                let mutations = self.parts.mutations(index).await?;
                let keys = mutations.into_iter().map(|mutation| mutation.key).collect();
                key_owner.release(LockSet { keys, ranges: Vec::new() }).await?;
            }
            self.owner.release(LockSet { keys: Vec::new(), ranges: self.ranges.clone() }).await
        })
    }
}
