//! Background deletion of the data of dropped tables and indexes that is not in the [recycle bin](crate::recycle_bin).
//! Data is deleted once the GC safe point has passed the drop, so no reader can still need it. Only purged data is
//! deleted earlier.

use futures::future::BoxFuture;
use rutile_client::{Client, KeyRange, Timestamp, TxnOptions};

use super::meta::{self, Deletion, DroppedTable, Meta};
use super::model::TableId;
use crate::service::Catalog;
use rutile_error::Result;

/// Maximum number of ranges destroyed concurrently. Concurrent ranges share the cost of syncing.
const RANGES_MAX: usize = 64;

/// Returns whether none of the physical IDs has been purged. The caller must hold the GC safe point at a time when they
/// were in use. A reader of the past calls this before and after it reads, since purged data reads as an empty table.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn is_intact(catalog: &Catalog, ids: &[TableId]) -> Result<bool> {
    let client = catalog.client();
    let dropped = meta::get_dropped(&client.snapshot(client.timestamp().await?), ids).await?;
    Ok(!dropped.iter().any(|dropped| matches!(dropped.deletion, Deletion::Purged | Deletion::Destroyed)))
}

/// Deletes the data of everything dropped at or before the GC safe point, and purged data that was dropped at or before
/// `purge_until`. The binary log and backups must have passed that timestamp, since they do not call [`is_intact`].
///
/// # Errors
///
/// Fails if a catalog update or a range deletion fails.
pub fn delete_dropped_data(
    client: &Client,
    safe_point: Timestamp,
    purge_until: Timestamp,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let now = client.timestamp().await?;
        let mut dropped = meta::dropped_tables(&client.snapshot(now)).await?;
        if dropped.is_empty() {
            return Ok(());
        }
        let safe_version = meta::latest_version(&client.snapshot(safe_point)).await?;
        let mut purge_version = safe_version;
        if dropped
            .iter()
            .any(|dropped| dropped.deletion == Deletion::Purged && dropped.version > safe_version)
        {
            // Purged data may hold the primary key that decides a lock in another table.
            let resolved = client.resolve_locks_for_gc(purge_until.min(now).max(safe_point)).await?;
            purge_version = meta::latest_version(&client.snapshot(resolved.max(safe_point))).await?;
        }
        dropped.retain(|dropped| {
            let last = if dropped.deletion == Deletion::Purged { purge_version } else { safe_version };
            (1..=last).contains(&dropped.version)
        });
        for ranges in coalesce_ranges(dropped).chunks(RANGES_MAX) {
            let removed = ranges.iter().map(|(range, _)| client.unsafe_destroy_range(range));
            // A store that is down must not keep the others from freeing their space.
            for result in futures::future::join_all(removed).await {
                result?;
            }
            let txn =
                client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
            let meta = Meta::new(&txn).await?;
            for dropped in ranges.iter().flat_map(|(_, dropped)| dropped) {
                // Purged data is destroyed again at the safe point, in case a lagging replica has applied more of it.
                match dropped.version <= safe_version {
                    true => meta.delete_dropped(dropped)?,
                    false => {
                        meta.put_dropped(&DroppedTable { deletion: Deletion::Destroyed, ..dropped.clone() })?
                    }
                }
            }
            txn.commit().await?;
        }
        Ok(())
    })
}

/// Merges the key ranges of adjacent dropped objects. Returns each range with the objects that it covers.
fn coalesce_ranges(mut dropped: Vec<DroppedTable>) -> Vec<(KeyRange, Vec<DroppedTable>)> {
    dropped.sort_by_cached_key(DroppedTable::key_prefix);
    let mut ranges: Vec<(KeyRange, Vec<DroppedTable>)> = Vec::new();
    for dropped in dropped {
        let keys = KeyRange::prefix(&dropped.key_prefix());
        match ranges.last_mut() {
            Some((range, members)) if keys.start <= range.end => {
                range.end = keys.end.max(range.end.clone());
                members.push(dropped);
            }
            _ => ranges.push((keys, vec![dropped])),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_ranges_are_coalesced() {
        let table = |id| DroppedTable::garbage(TableId(id), None);
        let index = |id, index| DroppedTable::garbage(TableId(id), Some(index));
        let dropped = vec![table(9), index(12, 2), table(4), index(3, 1), table(3), index(12, 1), table(5)];
        let ranges = coalesce_ranges(dropped);
        let groups: Vec<_> = ranges.iter().map(|(_, dropped)| dropped.clone()).collect();
        assert_eq!(
            groups,
            [
                vec![table(3), index(3, 1), table(4), table(5)],
                vec![table(9)],
                vec![index(12, 1), index(12, 2)]
            ]
        );
        assert_eq!(ranges[0].0.start[..], table(3).key_prefix()[..]);
        assert_eq!(ranges[0].0.end, KeyRange::prefix(&table(5).key_prefix()).end);
    }
}
