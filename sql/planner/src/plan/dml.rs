//! Plans of DML statements.
//!
//! Each plan is generic over its reader, which is logical after binding and physical after optimization. Each
//! field documents what the column indexes in its expressions mean; `offset` is always an index into
//! `TableInfo::columns`.

use std::sync::Arc;

use rutile_error::Result;
use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_schema::model::{TableId, TableInfo};
use rutile_types::{FieldType, Time, TimeZone};

use super::SubqueryKind;
use super::physical::PhysicalPlan;

/// The target of an insert: a table, possibly accessed through a view.
#[derive(Debug, Clone)]
pub struct InsertTarget<P = PhysicalPlan> {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// The target's name in the statement.
    pub name: String,
    pub columns: Vec<TargetColumn>,
    pub view: Option<InsertView<P>>,
    /// Index in `Plan::uses` of the table or view that the statement names.
    pub reference: usize,
}

/// A target column under its name in the statement.
#[derive(Debug, Clone)]
pub struct TargetColumn {
    pub name: String,
    /// Offset of the column in the base table.
    pub offset: usize,
    /// Whether a statement without a column list includes this column.
    pub in_default_list: bool,
}

/// The view that rows are inserted through.
#[derive(Debug, Clone)]
pub struct InsertView<P = PhysicalPlan> {
    /// `db.view`
    pub name: String,
    /// Conditions over the table's row that new rows must satisfy.
    pub checks: Vec<RowCheck<P>>,
    /// Whether the view includes an AUTO_INCREMENT column. Otherwise the statement does not change
    /// `LAST_INSERT_ID()`.
    pub has_auto_increment: bool,
}

impl<P> InsertView<P> {
    /// Converts the subquery plans of the checks with `plan`.
    ///
    /// # Errors
    ///
    /// Returns the first error from `plan`.
    pub fn map_plans<Q>(self, plan: &mut dyn FnMut(P) -> Result<Q>) -> Result<InsertView<Q>> {
        let InsertView { name, checks, has_auto_increment } = self;
        let checks = checks.into_iter().map(|check| check.map_plans(&|column| column, plan));
        Ok(InsertView { name, checks: checks.collect::<Result<_>>()?, has_auto_increment })
    }
}

impl<P> InsertTarget<P> {
    /// Creates a target for inserting directly into `table`.
    pub fn for_table(db: String, table: Arc<TableInfo>, reference: usize) -> Self {
        let column = |(offset, column): (usize, &rutile_schema::model::ColumnInfo)| TargetColumn {
            name: column.name.clone(),
            offset,
            in_default_list: !column.invisible,
        };
        let columns = table.public_columns().map(column).collect();
        InsertTarget { db, name: table.name.clone(), table, columns, view: None, reference }
    }

    /// The offset of the column with this name.
    pub fn offset(&self, name: &str) -> Option<usize> {
        let lower = name.to_lowercase();
        Some(self.columns.iter().find(|column| column.name.to_lowercase() == lower)?.offset)
    }

    /// Returns the offsets of the columns used when the statement has no column list.
    pub fn default_columns(&self) -> impl Iterator<Item = usize> {
        self.columns.iter().filter(|column| column.in_default_list).map(|column| column.offset)
    }
}

/// A condition of a view WITH CHECK OPTION.
#[derive(Debug, Clone)]
pub struct RowCheck<P = PhysicalPlan> {
    /// An expression over the row's columns and the subquery results.
    pub condition: Expr,
    pub subqueries: Vec<RowSubquery<P>>,
}

/// A subquery that is run for each row.
#[derive(Debug, Clone)]
pub struct RowSubquery<P = PhysicalPlan> {
    pub plan: P,
    pub kind: SubqueryKind,
    /// The parameter slot that receives the result.
    pub slot: usize,
    /// The correlated columns of the row, each with the parameter slot that receives it.
    pub bindings: Vec<(usize, usize)>,
}

impl<P> RowCheck<P> {
    /// Returns the columns that the check reads.
    pub fn columns(&self) -> Vec<usize> {
        let bound = self.subqueries.iter().flat_map(|subquery| &subquery.bindings).map(|(column, _)| *column);
        self.condition.columns().into_iter().chain(bound).collect()
    }

    /// Remaps the columns with `map_column` and converts the subquery plans with `plan`.
    ///
    /// # Errors
    ///
    /// Returns the first error from `plan`.
    pub fn map_plans<Q>(
        self,
        map_column: &dyn Fn(usize) -> usize,
        plan: &mut dyn FnMut(P) -> Result<Q>,
    ) -> Result<RowCheck<Q>> {
        let mut subqueries = Vec::with_capacity(self.subqueries.len());
        for RowSubquery { plan: inner, kind, slot, bindings } in self.subqueries {
            let bindings = bindings.into_iter().map(|(column, slot)| (map_column(column), slot)).collect();
            subqueries.push(RowSubquery { plan: plan(inner)?, kind, slot, bindings });
        }
        Ok(RowCheck { condition: self.condition.map_columns(map_column), subqueries })
    }
}

/// A check on rows that are updated through a view.
#[derive(Debug, Clone)]
pub struct ViewCheck<P = PhysicalPlan> {
    /// `db.view`
    pub view: String,
    /// The check, over the reader's output like the assignments.
    pub check: RowCheck<P>,
    /// Indexes of the targets whose updated rows are checked.
    pub targets: Vec<usize>,
}

/// INSERT and REPLACE, with VALUES, SET or a query, and LOAD DATA.
#[derive(Debug, Clone)]
pub struct InsertPlan<P = PhysicalPlan> {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// Offsets of the columns that the source provides, in source order. The other columns take their
    /// defaults.
    pub columns: Vec<usize>,
    pub source: InsertSource<P>,
    /// Expression defaults: the offset of each column, and its expression over the new row
    /// (`Expr::Column(offset)`).
    pub defaults: Vec<(usize, Expr)>,
    /// `ON DUPLICATE KEY UPDATE`. With n = `table.columns.len()`, the expressions refer to the existing row
    /// as `0..n`, to the row that would have been inserted (`VALUES(c)` or the row alias) as `n..2n`, and to
    /// the source query's columns as `2n..`.
    pub on_duplicate: Vec<Assignment>,
    pub ignore: bool,
    pub replace: bool,
    /// The partitions named in the statement's PARTITION clause.
    pub partitions: Option<Arc<[usize]>>,
    pub view: Option<InsertView<P>>,
}

/// The rows that an INSERT writes.
#[derive(Debug, Clone)]
pub enum InsertSource<P = PhysicalPlan> {
    Values(Vec<Vec<InsertValue>>),
    /// A query whose output columns match `InsertPlan::columns` one to one.
    Query(Box<P>),
    /// LOAD DATA. `InsertPlan::columns` has the columns of its fields, and then the columns of its SET
    /// clause.
    File(Box<LoadSource>),
}

/// The file of LOAD DATA, and how its lines become rows.
#[derive(Debug, Clone)]
pub struct LoadSource {
    /// The statement, for the file's location and format.
    pub statement: ast::LoadData,
    /// The destination of each field of a line.
    pub fields: Vec<FieldTarget>,
    /// The user variables that receive fields, in field order.
    pub variables: Vec<String>,
    /// The type of the fields: a string in the file's character set.
    pub text_type: FieldType,
    /// The SET clause: each column's offset, and an expression over a table row followed by `variables`.
    pub set: Vec<(usize, Expr)>,
}

/// The destination of a field of LOAD DATA.
#[derive(Debug, Clone, Copy)]
pub enum FieldTarget {
    /// The column at this offset.
    Column(usize),
    /// The next variable.
    Variable,
}

impl FieldTarget {
    /// Returns the offset of the column that receives the field.
    pub fn column(&self) -> Option<usize> {
        match self {
            FieldTarget::Column(offset) => Some(*offset),
            FieldTarget::Variable => None,
        }
    }
}

/// A value to insert or assign.
#[derive(Debug, Clone)]
pub enum InsertValue {
    /// An expression, not yet cast to the column's type. `Expr::Column(offset)` reads the row built so far:
    /// defaults, overwritten by the values to its left.
    Expr(Expr),
    /// `DEFAULT`, or an omitted value in `VALUES ()`.
    Default,
}

/// `column = expr`.
#[derive(Debug, Clone)]
pub struct Assignment {
    /// Index into the plan's targets; 0 for INSERT.
    pub target: usize,
    /// Offset of the column within the target's table.
    pub column: usize,
    /// `Default` for `SET c = DEFAULT`.
    pub value: InsertValue,
}

/// A table that UPDATE or DELETE modifies, and the position of its row in the reader's output.
#[derive(Debug, Clone)]
pub struct DmlTarget {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// Position of the table's first column in the reader's output: `table.columns[i]` is at `first_column +
    /// i`. The row key follows the last column, and is NULL where an outer join found no row.
    pub first_column: usize,
    /// The partitions named in the statement's PARTITION clause.
    pub partitions: Option<Arc<[usize]>>,
}

/// UPDATE of one or several tables.
#[derive(Debug, Clone)]
pub struct UpdatePlan<P = PhysicalPlan> {
    /// Finds the rows to change, with every column of the targets and the rows' keys.
    pub reader: P,
    pub targets: Vec<DmlTarget>,
    /// The assignments in statement order; each sees the results of those to its left. Column indexes are
    /// positions in the reader's output (column ids while `P` is logical).
    pub assignments: Vec<Assignment>,
    pub checks: Vec<ViewCheck<P>>,
    pub ignore: bool,
    /// The offsets, in ascending order, of the target's string columns whose values nothing looks at. Their
    /// cells may be copied from the old row to the new without being decoded.
    pub unread_columns: Vec<usize>,
}

/// DELETE from one or several tables.
#[derive(Debug, Clone)]
pub struct DeletePlan<P = PhysicalPlan> {
    pub reader: P,
    pub targets: Vec<DmlTarget>,
    pub ignore: bool,
    /// The rows that a statement of row expiry deletes instead of the reader's.
    pub expired: Option<Arc<ExpiredRows>>,
    /// The offsets, in ascending order, of the target's string columns whose values nothing looks at. They
    /// need not be decoded.
    pub unread_columns: Vec<usize>,
}

/// Rows that a scan has found expired. They are given by key, since SQL has no name for a row without a
/// primary key.
#[derive(Debug)]
pub struct ExpiredRows {
    pub table: TableId,
    /// The version of the definition from which `cutoff` was computed.
    pub version: i64,
    /// The value of the TTL column below which a row has expired.
    pub cutoff: Time,
    /// The global time zone in which `cutoff` was computed.
    pub time_zone: TimeZone,
    pub keys: Vec<Vec<u8>>,
}
