//! The durable part of XA transactions: prepares branches, and commits or rolls them back from any SQL
//! server. The states of a session's branch are in `crate::transaction::xa`.
//!
//! Every step is a compare-and-swap on the branch's record ([`PreparedBranch`]), followed by work that any
//! number of servers may repeat:
//!
//! | State | Entered when | If its server dies |
//! |---|---|---|
//! | No record | The locks are replicated, but still expire | The locks expire |
//! | `Preparing` | The write set is stored; the locks are made permanent next | Another server rolls back |
//! | `Prepared` | XA PREPARE succeeds | Nothing happens |
//! | `Committing`, `RollingBack` | XA COMMIT or XA ROLLBACK has decided | Another server finishes |
//!
//! The record and the write set are deleted last.

mod recovery;

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashSet;
use rutile_client::{
    Client, CommitGate, PreparedTransaction, PrivateWrites, SpillConfig, Transaction, TxnOptions,
};
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub use self::recovery::Backlog;
use rutile_catalog::Catalog;
use rutile_catalog::meta::prepared::{self, BranchState, PreparedBranch};
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_cluster::peers::PeerRequest;
use rutile_cluster::records;
use rutile_error::{Error, Result};
use rutile_parser::ast::Xid;
use rutile_schema::model::{TableDelta, TableId};
use rutile_statistics::Statistics;

/// Maximum number of attempts to change a record that others change too.
const ATTEMPTS_MAX: usize = 20;
/// Delay before a decided branch is finished again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time for which a statement waits for the other servers to tell whether they use an XID.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks whether a session of a server has a branch with the XID of this record key and, if `record` is set,
/// keeps that prepared branch attached. The answer only makes errors timely: the record decides even if a
/// server does not answer.
#[derive(Clone, Serialize, Deserialize)]
struct HasBranch {
    key: Vec<u8>,
    record: Option<u64>,
}

impl PeerRequest for HasBranch {
    const METHOD: &'static str = "has_xa_branch";
    type Response = bool;
}

/// The XA resource manager of one SQL server.
pub struct XaManager {
    catalog: Arc<Catalog>,
    statistics: Arc<Statistics>,
    /// The record keys of the XIDs of this server's sessions.
    started: Arc<DashSet<Vec<u8>>>,
    /// The ids of the records that a session of this server is preparing, keeps attached or is finishing.
    attached: Arc<DashSet<u64>>,
    backlog: parking_lot::Mutex<Backlog>,
}

/// Reserves an XID or a record for one session until it is dropped.
pub struct Claim<T: Eq + Hash> {
    claimed: Arc<DashSet<T>>,
    value: T,
}

impl<T: Eq + Hash + Clone> Claim<T> {
    fn new(claimed: &Arc<DashSet<T>>, value: T) -> Option<Claim<T>> {
        claimed.insert(value.clone()).then(|| Claim { claimed: Arc::clone(claimed), value })
    }
}

impl<T: Eq + Hash> Drop for Claim<T> {
    fn drop(&mut self) {
        self.claimed.remove(&self.value);
    }
}

/// The work of a branch that is about to be prepared.
pub struct BranchWork<'a> {
    /// The KV transaction, if any statement has started it.
    pub txn: Option<&'a Transaction>,
    /// The tables used, each with the version of its definition.
    pub tables: Vec<(TableId, i64)>,
    pub changes: &'a [TableDelta],
    /// The check that the tables are still locked.
    pub gate: Option<Arc<SchemaGate>>,
}

/// A prepared branch that one session is to finish. Dropping it detaches the branch.
pub struct AttachedBranch {
    record: PreparedBranch,
    /// Changes to temporary tables, which are lost when the branch is detached.
    temporary: PrivateWrites,
    _claim: Claim<u64>,
}

impl AttachedBranch {
    /// Returns whether the branch has written or locked rows of permanent tables.
    pub fn has_writes(&self) -> bool {
        self.record.parts > 0
    }
}

impl XaManager {
    /// Creates the resource manager.
    pub fn new(catalog: Arc<Catalog>, statistics: Arc<Statistics>) -> Arc<XaManager> {
        let started = Arc::new(DashSet::<Vec<u8>>::new());
        let attached = Arc::new(DashSet::<u64>::new());
        let keys = Arc::clone(&started);
        let records = Arc::clone(&attached);
        catalog.peers().handle(move |HasBranch { key, record }: HasBranch| {
            std::future::ready(keys.contains(&key) && record.is_none_or(|id| records.contains(&id)))
        });
        Arc::new(XaManager { catalog, statistics, started, attached, backlog: parking_lot::Mutex::default() })
    }

    fn client(&self) -> &Client {
        self.catalog.client()
    }

    async fn is_used_elsewhere(&self, xid: &Xid, record: Option<u64>) -> bool {
        let request = HasBranch { key: prepared::branch_key(xid), record };
        let answers = self.catalog.peers().call_others(request, PEER_TIMEOUT).await;
        answers.iter().any(|(_, answer)| matches!(answer, Ok(true)))
    }

    /// Reserves the XID of a new branch.
    ///
    /// # Errors
    ///
    /// Fails with `XaDuplicateXid` if a session or a prepared branch has the XID.
    pub async fn start(&self, xid: &Xid) -> Result<Claim<Vec<u8>>> {
        let claim = Claim::new(&self.started, prepared::branch_key(xid)).ok_or(Error::XaDuplicateXid)?;
        // A session gives up its XID only after it has stored its record, so the record is read last.
        if self.is_used_elsewhere(xid, None).await || self.undecided(xid).await?.is_some() {
            Err(Error::XaDuplicateXid)
        } else {
            Ok(claim)
        }
    }

    /// Checks that the stores can keep a prepared branch's locks.
    ///
    /// # Errors
    ///
    /// Fails with a not-supported error on TiKV.
    pub fn check_supported(&self) -> Result<()> {
        if self.client().is_on_tikv() { Err(Error::not_supported("XA PREPARE on TiKV")) } else { Ok(()) }
    }

    /// Prepares a branch and ends its KV transaction. The branch is rolled back if it is undecided after
    /// `timeout_ms`.
    ///
    /// # Errors
    ///
    /// Fails if a lock was lost, a table has changed, the XID is a duplicate or the cluster is unavailable.
    /// The branch is then rolled back, unless the error is `ResultUndetermined`.
    pub async fn prepare(
        &self,
        xid: &Xid,
        work: BranchWork<'_>,
        timeout_ms: Option<u64>,
    ) -> Result<AttachedBranch> {
        if let Some(gate) = &work.gate {
            gate.wait().await?;
        }
        let id = self.client().timestamp().await?.0;
        let claim =
            Claim::new(&self.attached, id).ok_or_else(|| Error::internal("a timestamp was issued twice"))?;
        let (txn, temporary) = match work.txn {
            Some(txn) => txn.prepare(prepared::PRIMARY_PREFIX).await?,
            None => (None, PrivateWrites::default()),
        };
        let record = PreparedBranch {
            id,
            gtrid: xid.gtrid.clone(),
            bqual: xid.bqual.clone(),
            format_id: xid.format_id,
            state: BranchState::Preparing,
            server: self.catalog.membership().server_id(),
            parts: txn.as_ref().map_or(0, PreparedTransaction::part_count) as u32,
            tables: work.tables,
            changes: work.changes.to_vec(),
            timeout_ms,
        };
        let stored = async {
            self.insert(&record, txn.as_ref()).await?;
            if let Some(txn) = &txn {
                txn.make_permanent().await?;
            }
            Ok::<(), Error>(())
        };
        let result = match stored.await {
            Ok(()) => self.advance(&record, BranchState::Prepared, work.gate.map(|gate| gate as _)).await,
            // The record is at most `Preparing`, from where it can only be rolled back.
            Err(Error::ResultUndetermined) => Err(Error::XaRolledBack),
            Err(error) => Err(error),
        };
        let error = match result {
            Ok(Some(record)) => return Ok(AttachedBranch { record, temporary, _claim: claim }),
            Ok(None) => Error::XaRolledBack,
            Err(Error::ResultUndetermined) => return Err(Error::ResultUndetermined),
            Err(error) => error,
        };
        let cleanup = async {
            self.abandon(&record).await?;
            if let Some(txn) = &txn {
                txn.rollback().await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = cleanup.await {
            tracing::warn!(%error, "failed to roll back an XA transaction that could not be prepared");
        }
        Err(error)
    }

    /// Takes over a detached branch in order to finish it.
    ///
    /// # Errors
    ///
    /// Fails with `XaUnknownXid` if there is no such branch, or another session has it.
    pub async fn attach(&self, xid: &Xid) -> Result<AttachedBranch> {
        let record = self.undecided(xid).await?.filter(|record| record.format_id == xid.format_id);
        let record = record.ok_or(Error::XaUnknownXid)?;
        if self.is_used_elsewhere(xid, Some(record.id)).await {
            return Err(Error::XaUnknownXid);
        }
        let claim = Claim::new(&self.attached, record.id).ok_or(Error::XaUnknownXid)?;
        Ok(AttachedBranch { record, temporary: PrivateWrites::default(), _claim: claim })
    }

    /// Records the decision for a branch, if `gate` allows it. [`XaManager::carry_out`] must follow.
    ///
    /// # Errors
    ///
    /// Fails with `XaUnknownXid` if another session has decided first, and with `ResultUndetermined` if the
    /// decision may be recorded but is left to the recovery. After any other error, the branch is still
    /// prepared.
    pub async fn decide(
        &self,
        branch: &mut AttachedBranch,
        commit: bool,
        gate: Option<Arc<SchemaGate>>,
    ) -> Result<()> {
        let state = match (commit, branch.record.state) {
            (true, BranchState::Prepared) => BranchState::Committing(self.client().timestamp().await?.0),
            (true, _) => return Err(Error::XaUnknownXid),
            (false, _) => BranchState::RollingBack,
        };
        let Some(record) = self.advance(&branch.record, state, gate.map(|gate| gate as _)).await? else {
            // The other session's decision must be visible when this one learns that the branch is gone.
            return Err(match self.undecided(&branch.record.xid()).await? {
                Some(record) if record.id == branch.record.id => Error::XaRetry,
                _ => Error::XaUnknownXid,
            });
        };
        branch.record = record;
        Ok(())
    }

    /// Commits or rolls back a decided branch. It waits for unavailable stores until `cancel` is cancelled.
    ///
    /// # Errors
    ///
    /// Fails with `ResultUndetermined` if the work is left to the recovery.
    pub async fn carry_out(&self, branch: AttachedBranch, cancel: &CancellationToken) -> Result<()> {
        while let Err(error) = self.finish(&branch.record).await {
            tracing::warn!(%error, "failed to finish a decided XA transaction");
            let is_transient = matches!(error, Error::PdUnavailable { .. } | Error::RegionUnavailable { .. });
            if !is_transient || cancel.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await.is_none() {
                return Err(Error::ResultUndetermined);
            }
        }
        if matches!(branch.record.state, BranchState::Committing(_)) {
            branch.temporary.apply().await;
        }
        Ok(())
    }

    /// Returns the XIDs of the prepared branches, oldest first. Decided branches are finished first, so the
    /// outcome of every branch that is not listed is visible.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn list(&self) -> Result<Vec<Xid>> {
        let mut records = prepared::branches(self.client()).await?;
        records.sort_by_key(|record| record.id);
        let mut xids = Vec::new();
        for record in &records {
            match record.state {
                BranchState::Preparing => {}
                BranchState::Prepared => xids.push(record.xid()),
                BranchState::Committing(_) | BranchState::RollingBack => self.finish(record).await?,
            }
        }
        Ok(xids)
    }

    /// Finishes the branches that have been decided.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn finish_decided(&self) -> Result<()> {
        self.list().await.map(drop)
    }

    /// Returns the record with an XID's key, unless it has been decided. In that case the branch is finished.
    async fn undecided(&self, xid: &Xid) -> Result<Option<PreparedBranch>> {
        let key = prepared::branch_key(xid);
        let snapshot = self.client().snapshot(self.client().timestamp().await?);
        let Some(value) = snapshot.get(&key).await? else { return Ok(None) };
        let record: PreparedBranch = records::decode(&key, &value)?;
        match record.state {
            BranchState::Preparing | BranchState::Prepared => Ok(Some(record)),
            BranchState::Committing(_) | BranchState::RollingBack => {
                self.finish(&record).await.map(|()| None)
            }
        }
    }

    /// Stores a new record and its write set atomically.
    async fn insert(&self, record: &PreparedBranch, write_set: Option<&PreparedTransaction>) -> Result<()> {
        let options = TxnOptions { spill: Some(SpillConfig::default()), ..TxnOptions::default() };
        let txn = self.client().begin(options).await?;
        if txn.get(&record.key()).await?.is_some() {
            return Err(Error::XaDuplicateXid);
        }
        txn.put(record.key(), records::encode(record)?)?;
        if let Some(write_set) = write_set {
            for (index, key) in record.part_keys().into_iter().enumerate() {
                let part = write_set.part(index).await?;
                txn.put(key, part)?;
                txn.spill_if_needed().await?;
            }
        }
        match txn.commit().await {
            Err(rutile_client::Error::WriteConflict { key, .. }) if key == record.key() => {
                Err(Error::XaDuplicateXid)
            }
            result => Ok(result.map(drop)?),
        }
    }

    /// Moves a record to another state and returns it. Returns `None` if the record has changed.
    async fn advance(
        &self,
        record: &PreparedBranch,
        state: BranchState,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Result<Option<PreparedBranch>> {
        let next = PreparedBranch { state, server: self.catalog.membership().server_id(), ..record.clone() };
        Ok(self.replace(record, Some(&next), gate).await?.then_some(next))
    }

    /// Replaces a record, or deletes it with its write set. Returns false if the record has changed.
    async fn replace(
        &self,
        record: &PreparedBranch,
        next: Option<&PreparedBranch>,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Result<bool> {
        let key = record.key();
        for _ in 0..ATTEMPTS_MAX {
            let txn = self
                .client()
                .begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() })
                .await?;
            let stored = txn.get(&key).await?.map(|value| records::decode::<PreparedBranch>(&key, &value));
            if stored.transpose()?.as_ref() != Some(record) {
                return Ok(false);
            }
            match next {
                Some(next) => txn.put(key.clone(), records::encode(next)?)?,
                None => {
                    record.part_keys().into_iter().chain([key.clone()]).try_for_each(|key| txn.delete(key))?
                }
            }
            match txn.commit_with_gate(gate.clone()).await {
                Err(error) if error.is_retryable_transaction() => {}
                result => return Ok(result.map(|_| true)?),
            }
        }
        Err(Error::XaRetry)
    }

    /// Rolls back a branch unless its record has changed.
    async fn abandon(&self, record: &PreparedBranch) -> Result<()> {
        match self.advance(record, BranchState::RollingBack, None).await? {
            Some(record) => self.finish(&record).await,
            None => Ok(()),
        }
    }

    /// Carries out the decision in a record, and deletes the record.
    async fn finish(&self, record: &PreparedBranch) -> Result<()> {
        let keys: Vec<Bytes> = record.part_keys().into_iter().map(Bytes::from).collect();
        if !keys.is_empty() {
            let snapshot = self.client().snapshot(self.client().timestamp().await?);
            let Some(txn) = PreparedTransaction::load(snapshot, keys).await? else {
                // Another server has finished the branch.
                return Ok(());
            };
            match record.state {
                BranchState::Committing(decided) => txn.commit(Timestamp(decided)).await?,
                _ => txn.rollback().await?,
            }
        }
        if self.replace(record, None, None).await? && matches!(record.state, BranchState::Committing(_)) {
            self.statistics.record_changes(&record.changes);
        }
        Ok(())
    }
}
