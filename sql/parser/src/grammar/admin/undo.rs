//! Parses SHOW TRANSACTIONS and FLASHBACK TRANSACTION.

use rutile_error::Result;

use crate::ast::{Statement, Undo};
use crate::grammar::cursor::Parser;

impl Parser<'_> {
    /// `SHOW TRANSACTIONS FOR TABLE table [SINCE time] [LIMIT n]`
    pub fn show_transactions(&mut self) -> Result<Statement> {
        self.expect_kws(&["SHOW", "TRANSACTIONS", "FOR", "TABLE"])?;
        let table = self.object_name()?;
        let since = if self.eat_kw("SINCE") { Some(self.expr()?) } else { None };
        Ok(Statement::Undo(Box::new(Undo::List { table, since, limit: self.undo_limit()? })))
    }

    /// `FLASHBACK TRANSACTION id [SKIP CONFLICTS] [DRY RUN [LIMIT n]]`
    pub fn flashback_transaction(&mut self) -> Result<Statement> {
        self.expect_kws(&["FLASHBACK", "TRANSACTION"])?;
        let id = self.unsigned()?;
        let skips_conflicts = self.eat_kws(&["SKIP", "CONFLICTS"]);
        let undo = if self.eat_kws(&["DRY", "RUN"]) {
            Undo::Preview { id, skips_conflicts, limit: self.undo_limit()? }
        } else {
            Undo::Apply { id, skips_conflicts }
        };
        Ok(Statement::Undo(Box::new(undo)))
    }

    fn undo_limit(&mut self) -> Result<Option<u64>> {
        if self.eat_kw("LIMIT") { self.unsigned().map(Some) } else { Ok(None) }
    }
}
