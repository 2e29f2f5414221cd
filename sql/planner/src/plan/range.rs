//! Access conditions: the part of an index or table that a reader scans. They are stored as conditions rather
//! than key ranges, so that a cached plan can compute its ranges from each execution's parameters.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_schema::table::index_kind::spatial::Proximity;
use rutile_types::Datum;

use super::physical::ScanFallback;

/// Conditions on the leading columns of a key. All columns before the last are fixed to points. The key of a
/// non-unique index continues with the columns of the handle.
#[derive(Debug, Clone, Default)]
pub struct AccessConditions {
    /// `columns[i]` are the conditions (ANDed) on the i-th key column.
    pub columns: Vec<Vec<RangeExpr>>,
    /// The branches of a disjunction over several key columns, each in the form of `columns`. If there are
    /// any, only the keys that also satisfy one of them are scanned.
    pub alternatives: Vec<Vec<Vec<RangeExpr>>>,
    /// Explicit values of the leading columns, which an index join fills in for each batch. `columns` then
    /// applies to the key columns that follow them.
    pub keys: Option<Vec<Vec<Datum>>>,
    /// The parts of the ranges to read, if the scan skips the rest.
    pub skip: Option<Box<SkipScan>>,
    /// For a FULLTEXT index, the parameter slot of the search whose rows are read instead of any ranges.
    pub search: Option<usize>,
    /// The other keys to try if these ranges hold far more than was estimated.
    pub fallback: Option<Arc<ScanFallback>>,
}

/// A skip scan or loose index scan: seeks from one value of a key prefix to the next, and reads only some of
/// the rows that share it. It never makes a filter or an aggregate redundant.
#[derive(Debug, Clone)]
pub struct SkipScan {
    /// Number of leading key columns that form the prefix.
    pub prefix_len: usize,
    /// The reads for each prefix.
    pub reads: Vec<SkipRead>,
}

/// One read of a [`SkipScan`] among the rows of a prefix.
#[derive(Debug, Clone)]
pub struct SkipRead {
    /// The conditions on the key columns after the prefix.
    pub columns: Vec<Vec<RangeExpr>>,
    pub rows: SkipRows,
}

/// The rows, in key order, that a [`SkipRead`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipRows {
    All,
    First,
    Last,
}

/// A condition on one key column against values that do not depend on the row.
#[derive(Debug, Clone)]
pub enum RangeExpr {
    Cmp {
        op: RangeOp,
        value: Expr,
    },
    In(Vec<Expr>),
    /// `NOT IN`, or `<>` for a single value.
    NotIn(Vec<Expr>),
    IsNull,
    IsNotNull,
    /// `LIKE` with a constant pattern: its literal prefix gives the range.
    Like {
        pattern: Expr,
        escape: Option<char>,
    },
    /// A string followed by any number of spaces, in a key whose collation is NO PAD. The range holds all
    /// strings that start with it.
    Padded(Expr),
    /// A condition on the geometries of a SPATIAL index.
    Near(Box<Proximity>),
    /// A disjunction of conjunctions.
    Or(Vec<Vec<RangeExpr>>),
    /// A disjunct that does not depend on the row, as in `? IS NULL OR c = ?`. It allows all values if it is
    /// true, and none otherwise.
    Guard(Expr),
}

/// A comparison operator in an access condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeOp {
    Eq,
    /// `<=>`: a NULL value means IS NULL.
    NullEq,
    Lt,
    Le,
    Gt,
    Ge,
}

impl AccessConditions {
    /// Returns whether the whole table or index is scanned.
    pub fn is_full(&self) -> bool {
        self.columns.is_empty() && self.keys.is_none() && self.skip.is_none() && self.search.is_none()
    }
}
