//! RESTORE. Data is written under new table IDs that are registered as garbage until one schema change
//! publishes them all.
//!
//! Full spans are ingested as SST files, below any transactional write. Incremental changes are then applied
//! by transactions, oldest first. Each transaction also writes the checkpoint (key `mrestore` + subject), so
//! repeating the statement resumes an interrupted restore, and only one session can run it at a time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use rutile_client::{Client, KvPair, TxnOptions};
use rutile_proto::export::ExportedVersion;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::export_request::Content;
use rutile_proto::kvrpcpb::{CommandPri, ExportRequest};
use rutile_proto::pdpb::ClockHistory;
use serde::{Deserialize, Serialize};

use super::clock::{describe_unclear_time, load_history};
use super::definitions::{self, span_range, table_spans};
use super::incident::Incident;
use super::policy::StoragePolicy;
use super::progress::{BackupProgress, until_killed};
use super::retention::ReaderGuard;
use super::segment::{BackupBlock, KvChecksum, Segment, layers};
use super::storage::BackupStorage;
use super::target::{Renaming, RestoreTarget};
use super::{BackupSummary, RESUME_TTL_S, ServiceSafePoint, backup_error, check_stores, format_utc_ms};
use crate::scope::BackupScope;
use crate::segment::CATALOG;
use rutile_catalog::{Catalog, meta};
use rutile_cluster::auto_increment::sequence::{self, Sequence};
use rutile_cluster::records;
use rutile_ddl::definition::create_table::check_table_name;
use rutile_ddl::{copy, logging};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::{Backup, BackupObjects, ObjectName};
use rutile_schema::model::TableDelta;
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{CatalogChange, TableId};
use rutile_schema::table::row;

/// Smaller blocks are written by transactions instead of being ingested.
pub const FILE_BYTES_MIN: u64 = 32 << 10;
/// Size of the keys and values restored between two checkpoints.
pub const CHECKPOINT_BYTES: u64 = 4 << 20;
/// Retries of a checkpoint's transaction, which others roll back if it stalls.
const COMMIT_RETRIES_MAX: u32 = 5;

/// Pending writes. `None` is a deletion.
type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RestoreCheckpoint {
    /// Random ID of the attempt that owns the restore.
    owner: u64,
    /// The timestamp being restored and the fingerprint of its blocks.
    #[serde(rename = "of")]
    identity: (u64, usize),
    /// Commit timestamp of the ingested SST files.
    commit_ts: u64,
    first_id: i64,
    blocks_done: usize,
}

/// The global settings of the cluster that a backup is of.
pub struct BackupSettings {
    pub variables: Arc<StoredVariables>,
    pub has_binlog: bool,
}

impl BackupSettings {
    /// Finds the settings in the catalog of a backup of `scope`. Release 0.5 left them out of a backup of
    /// selected databases or tables.
    fn find(records: &[CatalogChange], scope: &BackupScope) -> Option<BackupSettings> {
        let variables = records.iter().find_map(|record| match record {
            CatalogChange::PutVariables(variables) => Some(Arc::clone(variables)),
            _ => None,
        });
        let variables = variables.or_else(|| scope.is_everything().then(Arc::default))?;
        let has_binlog = records.iter().any(|record| matches!(record, CatalogChange::SetBinlog(true)));
        Some(BackupSettings { variables, has_binlog })
    }
}

/// The result of a restore.
pub struct Restored {
    pub summary: BackupSummary,
    /// The settings at the restored time, if the backup is of another cluster.
    pub settings: Option<BackupSettings>,
    /// The warnings about the restored objects. There may be more of them than a session keeps.
    pub warnings: Vec<Error>,
}

struct Restorer<'a> {
    storage: BackupStorage,
    progress: &'a BackupProgress,
    ts: Timestamp,
    client: &'a Client,
    key: Vec<u8>,
}

/// Returns the `lower_case_table_names` of a backup, or `None` if the location has no backup.
///
/// # Errors
///
/// Fails if the location is invalid or cannot be read.
pub async fn name_case_of(url: &str, policy: &StoragePolicy) -> Result<Option<NameCase>> {
    let storage = BackupStorage::open(url, policy)?;
    Ok(storage.metadata().await?.map(|metadata| metadata.name_case))
}

/// Restores the backup as of the Unix time `as_of_ms`, or its latest state.
///
/// # Errors
///
/// Fails if the backup is missing, corrupt or has a different password or `lower_case_table_names`, a target
/// table exists, or the statement is cancelled.
pub fn restore<'a>(
    backup: &'a Backup,
    renamed: Option<&'a ObjectName>,
    as_of_ms: Option<u64>,
    policy: &'a StoragePolicy,
    ctx: &'a StatementContext,
    catalog: &'a Catalog,
) -> BoxFuture<'a, Result<Restored>> {
    Box::pin(async move {
        let client = &ctx.client;
        let renaming = renamed.map(|name| renaming(&backup.objects, name, ctx)).transpose()?;
        check_stores(client)?;
        let mut storage = BackupStorage::open(&backup.url, policy)?;
        let metadata = storage.unlock(backup.options.password.as_deref()).await?;
        let metadata = metadata.ok_or_else(|| storage.error("has no backup"))?;
        let is_foreign = !metadata.is_of_cluster(client).await?;
        let backup_case = metadata.name_case;
        let case = catalog.name_case();
        if backup_case != case && !backup.options.ignores_name_case {
            return Err(storage.error(format!(
                "has lower_case_table_names = {backup_case}, but this cluster has {case}: restore it into a cluster \
                 created with --lower-case-table-names {backup_case}, or override this with IGNORE_LOWER_CASE_TABLE_NAMES \
                 (--ignore-lower-case-table-names)"
            )));
        }
        let scope = BackupScope::from_objects(backup_case, &backup.objects, ctx)?;
        let _reader = ReaderGuard::register(&storage).await;
        let mut segments = Segment::list(&storage).await?;
        let last_snapshot = segments.iter().find(|segment| !segment.is_log).map(|segment| segment.to);
        segments.retain(|segment| !backup.options.without_log || Some(segment.to) <= last_snapshot);
        let history = load_history(&storage).await?;
        let ts = resolve_timestamp(&storage, &segments, &history, as_of_ms, ctx)?;
        // After a disaster, an incomplete backup is better than none.
        for incident in
            Incident::list(&storage).await?.iter().filter(|incident| incident.affects(&segments, ts))
        {
            let time = format_utc_ms(history.wall_ms(Timestamp(incident.commit_ts)));
            ctx.eval.warn(&Error::IncompleteBackupRestored { time });
        }
        let to = renamed.map(|name| format!(" as {}", name.name)).unwrap_or_default();
        let subject = format!("{scope}{to} from {}", storage.location);
        let progress = BackupProgress::new(&backup.options, ctx.memory.quota_bytes());
        let restorer = Restorer {
            storage,
            progress: &progress,
            ts,
            client,
            key: [rutile_proto::reserved::RESTORES, subject.as_bytes()].concat(),
        };
        let safe_point = ServiceSafePoint::new(client, "restore", &subject);
        let prepare = async {
            let (records, bounds) =
                read_catalog(&restorer.storage, &segments, ts, progress.concurrency).await?;
            let settings = BackupSettings::find(&records, &metadata.scope);
            let mut target = RestoreTarget::new(records, backup_case, &scope, renaming.as_ref(), case)?;
            target.disables_events = is_foreign && !backup.options.keeps_events_enabled;
            target.check_names_available(&catalog.snapshot())?;
            let blocks = restorer.blocks(&segments, &target).await?;
            let bytes = blocks.iter().map(|(block, _)| block.len).sum();
            let checkpoint = restorer.claim(&mut target, fingerprint(&blocks), &safe_point, catalog).await?;
            let checksum_segment =
                segments.iter().copied().find(|segment| !segment.is_log && segment.to == ts.0);
            let (checksum, rows) = safe_point
                .hold_while(Timestamp(checkpoint.commit_ts), async {
                    restorer.restore_blocks(&target, blocks, sequences(&target, &bounds), checkpoint).await?;
                    restorer.verify_checksums(&target, checksum_segment).await
                })
                .await?;
            Ok::<_, Error>((target, settings, bytes, checksum_segment.map(|_| checksum), rows))
        };
        let run = async {
            let (target, settings, bytes, checksum, rows) = until_killed(ctx, Box::pin(prepare)).await?;
            // KILL must not interrupt the commit, whose outcome would be unknown.
            let mut warnings = Vec::new();
            catalog
                .change(|schema, ids| {
                    let mut changes = target.changes(schema, ids, &mut warnings)?;
                    if logging::is_enabled(schema, ctx) {
                        warnings.extend(copy::remove_invalid_views(&mut changes, schema, ctx));
                    }
                    Ok(logging::with_definitions(changes, schema, ctx))
                })
                .await?;
            ctx.statistics.record_changes(&rows);
            if is_foreign && settings.is_none() {
                ctx.eval.warn(&Error::SettingsUnknown);
            }
            safe_point.release().await?;
            let summary = BackupSummary {
                location: restorer.storage.location.clone(),
                as_of_ms: history.wall_ms(ts),
                tables: target.tables.len(),
                bytes,
                checksum,
            };
            let warnings = target.warnings.into_iter().chain(warnings).collect();
            Ok(Restored { summary, settings: settings.filter(|_| is_foreign), warnings })
        };
        progress.run_with_progress("restore", subject, ctx, Box::pin(run)).await
    })
}

fn renaming(objects: &BackupObjects, name: &ObjectName, ctx: &StatementContext) -> Result<Renaming> {
    let (database, table) = match objects {
        BackupObjects::Databases(databases) if databases.len() == 1 && name.schema.is_none() => {
            (name.name.as_str(), None)
        }
        BackupObjects::Tables(tables) if tables.len() == 1 => {
            let database = name.schema.as_deref().or(tables[0].schema.as_deref());
            (database.map_or_else(|| ctx.current_database(), Ok)?, Some(name.name.clone()))
        }
        _ => return Err(backup_error("AS renames one database or one table")),
    };
    if ctx.schema.database(database).is_some_and(|entry| entry.info.id.0 < 0) {
        return Err(backup_error(format!("{database} is a system database")));
    }
    check_table_name(database).and(check_table_name(&name.name))?;
    Ok(Renaming { database: database.to_owned(), table })
}

fn resolve_timestamp(
    storage: &BackupStorage,
    segments: &[Segment],
    history: &ClockHistory,
    as_of_ms: Option<u64>,
    ctx: &StatementContext,
) -> Result<Timestamp> {
    let (Some(last), Some(first)) = (segments.first(), segments.last()) else {
        return Err(storage.error("has no finished backup"));
    };
    let first = Timestamp(first.to);
    let last = Timestamp(last.to);
    let Some(as_of_ms) = as_of_ms else { return Ok(last) };
    let as_of = history.timestamp_at(as_of_ms).map_err(|reason| {
        let time = format_utc_ms(as_of_ms);
        let reason = describe_unclear_time(reason);
        storage.error(format!("cannot be restored as of {time}: {reason}"))
    })?;
    let format_utc = |ts: Timestamp| format_utc_ms(history.wall_ms(ts));
    let end_of_ms = Timestamp(Timestamp::compose(as_of.physical_ms() + 1, 0).0 - 1);
    let restorable = segments
        .iter()
        .filter_map(|segment| segment.restorable_ts(end_of_ms))
        .max()
        .filter(|_| as_of <= last);
    let restorable = restorable.ok_or_else(|| {
        storage.error(format!(
            "covers {} to {}, which does not include {}",
            format_utc(first),
            format_utc(last),
            format_utc_ms(as_of_ms)
        ))
    })?;
    if restorable < as_of {
        ctx.eval.warn(&Error::EarlierBackupRestored { time: format_utc(restorable) });
    }
    Ok(restorable)
}

/// Identifies a list of blocks. A full backup that finishes between two attempts changes the list of the same
/// timestamp.
fn fingerprint(blocks: &[(BackupBlock, bool)]) -> usize {
    let mut hasher = crc32fast::Hasher::new();
    blocks.iter().for_each(|(block, _)| hasher.update(block.name().as_bytes()));
    hasher.finalize() as usize
}

/// Maps the backed-up table IDs to the new IDs.
fn new_ids(target: &RestoreTarget) -> HashMap<TableId, TableId> {
    let pairs = target.tables.iter().flat_map(|table| {
        table
            .old
            .physical_ids()
            .into_iter()
            .zip(table.new.physical_ids())
            .chain([(table.old.id, table.new.id)])
    });
    pairs.collect()
}

/// Returns the writes that restore the AUTO_INCREMENT and row ID counters, so that values are not reused.
fn sequences(target: &RestoreTarget, bounds: &Writes) -> Writes {
    let keys = target.tables.iter().flat_map(|table| {
        [Sequence::increment(&table.old), Sequence::RowId]
            .map(|sequence| (sequence::key(table.old.id, sequence), sequence::key(table.new.id, sequence)))
    });
    keys.filter_map(|(old, new)| Some((new.into(), bounds.get(&old[..])?.clone()))).collect()
}

/// Returns the catalog records at `ts` in key order, and the bounds of the sequences. Neither keeps a block
/// in memory.
pub(super) async fn read_catalog(
    storage: &BackupStorage,
    segments: &[Segment],
    ts: Timestamp,
    concurrency: usize,
) -> Result<(Vec<CatalogChange>, Writes)> {
    let layers = layers(storage, segments, ts, vec![CATALOG.to_owned()]).await?;
    let blocks: Vec<BackupBlock> = layers.into_values().flatten().flat_map(|span| span.blocks).collect();
    let mut files =
        stream::iter(blocks).map(|block| async move { block.read(storage, ts).await }).buffered(concurrency);
    let mut records: BTreeMap<Bytes, Option<CatalogChange>> = BTreeMap::new();
    let mut bounds = Writes::new();
    while let Some(versions) = files.try_next().await? {
        for ExportedVersion { key, value, .. } in versions {
            if key.starts_with(sequence::KEY_PREFIX) {
                bounds.insert(key, value.as_deref().map(Bytes::copy_from_slice));
            } else {
                let record = value.map(|value| meta::change_from_record(&key, &value)).transpose()?;
                records.insert(key, record.flatten());
            }
        }
    }
    Ok((records.into_values().flatten().collect(), bounds))
}

impl Restorer<'_> {
    /// Returns the blocks in the order to apply them, each with whether it is ingested as an SST file.
    async fn blocks(&self, segments: &[Segment], target: &RestoreTarget) -> Result<Vec<(BackupBlock, bool)>> {
        let spans = target.tables.iter().flat_map(|table| table_spans(&table.old)).collect();
        let layers = layers(&self.storage, segments, self.ts, spans).await?.into_values().flatten();
        Ok(layers
            .flat_map(|span| {
                span.blocks.into_iter().map(move |block| {
                    let is_file = span.is_full && block.len >= FILE_BYTES_MIN;
                    (block, is_file)
                })
            })
            .collect())
    }

    /// Takes over an interrupted attempt, or allocates new table IDs.
    async fn claim(
        &self,
        target: &mut RestoreTarget,
        fingerprint: usize,
        safe_point: &ServiceSafePoint<'_>,
        catalog: &Catalog,
    ) -> Result<RestoreCheckpoint> {
        let owner = rand::random();
        let identity = (self.ts.0, fingerprint);
        let mut earlier = None;
        records::update(self.client, &self.key, |stored: Option<RestoreCheckpoint>| {
            earlier = stored
                .filter(|checkpoint| checkpoint.identity == identity)
                .map(|checkpoint| RestoreCheckpoint { owner, ..checkpoint });
            earlier.clone()
        })
        .await?;
        if let Some(earlier) = earlier
            && safe_point.hold(Timestamp(earlier.commit_ts), RESUME_TTL_S).await?
        {
            target.renumber(earlier.first_id);
            return Ok(earlier);
        }
        let commit_ts = self.client.ingest_timestamp().await?;
        let mut first_id = 0;
        safe_point.hold(commit_ts, RESUME_TTL_S).await?;
        catalog
            .change(|_, ids| {
                first_id = ids.next_id();
                ids.skip_to(target.renumber(first_id));
                Ok(target.physical_ids().map(CatalogChange::DropData).collect())
            })
            .await?;
        let checkpoint =
            RestoreCheckpoint { owner, identity, commit_ts: commit_ts.0, first_id, blocks_done: 0 };
        records::update(self.client, &self.key, |_| Some(checkpoint.clone())).await?;
        Ok(checkpoint)
    }

    async fn restore_blocks(
        &self,
        target: &RestoreTarget,
        mut blocks: Vec<(BackupBlock, bool)>,
        mut writes: Writes,
        mut checkpoint: RestoreCheckpoint,
    ) -> Result<()> {
        let ids = &new_ids(target);
        let commit_ts = Timestamp(checkpoint.commit_ts);
        self.progress.add_total(blocks.iter().map(|(block, _)| block.len).sum());
        let done = blocks.drain(..checkpoint.blocks_done).map(|(block, _)| block.len).sum();
        self.progress.advance(done, 0).await;
        let restore_block = |(block, is_file): (BackupBlock, bool)| async move {
            let mut versions = block.read(&self.storage, self.ts).await?;
            let mut bytes = 0;
            let id = versions
                .first()
                .and_then(|first| ids.get(&row::table_of_key(&first.key)))
                .copied()
                .unwrap_or_default();
            for version in &mut versions {
                version.key = row::with_table_id(id, &version.key);
                bytes += (version.key.len() + version.value.as_ref().map_or(0, Bytes::len)) as u64;
            }
            if is_file {
                let pairs = std::mem::take(&mut versions)
                    .into_iter()
                    .filter_map(|version| Some(KvPair { key: version.key, value: version.value? }))
                    .collect();
                self.client.ingest(commit_ts, pairs, CommandPri::Normal).await?;
            }
            self.progress.advance(block.len, bytes).await;
            Ok::<_, rutile_error::Error>((versions, bytes))
        };
        let mut read = stream::iter(blocks).map(restore_block).buffered(self.progress.concurrency);
        let mut bytes_since_checkpoint = 0;
        while let Some((versions, bytes)) = read.try_next().await? {
            writes.extend(versions.into_iter().map(|version| (version.key, version.value)));
            checkpoint.blocks_done += 1;
            bytes_since_checkpoint += bytes;
            if bytes_since_checkpoint >= CHECKPOINT_BYTES {
                self.commit(std::mem::take(&mut writes), checkpoint.owner, Some(&checkpoint)).await?;
                bytes_since_checkpoint = 0;
            }
        }
        // Delete the checkpoint, so that no other session can take over data that is about to be published.
        self.commit(writes, checkpoint.owner, None).await
    }

    async fn commit(&self, mut writes: Writes, owner: u64, next: Option<&RestoreCheckpoint>) -> Result<()> {
        writes.insert(self.key.clone().into(), next.map(records::encode).transpose()?.map(Bytes::from));
        let mut retries = 0;
        loop {
            let txn = self.client.begin(TxnOptions::default()).await?;
            let stored: Option<RestoreCheckpoint> =
                txn.get(&self.key).await?.map(|value| records::decode(&self.key, &value)).transpose()?;
            if stored.is_none_or(|checkpoint| checkpoint.owner != owner) {
                return Err(backup_error("another session has taken over this restore"));
            }
            for (key, value) in &writes {
                match value {
                    Some(value) => txn.put(key.clone(), value.clone())?,
                    None => txn.delete(key.clone())?,
                }
            }
            match txn.commit().await {
                Err(error) if error.is_retryable_transaction() && retries < COMMIT_RETRIES_MAX => {
                    retries += 1
                }
                result => return Ok(result.map(drop)?),
            }
        }
    }

    /// Verifies the checksums of the restored data against `checksum_segment`. Returns the total checksum and
    /// the row count of each table.
    async fn verify_checksums(
        &self,
        target: &RestoreTarget,
        checksum_segment: Option<Segment>,
    ) -> Result<(u64, Vec<TableDelta>)> {
        let expected = match checksum_segment {
            Some(segment) => segment.manifest(&self.storage).await?,
            None => BTreeMap::new(),
        };
        let mut total = KvChecksum::default();
        let mut counts = Vec::new();
        for table in &target.tables {
            for (old, new) in table_spans(&table.old).into_iter().zip(table_spans(&table.new)) {
                let range = span_range(&new);
                let sum = self.checksum_range(&range).await?;
                if let Some(span) = expected.get(&old).filter(|span| span.sum != sum) {
                    let name = &table.old.name;
                    let expected_sum = span.sum;
                    return Err(self.storage.error(format!(
                        "is corrupt: checksum mismatch for table {name}: expected {expected_sum:?}, got {sum:?}"
                    )));
                }
                total += sum;
                if range == row::row_range(row::table_of_key(&range.start)) {
                    counts.push(TableDelta {
                        table: table.new.id,
                        rows: sum.pairs as i64,
                        modified: sum.pairs,
                    });
                }
            }
        }
        Ok((total.checksum, counts))
    }

    async fn checksum_range(&self, range: &rutile_proto::key::KeyRange) -> Result<KvChecksum> {
        let snapshot = &self.client.snapshot(self.client.timestamp().await?);
        let now = Segment { to: snapshot.ts().0, from: 0, is_log: false };
        let parts: Vec<_> = self.client.regions(range).await?.into_iter().map(|(_, part)| part).collect();
        let sums = stream::iter(parts).map(|mut rest| async move {
            let mut sum = KvChecksum::default();
            while !rest.is_empty() {
                let response = snapshot
                    .export(ExportRequest {
                        content: Content::Checksum.into(),
                        ..definitions::request(now, &rest)
                    })
                    .await?;
                sum += KvChecksum { pairs: response.pairs, checksum: response.checksum };
                rest.start = response.end_key;
            }
            Ok(sum)
        });
        sums.buffer_unordered(self.progress.concurrency)
            .try_fold(KvChecksum::default(), |mut total, sum| {
                total += sum;
                std::future::ready(Ok(total))
            })
            .await
    }
}
