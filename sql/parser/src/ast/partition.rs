//! AST of PARTITION BY and the partition clauses of ALTER TABLE.

use serde::{Deserialize, Serialize};

use super::{Expr, Ident, MaintenanceOp, ObjectName};

/// The method that maps a value to a partition. The catalog stores this type directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionMethod {
    Range,
    List,
    Hash {
        linear: bool,
    },
    /// Partitioning by MySQL's internal hash of the columns. `algorithm` is 1 for the legacy hash and 2 for
    /// the default one.
    Key {
        linear: bool,
        algorithm: u8,
    },
}

/// `PARTITION BY function [PARTITIONS n] [SUBPARTITION BY function [SUBPARTITIONS n]] [(partitions)]`
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionClause {
    pub function: PartitionFunctionDef,
    pub count: Option<u64>,
    pub sub: Option<PartitionFunctionDef>,
    pub sub_count: Option<u64>,
    pub partitions: Vec<PartitionDef>,
}

/// A partitioning method with its expression or columns.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionFunctionDef {
    pub method: PartitionMethod,
    pub by: PartitionKeyDef,
}

/// The partitioning expression or column list.
#[derive(Debug, Clone, PartialEq)]
pub enum PartitionKeyDef {
    /// An expression and its source text.
    Expr(Box<Expr>, String),
    Columns(Vec<Ident>),
}

/// `PARTITION name [VALUES …] [options] [(subpartitions)]`
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionDef {
    pub name: Ident,
    pub values: PartitionValuesDef,
    /// Option names in upper case, with their values as written.
    pub options: Vec<(String, String)>,
    pub subpartitions: Vec<PartitionDef>,
}

/// The `VALUES` clause of a partition definition.
#[derive(Debug, Clone, PartialEq)]
pub enum PartitionValuesDef {
    None,
    /// `VALUES LESS THAN (…)`; `LESS THAN MAXVALUE` without parentheses is a list of one.
    LessThan(Vec<PartitionValueDef>),
    /// `VALUES IN (…)`: lists of one value each, or rows.
    In(Vec<Vec<PartitionValueDef>>),
}

/// One value in a partition's `VALUES` clause.
#[derive(Debug, Clone, PartialEq)]
pub enum PartitionValueDef {
    MaxValue,
    Expr(Expr),
}

/// The partitions that an action applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionNames {
    All,
    Named(Vec<Ident>),
}

/// A partition clause of ALTER TABLE.
#[derive(Debug, Clone, PartialEq)]
pub enum PartitionAction {
    By(Box<PartitionClause>),
    /// `REMOVE PARTITIONING`
    Remove,
    Add(Vec<PartitionDef>),
    /// `ADD PARTITION PARTITIONS n`
    AddCount(u64),
    Drop(Vec<Ident>),
    Truncate(PartitionNames),
    Coalesce(u64),
    /// `REORGANIZE PARTITION names INTO (…)`. The form without names applies to tables whose partition count
    /// is chosen by the server.
    Reorganize(Vec<Ident>, Vec<PartitionDef>),
    Exchange {
        partition: Ident,
        table: ObjectName,
        validate: bool,
    },
    Rebuild(PartitionNames),
    Maintain(MaintenanceOp, PartitionNames),
    Analyze(PartitionNames),
    /// `DISCARD` or `IMPORT PARTITION … TABLESPACE`
    Tablespace(&'static str),
}
