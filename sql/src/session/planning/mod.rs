//! The session's entry points into the binder and optimizer: SQL bindings, plan baselines and the
//! non-prepared plan cache.

pub(crate) mod baseline;
pub mod non_prepared;

use std::sync::Arc;

use rutile_catalog::model::TableInfo;
use rutile_error::Result;
use rutile_parser::ParseOptions;
use rutile_parser::ast::{ExplainTarget, Statement};
use rutile_parser::parse_one;
use rutile_planner::binder;
use rutile_planner::binder::BindContext;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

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
