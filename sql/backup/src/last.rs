//! The cluster's most recent backup. The history of tasks is pruned, so it has a record of its own, at the
//! key `m/B`.

use rutile_client::Client;
use rutile_cluster::records;
use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

const KEY: &[u8] = b"m/B";

/// The newest state that a backup can restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastBackup {
    pub ts: Timestamp,
    /// The backup's source and destination.
    pub subject: String,
}

impl LastBackup {
    /// Reads the record, if there is one. It does not reflect the backup tasks that still exist.
    pub(super) async fn read(client: &Client) -> Result<Vec<LastBackup>> {
        records::scan_records(client, KEY).await
    }

    /// Records a finished backup, unless a later backup is known. A failure does not fail the backup.
    pub(super) async fn record(&self, client: &Client) {
        let newer = |stored: Option<LastBackup>| {
            Some(stored.filter(|stored| stored.ts > self.ts).unwrap_or_else(|| self.clone()))
        };
        if let Err(error) = records::update(client, KEY, newer).await {
            tracing::warn!(%error, "failed to record the time of a backup");
        }
    }
}
