//! What a query asks of a system table that has rows for tables: some of its columns, and tables whose names meet its conditions.
//!
//! The conditions on names are judged before anything is computed: to look one table up costs the same in a database of thousands.

use rutile_expr::expr::Volatility;
use rutile_expr::{EvalContext, Expr};

use super::{Row, all_tables, batch, s};
use rutile_catalog::model::{ColumnInfo, DatabaseInfo, TableInfo};
use rutile_error::Result;
use rutile_planner::context::StatementContext;

pub struct Asked<'a> {
    pub ctx: &'a StatementContext,
    tables: Vec<(&'a DatabaseInfo, &'a TableInfo)>,
    columns: Vec<&'a ColumnInfo>,
}

impl<'a> Asked<'a> {
    /// `offsets` are those of the columns that are read; the conditions name them by their places in that list.
    pub fn new(
        system: &'a TableInfo,
        offsets: &[usize],
        conditions: &[Expr],
        ctx: &'a StatementContext,
    ) -> Result<Asked<'a>> {
        let columns = offsets.iter().map(|offset| &system.columns[*offset]).collect();
        let mut asked = Asked { ctx, tables: all_tables(ctx).collect(), columns };
        // There the names are those of the tables that a view reads.
        if system.name != "VIEW_TABLE_USAGE" {
            asked.keep_named(conditions)?;
        }
        Ok(asked)
    }

    /// The tables to give rows for, with their databases.
    pub fn tables(&self) -> impl Iterator<Item = (&'a DatabaseInfo, &'a TableInfo)> {
        self.tables.iter().copied()
    }

    /// Whether a column is read.
    pub fn reads(&self, column: &str) -> bool {
        self.columns.iter().any(|read| read.name == column)
    }

    fn keep_named(&mut self, conditions: &[Expr]) -> Result<()> {
        let is_about_names = |condition: &&Expr| {
            let used = condition.columns();
            let is_name = |index: &usize| name_in(self.columns[*index], "", "").is_some();
            !used.is_empty() && used.iter().all(is_name) && condition.volatility() < Volatility::Volatile
        };
        let conditions: Vec<&Expr> = conditions.iter().filter(is_about_names).collect();
        if conditions.is_empty() {
            return Ok(());
        }
        let row = |(database, table): &(&DatabaseInfo, &TableInfo)| -> Row {
            let value = |column: &&ColumnInfo| name_in(column, &database.name, &table.name).map(s);
            self.columns.iter().map(|column| value(column).unwrap_or_default()).collect()
        };
        let rows: Vec<Row> = self.tables.iter().map(row).collect();
        let types: Vec<_> = self.columns.iter().map(|column| (column.name.as_str(), &column.ty)).collect();
        let names = batch(&types, &rows)?;
        let eval = &self.ctx.eval;
        let eval = EvalContext { params: eval.params.clone(), ..eval.for_folding() };
        let mut kept = vec![true; rows.len()];
        for condition in conditions {
            // The conditions are judged again with the whole rows, which is where their errors and warnings belong.
            let Ok(passes) = condition.eval_predicate(&eval, &names) else { continue };
            kept.iter_mut().zip(&passes).for_each(|(kept, passes)| *kept &= passes == Some(true));
        }
        let mut kept = kept.into_iter();
        self.tables.retain(|_| kept.next() == Some(true));
        Ok(())
    }
}

/// What a column says of a row's table if it is its name or its database's.
fn name_in<'n>(column: &ColumnInfo, database: &'n str, table: &'n str) -> Option<&'n str> {
    match column.name.as_str() {
        "TABLE_SCHEMA" | "CONSTRAINT_SCHEMA" | "SCHEMA_NAME" => Some(database),
        "TABLE_NAME" => Some(table),
        _ => None,
    }
}
