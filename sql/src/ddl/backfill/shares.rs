//! Distributed backfill: the job owner assigns some regions of each range to every other SQL server.
//!
//! Subtasks are stored in the catalog, where each server finds its own and reports the result. The job owner
//! holds the snapshot, and runs a subtask itself if its server fails or becomes unresponsive. Backfilling a
//! range twice at the same timestamp is harmless because it writes the same entries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rutile_client::{Client, KeyRange, Timestamp, TxnOptions};
use tokio::task::JoinHandle;

use super::{Filling, indexes_of};
use crate::ddl::job::context::Host;
use crate::ddl::job::progress::{Halt, Progress};
use rutile_catalog::Catalog;
use rutile_catalog::meta;
use rutile_catalog::meta::Meta;
use rutile_catalog::model::job::{Filled, JobId, Share, Shares};
use rutile_error::panic::contained;
use rutile_error::{Error, Result};

/// Minimum number of regions per subtask. Fewer would finish locally before another server noticed them.
const REGIONS_MIN: usize = 2;
/// Interval at which the job owner polls a subtask.
const LOOK: Duration = Duration::from_millis(100);

impl Filling<'_> {
    /// Backfills a range, distributing it if it is large. Also returns the number of parts.
    pub(super) async fn shared(&self, job: JobId, piece: &KeyRange) -> Result<(Filled, usize)> {
        let catalog =
            self.ctx.catalog.as_deref().ok_or_else(|| Error::internal("DDL job has no catalog"))?;
        let (own, shares) = self.divide(piece, catalog).await?;
        if shares.is_empty() {
            return Ok((self.piece(own).await?, 1));
        }
        edit(job, &self.ctx.client, |noted| noted.clone_from(&shares)).await?;
        let all = async {
            let mut all = self.piece(own).await?;
            for (server, share) in &shares {
                let filled = self.await_share(job, *server, share, catalog).await?;
                all.rows += filled.rows;
                all.entries += filled.entries;
            }
            Ok((all, 1 + shares.len()))
        };
        let all = all.await;
        // Remove the subtasks even after a failure, so that the other servers stop too.
        edit(job, &self.ctx.client, |noted| noted.retain(|server, share| shares.get(server) != Some(share)))
            .await?;
        all
    }

    /// Splits a range into this server's part and subtasks for the other servers.
    async fn divide(&self, piece: &KeyRange, catalog: &Catalog) -> Result<(KeyRange, Shares)> {
        let regions = self.ctx.client.regions(piece).await?;
        let (mut own, mut shares) = (piece.clone(), Shares::new());
        if regions.len() < 2 * REGIONS_MIN || self.progress.limit().is_some() {
            return Ok((own, shares));
        }
        let mut others = catalog.responding_servers().await?;
        others.retain(|server| *server != catalog.server_id());
        let parts = (others.len() + 1).min(regions.len() / REGIONS_MIN);
        for (part, server) in (1..parts).rev().zip(others) {
            let end = std::mem::replace(&mut own.end, regions[part * regions.len() / parts].1.start.clone());
            let (indexes, rows) =
                (self.indexes.iter().map(|index| index.id).collect(), (own.end.to_vec(), end.to_vec()));
            shares.insert(server, Share { table: self.table.id, indexes, rows, at: self.ts.0, filled: None });
        }
        Ok((own, shares))
    }

    /// Waits for the result of a subtask, running it locally if its server fails.
    async fn await_share(&self, job: JobId, server: u64, share: &Share, catalog: &Catalog) -> Result<Filled> {
        loop {
            self.ctx.check_cancelled()?;
            let noted = meta::shares(&self.ctx.client.snapshot(Timestamp::MAX), job).await?.remove(&server);
            match noted.filter(|noted| (&noted.rows, noted.at) == (&share.rows, share.at)) {
                Some(Share { filled: Some(filled), .. }) => {
                    self.progress.pace(filled.rows).await;
                    return Ok(filled);
                }
                Some(_) if catalog.responding_servers().await?.contains(&server) => {
                    tokio::time::sleep(LOOK).await
                }
                _ => return self.piece(range_of(share)).await,
            }
        }
    }
}

fn range_of(share: &Share) -> KeyRange {
    KeyRange::new(share.rows.0.clone(), share.rows.1.clone())
}

/// Atomically updates the stored subtasks of a job.
async fn edit(job: JobId, client: &Client, edit: impl Fn(&mut Shares)) -> Result<()> {
    loop {
        let txn = client.begin(TxnOptions::default()).await?;
        let mut shares = meta::shares(&client.snapshot(txn.start_ts().await?), job).await?;
        edit(&mut shares);
        Meta::new(&txn).await?.put_shares(job, &shares)?;
        match txn.commit().await.map_err(Error::from) {
            Err(Error::WriteConflict { .. }) => {}
            result => return result.map(drop),
        }
    }
}

/// Runs the subtasks that other servers' jobs assign to this server.
#[derive(Default)]
pub struct Helper(HashMap<JobId, Helping>);

/// A running subtask, which stops when dropped.
struct Helping {
    share: Share,
    progress: Arc<Progress>,
    task: JoinHandle<()>,
}

impl Drop for Helping {
    fn drop(&mut self) {
        self.progress.halt(Halt::LetGo);
    }
}

impl Helper {
    /// Starts the subtasks that `jobs` assign to this server and stops all others.
    ///
    /// # Errors
    ///
    /// Fails if the subtasks cannot be read.
    pub async fn look(&mut self, jobs: Vec<JobId>, host: &Host) -> Result<()> {
        self.0.retain(|job, helping| jobs.contains(job) && !helping.task.is_finished());
        for job in jobs {
            let mut shares = meta::shares(&host.catalog.client().snapshot(Timestamp::MAX), job).await?;
            match shares.remove(&host.catalog.server_id()).filter(|share| share.filled.is_none()) {
                Some(share) if self.0.get(&job).is_some_and(|helping| helping.share == share) => {}
                Some(share) => {
                    let progress = Arc::<Progress>::default();
                    let task = tokio::spawn(help(job, share.clone(), Arc::clone(&progress), host.clone()));
                    self.0.insert(job, Helping { share, progress, task });
                }
                None => drop(self.0.remove(&job)),
            }
        }
        Ok(())
    }
}

/// Runs a subtask and reports its result. A failed subtask is handed back, so the job owner hits the error
/// itself if the data caused it.
async fn help(job: JobId, share: Share, progress: Arc<Progress>, host: Host) {
    let filled = contained("backfill subtask", fill(job, &share, &progress, &host)).await;
    match &filled {
        Ok(filled) => tracing::info!(job = job.0, rows = filled.rows, "backfill subtask finished"),
        Err(error) => tracing::info!(job = job.0, code = error.code(), "backfill subtask failed; returning it to the job owner"),
    }
    let (own, filled) =
        (host.catalog.server_id(), filled.ok().map(|filled| Filled { overlapped: true, ..filled }));
    let tell = |shares: &mut Shares| {
        if shares.get(&own) == Some(&share) {
            shares.remove(&own);
            shares.extend(filled.map(|_| (own, Share { filled, ..share.clone() })));
        }
    };
    if let Err(error) = edit(job, host.catalog.client(), tell).await {
        tracing::info!(job = job.0, %error, "failed to report a backfill subtask; it will be rerun");
    }
}

async fn fill(job: JobId, share: &Share, progress: &Progress, host: &Host) -> Result<Filled> {
    host.catalog.refresh().await?;
    let job = meta::job(&host.catalog.client().snapshot(Timestamp::MAX), job).await?;
    let work = job.and_then(|job| job.work).ok_or(Error::SchemaChanged)?;
    let ctx = host.context(&work.settings, progress);
    let (_, present) = ctx.schema.table_by_id(work.old.id).ok_or(Error::SchemaChanged)?;
    // The target of a rebuild is not in the schema yet.
    let table = if work.anew { &work.target } else { present }
        .physical_tables()
        .find(|table| table.id == share.table);
    let table = Arc::new(table.ok_or(Error::SchemaChanged)?.clone());
    let indexes = indexes_of(&table, &share.indexes);
    if indexes.len() < share.indexes.len() {
        return Err(Error::SchemaChanged);
    }
    Filling::begin(&table, &indexes, Timestamp(share.at), progress, &ctx).piece(range_of(share)).await
}
