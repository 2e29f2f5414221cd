//! Gaps in a backup location. A continuous backup that has missed a late commit leaves a record there, so
//! that the gap is known after its task has been deleted, and to other clusters. Only a later full backup
//! closes the gap.

use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::segment::Segment;
use super::storage::BackupStorage;

const DIRECTORY: &str = "incidents";

/// A transaction that may be missing from the segments of a location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    pub commit_ts: u64,
    /// A timestamp from after the transaction was written.
    pub detected_ts: u64,
}

impl Incident {
    /// Lists the incidents of a location.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub(super) async fn list(storage: &BackupStorage) -> Result<Vec<Incident>> {
        let parse = |name: &String| {
            let (commit_ts, detected_ts) = name.split_once('-')?;
            Some(Incident { commit_ts: commit_ts.parse().ok()?, detected_ts: detected_ts.parse().ok()? })
        };
        Ok(storage.list(DIRECTORY).await?.iter().filter_map(parse).collect())
    }

    /// Adds the incident to a location, unless it is there.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed or written.
    pub(super) async fn record(self, storage: &BackupStorage) -> Result<()> {
        if Incident::list(storage).await?.contains(&self) {
            return Ok(());
        }
        storage.put_record(&format!("{DIRECTORY}/{}-{}", self.commit_ts, self.detected_ts), &self).await
    }

    /// Returns whether the state that `segments` restore as of `at` may lack the transaction.
    pub(super) fn affects(self, segments: &[Segment], at: Timestamp) -> bool {
        let closes_gap =
            |segment: &Segment| segment.from == 0 && (self.detected_ts..=at.0).contains(&segment.to);
        self.commit_ts <= at.0 && !segments.iter().any(closes_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_lasts_from_the_commit_to_the_next_full_backup() {
        let segments = [(0, 10), (0, 25), (25, 40), (0, 50), (50, 60)];
        let segments = segments.map(|(from, to)| Segment { from, to, is_log: from != 0 });
        let incident = Incident { commit_ts: 20, detected_ts: 30 };
        let affected = [19, 20, 25, 49, 50, 60].map(|at| incident.affects(&segments, Timestamp(at)));
        assert_eq!(affected, [false, true, true, true, false, false]);
    }
}
