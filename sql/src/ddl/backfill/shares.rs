//! All SQL servers fill an index together: the job's server gives each of the others some regions of a piece.
//!
//! Shares are noted in the catalog, where each server finds its own and says what came of it. The job's server holds the snapshot, and
//! does a share itself whose server fails or goes silent. To fill a range twice at one timestamp does no harm: it is the same entries.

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

/// Fewer regions are done before another server has heard of them.
const REGIONS_MIN: usize = 2;
/// How often the job's server looks what has become of a share.
const LOOK: Duration = Duration::from_millis(100);

impl Filling<'_> {
    /// Fills a piece in, with the other servers where it is large. Answers in how many parts, too.
    pub(super) async fn shared(&self, job: JobId, piece: &KeyRange) -> Result<(Filled, usize)> {
        let catalog =
            self.ctx.catalog.as_deref().ok_or_else(|| Error::internal("a job without a catalog"))?;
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
        // The others stop, too, if this server does.
        edit(job, &self.ctx.client, |noted| noted.retain(|server, share| shares.get(server) != Some(share)))
            .await?;
        all
    }

    /// This server's rows of a piece, and those of others.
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

    /// What came of a share, there or, after all, here.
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

/// Changes what is noted of a job's shares.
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

/// Does this server's shares of others' jobs.
#[derive(Default)]
pub struct Helper(HashMap<JobId, Helping>);

/// Stops when it is dropped.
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
    /// Begins the shares that these jobs have for this server, and ends all others.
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

/// Does a share and says so. One that fails is given back: the job's server meets the error itself, if it lies in the rows.
async fn help(job: JobId, share: Share, progress: Arc<Progress>, host: Host) {
    let filled = contained("share of a schema change", fill(job, &share, &progress, &host)).await;
    match &filled {
        Ok(filled) => tracing::info!(job = job.0, rows = filled.rows, "has filled in its share of an index"),
        Err(error) => tracing::info!(job = job.0, code = error.code(), "gives its share of an index back"),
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
        tracing::info!(job = job.0, %error, "a share of an index will be done again");
    }
}

async fn fill(job: JobId, share: &Share, progress: &Progress, host: &Host) -> Result<Filled> {
    host.catalog.refresh().await?;
    let job = meta::job(&host.catalog.client().snapshot(Timestamp::MAX), job).await?;
    let work = job.and_then(|job| job.work).ok_or(Error::SchemaChanged)?;
    let ctx = host.context(&work.settings, progress);
    let (_, present) = ctx.schema.table_by_id(work.old.id).ok_or(Error::SchemaChanged)?;
    // A copy is in no schema yet.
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
