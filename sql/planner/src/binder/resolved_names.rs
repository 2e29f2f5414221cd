//! Records how the names of a query resolve, so that the query can be printed in canonical form.

use rutile_parser::ast::{ColumnName, ResolvedColumn};
use rutile_parser::{NameCase, ast};

use super::ExprScope;
use super::query::select::BoundItem;
use super::scope::{Clause, names_equal};
use crate::plan::schema::OutputColumn;

/// Returns a column's canonical name, which includes the database unless the table has an alias.
pub(super) fn qualified_name(case: NameCase, column: &OutputColumn) -> ColumnName {
    let is_unaliased =
        !column.db.is_empty() && case.within(&column.db).equal(&column.table, &column.org_table);
    let table = if is_unaliased && case != NameCase::Sensitive { &column.org_table } else { &column.table };
    ColumnName {
        schema: is_unaliased.then(|| column.db.clone()),
        table: (!table.is_empty()).then(|| table.clone()),
        name: column.name.clone(),
    }
}

/// Records how names resolve while the query of a new view is bound. By default it records nothing.
#[derive(Default)]
pub(super) struct NameRecorder {
    resolved: Option<ast::ResolvedNames>,
}

impl NameRecorder {
    /// Returns a recorder that records.
    pub fn start(case: NameCase) -> Self {
        NameRecorder { resolved: Some(ast::ResolvedNames::new(case)) }
    }

    pub fn is_recording(&self) -> bool {
        self.resolved.is_some()
    }

    /// Returns the recorded names, or `None` if nothing is being recorded.
    pub fn get_mut(&mut self) -> Option<&mut ast::ResolvedNames> {
        self.resolved.as_mut()
    }

    pub fn finish(self) -> ast::ResolvedNames {
        self.resolved.unwrap_or_default()
    }

    /// Records the resolution of a column name in an expression.
    pub fn record_column(&mut self, name: &ColumnName, names: &ExprScope<'_>) {
        if let Some(resolved) = self.get_mut()
            && let Some(target) = resolve_column(resolved.name_case(), name, names)
        {
            resolved.record_column(name, target);
        }
    }

    /// Records a name that resolves to a select list item. In ORDER BY it is printed as the item's
    /// expression, unless the item is aggregated or is an alias in a grouped query.
    pub fn record_item(
        &mut self,
        name: &ColumnName,
        item: &BoundItem,
        items: &[BoundItem],
        names: &ExprScope<'_>,
    ) {
        let Some(resolved) = self.get_mut() else { return };
        let calls = names.aggregates.iter().flat_map(|aggregates| &aggregates.calls);
        let item_columns = item.expr.columns();
        let is_aggregated = calls.into_iter().any(|call| item_columns.contains(&call.output.id));
        let is_grouped_alias =
            item.aliased && names.aggregates.as_ref().is_some_and(|aggregates| aggregates.has_group_by);
        let position = items.iter().position(|other| std::ptr::eq(other, item));
        let target = match position {
            Some(position) if names.clause == Clause::OrderBy && !is_aggregated && !is_grouped_alias => {
                ResolvedColumn::Item(position)
            }
            _ => match &item.column {
                Some(column) if !item.aliased => {
                    ResolvedColumn::Column(qualified_name(resolved.name_case(), column))
                }
                _ => ResolvedColumn::Title(item.title.clone()),
            },
        };
        resolved.record_column(name, target);
    }

    /// Records the columns that a wildcard expands to.
    pub fn record_wildcard<'c>(
        &mut self,
        item: &ast::SelectItem,
        columns: impl Iterator<Item = &'c OutputColumn>,
    ) {
        if let Some(resolved) = self.get_mut() {
            let case = resolved.name_case();
            resolved.record_wildcard(item, columns.map(|column| qualified_name(case, column)).collect());
        }
    }
}

fn resolve_column(case: NameCase, name: &ColumnName, names: &ExprScope<'_>) -> Option<ResolvedColumn> {
    let item = || names.items.iter().find(|item| names_equal(&item.title, &name.name));
    let item = if name.table.is_none() && !names.in_aggregate { item() } else { None };
    let title = |item: &BoundItem| ResolvedColumn::Title(item.title.clone());
    if names.clause == Clause::Having
        && let Some(item) = item.filter(|item| item.aliased)
    {
        return Some(title(item));
    }
    // The columns of a set operation do not belong to a table.
    let is_set_operation = |(db, alias): &(String, String)| db.is_empty() && alias.is_empty();
    if names.chain.scope.tables.first().is_some_and(is_set_operation)
        && let Ok(Some(column)) = names.chain.scope.find(name, names.clause)
    {
        return Some(ResolvedColumn::Title(column.name.clone()));
    }
    match names.chain.resolve(name, names.clause) {
        Ok(column) => Some(ResolvedColumn::Column(qualified_name(case, column))),
        Err(_) => Some(item.map_or_else(|| ResolvedColumn::Title(name.name.clone()), title)),
    }
}
