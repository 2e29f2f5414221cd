//! What a job's server writes beside the steps, and only as long as it has the job.

use std::time::Duration;

use rutile_client::{Client, LockOptions, Timestamp, Transaction, TxnMode, TxnOptions};

use super::progress::Progress;
use rutile_catalog::meta;
use rutile_catalog::meta::Meta;
use rutile_catalog::model::job::{Job, JobId};
use rutile_error::{Error, Result};

/// For so long the versions that a job needs are kept when its server is gone.
const KEPT: Duration = Duration::from_secs(600);

/// A server's right to work for a job.
#[derive(Clone)]
pub struct Claim {
    client: Client,
    pub id: JobId,
    server: u64,
}

impl Claim {
    /// Of the job's server.
    pub fn new(job: &Job, client: &Client) -> Claim {
        Claim { client: client.clone(), id: job.id, server: job.server }
    }

    /// The transaction cannot be committed once another server has the job.
    pub async fn hold(&self, txn: &Transaction) -> Result<()> {
        if !self.is_held(&Meta::new(txn).await?).await? {
            return Err(Error::SchemaChanged);
        }
        txn.lock_keys(vec![meta::job_key(self.id).into()], LockOptions::default()).await?;
        Ok(())
    }

    async fn is_held(&self, meta: &Meta<'_>) -> Result<bool> {
        Ok(meta.job(self.id).await?.is_some_and(|known| known.server == self.server))
    }

    /// Writes down how far the job is; whether this server still has it.
    pub async fn note(&self, progress: &Progress, rows_per_s: f64) -> Result<bool> {
        loop {
            let options = TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() };
            let txn = self.client.begin(options).await?;
            let meta = Meta::new(&txn).await?;
            if !self.is_held(&meta).await? {
                txn.rollback().await?;
                return Ok(false);
            }
            // What others have noted by now is older.
            meta.put_progress(self.id, &progress.to_be_kept(rows_per_s))?;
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

    /// Keeps what can be read at `ts`, for the next server as well. False: it is gone already.
    pub async fn keep_versions(&self, ts: Timestamp) -> Result<bool> {
        let pd = self.client.pd();
        let smallest = pd.update_service_safe_point(&self.service(), KEPT.as_secs() as i64, ts).await?;
        Ok(smallest <= ts && pd.gc_safe_point().await? <= ts)
    }

    /// Nobody needs them any more.
    pub async fn release_versions(&self) -> Result<()> {
        self.client.pd().update_service_safe_point(&self.service(), 0, Timestamp::ZERO).await?;
        Ok(())
    }
}
