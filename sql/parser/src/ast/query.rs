//! AST of queries.

use std::sync::Arc;

use super::{Expr, Ident, JsonTable, Literal, LoadFormat, ObjectName, OrderItem};

/// A query expression: `[WITH …] body [ORDER BY …] [LIMIT …] [INTO …] [FOR UPDATE …]`.
///
/// The ORDER BY and LIMIT of a single `SELECT` are stored here, never in `Select`.
#[derive(Debug, Clone, PartialEq)]
pub struct Query {
    pub with: Option<With>,
    pub body: SetExpr,
    pub order_by: Vec<OrderItem>,
    pub limit: Option<Limit>,
    pub locking: Vec<Locking>,
    pub into: Option<IntoClause>,
}

impl Query {
    /// Creates a query that consists only of `body`.
    pub fn plain(body: SetExpr) -> Self {
        Self { with: None, body, order_by: Vec::new(), limit: None, locking: Vec::new(), into: None }
    }
}

/// A `WITH` clause.
#[derive(Debug, Clone, PartialEq)]
pub struct With {
    pub recursive: bool,
    pub ctes: Vec<Cte>,
}

/// A common table expression.
#[derive(Debug, Clone, PartialEq)]
pub struct Cte {
    pub name: Ident,
    pub columns: Vec<Ident>,
    pub query: Query,
}

/// The body of a query: a query block or a set operation.
#[derive(Debug, Clone, PartialEq)]
pub enum SetExpr {
    Select(Box<Select>),
    /// `VALUES ROW(…), ROW(…)`
    Values(Vec<Vec<Expr>>),
    /// `TABLE name`
    Table(ObjectName),
    /// A parenthesised query, whose own ORDER BY and LIMIT stay inside.
    Query(Box<Query>),
    SetOp {
        op: SetOp,
        all: bool,
        left: Box<SetExpr>,
        right: Box<SetExpr>,
    },
}

/// A set operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetOp {
    Union,
    Intersect,
    Except,
}

/// One `SELECT` query block.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Select {
    pub distinct: bool,
    pub straight_join: bool,
    /// `SQL_CALC_FOUND_ROWS`
    pub calc_found_rows: bool,
    /// Optimizer hints.
    pub hints: Vec<Hint>,
    pub items: Vec<SelectItem>,
    /// Comma-separated table references; empty without FROM (or with FROM DUAL).
    pub from: Vec<TableRef>,
    pub where_: Option<Expr>,
    pub group_by: Vec<OrderItem>,
    pub with_rollup: bool,
    pub having: Option<Expr>,
    /// Named windows. They are shared rather than cloned because `ResolvedNames` is keyed by node address.
    pub windows: Arc<[(Ident, Window)]>,
}

/// A hint in `/*+ … */`, other than SET_VAR.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Hint {
    /// The hint name in upper case.
    pub name: String,
    /// The `@block` that the hint applies to.
    pub block: Option<Ident>,
    pub tables: Vec<HintTable>,
    pub indexes: Vec<Ident>,
    /// The argument of MAX_EXECUTION_TIME.
    pub number: Option<u64>,
    /// The one-based number of the query block that contains the hint.
    pub select: usize,
}

/// `table[@block]` in a hint.
#[derive(Debug, Clone, PartialEq)]
pub struct HintTable {
    pub name: Ident,
    pub block: Option<Ident>,
}

/// `SET_VAR(name = value)`: a variable's value for one statement.
#[derive(Debug, Clone, PartialEq)]
pub struct SetVar {
    pub name: Ident,
    pub value: Literal,
}

impl SetVar {
    /// The name under which the hint `RESOURCE_GROUP` accompanies its statement. No variable has it.
    pub const RESOURCE_GROUP: &'static str = "resource group";

    /// Returns the name of the group, if this is the hint `RESOURCE_GROUP`.
    pub fn resource_group(&self) -> Option<&str> {
        match &self.value {
            Literal::Str { value, .. } if self.name == Self::RESOURCE_GROUP => {
                std::str::from_utf8(value).ok()
            }
            _ => None,
        }
    }
}

/// One item of a select list.
#[derive(Debug, Clone, PartialEq)]
pub enum SelectItem {
    /// `*`
    Wildcard,
    /// `[schema.]table.*`
    TableWildcard(ObjectName),
    /// An expression. `title` is the result column's name: the alias if there is one, else what MySQL derives
    /// from the source text (a column's last name part, a string's content, otherwise the text itself).
    Expr { expr: Expr, alias: Option<Ident>, title: String },
}

/// A table reference in FROM.
#[derive(Debug, Clone, PartialEq)]
pub enum TableRef {
    Table(TableFactor),
    /// `[LATERAL] (query) [AS] alias [(columns)]`
    Derived {
        query: Box<Query>,
        alias: Ident,
        columns: Vec<Ident>,
        lateral: bool,
    },
    JsonTable(Box<JsonTable>),
    Join(Box<Join>),
    /// `(a, b, …)`: a cross join of a parenthesised list.
    List(Vec<TableRef>),
}

/// A named table in FROM, with its alias, partition selection and index hints.
#[derive(Debug, Clone, PartialEq)]
pub struct TableFactor {
    pub name: ObjectName,
    pub alias: Option<Ident>,
    pub partitions: Vec<Ident>,
    pub index_hints: Vec<IndexHint>,
    /// `AS OF TIMESTAMP expr`
    pub as_of: Option<Box<Expr>>,
    /// Whether names can also refer to the hidden columns of functional indexes and to
    /// [`TableFactor::ROW_KEY_COLUMN`]. Only the queries that implement HANDLER set this.
    pub exposes_keys: bool,
}

impl TableFactor {
    /// The name of the row key of a table without a primary key. No column name can end in a space.
    pub const ROW_KEY_COLUMN: &str = "row key ";

    /// Creates a reference that consists only of a name.
    pub fn new(name: ObjectName) -> Self {
        Self {
            name,
            alias: None,
            partitions: Vec::new(),
            index_hints: Vec::new(),
            as_of: None,
            exposes_keys: false,
        }
    }
}

/// `USE | IGNORE | FORCE INDEX [FOR …] (…)`
#[derive(Debug, Clone, PartialEq)]
pub struct IndexHint {
    pub kind: IndexHintKind,
    pub scope: IndexHintScope,
    pub indexes: Vec<Ident>,
}

/// The kind of an index hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexHintKind {
    Use,
    Ignore,
    Force,
}

/// The `FOR JOIN | ORDER BY | GROUP BY` clause of an index hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexHintScope {
    All,
    Join,
    OrderBy,
    GroupBy,
}

/// A join of two table references.
#[derive(Debug, Clone, PartialEq)]
pub struct Join {
    pub kind: JoinKind,
    pub left: TableRef,
    pub right: TableRef,
    pub constraint: JoinConstraint,
}

/// The join type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinKind {
    /// `JOIN`, `INNER JOIN`, `CROSS JOIN`: all the same in MySQL.
    Inner,
    /// `STRAIGHT_JOIN`
    Straight,
    Left,
    Right,
}

/// The join condition.
#[derive(Debug, Clone, PartialEq)]
pub enum JoinConstraint {
    None,
    On(Expr),
    Using(Vec<Ident>),
    Natural,
}

/// A `LIMIT` clause.
#[derive(Debug, Clone, PartialEq)]
pub struct Limit {
    /// A literal, parameter or (in routines) variable.
    pub count: Expr,
    pub offset: Option<Expr>,
}

/// A locking clause: `FOR UPDATE | SHARE [OF tables] [NOWAIT | SKIP LOCKED]`.
#[derive(Debug, Clone, PartialEq)]
pub struct Locking {
    pub strength: LockStrength,
    pub of: Vec<ObjectName>,
    pub wait: LockWaitOption,
}

/// The lock mode of a locking read: `FOR UPDATE` or `FOR SHARE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockStrength {
    Update,
    Share,
}

/// The behavior of a locking read when a row is already locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockWaitOption {
    Wait,
    NoWait,
    SkipLocked,
}

/// The `INTO` clause of SELECT.
#[derive(Debug, Clone, PartialEq)]
pub enum IntoClause {
    Outfile {
        path: String,
        format: Box<LoadFormat>,
    },
    Dumpfile(String),
    /// `INTO @a, b`
    Vars(Vec<super::AssignmentTarget>),
}

/// A window specification.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Window {
    pub base: Option<Ident>,
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<OrderItem>,
    pub frame: Option<Frame>,
}

/// A window frame clause.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    pub unit: FrameUnit,
    pub start: FrameBound,
    /// Without `BETWEEN … AND …` the end is `CurrentRow`.
    pub end: FrameBound,
}

/// The unit of a window frame: `ROWS` or `RANGE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameUnit {
    Rows,
    Range,
}

/// The start or end of a window frame.
#[derive(Debug, Clone, PartialEq)]
pub enum FrameBound {
    UnboundedPreceding,
    Preceding(Expr),
    CurrentRow,
    Following(Expr),
    UnboundedFollowing,
}
