//! Goes on with jobs whose servers are gone, and forgets old ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::{Timestamp, TxnMode, TxnOptions};
use tokio_util::sync::CancellationToken;

use super::context::Host;
use super::progress::Progress;
use super::run::Runner;
use super::{queue, step};
use crate::catalog::job::{JobError, JobId, JobProgress, JobState, Stage};
use crate::catalog::meta::{self, Meta};
use crate::catalog::model::{Change, TableChange, TableId, TableInfo};
use crate::contained::contained;
use crate::ddl::backfill::shares::Helper;
use crate::{Error, Result};

/// How often a server looks for jobs that nobody has.
const TICK: Duration = Duration::from_millis(250);
/// Ticks between two looks at what is over.
const FORGET_TICKS: u32 = 60;
/// A job of this server that it does not run for so long has ended with a fault, and has not just begun.
const BEGIN_MAX: Duration = Duration::from_secs(2);
/// So many jobs are kept when they are over.
const HISTORY_MAX: usize = 1000;

/// Works until the server stops.
pub async fn keep(host: Host, stop: CancellationToken) {
    let (mut tick, mut idle) = (0u32, HashMap::new());
    let mut helper = Helper::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(TICK) => {}
        }
        tick = tick.wrapping_add(1);
        let turn = async {
            adopt_abandoned(&host, &mut idle).await?;
            let jobs =
                changing(&host).into_iter().filter(|(_, change)| change.server != host.catalog.server_id());
            helper.look(jobs.map(|(_, change)| JobId(change.job as i64)).collect(), &host).await?;
            if tick.is_multiple_of(FORGET_TICKS) && host.catalog.leads().await? {
                forget(&host).await?;
            }
            Ok(())
        };
        if let Err(error) = contained("schema changes", turn).await {
            tracing::info!(%error, "abandoned schema changes wait for the next turn");
        }
    }
}

/// The tables that a job is about, by what they say themselves.
fn changing(host: &Host) -> Vec<(TableId, TableChange)> {
    let schema = host.catalog.snapshot();
    let recorded = |table: &TableInfo| table.change.filter(|change| change.recorded);
    schema.all_tables().filter_map(|(_, table)| Some((table.id, recorded(table)?))).collect()
}

/// `idle`: since when this server does not run jobs that it has.
async fn adopt_abandoned(host: &Host, idle: &mut HashMap<u64, Instant>) -> Result<()> {
    let own = host.catalog.server_id();
    let is_running =
        |change: &TableChange| change.server == own && host.catalog.has_job(JobId(change.job as i64));
    let mut others = changing(host);
    others.retain(|(_, change)| !is_running(change));
    let own_jobs = others.iter().map(|(_, change)| change).filter(|change| change.server == own);
    let since = |job: u64| (job, idle.get(&job).copied().unwrap_or_else(Instant::now));
    *idle = own_jobs.map(|change| since(change.job)).collect();
    if others.is_empty() {
        return Ok(());
    }
    let responding = host.catalog.responding_servers().await?;
    let leads = responding.first() == Some(&own);
    for (table, change) in others {
        let has_ended = idle.get(&change.job).is_some_and(|since| since.elapsed() > BEGIN_MAX);
        // A server that is slow learns with its next step that the job is another's.
        if has_ended || leads && !responding.contains(&change.server) {
            adopt(table, change, host).await?;
        }
    }
    Ok(())
}

async fn adopt(table: TableId, change: TableChange, host: &Host) -> Result<()> {
    let id = JobId(change.job as i64);
    let client = host.catalog.client();
    let snapshot = client.snapshot(client.timestamp().await?);
    let Some(mut job) = meta::job(&snapshot, id).await? else { return release(table, change, host).await };
    let own = host.catalog.server_id();
    // Also a job that was another server's meanwhile: its task here has to end first, or both would believe to have it.
    if host.catalog.has_job(id) {
        return Ok(());
    }
    if job.server == own {
        job.state = JobState::RollingBack;
        let fault = Error::internal("the schema change ended with an internal error");
        job.error.get_or_insert_with(|| JobError::of(&fault));
    }
    let known = meta::progress(&snapshot, id).await?;
    job.server = own;
    let schema = host
        .catalog
        .change(|schema, _| {
            let (database, present) = schema.table_by_id(table).ok_or(Error::SchemaChanged)?;
            if !present.change.is_some_and(|now| now.is(change)) {
                return Err(Error::SchemaChanged);
            }
            let info =
                TableInfo { change: Some(step::change_of(&job, change.access)), ..TableInfo::clone(present) };
            Ok(vec![Change::PutTable(database.id, Arc::new(info)), Change::PutJob(Arc::new(job.clone()))])
        })
        .await;
    match schema {
        // Another server was first, or it has ended.
        Err(Error::SchemaChanged) => return Ok(()),
        result => drop(result?),
    }
    let stage = job.work.as_ref().map(|work| work.stage);
    // The last rows of a copy come when nobody writes any more.
    let is_of = |known: &JobProgress| {
        Some(known.stage) == stage || (known.stage, stage) == (Stage::Copying, Some(Stage::Frozen))
    };
    let known = known.filter(is_of);
    tracing::info!(job = id.0, kind = job.kind, table = job.table, "goes on with a schema change");
    let progress = known.as_ref().map_or_else(Progress::default, Progress::resumed);
    drop(Runner::resumed(job, progress, host.clone()).start());
    Ok(())
}

/// Both are written together: the stores have lost the job's record. The table stays as it is, and can be used again.
async fn release(table: TableId, change: TableChange, host: &Host) -> Result<()> {
    let released = host.catalog.change(|schema, _| {
        let present = schema.table_by_id(table);
        let present = present.filter(|(_, present)| present.change.is_some_and(|now| now.is(change)));
        Ok(present.map(|(database, present)| present.undo_change(database.id)).into_iter().collect())
    });
    let schema = released.await?;
    let name = schema.table_by_id(table).map_or("", |(_, table)| &table.name);
    tracing::error!(job = change.job, table = name, "the record of a schema change is lost: check the table");
    Ok(())
}

/// Forgets all but the last jobs that are over, and ends those whose servers are gone before they began.
async fn forget(host: &Host) -> Result<()> {
    let client = host.catalog.client();
    let snapshot = client.snapshot(Timestamp::MAX);
    let servers = host.catalog.live_servers().await?;
    for job in meta::jobs(&snapshot).await? {
        if job.state == JobState::Queueing && !servers.contains(&job.server) {
            queue::give_up(job, &Error::QueryInterrupted, &host.catalog).await?;
        }
    }
    let ids = meta::job_ids(&snapshot).await?;
    let running: Vec<JobId> = changing(host).iter().map(|(_, change)| JobId(change.job as i64)).collect();
    let Some(excess) = ids.len().checked_sub(HISTORY_MAX).filter(|excess| *excess > 0) else { return Ok(()) };
    let mut old = ids;
    old.truncate(excess);
    old.retain(|id| !running.contains(id));
    let txn = client.begin(TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }).await?;
    let meta = Meta::new(&txn).await?;
    old.iter().try_for_each(|id| meta.delete_job(*id))?;
    txn.commit().await?;
    Ok(())
}
