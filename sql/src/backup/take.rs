//! Writes a backup segment. The stores scan, sort and compress the data. The SQL server seals and uploads
//! their files, so the stores need neither credentials nor a shared directory.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use parking_lot::Mutex;
use rutile_client::{Client, KeyRange, Snapshot, Timestamp};
use rutile_expr::context::Level;
use serde::{Deserialize, Serialize};

use super::definitions::{self, CATALOG, Scope, range_of, spans_of};
use super::segment::{Block, Manifest, Segment, SpanId, Sum};
use super::storage::Storage;
use super::work::Work;
use super::{Done, Hold, RESUMABLE_S, check_stores, log, utc};
use rutile_error::{Error, Result};
use rutile_parser::ast::{Backup, BackupKind};
use rutile_planner::context::StatementContext;

const PENDING: &str = "pending";
/// Size at which a data file is closed.
const FILE_BYTES: usize = 16 << 20;
/// Age at which a data file is closed, which bounds the work lost in an interruption.
const FILE_AGE: Duration = Duration::from_secs(2);
/// Default retention of MVCC versions for the next incremental backup; enough for daily backups.
const KEEP_HOURS: u64 = 26;

/// Executes BACKUP.
///
/// # Errors
///
/// Fails if the scope does not exist, the location is unusable or holds another backup, or the statement is
/// cancelled.
pub async fn back_up(backup: &Backup, kind: BackupKind, ctx: &StatementContext) -> Result<Done> {
    let (client, options, scope) = (&ctx.client, &backup.options, Scope::of(&backup.of, ctx)?);
    scope.check(&ctx.schema)?;
    check_stores(client).await?;
    let storage = claim(backup, &scope, client).await?;
    let work = Work::new(options);
    let tables: Vec<_> = ctx
        .schema
        .all_tables()
        .filter(|(database, table)| table.id.0 > 0 && scope.has_table(&database.name, table))
        .collect();
    for (_, table) in &tables {
        let rows = ctx.statistics.counts(table.id).map_or(0, |counts| counts.rows.max(0) as u64);
        work.expect(rows * (spans_of(table).len() / table.physical_ids().len()) as u64);
    }
    let taking = async {
        let hold = Hold::new(client, PENDING, &storage.place);
        let (segment, before) = choose(&storage, kind, &hold, ctx).await?;
        let manifest =
            hold.during(segment.since(), write(client, &storage, &scope, segment, before, &work)).await?;
        let (at, keep_s) =
            (Timestamp(segment.to), options.keep_hours.unwrap_or(KEEP_HOURS).saturating_mul(3600));
        match kind {
            BackupKind::Continuous => {
                log::begin(client, &backup.url, &storage, &scope, segment, keep_s.max(RESUMABLE_S)).await?
            }
            _ => drop(Hold::new(client, "backup", &storage.place).keep(at, keep_s).await?),
        }
        storage.discard(PENDING).await;
        hold.release().await?;
        let bytes = manifest.values().flat_map(|span| &span.blocks).map(|block| block.len).sum();
        let checksum = manifest.values().map(|span| span.sum.checksum).reduce(u64::wrapping_add);
        Ok(Done { place: storage.place.clone(), at, tables: tables.len(), bytes, checksum })
    };
    work.shown("backup", format!("{scope} to {}", storage.place), ctx, Box::pin(taking)).await
}

/// Opens or initializes the location. A location holds one scope of one cluster.
async fn claim(backup: &Backup, scope: &Scope, client: &Client) -> Result<Storage> {
    let (mut storage, password, cluster_id) =
        (Storage::open(&backup.url)?, backup.options.password.as_deref(), client.cluster_id().get());
    let label = match storage.unlock(password).await? {
        Some(label) => label,
        None => storage.create(cluster_id, scope.clone(), password).await?,
    };
    match (label.cluster_id == cluster_id, label.scope == *scope) {
        (false, _) => Err(storage.failed("contains backups of another cluster: use another location")),
        (_, false) => Err(storage.failed(format!("contains backups of {}: use another location", label.scope))),
        _ => Ok(storage),
    }
}

/// Chooses the segment to write, possibly an interrupted one, and returns it with its predecessor.
async fn choose(
    storage: &Storage,
    kind: BackupKind,
    hold: &Hold<'_>,
    ctx: &StatementContext,
) -> Result<(Segment, Option<Segment>)> {
    let segments = Segment::list(storage).await?;
    let wants_full = kind == BackupKind::Full || segments.is_empty();
    let pending: Option<(Segment, Option<Segment>)> = storage.record(PENDING).await?;
    if let Some((segment, before)) =
        pending.filter(|(segment, before)| !segments.contains(segment) && before.is_none() == wants_full)
        && hold.keep(segment.since(), RESUMABLE_S).await?
    {
        let warning = Error::InterruptedBackupFinished { time: utc(Timestamp(segment.to)) };
        ctx.eval.warnings.push(Level::Warning, warning.code(), warning.to_string());
        return Ok((segment, before));
    }
    let mut before = segments.first().copied().filter(|_| !wants_full);
    if let Some(last) = before
        && !hold.keep(Timestamp(last.to), RESUMABLE_S).await?
    {
        let warning = Error::FullBackupTaken { time: utc(Timestamp(last.to)) };
        ctx.eval.warnings.push(Level::Warning, warning.code(), warning.to_string());
        before = None;
    }
    let segment = Segment {
        to: ctx.client.timestamp().await?.0,
        from: before.map_or(0, |before| before.to),
        is_log: false,
    };
    hold.keep(segment.since(), RESUMABLE_S).await?;
    storage.put_record(PENDING, &(segment, before)).await?;
    Ok((segment, before))
}

/// A key range that has been exported.
#[derive(Serialize, Deserialize)]
struct Piece {
    span: SpanId,
    start: Vec<u8>,
    end: Vec<u8>,
    sum: Sum,
    block: Option<Block>,
}

/// A data file: blocks that are uploaded together.
struct File {
    id: u64,
    data: Vec<u8>,
    pieces: Vec<Piece>,
    begun: Instant,
}

impl File {
    fn new() -> File {
        File { id: rand::random(), data: Vec::new(), pieces: Vec::new(), begun: Instant::now() }
    }
}

struct Taking<'a> {
    storage: &'a Storage,
    snapshot: Snapshot,
    segment: Segment,
    work: &'a Work,
    manifest: Mutex<Manifest>,
    /// The ranges that remain to be exported, each within one region.
    parts: Mutex<Vec<(SpanId, KeyRange)>>,
}

/// Writes a segment, or the parts that an interrupted attempt left out.
///
/// # Errors
///
/// Fails if an export request or the backup storage fails, or an uploaded file is missing.
pub async fn write(
    client: &Client,
    storage: &Storage,
    scope: &Scope,
    segment: Segment,
    before: Option<Segment>,
    work: &Work,
) -> Result<Manifest> {
    let known = match before {
        Some(before) => before.manifest(storage).await?,
        None => Manifest::new(),
    };
    let snapshot = client.snapshot(Timestamp(segment.to));
    let (manifest, catalog) = definitions::plan(&snapshot, scope, segment, &known).await?;
    // A log backup must keep up with writes, so it runs at normal priority.
    let snapshot = if segment.is_log { snapshot } else { snapshot.in_background() };
    let taking =
        Taking { storage, snapshot, segment, work, manifest: Mutex::new(manifest), parts: Mutex::default() };
    taking.find_parts(client).await?;
    let mut files: Vec<File> = (0..work.concurrency).map(|_| File::new()).collect();
    let block = taking.append(&mut files[0], &catalog);
    taking.count(Piece {
        span: CATALOG.to_owned(),
        start: Vec::new(),
        end: Vec::new(),
        sum: Sum::default(),
        block,
    });
    try_join_all(files.into_iter().map(|file| taking.read_parts(file))).await?;

    let manifest = taking.manifest.lock().clone();
    let mut named: BTreeSet<&String> =
        manifest.values().flat_map(|span| &span.blocks).map(|block| &block.file).collect();
    if !named.is_empty() {
        taking.list("data").await?.iter().for_each(|name| {
            named.remove(name);
        });
    }
    if let Some(lost) = named.first() {
        return Err(storage.failed(format!("is missing {lost}, which this backup wrote earlier")));
    }
    storage.put_record(&segment.name(), &manifest).await?;
    for note in taking.notes().await? {
        storage.discard(&note).await;
    }
    Ok(manifest)
}

impl Taking<'_> {
    fn name(&self, folder: &str, file: &File) -> String {
        format!("{folder}/{}/{:016x}", self.segment.to, file.id)
    }

    async fn list(&self, folder: &str) -> Result<Vec<String>> {
        let folder = format!("{folder}/{}", self.segment.to);
        Ok(self.storage.list(&folder).await?.iter().map(|name| format!("{folder}/{name}")).collect())
    }

    async fn notes(&self) -> Result<Vec<String>> {
        if self.segment.is_log { Ok(Vec::new()) } else { self.list("notes").await }
    }

    fn count(&self, piece: Piece) {
        let mut manifest = self.manifest.lock();
        let span = manifest.entry(piece.span).or_default();
        span.sum += piece.sum;
        span.blocks.extend(piece.block);
    }

    /// Reuses the ranges that an earlier attempt exported and queues the rest.
    async fn find_parts(&self, client: &Client) -> Result<()> {
        let mut done: Vec<Piece> = Vec::new();
        for note in self.notes().await? {
            done.extend(self.storage.record::<Vec<Piece>>(&note).await?.unwrap_or_default());
        }
        done.sort_by(|a, b| b.start.cmp(&a.start));
        let spans: Vec<SpanId> =
            self.manifest.lock().keys().filter(|span| *span != CATALOG).cloned().collect();
        for span in spans {
            let (mut rest, mut gaps) = (range_of(&span), Vec::new());
            while let Some(piece) = done.pop_if(|piece| piece.span == span) {
                // Two attempts may have run concurrently, so ranges can overlap.
                if piece.start[..] >= rest.start[..] {
                    gaps.push(KeyRange::new(
                        std::mem::replace(&mut rest.start, piece.end.clone().into()),
                        piece.start.clone(),
                    ));
                    self.work.advance(piece.sum.pairs, 0).await;
                    self.count(piece);
                }
            }
            for gap in gaps.into_iter().chain([rest]) {
                let parts = client.regions(&gap).await?;
                self.parts.lock().extend(parts.into_iter().map(|(_, part)| (span.clone(), part)));
            }
        }
        Ok(())
    }

    async fn read_parts(&self, mut file: File) -> Result<()> {
        let next = || self.parts.lock().pop();
        while let Some((span, mut rest)) = next() {
            while !rest.is_empty() {
                let mut request = definitions::request(self.segment, &rest);
                request.whole = self.manifest.lock()[&span].is_whole;
                request.max_bytes =
                    request.max_bytes.min(self.work.bytes_per_s_max / self.work.concurrency as u64);
                let answer = self.snapshot.export(request).await?;
                let (block, sum) = (
                    self.append(&mut file, &answer.file),
                    Sum { pairs: answer.pairs, checksum: answer.checksum },
                );
                file.pieces.push(Piece {
                    span: span.clone(),
                    start: rest.start.to_vec(),
                    end: answer.end_key.to_vec(),
                    sum,
                    block,
                });
                rest.start = answer.end_key;
                if file.data.len() >= FILE_BYTES || file.begun.elapsed() >= FILE_AGE {
                    self.put_away(std::mem::replace(&mut file, File::new())).await?;
                }
                self.work.advance(answer.pairs, answer.read_bytes).await;
            }
        }
        self.put_away(file).await
    }

    fn append(&self, file: &mut File, sorted: &[u8]) -> Option<Block> {
        if sorted.is_empty() {
            return None;
        }
        let block = Block { file: self.name("data", file), offset: file.data.len() as u64, len: 0 };
        file.data.extend(self.storage.seal(&block.name(), sorted));
        Some(Block { len: file.data.len() as u64 - block.offset, ..block })
    }

    async fn put_away(&self, file: File) -> Result<()> {
        let (data, note) = (self.name("data", &file), self.name("notes", &file));
        if !file.data.is_empty() {
            self.storage.put(&data, file.data.into()).await?;
        }
        if !self.segment.is_log && !file.pieces.is_empty() {
            self.storage.put_record(&note, &file.pieces).await?;
        }
        file.pieces.into_iter().for_each(|piece| self.count(piece));
        Ok(())
    }
}
