//! AST of DML statements.

use super::{ColumnName, Expr, Ident, Limit, ObjectName, OrderItem, Query, TableRef, With};

/// `INSERT` and `REPLACE`.
#[derive(Debug, Clone, PartialEq)]
pub struct Insert {
    pub replace: bool,
    pub ignore: bool,
    pub table: ObjectName,
    pub partitions: Vec<Ident>,
    /// The target columns; empty means all columns in order. The `SET a = 1` form is converted to one row of
    /// values.
    pub columns: Vec<Ident>,
    /// Whether a column list was written.
    pub has_columns: bool,
    pub source: InsertSource,
    /// `AS row [(columns)]` before ON DUPLICATE KEY UPDATE.
    pub row_alias: Option<(Ident, Vec<Ident>)>,
    pub on_duplicate: Vec<Assignment>,
}

/// The rows to insert: a VALUES list or a query.
#[derive(Debug, Clone, PartialEq)]
pub enum InsertSource {
    /// A value `DEFAULT` is `Expr::Default(None)`.
    Values(Vec<Vec<Expr>>),
    Query(Box<Query>),
}

/// `column = value`
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    pub column: ColumnName,
    pub value: Expr,
}

/// A single-table or multi-table `UPDATE`.
#[derive(Debug, Clone, PartialEq)]
pub struct Update {
    pub with: Option<With>,
    /// Optimizer hints.
    pub hints: Vec<super::Hint>,
    pub ignore: bool,
    pub from: Vec<TableRef>,
    pub assignments: Vec<Assignment>,
    pub where_: Option<Expr>,
    pub order_by: Vec<OrderItem>,
    pub limit: Option<Limit>,
}

/// A single-table or multi-table `DELETE`.
#[derive(Debug, Clone, PartialEq)]
pub struct Delete {
    pub with: Option<With>,
    /// Optimizer hints.
    pub hints: Vec<super::Hint>,
    pub ignore: bool,
    /// The tables or aliases to delete rows from. Empty in the single-table form, whose target is the only
    /// table in `from`.
    pub targets: Vec<ObjectName>,
    pub from: Vec<TableRef>,
    pub where_: Option<Expr>,
    pub order_by: Vec<OrderItem>,
    pub limit: Option<Limit>,
}

/// `LOAD {DATA | XML} [LOCAL] INFILE`
#[derive(Debug, Clone, PartialEq)]
pub struct LoadData {
    /// Whether this is LOAD XML. `format.lines_terminated` then holds the start tag of a row.
    pub is_xml: bool,
    pub local: bool,
    pub path: String,
    pub on_conflict: LoadConflict,
    pub table: ObjectName,
    pub partitions: Vec<Ident>,
    pub format: LoadFormat,
    /// `IGNORE n LINES`
    pub skip_lines: u64,
    pub columns: Vec<LoadTarget>,
    pub assignments: Vec<Assignment>,
}

/// The duplicate key handling of LOAD DATA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadConflict {
    /// The default: a duplicate key is an error (with LOCAL, it is ignored).
    Error,
    Replace,
    Ignore,
}

/// The destination of one input field of LOAD DATA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadTarget {
    Column(Ident),
    UserVar(String),
}

/// `CHARACTER SET`, `FIELDS …` and `LINES …` of LOAD DATA and SELECT INTO OUTFILE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadFormat {
    pub charset: Option<String>,
    pub fields_terminated: Vec<u8>,
    /// Empty: no enclosing character.
    pub enclosed: Vec<u8>,
    pub optionally_enclosed: bool,
    /// Empty: no escape character.
    pub escaped: Vec<u8>,
    pub lines_starting: Vec<u8>,
    pub lines_terminated: Vec<u8>,
}

impl Default for LoadFormat {
    fn default() -> Self {
        Self {
            charset: None,
            fields_terminated: b"\t".to_vec(),
            enclosed: Vec::new(),
            optionally_enclosed: false,
            escaped: b"\\".to_vec(),
            lines_starting: Vec::new(),
            lines_terminated: b"\n".to_vec(),
        }
    }
}
