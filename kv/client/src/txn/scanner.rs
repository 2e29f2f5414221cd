//! Range scanner: reads pages region by region and merges them with the transaction's buffered writes.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, stream};
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{RowLookup, ScanRequest};
use rutile_proto::{codec, kvrpcpb};

use crate::backoff::Backoff;
use crate::error::Result;
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::spill::merge_pages;
use crate::txn::context::TxnContext;
use crate::txn::snapshot::{ReadThrough, extract_lock};
use crate::txn::{KvPair, RESPONSE_BYTES_MAX, ScanOptions, Snapshot};

/// Number of pairs in the first page, unless the limit is smaller. Later pages grow.
const FIRST_PAGE_SIZE: usize = 128;
/// Number of pairs in the first page of a scan of several ranges.
const FIRST_MULTI_RANGE_PAGE_SIZE: usize = 512;
/// Maximum number of pairs per page.
const PAGE_SIZE_MAX: usize = 4096;

/// A buffered write, where `None` is a delete.
type BufferedWrite = (Bytes, Option<Bytes>);

/// The buffered writes that a scan has yet to read.
struct OwnWrites {
    txn: Arc<TxnContext>,
    /// The savepoint as of which the scan sees the writes.
    savepoint: usize,
    /// Whether the transaction's snapshot overlay applies.
    has_overlay: bool,
    /// The ranges in which to look for them, in scan order.
    rest: VecDeque<KeyRange>,
}

/// Reads ranges page by page in key order (descending if reversed), merged with the transaction's buffered
/// writes if it has any. Cancel-safe: the page of a dropped `next_page` is read again.
pub struct TxnScanner {
    snapshot: Snapshot,
    /// The parts of the ranges not yet read from the stores, in scan order, up to where `own_writes` begin.
    ranges: VecDeque<KeyRange>,
    reverse: bool,
    key_only: bool,
    changed_since: Option<Timestamp>,
    limit_left: usize,
    page_size: usize,
    buffered: VecDeque<BufferedWrite>,
    own_writes: Option<OwnWrites>,
    /// The pairs that have been read, but did not fit in the last page.
    surplus: Vec<KvPair>,
    /// Set if the pairs are index entries whose rows the stores should read too.
    row_lookup: Option<RowLookup>,
    /// The rows that arrived with the last page.
    rows: Vec<kvrpcpb::KvPair>,
}

impl Snapshot {
    /// Returns a scanner over a range.
    #[must_use]
    pub fn scan(&self, range: KeyRange, options: ScanOptions) -> TxnScanner {
        TxnScanner::new(self.clone(), [range].into(), options)
    }
}

impl TxnScanner {
    /// Creates a scanner over disjoint ranges in ascending order.
    pub(crate) fn new(snapshot: Snapshot, mut ranges: VecDeque<KeyRange>, options: ScanOptions) -> Self {
        ranges.retain(|range| !range.is_empty());
        if options.reverse {
            ranges.make_contiguous().reverse();
        }
        TxnScanner {
            page_size: if ranges.len() > 1 { FIRST_MULTI_RANGE_PAGE_SIZE } else { FIRST_PAGE_SIZE },
            snapshot: if options.changed_since.is_some() {
                snapshot.with_read_through(ReadThrough::Never)
            } else {
                snapshot
            },
            ranges,
            reverse: options.reverse,
            key_only: options.key_only,
            changed_since: options.changed_since,
            limit_left: options.limit.unwrap_or(usize::MAX),
            buffered: VecDeque::new(),
            own_writes: None,
            surplus: Vec::new(),
            row_lookup: None,
            rows: Vec::new(),
        }
    }

    /// Merges a transaction's writes as of a savepoint into the scan. They are read page by page, so a scan
    /// that stops early costs the same in a transaction of any size.
    pub(super) fn merging(mut self, txn: Arc<TxnContext>, savepoint: usize, has_overlay: bool) -> Self {
        let rest = std::mem::take(&mut self.ranges);
        self.read_own_writes(OwnWrites { txn, savepoint, has_overlay, rest });
        self
    }

    /// Takes the next page of buffered writes, and continues the scan with the parts of the ranges that it
    /// covers.
    fn read_own_writes(&mut self, mut own: OwnWrites) {
        let checked = own.txn.with_buffer(|buffer| {
            while self.buffered.len() < self.page_size
                && let Some(mut part) = own.rest.pop_front()
            {
                let mut page = buffer.page(&part, self.reverse, self.page_size, own.savepoint);
                if own.has_overlay {
                    let corrections = buffer.overlay.entries.page(&part, self.reverse, self.page_size);
                    page = merge_pages(corrections, page, self.reverse, self.page_size);
                }
                let (writes, last) = page;
                let is_cut = last.is_some();
                if let Some(KeyRange { start: last, end: next }) = last.map(|last| KeyRange::point(&last)) {
                    let rest = if self.reverse {
                        KeyRange::new(std::mem::replace(&mut part.start, last.clone()), last)
                    } else {
                        KeyRange::new(next.clone(), std::mem::replace(&mut part.end, next))
                    };
                    if !rest.is_empty() {
                        own.rest.push_front(rest);
                    }
                }
                self.buffered.extend(writes);
                self.ranges.push_back(part);
                if is_cut {
                    break;
                }
            }
            buffer.check()
        });
        if checked.is_err() {
            // The next page then finds that the transaction has failed.
            self.ranges.clear();
            self.buffered.clear();
        }
        self.own_writes = Some(own).filter(|own| checked.is_err() || !own.rest.is_empty());
    }

    /// Sets the size of the first page, for a caller that expects to need only about that many pairs.
    #[must_use]
    pub fn with_first_page(self, pairs: usize) -> Self {
        TxnScanner { page_size: pairs.clamp(1, PAGE_SIZE_MAX), ..self }
    }

    /// Reduces the next page to at most `pairs` pairs. Later pages grow from that size.
    pub fn shorten_next_page(&mut self, pairs: usize) {
        self.page_size = self.page_size.min(pairs.max(1));
    }

    /// Asks the stores to send the rows of the scanned index entries along with them, or no longer to do so.
    /// See [`TxnScanner::take_rows`].
    pub fn set_row_lookup(&mut self, lookup: Option<RowLookup>) {
        self.row_lookup = lookup.filter(|_| self.snapshot.may_look_up_rows());
    }

    /// Returns the row of each of the first entries in the last page, or `None` where the store did not send
    /// it. These are the committed rows, regardless of the transaction's own writes.
    pub fn take_rows(&mut self) -> impl Iterator<Item = Option<KvPair>> + use<> {
        let row =
            |row: kvrpcpb::KvPair| (!row.key.is_empty()).then_some(KvPair { key: row.key, value: row.value });
        std::mem::take(&mut self.rows).into_iter().map(row)
    }

    /// Returns the ranges that have not been read from the stores, in scan order, unless pairs in memory
    /// remain.
    #[must_use]
    pub fn unread_ranges(&self) -> Option<&VecDeque<KeyRange>> {
        (self.buffered.is_empty() && self.own_writes.is_none() && self.surplus.is_empty())
            .then_some(&self.ranges)
    }

    /// Passes over at most `pairs_max` pairs, and at most a page, without reading their values. Returns their
    /// number, which is 0 at the end and if there are buffered writes to merge.
    ///
    /// # Errors
    ///
    /// Fails as [`TxnScanner::next_page`] does.
    pub async fn skip(&mut self, pairs_max: usize) -> Result<usize> {
        let limit = pairs_max.min(self.limit_left).min(PAGE_SIZE_MAX);
        let mut skipped = 0;
        let can_skip = limit > 0 && self.buffered.is_empty() && self.surplus.is_empty();
        while skipped == 0 && can_skip && !self.ranges.is_empty() {
            skipped = self.fetch(limit, limit, true).await?.len();
        }
        self.limit_left -= skipped;
        Ok(skipped)
    }

    /// Returns the next non-empty page, or `None` at the end. Like a store's response, a page ends with the
    /// value that reaches the size limit, even if it comes from memory.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn next_page(&mut self) -> Result<Option<Vec<KvPair>>> {
        while self.surplus.is_empty() && self.limit_left > 0 {
            if self.ranges.is_empty() && self.buffered.is_empty() {
                let Some(own_writes) = self.own_writes.take() else { return Ok(None) };
                own_writes.txn.with_state(|state| state.check_running())?;
                self.read_own_writes(own_writes);
            }
            let stored = self.fetch_page().await?;
            let mut merged = if self.buffered.is_empty() { stored } else { self.merge(stored) };
            merged.truncate(self.limit_left);
            self.limit_left -= merged.len();
            self.surplus = merged;
        }
        let mut bytes = 0;
        let last = self.surplus.iter().position(|pair| {
            bytes += pair.value.len() as u64;
            bytes >= RESPONSE_BYTES_MAX
        });
        let rest = last.map_or_else(Vec::new, |last| self.surplus.split_off(last + 1));
        Ok(Some(std::mem::replace(&mut self.surplus, rest)).filter(|page| !page.is_empty()))
    }

    /// Returns up to `size` stored pairs from the first region, and the part of the range that is left.
    pub(crate) async fn first_page(mut self, size: usize) -> Result<(Vec<KvPair>, Option<KeyRange>)> {
        self.page_size = size;
        let pairs = self.fetch_page().await?;
        Ok((pairs, self.ranges.pop_front()))
    }

    /// Converts the scanner into a stream of pages, which keeps a pending request in flight between polls.
    pub fn into_pages(self) -> impl Stream<Item = Result<Vec<KvPair>>> {
        stream::try_unfold(self, |mut scanner| async move {
            Ok(scanner.next_page().await?.map(|page| (page, scanner)))
        })
    }

    /// Reads all remaining pairs.
    ///
    /// # Errors
    ///
    /// Fails if reading a page fails.
    pub async fn collect(mut self) -> Result<Vec<KvPair>> {
        let mut pairs = Vec::new();
        while let Some(page) = self.next_page().await? {
            if pairs.is_empty() {
                pairs = page;
            } else {
                pairs.extend(page);
            }
        }
        Ok(pairs)
    }

    /// Merges the buffered writes up to the last stored pair (all of them at the end) into a page. A delete
    /// hides the stored pair.
    fn merge(&mut self, stored: Vec<KvPair>) -> Vec<KvPair> {
        let reverse = self.reverse;
        let order = |a: &Bytes, b: &Bytes| if reverse { b.cmp(a) } else { a.cmp(b) };
        let at_end = self.ranges.is_empty();
        let last = if at_end { None } else { stored.last().map(|p| p.key.clone()) };
        if !at_end && last.is_none() {
            return stored;
        }
        let mut out = Vec::with_capacity(stored.len() + 1);
        let mut stored = stored.into_iter().peekable();
        loop {
            let buffered_key = self.buffered.front().map(|(k, _)| k);
            let in_page = |k: &&Bytes| last.as_ref().is_none_or(|l| order(k, l) != Ordering::Greater);
            match (buffered_key.filter(in_page), stored.peek()) {
                (None, None) => return out,
                (None, Some(_)) => out.extend(stored.next()),
                (Some(key), pair) => {
                    let ordering = pair.map_or(Ordering::Less, |p| order(key, &p.key));
                    if ordering == Ordering::Greater {
                        out.extend(stored.next());
                        continue;
                    }
                    if ordering == Ordering::Equal {
                        stored.next();
                    }
                    if let Some((key, Some(value))) = self.buffered.pop_front() {
                        out.push(KvPair { key, value: if self.key_only { Bytes::new() } else { value } });
                    }
                }
            }
        }
    }

    /// Fetches the next page of stored pairs, which may be empty.
    async fn fetch_page(&mut self) -> Result<Vec<KvPair>> {
        let size = self.page_size;
        self.page_size = (size * if size < FIRST_PAGE_SIZE { 4 } else { 2 }).min(PAGE_SIZE_MAX);
        self.fetch(self.limit_left.saturating_add(self.buffered.len()).min(size), size, self.key_only).await
    }

    /// Fetches at most `limit` pairs of at most `ranges_max` ranges from one store, and advances `ranges`.
    /// The result may be empty.
    fn fetch(
        &mut self,
        limit: usize,
        ranges_max: usize,
        key_only: bool,
    ) -> BoxFuture<'_, Result<Vec<KvPair>>> {
        boxed(|| async move {
            self.rows.clear();
            let Some(first) = self.ranges.front().cloned() else { return Ok(Vec::new()) };
            if let Some(private) = self.snapshot.core().private_keys_for(&first.start) {
                let (pairs, last) = private.page(&first, self.reverse, limit)?;
                match last {
                    Some(last) => self.move_past(&last),
                    None => self.move_past_ranges(1, first),
                }
                let pair = |(key, value): (Bytes, Bytes)| KvPair {
                    key,
                    value: if key_only { Bytes::new() } else { value },
                };
                return Ok(pairs.into_iter().map(pair).collect());
            }
            let limit =
                if key_only { limit } else { limit.min(self.snapshot.core().page_limit(&first.start)) };
            let mut backoff = Backoff::new(Backoff::READ_MS);
            loop {
                let cluster = &self.snapshot.core().cluster;
                let region = if self.reverse {
                    let end =
                        if first.end.is_empty() { Vec::new() } else { codec::encoded_bytes(&first.end) };
                    cluster.locate_before(&end, &mut backoff).await?
                } else {
                    cluster.locate(&codec::encoded_bytes(&first.start), &mut backoff).await?
                };
                let within = region.clip(&first)?;
                let more = self.more_ranges(&region, ranges_max)?;
                let count = 1 + more.len();
                let last_range = more.last().unwrap_or(&within).clone();
                let request = self.request(within, more, limit, key_only);
                let snapshot = &self.snapshot;
                let sent = snapshot.send_read(&region, request, &mut backoff).await?;
                let SendOutcome::Response(mut response) = sent else { continue };
                snapshot.core().check_safe_point(snapshot.ts()).await?;
                if let Some(error) = response.error {
                    self.snapshot
                        .on_locks(vec![extract_lock(*error, self.snapshot.ts())?], &mut backoff)
                        .await?;
                    continue;
                }
                if !key_only {
                    let sizes = response.pairs.iter().map(|pair| pair.key.len() + pair.value.len());
                    let kept = snapshot.core().record_page(&first.start, response.pairs.len(), sizes);
                    response.cut_short |= kept < response.pairs.len();
                    response.pairs.truncate(kept);
                }
                let region_done = response.pairs.len() < limit && !response.cut_short;
                let (pairs, locks) = split_locked(response.pairs, self.snapshot.ts())?;
                let region_done = region_done && locks.is_empty();
                if !locks.is_empty() {
                    self.snapshot.on_locks(locks, &mut backoff).await?;
                    if pairs.is_empty() {
                        continue;
                    }
                }
                // For cancel safety, there is no await between advancing the range and returning the pairs.
                if region_done {
                    self.move_past_ranges(count, last_range);
                } else if let Some(last) = pairs.last() {
                    self.move_past(&last.key);
                }
                self.rows = response.rows;
                self.rows.truncate(pairs.len());
                return Ok(pairs);
            }
        })
    }

    /// Returns the parts of the ranges after the first that can be read from `region` in the same request.
    fn more_ranges(&self, region: &Region, ranges_max: usize) -> Result<Vec<KeyRange>> {
        let core = self.snapshot.core();
        if self.ranges.len() < 2 || self.changed_since.is_some() || core.is_on_tikv() {
            return Ok(Vec::new());
        }
        let (start, end) = region.txn_bounds()?;
        let parts = self.ranges.iter().take(ranges_max).skip(1).map(|range| range.intersection(&start, &end));
        Ok(parts
            .take_while(|part| !part.is_empty() && core.private_keys_for(&part.start).is_none())
            .collect())
    }

    fn request(&self, first: KeyRange, more: Vec<KeyRange>, limit: usize, key_only: bool) -> ScanRequest {
        let (start_key, end_key) =
            if self.reverse { (first.end, first.start) } else { (first.start, first.end) };
        let to_proto = |range: KeyRange| kvrpcpb::KeyRange { start_key: range.start, end_key: range.end };
        ScanRequest {
            start_key,
            end_key,
            more_ranges: more.into_iter().map(to_proto).collect(),
            // Merging buffered writes would separate the entries from their rows.
            row_lookup: self.row_lookup.as_ref().filter(|_| !key_only && self.buffered.is_empty()).cloned(),
            limit: limit as u32,
            version: self.snapshot.ts().0,
            key_only,
            reverse: self.reverse,
            max_bytes: RESPONSE_BYTES_MAX,
            changed_since: self.changed_since.map_or(0, |ts| ts.0),
            ..Default::default()
        }
    }

    /// Removes everything up to and including `last` from the ranges.
    fn move_past(&mut self, last: &Bytes) {
        while self.ranges.pop_front_if(|range| !range.contains(last)).is_some() {}
        let Some(range) = self.ranges.front_mut() else { return };
        if self.reverse {
            range.end = last.clone();
        } else {
            range.start = [&last[..], &[0]].concat().into();
        }
        if range.is_empty() || (self.reverse && range.end.is_empty()) {
            self.ranges.pop_front();
        }
    }

    /// Removes the first `count` ranges, of the last of which only the part `read` has been read.
    fn move_past_ranges(&mut self, count: usize, read: KeyRange) {
        self.ranges.drain(..count - 1);
        match self.ranges.front_mut() {
            Some(range) if *range != read && self.reverse => range.end = read.start,
            Some(range) if *range != read => range.start = read.end,
            _ => drop(self.ranges.pop_front()),
        }
    }
}

/// Splits a response into the pairs before the first locked key and all locks found.
fn split_locked(
    scanned: Vec<kvrpcpb::KvPair>,
    ts: Timestamp,
) -> Result<(Vec<KvPair>, Vec<kvrpcpb::LockInfo>)> {
    let mut pairs = Vec::with_capacity(scanned.len());
    let mut locks = Vec::new();
    for pair in scanned {
        match pair.error {
            Some(error) => locks.push(extract_lock(*error, ts)?),
            None if locks.is_empty() => pairs.push(KvPair { key: pair.key, value: pair.value }),
            None => {}
        }
    }
    Ok((pairs, locks))
}
