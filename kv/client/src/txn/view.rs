//! The read view of a statement: a snapshot, optionally overlaid with a transaction's buffered writes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::read_from::ReadFrom;
use crate::txn::context::TxnContext;
use crate::txn::membuffer::MemBuffer;
use crate::txn::{CoprRequest, CoprStream, ExpectedReads, ScanOptions, Snapshot, TxnScanner};

/// The read view of one statement, created from a [`Snapshot`] or by
/// [`Transaction::view`](crate::Transaction::view). Cheap to clone.
#[derive(Clone)]
pub struct ReadView {
    snapshot: Snapshot,
    txn: Option<Arc<TxnContext>>,
    /// Whether the current statement's own writes are hidden.
    before_statement: bool,
    /// Whether this is the transaction's snapshot, to which its overlay applies.
    has_overlay: bool,
}

impl From<Snapshot> for ReadView {
    fn from(snapshot: Snapshot) -> Self {
        ReadView { snapshot, txn: None, before_statement: false, has_overlay: false }
    }
}

impl ReadView {
    /// Creates a view at `ts` that includes the buffered writes of `txn`.
    pub(super) fn of_transaction(txn: &Arc<TxnContext>, ts: Timestamp) -> Self {
        let read_indexes = txn.read_indexes_at(ts);
        let snapshot = Snapshot::new(Arc::clone(txn.core()), ts)
            .with_read_indexes(txn.options().read_from, read_indexes);
        let has_overlay = txn.try_read_ts() == Some(ts);
        ReadView { snapshot, txn: Some(Arc::clone(txn)), before_statement: false, has_overlay }
    }

    /// Returns a view that hides the writes made since
    /// [`Transaction::begin_statement`](crate::Transaction::begin_statement).
    #[must_use]
    pub fn before_statement(self) -> Self {
        ReadView { before_statement: true, ..self }
    }

    /// Returns the timestamp of the underlying snapshot.
    #[must_use]
    pub fn ts(&self) -> Timestamp {
        self.snapshot.ts()
    }

    /// Returns a view that reads from the given replicas.
    #[must_use]
    pub fn read_from(self, from: ReadFrom) -> Self {
        ReadView { snapshot: self.snapshot.read_from(from), ..self }
    }

    /// Announces reads in `ranges`, so that the read indexes of their regions are requested now and in
    /// parallel. It does not wait, and has no effect if only leaders serve the view.
    pub fn expect_reads(&self, ranges: &[KeyRange], reads: ExpectedReads) {
        self.snapshot.expect_reads(ranges, reads);
    }

    /// Like [`Snapshot::try_get`], but buffered writes take precedence.
    #[must_use]
    pub fn try_get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.checked_write(key).ok()?.or_else(|| self.snapshot.try_get(key))
    }

    /// Returns the value of `key`. A buffered write takes precedence.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.checked_write(key)? {
            Some(value) => Ok(value),
            None => self.snapshot.get(key).await,
        }
    }

    /// Returns the values of the `keys` that exist. Buffered writes take precedence.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<HashMap<Bytes, Bytes>> {
        let (mut values, unread) = self.batch_get_page(keys).await?;
        values.extend(self.snapshot.batch_get(unread).await?);
        Ok(values)
    }

    /// Like [`ReadView::batch_get`], for entries of a unique index. The result also has the entries' rows, as
    /// far as the stores could send them along. The caller must read any other row.
    ///
    /// # Errors
    ///
    /// Fails as [`ReadView::batch_get`] does.
    pub fn batch_get_with_rows(&self, entries: Vec<Bytes>) -> BoxFuture<'_, Result<HashMap<Bytes, Bytes>>> {
        Box::pin(async move {
            let following = ReadView { snapshot: self.snapshot.clone().following_entries(), ..self.clone() };
            let (mut values, unread) = following.batch_get_page(entries).await?;
            if let Some(txn) = &self.txn {
                // The stores know nothing of the transaction's own rows.
                values.retain(|key, value| {
                    self.buffered_write(key).is_none_or(|own| own.as_ref() == Some(&*value))
                });
                txn.check_spill()?;
            }
            values.extend(self.snapshot.batch_get(unread).await?);
            Ok(values)
        })
    }

    /// Like [`Snapshot::batch_get_page`], but buffered writes take precedence.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn batch_get_page(&self, mut keys: Vec<Bytes>) -> Result<(HashMap<Bytes, Bytes>, Vec<Bytes>)> {
        let mut buffered = Vec::new();
        if let Some(txn) = self.txn.as_ref().filter(|txn| txn.has_writes()) {
            keys.retain(|key| match txn.with_buffer(|buffer| self.in_buffer(buffer, key)) {
                Some(value) => {
                    buffered.extend(value.map(|v| (key.clone(), v)));
                    false
                }
                None => true,
            });
            txn.check_spill()?;
        }
        let (mut values, unread) = self.snapshot.batch_get_page(keys).await?;
        values.extend(buffered);
        Ok((values, unread))
    }

    /// Returns a scanner over a range, merged with the writes buffered **at this moment**. Writes made during
    /// the scan are not visible. The scan fails if the transaction ends before it has read its writes.
    #[must_use]
    pub fn scan(&self, range: KeyRange, options: ScanOptions) -> TxnScanner {
        self.scan_ranges([range].into(), options)
    }

    /// Like [`ReadView::scan`], for disjoint ranges in ascending order. One request reads many ranges.
    #[must_use]
    pub fn scan_ranges(&self, ranges: VecDeque<KeyRange>, options: ScanOptions) -> TxnScanner {
        let scanner = TxnScanner::new(self.snapshot.clone(), ranges, options);
        let Some(txn) = &self.txn else { return scanner };
        let savepoint = txn.with_buffer(|buffer| buffer.read_savepoint(self.before_statement));
        scanner.merging(txn.clone(), savepoint, self.has_overlay)
    }

    /// Returns whether the ranges contain data that the stores do not have: buffered writes or private keys.
    /// In a large transaction, a view that hides the statement's own writes may also count the hidden writes.
    #[must_use]
    pub fn has_local_data(&self, ranges: &[KeyRange]) -> bool {
        if ranges.iter().any(|range| self.snapshot.core().private_keys_for(&range.start).is_some()) {
            return true;
        }
        let writes = |buffer: &MemBuffer| {
            ranges
                .iter()
                .any(|range| buffer.has_writes_in(range, buffer.read_savepoint(self.before_statement)))
        };
        let corrections = |buffer: &MemBuffer| {
            self.has_overlay && ranges.iter().any(|range| buffer.overlay.may_have_entries_in(range))
        };
        self.txn.as_ref().is_some_and(|txn| txn.with_buffer(|buffer| writes(buffer) || corrections(buffer)))
    }

    /// Returns the keys in a range that the transaction has put, or `None` if it has written `keys_max` keys
    /// or more there, or if they cannot be read at once.
    #[must_use]
    pub fn written_keys(&self, range: &KeyRange, keys_max: usize) -> Option<Vec<Bytes>> {
        let Some(txn) = &self.txn else { return Some(Vec::new()) };
        let (writes, more) = txn.with_buffer(|buffer| {
            let page =
                buffer.page(range, false, keys_max.max(1), buffer.read_savepoint(self.before_statement));
            buffer.check().is_ok().then_some(page)
        })?;
        more.is_none().then(|| writes.into_iter().filter_map(|(key, value)| value.map(|_| key)).collect())
    }

    /// Runs a coprocessor plan in the stores over sorted, non-overlapping ranges. Buffered writes are **not**
    /// visible to it.
    #[must_use]
    pub fn coprocess(&self, ranges: Vec<KeyRange>, request: CoprRequest) -> CoprStream {
        CoprStream::new(self.snapshot.clone(), ranges, request)
    }

    /// Returns the transaction's own value of `key` if it has one, where the inner `None` is a delete. See
    /// [`Transaction::check_spill`](crate::Transaction::check_spill).
    #[must_use]
    pub fn buffered_write(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.txn.as_ref().and_then(|txn| txn.with_buffer(|buffer| self.in_buffer(buffer, key)))
    }

    /// Like [`ReadView::buffered_write`], but fails if a spill file could not be read.
    fn checked_write(&self, key: &[u8]) -> Result<Option<Option<Bytes>>> {
        let Some(txn) = &self.txn else { return Ok(None) };
        txn.with_buffer(|buffer| {
            let write = self.in_buffer(buffer, key);
            buffer.check().map(|()| write)
        })
    }

    fn in_buffer(&self, buffer: &MemBuffer, key: &[u8]) -> Option<Option<Bytes>> {
        if self.has_overlay
            && let Some(corrected) = buffer.overlay.get(key)
        {
            return Some(corrected);
        }
        buffer.visible(key, self.before_statement)
    }
}
