//! Removes the data of dropped tables and indexes, in the background: once garbage collection has passed the drop, so that nobody reads
//! them any more. Until then a table can be brought back.

use rutile_client::{KeyRange, Timestamp, TxnOptions};

use super::meta::{self, DroppedTable, Meta};
use super::model::Change;
use crate::service::Catalog;
use rutile_error::{Error, Result};

/// Ranges that the stores remove at the same time: they share the work of making that durable.
const RANGES_MAX: usize = 64;

/// How often what was found is looked for again, if the schema changes meanwhile.
const ATTEMPTS_MAX: usize = 10;

/// Decides over dropped tables, as they are in the schema's newest version, and changes the schema accordingly.
pub async fn change<T>(
    catalog: &Catalog,
    decide: impl Fn(Vec<DroppedTable>) -> Result<(T, Vec<Change>)>,
) -> Result<T> {
    for _ in 0..ATTEMPTS_MAX {
        let client = catalog.client();
        let snapshot = client.snapshot(client.timestamp().await?);
        let version = meta::newest_version(&snapshot).await?;
        if catalog.snapshot().version() != version {
            catalog.refresh().await?;
            continue;
        }
        let (decided, changes) = decide(meta::dropped_tables(&snapshot).await?)?;
        if changes.is_empty() {
            return Ok(decided);
        }
        let changed = catalog.change(|schema, _| match schema.version() == version {
            true => Ok(changes.clone()),
            false => Err(Error::SchemaChanged),
        });
        match changed.await {
            Err(Error::SchemaChanged) => {}
            result => return result.map(|_| decided),
        }
    }
    Err(Error::SchemaChanged)
}

/// Removes what was dropped at or before the GC safe point.
pub async fn remove(catalog: &Catalog, safe_point: Timestamp) -> Result<()> {
    let client = catalog.client();
    if meta::dropped_tables(&client.snapshot(client.timestamp().await?)).await?.is_empty() {
        return Ok(());
    }
    let then = meta::dropped_tables(&client.snapshot(safe_point)).await?;
    let dropped = change(catalog, |mut dropped| {
        dropped.retain(|dropped| then.contains(dropped));
        // Whoever wants a table back does not find it from now on.
        let last = dropped.iter().filter(|dropped| dropped.definition.is_some());
        let last = last.map(|dropped| Change::DropData(dropped.table)).collect();
        Ok((dropped, last))
    })
    .await?;
    for ranges in neighbours(dropped).chunks(RANGES_MAX) {
        let removed = ranges.iter().map(|(range, _)| client.unsafe_destroy_range(range));
        futures::future::try_join_all(removed).await?;
        let txn = client.begin(TxnOptions::default()).await?;
        let meta = Meta::new(&txn).await?;
        ranges
            .iter()
            .flat_map(|(_, dropped)| dropped)
            .try_for_each(|dropped| meta.delete_dropped(dropped))?;
        txn.commit().await?;
    }
    Ok(())
}

/// The keys to be removed, as few ranges, and what each of them holds.
fn neighbours(mut dropped: Vec<DroppedTable>) -> Vec<(KeyRange, Vec<DroppedTable>)> {
    dropped.sort_by_cached_key(DroppedTable::key_prefix);
    let mut ranges: Vec<(KeyRange, Vec<DroppedTable>)> = Vec::new();
    for dropped in dropped {
        let keys = KeyRange::prefix(&dropped.key_prefix());
        match ranges.last_mut() {
            Some((range, together)) if keys.start <= range.end => {
                range.end = keys.end.max(range.end.clone());
                together.push(dropped);
            }
            _ => ranges.push((keys, vec![dropped])),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::TableId;

    #[test]
    fn neighbours_go_together() {
        let table = |id| DroppedTable::garbage(TableId(id), None);
        let index = |id, index| DroppedTable::garbage(TableId(id), Some(index));
        let dropped = vec![table(9), index(12, 2), table(4), index(3, 1), table(3), index(12, 1), table(5)];
        let ranges = neighbours(dropped);
        let together: Vec<_> = ranges.iter().map(|(_, dropped)| dropped.clone()).collect();
        assert_eq!(
            together,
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
