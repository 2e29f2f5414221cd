//! System tables for the process list, the optimizer trace, and system and status variables.

use std::sync::Arc;

use rutile_planner::context::VariableScope;
use rutile_schema::model::variables::StoredVariable;
use rutile_types::Datum;

use super::{Row, cluster, opt_string, string, uint};
use crate::context::StatementContext;

pub async fn process_list(ctx: &StatementContext) -> Vec<Row> {
    let row = |process: crate::context::ProcessInfo| {
        vec![
            uint(process.id),
            string(process.user),
            string(process.host),
            opt_string(process.database),
            string(process.command),
            Datum::Int(process.seconds as i64),
            string(process.state),
            opt_string(process.info),
        ]
    };
    cluster::processes(ctx).await.into_iter().map(row).collect()
}

/// Returns the rows of `OPTIMIZER_TRACE`: the plan of the last traced statement.
pub fn optimizer_trace(ctx: &StatementContext) -> Vec<Row> {
    let row = |(query, trace): (String, String)| {
        let lacks_privileges = Datum::bool(trace.is_empty());
        vec![string(query), string(trace), Datum::Int(0), lacks_privileges]
    };
    ctx.environment.optimizer_trace().into_iter().map(row).collect()
}

/// Returns the rows of a `performance_schema` variables or status table.
pub async fn variables(ctx: &StatementContext, table: &str) -> Vec<Row> {
    if table.ends_with("_status") {
        ctx.environment.load_status().await;
    }
    let pairs = match table {
        "global_variables" => ctx.environment.variables(VariableScope::Global),
        "session_variables" => ctx.environment.variables(VariableScope::Session),
        "global_status" => ctx.environment.status(VariableScope::Global),
        _ => ctx.environment.status(VariableScope::Session),
    };
    pairs.into_iter().map(|(name, value)| vec![string(name), string(value)]).collect()
}

/// Returns the rows of `performance_schema.persisted_variables`.
pub fn persisted_variables(ctx: &StatementContext) -> Vec<Row> {
    let schema = ctx.catalog.as_ref().map_or_else(|| Arc::clone(&ctx.schema), |catalog| catalog.snapshot());
    let row = |stored: &StoredVariable| {
        vec![string(stored.name.as_str()), stored.value.as_deref().map_or(Datum::Null, string)]
    };
    schema.variables().persisted().map(row).collect()
}
