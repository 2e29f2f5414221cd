//! The properties of columns other than their types, by column id.
//!
//! Result metadata is tracked through query blocks, derived tables and set operations. Its rules are in
//! [`rutile_expr::result_metadata`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rutile_expr::result_metadata::{Metadata, MetadataScope};
use rutile_expr::{EvalContext, Expr};
use rutile_parser::ast;
use rutile_schema::model::{IndexKind, TableInfo};
use rutile_schema::table::index_kind::full_text::searches_without_index;

use super::ids::IdAllocator;
use super::is_mergeable;
use crate::plan::exprs::column_expr;
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema, SchemaRef};

/// The unique keys and columns of one table in the statement, as column ids.
#[derive(Debug)]
pub(crate) struct TableKeys {
    pub keys: Vec<Vec<ColumnId>>,
    pub columns: Vec<ColumnId>,
}

/// The table column behind a column id, which views and derived tables preserve.
#[derive(Clone)]
pub(super) struct SearchableColumn {
    pub table: Arc<TableInfo>,
    pub offset: usize,
    /// The `LogicalScan::reference` of the table.
    pub reference: usize,
}

/// Facts about the columns of one statement.
pub(super) struct ColumnFacts {
    /// The result metadata of computed columns and subqueries.
    metadata: MetadataScope,
    /// The keys of the statement's tables, for functional dependencies.
    keys: Vec<TableKeys>,
    /// The columns that `MATCH` can name.
    searchable: HashMap<ColumnId, SearchableColumn>,
    /// The columns that window functions compute.
    window_results: HashSet<ColumnId>,
    /// The columns inside ANY_VALUE, which SELECT DISTINCT may sort by.
    in_any_value: HashSet<ColumnId>,
}

impl ColumnFacts {
    pub fn new(eval: &EvalContext) -> Self {
        ColumnFacts {
            metadata: MetadataScope::new(eval.sql_mode.is_strict()),
            keys: Vec::new(),
            searchable: HashMap::new(),
            window_results: HashSet::new(),
            in_any_value: HashSet::new(),
        }
    }

    pub fn metadata(&self) -> &MetadataScope {
        &self.metadata
    }

    /// Records the result metadata of the column, subquery or slot that `reference` refers to.
    pub fn record_metadata(&mut self, reference: &Expr, metadata: Metadata) {
        self.metadata.record(reference, metadata);
    }

    pub fn table_keys(&self) -> &[TableKeys] {
        &self.keys
    }

    pub fn searchable(&self, id: ColumnId) -> Option<&SearchableColumn> {
        self.searchable.get(&id)
    }

    pub fn record_window_result(&mut self, id: ColumnId) {
        self.window_results.insert(id);
    }

    pub fn is_window_result(&self, id: ColumnId) -> bool {
        self.window_results.contains(&id)
    }

    /// Records the argument of a call of ANY_VALUE.
    pub fn record_any_value(&mut self, argument: &Expr) {
        self.in_any_value.extend(argument.columns());
    }

    pub fn is_in_any_value(&self, id: ColumnId) -> bool {
        self.in_any_value.contains(&id)
    }

    /// Attaches `metadata` to a column, and records it for the expressions that reference the column.
    pub fn described(&mut self, mut column: OutputColumn, metadata: Metadata) -> OutputColumn {
        self.metadata.record(&column_expr(&column), metadata.clone());
        column.metadata = Some(Arc::new(metadata));
        column
    }

    /// Describes the output column of a select list item. `buffered` says that MySQL would pass the item
    /// through a temporary table.
    pub fn described_item(&mut self, column: OutputColumn, expr: &Expr, buffered: bool) -> OutputColumn {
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

    /// Describes a column as an expression from here on. MySQL does so for the keys of a ROLLUP and the
    /// results of window functions.
    pub fn describe_as_expression(&mut self, column: &OutputColumn) {
        let reference = column_expr(column);
        let metadata = self.metadata.describe(&reference).into_operand();
        self.metadata.record(&reference, metadata);
    }

    /// Gives the columns of a derived table, view or common table expression the metadata of a temporary
    /// table's columns, unless MySQL would merge `query` into the enclosing query block.
    pub fn describe_derived(&mut self, plan: &LogicalPlan, query: &ast::Query) {
        if !is_mergeable(query) {
            self.describe_materialized(plan);
        }
    }

    /// Gives the computed columns of `plan` the metadata of a temporary table's columns.
    pub fn describe_materialized(&mut self, plan: &LogicalPlan) {
        for column in &plan.schema().columns {
            if self.metadata.is_computed(column.id) {
                let reference = column_expr(column);
                let metadata = self.metadata.describe(&reference).materialized();
                self.metadata.record(&reference, metadata);
            }
        }
    }

    /// Gives `copy` the metadata of `original`.
    fn copy_metadata(&mut self, original: &OutputColumn, copy: &OutputColumn) {
        if self.metadata.is_computed(original.id) {
            let metadata = self.metadata.describe(&column_expr(original));
            self.metadata.record(&column_expr(copy), metadata);
        }
    }

    /// Records the unique keys of a scan for functional dependency analysis.
    pub fn record_unique_keys(&mut self, scan: &LogicalScan) {
        let column = |offset: usize| {
            let position = scan.offsets.iter().position(|o| *o == offset)?;
            Some(scan.schema.columns[position].id)
        };
        let table = &scan.table;
        let unique = table.indexes.iter().filter(|index| index.unique && index.state.is_public());
        let not_null_keys = unique.filter(|index| {
            let mut columns = index.columns.iter();
            columns.all(|c| c.prefix.is_none() && table.columns[c.offset].ty.not_null)
        });
        let keys = not_null_keys
            .filter_map(|index| index.columns.iter().map(|c| column(c.offset)).collect())
            .collect();
        self.keys.push(TableKeys { keys, columns: scan.schema.ids().collect() });
    }

    /// Records the columns of a scan whose table can be searched.
    pub fn record_searchable_columns(&mut self, scan: &LogicalScan) {
        let table = &scan.table;
        let reference = scan.reference;
        let has_index = table.indexes.iter().any(|index| matches!(index.kind, IndexKind::FullText(_)));
        if has_index || searches_without_index(table) {
            let column =
                |offset: &usize| SearchableColumn { table: Arc::clone(table), offset: *offset, reference };
            self.searchable.extend(scan.schema.ids().zip(scan.offsets.iter().map(column)));
        }
    }

    /// Describes the output column of an aggregate or window function.
    pub fn describe_aggregate(
        &mut self,
        eval: &EvalContext,
        output: &OutputColumn,
        name: &str,
        args: &[Expr],
    ) {
        let metadata = self.metadata.describe_aggregate(eval, name, args, &output.ty);
        self.metadata.record(&column_expr(output), metadata);
    }

    /// Returns the columns of a CTE under new ids, for a further reference to it. The copies get the keys,
    /// full-text indexes and metadata of the originals.
    pub fn copy_columns(&mut self, ids: &mut IdAllocator, original: &Schema) -> SchemaRef {
        let mut new_ids: HashMap<ColumnId, ColumnId> = HashMap::new();
        for id in original.ids() {
            new_ids.entry(id).or_insert_with(|| ids.new_column());
        }
        let new = |id: &ColumnId| new_ids.get(id).copied();
        let cloned_keys = self.keys.iter().map(|table| TableKeys {
            keys: table.keys.iter().filter_map(|key| key.iter().map(new).collect()).collect(),
            columns: table.columns.iter().filter_map(new).collect(),
        });
        let cloned_keys: Vec<TableKeys> = cloned_keys.filter(|table| !table.keys.is_empty()).collect();
        self.keys.extend(cloned_keys);
        for (old, new) in &new_ids {
            let searchable = self.searchable.get(old).cloned();
            self.searchable.extend(searchable.map(|column| (*new, column)));
        }
        let renamed = |column: &OutputColumn| OutputColumn { id: new_ids[&column.id], ..column.clone() };
        let copies: Vec<OutputColumn> = original.columns.iter().map(renamed).collect();
        for (column, copy) in original.columns.iter().zip(&copies) {
            self.copy_metadata(column, copy);
        }
        Schema::new(copies)
    }
}
