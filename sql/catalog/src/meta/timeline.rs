//! The catalog's part in starting a new timeline after a recovery from the loss of a majority.
//!
//! Regions lose their last writes independently, so a counter can be behind the keys that it has numbered. A
//! new table would then get the rows of a lost table, and a new row would overwrite an existing row. These
//! counters therefore skip ahead. AUTO_INCREMENT counters do not, because small types have no room, and a
//! repeated value fails visibly.

use bytes::Bytes;
use rutile_client::{Client, Snapshot, TxnOptions};
use rutile_cluster::auto_increment::sequence::{self, Sequence, decode_bound, encode_bound};
use rutile_cluster::records::{UPDATE_RETRIES_MAX, decode, encode};
use rutile_error::Result;
use rutile_schema::model::{HandleKind, TableKind};

use super::{LAST_ID_KEY, last_id, load};

const CLUSTER_ID_KEY: &[u8] = b"m/C";
const TABLE_ID_MARGIN: i64 = 1_000_000;
const ROW_ID_MARGIN: u64 = 1 << 40;

/// Returns whether the timeline of a cluster ID has been entered.
pub async fn is_entered(snapshot: &Snapshot, cluster_id: u64) -> Result<bool> {
    let Some(stored) = snapshot.get(CLUSTER_ID_KEY).await? else { return Ok(false) };
    Ok(decode::<u64>(CLUSTER_ID_KEY, &stored)? == cluster_id)
}

/// Advances the counters and records the client's cluster ID in one transaction, unless that has been done.
pub async fn enter(client: &Client) -> Result<()> {
    let cluster_id = client.cluster_id().get();
    let mut retries = 0;
    loop {
        let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
        let snapshot = client.snapshot(txn.start_ts().await?);
        if is_entered(&snapshot, cluster_id).await? {
            return Ok(());
        }
        let mut row_id_keys = Vec::new();
        for (_, tables) in load(&snapshot).await?.databases {
            for table in tables {
                if table.kind == TableKind::Base && matches!(table.handle, HandleKind::Hidden) {
                    row_id_keys.push(Bytes::from(sequence::key(table.id, Sequence::RowId)));
                }
            }
        }
        let bounds = snapshot.batch_get(row_id_keys.clone()).await?;
        for key in row_id_keys {
            let bound = decode_bound(bounds.get(&key))?;
            txn.put(key, encode_bound(bound.saturating_add(ROW_ID_MARGIN)))?;
        }
        let table_id = last_id(&snapshot).await? + TABLE_ID_MARGIN;
        txn.put(LAST_ID_KEY.to_vec(), encode(&table_id)?)?;
        txn.put(CLUSTER_ID_KEY.to_vec(), encode(&cluster_id)?)?;
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && retries < UPDATE_RETRIES_MAX => retries += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}
