//! CREATE TABLE … SELECT: creates a hidden table, fills it with an INSERT in this session, and then makes it
//! public.

use std::sync::Arc;

use super::{Caller, QueryResult, definition, table_locks, transaction};
use crate::runner::{StatementRequest, authorize, past, planning};
use rutile_ddl::create_select;
use rutile_error::{Error, Result};
use rutile_parser::ast::{CreateTable, Insert, InsertSource, ObjectName, Statement};

/// Runs the statement. No table is left behind on failure.
pub(crate) async fn create_table_select(
    caller: &mut Caller<'_>,
    create: &CreateTable,
    mut request: StatementRequest,
) -> Result<QueryResult> {
    let Some(select) = &create.select else {
        return Err(Error::internal("CREATE TABLE has no SELECT clause"));
    };
    let statement = Statement::CreateTable(Box::new(create.clone()));
    definition::check_schema_change(caller)?;
    let (ctx, _fence) = table_locks::lock_for(caller, &statement, &request).await?;
    let query = Statement::Query(select.query.clone());
    let mut plan = planning::plan(&query, request.params.len(), &ctx);
    while ctx.past.is_missing() {
        Box::pin(past::open_missing(caller.frame, &ctx)).await?;
        plan = planning::plan(&query, request.params.len(), &ctx);
    }
    // The rows must be those of the times from which the columns are derived.
    request.past_times.clone_from(&ctx.past.times.lock());
    // MySQL opens the tables of the query before it checks the new name.
    if !matches!(plan, Err(Error::NoSuchTable { .. })) && create_select::exists(create, &ctx)? {
        return Ok(QueryResult::Ok(caller.ok()));
    }
    let plan = plan?;
    authorize::check_privileges(&plan, caller.frame)?;
    let columns = &plan.schema().columns;
    let catalog = Arc::clone(&caller.frame.instance().catalog);
    let pending_table = create_select::begin(create, columns, &ctx, &catalog).await?;
    definition::record_temporary_table_change(caller, &statement);
    let insert = Insert {
        replace: select.replace,
        ignore: select.ignore,
        table: ObjectName { name: pending_table.table.name.clone(), ..create.name.clone() },
        partitions: Vec::new(),
        columns: columns.iter().map(|column| column.name.clone()).collect(),
        has_columns: true,
        source: InsertSource::Query(select.query.clone()),
        row_alias: None,
        on_duplicate: Vec::new(),
    };
    let mut insert_result = Box::pin(caller.run(&Statement::Insert(Box::new(insert)), &request)).await;
    if !create.temporary
        && let Err(error) = Box::pin(transaction::commit_open_txn(caller)).await
    {
        insert_result = Err(error);
    }
    Box::pin(create_select::end(pending_table, insert_result.is_ok(), &ctx, &catalog)).await?;
    insert_result
}
