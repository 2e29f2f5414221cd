//! Binding of expressions that a table stores as SQL text: defaults, generated columns and CHECK constraints.

use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, registry};
use rutile_parser::{NameCase, ast};
use rutile_schema::model::{ColumnDefault, ColumnInfo, TableInfo};
use rutile_types::{Collation, FieldType, MysqlType};

use super::dml::insert::row_columns;
use super::mode::BindMode;
use super::scope::{Clause, Scope, ScopeChain};
use super::{BindContext, Binder, ExprScope};
use crate::context::{RowRules, TableRules};
use crate::plan::PlanProperties;
use crate::plan::schema::OutputColumn;

/// Binds the table's expression defaults. Returns each column's offset and its expression over the row
/// (`Expr::Column(offset)`).
///
/// # Errors
///
/// Fails if a stored default expression cannot be parsed or bound.
pub fn bind_defaults(db: &str, table: &TableInfo, ctx: BindContext<'_>) -> Result<Vec<(usize, Expr)>> {
    ctx.eval.interruptible(|| {
        defaults_over_row(ctx, BindMode::new(ctx.eval), &mut PlanProperties::default(), db, table)
    })
}

/// Binds the table's enforced CHECK constraints, generated columns and partitioning function.
///
/// # Errors
///
/// Fails if a stored expression cannot be parsed or bound.
pub fn bind_rules(table: &TableInfo, ctx: BindContext<'_>) -> Result<RowRules> {
    let eval = with_default_collation(ctx.eval);
    let mut definition = DefinitionBinder::new(BindContext { eval: &eval, ..ctx }, &table.columns);
    let row = row_scope(written_columns(&table.columns))?;
    let mut rules = RowRules { router: super::bind_router(table, ctx)?, ..RowRules::default() };
    ctx.eval.interruptible(|| {
        for check in table.checks.iter().filter(|check| check.enforced) {
            rules.checks.push((check.name.clone(), definition.bind(&check.expr, &row)?));
        }
        for (offset, column) in table.columns.iter().enumerate() {
            if let Some(generated) = &column.generated {
                rules.generated.push((offset, definition.bind(&generated.expr, &row)?));
            }
        }
        Ok(rules)
    })
}

/// Binds the [`RowRules`] of each of `tables` that has any.
///
/// # Errors
///
/// Fails as [`bind_rules`] does.
pub fn bind_all_rules<'t>(
    tables: impl Iterator<Item = &'t Arc<TableInfo>>,
    ctx: BindContext<'_>,
) -> Result<TableRules> {
    let with_rules = tables.filter(|table| table.has_row_rules());
    ctx.eval.interruptible(|| with_rules.map(|table| Ok((table.id, bind_rules(table, ctx)?))).collect())
}

/// Parses and binds an expression over `columns`, which are referenced by offset.
///
/// # Errors
///
/// Fails if `text` is not a valid expression over these columns.
pub fn bind_over_columns(text: &str, columns: &[ColumnInfo], ctx: BindContext<'_>) -> Result<Expr> {
    let eval = with_default_collation(ctx.eval);
    let mut definition = DefinitionBinder::new(BindContext { eval: &eval, ..ctx }, columns);
    definition.bind(text, &row_scope(written_columns(columns))?)
}

/// Returns the evaluation context for a table's expressions, which has the default collation. Numbers and
/// dates become strings in the connection's collation, and a session's setting must not decide what is stored
/// or accepted.
fn with_default_collation(eval: &Arc<EvalContext>) -> Arc<EvalContext> {
    if eval.connection_collation == Collation::DEFAULT {
        return Arc::clone(eval);
    }
    let warnings = Arc::clone(&eval.warnings);
    Arc::new(EvalContext { connection_collation: Collation::DEFAULT, warnings, ..eval.for_folding() })
}

/// Returns the row's columns by offset. Columns that are being added or dropped are included, because they
/// are still written. If a name occurs twice, the first column wins.
fn written_columns(table_columns: &[ColumnInfo]) -> Vec<OutputColumn> {
    let mut names = HashSet::with_capacity(table_columns.len());
    let mut columns = Vec::with_capacity(table_columns.len());
    for (offset, column) in table_columns.iter().enumerate().filter(|(_, column)| !column.hidden) {
        if names.insert(column.name.to_lowercase()) {
            columns.push(OutputColumn::computed(offset, &column.name, column.ty.clone()));
        }
    }
    columns
}

/// Builds the name scope for an expression over `columns`.
fn row_scope(columns: impl IntoIterator<Item = OutputColumn>) -> Result<Rc<ScopeChain>> {
    let mut scope = Scope::new(NameCase::Insensitive);
    scope.add_table("", "", columns.into_iter().map(|column| (column, true)))?;
    Ok(Rc::new(ScopeChain::new(scope, None)))
}

/// Binds the expressions of a table's definition, apart from the statement that uses the table.
struct DefinitionBinder<'a> {
    binder: Binder<'a>,
}

impl<'a> DefinitionBinder<'a> {
    fn new(ctx: BindContext<'a>, columns: &'a [ColumnInfo]) -> Self {
        let mut binder = Binder::new(ctx, 0);
        binder.mode.in_table_definition = true;
        binder.mode.definition_columns = columns;
        // The stored text introduces each literal with its character set, and must mean the same in all
        // sessions.
        binder.mode.utf8mb4_collation = Collation::DEFAULT;
        DefinitionBinder { binder }
    }

    /// Parses and binds `text` over the columns in `row`.
    fn bind(&mut self, text: &str, row: &Rc<ScopeChain>) -> Result<Expr> {
        let mut names = ExprScope::new(row, Clause::FieldList);
        match rutile_parser::parse_expr(text)? {
            // The array's elements are converted when the row is written.
            ast::Expr::Cast { expr, array: true, .. } => {
                let document = self.binder.bind_expr(&expr, &mut names)?;
                let json = FieldType::new(MysqlType::Json);
                let is_json = document.field_type().tp == json.tp;
                Ok(if is_json { document } else { registry::explicit_cast(document, json) })
            }
            expr => self.binder.bind_expr(&expr, &mut names),
        }
    }
}

/// Implements [`bind_defaults`].
pub(super) fn defaults_over_row(
    ctx: BindContext<'_>,
    mode: BindMode<'_>,
    properties: &mut PlanProperties,
    db: &str,
    table: &TableInfo,
) -> Result<Vec<(usize, Expr)>> {
    let mut bound = Vec::new();
    for (offset, column) in table.public_columns() {
        if let ColumnDefault::Expr(text) = &column.default {
            let columns = row_columns(db, table, &table.name, 0).into_iter().map(|(column, _)| column);
            bound.push((offset, bind_default(ctx, mode, properties, text, columns)?));
        }
    }
    Ok(bound)
}

/// Parses and binds a default expression over `columns`.
pub(super) fn bind_default(
    ctx: BindContext<'_>,
    mode: BindMode<'_>,
    properties: &mut PlanProperties,
    text: &str,
    columns: impl IntoIterator<Item = OutputColumn>,
) -> Result<Expr> {
    let eval = with_default_collation(ctx.eval);
    let mut definition = DefinitionBinder::new(BindContext { eval: &eval, ..ctx }, mode.definition_columns);
    definition.binder.properties = *properties;
    let bound = definition.bind(text, &row_scope(columns)?)?;
    *properties = definition.binder.properties;
    Ok(bound)
}

/// Binds `DEFAULT(column)` to the column's constant default. Expression defaults are rejected.
pub(super) fn default_constant(eval: &EvalContext, info: &ColumnInfo) -> Result<Expr> {
    use ColumnDefault as D;
    let typed_null = || Expr::literal(rutile_types::Datum::Null, info.ty.clone().with_not_null(false));
    match &info.default {
        D::Null | D::CurrentTimestamp => Ok(typed_null()),
        D::None => Err(Error::NoDefaultForField { column: info.name.clone() }),
        D::Value(_) => {
            let value = rutile_schema::table::constraint::default_value(eval, info)?;
            Ok(Expr::literal(value, info.ty.clone()))
        }
        D::Expr(_) => Err(Error::DefaultAsVal),
    }
}
