//! BACKUP and RESTORE; EXPORT, which shares their locations and progress reports; and CLONE, which restores
//! from the cluster itself.
//!
//! A backup location holds *segments*, each of which covers the changes between two timestamps. A full backup
//! starts from nothing, an incremental backup has the latest version of each changed key, and a log segment
//! has every version.
//!
//! A segment consists of *spans*: the rows of a table or partition, the entries of an index, or the catalog.
//! A span that was not in use in the previous segment is backed up *in full*. This covers all
//! non-transactional changes, because SST files are ingested only into spans that are not in use yet, and
//! ranges are destroyed only in spans that are no longer in use.

mod bucket;
mod clock;
pub mod clone;
mod definitions;
mod export;
mod incident;
mod last;
mod listing;
mod parquet_export;
mod policy;
mod progress;
mod restore;
mod retention;
mod runner;
mod schedule;
mod scope;
mod segment;
mod storage;
mod target;
pub mod task;

use rutile_client::Client;
use rutile_proto::ids::Timestamp;

pub use self::clock::describe_unclear_time;
pub use self::export::back_up;
pub use self::last::LastBackup;
pub use self::listing::{ListedItem, list};
pub use self::parquet_export::export_parquet;
pub use self::policy::StoragePolicy;
pub use self::restore::{BackupSettings, Restored, name_case_of, restore};
pub use self::runner::BackupTasks;
pub use self::schedule::Schedule;
use self::segment::Segment;
use rutile_error::{Error, Result};

/// Retention time of MVCC versions, so that an interrupted backup or restore can resume.
const RESUME_TTL_S: u64 = 3600;

/// The result of a backup, restore or export.
pub struct BackupSummary {
    /// The backup location, without credentials.
    pub location: String,
    /// The time of the state that was backed up or restored, in Unix milliseconds.
    pub as_of_ms: u64,
    pub tables: usize,
    /// Size in the backup storage.
    pub bytes: u64,
    /// Checksum of all rows and index entries. Log segments have none.
    pub checksum: Option<u64>,
}

/// Returns a backup error with TiDB's error number, 8124.
fn backup_error(reason: impl std::fmt::Display) -> Error {
    Error::BackupFailed { operation: "Backup", reason: reason.to_string() }
}

fn collected_error(ts: Timestamp) -> Error {
    backup_error(format!("the versions at {} have been garbage collected or purged", format_utc(ts)))
}

/// Returns whether data that a segment needs is gone, which can happen once its service safe point has
/// expired. A purge does not wait for GC.
async fn is_lost(client: &Client, segment: Segment) -> Result<bool> {
    // Only a log reads the tables that were dropped before its end.
    let oldest_schema = Timestamp(if segment.is_log { segment.from } else { segment.to });
    Ok(client.pd().gc_safe_point().await? > segment.since()
        || rutile_catalog::gc::has_destroyed_since(client, oldest_schema).await?)
}

/// Formats a timestamp of this cluster as UTC time for messages.
pub fn format_utc(ts: Timestamp) -> String {
    format_utc_ms(rutile_client::clock::wall_ms(ts))
}

/// Formats Unix milliseconds as UTC time for messages.
pub fn format_utc_ms(unix_ms: u64) -> String {
    chrono::DateTime::from_timestamp_millis(unix_ms as i64).unwrap_or_default().to_string()
}

fn check_stores(client: &Client) -> Result<()> {
    if client.is_on_tikv() {
        Err(backup_error("backup and restore are not available on TiKV; use mysqldump instead"))
    } else {
        Ok(())
    }
}

/// A service safe point that keeps GC from passing a timestamp.
struct ServiceSafePoint<'a> {
    client: &'a Client,
    name: String,
    /// The TTL with which `hold_while` renews it.
    ttl_s: u64,
}

impl<'a> ServiceSafePoint<'a> {
    fn new(client: &'a Client, purpose: &str, location: &str) -> ServiceSafePoint<'a> {
        ServiceSafePoint { client, name: format!("rutile-{purpose}-{location}"), ttl_s: RESUME_TTL_S }
    }

    /// Sets the safe point to `ts` with a TTL of `seconds`. Returns `false` if GC has already passed `ts`.
    async fn hold(&self, ts: Timestamp, seconds: u64) -> Result<bool> {
        let pd = self.client.pd();
        let oldest =
            pd.update_service_safe_point(&self.name, seconds.min(u32::MAX.into()) as i64, ts).await?;
        Ok(oldest <= ts && pd.gc_safe_point().await? <= ts)
    }

    async fn release(&self) -> Result<()> {
        self.hold(Timestamp::ZERO, 0).await.map(drop)
    }

    /// Runs `work` while periodically renewing the safe point.
    async fn hold_while<T>(&self, ts: Timestamp, work: impl Future<Output = Result<T>>) -> Result<T> {
        let renewing = async {
            while self.hold(ts, self.ttl_s).await.unwrap_or(true) {
                tokio::time::sleep(std::time::Duration::from_secs(60)).await;
            }
        };
        tokio::select! {
            done = work => done,
            () = renewing => Err(collected_error(ts)),
        }
    }
}
