//! Range scanner: reads pages region by region and merges them with the transaction's buffered writes.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;
use futures::{Stream, stream};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::ScanRequest;
use rutile_proto::{codec, kvrpcpb};

use crate::backoff::Backoff;
use crate::error::Result;
use crate::sender::SendOutcome;
use crate::txn::snapshot::extract_lock;
use crate::txn::{KeyRange, KvPair, RESPONSE_BYTES_MAX, ScanOptions, Snapshot, Transaction};

/// Number of pairs in the first page, unless the limit is smaller. Later pages grow.
const FIRST_PAGE_SIZE: usize = 128;
/// Maximum number of pairs per page.
const PAGE_SIZE_MAX: usize = 4096;

/// A buffered write, where `None` is a delete.
type BufferedWrite = (Bytes, Option<Bytes>);

/// The buffered writes that a scan has yet to read.
pub(super) struct OwnWrites {
    pub txn: Transaction,
    /// The savepoint as of which the scan sees the writes.
    pub savepoint: usize,
    /// Whether the transaction's snapshot overlay applies.
    pub has_overlay: bool,
    pub rest: KeyRange,
}

/// Reads a range page by page in key order (descending if reversed), merged with the transaction's buffered
/// writes if it has any. Cancel-safe: the page of a dropped `next_page` is read again.
pub struct TxnScanner {
    snapshot: Snapshot,
    /// The part of the range not yet read from the stores, up to where `own_writes` begin.
    range: KeyRange,
    at_end: bool,
    reverse: bool,
    key_only: bool,
    changed_since: Option<Timestamp>,
    track_changes: bool,
    limit_left: usize,
    page_size: usize,
    buffered: VecDeque<BufferedWrite>,
    own_writes: Option<OwnWrites>,
}

impl TxnScanner {
    pub(crate) fn new(snapshot: Snapshot, range: KeyRange, options: ScanOptions) -> Self {
        TxnScanner {
            at_end: range.is_empty(),
            snapshot,
            range,
            reverse: options.reverse,
            key_only: options.key_only,
            changed_since: options.changed_since,
            track_changes: options.track_changes,
            limit_left: options.limit.unwrap_or(usize::MAX),
            page_size: FIRST_PAGE_SIZE,
            buffered: VecDeque::new(),
            own_writes: None,
        }
    }

    /// Merges a transaction's writes into the scan. They are read page by page, so a scan that stops early costs the
    /// same in a transaction of any size.
    pub(super) fn merging(mut self, own_writes: OwnWrites) -> Self {
        self.read_own_writes(own_writes);
        self
    }

    /// Takes the next page of buffered writes, and continues the scan with the part of the range that it covers.
    fn read_own_writes(&mut self, own: OwnWrites) {
        let (mut part, mut rest) = (own.rest.clone(), None);
        let mut writes = own.txn.with_buffer(|buffer| {
            let (mut writes, last) = buffer.page(&part, self.reverse, self.page_size, own.savepoint);
            if self.reverse {
                writes.reverse();
            }
            if let Some(KeyRange { start: last, end: next }) = last.map(|last| KeyRange::point(&last)) {
                rest = Some(if self.reverse {
                    KeyRange::new(std::mem::replace(&mut part.start, last.clone()), last)
                } else {
                    KeyRange::new(next.clone(), std::mem::replace(&mut part.end, next))
                });
            }
            if own.has_overlay { buffer.overlay.apply(&part, writes) } else { writes }
        });
        if self.reverse {
            writes.reverse();
        }
        (self.at_end, self.buffered) = (part.is_empty(), writes.into());
        self.range = part;
        self.own_writes = rest.filter(|rest| !rest.is_empty()).map(|rest| OwnWrites { rest, ..own });
    }

    /// Returns the next non-empty page, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn next_page(&mut self) -> Result<Option<Vec<KvPair>>> {
        while self.limit_left > 0 {
            if self.at_end && self.buffered.is_empty() {
                let Some(own_writes) = self.own_writes.take() else { return Ok(None) };
                own_writes.txn.with_state(|state| state.check_running())?;
                self.read_own_writes(own_writes);
            }
            let stored = if self.at_end { Vec::new() } else { self.fetch().await? };
            let mut merged = if self.buffered.is_empty() { stored } else { self.merge(stored) };
            merged.truncate(self.limit_left);
            if !merged.is_empty() {
                self.limit_left -= merged.len();
                return Ok(Some(merged));
            }
        }
        Ok(None)
    }

    /// Returns up to `size` stored pairs from the first region, and the part of the range that is left.
    pub(crate) async fn first_page(mut self, size: usize) -> Result<(Vec<KvPair>, Option<KeyRange>)> {
        self.page_size = size;
        let pairs = self.fetch().await?;
        Ok((pairs, (!self.at_end).then_some(self.range)))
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
        let last = if self.at_end { None } else { stored.last().map(|p| p.key.clone()) };
        if !self.at_end && last.is_none() {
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

    /// Fetches the next pairs from the store and advances `range`. The result may be empty.
    async fn fetch(&mut self) -> Result<Vec<KvPair>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let limit = self.limit_left.saturating_add(self.buffered.len()).min(self.page_size);
        self.page_size = (self.page_size * 2).min(PAGE_SIZE_MAX);
        if let Some(private) = self.snapshot.core().private_keys_for(&self.range.start) {
            let pairs = private.page(&self.range, self.reverse, limit, self.key_only);
            match pairs.last() {
                Some(last) if pairs.len() == limit => self.move_past(&last.key.clone()),
                _ => self.at_end = true,
            }
            return Ok(pairs);
        }
        loop {
            let cluster = self.snapshot.core().cluster.clone();
            let region = if self.reverse {
                let end = if self.range.end.is_empty() {
                    Vec::new()
                } else {
                    codec::encoded_bytes(&self.range.end)
                };
                cluster.locate_before(&end, &mut backoff).await?
            } else {
                cluster.locate(&codec::encoded_bytes(&self.range.start), &mut backoff).await?
            };
            let within = self.range.clamp_to(&region)?;
            let request = self.request(&within, limit);
            let (from, snapshot) = (self.snapshot.replica_mode(), &self.snapshot);
            let sent =
                cluster.read(&region, request, from, |c| snapshot.fill_context(c), &mut backoff).await?;
            let SendOutcome::Response(response) = sent else { continue };
            if let Some(error) = response.error {
                self.snapshot.on_locks(vec![extract_lock(error, self.snapshot.ts())?], &mut backoff).await?;
                continue;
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
                self.move_past_range(within);
            } else if let Some(last) = pairs.last() {
                self.move_past(&last.key);
            }
            return Ok(pairs);
        }
    }

    fn request(&self, range: &KeyRange, limit: usize) -> ScanRequest {
        let KeyRange { start, end } = range.clone();
        let (start_key, end_key) = if self.reverse { (end, start) } else { (start, end) };
        ScanRequest {
            start_key,
            end_key,
            limit: limit as u32,
            version: self.snapshot.ts().0,
            key_only: self.key_only,
            reverse: self.reverse,
            max_bytes: RESPONSE_BYTES_MAX,
            changed_since: self.changed_since.map_or(0, |ts| ts.0),
            follows_changes: self.track_changes,
            ..Default::default()
        }
    }

    fn move_past(&mut self, last: &Bytes) {
        if self.reverse {
            self.range.end = last.clone();
        } else {
            let mut next = Vec::with_capacity(last.len() + 1);
            next.extend_from_slice(last);
            next.push(0);
            self.range.start = next.into();
        }
        self.at_end = self.range.is_empty() || (self.reverse && self.range.end.is_empty());
    }

    /// Removes `read`, which is its first part in scan order, from the range.
    fn move_past_range(&mut self, read: KeyRange) {
        if read == self.range {
            self.at_end = true;
        } else if self.reverse {
            self.range.end = read.start;
        } else {
            self.range.start = read.end;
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
