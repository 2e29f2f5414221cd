//! Job ownership: fences the writes that a job makes between its steps, so they succeed only on the job
//! owner.

use std::time::Duration;

use rutile_client::{Client, LockOptions, Transaction, TxnMode, TxnOptions};
use rutile_proto::ids::Timestamp;

use super::progress::ProgressTracker;
use rutile_catalog::meta;
use rutile_catalog::meta::Meta;
use rutile_cluster::jobs::Fence;
use rutile_error::{Error, Result};
use rutile_schema::model::job::{DdlJob, JobId};

/// Time by which the job's service safe point outlives its server.
const SAFE_POINT_TTL: Duration = Duration::from_secs(600);

/// A server's ownership of a job.
#[derive(Clone)]
pub struct JobOwnership {
    client: Client,
    pub id: JobId,
    fence: Fence,
}

impl JobOwnership {
    /// Creates the ownership of the server named in the job record.
    pub fn new(job: &DdlJob, client: &Client) -> JobOwnership {
        JobOwnership { client: client.clone(), id: job.id, fence: Fence::of(job) }
    }

    /// Fences a transaction, so that it cannot commit once another server owns the job.
    ///
    /// # Errors
    ///
    /// Returns `SchemaChanged` if another server already owns the job, or a storage error.
    pub async fn fence(&self, txn: &Transaction) -> Result<()> {
        if !self.is_owner(&Meta::new(txn).await?).await? {
            return Err(Error::SchemaChanged);
        }
        txn.locker().lock_keys(vec![meta::job_key(self.id).into()], LockOptions::default()).await?;
        Ok(())
    }

    async fn is_owner(&self, meta: &Meta<'_>) -> Result<bool> {
        Ok(meta.job(self.id).await?.is_some_and(|record| self.fence.admits(&record)))
    }

    /// Saves the job's progress. Returns whether this server still owns the job.
    ///
    /// # Errors
    ///
    /// Fails on a storage error other than a write conflict.
    pub async fn save_progress(&self, progress: &ProgressTracker, rows_per_s: f64) -> Result<bool> {
        loop {
            let options =
                TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() };
            let txn = self.client.begin(options).await?;
            let meta = Meta::new(&txn).await?;
            if !self.is_owner(&meta).await? {
                txn.rollback().await?;
                return Ok(false);
            }
            // Snapshot the progress after the transaction has begun, so that it never overwrites newer
            // progress.
            meta.put_progress(self.id, &progress.to_record(rows_per_s))?;
            match txn.commit().await.map_err(Error::from) {
                Ok(_) => return Ok(true),
                Err(Error::WriteConflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn service(&self) -> String {
        format!("rutile-job-{}", self.id.0)
    }

    /// Sets a service safe point at `ts`, which also protects the next job owner. Returns `false` if GC has
    /// already passed `ts`.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    pub async fn hold_safe_point(&self, ts: Timestamp) -> Result<bool> {
        let pd = self.client.pd();
        let smallest =
            pd.update_service_safe_point(&self.service(), SAFE_POINT_TTL.as_secs() as i64, ts).await?;
        Ok(smallest <= ts && pd.gc_safe_point().await? <= ts)
    }

    /// Removes the job's service safe point.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    pub async fn release_safe_point(&self) -> Result<()> {
        self.client.pd().update_service_safe_point(&self.service(), 0, Timestamp::ZERO).await?;
        Ok(())
    }
}
