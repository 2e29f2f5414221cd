//! The plan cache, which all sessions of a server share, and plan baselines.
//!
//! The cache has one [`Entry`] for each database and statement [`Shape`], and each entry has a few plans. A
//! plan is used for an execution if all of these hold:
//!
//! | Check | Where |
//! |---|---|
//! | The settings, tables, views, bindings and statistics are those that it was built with | [`dependencies`] |
//! | The pinned literals are identical, and the others bind to the same types | `binder::generic` |
//! | The row estimates for these values are similar | `plan::estimate` |
//!
//! Plans are validated on use, so a change affects only the plans that depend on it. A plan is not cached if
//! planning read any other value of the execution (`EvalState::mark_execution_dependent`) or raised a
//! warning, or if it reads a table `AS OF TIMESTAMP`. Privileges are checked for each execution, as for any
//! plan.

pub mod baseline;
pub mod cached_plan;
pub mod dependencies;
pub mod prepared_locks;
pub mod program;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use rutile_base::memory;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::StatementContext;
use rutile_executor::operator::scan::point_read::PointRead;
use rutile_monitor::statements::Summary;
use rutile_parser::ast::{Insert, InsertSource, IntoClause, SetVar, Statement};
use rutile_parser::text::shape::{ArgumentKind, Shape};
use rutile_planner::binder::generic::ShapedText;
use rutile_planner::plan::Plan;
use rutile_schema::model::InfoSchema;
use rutile_types::Datum;

use self::cached_plan::CachedPlan;
use self::dependencies::Conditions;
use self::prepared_locks::PreparedLocks;
use crate::variables::SessionSettings;

/// Maximum estimated memory of the cache.
const CACHE_BYTES_MAX: usize = 128 << 20;
const SHARDS: usize = 8;
/// Maximum estimated memory of the plans of one entry, and of its syntax tree.
const ENTRY_BYTES_MAX: usize = 6 << 20;
/// Maximum number of plans of one entry.
const PLANS_MAX: usize = 16;
/// The credit that an attempt to cache a plan costs. Each miss earns 1, and the first hit of a plan earns
/// half of this. That bounds the overhead for statements whose plans cannot be reused.
const BUILD_COST: u32 = 64;
const CREDIT_MAX: u32 = BUILD_COST * PLANS_MAX as u32;

/// Returns the shape of the first statement in `text`, if the plan cache can hold it.
pub fn shape(
    text: &[u8],
    database: Option<&str>,
    settings: &SessionSettings,
    is_prepared: bool,
) -> Option<Shape> {
    let is_enabled = is_prepared || settings.non_prepared_plan_cache;
    is_enabled
        .then(|| Shape::scan(text, settings.parse, database.unwrap_or_default().as_bytes(), is_prepared))?
}

/// The plan cache of one server.
pub struct PlanCache {
    /// Each entry with its estimated memory at the time of insertion.
    entries: Cache<Vec<u8>, (Arc<Entry>, usize), EntryWeighter>,
    retired: RetiredDefinitions,
}

/// Tells a cache of plans when to start over. Its stale plans keep dropped definitions alive, which no limit
/// counts.
#[derive(Default)]
pub(crate) struct RetiredDefinitions {
    /// [`InfoSchema::retired_bytes`] when the cache was last emptied.
    cleared_at_bytes: AtomicUsize,
}

impl RetiredDefinitions {
    /// Returns whether more than `bytes_max` of definitions have been dropped or replaced since this last
    /// returned true.
    pub(crate) fn exceed(&self, bytes_max: usize, current: &InfoSchema) -> bool {
        let bytes = current.retired_bytes();
        let exceeds = bytes.abs_diff(self.cleared_at_bytes.load(Ordering::Relaxed)) > bytes_max;
        if exceeds {
            self.cleared_at_bytes.store(bytes, Ordering::Relaxed);
        }
        exceeds
    }
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<Vec<u8>, (Arc<Entry>, usize)> for EntryWeighter {
    fn weight(&self, _: &Vec<u8>, (_, bytes): &(Arc<Entry>, usize)) -> u64 {
        *bytes as u64
    }
}

fn capacity_bytes() -> usize {
    memory::cache_bytes(CACHE_BYTES_MAX.min(memory::limit_bytes() / 16))
}

impl memory::Cache for PlanCache {
    fn trim(&self) {
        self.entries.set_capacity(capacity_bytes() as u64);
    }
}

impl Default for PlanCache {
    fn default() -> PlanCache {
        let mut options = OptionsBuilder::new();
        options.shards(SHARDS).estimated_items_capacity(4096).weight_capacity(capacity_bytes() as u64);
        let options = options.build().expect("the capacities are set");
        let hasher = DefaultHashBuilder::default();
        let lifecycle = DefaultLifecycle::default();
        PlanCache {
            entries: Cache::with_options(options, EntryWeighter, hasher, lifecycle),
            retired: RetiredDefinitions::default(),
        }
    }
}

/// The syntax tree and the plans that all statements with one shape share.
pub struct Entry {
    /// The syntax tree of the first text. Its literals and column names are not those of other texts.
    pub statement: Arc<Statement>,
    /// Variables set by `SET_VAR` hints.
    pub set_vars: Arc<[SetVar]>,
    /// Warnings raised by the parser.
    pub warnings: Vec<Warning>,
    /// The summary of the executions, if the shape has no arguments.
    pub summary: SummaryCache,
    /// Number of `?` markers.
    params: usize,
    /// Estimated memory without the plans.
    bytes: usize,
    /// The plans, newest first.
    plans: RwLock<Arc<[Arc<CachedPlan>]>>,
    has_point_read: AtomicBool,
    /// See [`BUILD_COST`].
    credit: AtomicU32,
}

/// A statement summary that is found without computing a digest. It does not keep a truncated summary alive.
#[derive(Default)]
pub struct SummaryCache(RwLock<Weak<Summary>>);

impl SummaryCache {
    /// Returns the summary, which `find` looks up if necessary.
    pub fn get(&self, find: impl FnOnce() -> Arc<Summary>) -> Arc<Summary> {
        let cached = self.0.read().upgrade();
        cached.unwrap_or_else(|| {
            let summary = find();
            *self.0.write() = Arc::downgrade(&summary);
            summary
        })
    }
}

/// A statement and its entry in the cache.
pub struct CachedStatement {
    pub shape: Arc<Shape>,
    pub entry: Arc<Entry>,
}

/// Estimates the memory of the syntax tree of a text, with only the first row of VALUES.
fn syntax_bytes(shape: &Shape) -> usize {
    let arguments = shape.arguments.iter().map(|argument| {
        let bytes = argument.span.len() + 96 * argument.literal_count();
        if let ArgumentKind::Rows { count } = argument.kind { bytes / count } else { bytes }
    });
    1024 + 32 * shape.key.len() + arguments.sum::<usize>()
}

impl Entry {
    fn new(shape: &Shape, statement: Arc<Statement>, params: usize) -> Entry {
        Entry {
            statement,
            set_vars: Arc::default(),
            warnings: Vec::new(),
            summary: SummaryCache::default(),
            params,
            bytes: syntax_bytes(shape),
            plans: RwLock::default(),
            has_point_read: AtomicBool::new(false),
            credit: AtomicU32::new(CREDIT_MAX),
        }
    }

    /// Returns whether a plan of this entry may have the point get fast path.
    pub fn has_point_read(&self) -> bool {
        self.has_point_read.load(Ordering::Relaxed)
    }

    /// Returns a plan with the point get fast path that applies, and the values of its slots.
    pub fn find_point_read(
        &self,
        conditions: &Conditions<'_>,
        text: ShapedText<'_>,
        params: &[Datum],
    ) -> Option<(Arc<CachedPlan>, Arc<PointRead>, Vec<Datum>)> {
        self.plans.read().iter().find_map(|plan| {
            let (read, values) = plan.point_read(conditions, text, params)?;
            self.record_hit(plan);
            Some((Arc::clone(plan), read, values))
        })
    }

    fn record_hit(&self, plan: &CachedPlan) {
        if plan.mark_used() {
            self.change_credit(|credit| Some(credit + BUILD_COST / 2));
        }
    }

    fn change_credit(&self, change: impl Fn(u32) -> Option<u32>) -> bool {
        let bounded = |credit| change(credit).map(|credit| credit.min(CREDIT_MAX));
        self.credit.try_update(Ordering::Relaxed, Ordering::Relaxed, bounded).is_ok()
    }
}

impl CachedStatement {
    /// Returns the cached plan that applies to the execution in `ctx`, and the plan to execute. Adds the
    /// values of its slots to the context's parameters.
    pub fn find(
        &self,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
    ) -> Option<(Arc<CachedPlan>, Arc<Plan>)> {
        let plans = Arc::clone(&self.entry.plans.read());
        plans.iter().find_map(|cached| {
            let plan = cached.instantiate(&self.shape, settings, ctx)?;
            self.entry.record_hit(cached);
            Some((Arc::clone(cached), plan))
        })
    }
}

impl PlanCache {
    /// Returns the entry of a text statement.
    ///
    /// # Errors
    ///
    /// Returns `shape` as the error if there is no entry.
    pub fn get(&self, shape: Shape) -> std::result::Result<CachedStatement, Shape> {
        match self.entries.get(&shape.key) {
            Some((entry, _)) => Ok(CachedStatement { shape: Arc::new(shape), entry }),
            None => Err(shape),
        }
    }

    /// Returns the entry of a prepared statement with `params` markers, creating it if necessary.
    pub fn get_prepared(
        &self,
        shape: Arc<Shape>,
        statement: &Arc<Statement>,
        params: usize,
    ) -> CachedStatement {
        let entry = self.entries.get(&shape.key).map(|(entry, _)| entry).unwrap_or_else(|| {
            let entry = Arc::new(Entry::new(&shape, Arc::clone(statement), params));
            self.entries.insert(shape.key.clone(), (Arc::clone(&entry), entry.bytes));
            entry
        });
        CachedStatement { shape, entry }
    }

    /// Creates the entry of a text statement that was just parsed. Plans are added from its next execution
    /// on, so a statement that is never repeated is planned only once.
    pub fn add_text(
        &self,
        shape: &Shape,
        statement: &Arc<Statement>,
        set_vars: &Arc<[SetVar]>,
        warnings: &[Warning],
    ) {
        let template = match &**statement {
            // The file and its format would be those of the first text.
            Statement::Query(query) if !matches!(query.into, None | Some(IntoClause::Vars(_))) => return,
            Statement::Insert(insert) => {
                with_first_row(insert).map_or_else(|| Arc::clone(statement), Arc::new)
            }
            Statement::Query(_) | Statement::Update(_) | Statement::Delete(_) => Arc::clone(statement),
            Statement::Begin(_) | Statement::Commit(_) | Statement::Rollback(_)
                if shape.arguments.is_empty() =>
            {
                Arc::clone(statement)
            }
            _ => return,
        };
        // This warning quotes the rest of the text.
        let quotes_text = Error::OptimizerHintSyntax { near: String::new(), line: 0 }.code();
        let entry = Entry {
            set_vars: Arc::clone(set_vars),
            warnings: warnings.to_vec(),
            ..Entry::new(shape, template, 0)
        };
        let bytes = entry.bytes;
        if bytes <= ENTRY_BYTES_MAX && warnings.iter().all(|warning| warning.code != quotes_text) {
            self.entries.insert(shape.key.clone(), (Arc::new(entry), bytes));
        }
    }

    /// Plans a statement after a miss, and caches the plan if possible. `build` plans it with its own values,
    /// and returns whether that plan may be cached. Returns the added plan, if any, and the plan to execute.
    ///
    /// # Errors
    ///
    /// Returns the error of `build`.
    pub fn plan(
        &self,
        cached: &CachedStatement,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
        build: impl FnOnce(&StatementContext) -> Result<(Plan, bool)>,
    ) -> Result<(Option<Arc<CachedPlan>>, Arc<Plan>)> {
        let CachedStatement { shape, entry } = cached;
        let generation = ctx.statistics.generation();
        let warnings = ctx.eval.warnings.count();
        ctx.eval.state.replace_execution_dependent(false);
        let (built, plan_bytes) = memory::measure(|| build(ctx));
        let (plan, may_cache) = built?;
        let plan = Arc::new(plan);
        if !may_cache || plan.reads_past() || ctx.lacks_statistics() || ctx.eval.warnings.count() > warnings {
            return Ok((None, plan));
        }
        if !entry.change_credit(|credit| credit.checked_sub(BUILD_COST)) {
            entry.change_credit(|credit| Some(credit + 1));
            return Ok((None, plan));
        }
        if ctx
            .server_catalog()
            .is_ok_and(|catalog| self.retired.exceed(capacity_bytes(), &catalog.snapshot()))
        {
            self.entries.clear();
        }
        let older = Arc::clone(&entry.plans.read());
        let (mut added, added_bytes) =
            memory::measure(|| CachedPlan::build(&plan, shape, entry.params, &older, settings, ctx));
        if let Some(added) = &mut added {
            added.bytes = size_of::<CachedPlan>()
                + added_bytes
                + prepared_bytes(&plan)
                + if added.holds(&plan) { plan_bytes } else { 0 };
        }
        ctx.eval.warnings.truncate(warnings);
        let added =
            added.filter(|added| added.bytes <= ENTRY_BYTES_MAX && ctx.statistics.generation() == generation);
        let Some((generic, added)) =
            added.and_then(|added| Some((added.instantiate(shape, settings, ctx)?, added)))
        else {
            return Ok((None, plan));
        };
        let added = Arc::new(added);
        let returns_rows = matches!(&*entry.statement, Statement::Query(query) if query.into.is_none());
        entry.has_point_read.fetch_or(returns_rows && added.has_point_read(), Ordering::Relaxed);
        let mut plans = entry.plans.write();
        let mut kept = vec![Arc::clone(&added)];
        let mut bytes = added.bytes;
        for older in plans.iter().take(PLANS_MAX - 1) {
            if bytes + older.bytes <= ENTRY_BYTES_MAX {
                bytes += older.bytes;
                kept.push(Arc::clone(older));
            }
        }
        *plans = kept.into();
        self.entries.insert(shape.key.clone(), (Arc::clone(entry), entry.bytes + bytes));
        Ok((Some(added), generic))
    }
}

/// Estimates the memory of the state that is added to a cached plan when it first runs.
fn prepared_bytes(plan: &Plan) -> usize {
    PreparedLocks::budget_bytes(plan) + plan.schema().definition_bytes()
}

/// Returns a multiple-row INSERT reduced to its first row.
fn with_first_row(insert: &Insert) -> Option<Statement> {
    let InsertSource::Values(rows) = &insert.source else { return None };
    let [first, _, ..] = &rows[..] else { return None };
    Some(Statement::Insert(Box::new(Insert {
        table: insert.table.clone(),
        partitions: insert.partitions.clone(),
        columns: insert.columns.clone(),
        source: InsertSource::Values(vec![first.clone()]),
        row_alias: insert.row_alias.clone(),
        on_duplicate: insert.on_duplicate.clone(),
        ..*insert
    })))
}

#[cfg(test)]
mod tests {
    use rutile_parser::{ParseOptions, parse_one};

    use super::*;

    #[test]
    fn old_shapes_are_evicted_at_the_memory_limit() {
        let cache = PlanCache::default();
        let options = ParseOptions::default();
        let statement = Arc::new(parse_one(b"SELECT 1", options).expect("valid syntax").statement);
        let shape = |number: usize| {
            let text = format!("SELECT c{number}{}", "x".repeat(30_000));
            Shape::scan(text.as_bytes(), options, b"", false).expect("a query has a shape")
        };
        let fitting = capacity_bytes() / syntax_bytes(&shape(0));
        let shapes: Vec<Shape> = (0..2 * fitting).map(shape).collect();
        for shape in &shapes {
            cache.add_text(shape, &statement, &Arc::default(), &[]);
        }
        let kept = shapes.into_iter().filter_map(|shape| cache.get(shape).ok()).count();
        assert!((fitting / 2..=fitting).contains(&kept), "{kept} of at most {fitting} entries");
    }
}
