//! Runs the subqueries of expressions: before the statement, or when evaluation reaches their calls.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::Reservation;
use rutile_error::{Error, Result};
use rutile_expr::expr::resumable::{Evaluation, Progress};
use rutile_expr::{Call, EvalContext, Expr, Volatility, Warnings};
use rutile_planner::plan::{PhysicalPlan, SubqueryKind, SubqueryPlan, SubqueryTiming};
use rutile_types::Datum;

use super::scan::full_text;
use super::{ExecContext, demand};

/// Maximum number of cached results of one subquery.
const CACHED_RESULTS_MAX: usize = 4096;
/// Size of the cached results of one subquery, with their keys, at which the cache starts over.
const CACHED_BYTES_MAX: usize = 1 << 20;

/// The results of a deterministic subquery, by the debug representation of its outer values.
#[derive(Default)]
pub(crate) struct ResultCache {
    results: Mutex<CachedResults>,
    runs: AtomicUsize,
}

#[derive(Default)]
struct CachedResults {
    values: HashMap<String, Datum>,
    bytes: usize,
    reservation: Option<Reservation>,
}

impl ResultCache {
    /// Returns how often the subquery has run.
    pub(crate) fn runs(&self) -> usize {
        self.runs.load(Ordering::Relaxed)
    }

    /// Returns a subquery's value with the parameters in `slots` set to `outer_values`.
    pub(crate) async fn get_or_run(
        &self,
        plan: &PhysicalPlan,
        kind: SubqueryKind,
        slots: &[usize],
        outer_values: Vec<Datum>,
        ctx: &ExecContext,
    ) -> Result<Datum> {
        let key = format!("{outer_values:?}");
        let cached = self.results.lock().values.get(&key).cloned();
        if let Some(value) = cached {
            return Ok(value);
        }
        self.runs.fetch_add(1, Ordering::Relaxed);
        let inner = ctx.with_params(slots.iter().copied().zip(outer_values));
        let value = subquery_value(plan, kind, &inner).await?;
        let mut results = self.results.lock();
        if results.values.len() >= CACHED_RESULTS_MAX || results.bytes >= CACHED_BYTES_MAX {
            *results = CachedResults::default();
        }
        // A subquery without outer values must not run twice, so a result that does not fit is an error.
        results.bytes += key.len() + value.as_bytes().map_or(0, <[u8]>::len);
        let bytes = results.bytes;
        results.reservation.get_or_insert_with(|| ctx.eval.memory.reserve()).resize(bytes)?;
        results.values.insert(key, value.clone());
        Ok(value)
    }
}

/// An on-demand subquery's state in one execution.
pub(crate) struct OnDemandSubquery {
    plan: Arc<PhysicalPlan>,
    kind: SubqueryKind,
    /// The parameter slots that receive the arguments of a call.
    slots: Vec<usize>,
    is_batched: bool,
    results: ResultCache,
}

/// Returns a context that can call the on-demand subqueries and holds the values of the others.
pub(super) async fn prepare(subqueries: &[SubqueryPlan], mut ctx: ExecContext) -> Result<ExecContext> {
    let mut on_demand = HashMap::new();
    for SubqueryPlan { kind, plan, slot, timing } in subqueries {
        if let SubqueryTiming::OnDemand { bindings, is_batched } = timing {
            let plan = Arc::clone(plan);
            let slots = bindings.iter().map(|(_, slot)| *slot).collect();
            let results = ResultCache::default();
            on_demand.insert(
                *slot,
                OnDemandSubquery { plan, kind: *kind, slots, is_batched: *is_batched, results },
            );
        }
    }
    ctx.on_demand = (!on_demand.is_empty()).then(|| Arc::new(on_demand));
    for subquery in subqueries {
        if !matches!(subquery.timing, SubqueryTiming::OnDemand { .. }) {
            let value = run_ahead(subquery, &ctx).await?;
            // The value is a parameter until the statement ends.
            ctx.eval.memory.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
            if let SubqueryTiming::Search(search) = &subquery.timing {
                Box::pin(full_text::run(search, subquery.slot, &value, &mut ctx)).await?;
            }
            ctx = ctx.with_params([(subquery.slot, value)]);
        }
    }
    Ok(ctx)
}

/// Runs a subquery whose value may never be read. An error that its data causes is deferred until then.
async fn run_ahead(subquery: &SubqueryPlan, ctx: &ExecContext) -> Result<Datum> {
    if matches!(subquery.timing, SubqueryTiming::Search(_)) {
        return subquery_value(&subquery.plan, subquery.kind, ctx).await;
    }
    let warnings = Arc::new(Warnings::default());
    let mut inner = ctx.clone();
    if subquery.timing == SubqueryTiming::Speculative {
        let warnings = Arc::clone(&warnings);
        let params = ctx.eval.params.clone();
        inner.eval = Arc::new(EvalContext { warnings, params, ..ctx.eval.for_folding() });
    }
    let (value, error) = match subquery_value(&subquery.plan, subquery.kind, &inner).await {
        Ok(value) => (value, None),
        Err(error) if error.is_evaluation() => {
            ctx.statement.check_cancelled()?;
            (Datum::Null, Some(error))
        }
        Err(error) => return Err(error),
    };
    ctx.eval.state.defer(subquery.slot, warnings, error);
    Ok(value)
}

impl ExecContext {
    /// Returns the plan of the subquery that `call` calls, if its calls may be made in batches.
    pub(super) fn batched_plan(&self, call: &Call) -> Option<&Arc<PhysicalPlan>> {
        let subquery = self.on_demand.as_ref()?.get(&call.subquery_slot()?)?;
        subquery.is_batched.then_some(&subquery.plan)
    }

    /// Evaluates an expression for one row, and runs the subqueries that evaluation reaches.
    pub(crate) async fn eval_row(&self, eval: &EvalContext, expr: &Expr, row: &[Datum]) -> Result<Datum> {
        // A small expression has no checkpoint of its own, but a statement can have thousands for each row.
        eval.check_killed()?;
        if (self.on_demand.is_none() && self.statement.programs.is_none()) || !expr.runs_subquery() {
            return expr.eval_row(eval, row);
        }
        self.eval_with_subqueries(eval, expr, row).await
    }

    fn eval_with_subqueries<'a>(
        &'a self,
        eval: &'a EvalContext,
        expr: &'a Expr,
        row: &'a [Datum],
    ) -> BoxFuture<'a, Result<Datum>> {
        Box::pin(async move {
            let mut evaluation = Evaluation::new(eval, row);
            let mut progress = evaluation.start(expr)?;
            loop {
                progress = match progress {
                    Progress::Done(value) => return Ok(value),
                    Progress::Subquery { call, outer_values } => {
                        let value = self.call_subquery(call, outer_values).await?;
                        evaluation.resume(value)?
                    }
                };
            }
        })
    }

    async fn call_subquery(&self, call: &Call, outer_values: Vec<Datum>) -> Result<Datum> {
        if let Some(programs) = self.statement.programs.as_ref().filter(|_| call.is_stored_function()) {
            return programs.call(call, outer_values, &self.eval.warnings).await;
        }
        let subquery = call.subquery_slot().and_then(|slot| self.on_demand.as_ref()?.get(&slot));
        let OnDemandSubquery { plan, kind, slots, results, .. } =
            subquery.ok_or_else(|| Error::internal("a called subquery has no plan"))?;
        if call.func.volatility < Volatility::Volatile {
            return results.get_or_run(plan, *kind, slots, outer_values, self).await;
        }
        let inner = self.with_params(slots.iter().copied().zip(outer_values));
        subquery_value(plan, *kind, &inner).await
    }
}

/// Runs a subquery and returns its value.
pub(crate) async fn subquery_value(
    plan: &PhysicalPlan,
    kind: SubqueryKind,
    ctx: &ExecContext,
) -> Result<Datum> {
    // A second row of a scalar subquery is an error.
    let mut rows = demand::open(plan, if kind == SubqueryKind::Exists { 1 } else { 2 }, ctx)?;
    let mut value: Option<Datum> = None;
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        if batch.num_rows() == 0 {
            continue;
        }
        if kind == SubqueryKind::Exists {
            return Ok(Datum::bool(true));
        }
        if value.is_some() || batch.num_rows() > 1 {
            return Err(Error::SubqueryNotOneRow);
        }
        value = Some(rutile_types::array::datum_at(batch.column(0), &plan.schema.columns[0].ty, 0));
    }
    Ok(match kind {
        SubqueryKind::Exists => Datum::bool(false),
        SubqueryKind::Scalar => value.unwrap_or(Datum::Null),
    })
}
