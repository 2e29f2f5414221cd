//! Column pruning and predicate pushdown for system tables that describe tables.
//!
//! Conditions on database and table names are evaluated before any row is computed, so looking up one table
//! stays cheap in a database with thousands.

use rutile_expr::expr::Volatility;
use rutile_expr::{EvalContext, Expr};

use super::{Row, all_tables, batch, string};
use crate::context::StatementContext;
use rutile_catalog::model::{ColumnInfo, DatabaseInfo, TableInfo};
use rutile_error::Result;

/// The columns and tables that a query needs from a system table.
pub struct TableRequest<'a> {
    pub ctx: &'a StatementContext,
    tables: Vec<(&'a DatabaseInfo, &'a TableInfo)>,
    columns: Vec<&'a ColumnInfo>,
}

impl<'a> TableRequest<'a> {
    /// Creates a request. `offsets` lists the columns that are read, and `conditions` refer to columns by
    /// their position in that list.
    ///
    /// # Errors
    ///
    /// Fails if the batch of table names cannot be built.
    pub fn new(
        system: &'a TableInfo,
        offsets: &[usize],
        conditions: &[Expr],
        ctx: &'a StatementContext,
    ) -> Result<TableRequest<'a>> {
        let columns = offsets.iter().map(|offset| &system.columns[*offset]).collect();
        let mut request = TableRequest { ctx, tables: all_tables(ctx).collect(), columns };
        // In VIEW_TABLE_USAGE, the name columns refer to the tables that a view reads.
        if system.name != "VIEW_TABLE_USAGE" {
            request.filter_by_name(conditions)?;
        }
        Ok(request)
    }

    /// Returns the tables to produce rows for, with their databases.
    pub fn tables(&self) -> impl Iterator<Item = (&'a DatabaseInfo, &'a TableInfo)> {
        self.tables.iter().copied()
    }

    /// Returns whether the query reads a column.
    pub fn reads(&self, column: &str) -> bool {
        self.columns.iter().any(|read| read.name == column)
    }

    fn filter_by_name(&mut self, conditions: &[Expr]) -> Result<()> {
        let is_on_names = |condition: &&Expr| {
            let used = condition.columns();
            let is_name = |index: &usize| name_in(self.columns[*index], "", "").is_some();
            !used.is_empty() && used.iter().all(is_name) && condition.volatility() < Volatility::Volatile
        };
        let conditions: Vec<&Expr> = conditions.iter().filter(is_on_names).collect();
        if conditions.is_empty() {
            return Ok(());
        }
        let row = |(database, table): &(&DatabaseInfo, &TableInfo)| -> Row {
            let value = |column: &&ColumnInfo| name_in(column, &database.name, &table.name).map(string);
            self.columns.iter().map(|column| value(column).unwrap_or_default()).collect()
        };
        let rows: Vec<Row> = self.tables.iter().map(row).collect();
        let types: Vec<_> = self.columns.iter().map(|column| (column.name.as_str(), &column.ty)).collect();
        let names = batch(&types, &rows)?;
        let eval = &self.ctx.eval;
        let eval = EvalContext { params: eval.params.clone(), ..eval.for_folding() };
        let mut selected = vec![true; rows.len()];
        for condition in conditions {
            // The conditions are evaluated again on the full rows, which reports any errors and warnings.
            let Ok(passes) = condition.eval_predicate(&eval, &names) else { continue };
            selected
                .iter_mut()
                .zip(&passes)
                .for_each(|(is_selected, passes)| *is_selected &= passes == Some(true));
        }
        let mut selected = selected.into_iter();
        self.tables.retain(|_| selected.next() == Some(true));
        Ok(())
    }
}

/// Returns the database or table name if `column` is one of the name columns.
fn name_in<'n>(column: &ColumnInfo, database: &'n str, table: &'n str) -> Option<&'n str> {
    match column.name.as_str() {
        "TABLE_SCHEMA" | "CONSTRAINT_SCHEMA" | "SCHEMA_NAME" => Some(database),
        "TABLE_NAME" => Some(table),
        _ => None,
    }
}
