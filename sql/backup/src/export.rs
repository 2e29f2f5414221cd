//! Writes a backup segment. The stores scan, sort and compress the data. The SQL server seals and uploads
//! their files, so the stores need neither credentials nor a shared directory.
//!
//! A log segment takes the changes of the catalog and of existing spans from a change feed instead, and lists
//! only the spans that have changed. Their blocks may overlap, and are listed oldest first, which is the
//! order in which a restore applies them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use rutile_catalog::Catalog;
use rutile_catalog::change_cursor::ChangeCursor;
use rutile_client::{Client, KeyChange, Snapshot};
use rutile_error::{Error, Result};
use rutile_executor::bulk::Priority;
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::{Backup, BackupKind};
use rutile_proto::export::{self, ExportedVersion, Writer};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::ExportRequest;
use rutile_proto::reserved::TABLES;
use rutile_schema::model::{InfoSchema, TableId};
use rutile_schema::table::row;
use serde::{Deserialize, Serialize};

use super::clock::save_history;
use super::definitions::{self, SegmentPlan, span_range, table_spans};
use super::incident::Incident;
use super::last::LastBackup;
use super::policy::StoragePolicy;
use super::progress::{BackupProgress, until_killed};
use super::schedule::{KEEP_HOURS, Schedule};
use super::segment::{BackupBlock, KvChecksum, Manifest, Segment, SpanBackup, SpanId};
use super::storage::{BackupMetadata, BackupStorage, LOG_NOTES, NOTES, PENDING};
use super::{
    BackupSummary, RESUME_TTL_S, ServiceSafePoint, backup_error, check_stores, collected_error, format_utc,
    is_lost, retention, task,
};
use crate::scope::BackupScope;
use crate::segment::CATALOG;

/// Size at which a data file is closed.
const FILE_BYTES: usize = 16 << 20;
/// Age at which a data file is closed, which bounds the work lost in an interruption.
const FILE_AGE: Duration = Duration::from_secs(2);
/// Size of the changes from a feed that are sorted and compressed together.
const CHANGES_BYTES: usize = 8 << 20;
/// Time after which a log segment stops waiting for the change feed and is exported by the stores. The feed
/// may have to catch up first, so the lag of the log is added, up to `FEED_TIMEOUT_MAX`.
const FEED_TIMEOUT: Duration = Duration::from_secs(30);
const FEED_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Executes BACKUP.
///
/// # Errors
///
/// Fails if the scope does not exist, the location is unusable or holds another backup, or the statement is
/// cancelled.
pub fn back_up<'a>(
    backup: &'a Backup,
    kind: BackupKind,
    policy: &'a StoragePolicy,
    ctx: &'a StatementContext,
    catalog: &'a Catalog,
) -> BoxFuture<'a, Result<BackupSummary>> {
    Box::pin(async move {
        let client = &ctx.client;
        let options = &backup.options;
        let scope = BackupScope::from_objects(catalog.name_case(), &backup.objects, ctx)?;
        scope.check(&ctx.schema)?;
        if scope.names_system_object(&ctx.schema) {
            return Err(backup_error(
                "system databases and their built-in tables cannot be selected; a backup of all databases \
                 (BACKUP DATABASE *) includes the accounts",
            ));
        }
        check_stores(client)?;
        let schedule = Schedule::of(kind, options)?;
        let (storage, mut metadata) =
            open_location(backup, policy, &scope, catalog.name_case(), client).await?;
        let is_forked = metadata.cluster_id != client.cluster_id().get();
        metadata.cluster_id = client.cluster_id().get();
        let progress = BackupProgress::new(options, ctx.memory.quota_bytes());
        let tables: Vec<_> = ctx
            .schema
            .all_tables()
            .filter(|(database, table)| {
                table.id.0 > 0 && scope.has_table(catalog.name_case(), &database.name, table)
            })
            .collect();
        for (_, table) in &tables {
            let rows = ctx.statistics.counts(table.id).map_or(0, |counts| counts.rows.max(0) as u64);
            progress.add_total(rows * (table_spans(table).len() / table.physical_ids().len()) as u64);
        }
        let run = async {
            let safe_point = ServiceSafePoint::new(client, PENDING, &storage.location);
            let (segment, previous_segment) =
                choose_segment(&storage, kind, is_forked, &safe_point, ctx).await?;
            let manifest = safe_point
                .hold_while(
                    segment.since(),
                    write(catalog, &storage, &scope, segment, previous_segment, &progress, None),
                )
                .await?;
            // Only now does the location have a segment of the new timeline, on which later segments can
            // build.
            if is_forked {
                storage.put_metadata(&metadata).await?;
            }
            let ts = Timestamp(segment.to);
            if let Some(schedule) = schedule {
                task::begin(client, backup, &storage, &scope, segment, schedule, &progress).await?;
            } else {
                let keep_s = options.keep_hours.unwrap_or(KEEP_HOURS).saturating_mul(3600);
                ServiceSafePoint::new(client, "backup", &storage.location).hold(ts, keep_s).await?;
            }
            storage.discard(PENDING).await;
            safe_point.release().await?;
            let finished = LastBackup { ts, subject: format!("{scope} to {}", storage.location) };
            finished.record(client).await;
            // A task applies its retention period itself.
            if let Some(retention_s) = options.retention_s.filter(|_| schedule.is_none())
                && let Err(error) = retention::expire_once(client, &storage, retention_s).await
            {
                ctx.eval.warn(&error);
            }
            let bytes = manifest.values().flat_map(|span| &span.blocks).map(|block| block.len).sum();
            let checksum = manifest.values().map(|span| span.sum.checksum).reduce(u64::wrapping_add);
            Ok(BackupSummary {
                location: storage.location.clone(),
                as_of_ms: rutile_client::clock::wall_ms(ts),
                tables: tables.len(),
                bytes,
                checksum,
            })
        };
        progress
            .run_with_progress(
                "backup",
                format!("{scope} to {}", storage.location),
                ctx,
                until_killed(ctx, Box::pin(run)),
            )
            .await
    })
}

/// Opens or initializes the location. A location holds one scope of one cluster, which may have had another
/// ID before a recovery.
async fn open_location(
    backup: &Backup,
    policy: &StoragePolicy,
    scope: &BackupScope,
    name_case: NameCase,
    client: &Client,
) -> Result<(BackupStorage, BackupMetadata)> {
    let mut storage = BackupStorage::open(&backup.url, policy)?;
    let password = backup.options.password.as_deref();
    let cluster_id = client.cluster_id().get();
    let metadata = match storage.unlock(password).await? {
        Some(manifest) => manifest,
        None => storage.create(cluster_id, scope.clone(), name_case, password).await?,
    };
    match (metadata.is_of_cluster(client).await?, metadata.scope == *scope) {
        (false, _) => Err(storage.error("contains backups of another cluster: use another location")),
        (_, false) => {
            Err(storage.error(format!("contains backups of {}: use another location", metadata.scope)))
        }
        _ => Ok((storage, metadata)),
    }
}

/// Chooses the segment to write, possibly an interrupted segment, and returns it with its predecessor. If the
/// location `is_forked`, its segments are from before a recovery, and the new segment neither builds on them
/// nor overlaps them.
async fn choose_segment(
    storage: &BackupStorage,
    kind: BackupKind,
    is_forked: bool,
    safe_point: &ServiceSafePoint<'_>,
    ctx: &StatementContext,
) -> Result<(Segment, Option<Segment>)> {
    let segments = Segment::list(storage).await?;
    if let Some(incident) = task::incident(&ctx.client, &storage.location).await? {
        incident.record(storage).await?;
    }
    let incidents = Incident::list(storage).await?;
    let has_gap = incidents.iter().any(|incident| incident.affects(&segments, Timestamp::MAX));
    if has_gap && kind != BackupKind::Full {
        ctx.eval.warn(&Error::FullBackupAfterIncident);
    }
    if let Some(last) = segments.first().filter(|_| is_forked) {
        if ctx.client.timestamp().await?.0 <= last.to {
            return Err(
                storage.error("has backups from a later time than the cluster's: use another location")
            );
        }
        ctx.eval.warn(&Error::FullBackupAfterRecovery { time: format_utc(Timestamp(last.to)) });
    }
    let wants_full = kind == BackupKind::Full || segments.is_empty() || has_gap || is_forked;
    let pending: Option<(Segment, Option<Segment>)> = storage.record(PENDING).await?;
    if let Some((segment, before)) =
        pending.filter(|(segment, before)| !segments.contains(segment) && before.is_none() == wants_full)
        && !is_forked
        && before.is_none_or(|before| segments.contains(&before))
        && incidents.iter().all(|incident| incident.detected_ts <= segment.to)
        && safe_point.hold(segment.since(), RESUME_TTL_S).await?
        && !is_lost(&ctx.client, segment).await?
    {
        let warning = Error::InterruptedBackupResumed { time: format_utc(Timestamp(segment.to)) };
        ctx.eval.warn(&warning);
        return Ok((segment, before));
    }
    let mut before = segments.first().copied().filter(|_| !wants_full);
    if let Some(last) = before
        && !safe_point.hold(Timestamp(last.to), RESUME_TTL_S).await?
    {
        let warning = Error::FallbackToFullBackup { time: format_utc(Timestamp(last.to)) };
        ctx.eval.warn(&warning);
        before = None;
    }
    let segment = Segment {
        to: ctx.client.timestamp().await?.0,
        from: before.map_or(0, |before| before.to),
        is_log: false,
    };
    safe_point.hold(segment.since(), RESUME_TTL_S).await?;
    storage.put_record(PENDING, &(segment, before)).await?;
    Ok((segment, before))
}

/// A key range that has been exported.
#[derive(Serialize, Deserialize)]
struct ExportedRange {
    span: SpanId,
    start: Vec<u8>,
    end: Vec<u8>,
    sum: KvChecksum,
    block: Option<BackupBlock>,
}

impl ExportedRange {
    /// Returns the entry for a block that is not part of a checkpoint or a checksum.
    fn unbounded(span: SpanId, block: Option<BackupBlock>) -> ExportedRange {
        ExportedRange { span, start: Vec::new(), end: Vec::new(), sum: KvChecksum::default(), block }
    }
}

/// A data file: blocks that are uploaded together.
struct DataFile {
    id: u64,
    data: Vec<u8>,
    ranges: Vec<ExportedRange>,
    started_at: Instant,
}

impl DataFile {
    fn new() -> DataFile {
        DataFile { id: rand::random(), data: Vec::new(), ranges: Vec::new(), started_at: Instant::now() }
    }
}

struct SegmentWriter<'a> {
    storage: &'a BackupStorage,
    snapshot: Snapshot,
    segment: Segment,
    progress: &'a BackupProgress,
    manifest: Mutex<Manifest>,
    /// The ranges that remain to be exported, each within one region.
    parts: Mutex<Vec<(SpanId, KeyRange)>>,
}

/// Writes a segment, or the parts that an interrupted attempt left out. `feed` carries the change feed from
/// one log segment to the next. Without it, the stores export everything.
///
/// # Errors
///
/// Fails if an export request or the backup storage fails, or an uploaded file is missing. `LateCommit` means
/// that the earlier segments may be incomplete.
pub async fn write(
    catalog: &Catalog,
    storage: &BackupStorage,
    scope: &BackupScope,
    segment: Segment,
    previous_segment: Option<Segment>,
    progress: &BackupProgress,
    mut feed: Option<&mut Option<ChangeCursor>>,
) -> Result<Manifest> {
    // A failure drops the feed, so that nothing accumulates during an outage.
    let previous_cursor = feed.as_deref_mut().and_then(Option::take);
    let client = catalog.client();
    let before = match previous_segment {
        Some(previous) => {
            // A location that has been emptied or damaged must not look healthy.
            previous.manifest(storage).await?;
            catalog.schema_at(&client.snapshot(Timestamp(previous.to))).await?
        }
        None => InfoSchema::empty(catalog.name_case()),
    };
    let mut plan = SegmentPlan::new(scope, segment, before);
    let catalog_span = SpanBackup { is_full: segment.from == 0, ..SpanBackup::default() };
    let manifest = Manifest::from([(CATALOG.to_owned(), catalog_span)]);
    let snapshot = client.snapshot(Timestamp(segment.to));
    // A log backup must keep up with writes, so it runs at normal priority.
    let snapshot = if segment.is_log { snapshot } else { snapshot.in_background() };
    let writer = SegmentWriter {
        storage,
        snapshot,
        segment,
        progress,
        manifest: Mutex::new(manifest),
        parts: Mutex::default(),
    };
    let cursor =
        if feed.is_some() { writer.read_feed(client, &mut plan, previous_cursor).await? } else { None };
    let mut files: Vec<DataFile> = (0..progress.concurrency).map(|_| DataFile::new()).collect();
    if cursor.is_none() {
        writer.export_catalog(&mut plan, &mut files[0]).await?;
    }
    drop(plan);
    let has_checkpoints = writer.find_parts(client, cursor.is_some()).await?;
    try_join_all(files.into_iter().map(|file| writer.read_parts(file))).await?;

    let manifest = std::mem::take(&mut *writer.manifest.lock());
    if let Some(missing) = segment.missing_file(storage, &manifest).await? {
        // The next attempt must not rely on that file again.
        writer.discard_checkpoints().await?;
        return Err(storage.error(format!("is missing {missing}, which this backup wrote earlier")));
    }
    // If the safe point has expired, the destroyed range of a dropped table has read as empty.
    if is_lost(client, segment).await? {
        return Err(collected_error(segment.since()));
    }
    save_history(client, storage).await?;
    storage.put_record(&segment.name(), &manifest).await?;
    if has_checkpoints {
        writer.discard_checkpoints().await?;
    }
    if let Some(feed) = feed {
        *feed = cursor;
    }
    Ok(manifest)
}

impl SegmentWriter<'_> {
    fn name(&self, directory: &str, file: &DataFile) -> String {
        format!("{directory}/{}/{:016x}", self.segment.to, file.id)
    }

    fn notes(&self) -> &'static str {
        if self.segment.is_log { LOG_NOTES } else { NOTES }
    }

    async fn checkpoint_files(&self) -> Result<Vec<String>> {
        let directory = format!("{}/{}", self.notes(), self.segment.to);
        Ok(self.storage.list(&directory).await?.iter().map(|name| format!("{directory}/{name}")).collect())
    }

    async fn discard_checkpoints(&self) -> Result<()> {
        for checkpoint in self.checkpoint_files().await? {
            self.storage.discard(&checkpoint).await;
        }
        Ok(())
    }

    fn add_to_manifest(&self, range: ExportedRange) {
        let mut manifest = self.manifest.lock();
        let span = manifest.entry(range.span).or_default();
        span.sum += range.sum;
        span.blocks.extend(range.block);
    }

    /// Exports the catalog records as of the start of the segment and their later versions, which adds all
    /// spans to the manifest. The last blocks stay in `file`. An interrupted backup repeats this, so no
    /// checkpoint lists them.
    async fn export_catalog(&self, plan: &mut SegmentPlan<'_>, file: &mut DataFile) -> Result<()> {
        for mut rest in definitions::catalog_ranges() {
            while !rest.is_empty() {
                let request = ExportRequest { whole: true, ..definitions::request(self.segment, &rest) };
                let response = self.snapshot.export(request).await?;
                let versions = export::read(&response.file).map_err(backup_error)?;
                let sorted = plan.add(versions, &mut self.manifest.lock())?;
                self.add_to_manifest(ExportedRange::unbounded(
                    CATALOG.to_owned(),
                    self.append(file, &sorted),
                ));
                if file.data.len() >= FILE_BYTES {
                    self.upload(std::mem::replace(file, DataFile::new())).await?;
                }
                rest.start = response.end_key;
            }
        }
        Ok(())
    }

    /// Writes the changes of the catalog and of all spans that are not copied in full, and returns the cursor
    /// for the next segment. Returns `None` if the stores must export the changes instead.
    async fn read_feed(
        &self,
        client: &Client,
        plan: &mut SegmentPlan<'_>,
        previous: Option<ChangeCursor>,
    ) -> Result<Option<ChangeCursor>> {
        let from = self.segment.since();
        let to = Timestamp(self.segment.to);
        let Some(mut cursor) = ChangeCursor::resume(previous, client, plan.feed_ranges(), from) else {
            return Ok(None);
        };
        let lag = Duration::from_millis(rutile_client::clock::age_ms(from));
        let timeout = FEED_TIMEOUT_MAX.min(FEED_TIMEOUT + lag);
        let mut changes = Vec::new();
        let mut bytes = 0;
        loop {
            let batch = match cursor.next(to, timeout).await {
                Ok(batch) => batch,
                Err(error @ Error::LateCommit { .. }) => return Err(error),
                Err(error) => {
                    // The exported blocks follow the blocks that are already written, and supersede them.
                    tracing::info!(%error, "continuous backup scans for changes instead of reading the change feed");
                    return Ok(None);
                }
            };
            let is_complete = batch.is_none();
            for change in batch.unwrap_or_default() {
                bytes +=
                    size_of::<KeyChange>() + change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
                changes.push(change);
            }
            if is_complete || bytes >= CHANGES_BYTES {
                self.write_changes(plan, std::mem::take(&mut changes)).await?;
                bytes = 0;
            }
            if is_complete {
                self.manifest.lock().entry(CATALOG.to_owned()).or_default().omits_unchanged = true;
                return Ok(Some(cursor));
            }
        }
    }

    /// Writes consecutive changes of the feed as one file. The changes of other spans are left out, because
    /// such a span is copied in full once it is in use.
    async fn write_changes(&self, plan: &mut SegmentPlan<'_>, changes: Vec<KeyChange>) -> Result<()> {
        let (rows, records): (Vec<KeyChange>, Vec<KeyChange>) =
            changes.into_iter().partition(|change| change.key.starts_with(TABLES));
        let mut versions: Vec<ExportedVersion> = records
            .into_iter()
            .map(|KeyChange { key, commit_ts, value, .. }| ExportedVersion { key, commit_ts, value })
            .collect();
        versions.sort_unstable_by(|a, b| (&a.key, Reverse(a.commit_ts)).cmp(&(&b.key, Reverse(b.commit_ts))));
        let records = plan.add(versions, &mut self.manifest.lock())?;
        let tables: BTreeSet<TableId> = rows.iter().map(|change| row::table_of_key(&change.key)).collect();
        let spans: Vec<SpanId> = tables.into_iter().flat_map(|table| plan.continued_spans(table)).collect();
        let ranges: Vec<KeyRange> = spans.iter().map(span_range).collect();
        let blocks = Priority::Foreground.run(move || Ok(encode_changes(rows, &ranges))).await?;
        let mut file = DataFile::new();
        for (span, sorted) in spans.into_iter().zip(blocks).chain([(CATALOG.to_owned(), records)]) {
            if let Some(block) = self.append(&mut file, &sorted) {
                self.add_to_manifest(ExportedRange::unbounded(span, Some(block)));
            }
        }
        self.upload(file).await?;
        self.progress.note_upload();
        Ok(())
    }

    /// Returns the spans of tables and indexes that pass a filter, in key order.
    fn spans(&self, filter: impl Fn(&SpanBackup) -> bool) -> Vec<SpanId> {
        let manifest = self.manifest.lock();
        manifest
            .iter()
            .filter(|(id, span)| *id != CATALOG && filter(span))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Reuses the ranges that an earlier attempt exported and queues the rest. `only_full` leaves out the
    /// spans whose changes came from the feed. Returns whether there is any span to export.
    async fn find_parts(&self, client: &Client, only_full: bool) -> Result<bool> {
        let spans = self.spans(|span| span.is_full || !only_full);
        if spans.is_empty() {
            return Ok(false);
        }
        let mut done: Vec<ExportedRange> = Vec::new();
        for checkpoint in self.checkpoint_files().await? {
            done.extend(self.storage.record::<Vec<ExportedRange>>(&checkpoint).await?.unwrap_or_default());
        }
        done.retain(|exported| spans.binary_search(&exported.span).is_ok());
        done.sort_by(|a, b| b.start.cmp(&a.start));
        for span in spans {
            let mut rest = span_range(&span);
            let mut gaps = Vec::new();
            while let Some(piece) = done.pop_if(|exported| exported.span == span) {
                // Two attempts may have run concurrently, so ranges can overlap.
                if piece.start[..] >= rest.start[..] {
                    gaps.push(KeyRange::new(
                        std::mem::replace(&mut rest.start, piece.end.clone().into()),
                        piece.start.clone(),
                    ));
                    self.progress.advance(piece.sum.pairs, 0).await;
                    self.add_to_manifest(piece);
                }
            }
            for gap in gaps.into_iter().chain([rest]) {
                let parts = client.regions(&gap).await?;
                self.parts.lock().extend(parts.into_iter().map(|(_, part)| (span.clone(), part)));
            }
        }
        Ok(true)
    }

    async fn read_parts(&self, mut file: DataFile) -> Result<()> {
        let file_bytes = FILE_BYTES.min(self.progress.file_bytes_max);
        let next = || self.parts.lock().pop();
        while let Some((span, mut rest)) = next() {
            while !rest.is_empty() {
                let mut request = definitions::request(self.segment, &rest);
                request.whole = self.manifest.lock()[&span].is_full;
                request.max_bytes = request.max_bytes.min(
                    self.progress.limiter.limit().unwrap_or(u64::MAX) / self.progress.concurrency as u64,
                );
                request.max_bytes = request.max_bytes.min(file_bytes as u64);
                let response = self.snapshot.export(request).await?;
                let block = self.append(&mut file, &response.file);
                let sum = KvChecksum { pairs: response.pairs, checksum: response.checksum };
                file.ranges.push(ExportedRange {
                    span: span.clone(),
                    start: rest.start.to_vec(),
                    end: response.end_key.to_vec(),
                    sum,
                    block,
                });
                rest.start = response.end_key;
                if file.data.len() >= file_bytes || file.started_at.elapsed() >= FILE_AGE {
                    self.upload(std::mem::replace(&mut file, DataFile::new())).await?;
                }
                self.progress.advance(response.pairs, response.read_bytes).await;
            }
        }
        self.upload(file).await
    }

    fn append(&self, file: &mut DataFile, sorted: &[u8]) -> Option<BackupBlock> {
        if sorted.is_empty() {
            return None;
        }
        let block = BackupBlock { file: self.name("data", file), offset: file.data.len() as u64, len: 0 };
        file.data.extend(self.storage.seal(&block.name(), sorted));
        Some(BackupBlock { len: file.data.len() as u64 - block.offset, ..block })
    }

    async fn upload(&self, file: DataFile) -> Result<()> {
        let data = self.name("data", &file);
        let checkpoint = self.name(self.notes(), &file);
        if !file.data.is_empty() {
            self.storage.put(&data, file.data.into()).await?;
        }
        if !file.ranges.is_empty() {
            self.storage.put_record(&checkpoint, &file.ranges).await?;
            self.progress.note_upload();
        }
        file.ranges.into_iter().for_each(|range| self.add_to_manifest(range));
        Ok(())
    }
}

/// Returns a sorted file for each range, which is empty if the range has no changes.
fn encode_changes(mut changes: Vec<KeyChange>, ranges: &[KeyRange]) -> Vec<Bytes> {
    changes.sort_unstable_by(|a, b| (&a.key, Reverse(a.commit_ts)).cmp(&(&b.key, Reverse(b.commit_ts))));
    let encode = |range: &KeyRange| {
        let mut file = Writer::default();
        let first = changes.partition_point(|change| change.key < range.start);
        for change in changes[first..].iter().take_while(|change| range.contains(&change.key)) {
            file.add(&change.key, change.commit_ts, change.value.as_deref());
        }
        file.finish()
    };
    ranges.iter().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_grouped_by_span_with_the_newest_version_first() {
        let change = |key: &'static str, ts| KeyChange {
            key: key.into(),
            value: None,
            old_value: None,
            start_ts: Timestamp::ZERO,
            commit_ts: Timestamp(ts),
        };
        let changes = vec![change("c1", 1), change("a2", 2), change("a1", 3), change("a2", 4)];
        let files = encode_changes(changes, &[b"a", b"b", b"c"].map(|prefix| KeyRange::prefix(prefix)));
        let versions = |file: &Bytes| -> Vec<(Bytes, u64)> {
            let versions = export::read(file).unwrap();
            versions.into_iter().map(|version| (version.key, version.commit_ts.0)).collect()
        };
        let version = |key: &'static str, ts: u64| (Bytes::from(key), ts);
        assert_eq!(versions(&files[0]), [version("a1", 3), version("a2", 4), version("a2", 2)]);
        assert!(files[1].is_empty());
        assert_eq!(versions(&files[2]), [version("c1", 1)]);
    }
}
