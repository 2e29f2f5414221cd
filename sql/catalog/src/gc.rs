//! Background deletion of the data of dropped tables and indexes that is not in the [recycle
//! bin](crate::recycle_bin). Data is deleted once the GC safe point has passed the drop, so no reader can
//! still need it. Only purged data is deleted earlier.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_client::{Client, FeedEvent, FeedOptions, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use super::meta::{self, Deletion, DroppedTable, Meta};
use crate::service::Catalog;
use rutile_error::Result;
use rutile_schema::model::TableId;
use rutile_schema::table::row;

/// Maximum number of ranges destroyed concurrently. Concurrent ranges share the cost of syncing.
const RANGES_MAX: usize = 64;
/// Time for which a round looks for the transactions that have written purged data.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(20);
/// Maximum length of [`DroppedTable::commits`].
const INTERVALS_MAX: usize = 64;

/// Returns whether none of the physical IDs has been purged. The caller must hold the GC safe point at a time
/// when they were in use. A reader of the past calls this before and after it reads, since purged data reads
/// as an empty table.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn is_intact(catalog: &Catalog, ids: &[TableId]) -> Result<bool> {
    let client = catalog.client();
    let dropped = meta::get_dropped(&client.snapshot(client.timestamp().await?), ids).await?;
    Ok(!dropped.iter().any(|dropped| matches!(dropped.deletion, Deletion::Purged | Deletion::Destroyed)))
}

/// Returns whether a change feed that has ended may have missed changes of `commit_ts` to these physical IDs,
/// because they were purged. The caller must hold the GC safe point below that timestamp.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn has_lost_commit(client: &Client, ids: &[TableId], commit_ts: Timestamp) -> Result<bool> {
    let dropped = meta::get_dropped(&client.snapshot(client.timestamp().await?), ids).await?;
    let mut intervals = dropped.iter().filter_map(|dropped| dropped.commits.as_ref()).flatten();
    Ok(intervals.any(|(first, last)| (*first..=*last).contains(&commit_ts.0)))
}

/// Returns whether purged data that was dropped after `ts` may have been destroyed. The GC safe point must
/// not have passed `ts`.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn has_destroyed_since(client: &Client, ts: Timestamp) -> Result<bool> {
    let then = client.snapshot(ts);
    let now = client.snapshot(client.timestamp().await?);
    let version = meta::latest_version(&then).await?;
    if version == meta::latest_version(&now).await? {
        return Ok(false);
    }
    let dropped = meta::dropped_tables(&now).await?;
    Ok(dropped.iter().any(|dropped| dropped.commits.is_some() && dropped.version > version))
}

/// Deletes the data of everything dropped at or before the GC safe point, and purged data that was dropped at
/// or before `purge_until`. The binary log and backups must have passed that timestamp, since they do not
/// call [`is_intact`]. `is_full` tells that a disk is full.
///
/// # Errors
///
/// Fails if a catalog update or a range deletion fails.
pub fn delete_dropped_data(
    client: &Client,
    safe_point: Timestamp,
    purge_until: Timestamp,
    is_full: bool,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let now = client.timestamp().await?;
        let mut dropped = meta::dropped_tables(&client.snapshot(now)).await?;
        if dropped.is_empty() {
            return Ok(());
        }
        let safe_version = meta::latest_version(&client.snapshot(safe_point)).await?;
        if dropped.iter().any(|dropped| is_waiting(dropped) && dropped.version > safe_version) {
            // Purged data may hold the primary key that decides a lock in another table.
            let resolved = client.resolve_locks_for_gc(purge_until.min(now).max(safe_point)).await?;
            let resolved = resolved.max(safe_point);
            let versions = safe_version + 1..=meta::latest_version(&client.snapshot(resolved)).await?;
            dropped =
                Box::pin(announce_destruction(client, versions, (safe_point, resolved), is_full)).await?;
        }
        dropped.retain(|dropped| {
            (1..=safe_version).contains(&dropped.version)
                || (dropped.deletion == Deletion::Purged && dropped.commits.is_some())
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
                // Purged data is destroyed again at the safe point, in case a lagging replica has applied
                // more of it.
                if dropped.version <= safe_version {
                    meta.delete_dropped(dropped)?
                } else {
                    meta.put_dropped(&DroppedTable { deletion: Deletion::Destroyed, ..dropped.clone() })?
                }
            }
            txn.commit().await?;
        }
        Ok(())
    })
}

/// Returns whether data is purged, and its destruction has not been announced.
fn is_waiting(dropped: &DroppedTable) -> bool {
    dropped.deletion == Deletion::Purged && dropped.commits.is_none()
}

/// Records what is about to be lost with the purged data of these schema versions. `period` must cover its
/// retained history. Returns all deletion records.
async fn announce_destruction(
    client: &Client,
    versions: RangeInclusive<i64>,
    period: (Timestamp, Timestamp),
    is_full: bool,
) -> Result<Vec<DroppedTable>> {
    // A server that has done the same in the meantime makes this transaction fail.
    let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
    let meta = Meta::new(&txn).await?;
    let snapshot = client.snapshot(meta.ts());
    let (mut due, mut others): (Vec<DroppedTable>, Vec<DroppedTable>) = meta::dropped_tables(&snapshot)
        .await?
        .into_iter()
        .partition(|dropped| is_waiting(dropped) && versions.contains(&dropped.version));
    if due.is_empty() {
        return Ok(others);
    }
    let mut commits = None;
    // A change feed may need spill files.
    if !is_full && !client.is_on_tikv() {
        let ranges = coalesce_ranges(due.clone()).into_iter().map(|(range, _)| range).collect();
        let survey = tokio::time::timeout(SURVEY_TIME_MAX, find_commits(client, ranges, period));
        commits = survey.await.ok().and_then(Result::ok);
    }
    for dropped in &mut due {
        dropped.commits = Some(match &mut commits {
            Some(commits) => commits.remove(&dropped.table).unwrap_or_default(),
            None => vec![(0, u64::MAX)],
        });
        meta.put_dropped(dropped)?;
    }
    txn.commit().await?;
    others.append(&mut due);
    Ok(others)
}

/// Returns, for each table in `ranges`, intervals that cover the commit timestamps of its changes in
/// `(since, until]`.
async fn find_commits(
    client: &Client,
    ranges: Vec<KeyRange>,
    (since, until): (Timestamp, Timestamp),
) -> Result<HashMap<TableId, Vec<(u64, u64)>>> {
    let options = FeedOptions {
        skip_index_entries: true,
        ignore_ingestions: true,
        omit_row_values: true,
        until: Some(until),
        ..FeedOptions::default()
    };
    let mut feed = client.change_feed(ranges, since, options);
    let mut commits: HashMap<TableId, Vec<(u64, u64)>> = HashMap::new();
    loop {
        match feed.next().await? {
            FeedEvent::Changes(changes) => {
                for change in changes {
                    add_commit(
                        commits.entry(row::table_of_key(&change.key)).or_default(),
                        change.commit_ts.0,
                    );
                }
            }
            FeedEvent::Resolved(ts) if ts >= until => return Ok(commits),
            FeedEvent::Resolved(_) | FeedEvent::Ingested { .. } => {}
        }
    }
}

/// Adds the latest commit timestamp to ascending intervals. If they are too many, the closest two are joined.
fn add_commit(intervals: &mut Vec<(u64, u64)>, ts: u64) {
    if intervals.last().is_some_and(|(_, last)| *last == ts) {
        return;
    }
    intervals.push((ts, ts));
    if intervals.len() > INTERVALS_MAX
        && let Some(at) = (1..intervals.len()).min_by_key(|at| intervals[*at].0 - intervals[*at - 1].1)
    {
        let (_, last) = intervals.remove(at);
        intervals[at - 1].1 = last;
    }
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
    fn intervals_cover_all_commits_and_keep_the_wide_gaps() {
        let commits: Vec<u64> = (0..500).map(|i| i / 2 + i / 100 * 1000).collect();
        let mut intervals = Vec::new();
        for ts in &commits {
            add_commit(&mut intervals, *ts);
        }
        let covers = |ts: &u64| intervals.iter().any(|(first, last)| (first..=last).contains(&ts));
        assert_eq!(intervals.len(), INTERVALS_MAX);
        assert!(commits.iter().all(covers));
        assert!(![500, 1500, 2500, 3500, 9000].iter().any(covers));
    }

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
