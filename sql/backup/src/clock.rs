//! The [clock history](rutile_proto::clock) of a backup. A restore converts times with it, because the
//! cluster that restores the backup may have a different clock history. A backup without the record has the
//! empty history.

use rutile_client::Client;
use rutile_error::Result;
use rutile_proto::clock::UnclearTime;
use rutile_proto::pdpb::{ClockHistory, ClockPeriod};

use super::format_utc_ms;
use super::storage::BackupStorage;

/// The name of the record, which lists the start, the end and the lead of each period.
const RECORD: &str = "clock";

/// Updates the backup's history to the cluster's.
pub(crate) async fn save_history(client: &Client, storage: &BackupStorage) -> Result<()> {
    let periods = client.clock_history().await?.periods;
    if periods.is_empty() || load_history(storage).await?.periods == periods {
        return Ok(());
    }
    let record: Vec<[u64; 3]> =
        periods.iter().map(|period| [period.start_ms, period.end_ms, period.lead_ms]).collect();
    storage.put_record(RECORD, &record).await
}

/// Reads the backup's history.
pub(crate) async fn load_history(storage: &BackupStorage) -> Result<ClockHistory> {
    let record: Option<Vec<[u64; 3]>> = storage.record(RECORD).await?;
    let periods = record.into_iter().flatten();
    let periods = periods.map(|[start_ms, end_ms, lead_ms]| ClockPeriod { start_ms, end_ms, lead_ms });
    Ok(ClockHistory { periods: periods.collect(), skipped_ms: 0 })
}

/// Explains why a request for a time is refused.
pub fn describe_unclear_time(reason: UnclearTime) -> String {
    match reason {
        UnclearTime::Repeated => {
            "the time is ambiguous, because the cluster's clock was set back across it".to_owned()
        }
        UnclearTime::Skipped { last_ms: 0 } => {
            "the cluster's clock history does not reach that time".to_owned()
        }
        UnclearTime::Skipped { last_ms } => format!(
            "the cluster was off at that time, or its clock skipped it; the last time before it is {}",
            format_utc_ms(last_ms)
        ),
    }
}
