//! Background deletion of the data of dropped tables and indexes. Data is deleted once the GC safe point has
//! passed the drop, so no reader can still need it. Until then a dropped table can be recovered.

use std::collections::HashMap;

use futures::future::BoxFuture;
use rutile_client::{KeyRange, Timestamp, TxnOptions};

use super::meta::{self, DroppedTable, Meta};
use super::model::{CatalogChange, TableId};
use crate::service::Catalog;
use rutile_error::{Error, Result};

/// Maximum number of ranges destroyed concurrently. Concurrent ranges share the cost of syncing.
const RANGES_MAX: usize = 64;

/// Maximum number of attempts when the schema changes concurrently.
const ATTEMPTS_MAX: usize = 10;

/// Returns whether none of the physical IDs has been purged. The caller must hold the GC safe point at a time when they
/// were in use. A reader of the past calls this before and after it reads, since purged data reads as an empty table.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn is_intact(catalog: &Catalog, ids: &[TableId]) -> Result<bool> {
    let client = catalog.client();
    let dropped = meta::get_dropped(&client.snapshot(client.timestamp().await?), ids).await?;
    Ok(!dropped.iter().any(|dropped| dropped.is_purged))
}

/// Passes the dropped tables of the latest schema version to `decide` and commits the changes it returns.
///
/// # Errors
///
/// Returns the error of `decide`, a storage error, or `SchemaChanged` if every attempt raced with another
/// schema change.
pub async fn update_dropped_tables<T>(
    catalog: &Catalog,
    decide: impl Fn(Vec<DroppedTable>) -> Result<(T, Vec<CatalogChange>)>,
) -> Result<T> {
    for _ in 0..ATTEMPTS_MAX {
        let client = catalog.client();
        let snapshot = client.snapshot(client.timestamp().await?);
        let version = meta::latest_version(&snapshot).await?;
        if catalog.snapshot().version() != version {
            catalog.refresh().await?;
            continue;
        }
        let (output, changes) = decide(meta::dropped_tables(&snapshot).await?)?;
        if changes.is_empty() {
            return Ok(output);
        }
        let changed = catalog.change(|schema, _| match schema.version() == version {
            true => Ok(changes.clone()),
            false => Err(Error::SchemaChanged),
        });
        match changed.await {
            Err(Error::SchemaChanged) => {}
            result => return result.map(|_| output),
        }
    }
    Err(Error::SchemaChanged)
}

/// Deletes the data of everything dropped at or before the GC safe point.
///
/// # Errors
///
/// Fails if a catalog update or a range deletion fails.
pub fn delete_dropped_data(catalog: &Catalog, safe_point: Timestamp) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let client = catalog.client();
        if meta::dropped_tables(&client.snapshot(client.timestamp().await?)).await?.is_empty() {
            return Ok(());
        }
        let at_safe_point = meta::dropped_tables(&client.snapshot(safe_point)).await?;
        let at_safe_point: HashMap<_, DroppedTable> =
            at_safe_point.into_iter().map(|dropped| ((dropped.table, dropped.index), dropped)).collect();
        let dropped = update_dropped_tables(catalog, |mut dropped| {
            dropped.retain(|dropped| at_safe_point.get(&(dropped.table, dropped.index)) == Some(dropped));
            // Remove the definitions first, so that these tables can no longer be recovered.
            let recoverable = dropped.iter().filter(|dropped| dropped.definition.is_some());
            let changes = recoverable.map(|dropped| CatalogChange::DropData(dropped.table)).collect();
            Ok((dropped, changes))
        })
        .await?;
        for ranges in coalesce_ranges(dropped).chunks(RANGES_MAX) {
            let removed = ranges.iter().map(|(range, _)| client.unsafe_destroy_range(range));
            // A store that is down must not keep the others from freeing their space.
            for result in futures::future::join_all(removed).await {
                result?;
            }
            let txn =
                client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
            let meta = Meta::new(&txn).await?;
            ranges
                .iter()
                .flat_map(|(_, dropped)| dropped)
                .try_for_each(|dropped| meta.delete_dropped(dropped))?;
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
