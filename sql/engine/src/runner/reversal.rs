//! The plan under which a transaction is undone. It computes nothing, but lists the tables and privileges, so
//! that the reversal is authorized, locked, retried and committed like any autocommit write.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::writer::reversal::{ChangedTable, Obstacle, Reversal};
use rutile_parser::ast::{Expr, Literal, Statement};
use rutile_planner::binder;
use rutile_planner::plan::{Plan, PlanProperties, TableUse};
use rutile_schema::model::InfoSchema;

/// Returns the obstacle if a table does not have the definition in `schema` that it had at the commit.
pub(crate) fn changed_definition(changed: &ChangedTable, schema: &InfoSchema) -> Option<Obstacle> {
    let reason = match schema.table_by_id(changed.table.id) {
        // The transaction may be a part of that change.
        _ if changed.table.change.is_some() => "its definition was being changed at the time",
        None => "it has since been dropped, truncated, rebuilt or bulk-loaded",
        Some((_, table)) if table.version != changed.table.version => "its definition has changed since",
        Some(_) => return None,
    };
    Some(changed.obstacle(reason))
}

/// Plans a reversal. Fails with `CannotUndo` if a definition has changed, and with error 1142 if the account
/// may not skip the triggers.
pub(super) fn plan(reversal: &Reversal, ctx: &StatementContext) -> Result<Plan> {
    let nothing = Statement::Do(vec![Expr::literal(Literal::Null)]);
    let mut plan = binder::plan(&nothing, 0, ctx.bind_context(&[]))?;
    plan.properties = PlanProperties { writes: true, ..PlanProperties::default() };
    for changed in &reversal.tables {
        if let Some(obstacle) = changed_definition(changed, &ctx.schema) {
            return Err(obstacle.into_error(reversal.id));
        }
        if !changed.table.triggers.is_empty() {
            ctx.environment
                .security_context()
                .check_skip_triggers(&changed.database.name, &changed.table.name)?;
        }
        let counts = reversal.changes.counts(&changed.table);
        let needed = [
            (counts.deleted, Privileges::INSERT),
            (counts.updated, Privileges::UPDATE),
            (counts.inserted, Privileges::DELETE),
        ];
        let needed = needed.into_iter().filter(|(rows, _)| *rows > 0).map(|(_, privilege)| privilege);
        let privileges = needed.fold(Privileges::SELECT, Privileges::or);
        plan.uses.push(TableUse {
            db: changed.database.name.clone(),
            table: Arc::clone(&changed.table),
            definer: None,
            view: None,
            as_of: None,
            writes: true,
            locks_exclusively: false,
            privileges,
            column_privileges: vec![privileges; changed.table.columns.len()],
            wildcard_privileges: privileges,
        });
    }
    Ok(plan)
}
