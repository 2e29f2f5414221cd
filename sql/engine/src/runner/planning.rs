//! The planning step: the plan cache, SQL bindings, and the entry points into the binder and optimizer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_base::checkpoint::UNCHARGED_BYTES_MAX;
use rutile_base::memory::measure;
use rutile_base::trace::{Span, SpanKind};
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::StatementContext;
use rutile_expr::Expr;
use rutile_expr::expr::eval::infer_type;
use rutile_parser::ast::{ExplainTarget, Statement};
use rutile_parser::{ParseOptions, parse_first, parse_one};
use rutile_planner::binder;
use rutile_planner::plan::InsertSource;
use rutile_planner::plan::explain::describe;
use rutile_planner::plan::explain_format::tidb_json;
use rutile_planner::plan::{Plan, PlanBody};
use rutile_schema::model::{TableId, TableInfo};
use rutile_statistics::Analysis;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::authorize::check_explain;
use super::{Runner, Source, StatementRequest};
use crate::instance::Instance;
use crate::plan_cache;
use crate::plan_cache::cached_plan::is_same_plan;

/// Name of the trace table. Queries that read it are not traced.
const OPTIMIZER_TRACE_TABLE: &str = "OPTIMIZER_TRACE";

/// Maximum number of loads for one statement. A second load is needed if an analysis is evicted or replaced
/// during the first.
const ANALYSIS_LOADS_MAX: u32 = 2;

/// The analyses that one statement loads. Planning does no I/O: it notes which analyses are missing, and the
/// statement is planned again once they have been loaded.
#[derive(Default)]
pub(super) struct AnalysisLoads {
    loaded: Vec<Arc<Analysis>>,
    missing: Vec<TableId>,
    count: u32,
}

impl AnalysisLoads {
    /// Makes the loaded analyses available to the planning in `ctx`.
    pub(super) fn provide(&self, ctx: &mut StatementContext) {
        ctx.planning_statistics.get_mut().loaded.clone_from(&self.loaded);
    }

    /// Returns whether the planning in `ctx` has missed analyses that [`AnalysisLoads::load`] should load.
    pub(super) fn take_missing(&mut self, ctx: &mut StatementContext) -> bool {
        self.missing = std::mem::take(&mut ctx.planning_statistics.get_mut().missing);
        !self.missing.is_empty() && self.count < ANALYSIS_LOADS_MAX
    }

    /// Loads the missing analyses. If that fails, the statement is planned with their summaries. There is no
    /// timeout, so that plans do not depend on timing.
    pub(super) async fn load(&mut self, instance: &Instance, cancel: &CancellationToken) {
        let load = instance.statistics.load_analyses(&instance.client, &self.missing);
        let loaded = cancel.run_until_cancelled(load).await;
        match loaded.unwrap_or(Err(Error::QueryInterrupted)) {
            Ok(analyses) => {
                self.loaded.extend(analyses);
                self.count += 1;
            }
            Err(error) => {
                tracing::info!(%error, "cannot load statistics; planning without those of columns");
                self.count = ANALYSIS_LOADS_MAX;
            }
        }
    }
}

impl Runner<'_> {
    /// Returns a cached plan that applies to this execution, or builds a new one. The values of a cached
    /// plan's slots are added to the parameters in `ctx`.
    pub(super) fn plan(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
        ctx: &mut StatementContext,
    ) -> Result<Arc<Plan>> {
        let _span = Span::start(SpanKind::Step, "plan");
        self.frame.statement.prepared_locks = None;
        *ctx.inserted_rows.get_mut() = None;
        let (plan, bytes) = measure(|| self.find_or_build_plan(source, request, ctx));
        let plan = plan?;
        keep_charged(bytes, ctx)?;
        Ok(plan)
    }

    fn find_or_build_plan(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
        ctx: &mut StatementContext,
    ) -> Result<Arc<Plan>> {
        let statement = match source {
            Source::Statement(statement) => statement,
            Source::Reversal(reversal) => return super::reversal::plan(reversal, ctx).map(Arc::new),
            Source::Filter { columns, rows, condition } => {
                let param_types = ctx.param_types();
                let ctx = ctx.bind_context(&param_types);
                return binder::plan_filter(columns, rows, condition, ctx).map(Arc::new);
            }
        };
        if let Some(cached) = &request.program_plan {
            let (plan, locks) = cached.get_or_build(&self.frame.settings(), ctx, |ctx| {
                self.expose_memory(ctx);
                plan(statement, request.params.len(), ctx)
            })?;
            self.frame.statement.prepared_locks = locks;
            return Ok(plan);
        }
        let Some(cached) = &request.cached else {
            self.expose_memory(ctx);
            let (mut plan, is_latest) = self.plan_with_baseline(statement, request, ctx)?;
            if let (Statement::Explain(explain), PlanBody::Explain(body)) = (statement, &mut plan.body)
                && is_latest
                && matches!(explain.target, ExplainTarget::Statement(_))
            {
                self.explain_cached_plan(&mut body.target, explain.statement_offset, ctx);
            }
            if let PlanBody::Delete(delete) = &mut plan.body {
                delete.expired.clone_from(&request.expired);
            }
            return Ok(Arc::new(plan));
        };
        let settings = self.frame.settings();
        let is_text = request.prepared.is_none();
        let (found, plan) = match cached.find(&settings, ctx) {
            Some((found, plan)) => {
                self.frame.state.plan_from_cache.store(true, Ordering::Relaxed);
                (Some(found), plan)
            }
            None => {
                self.expose_memory(ctx);
                let parsed = if is_text && !cached.shape.arguments.is_empty() {
                    Some(ctx.eval.interruptible(|| parse_first(&request.text, cached.shape.options))?)
                } else {
                    None
                };
                // A literal can cause a warning, for example as the name of a collation.
                let own_warnings =
                    parsed.as_ref().map(|parsed| &parsed.warnings).filter(|own| **own != request.warnings);
                if let Some(warnings) = own_warnings {
                    self.frame.warnings.clear();
                    for Warning { level, code, message } in warnings {
                        self.frame.warnings.push(*level, *code, message.clone());
                    }
                }
                let statement = parsed.as_ref().map_or(statement, |parsed| &parsed.statement);
                let cache = Arc::clone(&self.frame.instance().plan_cache);
                cache.plan(cached, &settings, ctx, |ctx| {
                    let (plan, is_latest) = self.plan_with_baseline(statement, request, ctx)?;
                    Ok((plan, is_latest && own_warnings.is_none()))
                })?
            }
        };
        self.frame.statement.prepared_locks = found.as_ref().map(|found| Arc::clone(&found.locks));
        if let Some(found) = found.filter(|_| is_text && self.frame.statement.summary.is_none()) {
            self.frame.statement.summary = Some(found.summary.get(|| self.frame.summary(&request.text)));
        }
        Ok(plan)
    }

    /// Lets the memory backstop see the charges of a statement that has no plan yet.
    fn expose_memory(&self, ctx: &StatementContext) {
        self.frame.state.connection.activity.lock().add_memory(&ctx.memory);
    }

    /// Replaces the target of EXPLAIN by the cached plan that the statement would run with, if the two plans
    /// differ.
    fn explain_cached_plan(&self, target: &mut Plan, offset: usize, ctx: &mut StatementContext) {
        let settings = self.frame.settings();
        let text = ctx.text.slice(offset.min(ctx.text.len())..);
        let shape = plan_cache::shape(&text, ctx.database.as_deref(), &settings, false);
        let Some(Ok(cached)) = shape.map(|shape| self.frame.instance().plan_cache.get(shape)) else { return };
        let whole_text = std::mem::replace(&mut ctx.text, text);
        let params = ctx.eval.params.len();
        let found = cached.find(&settings, ctx);
        ctx.text = whole_text;
        let mut found = found.map(|(_, plan)| Arc::unwrap_or_clone(plan));
        if let Some(rows) = ctx.inserted_rows.get_mut().take()
            && let Some(Plan { body: PlanBody::Insert(insert), .. }) = &mut found
        {
            insert.source = InsertSource::Values(rows);
        }
        match found {
            Some(plan) if !is_same_plan(&plan, target, &|_, _| true) => {
                *target = plan;
                ctx.eval.note(&Error::ExplainsCachedPlan);
            }
            _ => ctx.params_mut().truncate(params),
        }
    }

    /// Records the plan for `information_schema.OPTIMIZER_TRACE`. The trace is empty if the account may not
    /// EXPLAIN the statement, or may not read the program that it belongs to.
    pub(super) fn trace_plan(&self, request: &StatementRequest, plan: &Plan) {
        if plan.tables().any(|table| table.name == OPTIMIZER_TRACE_TABLE) {
            return;
        }
        if self.frame.hides_statements
            || check_explain(&self.frame.identity.security_context(), plan).is_err()
        {
            *self.frame.state.optimizer_trace.lock() = Some(Default::default());
            return;
        }
        let nodes: serde_json::Value =
            serde_json::from_str(&tidb_json(&describe(plan, &|_| None, &|_| None), false))
                .unwrap_or_default();
        let steps = json!([{ "join_optimization": { "plan": nodes } }]);
        let trace = if self.frame.settings().traces_in_one_line {
            json!({ "steps": steps }).to_string()
        } else {
            format!("{:#}", json!({ "steps": steps }))
        };
        let text = String::from_utf8_lossy(&request.text).trim_end_matches([';', ' ', '\n']).to_owned();
        *self.frame.state.optimizer_trace.lock() = Some((text, trace));
    }
}

/// Charges the `bytes` that planning has left allocated until the statement ends.
pub(super) fn keep_charged(bytes: usize, ctx: &StatementContext) -> Result<()> {
    Ok(ctx.memory.grow(bytes.saturating_sub(UNCHARGED_BYTES_MAX))?)
}

/// Replaces the slots of a cached plan, which start at `first_slot`, by their values in the expression that
/// an out-of-range error quotes.
pub(super) fn with_slot_values(mut error: Error, first_slot: usize, ctx: &StatementContext) -> Error {
    let message = match &mut error {
        Error::ValueOutOfRange { expression, .. } => expression,
        Error::Relayed { state, message, .. } if state.as_str() == "22003" => message,
        _ => return error,
    };
    let mut parts = message.split('?');
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let slot = part[..part.len() - rest.len()].parse::<usize>().ok().filter(|slot| *slot >= first_slot);
        replaced += &match slot.and_then(|slot| ctx.eval.params.get(slot)) {
            Some(value) => format!("{}{rest}", Expr::literal(value.clone(), infer_type(value))),
            None => format!("?{part}"),
        };
    }
    *message = replaced;
    error
}

/// Binds and optimizes a statement, applying the hints of a matching SQL binding.
///
/// # Errors
///
/// Fails if the statement cannot be bound or optimized, for example because it names an unknown table or
/// column.
pub fn plan(statement: &Statement, params: usize, ctx: &StatementContext) -> Result<Plan> {
    let param_types = ctx.param_types();
    let bind_ctx = ctx.bind_context(&param_types);
    let Some(hinted) = apply_binding(statement, ctx) else {
        return binder::plan(statement, params, bind_ctx);
    };
    let mut plan = binder::plan(&hinted, params, bind_ctx)?;
    plan.from_binding = true;
    Ok(plan)
}

/// Returns the statement rewritten with the hints of its SQL binding, if it has one.
fn apply_binding(statement: &Statement, ctx: &StatementContext) -> Option<Statement> {
    let session_bindings = ctx.environment.bindings();
    let scopes = [&session_bindings, ctx.schema.bindings()];
    if scopes.iter().all(|bindings| bindings.entries.is_empty()) {
        return None;
    }
    let (mut explain, text) = match statement {
        Statement::Explain(explain) => (Some(explain.clone()), ctx.text.get(explain.statement_offset..)?),
        Statement::Query(_) | Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_) => {
            (None, &ctx.text[..])
        }
        _ => return None,
    };
    let options =
        ParseOptions::from_sql_mode(ctx.settings.plan.sql_mode).with_name_case(ctx.schema.name_case());
    let database = ctx.database.as_deref().unwrap_or_default();
    let text = scopes.iter().find_map(|bindings| bindings.apply(text, database, options))?;
    let parsed = parse_one(&text, options).ok()?.statement;
    Some(match &mut explain {
        None => parsed,
        Some(explain) => {
            explain.target = ExplainTarget::Statement(parsed);
            Statement::Explain(explain.clone())
        }
    })
}

/// Checks that every object that the view references exists.
///
/// # Errors
///
/// Fails if the view's query can no longer be bound.
pub fn check_view(db: &str, view: &Arc<TableInfo>, ctx: &StatementContext) -> Result<()> {
    binder::view_columns(db, view, ctx.bind_context(&[])).map(drop)
}
