//! The accounts and statements of committed transactions, for SHOW TRANSACTIONS.
//!
//! A session derives them from its [statement history](crate::events) when they are asked for. When it ends,
//! it leaves them to the server, because a mistake often comes from a client that runs a single command.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::lock_waits::StatementText;

/// Number of statements of ended sessions that a server keeps. A transaction counts as one more.
const RETIRED_STATEMENTS_MAX: usize = 2048;

/// The account and the statements of a committed transaction.
#[derive(Clone, Serialize, Deserialize)]
pub struct Origin {
    /// The start timestamp.
    pub transaction: u64,
    /// The user name and the client's host, as `user@host`.
    pub account: String,
    /// The statements that are still known, oldest first.
    pub statements: Vec<StatementText>,
    /// Whether earlier statements have left the history.
    pub is_truncated: bool,
}

impl Origin {
    /// Returns the statements, one on each line, or `None` if none is known. `...` stands for those that have
    /// left the history.
    pub fn text(&self, with_literals: bool) -> Option<String> {
        let mut lines = if self.is_truncated { vec!["..."] } else { Vec::new() };
        lines.extend(self.statements.iter().map(|statement| statement.shown(with_literals)));
        (!self.statements.is_empty()).then(|| lines.join(";\n"))
    }

    fn weight(&self) -> usize {
        1 + self.statements.len()
    }
}

/// The latest transactions of the sessions that have ended.
#[derive(Default)]
pub struct RetiredOrigins {
    origins: VecDeque<Origin>,
    /// The sum of the weights of `origins`.
    weight: usize,
}

impl RetiredOrigins {
    /// Adds the transactions of a session, and forgets the oldest ones if there are too many.
    pub fn extend(&mut self, origins: Vec<Origin>) {
        self.weight += origins.iter().map(Origin::weight).sum::<usize>();
        self.origins.extend(origins);
        while self.weight > RETIRED_STATEMENTS_MAX
            && let Some(oldest) = self.origins.pop_front()
        {
            self.weight -= oldest.weight();
        }
    }

    /// Returns the transactions, in the order in which their sessions ended.
    pub fn iter(&self) -> impl Iterator<Item = &Origin> {
        self.origins.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_retired_transactions_leave_first() {
        let mut retired = RetiredOrigins::default();
        for transaction in 0..3000 {
            let statements = vec![StatementText::new("DELETE FROM t", None); 3];
            retired.extend(vec![Origin {
                transaction,
                account: String::new(),
                statements,
                is_truncated: false,
            }]);
        }
        assert!(retired.iter().map(|origin| origin.transaction).eq(3000 - 512..3000));
    }
}
