//! The cluster's most recent backup. The history of tasks is pruned, so it has a record of its own, at the key `m/B`.

use rutile_client::Client;
use rutile_cluster::records;
use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::task::BackupTask;

const KEY: &[u8] = b"m/B";

/// The newest state that a backup can restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastBackup {
    pub ts: Timestamp,
    /// The backup's source and destination.
    pub subject: String,
}

impl LastBackup {
    /// Reads the most recent of the finished backups and those of tasks.
    ///
    /// # Errors
    ///
    /// Fails if the records cannot be read.
    pub async fn read(client: &Client) -> Result<Option<LastBackup>> {
        let (finished, tasks) =
            tokio::try_join!(records::scan_records::<LastBackup>(client, KEY), BackupTask::list(client))?;
        Ok(finished
            .into_iter()
            .chain(tasks.iter().map(BackupTask::last_backup))
            .max_by_key(|backup| backup.ts))
    }

    /// Records a finished backup, unless a later one is known. A failure does not fail the backup.
    pub(super) async fn record(&self, client: &Client) {
        let newer = |stored: Option<LastBackup>| {
            Some(stored.filter(|stored| stored.ts > self.ts).unwrap_or_else(|| self.clone()))
        };
        if let Err(error) = records::update(client, KEY, newer).await {
            tracing::warn!(%error, "failed to record the time of a backup");
        }
    }
}
