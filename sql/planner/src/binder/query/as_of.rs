//! Binding of `FROM t AS OF TIMESTAMP e`: the name resolves in the schema of that time.
//!
//! Binding does no I/O. If the time has not been opened yet, it fails, and the caller evaluates the
//! expression with [`evaluate_time`], opens that time and binds the statement again.

use std::rc::Rc;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_schema::model::{TableInfo, TableKind};
use rutile_types::Datum;

use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{BindContext, Binder, ExprScope};
use crate::plan::AsOf;

/// Evaluates the expression of an `AS OF TIMESTAMP` clause, as the result of `UNIX_TIMESTAMP`.
///
/// # Errors
///
/// Fails if the expression is invalid, refers to a column, or has a subquery, a stored function or a side
/// effect.
pub fn evaluate_time(time: &ast::Expr, ctx: BindContext<'_>) -> Result<Datum> {
    let not_constant = || Error::InvalidAsOfTimestamp {
        reason:
            "it cannot have a subquery, a stored function or a side effect; assign it to a variable first"
                .to_owned(),
    };
    if time.any(&mut ast::Expr::is_subquery) {
        return Err(not_constant());
    }
    let seconds = ast::Function::call("UNIX_TIMESTAMP", vec![time.clone()]);
    let mut binder = Binder::new(ctx, ctx.param_types.len());
    let chain = Rc::new(ScopeChain::default());
    let bound = binder.bind_expr(&seconds, &mut ExprScope::new(&chain, Clause::Values))?;
    if binder.properties.has_side_effects() || !binder.routines.is_empty() {
        return Err(not_constant());
    }
    bound.eval_scalar(ctx.eval)
}

/// Like `resolve_table`, for the base table that had this name at `time`.
pub(super) fn resolve_past_table(
    ctx: BindContext<'_>,
    name: &ast::ObjectName,
    time: &ast::Expr,
) -> Result<(String, Arc<TableInfo>, Arc<AsOf>)> {
    let db = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?;
    if ctx.schema.table(db, &name.name).is_some_and(|table| table.id.is_temporary()) {
        return Err(Error::not_supported("AS OF TIMESTAMP on a temporary table"));
    }
    let case = ctx.schema.name_case();
    let access = ctx.environment.security_context();
    let table_name = case.stored(&name.name);
    access.check_table(Privileges::SELECT, db, &table_name)?;
    // `find` always fails for the callers that bind definitions, because they open no past times.
    let opened = ctx.history.find(time);
    let (as_of, schema) =
        opened.ok_or_else(|| Error::not_supported("AS OF TIMESTAMP in the definition of a view or table"))?;
    // A grant may have arrived since the time was opened, and later errors would tell which tables and
    // columns existed.
    access.check_past(as_of.schema_version)?;
    let Some((entry, table)) = schema.database(db).zip(schema.permanent(db, &name.name)) else {
        return Err(Error::NoSuchTable { db: case.stored(db), table: table_name });
    };
    match table.kind {
        TableKind::Base => Ok((entry.info.name.clone(), Arc::clone(table), as_of)),
        TableKind::System => Err(Error::not_supported("AS OF TIMESTAMP on a system table")),
        TableKind::View => Err(Error::not_supported(
            "AS OF TIMESTAMP on a view; use START TRANSACTION READ ONLY AS OF TIMESTAMP",
        )),
    }
}
