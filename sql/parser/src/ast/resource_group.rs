//! CREATE, ALTER and DROP RESOURCE GROUP.

use std::collections::BTreeMap;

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
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupOption {
    /// TYPE = SYSTEM or USER
    System(bool),
    Enabled(bool),
    ThreadPriority(i64),
    /// WEIGHT or PRIORITY
    Weight(u32),
    MemoryLimitBytes(Option<u64>),
    QueryLimit(Option<QueryLimit>),
    AccountLimits(BTreeMap<AccountLimit, u64>),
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

/// An item of `ACCOUNT_LIMIT`, which applies to each account of a group separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AccountLimit {
    /// The memory of all sessions on one server.
    Memory,
    /// The duration of a query or DML statement.
    StatementTimeout,
    /// The ceiling of `wait_timeout`.
    WaitTimeout,
    /// The ceiling of `rutile_idle_transaction_timeout`.
    IdleTransactionTimeout,
    /// The ceiling of `net_read_timeout` and `net_write_timeout`.
    NetTimeout,
    /// The time by which a transaction or statement may outlast the history retention.
    GcHoldTimeout,
    /// The time for which an XA transaction stays prepared.
    PreparedXaTimeout,
    /// The number of events that run at once on one server.
    Events,
    /// The number of prepared statements on one server.
    PreparedStatements,
    /// The number of regions in the cluster up to which the account may split tables.
    SplitRegions,
}

/// The unit of the value of an [`AccountLimit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitUnit {
    Bytes,
    Milliseconds,
    Count,
}

impl AccountLimit {
    /// Every limit.
    pub const ALL: [AccountLimit; 10] = [
        Self::Memory,
        Self::StatementTimeout,
        Self::WaitTimeout,
        Self::IdleTransactionTimeout,
        Self::NetTimeout,
        Self::GcHoldTimeout,
        Self::PreparedXaTimeout,
        Self::Events,
        Self::PreparedStatements,
        Self::SplitRegions,
    ];

    /// Returns the name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "MEMORY",
            Self::StatementTimeout => "STATEMENT_TIMEOUT",
            Self::WaitTimeout => "WAIT_TIMEOUT",
            Self::IdleTransactionTimeout => "IDLE_TRANSACTION_TIMEOUT",
            Self::NetTimeout => "NET_TIMEOUT",
            Self::GcHoldTimeout => "GC_HOLD_TIMEOUT",
            Self::PreparedXaTimeout => "PREPARED_XA_TIMEOUT",
            Self::Events => "EVENTS",
            Self::PreparedStatements => "PREPARED_STATEMENTS",
            Self::SplitRegions => "SPLIT_REGIONS",
        }
    }

    /// Returns the unit of the limit's value.
    pub fn unit(self) -> LimitUnit {
        match self {
            Self::Memory => LimitUnit::Bytes,
            Self::StatementTimeout
            | Self::WaitTimeout
            | Self::IdleTransactionTimeout
            | Self::NetTimeout
            | Self::GcHoldTimeout
            | Self::PreparedXaTimeout => LimitUnit::Milliseconds,
            Self::Events | Self::PreparedStatements | Self::SplitRegions => LimitUnit::Count,
        }
    }
}
