//! AST of SPLIT TABLE and SHOW TABLE … REGIONS.

use super::{Expr, Ident, ObjectName};

/// `table [PARTITION (name, …)] [INDEX name]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionScope {
    pub table: ObjectName,
    pub partitions: Vec<Ident>,
    pub index: Option<Ident>,
}

/// `SPLIT [REGION FOR] [PARTITION] TABLE scope points`
#[derive(Debug, Clone, PartialEq)]
pub struct SplitTable {
    pub scope: RegionScope,
    pub points: SplitPoints,
}

/// The keys at which to split. Each is given by the values of its leading columns.
#[derive(Debug, Clone, PartialEq)]
pub enum SplitPoints {
    /// `BETWEEN (value, …) AND (value, …) REGIONS n`
    Between { lower: Vec<Expr>, upper: Vec<Expr>, regions: u64 },
    /// `BY (value, …), …`
    By(Vec<Vec<Expr>>),
}
