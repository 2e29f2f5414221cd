//! The `KvScan` command.

use std::collections::VecDeque;

use bytes::Bytes;
use rutile_base::future::MaybeReady;
use rutile_kv_raftstore::{FlowCounter, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, IsolationLevel, KvPair, ScanRequest, ScanResponse};

use super::row_lookup::{RowKeyDecoder, rows_of_entries};
use super::{INLINE_SCAN_LIMIT, bytes_max};
use crate::cache_fill::MissKind;
use crate::commands::context_of;
use crate::error::{Error, Result};
use crate::lock_manager::span::bounds;
use crate::mvcc::changes::changed_since;
use crate::mvcc::pair::{Arena, PairKey};
use crate::mvcc::scanner::MvccScanner;
use crate::mvcc::version_cache::{CacheMiss, CacheView};
use crate::mvcc::{self, ReadOptions};
use crate::read::cached::{CachedRead, begin_cached_read, fill_cache};
use crate::read::encoded_bound;
use crate::read::replica::{ReadScope, read_snapshot, try_read_snapshot};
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
) -> MaybeReady<'a, Result<ScanResponse>> {
    let mut read = match ScanRead::new(scheduler, req) {
        Ok(read) => read,
        Err(error) => return MaybeReady::Ready(Err(error)),
    };
    if req.changed_since > 0 {
        return MaybeReady::Waiting(Box::pin(scan_changes(scheduler, read.ctx, read.page.options, req)));
    }
    match read.advance(None) {
        Err(Error::MustWait) => {
            MaybeReady::Waiting(Box::pin(async move { read.wait_and_advance().await?.finish(row_keys) }))
        }
        advanced => MaybeReady::Ready(advanced.and_then(|()| read.finish(row_keys))),
    }
}

/// A request and its progress.
struct ScanRead<'a> {
    scheduler: &'a Scheduler,
    req: &'a ScanRequest,
    ctx: &'a Context,
    scope: ReadScope<'a>,
    page: PageScan,
    /// Set once the cache has been tried.
    cached: Option<CachedRead>,
    has_read_engine: bool,
}

impl<'a> ScanRead<'a> {
    fn new(scheduler: &'a Scheduler, req: &'a ScanRequest) -> Result<Self> {
        let ctx = context_of(&req.context);
        let mut options = ReadOptions::from_context(ctx, Timestamp(req.version));
        options.key_only = req.key_only;
        let (lowest, highest) = span(req)?;
        let scope = ReadScope::Range(lowest, highest);
        let page = PageScan::new(req, options);
        Ok(ScanRead { scheduler, req, ctx, scope, page, cached: None, has_read_engine: false })
    }

    fn is_short(&self) -> bool {
        self.req.limit <= INLINE_SCAN_LIMIT
    }

    /// Fills the page from the cache, and from the engine where the cache cannot serve a range. Fails with
    /// `MustWait` if the rest is too long for this thread, or if it needs an [`awaited`](crate::read) snapshot.
    fn advance(&mut self, awaited: Option<&RegionSnapshot>) -> Result<()> {
        let scheduler = self.scheduler;
        if self.cached.is_none() && (1..=CACHED_SCAN_LIMIT).contains(&self.req.limit) {
            self.cached =
                begin_cached_read(scheduler, self.ctx, &self.page.options, self.scope, awaited.is_some())?;
            if let Some(cached) = &mut self.cached {
                self.page.read_cached(cached);
            }
        }
        if self.req.limit > 0 && self.page.is_done() {
            return Ok(());
        }
        self.has_read_engine = true;
        if !self.is_short() || self.page.ranges.len() > INLINE_RANGES_MAX {
            return Err(Error::MustWait);
        }
        let snapshot = match awaited {
            Some(snapshot) => snapshot,
            None => &try_read_snapshot(scheduler, self.ctx, &self.page.options, self.scope)?,
        };
        scheduler.timestamps().check_safe_point(self.page.options.ts)?;
        self.page.pass_decided_locks(scheduler, snapshot);
        while !self.page.is_done() {
            self.page.read_engine(snapshot)?;
            if let Some(cached) = &mut self.cached {
                self.page.read_cached(cached);
            }
        }
        Ok(())
    }

    /// Awaits a snapshot and fills the page, on a blocking thread if necessary.
    async fn wait_and_advance(mut self) -> Result<Self> {
        let snapshot = read_snapshot(self.scheduler, self.ctx, &self.page.options, self.scope).await?;
        match self.advance(Some(&snapshot)) {
            Err(Error::MustWait) => {}
            advanced => return advanced.map(|()| self),
        }
        self.scheduler.timestamps().check_safe_point(self.page.options.ts)?;
        self.page.pass_decided_locks(self.scheduler, &snapshot);
        let mut page = self.page;
        let work = move || {
            while !page.is_done() {
                page.read_engine(&snapshot)?;
            }
            Ok::<_, Error>(page)
        };
        self.page = run_for(self.ctx, work).await??;
        Ok(self)
    }

    /// Has the cache filled where the scan has missed it.
    fn fill_cache(&mut self) {
        let req = self.req;
        let page = &self.page;
        // Long scans of whole rows would crowd out the keys that are read often. Many short ranges are no long
        // scan.
        let started_ranges = 1 + req.more_ranges.len() - page.ranges.len();
        let complete_ranges = started_ranges.saturating_sub(usize::from(!page.has_room()));
        let has_short_ranges = page.pairs.len() <= INLINE_SCAN_LIMIT as usize * complete_ranges;
        let may_fill = self.is_short() || has_short_ranges || req.key_only || req.row_lookup.is_some();
        if let Some(mut cached) = self.cached.take().filter(|cached| may_fill && cached.has_missed()) {
            for pair in page.pairs.iter().step_by(PAIRS_PER_FILL).skip(1).filter(|pair| pair.error.is_none())
            {
                cached.fill_around(codec::encoded_bytes(&pair.key));
            }
            fill_cache(self.scheduler, self.ctx, Some(cached), MissKind::Scan);
        }
    }

    /// Builds the response for a complete page.
    fn finish(mut self, row_keys: RowKeyDecoder) -> Result<ScanResponse> {
        if self.has_read_engine {
            self.fill_cache();
        }
        let PageScan { pairs, bytes, limit, bytes_max, options, .. } = self.page;
        self.scheduler.timestamps().check_safe_point(options.ts)?;
        let rows = match &self.req.row_lookup {
            Some(lookup) if !pairs.is_empty() => {
                let bytes_left = bytes_max.saturating_sub(bytes);
                rows_of_entries(self.scheduler, self.ctx, &options, row_keys, lookup, &pairs, bytes_left)
            }
            _ => Vec::new(),
        };
        let cut_short = pairs.len() < limit && bytes >= bytes_max;
        Ok(ScanResponse { pairs, rows, cut_short, ..ScanResponse::default() })
    }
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
            let error = Some(Box::new(Error::from(error).split()?));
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

    /// Lets the scan pass the decided locks between the first and the last unread range.
    fn pass_decided_locks(&mut self, scheduler: &Scheduler, snapshot: &RegionSnapshot) {
        let Some((first, last)) = self.ranges.front().zip(self.ranges.back()) else { return };
        let (lower, upper) = if self.reverse { (&last.0, &first.1) } else { (&first.0, &last.1) };
        scheduler.pass_decided_locks(snapshot, bounds(lower, upper), &mut self.options);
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
