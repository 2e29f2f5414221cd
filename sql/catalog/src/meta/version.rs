//! The schema version, its diffs, and the last allocated ID.

use bytes::Bytes;
use rutile_client::Snapshot;
use rutile_cluster::records::{decode, encode, id_key};
use rutile_error::Result;

use super::schema_diff::{SchemaDiff, VERSIONS_MAX};
use super::{LAST_ID_KEY, Meta, SCHEMA_DIFF_PREFIX, VERSION_KEY, number, old_cluster};

/// Follows the number in the record of the schema version. Releases before 0.5.0 expect a plain number, so
/// they cannot start, and their error message quotes this text.
const VERSION_SUFFIX: &str = " (needs Rutile 0.5 or later)";

/// Decodes the record of the schema version. A new cluster has no record, and the version 0.
fn decode_version(record: Option<Bytes>) -> Result<i64> {
    let Some(record) = record else { return Ok(0) };
    let text = serde_json::from_slice::<&str>(&record).ok();
    if let Some(version) = text.and_then(|text| text.strip_suffix(VERSION_SUFFIX)?.parse().ok()) {
        return Ok(version);
    }
    // Releases before 0.5.0 stored a plain number. Anything else is corrupt.
    decode::<i64>(VERSION_KEY, &record)?;
    Err(old_cluster())
}

/// Reads only the schema version. Servers poll it to detect changes, without needing a timestamp.
pub async fn latest_version(snapshot: &Snapshot) -> Result<i64> {
    decode_version(snapshot.get(VERSION_KEY).await?)
}

/// Reads the last allocated database or table ID.
pub async fn last_id(snapshot: &Snapshot) -> Result<i64> {
    number(LAST_ID_KEY, snapshot.get(LAST_ID_KEY).await?)
}

impl Meta<'_> {
    /// Reads the schema version.
    pub async fn version(&self) -> Result<i64> {
        decode_version(self.view.get(VERSION_KEY).await?)
    }

    /// Sets the schema version.
    pub fn set_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(VERSION_KEY.to_vec(), encode(&format!("{version}{VERSION_SUFFIX}"))?)?)
    }

    /// Writes the diff of a schema version and deletes the oldest retained diff.
    pub fn put_schema_diff(&self, version: i64, diff: &SchemaDiff) -> Result<()> {
        if version > VERSIONS_MAX {
            self.txn.delete(id_key(SCHEMA_DIFF_PREFIX, &[version - VERSIONS_MAX]))?;
        }
        Ok(self.txn.put(id_key(SCHEMA_DIFF_PREFIX, &[version]), encode(diff)?)?)
    }

    /// Reads the last allocated ID.
    pub async fn last_id(&self) -> Result<i64> {
        number(LAST_ID_KEY, self.view.get(LAST_ID_KEY).await?)
    }

    /// Writes the last allocated ID.
    pub fn set_last_id(&self, id: i64) -> Result<()> {
        Ok(self.txn.put(LAST_ID_KEY.to_vec(), encode(&id)?)?)
    }
}
