//! Progress and history of backups, restores, imports and exports, stored as JSON under the key `mtask` + ID.

use futures::future::BoxFuture;
use rutile_base::clock::now_ms;
use rutile_client::Client;
use rutile_error::Result;
use serde::{Deserialize, Serialize};

use crate::jobs::ProgressReport;
use crate::records;

const PREFIX: &[u8] = rutile_proto::reserved::TASKS;
const HISTORY_SIZE_MAX: usize = 100;
/// A task that has not reported progress for this long counts as interrupted.
const HEARTBEAT_TIMEOUT_MS: u64 = 30_000;

/// The record of a job that lasts as long as its statement or command. Running that again resumes the work.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackgroundTask {
    pub id: u64,
    pub kind: String,
    pub subject: String,
    pub done: u64,
    /// Total work in the same unit as `done`. May be an estimate.
    pub total: u64,
    /// Start time in milliseconds since the Unix epoch.
    #[serde(rename = "begun_ms")]
    pub started_ms: u64,
    /// Time of the last progress update in milliseconds since the Unix epoch.
    #[serde(rename = "noted_ms")]
    pub updated_ms: u64,
    /// `done` on success, otherwise the reason for failure. `None` while the task has not ended.
    pub end: Option<String>,
}

fn key(id: u64) -> Vec<u8> {
    [PREFIX, &id.to_be_bytes()].concat()
}

impl BackgroundTask {
    /// The value of `end` for a successful task.
    pub const DONE: &str = "done";

    /// Lists the tasks, most recently updated first.
    ///
    /// # Errors
    ///
    /// Fails if the scan fails or a record is corrupt.
    pub fn list(client: &Client) -> BoxFuture<'_, Result<Vec<BackgroundTask>>> {
        Box::pin(async move {
            let mut tasks: Vec<BackgroundTask> = records::scan_records(client, PREFIX).await?;
            tasks.sort_by_key(|task| std::cmp::Reverse(task.updated_ms));
            Ok(tasks)
        })
    }

    /// Saves the task's progress. Saving a new task also prunes the oldest records of its kind. Clients
    /// choose the IDs of imports, so a task never replaces or prunes a task of another kind.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be written.
    pub fn save<'a>(&'a mut self, client: &'a Client) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.updated_ms = now_ms();
            records::update(client, &key(self.id), |existing: Option<BackgroundTask>| {
                if existing.as_ref().is_some_and(|task| task.kind != self.kind) {
                    return existing;
                }
                self.started_ms = existing.map_or(self.updated_ms, |task| task.started_ms);
                Some(self.clone())
            })
            .await?;
            if self.started_ms == self.updated_ms {
                let mut tasks = BackgroundTask::list(client).await?;
                tasks.retain(|task| task.kind == self.kind);
                for old in tasks.iter().skip(HISTORY_SIZE_MAX) {
                    records::update(client, &key(old.id), |_| None::<BackgroundTask>).await?;
                }
            }
            Ok(())
        })
    }

    /// Returns whether the task has not ended, and has recently reported progress.
    pub fn is_running(&self) -> bool {
        self.end.is_none() && now_ms() < self.updated_ms + HEARTBEAT_TIMEOUT_MS
    }

    /// Returns the final state, `running` or `interrupted`.
    pub fn state(&self) -> &str {
        self.end.as_deref().unwrap_or(if self.is_running() { "running" } else { "interrupted" })
    }

    /// Returns the progress. The remaining time of a running task is estimated from its average rate.
    pub fn progress(&self) -> ProgressReport {
        if self.state() == BackgroundTask::DONE {
            return ProgressReport::succeeded(self.done);
        }
        let seconds = self.updated_ms.saturating_sub(self.started_ms) as f64 / 1e3;
        let units_per_s = (self.is_running() && self.done > 0).then(|| self.done as f64 / seconds);
        ProgressReport::unfinished(self.done, self.total.max(1), units_per_s)
    }
}
