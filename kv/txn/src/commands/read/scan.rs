//! The `KvScan` command.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_kv_raftstore::{FlowCounter, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, IsolationLevel, KvPair, ScanRequest, ScanResponse};

use super::row_lookup::{RowKeyDecoder, rows_of_entries};
use super::{INLINE_SCAN_LIMIT, bytes_max};
use crate::cache_fill::MissKind;
use crate::error::{Error, Result};
use crate::mvcc::changes::changed_since;
use crate::mvcc::pair::{Arena, PairKey};
use crate::mvcc::scanner::MvccScanner;
use crate::mvcc::version_cache::{CacheMiss, CacheView};
use crate::mvcc::{self, ReadOptions};
use crate::read::cached::{CachedRead, begin_cached_read, fill_cache};
use crate::read::encoded_bound;
use crate::read::replica::{ReadScope, read_snapshot};
use crate::scheduler::Scheduler;
use crate::scheduler::blocking::run_for;

/// Scans of more pairs than this bypass the version cache, whose lock they would hold for too long.
const CACHED_SCAN_LIMIT: u32 = 4096;
/// Scans of more ranges than this read the engine on a blocking thread.
const INLINE_RANGES_MAX: usize = 256;
/// After a miss, the cache is filled around one pair of this many.
const PAIRS_PER_FILL: usize = 128;

/// Scans ranges at a timestamp. Fewer than `limit` pairs means that the region's part of the ranges is
/// exhausted, unless the response is marked `cut_short` by the byte limit.
///
/// # Errors
///
/// Fails on a region or storage error, a rejected timestamp, or a blocking in-flight lock.
pub fn scan<'a>(
    scheduler: &'a Scheduler,
    req: &'a ScanRequest,
    row_keys: RowKeyDecoder,
) -> BoxFuture<'a, Result<ScanResponse>> {
    Box::pin(async move {
        let ctx = req.context.clone().unwrap_or_default();
        let mut options = ReadOptions::from_context(&ctx, Timestamp(req.version));
        options.key_only = req.key_only;
        let (lowest, highest) = span(req)?;
        if req.changed_since > 0 {
            return Box::pin(scan_changes(scheduler, &ctx, options, req)).await;
        }
        let mut scan = PageScan::new(req, options);
        let mut cached = if (1..=CACHED_SCAN_LIMIT).contains(&req.limit) {
            begin_cached_read(scheduler, &ctx, &scan.options, ReadScope::Range(lowest, highest)).await?
        } else {
            None
        };
        if let Some(cached) = &mut cached {
            scan.read_cached(cached);
        }
        if req.limit == 0 || !scan.is_done() {
            let scope = ReadScope::Range(lowest, highest);
            scan = Box::pin(scan_engine(scheduler, &ctx, req, scope, scan, cached)).await?;
        }
        scheduler.timestamps().check_safe_point(scan.options.ts)?;
        let PageScan { pairs, bytes, limit, bytes_max, options, .. } = scan;
        let rows = match &req.row_lookup {
            Some(lookup) if !pairs.is_empty() => {
                let bytes_left = bytes_max.saturating_sub(bytes);
                Box::pin(rows_of_entries(scheduler, &ctx, &options, row_keys, lookup, &pairs, bytes_left))
                    .await
            }
            _ => Vec::new(),
        };
        let cut_short = pairs.len() < limit && bytes >= bytes_max;
        Ok(ScanResponse { pairs, rows, cut_short, ..ScanResponse::default() })
    })
}

/// Completes a page from the engine, after the cache could not serve its next range.
async fn scan_engine(
    scheduler: &Scheduler,
    ctx: &Context,
    req: &ScanRequest,
    scope: ReadScope<'_>,
    mut scan: PageScan,
    mut cached: Option<CachedRead>,
) -> Result<PageScan> {
    let snapshot = read_snapshot(scheduler, ctx, &scan.options, scope).await?;
    scheduler.timestamps().check_safe_point(scan.options.ts)?;
    let is_short = req.limit <= INLINE_SCAN_LIMIT;
    if is_short && scan.ranges.len() <= INLINE_RANGES_MAX {
        while !scan.is_done() {
            scan.read_engine(&snapshot)?;
            if let Some(cached) = &mut cached {
                scan.read_cached(cached);
            }
        }
    } else {
        let work = move || {
            while !scan.is_done() {
                scan.read_engine(&snapshot)?;
            }
            Ok::<_, Error>(scan)
        };
        scan = run_for(ctx, work).await??;
    }
    // Long scans of whole rows would crowd out the keys that are read often. Many short ranges are no long
    // scan.
    let started_ranges = 1 + req.more_ranges.len() - scan.ranges.len();
    let complete_ranges = started_ranges.saturating_sub(usize::from(!scan.has_room()));
    let has_short_ranges = scan.pairs.len() <= INLINE_SCAN_LIMIT as usize * complete_ranges;
    let may_fill = is_short || has_short_ranges || req.key_only || req.row_lookup.is_some();
    if let Some(mut cached) = cached.filter(|cached| may_fill && cached.has_missed()) {
        for pair in scan.pairs.iter().step_by(PAIRS_PER_FILL).skip(1).filter(|pair| pair.error.is_none()) {
            cached.fill_around(codec::encoded_bytes(&pair.key));
        }
        fill_cache(scheduler, ctx, Some(cached), MissKind::Scan);
    }
    Ok(scan)
}

/// Scans for the keys that changed after `req.changed_since`.
async fn scan_changes(
    scheduler: &Scheduler,
    ctx: &Context,
    options: ReadOptions,
    req: &ScanRequest,
) -> Result<ScanResponse> {
    if req.reverse || !req.more_ranges.is_empty() {
        return Err(Error::InvalidRequest("changed_since needs a forward scan of one range".to_owned()));
    }
    let start = &req.start_key;
    let end = &req.end_key;
    let snapshot = read_snapshot(scheduler, ctx, &options, ReadScope::Range(start, end)).await?;
    scheduler.timestamps().check_safe_point(options.ts)?;
    let lower = encoded_bound(start);
    let upper = encoded_bound(end);
    changed_keys(snapshot, lower, upper, options, req).await
}

/// Returns the lower and upper bounds of a request's ranges, in scan order.
fn ranges(req: &ScanRequest) -> impl Iterator<Item = (&Bytes, &Bytes)> {
    let first = if req.reverse { (&req.end_key, &req.start_key) } else { (&req.start_key, &req.end_key) };
    std::iter::once(first).chain(req.more_ranges.iter().map(|range| (&range.start_key, &range.end_key)))
}

/// Returns the bounds of a range that contains all ranges of a request, after checking their order.
fn span(req: &ScanRequest) -> Result<(&Bytes, &Bytes)> {
    let mut ranges = ranges(req);
    let mut span = ranges.next().expect("a scan has a first range");
    for range in ranges {
        let (below, above) = if req.reverse { (range, span) } else { (span, range) };
        let is_ascending = |(start, end): (&Bytes, &Bytes)| end.is_empty() || start <= end;
        if below.1.is_empty() || below.1 > above.0 || !is_ascending(below) || !is_ascending(above) {
            return Err(Error::InvalidRequest("the ranges of a scan are not in order".to_owned()));
        }
        span = (below.0, above.1);
    }
    Ok(span)
}

/// Returns the keys in a range that changed after a timestamp.
async fn changed_keys(
    snapshot: RegionSnapshot,
    lower: Vec<u8>,
    upper: Vec<u8>,
    options: ReadOptions,
    req: &ScanRequest,
) -> Result<ScanResponse> {
    let since = Timestamp(req.changed_since);
    let limit = req.limit as usize;
    let work = move || changed_since(&snapshot, &lower, &upper, &options, since, limit);
    let ctx = req.context.clone().unwrap_or_default();
    match run_for(&ctx, work).await? {
        Ok(keys) => {
            let pairs = keys.into_iter().map(|key| KvPair { key, ..KvPair::default() }).collect();
            Ok(ScanResponse { pairs, ..ScanResponse::default() })
        }
        Err(error) => {
            let error = Some(Error::from(error).split()?);
            Ok(ScanResponse { error, ..ScanResponse::default() })
        }
    }
}

/// A scan that collects one page of pairs.
struct PageScan {
    /// The encoded lower and upper bounds of the unread ranges, in scan order.
    ranges: VecDeque<(Vec<u8>, Vec<u8>)>,
    reverse: bool,
    options: ReadOptions,
    pairs: Vec<KvPair>,
    bytes: usize,
    limit: usize,
    bytes_max: usize,
}

impl PageScan {
    fn new(req: &ScanRequest, options: ReadOptions) -> PageScan {
        PageScan {
            ranges: ranges(req).map(|(start, end)| (encoded_bound(start), encoded_bound(end))).collect(),
            reverse: req.reverse,
            options,
            pairs: Vec::with_capacity((req.limit as usize).min(16)),
            bytes: 0,
            limit: req.limit as usize,
            bytes_max: bytes_max(req.max_bytes),
        }
    }

    fn has_room(&self) -> bool {
        self.pairs.len() < self.limit && self.bytes < self.bytes_max
    }

    fn is_done(&self) -> bool {
        self.ranges.is_empty() || !self.has_room()
    }

    /// Appends a pair and returns whether there is room for another.
    fn push(&mut self, key: Bytes, value: Bytes) -> bool {
        self.bytes += key.len() + value.len();
        self.pairs.push(KvPair { key, value, ..KvPair::default() });
        self.has_room()
    }

    /// Removes the pairs that were added since the page had this length and size.
    fn truncate(&mut self, (len, bytes): (usize, usize)) {
        self.pairs.truncate(len);
        self.bytes = bytes;
    }

    /// Reads ranges from the version cache, up to the first that it cannot serve completely.
    fn read_cached(&mut self, cached: &mut CachedRead) {
        while self.has_room()
            && let Some((lower, upper)) = self.ranges.pop_front()
        {
            let before = (self.pairs.len(), self.bytes);
            let ts = self.options.ts;
            let key_only = self.options.key_only;
            let reverse = self.reverse;
            let read = |cache: &CacheView, flow: &FlowCounter| {
                let mut push = |key: &Bytes, value: &Bytes| {
                    self.push(key.clone(), if key_only { Bytes::new() } else { value.clone() })
                };
                if reverse {
                    cache.scan_reverse(&lower, &upper, ts, &mut push)?
                } else {
                    cache.scan(&lower, &upper, ts, &mut push)?
                }
                flow.add((self.pairs.len() - before.0) as u64, (self.bytes - before.1) as u64);
                Ok::<(), CacheMiss>(())
            };
            if cached.try_read(if reverse { &upper } else { &lower }, read).is_none() {
                self.truncate(before);
                self.ranges.push_front((lower, upper));
                return;
            }
        }
    }

    /// Reads the next range from the engine.
    fn read_engine(&mut self, snapshot: &RegionSnapshot) -> Result<()> {
        let Some((lower, upper)) = self.ranges.pop_front() else { return Ok(()) };
        let before = (self.pairs.len(), self.bytes);
        let reverse = self.reverse;
        let options = self.options.clone();
        let scanner = || MvccScanner::new(snapshot, &lower, &upper, reverse, options.clone());
        let is_simple = options.isolation == IsolationLevel::Si;
        if !is_simple || !self.read_unless_locked(scanner())? {
            self.truncate(before);
            self.read_with_locks(scanner())?;
        }
        snapshot.count_read(self.pairs.len() - before.0, self.bytes - before.1);
        Ok(())
    }

    /// Reads a range on the scanner's fast path. Returns false if the pairs are invalid because of a lock.
    fn read_unless_locked(&mut self, mut scanner: MvccScanner) -> Result<bool> {
        let mut arena = Arena::default();
        let visited = scanner.visit(&mut |key: PairKey<'_>, value: &[u8]| {
            Ok::<bool, Error>(self.push(arena.key(key)?, arena.value(value)))
        });
        match visited {
            Err(Error::Mvcc(mvcc::Error::KeyIsLocked(_))) => Ok(false),
            visited => visited.map(|_| true),
        }
    }

    /// Reads a range, with an error in place of each locked key.
    fn read_with_locks(&mut self, mut scanner: MvccScanner) -> Result<()> {
        while self.has_room()
            && let Some((key, item)) = scanner.next()?
        {
            match item {
                Ok(version) => {
                    self.push(key, version.value);
                }
                Err(e) => {
                    self.bytes += key.len();
                    self.pairs
                        .push(KvPair { error: Some(Box::new(Error::from(e).split()?)), ..KvPair::default() });
                }
            }
        }
        Ok(())
    }
}
