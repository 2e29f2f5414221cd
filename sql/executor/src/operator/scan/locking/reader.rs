//! The locking reader: locks and reads a page of keys, filters its rows, and releases the locks it did not
//! need.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::TryStreamExt;
use parking_lot::Mutex;
use rutile_client::{
    AbsentKey, KvPair, LockOptions, LockScanOptions, LockScanner, LockWait, LockedPair, LockedRanges,
    LockedValue, RangeSlot, Transaction,
};
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, batch};
use rutile_operators::store_plan::{StorePlan, StoreStep, can_push_down};
use rutile_planner::context::FastPath;
use rutile_planner::optimizer::access_path::covers;
use rutile_planner::plan::logical::{LimitClause, LockClause, LockWaitPolicy};
use rutile_planner::plan::physical::{
    IndexLookup, IndexReader, KeyRead, PhysicalNode, PhysicalPlan, ScanFallback, TableAccess, TableReader,
};
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index_kind::{entry_keys, handle_of_entry};
use rutile_schema::table::row::{decode_column, row_key, table_of_key};
use rutile_types::Datum;
use rutile_types::row::RowView;
use rutile_types::scan::PREFIX_LEN;

use super::entry_filter::{EntryFilter, filter_with_indexes};
use super::search::{self, Search, Target};
use super::{key_options, lock_wait, phantom_filter, semi_consistent};
use crate::key_set::KeySet;
use crate::operator::scan::key_ranges::SpatialSearch;
use crate::operator::scan::row_batch::{BatchDecoder, entries_spec, rows_spec};
use crate::operator::scan::{fallback, gather, point_get};
use crate::operator::{ExecContext, RowStream, limit};

/// Maximum number of keys in a page.
const PAGE_ROWS_MAX: usize = 1024;
/// Maximum number of ranges in a page.
const PAGE_RANGES_MAX: usize = 32;
/// A page grows by one key for this many that SKIP LOCKED has skipped. It grows slowly, because other
/// transactions skip the surplus keys until their locks are released.
const SKIPPED_ROWS_PER_READ_AHEAD: usize = 8;

/// Reads the rows of one scan node under locks. Each [`LockingReader::read`] must be followed by
/// [`LockingReader::keep`].
pub(crate) struct LockingReader {
    ctx: ExecContext,
    access: TableAccess,
    clause: LockClause,
    filter: Vec<Expr>,
    entry_filter: Option<EntryFilter>,
    /// The projection of a point get, and its schema.
    project: Option<(Vec<Expr>, SchemaRef)>,
    decoder: BatchDecoder,
    /// The covering index, if rows are decoded from its entries.
    covering: Option<Arc<IndexInfo>>,
    desc: bool,
    retention: Retention,
    searches: VecDeque<Search>,
    /// Whether a page may consist of several ranges. It is cleared once such a page has had to release
    /// anything.
    combines_ranges: bool,
    /// The number of rows that may still be returned, or `usize::MAX`.
    remaining: usize,
    /// The keys of the rows examined so far, if a row can be found more than once.
    seen: Option<KeySet>,
    counts: Counts,
    /// The last page, until [`LockingReader::keep`] is called.
    page: Page,
    /// The committed version of the row that a semi-consistent read of a join's first table waits for next.
    unlocked_row: Option<RecordBatch>,
    /// The number of examined rows at which the rest of the scan is next offered to the coprocessor.
    push_down_at: usize,
    /// The rest of the scan, once it has been locked as a whole. The mutex only makes the reader `Sync`.
    pushed_down: Option<Mutex<RowStream>>,
    /// The key of this node in the EXPLAIN ANALYZE profile.
    node: usize,
    /// The other keys that the reader may choose, with the schema of its rows, until it has chosen.
    fallback: Option<(Arc<ScanFallback>, rutile_planner::plan::SchemaRef)>,
    /// The first page, if the choice has locked it.
    first_page: Option<Page>,
}

/// Rows that a reader has locked.
pub(crate) enum LockedRows {
    /// The columns of the scan node.
    Batch(RecordBatch),
    /// The stored pairs of table rows.
    Stored(Vec<KvPair>),
}

impl LockedRows {
    /// Returns the first `len` rows.
    pub(crate) fn first(&self, len: usize) -> LockedRows {
        match self {
            LockedRows::Batch(batch) => LockedRows::Batch(batch.slice(0, len)),
            LockedRows::Stored(pairs) => LockedRows::Stored(pairs[..len].to_vec()),
        }
    }

    fn len(&self) -> usize {
        match self {
            LockedRows::Batch(batch) => batch.num_rows(),
            LockedRows::Stored(pairs) => pairs.len(),
        }
    }
}

/// The locks that a reader retains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    /// Every record and gap that was examined.
    RecordsAndGaps,
    /// The records that passed the filter.
    Matches,
}

/// The numbers of keys that a reader has examined, by outcome.
#[derive(Default)]
struct Counts {
    returned: usize,
    rejected: usize,
    skipped: usize,
}

/// Consecutive keys of one index that were locked together.
#[derive(Default)]
struct Page {
    index: Option<Arc<IndexInfo>>,
    /// Whether the keys come from the scanner of the first search, rather than from searches that it has
    /// removed.
    is_scanned: bool,
    /// The locks of a page that consists of several whole ranges.
    ranges: Option<Box<LockedRanges>>,
    entries: Vec<Entry>,
    /// Positions of the entries whose rows are returned.
    matches: Vec<usize>,
    /// Whether the last entry has yet to be waited for, which a search for its key does next.
    awaits_last: bool,
}

impl Page {
    /// Removes the pairs from the entries, and returns them with their positions.
    fn take_pairs(&mut self) -> (Vec<usize>, Vec<KvPair>) {
        let entries = self.entries.iter_mut().enumerate();
        entries.filter_map(|(position, entry)| Some((position, entry.pair.take()?))).unzip()
    }
}

/// A key of a [`Page`].
struct Entry {
    key: Bytes,
    /// The pair to decode; `None` if the key yields no row.
    pair: Option<KvPair>,
    /// Whether another transaction has locked the key or its row.
    skipped: bool,
    /// Whether the page took a new key lock on `key`.
    acquired: bool,
    /// The gap lock that a search for this key alone has taken.
    gap: Option<RangeSlot>,
    /// The row key that the entry refers to, if known, and whether the page took a new lock on it.
    row: Option<(Bytes, bool)>,
}

impl Entry {
    /// Returns the entry of a pair in a locked range.
    fn scanned(pair: LockedPair, has_row: bool) -> Entry {
        let row = has_row.then(|| KvPair { key: pair.key.clone(), value: pair.value });
        Entry { key: pair.key, pair: row, skipped: pair.skipped, acquired: false, gap: None, row: None }
    }

    /// Returns the key locks that the page took for this entry.
    fn new_locks(&self) -> impl Iterator<Item = Bytes> + use<> {
        let row = self.row.as_ref().filter(|(_, acquired)| *acquired).map(|(key, _)| key.clone());
        self.acquired.then(|| self.key.clone()).into_iter().chain(row)
    }
}

impl LockingReader {
    /// Returns the reader of a locking scan node, or one for each partition if their rows must be merged in
    /// key order. Returns `None` for any other node.
    ///
    /// # Errors
    ///
    /// Fails if the scan's keys or limit cannot be evaluated.
    pub(crate) fn for_plan(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Option<Vec<LockingReader>>> {
        let Some(access) = plan.access() else { return Ok(None) };
        let Some(clause) = ctx.statement.txn.effective_lock(access.lock) else { return Ok(None) };
        let ranges = |index, conditions, desc| search::for_conditions(access, index, conditions, desc, ctx);
        let (searches, keep_order) = match &plan.node {
            PhysicalNode::PointGet(get) if point_get::is_direct(get, ctx) => return Ok(None),
            PhysicalNode::PointGet(get) => {
                (search::for_keys(access, std::slice::from_ref(&get.key), ctx)?, false)
            }
            PhysicalNode::BatchPointGet(get) => (search::for_keys(access, &get.keys, ctx)?, false),
            PhysicalNode::TableReader(scan) => (ranges(None, &scan.conditions, scan.desc)?, scan.keep_order),
            PhysicalNode::IndexReader(scan) => {
                (ranges(Some(&scan.index), &scan.conditions, scan.desc)?, scan.keep_order)
            }
            PhysicalNode::IndexLookup(scan) => {
                let mut searches = ranges(Some(&scan.index), &scan.conditions, scan.desc)?;
                for read in &scan.merged_reads {
                    searches.extend(ranges(read.index.as_ref(), &read.conditions, scan.desc)?);
                }
                (searches, scan.keep_order)
            }
            _ => return Ok(None),
        };
        if !keep_order || access.partitions.is_none() {
            return Ok(Some(vec![LockingReader::new(plan, access, clause, searches, ctx)?]));
        }
        let mut partitions: Vec<VecDeque<Search>> = Vec::new();
        for search in searches {
            match partitions.last_mut() {
                Some(last) if table_of_key(last[0].start()) == table_of_key(search.start()) => {
                    last.push_back(search);
                }
                _ => partitions.push(VecDeque::from([search])),
            }
        }
        let is_merged = partitions.len() > 1;
        let reader = |searches| {
            let mut reader = LockingReader::new(plan, access, clause, searches, ctx)?;
            if is_merged {
                // The merge needs the keys, which the coprocessor does not return.
                reader.push_down_at = usize::MAX;
                reader.fallback = None;
                // Another partition may have to wait.
                reader.combines_ranges = false;
            }
            Ok(reader)
        };
        partitions.into_iter().map(reader).collect::<Result<_>>().map(Some)
    }

    fn new(
        plan: &PhysicalPlan,
        access: &TableAccess,
        clause: LockClause,
        searches: VecDeque<Search>,
        ctx: &ExecContext,
    ) -> Result<LockingReader> {
        let mut schema = plan.schema.arrow();
        let mut project = None;
        let mut covering = None;
        let mut repeats_rows = false;
        let retention =
            if ctx.statement.txn.locks_gaps() { Retention::RecordsAndGaps } else { Retention::Matches };
        let (filter, desc, limit): (&[Expr], bool, Option<&LimitClause>) = match &plan.node {
            PhysicalNode::PointGet(get) => {
                project = get.project.clone().map(|exprs| (exprs, Arc::clone(&schema)));
                schema = get.columns.arrow();
                (&get.filter, false, None)
            }
            PhysicalNode::BatchPointGet(get) => (&get.filter, false, None),
            PhysicalNode::TableReader(scan) => (&scan.filter, scan.desc, scan.limit.as_ref()),
            PhysicalNode::IndexReader(scan) => {
                covering = Some(Arc::clone(&scan.index));
                (&scan.filter, scan.desc, scan.limit.as_ref())
            }
            PhysicalNode::IndexLookup(scan) => {
                repeats_rows = !scan.index.is_ordered() || !scan.merged_reads.is_empty();
                (&scan.filter, scan.desc, scan.limit.as_ref())
            }
            _ => return Err(Error::internal("a locking read has no scan node")),
        };
        // MySQL does not push conditions down to the index of a table that is being changed.
        let (entry_filter, filter) = match &plan.node {
            PhysicalNode::IndexLookup(scan) if !scan.index.kind.is_btree() => {
                let search = SpatialSearch::new(access, &scan.index, &scan.conditions, &ctx.eval)?;
                (search.map(EntryFilter::Spatial), filter.to_vec())
            }
            PhysicalNode::IndexLookup(scan) if !repeats_rows && (clause.source || !ctx.properties.writes) => {
                EntryFilter::split(scan, &schema, &ctx.eval)?
            }
            _ => (None, filter.to_vec()),
        };
        let decoder = match &covering {
            Some(index) => BatchDecoder::for_index_entries(access, index, schema, &ctx.eval),
            None => BatchDecoder::for_rows(access, schema, &ctx.eval, searches.len().min(64))?
                .found_through(&access.table, searches.front().and_then(|search| search.index.as_deref())),
        };
        let bounds = limit.map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
        let fallback = match &plan.node {
            PhysicalNode::TableReader(TableReader { conditions, .. })
            | PhysicalNode::IndexReader(IndexReader { conditions, .. })
            | PhysicalNode::IndexLookup(IndexLookup { conditions, .. }) => conditions.fallback.as_ref(),
            _ => None,
        };
        // One request for all ranges shows whether they are as short as estimated.
        let checks_estimate =
            fallback.is_some() && ctx.may_switch && bounds.is_none() && ctx.demand.is_none();
        let combines_ranges = (ctx.combines_ranges || checks_estimate)
            && retention == Retention::RecordsAndGaps
            && !desc
            && clause.wait == LockWaitPolicy::Default
            && ctx.statement.allows(FastPath::SpeculativeLocks);
        let may_choose = || {
            ctx.may_switch
                && clause.wait != LockWaitPolicy::SkipLocked
                && ctx.statement.txn.is_pessimistic()
                && !ctx.statement.client.is_on_tikv()
        };
        Ok(LockingReader {
            fallback: fallback
                .filter(|_| may_choose())
                .map(|other| (Arc::clone(other), Arc::clone(&plan.schema))),
            first_page: None,
            ctx: ctx.clone(),
            access: access.clone(),
            clause,
            filter,
            entry_filter,
            project,
            decoder,
            covering,
            desc,
            retention,
            searches,
            combines_ranges,
            remaining: bounds.map_or(usize::MAX, limit::Bounds::fetch),
            seen: repeats_rows.then(KeySet::default),
            counts: Counts::default(),
            page: Page::default(),
            unlocked_row: None,
            push_down_at: PAGE_ROWS_MAX,
            pushed_down: None,
            node: plan.id,
        })
    }

    /// Makes the reader return at most `rows` rows.
    pub(crate) fn limit_to(&mut self, rows: usize) {
        self.remaining = self.remaining.min(rows);
    }

    /// Returns the number of rows that the reader may still return, or `usize::MAX`.
    pub(super) fn remaining(&self) -> usize {
        self.remaining
    }

    /// Returns the table and the columns that are read.
    pub(crate) fn access(&self) -> &TableAccess {
        &self.access
    }

    /// Returns whether the keys are read in descending order.
    pub(super) fn is_descending(&self) -> bool {
        self.desc
    }

    /// Returns the scanned keys of the rows that the last [`LockingReader::read`] returned.
    pub(super) fn matching_keys(&self) -> Vec<Bytes> {
        self.page.matches.iter().map(|position| self.page.entries[*position].key.clone()).collect()
    }

    /// Returns whether the last page may hold locks beyond its first row that can be released.
    pub(crate) fn is_ahead(&self) -> bool {
        self.page.is_scanned || self.page.ranges.is_some() || self.page.entries.len() > 1
    }

    /// Locks and returns the next rows that pass the filter: at least one and at most `rows_max`. Returns
    /// `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if a lock cannot be acquired, the filter fails or the statement is cancelled.
    pub(crate) async fn read(&mut self, rows_max: usize) -> Result<Option<RecordBatch>> {
        Ok(self.read_rows(rows_max, false).await?.map(|rows| match rows {
            LockedRows::Batch(batch) => batch,
            LockedRows::Stored(_) => unreachable!("stored rows are returned only on request"),
        }))
    }

    /// Like [`LockingReader::read`]. With `prefers_stored`, it returns the rows in their stored form if it has
    /// that, and builds no batch unless the filter needs one.
    ///
    /// # Errors
    ///
    /// Fails as [`LockingReader::read`] does.
    pub(crate) async fn read_rows(
        &mut self,
        rows_max: usize,
        prefers_stored: bool,
    ) -> Result<Option<LockedRows>> {
        if let Some((fallback, schema)) = self.fallback.take().filter(|_| self.remaining > 0) {
            Box::pin(self.choose_key(&fallback, schema, rows_max)).await?;
        }
        let returns_stored = prefers_stored
            && self.covering.is_none()
            && self.project.is_none()
            && self.ctx.semi_consistent_join.is_none()
            && !self.decoder.keys_only();
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            if let Some(rows) = &mut self.pushed_down {
                match rows.get_mut().try_next().await? {
                    Some(batch) if batch.num_rows() == 0 => continue,
                    batch => return Ok(batch.map(LockedRows::Batch)),
                }
            }
            if self.searches.is_empty() && self.first_page.is_none() {
                break;
            }
            if let Some(row) = self.unlocked_row.take() {
                Box::pin(semi_consistent::lock_joined_rows(&row, &self.ctx)).await?;
            }
            let txn = self.transaction().await?;
            let demanded = self.ctx.demand.as_ref().map(|demand| demand.batch_rows(self.counts.returned));
            let needed = self.remaining.min(rows_max).min(demanded.unwrap_or(usize::MAX));
            self.lock_entries(&txn, needed).await?;
            if self.page.entries.is_empty() {
                continue;
            }
            self.lock_rows(&txn).await?;
            let mut rows = self.filter_page(returns_stored)?;
            if self.cut_page(&txn, needed).await?
                && self.ctx.semi_consistent_join.is_some()
                && let LockedRows::Batch(batch) = &rows
            {
                self.unlocked_row = Some(batch.slice(self.page.matches.len(), 1));
            }
            if self.page.matches.is_empty() {
                self.keep().await?;
                continue;
            }
            if rows.len() > self.page.matches.len() {
                rows = rows.first(self.page.matches.len());
            }
            if let (Some((exprs, schema)), LockedRows::Batch(batch)) = (&self.project, &mut rows) {
                *batch = batch::project(batch, exprs, schema, &self.ctx.eval)?;
            }
            return Ok(Some(rows));
        }
        Ok(None)
    }

    /// Keeps the locks of all rows that the last [`LockingReader::read`] returned.
    ///
    /// # Errors
    ///
    /// Fails if locks cannot be released or spilling fails.
    pub(crate) async fn keep(&mut self) -> Result<()> {
        if self.page.entries.is_empty() {
            return Ok(());
        }
        let page = std::mem::take(&mut self.page);
        let rows = page.matches.len();
        if self.remaining != usize::MAX {
            self.remaining -= rows;
        }
        let skipped = page.entries.iter().filter(|entry| entry.skipped).count();
        self.counts.returned += rows;
        self.counts.skipped += skipped;
        self.counts.rejected += page.entries.len().saturating_sub(rows + skipped);
        if let Some(seen) = &mut self.seen {
            for (key, _) in page.entries.iter().filter_map(|entry| entry.row.as_ref()) {
                seen.insert(key)?;
            }
            Box::pin(seen.spill_if_needed()).await?;
        }
        if self.retention == Retention::Matches {
            Box::pin(self.release_rejected(&page)).await?;
        }
        let Some(last) = page.entries.last() else { return Ok(()) };
        if page.awaits_last {
            self.searches
                .push_front(Search { index: page.index.clone(), target: Target::Key(last.key.clone()) });
        } else if page.is_scanned && self.counts.returned + self.counts.rejected >= self.push_down_at {
            self.push_down_at = self.push_down_at.saturating_mul(2);
            self.pushed_down =
                Box::pin(self.push_down(page.index.as_deref(), &last.key)).await?.map(Mutex::new);
        }
        Ok(())
    }

    /// Releases everything that the last [`LockingReader::read`] locked after its first row, and keeps that
    /// row. The next read continues after it.
    ///
    /// # Errors
    ///
    /// Fails if locks cannot be released.
    pub(crate) async fn keep_first(&mut self) -> Result<()> {
        let Some(first) = self.page.matches.first().copied() else { return Ok(()) };
        let txn = self.transaction().await?;
        self.give_back(&txn, first + 1).await?;
        self.keep().await
    }

    async fn transaction(&self) -> Result<Transaction> {
        Ok(self.ctx.statement.txn.transaction_for_lock(self.access.table.id, self.clause).await?.clone())
    }

    /// Returns whether a scan of this index skips locked rows whose committed version fails the filter.
    fn is_semi_consistent(&self, index: Option<&IndexInfo>) -> bool {
        self.ctx.semi_consistent == Some(self.access.table.id)
            && index.is_none()
            && [LockClause::EXCLUSIVE, LockClause::SHARED].contains(&self.clause)
    }

    /// Decides between the reader's own key and those of `fallback`, before it keeps or waits for a lock. As
    /// InnoDB does after its index dives, it takes the key with the fewest entries in its ranges. The dives are
    /// skipped if the own ranges are as short as estimated and can be locked at once.
    async fn choose_key(
        &mut self,
        fallback: &ScanFallback,
        schema: rutile_planner::plan::SchemaRef,
        rows_max: usize,
    ) -> Result<()> {
        let Some(first) = self.searches.front().filter(|first| matches!(first.target, Target::Range(..)))
        else {
            return Ok(());
        };
        let index = first.index.clone();
        let txn = self.transaction().await?;
        if self.is_semi_consistent(index.as_deref()) {
            return Ok(());
        }
        if fallback.keys_expected < PAGE_ROWS_MAX {
            let keys_max = fallback.keys_max.min(PAGE_ROWS_MAX - 1);
            self.first_page = self.try_lock_all(&txn, index, keys_max, rows_max).await?;
            if self.first_page.is_some() {
                return Ok(());
            }
        }
        // The transaction's snapshot may be old, and must not be taken by a locking read.
        let view = txn.view(self.ctx.statement.client.timestamp().await?).before_statement();
        let mut own: Vec<KeyRange> = self.searches.iter().map(Search::range).collect();
        own.sort_by(|a, b| a.start.cmp(&b.start));
        let Some(read) = fallback::shortest(fallback, own.into(), &view, &self.ctx).await? else {
            return Ok(());
        };
        self.ctx.note_switch(self.node, || fallback::describe(read));
        let searches =
            search::for_conditions(&self.access, read.index.as_ref(), &read.conditions, false, &self.ctx)?;
        let plan = PhysicalPlan::new(reader_by(read, fallback), schema, 1.0);
        let other = LockingReader::new(&plan, &self.access, self.clause, searches, &self.ctx)?;
        *self = LockingReader { remaining: self.remaining, node: self.node, ..other };
        Ok(())
    }

    /// Locks the ranges of all searches as one page, if they have few keys and none has to wait. Otherwise it
    /// leaves nothing locked.
    async fn try_lock_all(
        &mut self,
        txn: &Transaction,
        index: Option<Arc<IndexInfo>>,
        keys_max: usize,
        rows_max: usize,
    ) -> Result<Option<Page>> {
        if self.searches.len() > 1 {
            let are_combined = self.combines_ranges
                && rows_max >= PAGE_ROWS_MAX
                && search::leading_ranges(&self.searches, PAGE_RANGES_MAX).len() == self.searches.len();
            return if are_combined { self.try_lock_ranges(txn, index.as_ref()).await } else { Ok(None) };
        }
        let Some(scanner) = self.start_scan(txn, index.as_deref())? else { return Ok(None) };
        let Some(pairs) = scanner.try_only_page(keys_max).await? else { return Ok(None) };
        let entries = pairs.into_iter().map(|pair| Entry::scanned(pair, true)).collect();
        Ok(Some(Page { index, is_scanned: true, entries, ..Page::default() }))
    }

    /// Locks the next keys of the searches and makes them the current page, which may be empty.
    async fn lock_entries(&mut self, txn: &Transaction, needed: usize) -> Result<()> {
        if let Some(page) = self.first_page.take() {
            self.page = page;
            return Ok(());
        }
        let Some(first) = self.searches.front() else { return Ok(()) };
        let index = first.index.clone();
        let is_scanned = matches!(first.target, Target::Range(..));
        if is_scanned
            && self.combines_ranges
            && needed >= PAGE_ROWS_MAX
            && self.searches.len() > 1
            && let Some(page) = Box::pin(self.try_lock_ranges(txn, index.as_ref())).await?
        {
            self.page = page;
            return Ok(());
        }
        let read_ahead = self.counts.rejected + self.counts.skipped / SKIPPED_ROWS_PER_READ_AHEAD;
        let entries = if is_scanned {
            let rows = needed.saturating_add(read_ahead).min(PAGE_ROWS_MAX);
            Box::pin(self.scan_page(txn, index.as_deref(), rows)).await?
        } else {
            self.lock_single_keys(txn, index.as_deref(), needed.min(PAGE_ROWS_MAX)).await?
        };
        self.page = Page { index, is_scanned, entries, ..Page::default() };
        Ok(())
    }

    /// Locks and reads the ranges of the next searches at once, if there are several, they are short, and
    /// none has to wait. Otherwise it leaves nothing locked.
    async fn try_lock_ranges(
        &mut self,
        txn: &Transaction,
        index: Option<&Arc<IndexInfo>>,
    ) -> Result<Option<Page>> {
        let ranges = search::leading_ranges(&self.searches, PAGE_RANGES_MAX);
        if ranges.len() < 2 {
            return Ok(None);
        }
        self.ctx.statement.txn.check_may_lock_ranges()?;
        let options = self.scan_options(index.map(Arc::as_ref));
        let Some(mut locked) =
            txn.locker().try_lock_scans(&ranges, options, PAGE_ROWS_MAX / ranges.len()).await?
        else {
            self.combines_ranges = false;
            return Ok(None);
        };
        self.searches.drain(..ranges.len());
        let pairs = std::mem::take(&mut locked.pairs).into_iter().flatten();
        let entries = pairs.map(|pair| Entry::scanned(pair, true)).collect();
        Ok(Some(Page { index: index.cloned(), ranges: Some(Box::new(locked)), entries, ..Page::default() }))
    }

    /// Locks the leading keys that are available at once. Returns nothing if the caller should wait for the
    /// first, which it may do at once unless the page `is_ahead` or may release the key again.
    async fn lock_without_waiting(
        &self,
        txn: &Transaction,
        keys: &[Bytes],
        options: LockOptions,
        is_ahead: bool,
    ) -> Result<Vec<LockedValue>> {
        Ok(match options.wait {
            LockWait::SkipLocked => txn.locker().lock_keys(keys.to_vec(), options).await?,
            _ if !is_ahead && self.retention != Retention::Matches => Vec::new(),
            _ => txn.locker().try_lock_keys(keys.to_vec(), options).await?,
        })
    }

    async fn lock_single_keys(
        &mut self,
        txn: &Transaction,
        index: Option<&IndexInfo>,
        rows: usize,
    ) -> Result<Vec<Entry>> {
        let id = index.map(|index| index.id);
        let mut keys = Vec::new();
        for search in self.searches.iter().take(rows) {
            match &search.target {
                Target::Key(key) if search.index.as_ref().map(|index| index.id) == id => {
                    keys.push(key.clone())
                }
                _ => break,
            }
        }
        let absent =
            if self.retention == Retention::RecordsAndGaps { AbsentKey::Gap } else { AbsentKey::Ignore };
        let options = key_options(self.clause, absent, true, &self.ctx);
        let mut locked = self.lock_without_waiting(txn, &keys, options, keys.len() > 1).await?;
        if locked.is_empty() {
            locked = wait_for(txn, &keys[0], options).await?;
        }
        self.searches.drain(..locked.len());
        let entry = |(key, locked): (Bytes, LockedValue)| Entry {
            pair: locked.value.filter(|_| !locked.skipped).map(|value| KvPair { key: key.clone(), value }),
            key,
            skipped: locked.skipped,
            acquired: locked.acquired,
            gap: locked.gap,
            row: None,
        };
        Ok(keys.into_iter().zip(locked).map(entry).collect())
    }

    fn scan_options(&self, index: Option<&IndexInfo>) -> LockScanOptions {
        let semi_consistent = self.is_semi_consistent(index);
        LockScanOptions {
            wait: if semi_consistent { LockWait::SkipLocked } else { lock_wait(self.clause, &self.ctx) },
            shared: !self.clause.exclusive,
            reverse: self.desc,
            key_only: index.is_none() && !semi_consistent && self.decoder.keys_only(),
            before_statement: true,
        }
    }

    /// Returns the scanner of the first search, if that is a range.
    fn start_scan(
        &mut self,
        txn: &Transaction,
        index: Option<&IndexInfo>,
    ) -> Result<Option<&mut LockScanner>> {
        self.ctx.statement.txn.check_may_lock_ranges()?;
        let options = self.scan_options(index);
        let locks_gaps = self.retention == Retention::RecordsAndGaps;
        let Some(Search { target: Target::Range(range, scanner), .. }) = self.searches.front_mut() else {
            return Ok(None);
        };
        let scanner = scanner.get_or_insert_with(|| {
            let scanner = txn.locker().lock_scan(range.clone(), options);
            let scans_rows = index.is_some() == self.covering.is_some();
            Box::new(if !locks_gaps {
                scanner.without_gaps()
            } else if scans_rows && self.ctx.statement.client.is_on_tikv() {
                scanner.with_filter(phantom_filter::build(self.decoder.spec(), &self.filter, &self.ctx.eval))
            } else {
                scanner
            })
        });
        Ok(Some(scanner))
    }

    async fn scan_page(
        &mut self,
        txn: &Transaction,
        index: Option<&IndexInfo>,
        rows: usize,
    ) -> Result<Vec<Entry>> {
        let semi_consistent = self.is_semi_consistent(index);
        let Some(scanner) = self.start_scan(txn, index)? else { return Ok(Vec::new()) };
        let Some(pairs) = scanner.next_page(rows).await? else {
            self.searches.pop_front();
            return Ok(Vec::new());
        };
        let mut entries = Vec::with_capacity(pairs.len());
        for pair in pairs {
            // A skipped row without a value has not been committed yet.
            let has_row = !pair.skipped || (semi_consistent && !pair.value.is_empty());
            entries.push(Entry::scanned(pair, has_row));
        }
        Ok(entries)
    }

    /// Locks and reads the rows of the page's index entries. The page ends before a row that would have to
    /// wait. If the first row of the page is locked, the reader releases the later entries and then waits for
    /// that row.
    async fn lock_rows(&mut self, txn: &Transaction) -> Result<()> {
        let needs_rows = self.page.index.is_some() && (self.covering.is_none() || self.clause.exclusive);
        if !needs_rows && self.seen.is_none() {
            return Ok(());
        }
        self.filter_entries()?;
        let (positions, keys) = self.find_row_keys()?;
        if !needs_rows || keys.is_empty() {
            return Ok(());
        }
        let options = key_options(self.clause, AbsentKey::Ignore, self.covering.is_none(), &self.ctx);
        let mut locked = self.lock_without_waiting(txn, &keys, options, self.is_ahead()).await?;
        if locked.len() < keys.len() {
            self.give_back(txn, positions[locked.len().saturating_sub(1)] + 1).await?;
        }
        if locked.is_empty() && self.page.is_scanned && self.retention == Retention::Matches {
            // Wait with a lock on the entry alone, without the gap before it.
            let entry = &mut self.page.entries[positions[0]];
            entry.pair = None;
            entry.row = None;
            self.page.awaits_last = true;
            return Ok(());
        }
        if locked.is_empty() {
            locked = wait_for(txn, &keys[0], options).await?;
        }
        // A statement that writes returns no rows, and its commit validates the locks.
        let checked_index =
            self.page.index.clone().filter(|index| index.kind.is_btree() && !self.ctx.properties.writes);
        let mut entry_locks = Vec::new();
        let mut stale_entries = Vec::new();
        for ((position, key), locked) in positions.into_iter().zip(keys).zip(locked) {
            let entry = &mut self.page.entries[position];
            entry.row = Some((key.clone(), locked.acquired));
            entry.skipped = locked.skipped;
            if locked.skipped || !locked.exists {
                entry.pair = None;
            } else if self.covering.is_none() {
                if let (Some(index), Some(pair), Some(value)) = (&checked_index, &entry.pair, &locked.value)
                    && is_stale(&self.access.table, index, pair, value, &self.ctx.eval)?
                {
                    stale_entries.push(pair.key.clone());
                }
                entry.pair = locked.value.map(|value| KvPair { key, value });
            }
            if self.ctx.statement.txn.is_first_attempt() && std::mem::take(&mut entry.acquired) {
                entry_locks.push(entry.key.clone());
            }
        }
        for key in stale_entries {
            Box::pin(txn.locker().validate_lock(key)).await?;
        }
        if !entry_locks.is_empty() {
            // The commit checks the rows, which covers their entries.
            txn.locker().unlock_keys(entry_locks).await?;
        }
        Ok(())
    }

    /// Removes the rows of the entries that fail the conditions on the index's columns.
    fn filter_entries(&mut self) -> Result<()> {
        let Some(filter) = &mut self.entry_filter else { return Ok(()) };
        let (positions, pairs) = self.page.take_pairs();
        for index in filter.passing(&pairs, &self.ctx.eval)? {
            self.page.entries[positions[index]].pair = Some(pairs[index].clone());
        }
        Ok(())
    }

    /// Returns the positions and row keys of the entries that refer to a row not examined before, and removes
    /// the rows of the others.
    fn find_row_keys(&mut self) -> Result<(Vec<usize>, Vec<Bytes>)> {
        let mut positions = Vec::new();
        let mut keys = Vec::new();
        let mut in_page = HashSet::new();
        for (position, entry) in self.page.entries.iter_mut().enumerate() {
            let Some(pair) = &entry.pair else { continue };
            let key = match &self.page.index {
                Some(index) => {
                    let handle = handle_of_entry(&self.access.table, index, &pair.key, &pair.value)?;
                    row_key(table_of_key(&pair.key), &handle)
                }
                None => pair.key.clone(),
            };
            if let Some(seen) = &self.seen
                && (seen.contains(&key)? || !in_page.insert(key.clone()))
            {
                entry.pair = None;
                continue;
            }
            // A row that a semi-consistent read skipped may be examined again.
            entry.row = (!entry.skipped).then(|| (key.clone(), false));
            positions.push(position);
            keys.push(key);
        }
        Ok((positions, keys))
    }

    /// Returns the page's rows that pass the filter, and records their positions.
    fn filter_page(&mut self, returns_stored: bool) -> Result<LockedRows> {
        let (positions, pairs) = self.page.take_pairs();
        if returns_stored && self.filter.is_empty() {
            self.decoder.account_for(&pairs)?;
            self.page.matches = positions;
            return Ok(LockedRows::Stored(pairs));
        }
        let (batch, passed) =
            filter_with_indexes(self.decoder.decode(&pairs)?, &self.filter, &self.ctx.eval)?;
        self.page.matches = passed.iter().map(|index| positions[*index]).collect();
        if returns_stored {
            return Ok(LockedRows::Stored(passed.iter().map(|index| pairs[*index].clone()).collect()));
        }
        Ok(LockedRows::Batch(batch))
    }

    /// Ends the page with the last row that is needed, or with a row that must be waited for first. Returns
    /// true if the page ends with a row that must be waited for.
    async fn cut_page(&mut self, txn: &Transaction, needed: usize) -> Result<bool> {
        let Page { entries, matches, .. } = &self.page;
        let unlocked = matches.iter().take(needed).copied().find(|position| entries[*position].skipped);
        let last_needed = matches.get(needed - 1).copied();
        if let Some(position) = unlocked {
            self.give_back(txn, position + 1).await?;
            self.page.matches.pop();
            self.page.awaits_last = true;
        } else if let Some(position) = last_needed {
            self.give_back(txn, position + 1).await?;
        }
        Ok(unlocked.is_some())
    }

    /// Shortens the page to `len` entries, at least one, and releases everything that it locked after them.
    async fn give_back(&mut self, txn: &Transaction, len: usize) -> Result<()> {
        let excess = self.page.entries.split_off(len);
        self.page.matches.retain(|position| *position < len);
        self.page.awaits_last = false;
        let locks: Vec<Bytes> = excess.iter().flat_map(Entry::new_locks).collect();
        if !locks.is_empty() {
            Box::pin(txn.locker().unlock_keys(locks)).await?;
        }
        if self.page.is_scanned {
            let last = self.page.entries[len - 1].key.clone();
            return Ok(Box::pin(self.scanner()?.rewind_to(&last)).await?);
        }
        if let Some(ranges) = &mut self.page.ranges {
            self.combines_ranges = false;
            let released = Box::pin(ranges.rewind_to(&self.page.entries[len - 1].key)).await?;
            for range in released.into_iter().rev() {
                self.searches.push_front(Search {
                    index: self.page.index.clone(),
                    target: Target::Range(range, None),
                });
            }
            return Ok(());
        }
        let gaps: Vec<RangeSlot> = excess.iter().filter_map(|entry| entry.gap).collect();
        if !gaps.is_empty() {
            Box::pin(txn.locker().unlock_ranges(&gaps)).await?;
        }
        for entry in excess.into_iter().rev() {
            self.searches
                .push_front(Search { index: self.page.index.clone(), target: Target::Key(entry.key) });
        }
        Ok(())
    }

    /// Releases the page's locks except those of the rows that were returned or waited for, and of the index
    /// entries whose rows were skipped.
    async fn release_rejected(&mut self, page: &Page) -> Result<()> {
        let mut kept = Vec::with_capacity(page.matches.len());
        let mut locks = Vec::new();
        for (position, entry) in page.entries.iter().enumerate() {
            match page.matches.binary_search(&position) {
                Ok(_) => kept.push(entry.key.clone()),
                Err(_) if entry.skipped && entry.row.is_some() => kept.push(entry.key.clone()),
                Err(_) => locks.extend(entry.new_locks()),
            }
        }
        if !locks.is_empty() {
            self.transaction().await?.locker().unlock_keys(locks).await?;
        }
        if page.is_scanned {
            let scanner = self.scanner()?;
            let first = &page.entries[0].key;
            if scanner.waited_for(first) && kept.first() != Some(first) {
                kept.insert(0, first.clone());
            }
            scanner.release_page(kept).await?;
        }
        Ok(())
    }

    fn scanner(&mut self) -> Result<&mut LockScanner> {
        match self.searches.front_mut() {
            Some(Search { target: Target::Range(_, Some(scanner)), .. }) => Ok(scanner),
            _ => Err(Error::internal("a scanned page has no scanner")),
        }
    }

    /// Locks everything after `last` at once and reads it with the coprocessor. Returns `None` if that would
    /// lock more than the pages would, or would have to wait.
    async fn push_down(&mut self, index: Option<&IndexInfo>, last: &Bytes) -> Result<Option<RowStream>> {
        let ctx = self.ctx.clone();
        let scan = match (index, &self.covering) {
            (None, _) => rows_spec(&self.access, &ctx.eval)?,
            (Some(_), Some(covering)) if !self.clause.exclusive => entries_spec(&self.access, covering),
            _ => return Ok(None),
        };
        let reads_all = self.remaining == usize::MAX && !ctx.is_limited() && self.seen.is_none();
        if !reads_all
            || self.desc
            || !ctx.statement.uses_coprocessor()
            || !self.filter.iter().all(can_push_down)
            || !gather::stores_support(&self.filter, &ctx)
        {
            return Ok(None);
        }
        let mut ranges: Vec<KeyRange> = self.searches.iter().map(Search::range).collect();
        if let Some(current) = ranges.first_mut() {
            current.start = KeyRange::point(last).end;
        }
        ranges.retain(|range| !range.is_empty());
        // Partition order may differ from key order.
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        let locked = ctx.statement.txn.lock_ranges(self.access.table.id, &ranges, self.clause).await?;
        let Some(view) = locked else { return Ok(None) };
        self.searches.clear();
        let steps = (!self.filter.is_empty()).then(|| StoreStep::Filter(self.filter.clone()));
        let plan = StorePlan { scan, desc: false, steps: steps.into_iter().collect() };
        let mut request = gather::build_request(&plan, true, &ctx);
        // A statement that writes would fill the cache with pages that are usually about to change.
        request.use_cache &= !ctx.properties.writes;
        Ok(Some(gather::send_request(&view, ranges, request, self.decoder.schema(), self.node, &ctx)))
    }
}

/// Returns the scan node that reads the table of `fallback` by one of its keys.
fn reader_by(read: &KeyRead, fallback: &ScanFallback) -> PhysicalNode {
    let access = fallback.access.clone();
    let conditions = read.conditions.clone();
    let filter = fallback.filter.clone();
    let (desc, keep_order, limit, scanned) = (false, false, None, 1.0);
    match read.index.clone() {
        None => PhysicalNode::TableReader(TableReader {
            access,
            conditions,
            filter,
            desc,
            keep_order,
            limit,
            scanned,
        }),
        Some(index) if index.is_ordered() && covers(&access.table, &index, &access.offsets) => {
            PhysicalNode::IndexReader(IndexReader {
                access,
                index,
                conditions,
                filter,
                desc,
                keep_order,
                limit,
                scanned,
            })
        }
        Some(index) => PhysicalNode::IndexLookup(IndexLookup {
            access,
            index,
            conditions,
            merged_reads: Vec::new(),
            feeds_aggregate: false,
            filter,
            desc,
            keep_order,
            limit,
            scanned,
        }),
    }
}

/// Returns whether the stored row `value` does not have the index entry that led to it, as may happen after
/// the lock on that entry was lost.
fn is_stale(
    table: &TableInfo,
    index: &IndexInfo,
    entry: &KvPair,
    value: &[u8],
    eval: &EvalContext,
) -> Result<bool> {
    let handle = handle_of_entry(table, index, &entry.key, &entry.value)?;
    let stored = RowView::new(value)?;
    let mut row = vec![Datum::Null; table.columns.len()];
    for part in &index.columns {
        row[part.offset] = decode_column(eval, table, &handle, &stored, part.offset)?;
    }
    // The prefix has the id of the partition, if there is one.
    Ok(entry_keys(table, index, &row, &handle)?.all(|(key, _)| key[PREFIX_LEN..] != entry.key[PREFIX_LEN..]))
}

/// Locks the only key of a page. As in InnoDB, a lock that was waited for is not released before the
/// transaction ends, so it is not reported as acquired.
async fn wait_for(txn: &Transaction, key: &Bytes, options: LockOptions) -> Result<Vec<LockedValue>> {
    let mut locked = txn.locker().lock_keys(vec![key.clone()], options).await?;
    locked.iter_mut().for_each(|locked| locked.acquired = false);
    Ok(locked)
}
