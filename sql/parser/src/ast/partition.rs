//! PARTITION BY, and what ALTER TABLE does to partitions.

use serde::{Deserialize, Serialize};

use super::{Expr, Ident, MaintenanceVerb, ObjectName};

/// How a value gives a partition. The catalog keeps it as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionMethod {
    Range,
    List,
    Hash {
        linear: bool,
    },
    /// By MySQL's own hash of the columns: 1 was its first, 2 is the usual one.
    Key {
        linear: bool,
        algorithm: u8,
    },
}

/// `PARTITION BY function [PARTITIONS n] [SUBPARTITION BY function [SUBPARTITIONS n]] [(partitions)]`
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionClause {
    pub function: PartitionFunction,
    pub count: Option<u64>,
    pub sub: Option<PartitionFunction>,
    pub sub_count: Option<u64>,
    pub partitions: Vec<PartitionDef>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct PartitionFunction {
    pub method: PartitionMethod,
    pub by: PartitionBy,
}

#[derive(Debug, Clone, PartialEq)]
pub enum PartitionBy {
    /// With its source text.
    Expr(Box<Expr>, String),
    Columns(Vec<Ident>),
}

/// `PARTITION name [VALUES …] [options] [(subpartitions)]`
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionDef {
    pub name: Ident,
    pub values: PartitionValues,
    /// Names in upper case, and values as written.
    pub options: Vec<(String, String)>,
    pub subpartitions: Vec<PartitionDef>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum PartitionValues {
    None,
    /// `VALUES LESS THAN (…)`; `LESS THAN MAXVALUE` without parentheses is a list of one.
    LessThan(Vec<PartitionValue>),
    /// `VALUES IN (…)`: lists of one value each, or rows.
    In(Vec<Vec<PartitionValue>>),
}

#[derive(Debug, Clone, PartialEq)]
pub enum PartitionValue {
    MaxValue,
    Expr(Expr),
}

/// Which partitions are meant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionNames {
    All,
    These(Vec<Ident>),
}

/// What ALTER TABLE does to partitions.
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
    /// Without names: the partitions of a table whose number is what the server says.
    Reorganize(Vec<Ident>, Vec<PartitionDef>),
    Exchange {
        partition: Ident,
        table: ObjectName,
        validate: bool,
    },
    Rebuild(PartitionNames),
    Maintain(MaintenanceVerb, PartitionNames),
    Analyze(PartitionNames),
    /// `DISCARD` or `IMPORT PARTITION … TABLESPACE`
    Tablespace(&'static str),
}
