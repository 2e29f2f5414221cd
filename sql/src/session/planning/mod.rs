//! Where the session meets the rooms below it: planning, and what a failed commit means.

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

/// Binds and optimizes a statement, with the hints that are bound to its text.
pub fn plan(statement: &Statement, params: usize, ctx: &StatementContext) -> Result<Plan> {
    let param_types = binder::param_types(&ctx.eval);
    let names = BindContext { statement: ctx, param_types: &param_types };
    let Some(hinted) = hinted(statement, ctx) else { return binder::plan(statement, params, names) };
    let mut plan = binder::plan(&hinted, params, names)?;
    plan.bound = true;
    Ok(plan)
}

/// The statement with the hints of its binding, if it has one.
fn hinted(statement: &Statement, ctx: &StatementContext) -> Option<Statement> {
    let own = ctx.environment.bindings();
    let scopes = [&own, ctx.schema.bindings()];
    if scopes.iter().all(|bindings| bindings.all.is_empty()) {
        return None;
    }
    let (mut explain, text) = match statement {
        Statement::Explain(explain) => (Some(explain.clone()), ctx.text.get(explain.at..)?),
        Statement::Query(_) | Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_) => {
            (None, &ctx.text[..])
        }
        _ => return None,
    };
    let options = ParseOptions::of(ctx.settings.plan.sql_mode);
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

/// Whether everything is there that a view reads.
pub fn check_view(db: &str, view: &Arc<TableInfo>, ctx: &StatementContext) -> Result<()> {
    binder::view_columns(db, view, BindContext { statement: ctx, param_types: &[] }).map(drop)
}
