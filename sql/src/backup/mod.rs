//! BACKUP and RESTORE.
//!
//! A place holds *segments*, each of which leads from one timestamp to another: a full backup from nothing, an incremental one by the last version
//! of what has changed, a piece of the log by every version. A segment consists of *spans*: the rows of a table or partition, the entries of an
//! index, the catalog. A span that the segment before did not have in use comes *whole*. That carries all that is no transaction: table files
//! go only into spans that are not in use yet, and ranges are removed only of those that are not any more.

mod definitions;
pub mod log;
mod restore;
mod segment;
mod storage;
mod take;
mod target;
mod work;

use rutile_client::{Client, Feature, Timestamp};

pub use self::restore::restore;
pub use self::take::back_up;
use rutile_error::{Error, Result};

/// Versions are kept so long for an interrupted backup or restore to go on with.
const RESUMABLE_S: u64 = 3600;

/// What a backup or restore has done.
pub struct Done {
    /// Without credentials.
    pub place: String,
    pub at: Timestamp,
    pub tables: usize,
    /// As stored there.
    pub bytes: u64,
    /// Of all rows and entries; a log has none.
    pub checksum: Option<u64>,
}

/// With TiDB's number.
fn failed(why: impl std::fmt::Display) -> Error {
    Error::BackupFailed { reason: why.to_string() }
}

/// Of a timestamp, for messages.
pub fn utc(ts: Timestamp) -> String {
    chrono::DateTime::from_timestamp_millis(ts.physical_ms() as i64).unwrap_or_default().to_string()
}

async fn check_stores(client: &Client) -> Result<()> {
    match client.learn_release().await?.has(Feature::Export) {
        true => Ok(()),
        false => Err(failed(
            "all stores and placement drivers must be Rutile's, of 0.2 or newer; until then there is mysqldump",
        )),
    }
}

/// Keeps garbage collection from passing a timestamp.
struct Hold<'a> {
    client: &'a Client,
    name: String,
}

impl<'a> Hold<'a> {
    fn new(client: &'a Client, purpose: &str, place: &str) -> Hold<'a> {
        Hold { client, name: format!("rutile-{purpose}-{place}") }
    }

    /// False if it is too late for that.
    async fn keep(&self, ts: Timestamp, seconds: u64) -> Result<bool> {
        let pd = self.client.pd();
        let oldest =
            pd.update_service_safe_point(&self.name, seconds.min(u32::MAX.into()) as i64, ts).await?;
        Ok(oldest <= ts && pd.gc_safe_point().await? <= ts)
    }

    async fn release(&self) -> Result<()> {
        self.keep(Timestamp::ZERO, 0).await.map(drop)
    }

    /// Renews it as long as `work` takes.
    async fn during<T>(&self, ts: Timestamp, work: impl Future<Output = Result<T>>) -> Result<T> {
        let renewing = async {
            while self.keep(ts, RESUMABLE_S).await.unwrap_or(true) {
                tokio::time::sleep(std::time::Duration::from_secs(60)).await;
            }
        };
        tokio::select! {
            done = work => done,
            () = renewing => Err(failed(format!("the versions of {} are gone", utc(ts)))),
        }
    }
}
