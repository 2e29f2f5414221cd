//! Tracking of result metadata through query blocks, derived tables and set operations. The rules are in
//! [`rutile_expr::result_metadata`].

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::result_metadata::Metadata;

use super::{Binder, is_mergeable};
use crate::plan::exprs::column_expr;
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::OutputColumn;
use rutile_parser::ast;

impl Binder<'_> {
    /// Attaches `metadata` to a column, and records it for the expressions that reference the column.
    pub(super) fn described(&mut self, mut column: OutputColumn, metadata: Metadata) -> OutputColumn {
        self.metadata.record(&column_expr(&column), metadata.clone());
        column.metadata = Some(Arc::new(metadata));
        column
    }

    /// Describes the output column of a select list item. `buffered` says that MySQL would pass the item through
    /// a temporary table.
    pub(super) fn described_item(
        &mut self,
        column: OutputColumn,
        expr: &Expr,
        buffered: bool,
    ) -> OutputColumn {
        let mut column = column.derived_from([expr]);
        let is_table_column =
            matches!(expr, Expr::Column { index, .. } if !self.metadata.is_computed(*index));
        if is_table_column && !column.org_name.is_empty() {
            return column;
        }
        let mut metadata = self.metadata.describe(expr);
        // The item is not a column reference but, for example, ANY_VALUE() of one.
        if is_table_column && column.table.is_empty() {
            metadata = metadata.into_operand();
        }
        metadata.buffered = buffered && !expr.is_constant();
        column.ty.not_null = metadata.ty.not_null;
        self.described(column, metadata)
    }

    /// Describes the output column of an aggregate or window function.
    pub(super) fn describe_aggregate(&mut self, output: &OutputColumn, name: &str, args: &[Expr]) {
        let metadata = self.metadata.describe_aggregate(self.ctx.eval, name, args, &output.ty);
        self.metadata.record(&column_expr(output), metadata);
    }

    /// Describes a column as an expression from here on. MySQL does so for the keys of a ROLLUP and the results
    /// of window functions.
    pub(super) fn describe_as_expression(&mut self, column: &OutputColumn) {
        let reference = column_expr(column);
        let metadata = self.metadata.describe(&reference).into_operand();
        self.metadata.record(&reference, metadata);
    }

    /// Describes the columns of a derived table, view or common table expression as those of a temporary table,
    /// unless MySQL would merge `query` into the enclosing query block.
    pub(super) fn describe_derived(&mut self, plan: &LogicalPlan, query: &ast::Query) {
        if !is_mergeable(query) {
            self.describe_materialized(plan);
        }
    }

    /// Describes the columns of `plan` as those of a temporary table.
    pub(super) fn describe_materialized(&mut self, plan: &LogicalPlan) {
        for column in &plan.schema().columns {
            if self.metadata.is_computed(column.id) {
                let reference = column_expr(column);
                let metadata = self.metadata.describe(&reference).materialized();
                self.metadata.record(&reference, metadata);
            }
        }
    }

    /// Gives `copy` the metadata of `original`.
    pub(super) fn copy_metadata(&mut self, original: &OutputColumn, copy: &OutputColumn) {
        if self.metadata.is_computed(original.id) {
            let metadata = self.metadata.describe(&column_expr(original));
            self.metadata.record(&column_expr(copy), metadata);
        }
    }
}
