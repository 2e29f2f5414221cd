//! The cluster's `lower_case_table_names`.
//!
//! The first SQL server of a new cluster writes the record before the first schema version, and it never
//! changes. A catalog that has a version but no record was therefore created by a release before 0.5.0, and
//! is refused. Release 0.5.0 does not add the record when it upgrades such a catalog.

use rutile_client::{Client, Snapshot};
use rutile_cluster::records::{decode, update};
use rutile_error::Result;
use rutile_parser::NameCase;

use super::{latest_version, old_cluster};

const KEY: &[u8] = b"m/L";

/// Reads the cluster's value. Returns `None` if the cluster is new and has none yet, and fails with `OldData`
/// if a release before 0.5.0 has created it.
pub async fn read(snapshot: &Snapshot) -> Result<Option<NameCase>> {
    match snapshot.get(KEY).await? {
        Some(record) => decode(KEY, &record).map(Some),
        None if latest_version(snapshot).await? > 0 => Err(old_cluster()),
        None => Ok(None),
    }
}

/// Returns the cluster's value, which becomes `initial` if the cluster is new. Concurrent callers get the
/// same value.
pub async fn initialize(client: &Client, initial: NameCase) -> Result<NameCase> {
    let snapshot = client.snapshot(client.timestamp().await?);
    if let Some(case) = read(&snapshot).await? {
        return Ok(case);
    }
    let mut case = initial;
    update(client, KEY, |stored: Option<NameCase>| {
        case = stored.unwrap_or(initial);
        Some(case)
    })
    .await?;
    Ok(case)
}
