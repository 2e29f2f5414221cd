//! CREATE, ALTER and DROP RESOURCE GROUP.

use serde::{Deserialize, Serialize};

use super::Ident;

/// A statement that changes the definition of a resource group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceGroupStatement {
    pub name: Ident,
    /// IF NOT EXISTS for CREATE, IF EXISTS otherwise.
    pub is_conditional: bool,
    pub action: GroupAction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupAction {
    Create(Vec<GroupOption>),
    Alter(Vec<GroupOption>),
    Drop { force: bool },
}

/// An option of a resource group, from MySQL's syntax or TiDB's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupOption {
    /// TYPE = SYSTEM or USER
    System(bool),
    Enabled(bool),
    ThreadPriority(i64),
    /// WEIGHT or PRIORITY
    Weight(u32),
    MemoryLimitBytes(Option<u64>),
    QueryLimit(Option<QueryLimit>),
}

/// The time after which a statement is a runaway, and what happens to it then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryLimit {
    pub elapsed_ms: u64,
    pub action: RunawayAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunawayAction {
    Kill,
    /// The statement continues with the least weight.
    Cooldown,
    /// The statement is only counted and logged.
    DryRun,
}
