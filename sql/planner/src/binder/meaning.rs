//! Records how the names of a query resolve, so that the query can be printed in canonical form.

use super::query::select::Item;
use super::scope::{Clause, same};
use super::{Binder, ExprScope};
use crate::plan::schema::OutputColumn;
use rutile_parser::ast;
use rutile_parser::ast::{ColumnName, Meaning};

/// Returns a column's canonical name, which includes the database unless the table has an alias.
pub(super) fn written(column: &OutputColumn) -> ColumnName {
    let of_named_table = !column.db.is_empty() && column.table == column.org_table;
    ColumnName {
        schema: of_named_table.then(|| column.db.clone()),
        table: (!column.table.is_empty()).then(|| column.table.clone()),
        name: column.name.clone(),
    }
}

impl Binder<'_> {
    /// Records the resolution of a column name in an expression.
    pub(super) fn note_column(&mut self, name: &ColumnName, names: &ExprScope<'_>) {
        if let Some(meanings) = &mut self.meanings
            && let Some(meaning) = meaning_of(name, names)
        {
            meanings.note_column(name, meaning);
        }
    }

    /// Records a name that resolves to a select list item. In ORDER BY it is printed as the item's
    /// expression, unless the item is aggregated or is an alias in a grouped query.
    pub(super) fn note_item(
        &mut self,
        name: &ColumnName,
        item: &Item,
        items: &[Item],
        names: &ExprScope<'_>,
    ) {
        let Some(meanings) = &mut self.meanings else { return };
        let calls = names.aggregates.iter().flat_map(|aggregates| &aggregates.calls);
        let of_item = item.expr.columns();
        let is_aggregated = calls.into_iter().any(|call| of_item.contains(&call.output.id));
        let is_titled = item.aliased && names.aggregates.as_ref().is_some_and(|known| known.has_group_by);
        let place = items.iter().position(|other| std::ptr::eq(other, item));
        let meaning = match place {
            Some(place) if names.clause == Clause::OrderBy && !is_aggregated && !is_titled => {
                Meaning::Item(place)
            }
            _ => match &item.column {
                Some(column) if !item.aliased => Meaning::Column(written(column)),
                _ => Meaning::Title(item.title.clone()),
            },
        };
        meanings.note_column(name, meaning);
    }

    /// Records the columns that a wildcard expands to.
    pub(super) fn note_list<'c>(
        &mut self,
        item: &ast::SelectItem,
        columns: impl Iterator<Item = &'c OutputColumn>,
    ) {
        if let Some(meanings) = &mut self.meanings {
            meanings.note_list(item, columns.map(written).collect());
        }
    }
}

fn meaning_of(name: &ColumnName, names: &ExprScope<'_>) -> Option<Meaning> {
    let item = || names.items.iter().find(|item| same(&item.title, &name.name));
    let item = if name.table.is_none() && !names.in_aggregate { item() } else { None };
    let title = |item: &Item| Meaning::Title(item.title.clone());
    if names.clause == Clause::Having
        && let Some(item) = item.filter(|item| item.aliased)
    {
        return Some(title(item));
    }
    // The columns of a set operation do not belong to a table.
    let is_of_union = |(db, alias): &(String, String)| db.is_empty() && alias.is_empty();
    if names.chain.scope.tables.first().is_some_and(is_of_union)
        && let Ok(Some(column)) = names.chain.scope.find(name, names.clause)
    {
        return Some(Meaning::Title(column.name.clone()));
    }
    match names.chain.resolve(name, names.clause) {
        Ok(column) => Some(Meaning::Column(written(column))),
        Err(_) => Some(item.map_or_else(|| Meaning::Title(name.name.clone()), title)),
    }
}
