//! HANDLER: cursors over the indexes of a table (MySQL manual, "HANDLER Statement").
//!
//! A handler holds only a table name, a position and a metadata lock, which it gives up at the session's next
//! statement if another session waits for it. Each read is a SELECT that the statement runner plans,
//! authorizes and executes.

mod cursor;

use std::collections::HashMap;
use std::sync::Arc;

use rutile_cluster::metadata_lock::{LockOwner, LockSet, LockWait};
use rutile_error::{Error, Result};
use rutile_executor::context::{Output, ResultRows, StatementContext};
use rutile_expr::OnBadValue;
use rutile_parser::NameCase;
use rutile_parser::ast::{
    Expr, FlushTarget, HandlerRead, HandlerStart, IndexHint, IndexHintKind, IndexHintScope, Limit, Literal,
    MaintenanceOp, ObjectName, ProgramKind, Query, Select, SelectItem, SetExpr, Statement, TableFactor,
    TableHandler, TableRef,
};
use rutile_planner::plan::schema::Schema;
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{IndexInfo, InfoSchema, TableInfo, TableKind};
use rutile_schema::table::constraint::{self, ColumnSlot};
use rutile_types::Datum;
use rutile_types::array::datum_at;

use self::cursor::{Position, RowOrder, Scan};
use crate::commands::{Caller, QueryResult};
use crate::runner::{StatementRequest, authorize, planning};
use crate::transaction::OpenTransaction;

/// Memory charged for a handler besides its name, mostly for the key in its cursor.
const HANDLER_BYTES: usize = 4 << 10;

/// The open handlers of a session, by lower-case name. As in MySQL, `lower_case_table_names` does not apply
/// to it.
#[derive(Default)]
pub struct OpenHandlers(HashMap<String, OpenHandler>);

struct OpenHandler {
    database: String,
    table: String,
    /// The end of the last read. It is disregarded when another order is read, also after a schema change.
    cursor: Option<(RowOrder, Position)>,
    lock: Option<LockSet>,
    _reservation: rutile_base::Reservation,
}

impl OpenHandlers {
    /// Returns whether the session has no open handler.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Releases the metadata locks that other sessions wait for. Their handlers start over at their next
    /// read. As in MySQL, a statement that opens no tables leaves them alone.
    pub fn yield_locks(&mut self, statement: &Statement) {
        use Statement as S;
        if self.0.is_empty() {
            return;
        }
        let opens_tables = match statement {
            S::Begin(_) | S::Commit(_) | S::Rollback(_) | S::Xa(_) => false,
            S::Savepoint(_) | S::RollbackTo(_) | S::ReleaseSavepoint(_) => false,
            S::UnlockTables | S::LockInstance { .. } | S::Use(_) | S::CreateDatabase(_) => false,
            S::DropTable(_) | S::DropView(_) | S::RenameTable(_) | S::TruncateTable(_) => false,
            S::Flush { targets, .. } => targets
                .iter()
                .any(|target| matches!(target, FlushTarget::Tables { names, read_lock: true } if !names.is_empty())),
            S::Handler(handler) => match &**handler {
                TableHandler::Open { table, alias } => self.get(alias.as_ref().unwrap_or(&table.name)).is_err(),
                TableHandler::Read(read) => {
                    self.get(&read.name).is_ok_and(|open| open.lock.as_ref().is_none_or(LockSet::is_contested))
                }
                TableHandler::Close(_) => false,
            },
            _ => true,
        };
        if opens_tables {
            self.release_contested();
        }
    }

    /// Releases the metadata locks that other sessions wait for, and returns whether there were any.
    fn release_contested(&mut self) -> bool {
        let mut has_released = false;
        for handler in self.0.values_mut() {
            if handler.lock.take_if(|lock| lock.is_contested()).is_some() {
                handler.cursor = None;
                has_released = true;
            }
        }
        has_released
    }

    /// Closes the handlers of the tables that a schema change of the session names, and rewinds those
    /// that it flushes.
    pub fn release_for(
        &mut self,
        schema: &InfoSchema,
        statement: &Statement,
        current_database: Option<&str>,
    ) {
        let case = schema.name_case();
        let is_on = |handler: &OpenHandler, name: &ObjectName| {
            let database = name.schema.as_deref().or(current_database).unwrap_or_default();
            case.same_table((&handler.database, &handler.table), (database, &name.name))
        };
        let (sources, trigger_table);
        let redefined: Vec<&ObjectName> = match statement {
            Statement::CreateTable(create) => {
                sources = create.sources();
                sources.iter().chain([&create.name]).collect()
            }
            Statement::AlterTable(alter) => vec![&alter.table],
            Statement::DropTable(drop) => drop.names.iter().collect(),
            Statement::RenameTable(pairs) => pairs.iter().flat_map(|(from, to)| [from, to]).collect(),
            Statement::TruncateTable(name) => vec![name],
            Statement::CreateIndex(create) => vec![&create.table],
            Statement::DropIndex(drop) => vec![&drop.table],
            Statement::CreateTrigger(create) => vec![&create.table],
            Statement::DropProgram { kind: ProgramKind::Trigger, name, .. } => {
                let database = name.schema.as_deref().or(current_database).unwrap_or_default();
                let Some(table) = rutile_ddl::lookup::table_of_trigger(schema, database, &name.name) else {
                    return;
                };
                trigger_table = ObjectName { schema: Some(database.to_owned()), name: table.name.clone() };
                vec![&trigger_table]
            }
            Statement::Analyze(analyze) => analyze.tables.iter().collect(),
            Statement::TableMaintenance { verb, tables } if *verb != MaintenanceOp::Checksum => {
                tables.iter().collect()
            }
            Statement::DropDatabase(drop) => {
                self.0.retain(|_, handler| !case.same_database(&handler.database, &drop.name));
                return;
            }
            Statement::Flush { targets, .. } => {
                for target in targets {
                    let FlushTarget::Tables { names, .. } = target else { continue };
                    for handler in self.0.values_mut() {
                        if names.is_empty() || names.iter().any(|name| is_on(handler, name)) {
                            handler.cursor = None;
                        }
                    }
                }
                return;
            }
            _ => return,
        };
        self.0.retain(|_, handler| !redefined.iter().any(|name| is_on(handler, name)));
    }

    /// Rewinds the handlers of the tables that the session has locked exclusively, such as the parents of a
    /// table that it renames, and releases their own locks.
    pub fn flush_exclusively_locked(&mut self, case: NameCase, locks: &LockOwner) {
        for handler in self.0.values_mut() {
            if locks.holds(&LockRequest::table(case, &handler.database, &handler.table, LockMode::Exclusive))
            {
                handler.lock = None;
                handler.cursor = None;
            }
        }
    }

    fn get(&mut self, name: &str) -> Result<&mut OpenHandler> {
        let unknown = || Error::UnknownTable { table: name.to_owned(), clause: "HANDLER".to_owned() };
        self.0.get_mut(&name.to_lowercase()).ok_or_else(unknown)
    }
}

/// Runs a HANDLER statement.
pub(crate) async fn table_handler(
    caller: &mut Caller<'_>,
    handler: &TableHandler,
    request: &StatementRequest,
) -> Result<QueryResult> {
    if caller.txn.locked_tables.is_some() {
        return Err(Error::LockOrActiveTransaction);
    }
    let ctx = caller.statement_context(request, false);
    match handler {
        TableHandler::Read(read) => {
            let _reading = lock_for_read(caller, &read.name, request, &ctx).await?;
            let ctx = caller.statement_context(request, false);
            // The lock for reading ends with the statement, also in a transaction.
            let in_use = caller.txn.open.as_ref().map(OpenTransaction::tables_in_use).unwrap_or_default();
            let result = read_handler(caller, read, ctx).await;
            if let Some(open) = caller.txn.open.as_ref().filter(|open| !open.has_write_locks()) {
                open.release_tables(in_use);
            }
            return result;
        }
        TableHandler::Open { table, alias } => {
            let name = alias.as_ref().unwrap_or(&table.name);
            if caller.objects()?.handlers.get(name).is_ok() {
                return Err(Error::NonUniqTable { table: name.clone() });
            }
            let database = ctx.database_of(table)?;
            // A missing table may be about to appear.
            match handler_table(caller, database, &table.name, &ctx) {
                Ok(_) | Err(Error::NoSuchTable { .. }) => {}
                Err(error) => return Err(error),
            }
            let lock = Some(lock_handler(caller, database, &table.name, &ctx).await?);
            handler_table(caller, database, &table.name, &caller.statement_context(request, false))?;
            let mut reservation = caller.frame.state.memory.reserve();
            reservation.grow(HANDLER_BYTES + name.len())?;
            let handler = OpenHandler {
                database: database.to_owned(),
                table: table.name.clone(),
                cursor: None,
                lock,
                _reservation: reservation,
            };
            caller.objects()?.handlers.0.insert(name.to_lowercase(), handler);
        }
        TableHandler::Close(name) => {
            caller.objects()?.handlers.get(name)?;
            caller.objects()?.handlers.0.remove(&name.to_lowercase());
        }
    }
    Ok(QueryResult::Ok(caller.ok()))
}

/// Takes the metadata lock of a handler if it has given it up, and returns the lock for one read.
///
/// The read may wait for a session that then asks for an exclusive lock. As in MySQL, the handler releases
/// its lock and retries.
async fn lock_for_read(
    caller: &mut Caller<'_>,
    name: &str,
    request: &StatementRequest,
    ctx: &StatementContext,
) -> Result<LockSet> {
    loop {
        let handler = caller.objects()?.handlers.get(name)?;
        let database = handler.database.clone();
        let table = handler.table.clone();
        if handler.lock.is_none() {
            let lock = lock_handler(caller, &database, &table, ctx).await?;
            caller.objects()?.handlers.get(name)?.lock = Some(lock);
        }
        let reading = caller.frame.locks.new_set();
        if ctx.schema.temporary(&database, &table).is_some() {
            return Ok(reading);
        }
        let requests = [LockRequest::table(ctx.schema.name_case(), &database, &table, LockMode::SharedRead)];
        if reading.try_acquire(&requests) {
            return Ok(reading);
        }
        // A read does not wait for a table that no longer supports handlers.
        handler_table(caller, &database, &table, &caller.statement_context(request, false))?;
        let uses = caller.txn.open.as_ref().and_then(OpenTransaction::definitions);
        let locked = reading.acquire(&requests, LockWait { uses, ..ctx.lock_wait() }).await;
        match locked {
            Err(Error::Deadlock) if caller.objects()?.handlers.release_contested() => {}
            // The query waits again, and rolls back the transaction if it has to.
            Ok(()) | Err(Error::Deadlock | Error::LockLost) => return Ok(reading),
            Err(error) => return Err(error),
        }
    }
}

/// Takes the metadata lock of a handler, and checks that the table still exists.
async fn lock_handler(
    caller: &mut Caller<'_>,
    database: &str,
    table: &str,
    ctx: &StatementContext,
) -> Result<LockSet> {
    let lock = caller.frame.locks.new_set();
    if ctx.schema.temporary(database, table).is_none() {
        caller
            .runner()
            .acquire(
                &lock,
                vec![LockRequest::table(ctx.schema.name_case(), database, table, LockMode::Shared)],
            )
            .await?;
    }
    match caller.frame.schema(caller.txn).table(database, table) {
        Some(_) => Ok(lock),
        None => Err(Error::NoSuchTable { db: database.to_owned(), table: table.to_owned() }),
    }
}

/// Resolves the table of a handler. The privileges come first, so that no other error reveals its definition.
fn handler_table(
    caller: &Caller<'_>,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<Arc<TableInfo>> {
    let qualified = ObjectName { schema: Some(database.to_owned()), name: name.to_owned() };
    let query = Statement::Query(Box::new(Query::plain(SetExpr::Table(qualified))));
    authorize::check_privileges_in(&planning::plan(&query, 0, ctx)?, caller.frame, caller.txn)?;
    let missing = || Error::NoSuchTable { db: database.to_owned(), table: name.to_owned() };
    let table = ctx.schema.table(database, name).ok_or_else(missing)?;
    if table.kind != TableKind::Base {
        let name = format!("{database}.{}", table.name);
        return Err(Error::WrongObject { name, expected: "BASE TABLE" });
    }
    match table.engine() {
        "InnoDB" | "MyISAM" => Ok(Arc::clone(table)),
        _ => Err(Error::NoSuchEngineOption { table: table.name.clone() }),
    }
}

async fn read_handler(
    caller: &mut Caller<'_>,
    read: &HandlerRead,
    ctx: Arc<StatementContext>,
) -> Result<QueryResult> {
    let handler = caller.objects()?.handlers.get(&read.name)?;
    let database = handler.database.clone();
    let name = handler.table.clone();
    let cursor = handler.cursor.clone();
    let table = handler_table(caller, &database, &name, &ctx)?;
    let index = read.index.as_deref().map(|index| ordered_index(&table, index, &read.name)).transpose();
    // MySQL resolves the condition before the index.
    let index = index.map_err(|error| {
        let mut columns = read.where_.iter().flat_map(Expr::column_names);
        let unknown = columns.find(|column| table.column(&column.name).is_none());
        unknown.map_or(error, |column| Error::bad_field(column.to_string(), "field list"))
    })?;
    let key = match (&read.start, index) {
        (HandlerStart::Key(_, values), Some(index)) => {
            search_key(caller, values, &table, index, &ctx).await?
        }
        _ => Vec::new(),
    };
    let order = RowOrder::new(&table, index);
    let position = cursor.as_ref().filter(|(previous, _)| *previous == order).map(|(_, position)| position);
    let scan = Scan::new(&read.start, key, position);

    let name = ObjectName { schema: Some(database), name };
    let query = scan_query(read, name, index, &order, &scan);
    let wanted = match query.limit.as_ref().map(|limit| &limit.count) {
        Some(Expr::Literal(Literal::Int(count), _)) => *count,
        _ => 1,
    };
    let request = StatementRequest {
        text: ctx.text.clone(),
        params: scan.key.clone(),
        variable_types: Some(order.columns.iter().take(scan.key.len()).map(|c| c.ty.clone()).collect()),
        // The plan belongs to this read, not to the statement's text.
        program_plan: Some(Arc::default()),
        ..StatementRequest::default()
    };
    let statement = Statement::Query(Box::new(query));
    let QueryResult::Rows(result) = caller.run(&statement, &request).await? else {
        return Err(Error::internal("a query returned no result set"));
    };
    let schema = Arc::clone(&result.schema);
    let (batches, _reservation) = caller.runner().collect(result).await?;

    let width = schema.len() - order.columns.len();
    let last_row = batches.iter().rfind(|batch| batch.num_rows() > 0).map(|batch| {
        let columns = batch.columns().iter().zip(&schema.columns).skip(width);
        columns.map(|(array, column)| datum_at(array, &column.ty, batch.num_rows() - 1)).collect()
    });
    if wanted > 0 {
        let count: u64 = batches.iter().map(|batch| batch.num_rows() as u64).sum();
        caller.objects()?.handlers.get(&read.name)?.cursor =
            Some((order, scan.end(last_row, count < wanted)));
    }
    let visible: Vec<usize> = (0..width).collect();
    let batches = batches.iter().map(|batch| batch.project(&visible));
    let batches =
        batches.collect::<std::result::Result<_, _>>().map_err(|e| Error::internal(e.to_string()))?;
    let schema = Schema::new(schema.columns[..width].to_vec());
    Ok(caller.output_to_result(Output::Rows { schema, rows: ResultRows::Batches(batches) }, ctx))
}

/// Evaluates the values of a search. As in MySQL, they are converted as if they were stored in their columns.
async fn search_key(
    caller: &mut Caller<'_>,
    values: &[Expr],
    table: &TableInfo,
    index: &IndexInfo,
    ctx: &StatementContext,
) -> Result<Vec<Datum>> {
    if values.len() > index.columns.len() {
        return Err(Error::TooManyKeyParts { max: index.columns.len() });
    }
    let wrong_arguments = || Error::WrongArguments { to: "HANDLER ... READ".to_owned() };
    if values.iter().flat_map(Expr::column_names).any(|column| table.column(&column.name).is_some()) {
        return Err(wrong_arguments());
    }
    let mut eval = ctx.eval.for_folding();
    let mut key = Vec::with_capacity(values.len());
    for (value, part) in values.iter().zip(&index.columns) {
        let column = &table.columns[part.offset];
        let (value, ty) = caller.evaluate_one(value, ctx).await?;
        eval.on_bad_value = if column.ty.is_temporal() { OnBadValue::Fail } else { OnBadValue::Warn };
        let slot = ColumnSlot { table: &table.name, column, row: 1 };
        key.push(constraint::convert(&eval, value, &ty, slot).map_err(|_| wrong_arguments())?);
    }
    Ok(key)
}

/// Returns the index that a read follows. It must have one entry for each row.
fn ordered_index<'t>(table: &'t TableInfo, name: &str, handler: &str) -> Result<&'t IndexInfo> {
    match table.index(name).filter(|index| index.state.is_public()) {
        Some(index) if index.is_ordered() => Ok(index),
        Some(_) => Err(Error::NoSuchEngineOption { table: handler.to_owned() }),
        None => Err(Error::KeyDoesNotExist { key: name.to_owned(), table: handler.to_owned() }),
    }
}

/// Builds `SELECT *, order… FROM table FORCE INDEX (index) WHERE … ORDER BY order… LIMIT …`.
fn scan_query(
    read: &HandlerRead,
    name: ObjectName,
    index: Option<&IndexInfo>,
    order: &RowOrder,
    scan: &Scan,
) -> Query {
    let hint = index.filter(|index| !index.invisible).map(|index| IndexHint {
        kind: IndexHintKind::Force,
        scope: IndexHintScope::All,
        indexes: vec![index.name.clone()],
    });
    let table = TableFactor {
        alias: Some(read.name.clone()),
        index_hints: hint.into_iter().collect(),
        exposes_keys: true,
        ..TableFactor::new(name)
    };
    let order_items = order.columns.iter().map(|column| SelectItem::Expr {
        expr: column.expr(),
        alias: None,
        title: String::new(),
    });
    let select = Select {
        items: std::iter::once(SelectItem::Wildcard).chain(order_items).collect(),
        from: vec![TableRef::Table(table)],
        where_: scan.condition(order, read.where_.clone()),
        ..Select::default()
    };
    let one_row = || Limit { count: Expr::literal(Literal::Int(1)), offset: None };
    Query {
        order_by: scan.order_by(order),
        limit: Some(read.limit.clone().unwrap_or_else(one_row)),
        ..Query::plain(SetExpr::Select(Box::new(select)))
    }
}
