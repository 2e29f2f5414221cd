//! The coprocessor client: sends plans to the stores that hold the rows, several regions at a time, and
//! streams the results in pages.
//!
//! If there are fewer regions than the concurrency limit, a region's first page supplies split keys for the
//! rest of its range, and the parts are requested in parallel. Their pages are still delivered in key order.
//!
//! Pages are read ahead of a consumer that may be slow. They are charged to the memory budget from their
//! request on, and their size follows what the budget has to spare. At the smallest size, one region is read
//! at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_base::{MemoryTracker, Reservation, cpu};
use rutile_proto::key::KeyRange;
use rutile_proto::{codec, coprocessor};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::read_from::ReadFrom;
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::snapshot::ReadThrough;
use crate::txn::{Snapshot, copr_cache};

/// Maximum number of buffered pages per region.
const PAGES_AHEAD: usize = 2;
/// The fraction of the spare memory that a page may take. A scan holds up to three pages for each region.
const SPARE_BYTES_PER_PAGE_BYTE: usize = 256;
/// The smallest size to which a page is limited.
const PAGE_BYTES_MIN: usize = 256 << 10;
/// The largest charge for a page that has not arrived.
const EXPECTED_PAGE_BYTES_MAX: usize = 4 << 20;

/// A coprocessor plan and its execution options.
#[derive(Debug, Clone)]
pub struct CoprRequest {
    /// `coprocessor.Request.tp`.
    pub kind: i64,
    /// `coprocessor.Request.data`.
    pub plan: Bytes,
    /// Whether the plan scans in descending key order.
    pub desc: bool,
    /// Whether pages must be delivered in key order.
    pub keep_order: bool,
    /// Maximum number of regions queried concurrently.
    pub concurrency: usize,
    /// Number of rows in a region's first page; each later page doubles it. 0 lets the store decide.
    pub first_page_rows: u64,
    /// Whether to use the coprocessor cache for regions that have not changed.
    pub use_cache: bool,
    /// The pages are charged to this tracker's budget, but not to its quota.
    pub memory: Arc<MemoryTracker>,
}

/// Returns the size of the next page, and the number of regions that may be read at once.
fn read_ahead(memory: &MemoryTracker, concurrency: usize) -> (usize, usize) {
    match memory.spare_bytes() / SPARE_BYTES_PER_PAGE_BYTE {
        bytes if bytes < PAGE_BYTES_MIN => (PAGE_BYTES_MIN, 1),
        bytes => (bytes, concurrency.max(1)),
    }
}

/// One page of results from a store.
#[derive(Debug)]
pub struct CoprPage {
    /// The encoded result rows.
    pub data: Bytes,
    /// Whether the page came from the coprocessor cache.
    pub cache_hit: bool,
}

/// Execution statistics of a coprocessor request.
#[derive(Debug, Default)]
pub struct CoprStats {
    /// Number of per-region tasks.
    pub regions: AtomicU64,
    pub requests: AtomicU64,
    /// Number of RPCs retried because of region errors or locks, or because the store deferred them.
    pub retries: AtomicU64,
    /// Total size of the responses, excluding cache hits.
    pub bytes: AtomicU64,
}

enum TaskMessage {
    Page(CoprPage, Reservation),
    End,
    Failed(Error),
}

/// The stream of pages of a coprocessor request. Dropping it cancels the outstanding tasks.
pub struct CoprStream {
    snapshot: Snapshot,
    request: Arc<CoprRequest>,
    stats: Arc<CoprStats>,
    /// The ranges in scan order, until they are split by region.
    ranges: Option<Vec<KeyRange>>,
    waiting: VecDeque<VecDeque<KeyRange>>,
    /// One receiver per running task, in scan order. Unordered requests use the shared `unordered` channel
    /// instead.
    running: VecDeque<mpsc::Receiver<TaskMessage>>,
    unordered: Option<(mpsc::Sender<TaskMessage>, mpsc::Receiver<TaskMessage>)>,
    active: usize,
    tasks: JoinSet<()>,
    /// The charge for the page that the consumer is working on.
    last_page: Reservation,
}

impl CoprStream {
    pub(crate) fn new(snapshot: Snapshot, mut ranges: Vec<KeyRange>, mut request: CoprRequest) -> Self {
        request.memory = Arc::new(request.memory.sibling(usize::MAX));
        if request.desc {
            ranges.reverse();
        }
        let unordered =
            (!request.keep_order).then(|| mpsc::channel(PAGES_AHEAD * request.concurrency.max(1)));
        // The leaders share the work of a long scan, and keep only one copy of its columns in their caches.
        let is_local = snapshot.replica_mode() == ReadFrom::Local;
        let snapshot = if is_local { snapshot.read_from(ReadFrom::Leader) } else { snapshot };
        CoprStream {
            snapshot: snapshot.with_read_through(ReadThrough::LargeTransactions),
            last_page: request.memory.reserve(),
            request: Arc::new(request),
            stats: Arc::default(),
            ranges: Some(ranges),
            waiting: VecDeque::new(),
            running: VecDeque::new(),
            unordered,
            active: 0,
            tasks: JoinSet::new(),
        }
    }

    /// Returns the execution statistics so far.
    #[must_use]
    pub fn stats(&self) -> &Arc<CoprStats> {
        &self.stats
    }

    /// Returns the next page, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock cannot be resolved or the plan fails in a store.
    pub async fn next_page(&mut self) -> Result<Option<CoprPage>> {
        self.last_page.force_resize(0);
        if let Some(ranges) = self.ranges.take() {
            self.waiting = split_by_region(&self.snapshot, ranges, self.request.desc).await?;
            self.stats.regions.store(self.waiting.len() as u64, Ordering::Relaxed);
        }
        loop {
            let (_, concurrency) = read_ahead(&self.request.memory, self.request.concurrency);
            while self.active < concurrency
                && let Some(ranges) = self.waiting.pop_front()
            {
                self.start(ranges, concurrency);
            }
            if self.active == 0 {
                return Ok(None);
            }
            let received = match &mut self.unordered {
                Some((_, pages)) => pages.recv().await,
                None => match self.running.front_mut() {
                    Some(pages) => pages.recv().await,
                    None => None,
                },
            };
            match received {
                Some(TaskMessage::Page(page, charge)) => {
                    self.last_page = charge;
                    let transferred = if page.cache_hit { 0 } else { page.data.len() };
                    self.stats.bytes.fetch_add(transferred as u64, Ordering::Relaxed);
                    return Ok(Some(page));
                }
                Some(TaskMessage::End) => {
                    self.active -= 1;
                    self.running.pop_front();
                }
                Some(TaskMessage::Failed(error)) => return Err(error),
                None => return Err(abandoned()),
            }
        }
    }

    fn start(&mut self, ranges: VecDeque<KeyRange>, concurrency: usize) {
        let pages = match &self.unordered {
            Some((pages, _)) => pages.clone(),
            None => {
                let (pages, receiver) = mpsc::channel(PAGES_AHEAD);
                self.running.push_back(receiver);
                pages
            }
        };
        self.active += 1;
        let regions = self.stats.regions.load(Ordering::Relaxed).max(1) as usize;
        let task = CoprTask {
            snapshot: self.snapshot.clone(),
            request: Arc::clone(&self.request),
            stats: Arc::clone(&self.stats),
            page_rows: self.request.first_page_rows,
            parts_max: if self.request.first_page_rows == 0 { concurrency / regions } else { 1 },
        };
        self.tasks.spawn(cpu::inherit(async move {
            let last = match task.run(ranges, &pages).await {
                Ok(()) => TaskMessage::End,
                Err(error) => TaskMessage::Failed(error),
            };
            let _ = pages.send(last).await;
        }));
    }
}

/// Error for a closed page channel, which means that a task panicked or the consumer was dropped.
fn abandoned() -> Error {
    Error::Coprocessor("a request was abandoned".to_owned())
}

/// The work for one region, or for the regions that it has since split into.
#[derive(Clone)]
struct CoprTask {
    snapshot: Snapshot,
    request: Arc<CoprRequest>,
    stats: Arc<CoprStats>,
    page_rows: u64,
    /// Maximum number of parts into which the task may split after its first page.
    parts_max: usize,
}

impl CoprTask {
    async fn run(mut self, mut ranges: VecDeque<KeyRange>, pages: &mpsc::Sender<TaskMessage>) -> Result<()> {
        let split_keys = self.read(&mut ranges, pages).await?;
        if split_keys.is_empty() {
            return Ok(());
        }
        let mut running = JoinSet::new();
        let mut parts = Vec::new();
        for split_key in split_keys.into_iter().map(Some).chain([None]) {
            let mut task = self.clone();
            let mut part = take_before(&mut ranges, split_key, false);
            let (sender, receiver) = mpsc::channel(PAGES_AHEAD);
            running.spawn(cpu::inherit(async move {
                let last = task
                    .read(&mut part, &sender)
                    .await
                    .map_or_else(TaskMessage::Failed, |_| TaskMessage::End);
                let _ = sender.send(last).await;
            }));
            parts.push(receiver);
        }
        for mut part in parts {
            loop {
                match part.recv().await.ok_or_else(abandoned)? {
                    TaskMessage::End => break,
                    TaskMessage::Failed(error) => return Err(error),
                    page => pages.send(page).await.map_err(|_| abandoned())?,
                }
            }
        }
        Ok(())
    }

    /// Reads the ranges to the end, or until the store returns split keys for the remainder, which are then
    /// returned.
    async fn read(
        &mut self,
        ranges: &mut VecDeque<KeyRange>,
        pages: &mpsc::Sender<TaskMessage>,
    ) -> Result<Vec<Bytes>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        while !ranges.is_empty() {
            let region = locate(&self.snapshot, ranges, self.request.desc, &mut backoff).await?;
            let within = take_within(ranges, &region, self.request.desc)?;
            let (page_bytes, _) = read_ahead(&self.request.memory, self.request.concurrency);
            let mut charge = self.request.memory.reserve();
            charge.force_resize(page_bytes.min(EXPECTED_PAGE_BYTES_MAX));
            let Some(response) = self.send_request(&region, &within, page_bytes, &mut backoff).await? else {
                self.stats.retries.fetch_add(1, Ordering::Relaxed);
                push_unread(ranges, within);
                continue;
            };
            backoff = Backoff::new(Backoff::READ_MS);
            self.page_rows = (self.page_rows * 2).min(1 << 20);
            if let Some(covered) = response.range {
                let resume_key = if self.request.desc { covered.start } else { covered.end };
                push_unread(ranges, ranges_after(within, &resume_key, self.request.desc));
            }
            charge.force_resize(response.data.len());
            let page = CoprPage { data: response.data, cache_hit: response.is_cache_hit };
            pages.send(TaskMessage::Page(page, charge)).await.map_err(|_| abandoned())?;
            if std::mem::take(&mut self.parts_max) > 1 && !response.cuts.is_empty() {
                return Ok(response.cuts);
            }
        }
        Ok(Vec::new())
    }

    /// Sends one RPC. Returns `None` if it must be retried because of a region error or a lock, or was
    /// deferred.
    async fn send_request(
        &self,
        region: &Arc<Region>,
        ranges: &VecDeque<KeyRange>,
        page_bytes: usize,
        backoff: &mut Backoff,
    ) -> Result<Option<coprocessor::Response>> {
        let mut sent: Vec<_> = ranges
            .iter()
            .map(|range| coprocessor::KeyRange { start: range.start.clone(), end: range.end.clone() })
            .collect();
        if self.request.desc {
            sent.reverse();
        }
        let mut request = coprocessor::Request {
            tp: self.request.kind,
            data: self.request.plan.clone(),
            ranges: sent,
            parts_max: self.parts_max as u32,
            paging_size: self.page_rows,
            ..coprocessor::Request::default()
        };
        let cache = &self.snapshot.core().copr_cache;
        let ts = self.snapshot.ts();
        let start = Instant::now();
        let cache_key =
            self.request.use_cache.then(|| copr_cache::build_key(region.id(), &request)).flatten();
        let cached = cache_key.as_ref().and_then(|key| cache.get(key, ts));
        request.start_ts = ts.0;
        request.page_bytes_max = page_bytes as u64;
        request.is_cache_enabled = cache_key.is_some();
        request.cache_if_match_version = cached.as_ref().map_or(0, |response| response.cache_last_version);
        self.stats.requests.fetch_add(1, Ordering::Relaxed);
        let sent = self.snapshot.send_read(region, request, backoff).await?;
        let SendOutcome::Response(response) = sent else { return Ok(None) };
        // The store has done the waiting. A backoff would let a busy store fail the statement.
        if response.deferred {
            return Ok(None);
        }
        cpu::with_current(|task| task.add_store_time(Duration::from_nanos(response.cpu_ns)));
        if let Some(lock) = response.locked {
            self.snapshot.on_locks(vec![lock], backoff).await?;
            return Ok(None);
        }
        if !response.other_error.is_empty() {
            return Err(Error::Coprocessor(response.other_error));
        }
        if let Some(cache_hit) = cached.filter(|_| response.is_cache_hit) {
            return Ok(Some(coprocessor::Response { is_cache_hit: true, ..cache_hit }));
        }
        if let Some(key) = cache_key {
            cache.offer(key, ts, &response, start.elapsed());
        }
        Ok(Some(response))
    }
}

/// Returns the region that contains the next key to read.
async fn locate(
    snapshot: &Snapshot,
    ranges: &VecDeque<KeyRange>,
    desc: bool,
    backoff: &mut Backoff,
) -> Result<Arc<Region>> {
    let Some(next) = ranges.front() else { return Err(Error::Protocol("no range is left".to_owned())) };
    let cluster = &snapshot.core().cluster;
    if !desc {
        cluster.locate(&codec::encoded_bytes(&next.start), backoff).await
    } else if next.end.is_empty() {
        cluster.locate_before(&[], backoff).await
    } else {
        cluster.locate_before(&codec::encoded_bytes(&next.end), backoff).await
    }
}

/// Removes the leading ranges that lie in `region`, splitting the last one at the region boundary.
fn take_within(ranges: &mut VecDeque<KeyRange>, region: &Region, desc: bool) -> Result<VecDeque<KeyRange>> {
    let (start, end) = region.txn_bounds()?;
    let boundary = Some(if desc { start } else { end }).filter(|bound| !bound.is_empty());
    Ok(take_before(ranges, boundary, desc))
}

/// Removes everything before `boundary` in scan order from the front of `ranges`, or all ranges if it is
/// `None`.
fn take_before(ranges: &mut VecDeque<KeyRange>, boundary: Option<Bytes>, desc: bool) -> VecDeque<KeyRange> {
    let mut within = VecDeque::new();
    while let Some(range) = ranges.pop_front() {
        let Some(boundary) = &boundary else {
            within.push_back(range);
            continue;
        };
        let ends_above = range.end.is_empty() || range.end > *boundary;
        let outside = if desc { !ends_above } else { range.start >= *boundary };
        if outside {
            ranges.push_front(range);
            break;
        }
        let across = if desc { range.start < *boundary } else { ends_above };
        if !across {
            within.push_back(range);
            continue;
        }
        let low = KeyRange::new(range.start, boundary.clone());
        let high = KeyRange::new(boundary.clone(), range.end);
        let (inside, rest) = if desc { (high, low) } else { (low, high) };
        within.push_back(inside);
        ranges.push_front(rest);
        break;
    }
    within
}

fn push_unread(ranges: &mut VecDeque<KeyRange>, unread: VecDeque<KeyRange>) {
    for range in unread.into_iter().rev() {
        ranges.push_front(range);
    }
}

/// Returns the parts of `ranges` that come after `key` in scan order. An empty key is the end of the key
/// space.
fn ranges_after(ranges: VecDeque<KeyRange>, key: &Bytes, desc: bool) -> VecDeque<KeyRange> {
    if key.is_empty() {
        return VecDeque::new();
    }
    let cut = |range: KeyRange| {
        if !desc && range.start < *key {
            KeyRange { start: key.clone(), ..range }
        } else if desc && (range.end.is_empty() || range.end > *key) {
            KeyRange { end: key.clone(), ..range }
        } else {
            range
        }
    };
    ranges.into_iter().map(cut).filter(|range| !range.is_empty()).collect()
}

/// Groups the ranges by region, in scan order.
async fn split_by_region(
    snapshot: &Snapshot,
    ranges: Vec<KeyRange>,
    desc: bool,
) -> Result<VecDeque<VecDeque<KeyRange>>> {
    let mut backoff = Backoff::new(Backoff::READ_MS);
    let mut remaining: VecDeque<KeyRange> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
    let mut parts = VecDeque::new();
    while !remaining.is_empty() {
        let region = locate(snapshot, &remaining, desc, &mut backoff).await?;
        let within = take_within(&mut remaining, &region, desc)?;
        if within.is_empty() {
            return Err(Error::Protocol(format!("region {} holds no part of a range", region.id())));
        }
        parts.push_back(within);
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange::new(start.to_owned(), end.to_owned())
    }

    #[test]
    fn stalled_scans_read_less_and_less_ahead() {
        let budget = rutile_base::MemoryBudget::new(512 << 20);
        let memory = MemoryTracker::with_budget(&budget, usize::MAX);
        assert_eq!(read_ahead(&memory, 8), (3 << 19, 8));
        for _ in 0..100 {
            let (page_bytes, regions) = read_ahead(&memory, 8);
            memory.force_grow(page_bytes * regions * (PAGES_AHEAD + 1));
        }
        assert_eq!(read_ahead(&memory, 8), (PAGE_BYTES_MIN, 1));
        assert!(budget.used_bytes() < budget.limit_bytes(), "{memory}");
    }

    #[test]
    fn unbounded_range_is_cut_at_the_boundary() {
        for (desc, within, rest) in
            [(false, range("a", "m"), range("m", "")), (true, range("m", ""), range("a", "m"))]
        {
            let mut ranges = VecDeque::from([range("a", "")]);
            assert_eq!(take_before(&mut ranges, Some(Bytes::from_static(b"m")), desc), [within]);
            assert_eq!(ranges, [rest]);
        }
    }

    #[test]
    fn ranges_after_a_key() {
        let ranges = || VecDeque::from([range("a", "c"), range("d", "f")]);
        let bytes = |key: &'static str| Bytes::from_static(key.as_bytes());
        assert_eq!(ranges_after(ranges(), &bytes("b"), false), [range("b", "c"), range("d", "f")]);
        assert_eq!(ranges_after(ranges(), &bytes("c"), false), [range("d", "f")]);
        let reversed: VecDeque<_> = ranges().into_iter().rev().collect();
        assert_eq!(ranges_after(reversed.clone(), &bytes("e"), true), [range("d", "e"), range("a", "c")]);
        assert!(ranges_after(reversed, &bytes("a"), true).is_empty());
    }
}
