//! Detection of TiDB's data in a TiKV cluster. Both systems store rows under `t` and a table ID, allocate
//! these IDs independently and advance the same GC safe point, so each would destroy the other's data.

use rutile_client::{Client, ScanOptions};
use rutile_error::{Error, Result};
use rutile_proto::key::KeyRange;
use rutile_proto::{codec, reserved};

use crate::meta;

/// Names of metadata that TiDB writes at bootstrap. Their keys start with `m` and the encoded name.
const TIDB_METADATA: [&[u8]; 4] = [b"NextGlobalID", b"SchemaVersionKey", b"DBs", b"BootstrapKey"];

/// Checks that a TiKV cluster holds neither TiDB's metadata nor a key under a table ID that is yet to be
/// allocated. TiDB cannot run on Rutile's stores, where these keys are not checked because any client may
/// write keys that look like TiDB's metadata.
///
/// # Errors
///
/// Returns `ForeignData` if there is such a key, or fails if a read fails.
pub async fn check(client: &Client) -> Result<()> {
    if !client.is_on_tikv() {
        return Ok(());
    }
    // An ID is committed before any key is written under it, so a snapshot that shows the key also shows the
    // ID.
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut first_unallocated = b"t".to_vec();
    codec::encode_i64(&mut first_unallocated, meta::last_id(&snapshot).await? + 1);
    let tables = KeyRange::new(first_unallocated, codec::prefix_next(reserved::TABLES));
    let metadata =
        TIDB_METADATA.map(|name| KeyRange::prefix(&[b"m", &codec::encoded_bytes(name)[..]].concat()));
    for range in metadata.into_iter().chain([tables]) {
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        if let Some(pair) = snapshot.scan(range, options).collect().await?.pop() {
            return Err(Error::ForeignData { key: hex::encode(pair.key) });
        }
    }
    Ok(())
}
