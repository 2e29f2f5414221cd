//! The `KvScan` command.

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{self, IsolationLevel, KvPair, ScanRequest, ScanResponse};

use super::{INLINE_SCAN_LIMIT, bytes_max};
use crate::mvcc::changes::changed_since;
use crate::mvcc::pair::{Arena, PairKey};
use crate::mvcc::scanner::MvccScanner;
use crate::mvcc::version_cache::{CacheMiss, VersionCache};
use crate::mvcc::{self, ReadOptions};
use crate::raftstore::region::change_journal::ChangeJournal;
use crate::raftstore::{FlowCounter, RegionSnapshot};
use crate::txn::error::{Error, Result};
use crate::txn::read::encoded_bound;
use crate::txn::read::replica::ReadScope;
use crate::txn::scheduler::Scheduler;
use crate::txn::scheduler::blocking::run_blocking;

impl Scheduler {
    /// Returns the change journal of the snapshot's region. A newly created journal covers commits from now
    /// on.
    pub(super) async fn journal(&self, snapshot: &RegionSnapshot) -> Option<Arc<ChangeJournal>> {
        let journal = snapshot.changes()?.journal();
        if journal.is_new() {
            journal.open(self.timestamp().await.ok()?);
        }
        Some(journal)
    }

    /// Scans a range at a timestamp. Fewer than `limit` pairs means that the region's part of the range is
    /// exhausted, unless the response is marked `cut_short` by the byte limit.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error, a rejected timestamp, or a blocking in-flight lock.
    pub async fn scan(&self, req: &ScanRequest) -> Result<ScanResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let mut options = ReadOptions::from_context(&ctx, Timestamp(req.version));
        options.key_only = req.key_only;
        let bounds = (&req.start_key, &req.end_key);
        let (start, end) = if req.reverse { (bounds.1, bounds.0) } else { bounds };
        let (lower, upper) = (encoded_bound(start), encoded_bound(end));
        let page = PageLimits { limit: req.limit as usize, bytes_max: bytes_max(req.max_bytes) };
        let reverse = req.reverse;
        let is_short = (1..=INLINE_SCAN_LIMIT).contains(&req.limit) && !reverse && req.changed_since == 0;
        let mut cached = match is_short {
            true => self.begin_cached_read(&ctx, &options, ReadScope::Range(start, end)).await?,
            false => None,
        };
        if let Some(cached_entry) = &mut cached {
            let read = |cache: &VersionCache, flow: &FlowCounter| {
                cached_pairs(cache, flow, &lower, &upper, &options, page)
            };
            if let Some((pairs, cut_short)) = cached_entry.try_read(&lower, read) {
                self.check_safe_point(options.ts)?;
                return Ok(ScanResponse { pairs, cut_short, ..ScanResponse::default() });
            }
        }
        let snapshot = self.read_snapshot(&ctx, &options, ReadScope::Range(start, end)).await?;
        self.check_safe_point(options.ts)?;
        if req.changed_since > 0 {
            let journal =
                if req.follows_changes && lower < upper { self.journal(&snapshot).await } else { None };
            return changed_keys(snapshot, journal, lower, upper, options, req).await;
        }
        let (pairs, cut_short) = if req.limit <= INLINE_SCAN_LIMIT {
            let pairs = scan_pairs(&snapshot, &lower, &upper, reverse, options, page)?;
            self.fill_cache(&ctx, cached);
            pairs
        } else {
            let work = move || scan_pairs(&snapshot, &lower, &upper, reverse, options, page);
            run_blocking(ctx.priority(), work).await??
        };
        Ok(ScanResponse { pairs, cut_short, ..ScanResponse::default() })
    }
}

/// Returns the keys in a range that changed after a timestamp.
async fn changed_keys(
    snapshot: RegionSnapshot,
    journal: Option<Arc<ChangeJournal>>,
    lower: Vec<u8>,
    upper: Vec<u8>,
    options: ReadOptions,
    req: &ScanRequest,
) -> Result<ScanResponse> {
    if req.reverse {
        return Err(Error::InvalidRequest("changed_since does not support reverse scans".to_owned()));
    }
    let (since, limit) = (Timestamp(req.changed_since), req.limit as usize);
    let work = move || changed_since(&snapshot, journal.as_deref(), &lower, &upper, &options, since, limit);
    let priority = req.context.as_ref().map(kvrpcpb::Context::priority).unwrap_or_default();
    match run_blocking(priority, work).await? {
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

/// The limits of one page of results.
#[derive(Clone, Copy)]
struct PageLimits {
    limit: usize,
    bytes_max: usize,
}

impl PageLimits {
    fn has_room(self, pairs: usize, bytes: usize) -> bool {
        pairs < self.limit && bytes < self.bytes_max
    }
}

/// A page of pairs, and whether the byte limit cut it short.
type ScanPage = (Vec<KvPair>, bool);

/// Reads a page from the version cache.
fn cached_pairs(
    cache: &VersionCache,
    flow: &FlowCounter,
    lower: &[u8],
    upper: &[u8],
    options: &ReadOptions,
    page: PageLimits,
) -> std::result::Result<ScanPage, CacheMiss> {
    let mut pairs = Vec::with_capacity(page.limit.min(128));
    let mut bytes = 0;
    cache.scan(lower, upper, options.ts, &mut |key, value| {
        let value = if options.key_only { Bytes::new() } else { value.clone() };
        bytes += key.len() + value.len();
        pairs.push(KvPair { key: key.clone(), value, ..KvPair::default() });
        page.has_room(pairs.len(), bytes)
    })?;
    flow.add(pairs.len() as u64, bytes as u64);
    let cut_short = pairs.len() < page.limit && bytes >= page.bytes_max;
    Ok((pairs, cut_short))
}

/// Reads a page on the fast path. Fails if the page covers a blocking lock.
fn scan_pairs_fast(
    snapshot: &RegionSnapshot,
    lower: &[u8],
    upper: &[u8],
    options: ReadOptions,
    page: PageLimits,
) -> Result<ScanPage> {
    let mut pairs = Vec::with_capacity(page.limit.min(1024));
    let mut bytes = 0;
    let mut arena = Arena::default();
    let mut scanner = MvccScanner::new(snapshot, lower, upper, false, options);
    scanner.visit(&mut |key: PairKey<'_>, value: &[u8]| {
        let (key, value) = (arena.key(key)?, arena.value(value));
        bytes += key.len() + value.len();
        pairs.push(KvPair { key, value, ..KvPair::default() });
        Ok::<bool, Error>(page.has_room(pairs.len(), bytes))
    })?;
    snapshot.count_read(pairs.len(), bytes);
    let cut_short = pairs.len() < page.limit && bytes >= page.bytes_max;
    Ok((pairs, cut_short))
}

fn scan_pairs(
    snapshot: &RegionSnapshot,
    lower: &[u8],
    upper: &[u8],
    reverse: bool,
    options: ReadOptions,
    page: PageLimits,
) -> Result<ScanPage> {
    let mut pairs = Vec::with_capacity(page.limit.min(1024));
    if page.limit == 0 {
        return Ok((pairs, false));
    }
    if !reverse && options.isolation == IsolationLevel::Si {
        match scan_pairs_fast(snapshot, lower, upper, options.clone(), page) {
            Err(Error::Mvcc(mvcc::Error::KeyIsLocked(_))) => {}
            result => return result,
        }
    }
    let mut bytes = 0;
    let mut scanner = MvccScanner::new(snapshot, lower, upper, reverse, options);
    while page.has_room(pairs.len(), bytes)
        && let Some((key, item)) = scanner.next()?
    {
        bytes += key.len();
        pairs.push(match item {
            Ok(version) => {
                bytes += version.value.len();
                KvPair { key, value: version.value, ..KvPair::default() }
            }
            Err(e) => KvPair { error: Some(Box::new(Error::from(e).split()?)), ..KvPair::default() },
        });
    }
    snapshot.count_read(pairs.len(), bytes);
    let cut_short = pairs.len() < page.limit && bytes >= page.bytes_max;
    Ok((pairs, cut_short))
}
