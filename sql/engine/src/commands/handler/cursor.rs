//! The position of a HANDLER in an index, and the query that continues from it (keyset pagination).

use rutile_parser::ast::{BinaryOp, ColumnName, Expr, HandlerStart, Literal, OrderItem, TableFactor};
use rutile_planner::plan::logical::row_key_type;
use rutile_schema::model::{IndexInfo, TableId, TableInfo};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType};

/// One of the columns by which a cursor orders the rows.
#[derive(Debug, Clone, PartialEq)]
pub struct OrderColumn {
    name: String,
    /// The type of the values that the column is compared with.
    pub ty: FieldType,
    is_nullable: bool,
    desc: bool,
}

impl OrderColumn {
    /// Returns a reference to the column.
    pub fn expr(&self) -> Expr {
        Expr::Column(ColumnName::bare(&self.name))
    }

    /// Returns the condition for the values that a scan reaches after `value`, which is `None` for NULL. NULL
    /// is the smallest value.
    fn follows(&self, value: Option<Expr>, backwards: bool) -> Option<Expr> {
        match (value, self.desc != backwards) {
            (None, false) => Some(self.null_test(true)),
            (None, true) => None,
            (Some(value), false) => Some(binary(BinaryOp::Gt, self.expr(), value)),
            (Some(value), true) => {
                let less = binary(BinaryOp::Lt, self.expr(), value);
                Some(if self.is_nullable { binary(BinaryOp::Or, less, self.null_test(false)) } else { less })
            }
        }
    }

    fn equals(&self, value: Option<Expr>) -> Expr {
        value.map_or_else(|| self.null_test(false), |value| binary(BinaryOp::Eq, self.expr(), value))
    }

    fn null_test(&self, negated: bool) -> Expr {
        Expr::IsNull { expr: Box::new(self.expr()), negated }
    }
}

/// A total order of a table's rows: the columns of an index, followed by those that identify a row.
#[derive(Debug, Clone, PartialEq)]
pub struct RowOrder {
    table: TableId,
    index: Option<String>,
    pub columns: Vec<OrderColumn>,
}

impl RowOrder {
    /// Returns the order of an index, or without one, the order in which the rows are stored.
    pub fn new(table: &TableInfo, index: Option<&IndexInfo>) -> RowOrder {
        let keys = index.into_iter().chain(table.primary().map(|primary| &**primary));
        let mut columns: Vec<OrderColumn> = Vec::new();
        for part in keys.flat_map(|key| &key.columns) {
            let column = &table.columns[part.offset];
            let ty = match column.ty.family() {
                // An index orders ENUM and SET values by their numbers.
                Family::Enum => FieldType::bigint_unsigned(),
                _ => column.ty.clone(),
            };
            if columns.iter().all(|earlier| earlier.name != column.label()) {
                let name = column.label().to_owned();
                let is_nullable = !column.ty.not_null;
                columns.push(OrderColumn { name, ty, is_nullable, desc: part.desc });
            }
        }
        if table.primary().is_none() {
            let name = TableFactor::ROW_KEY_COLUMN.to_owned();
            columns.push(OrderColumn { name, ty: row_key_type(), is_nullable: false, desc: false });
        }
        RowOrder { table: table.id, index: index.map(|index| index.name.clone()), columns }
    }
}

/// The place in a [`RowOrder`] at which a read has ended.
#[derive(Debug, Clone)]
pub enum Position {
    BeforeFirst,
    /// The values of the last row read, or the key that a search did not find.
    At(Vec<Datum>),
    AfterLast,
}

/// The rows that one read may return.
#[derive(Debug)]
pub struct Scan {
    backwards: bool,
    /// Values for the leading columns of the order. They are the parameters of the query.
    pub key: Vec<Datum>,
    /// Whether the scan includes the rows that are equal to `key`.
    includes_equal: bool,
    /// Whether the scan includes the rows that come after `key`.
    includes_following: bool,
}

impl Scan {
    /// Creates the scan for a read. `key` holds the values of [`HandlerStart::Key`].
    pub fn new(start: &HandlerStart, key: Vec<Datum>, position: Option<&Position>) -> Scan {
        use HandlerStart as S;
        let backwards = matches!(start, S::Prev | S::Last | S::Key(BinaryOp::Lt | BinaryOp::Le, _));
        let (key, includes_equal, includes_following) = match (start, position) {
            (S::Key(op, _), _) => (key, !matches!(op, BinaryOp::Lt | BinaryOp::Gt), *op != BinaryOp::Eq),
            (S::Next | S::Prev, Some(Position::At(values))) => (values.clone(), false, true),
            // All rows are equal to the empty key.
            (S::Next, Some(Position::AfterLast)) | (S::Prev, Some(Position::BeforeFirst)) => {
                (Vec::new(), false, true)
            }
            _ => (Vec::new(), true, true),
        };
        Scan { backwards, key, includes_equal, includes_following }
    }

    /// Returns the condition for the rows of the scan, combined with the statement's own `filter`.
    pub fn condition(&self, order: &RowOrder, filter: Option<Expr>) -> Option<Expr> {
        let and = |left: Option<Expr>, right: Expr| match left {
            Some(left) => binary(BinaryOp::And, left, right),
            None => right,
        };
        let mut branches = Vec::new();
        let mut equal = None;
        for (number, (column, value)) in order.columns.iter().zip(&self.key).enumerate() {
            let value = (!value.is_null()).then_some(Expr::Param(number));
            let follows = column.follows(value.clone(), self.backwards).filter(|_| self.includes_following);
            branches.extend(follows.map(|follows| and(equal.clone(), follows)));
            equal = Some(and(equal, column.equals(value)));
        }
        if self.includes_equal {
            let Some(equal) = equal else { return filter };
            branches.push(equal);
        }
        let range = branches.into_iter().reduce(|left, right| binary(BinaryOp::Or, left, right));
        Some(and(filter, range.unwrap_or_else(|| Expr::literal(Literal::Bool(false)))))
    }

    /// Returns the ORDER BY clause of the scan.
    pub fn order_by(&self, order: &RowOrder) -> Vec<OrderItem> {
        let item =
            |column: &OrderColumn| OrderItem { expr: column.expr(), desc: column.desc != self.backwards };
        order.columns.iter().map(item).collect()
    }

    /// Returns the position after the scan, given the values of its last row and whether it ran out of rows.
    pub fn end(self, last_row: Option<Vec<Datum>>, is_exhausted: bool) -> Position {
        match (is_exhausted && self.includes_following, self.backwards) {
            (true, true) => Position::BeforeFirst,
            (true, false) => Position::AfterLast,
            (false, _) => Position::At(last_row.unwrap_or(self.key)),
        }
    }
}

fn binary(op: BinaryOp, left: Expr, right: Expr) -> Expr {
    Expr::Binary { op, left: Box::new(left), right: Box::new(right) }
}
