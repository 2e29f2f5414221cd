//! Plans that change rows. Positions in expressions are stated per field; `offset` always means an index into `TableInfo::columns`.
//! Each plan is generic in its reader: logical out of the binder, physical out of the optimizer.

use std::sync::Arc;

use rutile_expr::Expr;

use super::SubqueryKind;
use super::physical::PhysicalPlan;
use rutile_catalog::model::TableInfo;
use rutile_error::Result;

/// What rows are inserted into: a table, or a view of it.
#[derive(Debug, Clone)]
pub struct InsertTarget<P = PhysicalPlan> {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// The name it has in the statement.
    pub name: String,
    pub columns: Vec<TargetColumn>,
    pub view: Option<InsertView<P>>,
}

/// A column by the name it has in a statement.
#[derive(Debug, Clone)]
pub struct TargetColumn {
    pub name: String,
    /// Of the table's column.
    pub offset: usize,
    /// A statement without a list of columns means it.
    pub listed: bool,
}

/// The view that rows are inserted through.
#[derive(Debug, Clone)]
pub struct InsertView<P = PhysicalPlan> {
    /// `db.view`
    pub name: String,
    /// What new rows must meet: conditions over the table's row.
    pub checks: Vec<RowCheck<P>>,
    /// See [`super::TableUse::definer`].
    pub definer: Option<super::Definer>,
}

impl<P> InsertView<P> {
    /// The same with plans made of the subqueries' plans.
    pub fn planned<Q>(self, plan: &mut dyn FnMut(P) -> Result<Q>) -> Result<InsertView<Q>> {
        let InsertView { name, checks, definer } = self;
        let checks = checks.into_iter().map(|check| check.planned(&|place| place, plan));
        Ok(InsertView { name, checks: checks.collect::<Result<_>>()?, definer })
    }
}

impl<P> InsertTarget<P> {
    /// The table itself.
    pub fn of_table(db: String, table: Arc<TableInfo>) -> Self {
        let column = |(offset, column): (usize, &rutile_catalog::model::ColumnInfo)| TargetColumn {
            name: column.name.clone(),
            offset,
            listed: !column.invisible,
        };
        let columns = table.public_columns().map(column).collect();
        InsertTarget { db, name: table.name.clone(), table, columns, view: None }
    }

    /// The offset of the column with this name.
    pub fn offset(&self, name: &str) -> Option<usize> {
        let lower = name.to_lowercase();
        Some(self.columns.iter().find(|column| column.name.to_lowercase() == lower)?.offset)
    }

    /// The columns that a statement without a list means.
    pub fn listed(&self) -> impl Iterator<Item = usize> {
        self.columns.iter().filter(|column| column.listed).map(|column| column.offset)
    }
}

/// A condition of a view WITH CHECK OPTION.
#[derive(Debug, Clone)]
pub struct RowCheck<P = PhysicalPlan> {
    /// Over the row's columns and the values of the subqueries.
    pub condition: Expr,
    pub subqueries: Vec<RowSubquery<P>>,
}

/// A subquery that is run for each row.
#[derive(Debug, Clone)]
pub struct RowSubquery<P = PhysicalPlan> {
    pub plan: P,
    pub kind: SubqueryKind,
    /// The parameter that gets its value.
    pub slot: usize,
    /// The row's columns that it depends on, and the parameters that get them.
    pub bindings: Vec<(usize, usize)>,
}

impl<P> RowCheck<P> {
    /// The columns it reads.
    pub fn columns(&self) -> Vec<usize> {
        let bound = self.subqueries.iter().flat_map(|subquery| &subquery.bindings).map(|(column, _)| *column);
        self.condition.columns().into_iter().chain(bound).collect()
    }

    /// The same with columns at other places, and with plans made of the subqueries' plans.
    pub fn planned<Q>(
        self,
        place: &dyn Fn(usize) -> usize,
        plan: &mut dyn FnMut(P) -> Result<Q>,
    ) -> Result<RowCheck<Q>> {
        let mut subqueries = Vec::with_capacity(self.subqueries.len());
        for RowSubquery { plan: inner, kind, slot, bindings } in self.subqueries {
            let bindings = bindings.into_iter().map(|(column, slot)| (place(column), slot)).collect();
            subqueries.push(RowSubquery { plan: plan(inner)?, kind, slot, bindings });
        }
        Ok(RowCheck { condition: self.condition.map_columns(place), subqueries })
    }
}

/// What rows must meet that are changed through a view.
#[derive(Debug, Clone)]
pub struct ViewCheck<P = PhysicalPlan> {
    /// `db.view`
    pub view: String,
    /// Over the reader's output, as assignments are.
    pub check: RowCheck<P>,
    /// The targets whose changed rows it judges.
    pub targets: Vec<usize>,
}

/// INSERT and REPLACE, with VALUES, SET or a query.
#[derive(Debug, Clone)]
pub struct InsertPlan<P = PhysicalPlan> {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// Offsets of the columns the source gives, in the source's order. The other columns take their defaults.
    pub columns: Vec<usize>,
    pub source: InsertSource<P>,
    /// Expression defaults: offset of the column, and the expression over the new row (`Expr::Column(offset)`).
    pub defaults: Vec<(usize, Expr)>,
    /// `ON DUPLICATE KEY UPDATE`. Columns of the expressions, with n = `table.columns.len()`: `0..n` the existing row,
    /// `n..2n` the row that was to be inserted (`VALUES(c)` or the row alias), `2n..` the source query's columns.
    pub on_duplicate: Vec<Assignment>,
    pub ignore: bool,
    pub replace: bool,
    /// The partitions that the statement names.
    pub partitions: Option<Arc<[usize]>>,
    pub view: Option<InsertView<P>>,
}

#[derive(Debug, Clone)]
pub enum InsertSource<P = PhysicalPlan> {
    Values(Vec<Vec<InsertValue>>),
    /// Its output columns match `InsertPlan::columns` one to one.
    Query(Box<P>),
}

#[derive(Debug, Clone)]
pub enum InsertValue {
    /// `Expr::Column(offset)` reads what the row has so far: defaults, then what was assigned to its left. Not yet cast to the column.
    Expr(Expr),
    /// `DEFAULT`, or nothing in `VALUES ()`.
    Default,
}

/// `column = expr`.
#[derive(Debug, Clone)]
pub struct Assignment {
    /// Which of the plan's targets; 0 for INSERT.
    pub target: usize,
    /// Offset of the column within the target's table.
    pub column: usize,
    /// `Default` for `SET c = DEFAULT`.
    pub value: InsertValue,
}

/// A table whose rows an UPDATE or DELETE changes, and where its row stands in the reader's output.
#[derive(Debug, Clone)]
pub struct DmlTarget {
    pub db: String,
    pub table: Arc<TableInfo>,
    /// `table.columns[i]` is column `first_column + i` of the reader's output, for all columns of the table; the row's key
    /// follows, NULL where an outer join found no row.
    pub first_column: usize,
    /// The partitions that the statement names.
    pub partitions: Option<Arc<[usize]>>,
    /// See [`super::TableUse::definer`].
    pub definer: Option<super::Definer>,
}

/// UPDATE of one or several tables.
#[derive(Debug, Clone)]
pub struct UpdatePlan<P = PhysicalPlan> {
    /// Finds the rows to change, with every column of the targets and the rows' keys.
    pub reader: P,
    pub targets: Vec<DmlTarget>,
    /// In the order written: an expression sees what an assignment to its left has stored. Columns are the reader's output positions
    /// (column ids while `P` is logical).
    pub assignments: Vec<Assignment>,
    pub checks: Vec<ViewCheck<P>>,
    pub ignore: bool,
}

/// DELETE from one or several tables.
#[derive(Debug, Clone)]
pub struct DeletePlan<P = PhysicalPlan> {
    pub reader: P,
    pub targets: Vec<DmlTarget>,
    pub ignore: bool,
}
