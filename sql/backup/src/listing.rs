//! BACKUP LIST: what a location holds, and the times that it can restore. It writes nothing, and reads no
//! rows, so only a restore finds damaged data files.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::ast::Backup;
use rutile_proto::ids::Timestamp;
use rutile_proto::pdpb::ClockHistory;
use rutile_schema::model::{InfoSchema, TableKind};

use super::clock::load_history;
use super::format_utc_ms;
use super::incident::Incident;
use super::policy::StoragePolicy;
use super::progress::until_killed;
use super::restore::read_catalog;
use super::segment::{READ_AHEAD, Segment};
use super::storage::{BackupMetadata, BackupStorage};

/// Number of blocks of the catalog that are read concurrently.
const CATALOG_READS: usize = 4;

/// A row of BACKUP LIST.
#[derive(Default)]
pub struct ListedItem {
    /// `location`, `database`, `full`, `incremental`, `log` or `unusable`.
    pub kind: &'static str,
    /// The name of the location or the database.
    pub name: Option<String>,
    /// The first and the last time that can be restored, in Unix milliseconds.
    pub period_ms: Option<(u64, u64)>,
    /// The size of a full or incremental backup.
    pub bytes: Option<u64>,
    pub details: Option<String>,
}

/// A full or incremental backup, or consecutive log segments.
#[derive(Debug, PartialEq, Eq)]
struct Period {
    /// The first timestamp that the period restores. The last is the end of `segment`.
    start: u64,
    /// The newest of its segments.
    segment: Segment,
    /// Whether the location has the segments that it builds on.
    is_complete: bool,
}

/// Returns the periods of a location's segments, oldest first.
fn periods(segments: &[Segment]) -> Vec<Period> {
    let mut segments = segments.to_vec();
    segments.sort_unstable_by_key(|segment| (segment.to, segment.from));
    let mut restorable_ends = BTreeSet::new();
    let mut snapshots = Vec::new();
    let mut logs = Vec::<Period>::new();
    for segment in segments {
        // Segments may overlap, so any state within this one can be its base.
        let base = restorable_ends.range(segment.from..).next().copied();
        let is_complete = segment.from == 0 || base.is_some();
        if is_complete {
            restorable_ends.insert(segment.to);
        }
        if !segment.is_log {
            snapshots.push(Period { start: segment.to, segment, is_complete });
            continue;
        }
        let start = base.unwrap_or(segment.from);
        match logs.last_mut() {
            Some(last) if last.segment.to >= start && last.is_complete == is_complete => {
                last.start = last.start.min(start);
                last.segment = segment;
            }
            _ => logs.push(Period { start, segment, is_complete }),
        }
    }
    snapshots.append(&mut logs);
    snapshots.sort_by_key(|period| (period.start, period.segment.is_log));
    snapshots
}

/// Executes BACKUP LIST. Returns the location, the databases at the latest time, and the backups.
///
/// # Errors
///
/// Fails if the location has no backup or cannot be listed, the password is wrong, or the statement is
/// cancelled.
pub fn list<'a>(
    backup: &'a Backup,
    policy: &'a StoragePolicy,
    ctx: &'a StatementContext,
) -> BoxFuture<'a, Result<Vec<ListedItem>>> {
    let work = async move {
        let mut storage = BackupStorage::open(&backup.url, policy)?;
        let metadata = storage.unlock(backup.options.password.as_deref()).await?;
        let metadata = metadata.ok_or_else(|| storage.error("has no backup"))?;
        let segments = Segment::list(&storage).await?;
        let history = load_history(&storage).await?;
        let incidents = Incident::list(&storage).await?;
        let location = Location { storage, metadata, segments, history, incidents };

        let periods = periods(&location.segments);
        let complete = periods.iter().filter(|period| period.is_complete);
        let latest = complete.map(|period| Timestamp(period.segment.to)).max();
        let descriptions = stream::iter(periods).map(|period| location.describe(period));
        let backups: Vec<ListedItem> = descriptions.buffered(READ_AHEAD).collect().await;
        let is_own = location.metadata.is_of_cluster(&ctx.client).await?;
        let mut items = vec![location.summary(&backups, is_own)];
        if let Some(latest) = latest {
            // Earlier times may be intact, so they are still listed.
            match location.databases(latest).await {
                Ok(databases) => items.extend(databases),
                Err(error) => ctx.eval.warn(&error),
            }
        }
        items.extend(backups);
        Ok(items)
    };
    Box::pin(until_killed(ctx, Box::pin(work)))
}

/// The records of a location that describe its backups.
struct Location {
    storage: BackupStorage,
    metadata: BackupMetadata,
    segments: Vec<Segment>,
    history: ClockHistory,
    incidents: Vec<Incident>,
}

impl Location {
    fn summary(&self, backups: &[ListedItem], is_own: bool) -> ListedItem {
        let periods = backups.iter().filter_map(|backup| backup.period_ms);
        let cluster = if is_own { "this" } else { "another" };
        let mut details = format!("{}, of {cluster} cluster", self.metadata.scope);
        if self.storage.key.is_some() {
            details.push_str(", encrypted");
        }
        ListedItem {
            kind: "location",
            name: Some(self.storage.location.clone()),
            period_ms: periods.reduce(|all, other| (all.0.min(other.0), all.1.max(other.1))),
            bytes: None,
            details: Some(details),
        }
    }

    /// Returns the databases at a time, each with its number of tables.
    async fn databases(&self, ts: Timestamp) -> Result<Vec<ListedItem>> {
        let (records, _) = read_catalog(&self.storage, &self.segments, ts, CATALOG_READS).await?;
        let schema = InfoSchema::empty(self.metadata.name_case).with_changes(0, &records);
        let mut counts = BTreeMap::new();
        for entry in schema.databases() {
            let tables = entry.tables.values().filter(|table| table.kind == TableKind::Base);
            counts.insert(entry.info.name.clone(), tables.count());
        }
        let item = |(name, count): (String, usize)| ListedItem {
            kind: "database",
            name: Some(name),
            details: Some(if count == 1 { "1 table".to_owned() } else { format!("{count} tables") }),
            ..ListedItem::default()
        };
        Ok(counts.into_iter().map(item).collect())
    }

    async fn describe(&self, period: Period) -> ListedItem {
        let Period { start, segment, is_complete } = period;
        let wall_ms = |ts: u64| self.history.wall_ms(Timestamp(ts));
        let unusable = |reason: String| {
            let end = format_utc_ms(wall_ms(segment.to));
            let details = format!("the {} backup up to {end}: {reason}", segment.kind());
            ListedItem { kind: "unusable", details: Some(details), ..ListedItem::default() }
        };
        if !is_complete {
            return unusable("an earlier backup that it needs is missing".to_owned());
        }
        // A log has too many manifests to read them all.
        let mut bytes = None;
        if !segment.is_log {
            match segment.manifest(&self.storage).await {
                Ok(manifest) => {
                    bytes =
                        Some(manifest.values().flat_map(|span| &span.blocks).map(|block| block.len).sum());
                }
                Err(error) => return unusable(error.to_string()),
            }
        }
        let incident = self.incidents.iter().find(|incident| {
            incident.affects(&self.segments, Timestamp(incident.commit_ts.clamp(start, segment.to)))
        });
        ListedItem {
            kind: segment.kind(),
            name: None,
            period_ms: Some((wall_ms(start), wall_ms(segment.to))),
            bytes,
            details: incident.map(|incident| {
                format!(
                    "may lack a transaction that committed at {}",
                    format_utc_ms(wall_ms(incident.commit_ts))
                )
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(segments: &[(u64, u64, bool)]) -> Vec<String> {
        let segments = segments.iter().map(|&(from, to, is_log)| Segment { from, to, is_log }).collect();
        let line = |Period { start, segment, is_complete }| {
            format!("{} {start}-{}{}", segment.kind(), segment.to, if is_complete { "" } else { " broken" })
        };
        periods(&Segment::sorted(segments)).into_iter().map(line).collect()
    }

    #[test]
    fn log_is_one_period_up_to_a_gap() {
        let segments =
            [(0, 10, false), (10, 20, true), (0, 25, false), (20, 30, true), (0, 50, false), (50, 60, true)];
        assert_eq!(listed(&segments), ["full 10-10", "log 10-30", "full 25-25", "full 50-50", "log 50-60"]);
    }

    #[test]
    fn missing_segment_breaks_the_chain_up_to_the_next_full_backup() {
        let segments = [
            (0, 10, false),
            (20, 30, false),
            (30, 40, true),
            (0, 45, false),
            (40, 50, true),
            (50, 60, false),
        ];
        let expected = [
            "full 10-10",
            "incremental 30-30 broken",
            "log 30-40 broken",
            "full 45-45",
            "log 45-50",
            "incremental 60-60",
        ];
        assert_eq!(listed(&segments), expected);
    }
}
