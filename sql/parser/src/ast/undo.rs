//! AST of SHOW TRANSACTIONS and FLASHBACK TRANSACTION.

use super::{Expr, ObjectName};

/// A statement that lists, previews or undoes committed transactions.
#[derive(Debug, Clone, PartialEq)]
pub enum Undo {
    /// `SHOW TRANSACTIONS FOR TABLE table [SINCE time] [LIMIT n]`
    List { table: ObjectName, since: Option<Expr>, limit: Option<u64> },
    /// `FLASHBACK TRANSACTION id [SKIP CONFLICTS] DRY RUN [LIMIT n]`
    Preview { id: u64, skips_conflicts: bool, limit: Option<u64> },
    /// `FLASHBACK TRANSACTION id [SKIP CONFLICTS]`
    Apply { id: u64, skips_conflicts: bool },
}
