//! The records of DDL jobs: the job itself, its progress, control request, rate limit and subtasks.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use rutile_client::{ScanOptions, Snapshot};
use rutile_cluster::records::{decode, encode, id_at, id_key};
use rutile_error::Result;
use rutile_proto::key::KeyRange;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobProgress, Subtasks};
use serde::de::DeserializeOwned;

use super::{
    CLONE_PREFIX, CONTROL_REQUEST_PREFIX, JOB_PREFIX, Meta, PROGRESS_PREFIX, RATE_LIMIT_PREFIX,
    SUBTASKS_PREFIX,
};

/// Returns the key of a job's record.
pub fn job_key(id: JobId) -> Vec<u8> {
    id_key(JOB_PREFIX, &[id.0])
}

/// Reads a job's record.
pub fn job(snapshot: &Snapshot, id: JobId) -> BoxFuture<'_, Result<Option<DdlJob>>> {
    Box::pin(job_record(snapshot, JOB_PREFIX, id))
}

/// Reads the records of the clones that have not ended.
pub async fn unfinished_clones(snapshot: &Snapshot) -> Result<Vec<DdlJob>> {
    let pairs = snapshot.scan(KeyRange::prefix(CLONE_PREFIX), ScanOptions::default()).collect().await?;
    let mut jobs = Vec::new();
    for pair in pairs {
        let id: JobId = decode(&pair.key, &pair.value)?;
        jobs.extend(job(snapshot, id).await?.filter(DdlJob::is_unfinished_clone));
    }
    Ok(jobs)
}

/// Reads a job's progress.
pub async fn progress(snapshot: &Snapshot, id: JobId) -> Result<Option<JobProgress>> {
    job_record(snapshot, PROGRESS_PREFIX, id).await
}

/// Reads a job's control request.
pub async fn control_request(snapshot: &Snapshot, id: JobId) -> Result<Option<ControlRequest>> {
    job_record(snapshot, CONTROL_REQUEST_PREFIX, id).await
}

/// Reads a job's rate limit in rows per second. 0 means unlimited.
pub async fn rate_limit(snapshot: &Snapshot, id: JobId) -> Result<u64> {
    Ok(job_record(snapshot, RATE_LIMIT_PREFIX, id).await?.unwrap_or_default())
}

/// Reads a job's backfill subtasks.
pub async fn subtasks(snapshot: &Snapshot, id: JobId) -> Result<Subtasks> {
    Ok(job_record(snapshot, SUBTASKS_PREFIX, id).await?.unwrap_or_default())
}

async fn job_record<T: DeserializeOwned>(snapshot: &Snapshot, prefix: &[u8], id: JobId) -> Result<Option<T>> {
    let key = id_key(prefix, &[id.0]);
    snapshot.get(&key).await?.map(|value| decode(&key, &value)).transpose()
}

/// Reads all job records, newest first.
pub fn jobs(snapshot: &Snapshot) -> BoxFuture<'_, Result<Vec<DdlJob>>> {
    jobs_from(snapshot, JobId(0))
}

/// Reads the records of the jobs from `first` on, newest first.
pub fn jobs_from(snapshot: &Snapshot, first: JobId) -> BoxFuture<'_, Result<Vec<DdlJob>>> {
    Box::pin(async move {
        let range = KeyRange::new(job_key(first), KeyRange::prefix(JOB_PREFIX).end);
        let pairs = snapshot.scan(range, ScanOptions::default()).collect().await?;
        pairs.iter().rev().map(|pair| decode(&pair.key, &pair.value)).collect()
    })
}

impl Meta<'_> {
    /// Writes a job's record.
    pub fn put_job(&self, job: &DdlJob) -> Result<()> {
        if job.is_unfinished_clone() {
            self.txn.put(id_key(CLONE_PREFIX, &[job.id.0]), encode(&job.id)?)?;
        } else if job.cloning.is_some() {
            self.txn.delete(id_key(CLONE_PREFIX, &[job.id.0]))?;
        }
        Ok(self.txn.put(id_key(JOB_PREFIX, &[job.id.0]), encode(job)?)?)
    }

    /// Reads a job's record.
    pub fn job(&self, id: JobId) -> BoxFuture<'_, Result<Option<DdlJob>>> {
        Box::pin(async move {
            let key = id_key(JOB_PREFIX, &[id.0]);
            self.view.get(&key).await?.map(|value| decode(&key, &value)).transpose()
        })
    }

    /// Reads a job's control request.
    pub fn control_request(&self, id: JobId) -> BoxFuture<'_, Result<Option<ControlRequest>>> {
        Box::pin(async move {
            let key = id_key(CONTROL_REQUEST_PREFIX, &[id.0]);
            self.view.get(&key).await?.map(|value| decode(&key, &value)).transpose()
        })
    }

    /// Writes a job's progress.
    pub fn put_progress(&self, id: JobId, progress: &JobProgress) -> Result<()> {
        Ok(self.txn.put(id_key(PROGRESS_PREFIX, &[id.0]), encode(progress)?)?)
    }

    /// Sets or clears a job's control request.
    pub fn set_control_request(&self, id: JobId, request: Option<ControlRequest>) -> Result<()> {
        let key = id_key(CONTROL_REQUEST_PREFIX, &[id.0]);
        match request {
            Some(request) => Ok(self.txn.put(key, encode(&request)?)?),
            None => Ok(self.txn.delete(key)?),
        }
    }

    /// Sets a job's rate limit in rows per second. 0 means unlimited.
    pub fn set_rate_limit(&self, id: JobId, rows_per_s: u64) -> Result<()> {
        Ok(self.txn.put(id_key(RATE_LIMIT_PREFIX, &[id.0]), encode(&rows_per_s)?)?)
    }

    /// Writes a job's backfill subtasks.
    pub fn put_subtasks(&self, id: JobId, subtasks: &Subtasks) -> Result<()> {
        Ok(self.txn.put(id_key(SUBTASKS_PREFIX, &[id.0]), encode(subtasks)?)?)
    }

    /// Deletes all records of these jobs. Most jobs have only their main record, and deleting a key that does
    /// not exist would cost as much as any other write.
    pub fn delete_jobs<'b>(&'b self, ids: &'b BTreeSet<JobId>) -> BoxFuture<'b, Result<()>> {
        Box::pin(async move {
            let Some((first, last)) = ids.first().zip(ids.last()) else { return Ok(()) };
            for id in ids {
                self.txn.delete(job_key(*id))?;
            }
            for prefix in [PROGRESS_PREFIX, CONTROL_REQUEST_PREFIX, RATE_LIMIT_PREFIX, SUBTASKS_PREFIX] {
                let range = KeyRange::new(id_key(prefix, &[first.0]), id_key(prefix, &[last.0 + 1]));
                let options = ScanOptions { key_only: true, ..ScanOptions::default() };
                let pairs = self.view.scan(range, options).collect().await?;
                for pair in pairs {
                    if ids.contains(&JobId(id_at(&pair.key, prefix.len())?)) {
                        self.txn.delete(pair.key)?;
                    }
                }
            }
            Ok(())
        })
    }
}
