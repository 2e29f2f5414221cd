//! The progress of each table's latest row expiry job. A record is only a hint: if a write is lost or late,
//! rows are scanned again.

use std::collections::BTreeMap;

use rutile_client::Client;
use rutile_cluster::records::{id_key, scan_records, update};
use rutile_error::Result;
use rutile_schema::model::{TableId, TtlInfo};
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = b"m/T";

/// One pass over a table that deletes its expired rows. Times are in Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlJob {
    pub table: TableId,
    /// The definition with which the job started.
    pub ttl: TtlInfo,
    pub started_ms: i64,
    /// The end of the last step.
    pub updated_ms: i64,
    /// The row key at which the job continues, or `None` if it has finished.
    pub cursor: Option<Vec<u8>>,
    pub deleted: u64,
    /// The number of rows that had expired at the scan, but were locked or had changed afterwards.
    pub skipped: u64,
    /// The number of steps that have failed in a row.
    pub failures: u32,
    /// The error of the last step.
    pub error: Option<String>,
}

impl TtlJob {
    /// Returns a job at the start of a table.
    pub fn new(table: TableId, ttl: TtlInfo, now_ms: i64) -> TtlJob {
        TtlJob {
            table,
            ttl,
            started_ms: now_ms,
            updated_ms: now_ms,
            cursor: Some(Vec::new()),
            deleted: 0,
            skipped: 0,
            failures: 0,
            error: None,
        }
    }
}

/// Reads all records.
pub async fn load(client: &Client) -> Result<BTreeMap<TableId, TtlJob>> {
    let jobs: Vec<TtlJob> = scan_records(client, PREFIX).await?;
    Ok(jobs.into_iter().map(|job| (job.table, job)).collect())
}

/// Replaces the record of a table, or deletes it for `None`.
pub async fn store(client: &Client, table: TableId, job: Option<TtlJob>) -> Result<()> {
    update::<TtlJob>(client, &id_key(PREFIX, &[table.0]), move |_| job.clone()).await
}
