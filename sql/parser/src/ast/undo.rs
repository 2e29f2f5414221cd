//! AST of SHOW TRANSACTIONS and FLASHBACK TRANSACTION.

use super::{Expr, ObjectName};

/// A statement that lists, previews or undoes committed transactions.
#[derive(Debug, Clone, PartialEq)]
pub enum Undo {
    /// `SHOW TRANSACTIONS FOR TABLE table [SINCE time] [LIMIT n]`
    List { table: ObjectName, since: Option<Expr>, limit: Option<u64> },
    /// `FLASHBACK TRANSACTION id DRY RUN [LIMIT n]`
    Preview { id: u64, limit: Option<u64> },
    /// `FLASHBACK TRANSACTION id`
    Apply { id: u64 },
}
