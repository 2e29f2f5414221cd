//! Binding of expression leaves: system variables and columns.

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::{NameCase, ast};
use rutile_types::{Datum, FieldType};

use crate::binder::builder::ExprBuilder;
use crate::binder::query::select::BoundItem;
use crate::binder::query::subquery_timing::outer_item_value;
use crate::binder::scope::{Clause, names_equal};
use crate::binder::{Binder, ExprScope};
use crate::context::{BindContext, VariableScope};
use crate::plan::exprs::column_expr;
use crate::plan::schema::ColumnId;

impl Binder<'_> {
    pub(super) fn bind_column(&mut self, name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
        self.resolved_names.record_column(name, names);
        match bind_scope_column(self.ctx, name, names) {
            Err(error @ Error::BadField { .. }) if name.table.is_none() => {
                let item = names.chain.outer_item(&name.name)?.ok_or(error)?;
                // A window result that comes through a derived table is an ordinary column.
                let computed =
                    |id: &ColumnId| self.facts.is_window_result(*id) && !names.chain.has_column(*id);
                if item.columns().iter().any(computed) {
                    Err(Error::MisplacedWindowAlias { name: name.name.clone() })
                } else {
                    outer_item_value(
                        self.params.builder(self.ctx.eval),
                        &mut self.ids,
                        &mut self.subqueries,
                        item,
                    )
                }
            }
            bound => bound,
        }
    }
}

pub(super) fn bind_system_var(
    ctx: BindContext<'_>,
    builder: ExprBuilder<'_>,
    scope: Option<ast::VarScope>,
    name: &str,
) -> Result<Expr> {
    ctx.eval.state.mark_execution_dependent();
    let scope = scope.map(|scope| match scope {
        ast::VarScope::Session => VariableScope::Session,
        ast::VarScope::Global | ast::VarScope::Persist | ast::VarScope::PersistOnly => VariableScope::Global,
    });
    let (value, ty): (Datum, FieldType) = ctx.environment.variable(scope, name)?;
    let is_text = ty.is_string();
    let value = Expr::literal(value, ty);
    // A system constant has weaker coercibility than a column, but stronger than a literal.
    if is_text { builder.call("system_value", vec![value]) } else { Ok(value) }
}

fn bind_scope_column(
    ctx: BindContext<'_>,
    name: &ast::ColumnName,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    if names.clause == Clause::Having && !names.in_aggregate {
        return bind_having_column(name, names);
    }
    match names.chain.resolve(name, names.clause) {
        Ok(column) => Ok(column_expr(column)),
        Err(error @ Error::BadField { .. }) => {
            // HAVING may aggregate a select list item that is computed from the grouping columns.
            let may_be_item = !names.in_aggregate || names.clause == Clause::Having;
            let alias = if name.table.is_none() && may_be_item {
                find_item_by_title(ctx.schema.name_case(), names.items, name, names.clause)?
            } else {
                None
            };
            let is_call = |id: &usize| {
                let calls = names.aggregates.iter().flat_map(|aggregates| &aggregates.calls);
                calls.into_iter().any(|call| call.output.id == *id)
            };
            if names.in_aggregate && alias.is_some_and(|item| item.expr.columns().iter().any(is_call)) {
                return Err(Error::InvalidGroupFunction);
            }
            alias.map(|item| item.expr.clone()).ok_or(error)
        }
        Err(error) => Err(error),
    }
}

/// Resolves a column in HAVING: first grouping columns, then select list titles, then selected columns. Other
/// columns of this query are unknown.
fn bind_having_column(name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
    let scope = &names.chain.scope;
    let group_ids =
        names.aggregates.as_ref().map(|aggregates| aggregates.group_ids.as_slice()).unwrap_or_default();
    if let Some(column) = scope.find_among(name, Clause::Having, |id| group_ids.contains(&id))? {
        return Ok(column_expr(column));
    }
    if name.table.is_none()
        && let Some(item) =
            find_item_by_title(names.chain.scope.name_case, names.items, name, Clause::Having)?
    {
        let is_window_result =
            |id: &ColumnId| names.aggregates.as_ref().is_some_and(|a| a.windows.computes(*id));
        if item.expr.columns().iter().any(is_window_result) {
            return Err(Error::MisplacedWindowAlias { name: name.name.clone() });
        }
        return Ok(item.expr.clone());
    }
    let is_selected = |id| names.items.iter().any(|item| item.column.as_ref().is_some_and(|c| c.id == id));
    if let Some(column) = scope.find_among(name, Clause::Having, is_selected)? {
        return Ok(column_expr(column));
    }
    match scope.find(name, Clause::Having) {
        Ok(None) => names.chain.resolve(name, Clause::Having).map(column_expr),
        Ok(Some(_)) | Err(_) => Err(Error::bad_field(name.to_string(), Clause::Having.name())),
    }
}

/// Finds a select list item by alias or title. The title may be the text of an expression.
fn find_item_by_title<'i>(
    case: NameCase,
    items: &'i [BoundItem],
    name: &ast::ColumnName,
    clause: Clause,
) -> Result<Option<&'i BoundItem>> {
    let by_alias = crate::binder::query::select::find_item(case, items, name, clause)?;
    Ok(by_alias.or_else(|| items.iter().find(|item| names_equal(&item.title, &name.name))))
}
