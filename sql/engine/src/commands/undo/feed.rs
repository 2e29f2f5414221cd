//! Reads committed transactions from change feeds.
//!
//! Invariant: a reversal without obstacles has all rows that its transaction changed. The feed covers every
//! key of the cluster, and reports a commit only once no lock can add to it. Versions disappear in two ways
//! only: by garbage collection, which a snapshot holds back, and with a purged table, which is checked after
//! the read.

use std::collections::VecDeque;
use std::sync::Arc;

use ahash::AHashSet;
use rutile_auth::{Privileges, SecurityContext};
use rutile_catalog::history::{earliest_timestamp, format_timestamp};
use rutile_catalog::meta::binlog::{UNLOGGED_PREFIX, is_logged};
use rutile_catalog::meta::replica::PROGRESS_KEY;
use rutile_catalog::{gc, meta};
use rutile_client::{ChangeFeed, FeedEvent, FeedOptions, KeyChange, Snapshot};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::writer::reversal::{ChangeCounts, ChangedRows, ChangedTable, Obstacle, Reversal};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::reserved;
use rutile_schema::model::{CatalogChange, DatabaseInfo, InfoSchema, TableEntry, TableId, TableInfo};
use rutile_schema::table::row;
use rutile_types::scan;

use crate::instance::Instance;
use crate::runner::Frame;
use crate::runner::reversal::changed_definition;

/// A list goes back in periods, so that a busy table's whole history is not read for its last transactions.
/// These are the length of the first period, and the factor by which they grow.
const FIRST_PERIOD_MS: u64 = 10_000;
const PERIOD_GROWTH: u64 = 20;
/// Approximate memory usage of a listed transaction, with its result row.
const COMMIT_BYTES: usize = 512;

/// A transaction, with its changes to one table.
pub(super) struct Commit {
    pub start_ts: Timestamp,
    pub commit_ts: Timestamp,
    pub counts: ChangeCounts,
}

/// Returns a snapshot at `ts`, or at the start of the retained history if that is later. All later versions
/// are retained while it exists.
pub(super) async fn hold(instance: &Instance, mut ts: Timestamp, now: Timestamp) -> Result<Snapshot> {
    let catalog = &instance.catalog;
    let retention = instance.history_retention();
    loop {
        ts = ts.max(earliest_timestamp(catalog, now, retention).await?);
        let snapshot = catalog.client().snapshot(ts);
        if ts >= earliest_timestamp(catalog, now, retention).await? {
            return Ok(snapshot);
        }
    }
}

/// Returns the next changes of a feed, or `None` when it is complete up to `until`.
async fn next_changes(
    feed: &mut ChangeFeed,
    until: Timestamp,
    ctx: &StatementContext,
) -> Result<Option<Vec<KeyChange>>> {
    loop {
        let event = ctx.cancel.run_until_cancelled(feed.next()).await;
        match event.ok_or(Error::QueryInterrupted)?? {
            FeedEvent::Changes(changes) => return Ok(Some(changes)),
            FeedEvent::Resolved(ts) if ts >= until => return Ok(None),
            FeedEvent::Resolved(_) | FeedEvent::Ingested { .. } => {}
        }
    }
}

/// Returns the options of a feed of rows with their old values.
fn row_feed(until: Timestamp) -> FeedOptions {
    FeedOptions {
        old_values: true,
        skip_index_entries: true,
        ignore_ingestions: true,
        until: Some(until),
        ..FeedOptions::default()
    }
}

/// Returns the last `limit` transactions that changed a table in `(since, until]`, newest first.
pub(super) async fn recent(
    instance: &Instance,
    table: (&DatabaseInfo, &TableInfo),
    (since, mut until): (Timestamp, Timestamp),
    limit: usize,
    access: &SecurityContext,
    ctx: &StatementContext,
) -> Result<Vec<Commit>> {
    let mut commits = Vec::new();
    let mut period_ms = FIRST_PERIOD_MS;
    while until > since && commits.len() < limit {
        let start = since.max(Timestamp::compose(until.physical_ms().saturating_sub(period_ms), 0));
        let found =
            last_in_period(instance, table, (start, until), limit - commits.len(), access, ctx).await?;
        commits.extend(found.into_iter().rev());
        until = start;
        period_ms = period_ms.saturating_mul(PERIOD_GROWTH);
    }
    Ok(commits)
}

/// Like [`recent`], with one feed and oldest first. The feed follows the table's definition too, to leave out
/// the rows that a bulk load, a copy or a restore wrote before the table showed them.
async fn last_in_period(
    instance: &Instance,
    (database, table): (&DatabaseInfo, &TableInfo),
    (since, until): (Timestamp, Timestamp),
    limit: usize,
    access: &SecurityContext,
    ctx: &StatementContext,
) -> Result<VecDeque<Commit>> {
    let may_read = |name: &str| access.on_table(&database.name, name).has(Privileges::SELECT);
    let key = meta::table_key(database.id, table.id);
    let definition = instance.client.snapshot(since).get(&key).await?;
    let mut visible = visible_ids(&key, definition.as_deref(), may_read)?;
    let mut ranges = vec![KeyRange::point(&key)];
    ranges.extend(table.physical_ids().into_iter().map(row::row_range));
    let options = FeedOptions { omit_row_values: true, ..row_feed(until) };
    let mut feed = instance.client.change_feed(ranges, since, options);
    let mut commits = VecDeque::<Commit>::new();
    let mut memory = ctx.memory.reserve();
    while let Some(changes) = next_changes(&mut feed, until, ctx).await? {
        for change in changes {
            if change.key[..] == key[..] {
                visible = visible_ids(&key, change.value.as_deref(), may_read)?;
            } else if visible.contains(&row::table_of_key(&change.key)) {
                let KeyChange { start_ts, commit_ts, .. } = change;
                if commits.back().is_none_or(|last| last.start_ts != start_ts) {
                    if commits.len() == limit {
                        commits.pop_front();
                    }
                    commits.push_back(Commit { start_ts, commit_ts, counts: ChangeCounts::default() });
                }
                let commit = commits.back_mut().expect("the transaction has been added");
                commit.counts.add(change.old_value.as_ref(), change.value.as_ref());
            }
        }
        memory.resize(commits.len() * COMMIT_BYTES)?;
    }
    Ok(commits)
}

/// Returns the physical IDs whose rows a table shows, given its catalog record. There are none while the
/// table has a name that `may_read` rejects.
fn visible_ids(
    key: &[u8],
    record: Option<&[u8]>,
    may_read: impl Fn(&str) -> bool,
) -> Result<AHashSet<TableId>> {
    Ok(match record.map(|record| meta::change_from_record(key, record)).transpose()?.flatten() {
        Some(CatalogChange::PutTable(_, table)) if may_read(&table.name) && !table.is_being_filled() => {
            table.physical_ids().into_iter().collect()
        }
        _ => AHashSet::new(),
    })
}

/// All that a transaction has written, apart from index entries.
#[derive(Default)]
struct Writes {
    commit_ts: Option<Timestamp>,
    rows: ChangedRows,
    /// Whether the transaction was left out of the binary log.
    is_unlogged: bool,
    /// Whether the transaction has changed anything but rows, such as definitions, accounts or the data of
    /// key-value clients.
    has_other_keys: bool,
}

/// Reads the writes of the transaction that started at `start_ts`, if it committed in `(since, until]`.
async fn read_writes(
    instance: &Instance,
    start_ts: Timestamp,
    (since, until): (Timestamp, Timestamp),
    ctx: &StatementContext,
) -> Result<Writes> {
    let mut writes = Writes::default();
    if since >= until {
        return Ok(writes);
    }
    let options = FeedOptions { only_start_ts: Some(start_ts), ..row_feed(until) };
    let ranges = match instance.client.regions(&KeyRange::default()).await {
        Ok(_) => vec![KeyRange::default()],
        // No feed can cross a region boundary that a raw key has made. SQL transactions write only reserved
        // keys.
        Err(rutile_client::Error::Protocol(_)) => reserved::PREFIXES.map(KeyRange::prefix).to_vec(),
        Err(error) => return Err(error.into()),
    };
    let mut feed = instance.client.change_feed(ranges, since, options);
    while let Some(changes) = next_changes(&mut feed, until, ctx).await? {
        for change in changes {
            writes.commit_ts = Some(change.commit_ts);
            let prefix = change.key.get(..scan::PREFIX_LEN).unwrap_or_default();
            if prefix.starts_with(reserved::TABLES) && prefix.ends_with(&scan::RECORD_PREFIX_SEP[..]) {
                writes.rows.add(change);
            } else if change.key.starts_with(UNLOGGED_PREFIX) {
                writes.is_unlogged = true;
            } else {
                // The replication job stores its position with each transaction that it applies.
                writes.has_other_keys |= change.key[..] != *PROGRESS_KEY;
            }
        }
        writes.rows.spill_if_needed().await?;
    }
    Ok(writes)
}

/// Finds a transaction, and the obstacles that do not depend on the current rows.
///
/// # Errors
///
/// Returns `CannotUndo` if no such transaction has committed within the history retention, and error 1142
/// unless the account may read all of its tables.
pub(super) async fn find(
    frame: &Frame,
    id: u64,
    skips_conflicts: bool,
    ctx: &StatementContext,
) -> Result<(Reversal, Vec<Obstacle>)> {
    let instance: &Instance = frame.instance();
    let now = instance.client.timestamp().await?;
    // A transaction may have started before the retained history, and committed within it.
    let held = hold(instance, Timestamp(id.saturating_sub(1)).min(now), now).await?;
    let writes = read_writes(instance, Timestamp(id), (held.ts(), now), ctx).await?;
    let earliest = earliest_timestamp(&instance.catalog, now, instance.history_retention()).await?;
    let not_found = || {
        let earliest = format_timestamp(earliest, &ctx.eval.time_zone);
        let reason = format!(
            "no transaction with this ID has committed changes within the history retention, which begins at '{earliest}', \
             or this account could not read them at the time"
        );
        Error::CannotUndo { id, reason }
    };
    let commit_ts = writes.commit_ts.ok_or_else(not_found)?;
    let access = frame.identity.security_context();
    if !reaches(&access, commit_ts, instance).await? {
        return Err(not_found());
    }
    let then = instance.catalog.charged_schema_at(&instance.client.snapshot(commit_ts), &ctx.memory).await?;
    let (tables, is_unpublished) = changed_tables(&writes.rows, &then);
    let is_visible =
        |changed: &ChangedTable| access.can_see_table(&changed.database.name, &changed.table.name);
    if !access.reads_all_history() && !tables.iter().any(is_visible) {
        return Err(not_found());
    }
    authorize(&access, &tables)?;

    let fresh = instance.client.timestamp().await?;
    let current = instance.catalog.schema_at(&instance.client.snapshot(fresh)).await?;
    let mut reasons = Vec::new();
    if writes.has_other_keys {
        reasons.push(
            "it changed more than rows, such as definitions, accounts or the data of key-value clients",
        );
    } else if tables.is_empty() && !is_unpublished {
        reasons.push("it changed no rows");
    }
    if is_unpublished {
        reasons.push("it is a part of a bulk load, a copy, a restore or a schema change");
    }
    if gc::has_lost_commit(&instance.client, &removed_ids(&then, &current), commit_ts).await? {
        reasons.push(
            "its changes are not completely known, because a table that it may have changed has been purged",
        );
    }
    if writes.is_unlogged && current.binlog_enabled() && !frame.skips_binlog() {
        reasons.push(
            "it was left out of the binary log, so its reversal must be too; SET sql_log_bin = 0 first",
        );
    }
    let mut obstacles: Vec<Obstacle> =
        tables.iter().filter_map(|changed| changed_definition(changed, &current)).collect();
    obstacles.extend(reasons.into_iter().map(|reason| Obstacle {
        table: None,
        key: None,
        reason: reason.to_owned(),
    }));
    Ok((Reversal { id, tables, changes: writes.rows, skips_conflicts }, obstacles))
}

/// Returns the table that keeps rows under a physical ID.
fn owner(schema: &InfoSchema, id: TableId) -> Option<&TableEntry> {
    schema.owner_of(id).filter(|(_, table)| table.id != id || table.partitioning.is_none())
}

/// Returns the tables of the changed rows, and whether any row belongs to none that statements could use.
fn changed_tables(rows: &ChangedRows, schema: &InfoSchema) -> (Vec<ChangedTable>, bool) {
    let mut tables = Vec::new();
    let mut is_unpublished = false;
    let mut seen = AHashSet::new();
    for id in rows.physical_ids() {
        match owner(schema, id).filter(|(database, table)| is_logged(database, table)) {
            Some((database, table)) => {
                let database = Arc::clone(database);
                let table = Arc::clone(table);
                tables.extend(seen.insert(table.id).then_some(ChangedTable { database, table }));
            }
            None => is_unpublished = true,
        }
    }
    (tables, is_unpublished)
}

/// Returns the physical IDs of `then` that no table has any longer.
fn removed_ids(then: &InfoSchema, current: &InfoSchema) -> Vec<TableId> {
    let tables = then.all_tables().filter(|(database, table)| is_logged(database, table));
    tables.flat_map(|(_, table)| table.physical_ids()).filter(|id| owner(current, *id).is_none()).collect()
}

/// Checks that the account may read all columns of the tables.
fn authorize(access: &SecurityContext, tables: &[ChangedTable]) -> Result<()> {
    for ChangedTable { database, table } in tables {
        if !access.on_table(&database.name, &table.name).has(Privileges::SELECT) {
            let is_visible = access.can_see_table(&database.name, &table.name);
            let name = if is_visible { table.name.as_str() } else { "(a table of the transaction)" };
            return Err(access.denied(Privileges::SELECT, name));
        }
    }
    Ok(())
}

/// Returns whether the account may read the past at `ts`.
async fn reaches(access: &SecurityContext, ts: Timestamp, instance: &Instance) -> Result<bool> {
    Ok(access.reaches_past(meta::latest_version(&instance.client.snapshot(ts)).await?))
}

/// Returns the timestamp in `since..=until` after which the account may read the past. It is found by
/// bisection.
pub(super) async fn horizon(
    access: &SecurityContext,
    since: Timestamp,
    until: Timestamp,
    instance: &Instance,
) -> Result<Timestamp> {
    if since >= until || reaches(access, since, instance).await? {
        return Ok(since);
    }
    let mut refused = since.0;
    let mut admitted = until.0;
    while refused + 1 < admitted {
        let middle = refused.midpoint(admitted);
        if reaches(access, Timestamp(middle), instance).await? {
            admitted = middle;
        } else {
            refused = middle;
        }
    }
    Ok(Timestamp(admitted))
}
