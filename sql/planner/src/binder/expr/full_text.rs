//! Binding of `MATCH … AGAINST`.
//!
//! The search string becomes a subquery with the timing [`SubqueryTiming::Search`], and the expression becomes a
//! call that scores the columns. Equal searches of one table reference share a subquery.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::fulltext::SearchMode;
use rutile_expr::func::fulltext;
use rutile_expr::{Call, Expr, Volatility, registry};
use rutile_parser::ast;
use rutile_schema::model::{IndexKind, TableInfo};
use rutile_schema::table::index_kind::full_text::{find_index, searches_without_index};
use rutile_types::FieldType;

use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_id, same_expr};
use crate::plan::logical::{LogicalPlan, LogicalScan, LogicalSubquery};
use crate::plan::schema::Schema;
use crate::plan::{FullTextSearch, SubqueryKind, SubqueryTiming};

/// The table column behind a column id, which views and derived tables preserve.
#[derive(Clone)]
pub(in crate::binder) struct SearchableColumn {
    table: Arc<TableInfo>,
    offset: usize,
    /// The `LogicalScan::reference` of the table.
    reference: usize,
}

impl Binder<'_> {
    /// Records the columns of a scan whose table can be searched.
    pub(in crate::binder) fn record_searchable_columns(&mut self, scan: &LogicalScan) {
        let table = &scan.table;
        let reference = scan.reference;
        let has_index = table.indexes.iter().any(|index| matches!(index.kind, IndexKind::FullText(_)));
        if has_index || searches_without_index(table) {
            let column =
                |offset: &usize| SearchableColumn { table: Arc::clone(table), offset: *offset, reference };
            self.searchable_columns.extend(scan.schema.ids().zip(scan.offsets.iter().map(column)));
        }
    }

    pub(super) fn bind_match(
        &mut self,
        columns: &[ast::ColumnName],
        against: &ast::Expr,
        mode: ast::MatchMode,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let columns = columns.iter().map(|name| self.bind_column(name, names)).collect::<Result<Vec<_>>>()?;
        let any_text = FieldType::varchar(u32::from(u16::MAX), self.ctx.eval.connection_collation);
        let text = match self.bind_assigned_site(against, &any_text) {
            Some(slot) => slot,
            None => self.bind_expr(against, names)?,
        };
        let differs_by_row = |call: &Call| {
            call.func.volatility == Volatility::Volatile
                && call.subquery_slot().is_none()
                && call.func.name != "getvar_now"
        };
        if !text.columns().is_empty() || text.any_call(&differs_by_row) {
            return Err(Error::WrongArguments { to: "AGAINST".to_owned() });
        }
        let text = registry::to_string(self.ctx.eval, text, None);
        let mode = match mode {
            ast::MatchMode::NaturalLanguage => SearchMode::NaturalLanguage,
            ast::MatchMode::Boolean => SearchMode::Boolean,
            ast::MatchMode::QueryExpansion | ast::MatchMode::NaturalLanguageWithExpansion => {
                SearchMode::QueryExpansion
            }
        };
        let (search, columns) = self.resolve_search(columns, mode, names)?;
        let text_type = text.field_type().clone().with_not_null(false);
        Ok(fulltext::call(self.search_slot(search, text), text_type, columns))
    }

    /// Finds the index on `columns`. Also returns the distinct columns in the order of the index.
    fn resolve_search(
        &self,
        columns: Vec<Expr>,
        mode: SearchMode,
        names: &ExprScope<'_>,
    ) -> Result<(FullTextSearch, Vec<Expr>)> {
        let wrong_arguments = || Error::WrongArguments { to: "MATCH".to_owned() };
        let mut sources = Vec::new();
        let mut alias = None;
        for column in &columns {
            let mut in_scope = names.chain.scope.columns.iter().map(|named| &named.column);
            let column =
                in_scope.find(|named| column_id(column) == Some(named.id)).ok_or_else(wrong_arguments)?;
            let source = self.searchable_columns.get(&column.id);
            if *alias.get_or_insert(&column.table) != &column.table
                || (source.is_none() && column.org_name.is_empty())
            {
                return Err(wrong_arguments());
            }
            sources.push(source);
        }
        let sources: Vec<&SearchableColumn> =
            sources.into_iter().collect::<Option<_>>().ok_or(Error::FullTextIndexNotFound)?;
        let first = sources.first().ok_or_else(wrong_arguments)?;
        if sources.iter().any(|source| source.reference != first.reference) {
            return Err(wrong_arguments());
        }
        let offsets: Vec<usize> = sources.iter().map(|source| source.offset).collect();
        let table = Arc::clone(&first.table);
        let index = find_index(&first.table, &offsets).cloned();
        let collation = table.columns[first.offset].ty.collation;
        let columns = match &index {
            Some(index) => {
                let position = |offset: usize| offsets.iter().position(|named| *named == offset);
                index
                    .columns
                    .iter()
                    .filter_map(|part| Some(columns[position(part.offset)?].clone()))
                    .collect()
            }
            None if mode == SearchMode::Boolean && searches_without_index(&table) => {
                let to_text = |column| registry::to_string(self.ctx.eval, column, None);
                columns.into_iter().map(to_text).collect()
            }
            None => return Err(Error::FullTextIndexNotFound),
        };
        let reference = first.reference;
        let as_of = self.uses.as_of(first.reference);
        Ok((FullTextSearch { table, index, collation, mode, reference, lock: None, as_of }, columns))
    }

    /// Returns the parameter slot of a search, and adds the search to the statement if it is new.
    fn search_slot(&mut self, search: FullTextSearch, text: Expr) -> usize {
        for position in 0..self.subqueries.len() {
            if let LogicalSubquery {
                timing: SubqueryTiming::Search(other),
                plan: LogicalPlan::Values { rows, .. },
                slot,
                ..
            } = &self.subqueries[position]
                && **other == search
                && other.reference == search.reference
            {
                let slot = *slot;
                let other_text = rows[0][0].clone();
                if same_expr(&other_text, &text) || self.assume_equal(&other_text, &text) {
                    return slot;
                }
            }
        }
        let schema = Schema::new(vec![self.output("", text.field_type().clone())]);
        let plan = LogicalPlan::Values { rows: vec![vec![text]], schema };
        let slot = self.new_slot();
        let timing = SubqueryTiming::Search(Arc::new(search));
        self.subqueries.push(LogicalSubquery { kind: SubqueryKind::Scalar, plan, slot, timing });
        slot
    }
}
