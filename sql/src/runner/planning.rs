//! The planning step: plan caches, SQL bindings, and the entry points into the binder and optimizer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;

use super::authorize::check_explain;
use super::{Runner, Source, StatementRequest};
use crate::plan_cache::{CachedPlan, PlanCacheEntry};
use rutile_catalog::model::TableInfo;
use rutile_error::Result;
use rutile_parser::ParseOptions;
use rutile_parser::ast::{ExplainTarget, Statement};
use rutile_parser::parse_one;
use rutile_planner::binder;
use rutile_planner::binder::BindContext;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;
use rutile_planner::plan::explain::describe;
use rutile_planner::plan::explain_format::tidb_json;

/// Name of the trace table. Queries that read it are not traced.
const OPTIMIZER_TRACE_TABLE: &str = "OPTIMIZER_TRACE";

impl Runner<'_> {
    /// Returns the source's cached plan if it is still valid, or builds a new one.
    pub(super) fn plan(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
        ctx: &StatementContext,
    ) -> Result<Arc<Plan>> {
        let statement = match source {
            Source::Statement(statement) => statement,
            Source::Filter { columns, rows, condition } => {
                let ctx = BindContext { statement: ctx, param_types: &binder::param_types(&ctx.eval) };
                return binder::plan_filter(columns, rows, condition, ctx).map(Arc::new);
            }
        };
        if ctx.txn.locks_reads() {
            // Plans of other transactions lock nothing.
            return plan(statement, request.params.len(), ctx).map(Arc::new);
        }
        let in_transaction = self.txn.open.is_some();
        let cached = match request.cache_entry.as_deref() {
            Some(PlanCacheEntry::Ready(ready)) => Some(&ready.cached),
            _ => self.prepared_plan.as_deref().and_then(Option::as_ref),
        };
        if let Some(cached) = cached
            && cached.key.matches(ctx, in_transaction)
            && cached.plan.accepts(&ctx.eval.params)
        {
            self.frame.state.plan_from_cache.store(true, Ordering::Relaxed);
            return Ok(Arc::clone(&cached.plan));
        }
        let plan = Arc::new(self.plan_with_baseline(statement, request, ctx)?);
        if let Some(slot) = &mut self.prepared_plan {
            **slot = plan.cacheable.then(|| CachedPlan::new(&plan, ctx, in_transaction));
        }
        Ok(plan)
    }

    /// Records the plan for `information_schema.OPTIMIZER_TRACE`. The trace is empty if the account may not
    /// EXPLAIN the statement.
    pub(super) fn trace_plan(&self, request: &StatementRequest, plan: &Plan) {
        if plan.tables().any(|table| table.name == OPTIMIZER_TRACE_TABLE) {
            return;
        }
        if check_explain(&self.frame.state.access(), plan).is_err() {
            *self.frame.state.optimizer_trace.lock() = Some(Default::default());
            return;
        }
        let nodes: serde_json::Value =
            serde_json::from_str(&tidb_json(&describe(plan, &|_| None, &|_| None), false))
                .unwrap_or_default();
        let steps = json!([{ "join_optimization": { "plan": nodes } }]);
        let trace = match self.frame.settings().traces_in_one_line {
            true => json!({ "steps": steps }).to_string(),
            false => format!("{:#}", json!({ "steps": steps })),
        };
        let text = String::from_utf8_lossy(&request.text).trim_end_matches([';', ' ', '\n']).to_owned();
        *self.frame.state.optimizer_trace.lock() = Some((text, trace));
    }
}

/// Binds and optimizes a statement, applying the hints of a matching SQL binding.
///
/// # Errors
///
/// Fails if the statement cannot be bound or optimized, for example because it names an unknown table or
/// column.
pub fn plan(statement: &Statement, params: usize, ctx: &StatementContext) -> Result<Plan> {
    let param_types = binder::param_types(&ctx.eval);
    let bind_ctx = BindContext { statement: ctx, param_types: &param_types };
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
    let options = ParseOptions::from_sql_mode(ctx.settings.plan.sql_mode);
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
    binder::view_columns(db, view, BindContext { statement: ctx, param_types: &[] }).map(drop)
}
