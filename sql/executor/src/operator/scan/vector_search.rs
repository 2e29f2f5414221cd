//! Vector search: reads the rows that a vector index finds nearest to a query, among those that pass a
//! filter.
//!
//! The entries give bounds of each row's distance. Rows are fetched in the order of their lower bounds, until
//! enough have passed the filter that are certainly nearer than the rest. The TopN above computes their exact
//! distances. The more rows the filter rejects, the more partitions are read. If that becomes too costly, or
//! finds too few rows, the exact plan runs instead.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{AsArray, Float32Array};
use arrow::datatypes::{DataType, Field, Float32Type, Schema};
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use rutile_client::{KvPair, ReadView};
use rutile_error::Result;
use rutile_expr::{Expr, batch};
use rutile_planner::plan::physical::{PhysicalPlan, VectorSearch};
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index_kind::vector::Point;
use rutile_schema::table::row::row_range;
use rutile_vector::{Candidate, Search};

use super::io_counts;
use super::row_batch::{BatchDecoder, FEW_ROWS};
use super::row_fetch::RowFetch;
use crate::operator::{self, ExecContext, RowStream, limit};

/// Minimum number of entries read for each fetched row. The far end of a short list of candidates is
/// incomplete.
const ENTRIES_PER_ROW_MIN: usize = 32;
/// Number of rows that a search may always fetch.
const FETCHED_ROWS_MIN: usize = 2048;
/// Cost of a fetched row and its entries, in scanned rows. It limits the part of a large table that is
/// fetched.
const FETCH_COST: usize = 32;
/// Estimated memory of a candidate, apart from its key.
const CANDIDATE_BYTES: usize = 96;

pub(crate) fn open(search: &VectorSearch, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let table = &search.access.table;
    // The exact plan gives an invalid query its error, or its NULL distances.
    let query = search.query.eval_scalar(&ctx.eval).ok();
    let Some(Ok(Some(query))) = query.map(|query| Point::new(table, &search.index, &query)) else {
        return operator::open(&search.exact, ctx);
    };
    let state = SearchState {
        table: Arc::clone(table),
        index: Arc::clone(&search.index),
        filter: search.filter.clone(),
        decoder: BatchDecoder::for_rows(&search.access, plan.schema.arrow(), &ctx.eval, FEW_ROWS)?
            .found_through(table, Some(&search.index)),
        wanted: limit::bounds(&search.limit, &ctx.eval)?.fetch().max(1),
        fetched: HashSet::new(),
        found: Vec::new(),
        upper_bounds: Vec::new(),
        rank_max: 0,
        memory: ctx.statement.memory.reserve(),
        ctx: ctx.clone(),
    };
    let exact = search.exact.clone();
    let ctx = ctx.clone();
    let rows = async move {
        match state.run(query).await? {
            Some(batches) => Ok(futures::stream::iter(batches.into_iter().map(Ok)).boxed()),
            None => operator::open(&exact, &ctx),
        }
    };
    Ok(futures::stream::once(rows).try_flatten().boxed())
}

struct SearchState {
    table: Arc<TableInfo>,
    index: Arc<IndexInfo>,
    filter: Vec<Expr>,
    decoder: BatchDecoder,
    /// Number of nearest rows that the TopN above consumes.
    wanted: usize,
    /// The keys of the rows that have been fetched.
    fetched: HashSet<Bytes>,
    /// The highest rank of the partitions that they came from.
    rank_max: usize,
    /// The rows that have passed the filter.
    found: Vec<RecordBatch>,
    /// The upper bounds of their distances, in ascending order.
    upper_bounds: Vec<f32>,
    /// The memory of `found`.
    memory: Reservation,
    ctx: ExecContext,
}

impl SearchState {
    /// Returns the rows, or `None` if the exact plan must run.
    async fn run(mut self, query: Point) -> Result<Option<Vec<RecordBatch>>> {
        let statement = Arc::clone(&self.ctx.statement);
        let view = self.ctx.view(None).await?;
        let index = statement.vector_indexes.get(&self.table, &self.index);
        let effort = statement.settings.vector_search_effort;
        let mut search = Search::begin(index, self.table.id, query, effort, &view).await?;
        let fetched_max = FETCHED_ROWS_MIN.max(search.entries_estimate / FETCH_COST);
        // The transaction may have written on top of a version that its snapshot of the index lacks, or into
        // a partition that it lacks. Its rows are therefore always candidates.
        let written = view.written_keys(&row_range(self.table.id), fetched_max);
        let Some(written) = written.filter(|_| self.wanted <= fetched_max / 2) else { return Ok(None) };
        let unbounded =
            |row_key| Candidate { row_key, lower: f32::NEG_INFINITY, upper: f32::INFINITY, rank: 0 };
        let mut candidates: Vec<Candidate> = written.into_iter().map(unbounded).collect();
        let own_rows = candidates.len();
        let mut candidate_memory = statement.memory.reserve();
        let fetched_max = fetched_max + own_rows;
        let target = io_counts::target(&self.table, Some(&self.index));
        let farthest_first = |a: &Candidate, b: &Candidate| b.lower.total_cmp(&a.lower);
        'read: loop {
            let accept = |page: Vec<Candidate>| {
                statement.check_cancelled()?;
                self.ctx.eval.stage.add_fetched(target, page.len() as u64);
                candidates.extend(page);
                if candidates.len() > 4 * fetched_max {
                    // The search gives up before it would reach the discarded candidates.
                    let excess = candidates.len() - 2 * fetched_max;
                    candidates.select_nth_unstable_by(excess, farthest_first);
                    candidates.drain(..excess);
                }
                let key_bytes = candidates.first().map_or(0, |candidate| candidate.row_key.len());
                Ok(candidate_memory.resize(candidates.len() * (CANDIDATE_BYTES + key_bytes))?)
            };
            search.read(&view, accept).await?;
            candidates.sort_unstable_by(farthest_first);
            let is_exhausted = search.probes.is_exhausted();
            let fetched_limit =
                if is_exhausted { usize::MAX } else { own_rows + search.entries_read / ENTRIES_PER_ROW_MIN };
            while self.fetched.len() <= fetched_limit {
                let radius = self.radius(&candidates);
                let within = &candidates[candidates.partition_point(|candidate| candidate.lower > radius)..];
                let rank_max = within.iter().fold(self.rank_max, |rank, candidate| rank.max(candidate.rank));
                if search.probes.extend(radius, rank_max) {
                    continue 'read;
                }
                let count = self.rows_to_fetch(&candidates, within.len());
                let passed = self.upper_bounds.len();
                if count == 0 && passed >= self.wanted && (self.cutoff().is_finite() || is_exhausted) {
                    return Ok(Some(self.found));
                }
                if count == 0 {
                    break;
                }
                // Give up as soon as the filter's pass rate predicts too many fetches.
                if self.fetched.len() >= fetched_max
                    || self.fetched.len() * self.wanted > fetched_max * (passed + 1)
                {
                    return Ok(None);
                }
                let count = count.min(fetched_max - self.fetched.len());
                self.fetch(candidates.split_off(candidates.len() - count), &view).await?;
            }
            if is_exhausted {
                return Ok(None);
            }
            search.probes.widen();
        }
    }

    /// Returns a distance within which enough rows have been found.
    fn cutoff(&self) -> f32 {
        self.upper_bounds.get(self.wanted - 1).copied().unwrap_or(f32::INFINITY)
    }

    /// Returns a distance within which there are enough rows if all `candidates` pass the filter.
    fn radius(&self, candidates: &[Candidate]) -> f32 {
        let mut bounds = self.upper_bounds.clone();
        bounds.extend(candidates.iter().map(|candidate| candidate.upper));
        if bounds.len() < self.wanted {
            f32::INFINITY
        } else {
            *bounds.select_nth_unstable_by(self.wanted - 1, f32::total_cmp).1
        }
    }

    /// Returns the number of rows to fetch next from the end of `candidates`. The last `within` of them may
    /// lie within the [radius](Self::radius), and are all that a search without a filter needs.
    fn rows_to_fetch(&self, candidates: &[Candidate], within: usize) -> usize {
        let cutoff = self.cutoff();
        let contenders = candidates.iter().rev().take_while(|candidate| candidate.lower < cutoff);
        let expected =
            if self.filter.is_empty() { within.clamp(1, 2 * self.wanted) } else { 2 * self.wanted };
        contenders.take(self.fetched.len().max(expected)).count()
    }

    /// Fetches and filters the rows of candidates.
    async fn fetch(&mut self, mut candidates: Vec<Candidate>, view: &ReadView) -> Result<()> {
        candidates.retain(|candidate| self.fetched.insert(candidate.row_key.clone()));
        self.rank_max = candidates.iter().fold(self.rank_max, |rank, candidate| rank.max(candidate.rank));
        candidates.sort_unstable_by(|a, b| a.row_key.cmp(&b.row_key));
        let mut rows = RowFetch::new(candidates.iter().map(|candidate| candidate.row_key.clone()).collect());
        while let Some(pairs) = rows.next(view).await? {
            self.ctx.statement.check_cancelled()?;
            let upper_bound = |pair: &KvPair| {
                let position = candidates.partition_point(|candidate| candidate.row_key < pair.key);
                candidates[position].upper
            };
            self.add_rows(&pairs, pairs.iter().map(upper_bound).collect())?;
        }
        self.upper_bounds.sort_unstable_by(f32::total_cmp);
        Ok(())
    }

    /// Keeps the rows that pass the filter. Their bounds go through it as an extra column.
    fn add_rows(&mut self, pairs: &[KvPair], upper_bounds: Vec<f32>) -> Result<()> {
        let rows = self.decoder.decode(pairs)?;
        let schema = rows.schema();
        let mut columns = rows.columns().to_vec();
        let mut fields = schema.fields().to_vec();
        fields.push(Arc::new(Field::new("upper_bound", DataType::Float32, false)));
        columns.push(Arc::new(Float32Array::from(upper_bounds)));
        let rows = RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?;
        let mut rows = batch::filter(rows, &self.filter, &self.ctx.eval)?;
        let passed = rows.remove_column(schema.fields().len());
        self.upper_bounds.extend(passed.as_primitive::<Float32Type>().values().iter());
        if rows.num_rows() > 0 {
            self.memory.grow(rows.get_array_memory_size())?;
            self.found.push(rows);
        }
        Ok(())
    }
}
