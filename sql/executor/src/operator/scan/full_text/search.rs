//! The reads of a full-text search: postings, the rows that phrases and query expansion need, and the row
//! count. `rutile_expr::fulltext` computes the result from them.

use std::sync::Arc;

use arrow::array::{AsArray, BooleanArray};
use arrow::compute::filter_record_batch;
use arrow::datatypes::Int64Type;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use rutile_client::{ReadView, ScanOptions};
use rutile_error::{Error, Result};
use rutile_expr::fulltext::{FullTextOptions, FullTextParser, Posting, Postings, Scorer, Search, SearchMode};
use rutile_operators::store_plan::StorePlan;
use rutile_planner::plan::logical::row_key_type;
use rutile_planner::plan::physical::TableAccess;
use rutile_planner::plan::{AsOf, FullTextSearch};
use rutile_proto::key::KeyRange;
use rutile_schema::model::{HandleKind, IndexInfo, IndexKind, TableInfo};
use rutile_schema::table::index_kind::full_text::{scan_parts, search_syntax, term_range};
use rutile_schema::table::row::{Handle, handle_of_row_key, row_key, row_range};
use rutile_types::array::datum_at;
use rutile_types::scan::{PREFIX_LEN, ScanColumn, ScanColumnSource, ScanDecoder, ScanSource, ScanSpec};
use rutile_types::{Datum, FieldType, array};

use crate::operator::ExecContext;
use crate::operator::scan::gather;
use crate::operator::scan::row_batch::{BatchDecoder, FEW_ROWS, rows_spec};
use crate::operator::scan::row_fetch::RowFetch;

/// A range with at least this many keys is read by the coprocessor, which returns columns and caches them.
const COPROCESSOR_KEYS_MIN: usize = 256;
/// Number of terms whose postings are read concurrently.
const CONCURRENT_TERMS: usize = 16;
/// Number of rows whose text is fetched together.
const TEXT_BATCH_ROWS: usize = 2048;
/// A table whose statistics report at least this many rows is not counted.
const ESTIMATED_ROWS_MIN: i64 = 1000;
/// Memory per posting: the posting, and room to sort it and to rank its document.
const POSTING_BYTES: usize = 3 * size_of::<Posting<Handle>>();
/// Estimated memory per term, and per byte of the search string.
const TERM_BYTES: usize = 256;
/// The row count at which a word that no document is known to have gets the weight 1.
const UNIT_WEIGHT_ROWS: u64 = 10;

/// The outcome of a search.
#[derive(Debug)]
pub(crate) struct SearchResult {
    plan: Arc<FullTextSearch>,
    text: String,
    search: Search,
    /// The rows that match and their relevance, in key order.
    rows: Vec<(Handle, f32)>,
    /// The indexes into `rows`, in descending order of relevance.
    ranking: Vec<usize>,
    _memory: Reservation,
}

impl SearchResult {
    /// Returns the past time at which the table was searched.
    pub(super) fn as_of(&self) -> Option<&AsOf> {
        self.plan.as_of.as_deref()
    }

    /// Returns the result of the search in a parameter slot.
    pub(crate) fn of(slot: usize, ctx: &ExecContext) -> Result<&Arc<SearchResult>> {
        let found = ctx.searches.iter().find(|(other, _)| *other == slot);
        found.map(|(_, result)| result).ok_or_else(|| Error::internal("a full-text search has not run"))
    }

    /// Returns the keys of the rows that match, without the `skipped` most relevant ones.
    pub(crate) fn row_keys(&self, skipped: usize) -> impl Iterator<Item = Bytes> {
        self.ranking[skipped..].iter().map(|row| row_key(self.plan.table.id, &self.rows[*row].0))
    }
}

impl Scorer for SearchResult {
    fn relevance_of_text(&self, columns: &[&str]) -> f32 {
        self.search.relevance(columns)
    }

    fn relevance_of_key(&self, key: &Datum) -> f32 {
        let position = |key: Handle| self.rows.binary_search_by(|(handle, _)| handle.cmp(&key)).ok();
        Handle::from_datum(key).and_then(position).map_or(0.0, |row| self.rows[row].1)
    }
}

/// Searches for `text`, unless the statement has already done so, and registers the result under `slot`.
pub(crate) async fn run(
    plan: &Arc<FullTextSearch>,
    slot: usize,
    text: &Datum,
    ctx: &mut ExecContext,
) -> Result<()> {
    let text = String::from_utf8_lossy(text.as_bytes().unwrap_or_default()).into_owned();
    let earlier = ctx.searches.iter().find(|(_, result)| result.plan == *plan && result.text == text);
    let result = match earlier {
        Some((_, result)) => Arc::clone(result),
        None => Arc::new(search(plan, text, ctx).await?),
    };
    ctx.eval.state.set_search(slot, Arc::<SearchResult>::clone(&result));
    ctx.searches = ctx.searches.iter().cloned().chain([(slot, result)]).collect();
    Ok(())
}

async fn search(plan: &Arc<FullTextSearch>, text: String, ctx: &ExecContext) -> Result<SearchResult> {
    let mut memory = ctx.statement.memory.reserve();
    memory.grow(text.len() * TERM_BYTES)?;
    let default_options = FullTextOptions::new(FullTextParser::BuiltIn);
    let options = match plan.index.as_ref().map(|index| &index.kind) {
        Some(IndexKind::FullText(options)) => options,
        _ => &default_options,
    };
    let syntax = search_syntax(&plan.table);
    let mut search =
        ctx.eval.interruptible(|| Search::new(&text, plan.mode, syntax, options, plan.collation))?;
    let rows = match &plan.index {
        Some(index) => {
            // A locking read must find the newest rows, not those of the transaction's snapshot.
            let txn = &ctx.statement.txn;
            let view = if txn.effective_lock(plan.lock).is_some() && txn.is_pessimistic() {
                txn.current_view().await?
            } else {
                ctx.view(plan.as_of.as_deref()).await?
            };
            IndexSearch { table: &plan.table, index, view, ctx }.rank(&mut search, plan.mode).await?
        }
        None => search.rank(&Postings::default(), UNIT_WEIGHT_ROWS),
    };
    let handle_bytes: usize = rows.iter().map(|(handle, _)| heap_bytes(handle)).sum();
    let row_bytes = size_of::<(Handle, f32)>() + size_of::<usize>();
    memory.resize(search.terms().len() * TERM_BYTES + rows.len() * row_bytes + handle_bytes)?;
    let mut ranking: Vec<usize> = (0..rows.len()).collect();
    ranking.sort_by(|a, b| rows[*b].1.total_cmp(&rows[*a].1));
    Ok(SearchResult { plan: Arc::clone(plan), text, search, rows, ranking, _memory: memory })
}

fn heap_bytes(handle: &Handle) -> usize {
    if let Handle::Common(bytes) = handle { bytes.len() } else { 0 }
}

/// The reader of one index and its table.
struct IndexSearch<'a> {
    table: &'a Arc<TableInfo>,
    index: &'a IndexInfo,
    view: ReadView,
    ctx: &'a ExecContext,
}

impl IndexSearch<'_> {
    async fn rank(&self, search: &mut Search, mode: SearchMode) -> Result<Vec<(Handle, f32)>> {
        let mut postings = Postings::default();
        let mut memory = self.ctx.statement.memory.reserve();
        let (first_pass, row_count) =
            futures::future::try_join(self.read_postings(search, 0, &mut memory), self.row_count()).await?;
        postings.extend(first_pass);
        let candidates = self.compute(|| search.phrase_candidates(&postings))?;
        self.for_each_text(candidates, |handle, columns| {
            search.verify_phrases(&mut postings, handle, columns);
            Ok(())
        })
        .await?;
        if mode == SearchMode::QueryExpansion {
            let known_terms = search.terms().len();
            let found = self.compute(|| search.begin_expansion(&postings))?;
            self.for_each_text(found, |_, columns| {
                let before = search.terms().len();
                search.expand(columns);
                Ok(memory.grow((search.terms().len() - before) * TERM_BYTES)?)
            })
            .await?;
            postings.extend(self.read_postings(search, known_terms, &mut memory).await?);
        }
        self.compute(|| search.rank(&postings, row_count))
    }

    /// Runs a computation that KILL can stop.
    fn compute<T>(&self, work: impl FnOnce() -> T) -> Result<T> {
        self.ctx.eval.interruptible(|| Ok(work()))
    }

    /// Reads the postings of the search's terms, from term number `first` on.
    async fn read_postings(
        &self,
        search: &Search,
        first: usize,
        memory: &mut Reservation,
    ) -> Result<Vec<Posting<Handle>>> {
        let mut postings = Vec::new();
        let terms = first..search.terms().len();
        let mut reads =
            futures::stream::iter(terms).map(|term| self.read_term(search, term)).buffered(CONCURRENT_TERMS);
        while let Some((mut read, charged)) = reads.try_next().await? {
            let bytes = charged.bytes();
            drop(charged);
            memory.grow(bytes)?;
            if postings.is_empty() {
                postings = read;
            } else {
                postings.append(&mut read)
            }
        }
        Ok(postings)
    }

    async fn read_term(&self, search: &Search, term: usize) -> Result<(Vec<Posting<Handle>>, Reservation)> {
        let has_int_handle = self.table.handle != HandleKind::Common;
        let frequency = ScanColumn { field_type: FieldType::bigint(), from: ScanColumnSource::Part(1) };
        let handle = if has_int_handle {
            ScanColumn { field_type: FieldType::bigint(), from: ScanColumnSource::Handle }
        } else {
            ScanColumn { field_type: row_key_type(), from: ScanColumnSource::RowKey }
        };
        let wanted = &search.terms()[term];
        let parts = scan_parts();
        let mut columns = vec![frequency, handle];
        if wanted.needs_recheck() {
            columns.push(ScanColumn {
                field_type: parts[0].field_type.clone(),
                from: ScanColumnSource::Part(0),
            });
        }
        let spec = ScanSpec { source: ScanSource::Entries(parts), columns };
        let mut postings = Vec::new();
        let mut memory = self.ctx.statement.memory.reserve();
        self.for_each_batch(term_range(self.table, self.index, wanted), spec, |mut batch| {
            if wanted.needs_recheck() {
                let matches =
                    BooleanArray::from_unary(batch.column(2).as_binary::<i32>(), |key| wanted.matches(key));
                batch = filter_record_batch(&batch, &matches)?;
            }
            let posting = |(document, frequency): (Handle, &i64)| Posting {
                document,
                term: term as u32,
                frequency: *frequency as u32,
            };
            let frequencies = batch.column(0).as_primitive::<Int64Type>().values();
            let handles = batch.column(1);
            memory.grow(batch.num_rows() * POSTING_BYTES)?;
            if has_int_handle {
                let handles =
                    handles.as_primitive::<Int64Type>().values().iter().copied().map(Handle::from_i64);
                postings.extend(handles.zip(frequencies.iter()).map(posting));
            } else {
                memory.grow(handles.get_buffer_memory_size())?;
                let keys = handles.as_binary::<i32>().iter().flatten();
                let handles = keys.map(|key| Handle::Common(Bytes::copy_from_slice(&key[PREFIX_LEN..])));
                postings.extend(handles.zip(frequencies.iter()).map(posting));
            }
            Ok(())
        })
        .await?;
        Ok((postings, memory))
    }

    /// Returns the number of rows in the table. No key holds it, as all writers would conflict on that key.
    async fn row_count(&self) -> Result<u64> {
        let counts = self.ctx.statement.statistics.counts(self.table.id);
        if let Some(counts) = counts.filter(|counts| counts.rows >= ESTIMATED_ROWS_MIN) {
            return Ok(counts.rows as u64);
        }
        let spec = ScanSpec { source: ScanSource::Rows, columns: Vec::new() };
        let mut rows = 0;
        self.for_each_batch(row_range(self.table.id), spec, |batch| {
            rows += batch.num_rows() as u64;
            Ok(())
        })
        .await?;
        Ok(rows)
    }

    /// Decodes the pairs of a range in key order. The first page shows whether the coprocessor is worthwhile.
    async fn for_each_batch(
        &self,
        range: KeyRange,
        spec: ScanSpec,
        mut visit: impl FnMut(RecordBatch) -> Result<()>,
    ) -> Result<()> {
        let ranges = vec![range];
        let schema = spec.arrow();
        let spec = Arc::new(spec);
        let mut may_push_down = self.ctx.statement.uses_coprocessor() && !self.view.has_local_data(&ranges);
        let mut decoder = ScanDecoder::new(Arc::clone(&spec), FEW_ROWS);
        let options = ScanOptions { key_only: !decoder.needs_value(), ..ScanOptions::default() };
        let mut scanner = self.view.scan(ranges[0].clone(), options).with_first_page(COPROCESSOR_KEYS_MIN);
        while let Some(pairs) = scanner.next_page().await? {
            self.ctx.statement.check_cancelled()?;
            if std::mem::take(&mut may_push_down) && pairs.len() >= COPROCESSOR_KEYS_MIN {
                let plan = StorePlan { scan: spec, desc: false, steps: Vec::new() };
                let request = gather::build_request(&plan, true, self.ctx);
                let mut batches = gather::send_request(&self.view, ranges, request, schema, 0, self.ctx);
                while let Some(batch) = batches.try_next().await? {
                    visit(batch)?;
                }
                return Ok(());
            }
            decoder.reserve(pairs.len());
            pairs.iter().try_for_each(|pair| decoder.push(&pair.key, &pair.value))?;
            visit(array::from_arrays(&schema, decoder.finish(), pairs.len())?)?;
        }
        Ok(())
    }

    /// Calls `visit` with the indexed columns of each row that are not NULL.
    async fn for_each_text(
        &self,
        handles: Vec<Handle>,
        mut visit: impl FnMut(Handle, &[&str]) -> Result<()>,
    ) -> Result<()> {
        if handles.is_empty() {
            return Ok(());
        }
        let table = self.table;
        let eval = &self.ctx.eval;
        let access = TableAccess {
            db: String::new(),
            alias: String::new(),
            table: Arc::clone(table),
            offsets: self.index.columns.iter().map(|part| part.offset).collect(),
            lock: None,
            as_of: None,
            partitions: None,
        };
        let spec = rows_spec(&access, eval)?;
        let mut decoder = BatchDecoder::for_rows(&access, spec.arrow(), eval, FEW_ROWS)?;
        for handles in handles.chunks(TEXT_BATCH_ROWS) {
            let mut fetch = RowFetch::new(handles.iter().map(|handle| row_key(table.id, handle)).collect());
            while let Some(pairs) = fetch.next(&self.view).await? {
                let batch = decoder.decode(&pairs)?;
                for (row, pair) in pairs.iter().enumerate() {
                    let columns = batch.columns().iter().zip(&spec.columns);
                    let values: Vec<Datum> = columns
                        .map(|(array, column)| datum_at(array.as_ref(), &column.field_type, row))
                        .collect();
                    let texts: Vec<&str> = values.iter().filter_map(Datum::as_str).collect();
                    eval.interruptible(|| visit(handle_of_row_key(table, &pair.key)?, &texts))?;
                }
            }
        }
        Ok(())
    }
}
