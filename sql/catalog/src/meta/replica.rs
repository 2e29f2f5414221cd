//! The records of the replication job that change too often to be part of the catalog, and the fence of its
//! writes.
//!
//! Invariant: every transaction of the job, including its catalog changes, locks and rewrites [`Progress`],
//! and fails unless that has the epoch of its attempt. Once the epoch has been advanced, no earlier attempt
//! commits anything, wherever it stalls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_client::{Client, LockOptions, Snapshot, Transaction, TxnMode, TxnOptions};
use rutile_cluster::jobs::{Claimant, Fence, FencedRecord, TokenKind};
use rutile_cluster::records::{UPDATE_RETRIES_MAX, decode, encode, update};
use rutile_error::{Error, Result};
use rutile_schema::model::job::{JobId, JobState};
use rutile_schema::model::replica::{BinlogPosition, Checkpoint, ReplicaJob, StatementId};
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, TableKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The key of the [`Progress`].
pub const PROGRESS_KEY: &[u8] = b"m/Pp";
/// Interval between checks whether a schema job has finished.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);

/// The epoch and the position. The record outlives its job, so that no epoch is used twice.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    epoch: u64,
    /// The [`ReplicaJob::origin`] to which the other fields belong.
    origin: u64,
    pub position: Option<BinlogPosition>,
    pub is_copied: bool,
    /// See [`Checkpoint::recopied`]. It does not belong to an origin.
    #[serde(default)]
    pub recopied: u64,
    /// The last schema change that has been committed beyond `position`.
    pub statement: Option<StatementId>,
    /// The schema job of `statement`, while it may still be rolled back.
    schema_job: Option<JobId>,
}

impl FencedRecord for Progress {
    const TOKEN_KIND: TokenKind = TokenKind::Epoch;

    fn token(&self) -> Option<u64> {
        Some(self.epoch)
    }

    fn set_token(&mut self, token: u64) {
        self.epoch = token;
    }
}

impl Progress {
    /// Reads the progress of a job.
    pub async fn read(snapshot: &Snapshot, job: &ReplicaJob) -> Result<Progress> {
        Ok(Progress::decode(snapshot.get(PROGRESS_KEY).await?)?.of(job))
    }

    fn decode(value: Option<Bytes>) -> Result<Progress> {
        value.map_or_else(|| Ok(Progress::default()), |value| decode(PROGRESS_KEY, &value))
    }

    /// Returns the job's initial progress if this progress is void.
    fn of(self, job: &ReplicaJob) -> Progress {
        if self.origin >= job.origin {
            return self;
        }
        let position = job.settings.start.clone();
        let is_copied = job.settings.start.is_some();
        let Progress { epoch, recopied, .. } = self;
        Progress { epoch, origin: job.origin, position, is_copied, recopied, ..Progress::default() }
    }

    fn advance(&mut self, position: Option<BinlogPosition>) {
        self.position = position;
        self.statement = None;
        self.schema_job = None;
    }
}

/// The job's other records. Each names the job that it belongs to.
#[derive(Debug, Clone, Copy)]
pub enum Record {
    /// [`Checkpoint::state`]
    State,
    Report,
    Notes,
    Hold,
}

impl Record {
    fn key(self) -> &'static [u8] {
        match self {
            Record::State => b"m/Ps",
            Record::Report => b"m/Pr",
            Record::Notes => b"m/Pn",
            Record::Hold => b"m/Ph",
        }
    }

    /// Reads the record, unless it is missing or belongs to another job.
    pub async fn read<T: DeserializeOwned>(self, snapshot: &Snapshot, job: &ReplicaJob) -> Result<Option<T>> {
        let Some(value) = snapshot.get(self.key()).await? else { return Ok(None) };
        let (owner, value): (u64, T) = decode(self.key(), &value)?;
        Ok((owner == job.id).then_some(value))
    }

    /// Reads the record, even if an earlier job has left it.
    pub async fn read_of_any_job<T: DeserializeOwned>(self, snapshot: &Snapshot) -> Result<Option<T>> {
        let Some(value) = snapshot.get(self.key()).await? else { return Ok(None) };
        let (_, value): (u64, T) = decode(self.key(), &value)?;
        Ok(Some(value))
    }

    /// Replaces the record without a fence, or deletes it for `None`.
    pub async fn write<T: Clone + Serialize + DeserializeOwned>(
        self,
        client: &Client,
        job: &ReplicaJob,
        value: Option<T>,
    ) -> Result<()> {
        let record = value.map(|value| (job.id, value));
        update::<(u64, T)>(client, self.key(), move |_| record.clone()).await
    }
}

/// Locks the progress in a transaction, and writes it back after `change`.
async fn rewrite(txn: &Transaction, change: impl FnOnce(&mut Progress) -> Result<()>) -> Result<Progress> {
    let options = LockOptions { return_values: true, ..LockOptions::default() };
    let locked = txn.locker().lock_keys(vec![Bytes::from_static(PROGRESS_KEY)], options).await?.pop();
    let mut progress = Progress::decode(locked.and_then(|locked| locked.value))?;
    change(&mut progress)?;
    txn.put(PROGRESS_KEY.to_vec(), encode(&progress)?)?;
    Ok(progress)
}

/// Changes the progress in a transaction of its own. The transaction is pessimistic, so a busy job cannot
/// starve it.
async fn transact(
    client: &Client,
    change: impl Fn(&Transaction, &mut Progress) -> Result<()> + Send + Sync,
) -> Result<Progress> {
    let mut retries = 0;
    loop {
        let options =
            TxnOptions { mode: TxnMode::Pessimistic, allow_on_almost_full: true, ..TxnOptions::default() };
        let txn = client.begin(options).await?;
        let progress = rewrite(&txn, |progress| change(&txn, progress)).await?;
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && retries < UPDATE_RETRIES_MAX => retries += 1,
            result => return Ok(result.map(|_| progress)?),
        }
    }
}

/// Ends the current epoch, and waits until nothing of it can take effect any more.
pub async fn depose(client: &Client) -> Result<()> {
    let advance = |_: &Transaction, progress: &mut Progress| {
        progress.epoch += 1;
        Ok(())
    };
    let progress = loop {
        match transact(client, advance).await {
            // A large transaction is committing.
            Err(Error::LockWaitTimeout) => {}
            result => break result?,
        }
    };
    settle(client, progress).await.map(drop)
}

/// Waits for the schema job that an earlier epoch has started, if any, and records its outcome.
async fn settle(client: &Client, progress: Progress) -> Result<Progress> {
    let Some(id) = progress.schema_job else { return Ok(progress) };
    let has_failed = loop {
        let snapshot = client.snapshot(client.timestamp().await?);
        match super::job(&snapshot, id).await?.map(|job| job.state) {
            Some(state) if !state.is_finished() => {}
            state => break state.is_some_and(|state| state != JobState::Done),
        }
        tokio::time::sleep(SETTLE_INTERVAL).await;
    };
    transact(client, |_, progress| {
        if progress.schema_job.take_if(|job| *job == id).is_some() && has_failed {
            progress.statement = None;
        }
        Ok(())
    })
    .await
}

/// The permission to write of one attempt to run the replication job.
#[derive(Debug)]
pub struct ReplicaFence {
    epoch: Fence,
    /// The name of the schema change that the attempt is running.
    pub statement: Mutex<Option<StatementId>>,
}

impl ReplicaFence {
    /// Begins an epoch for a running job, and returns the progress from which it continues.
    ///
    /// # Errors
    ///
    /// Also fails with `ReplicaNotRunning` if the job has been stopped or changed.
    pub async fn claim(
        client: &Client,
        job: &ReplicaJob,
        claimant: Claimant,
    ) -> Result<(ReplicaFence, Progress)> {
        let claimed = transact(client, |_, progress| {
            *progress = std::mem::take(progress).of(job);
            Fence::claim(progress, claimant).map(drop)
        });
        let progress = claimed.await?;
        // STOP REPLICA changes the job before it ends the epoch, so either this read sees the stop, or the
        // stop ends this epoch.
        let snapshot = client.snapshot(client.timestamp().await?);
        if super::variables(&snapshot).await?.replica.as_ref() != Some(job) {
            return Err(Error::ReplicaNotRunning);
        }
        let fence = ReplicaFence { epoch: Fence::of(&progress), statement: Mutex::default() };
        let progress = settle(client, progress).await?;
        fence.check(&progress)?;
        Ok((fence, progress))
    }

    fn check(&self, progress: &Progress) -> Result<()> {
        if self.epoch.admits(progress) { Ok(()) } else { Err(Error::ReplicaNotRunning) }
    }

    /// Ends the epoch like [`depose`], but fails if it has already ended.
    pub async fn resign(&self, client: &Client) -> Result<()> {
        let resigned = transact(client, |_, progress| {
            self.check(progress)?;
            progress.epoch += 1;
            Ok(())
        });
        let progress = resigned.await?;
        settle(client, progress).await.map(drop)
    }

    /// Makes a transaction that is about to commit depend on the epoch, and store `position` if there is one.
    pub async fn add_to(&self, txn: &Transaction, position: Option<BinlogPosition>) -> Result<()> {
        let rewritten = rewrite(txn, |progress| {
            if position.is_some() {
                progress.advance(position);
            }
            self.check(progress)
        });
        rewritten.await.map(drop)
    }

    /// Commits the writes of `write` in a transaction that depends on the epoch. `write` may run several
    /// times.
    pub async fn write(
        &self,
        client: &Client,
        write: impl Fn(&Transaction) -> Result<()> + Send + Sync,
    ) -> Result<()> {
        let written = transact(client, |txn, progress| {
            self.check(progress)?;
            write(txn)
        });
        written.await.map(drop)
    }

    /// Stores a position.
    pub async fn advance(&self, client: &Client, position: BinlogPosition) -> Result<()> {
        let advanced = transact(client, |_, progress| {
            progress.advance(Some(position.clone()));
            self.check(progress)
        });
        advanced.await.map(drop)
    }

    /// Stores a checkpoint.
    pub async fn save(&self, client: &Client, job: &ReplicaJob, checkpoint: Checkpoint) -> Result<()> {
        let state = Bytes::from(encode(&(job.id, checkpoint.state.clone()))?);
        let saved = transact(client, |txn, progress| {
            self.check(progress)?;
            if progress.position != checkpoint.position {
                progress.advance(checkpoint.position.clone());
            }
            progress.is_copied = checkpoint.is_copied;
            progress.recopied = checkpoint.recopied;
            Ok(txn.put(Record::State.key().to_vec(), state.clone())?)
        });
        saved.await.map(drop)
    }

    /// Makes a catalog change depend on the epoch. If this change decides the outcome of a named statement,
    /// it also stores the statement's name.
    async fn add_to_change(&self, txn: &Transaction, changes: &[CatalogChange]) -> Result<()> {
        let mut is_decisive = false;
        let mut schema_job = None;
        for change in changes {
            match change {
                CatalogChange::PutJob(job) => {
                    is_decisive = true;
                    schema_job = (job.state != JobState::Done).then_some(job.id);
                }
                // Events and spatial reference systems leave no job record.
                CatalogChange::PutProgram(..)
                | CatalogChange::DropProgram(_)
                | CatalogChange::PutSpatialSystems(_) => {
                    is_decisive = true;
                }
                _ => {}
            }
        }
        let statement = self.statement.lock().clone().filter(|_| is_decisive);
        let rewritten = rewrite(txn, |progress| {
            if statement.is_some() {
                progress.statement = statement;
                progress.schema_job = schema_job;
            }
            self.check(progress)
        });
        rewritten.await.map(drop)
    }
}

/// A session's level of access to replicated databases.
#[derive(Debug, Clone, Default)]
pub enum ReplicaAccess {
    #[default]
    Read,
    /// The session has run ADMIN ALLOW REPLICA WRITES.
    WriteWhileStopped,
    /// The session belongs to the job.
    Apply(Arc<ReplicaFence>),
    /// No session, but a step of a schema job, which was admitted when it was submitted.
    Admitted,
}

impl ReplicaAccess {
    /// Checks that the session may write to a database.
    ///
    /// # Errors
    ///
    /// Fails with error 1290, by which drivers recognize a replica.
    pub fn check(&self, schema: &InfoSchema, database: &str) -> Result<()> {
        let is_exempt = match self {
            ReplicaAccess::Read => false,
            ReplicaAccess::WriteWhileStopped => schema.replica_job().is_none_or(|job| job.run().is_none()),
            ReplicaAccess::Apply(_) | ReplicaAccess::Admitted => true,
        };
        if is_exempt || !schema.is_replicated(database) {
            return Ok(());
        }
        Err(Error::OptionPreventsStatement { option: format!("--read-only (`{database}` is a replica)") })
    }

    /// Checks that the session may commit these changes of `schema` in `txn`, and fences the changes that the
    /// replication job makes.
    pub(crate) async fn admit_change(
        &self,
        txn: &Transaction,
        schema: &InfoSchema,
        changes: &[CatalogChange],
    ) -> Result<()> {
        if let ReplicaAccess::Apply(fence) = self {
            return fence.add_to_change(txn, changes).await;
        }
        let check = |id: DatabaseId| {
            schema.database_by_id(id).map_or(Ok(()), |entry| self.check(schema, &entry.info.name))
        };
        changes.iter().try_for_each(|change| match change {
            CatalogChange::PutDatabase(info) => self.check(schema, &info.name),
            // Such a table can be left behind by a job. It can only be dropped or truncated.
            CatalogChange::PutTable(_, table) if table.is_unpublished => {
                // The change may give it another name or ID.
                let mut unpublished = schema.tables_with(TableKey::Unpublished);
                let (database, old) = unpublished
                    .find(|(_, old)| old.id == table.id || old.name == table.name)
                    .ok_or(Error::SchemaChanged)?;
                Err(Error::TableUnpublished { db: database.name.clone(), table: old.name.clone() })
            }
            CatalogChange::DropDatabase(id)
            | CatalogChange::PutTable(id, _)
            | CatalogChange::DropTable(id, _)
            | CatalogChange::DetachTable(id, _)
            | CatalogChange::PutProgram(id, _) => check(*id),
            CatalogChange::DropProgram(key) => check(key.database),
            _ => Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_void_only_for_a_later_origin() {
        let applied = BinlogPosition::parse("log.1:900");
        let start = BinlogPosition::parse("log.1:4");
        let progress = Progress { epoch: 7, origin: 5, position: applied.clone(), ..Progress::default() };
        let of = |origin| {
            let mut job = ReplicaJob { origin, ..ReplicaJob::default() };
            job.settings.start.clone_from(&start);
            let progress = progress.clone().of(&job);
            (progress.epoch, progress.position, progress.is_copied)
        };
        // A server that still knows an earlier job must not set the position back.
        assert_eq!([of(4), of(5)], [(7, applied.clone(), false), (7, applied, false)]);
        assert_eq!(of(6), (7, start.clone(), true));
    }
}
