//! The statements that stored programs must not contain. Source: MySQL manual, "Restrictions on Stored
//! Programs".

use rutile_error::{Error, Result};

use crate::ast::{BinlogStatement, BodyKind, MaintenanceOp, SetItem, Statement, ViewAction};

impl Statement {
    /// Checks that a program of this kind may run the statement.
    ///
    /// # Errors
    ///
    /// Fails with error 1314 for a statement that no program may run. In a function or trigger, also fails
    /// for one that returns a result set, ends the transaction or is dynamic SQL.
    pub fn check_allowed_in(&self, kind: BodyKind) -> Result<()> {
        use Statement as S;
        let forbidden = |statement| Err(Error::NotAllowedInProgram { statement });
        match self {
            S::Use(_) => return forbidden("USE"),
            S::LockTables(_) => return forbidden("LOCK"),
            S::UnlockTables => return forbidden("UNLOCK"),
            S::LoadData(load) => return forbidden(if load.is_xml { "LOAD XML" } else { "LOAD DATA" }),
            S::Handler(_) => return forbidden("HANDLER"),
            S::Help(_) => return forbidden("HELP"),
            S::TableMaintenance { verb: MaintenanceOp::Check, .. } => return forbidden("CHECK"),
            S::CreateView(view) if view.action == ViewAction::Alter => return forbidden("ALTER VIEW"),
            _ => {}
        }
        let program = match kind {
            BodyKind::Function => "function",
            BodyKind::Trigger(..) => "trigger",
            BodyKind::Procedure | BodyKind::Event => return Ok(()),
        };
        let is_autocommit = |item: &SetItem| matches!(item, SetItem::System { name, .. } if name.eq_ignore_ascii_case("autocommit"));
        match self {
            S::Prepare { .. } | S::Execute { .. } | S::Deallocate { .. } => {
                Err(Error::NotAllowedInFunction { statement: "Dynamic SQL" })
            }
            S::Flush { .. } => Err(Error::NotAllowedInFunction { statement: "FLUSH" }),
            S::Binlog(binlog) if matches!(**binlog, BinlogStatement::Reset { .. }) => {
                Err(Error::NotAllowedInFunction { statement: "RESET" })
            }
            S::Query(query) if query.into.is_some() => Ok(()),
            S::Query(_)
            | S::Show(_)
            | S::Describe { .. }
            | S::Explain(_)
            | S::Analyze(_)
            | S::SplitTable(_)
            | S::TableMaintenance { .. } => Err(Error::ResultSetFromProgram { program }),
            S::Set(items) if items.iter().any(is_autocommit) => Err(Error::AutocommitInFunction),
            S::Commit(_) | S::Rollback(_) | S::Xa(_) => Err(Error::CommitInFunction),
            _ if self.commits_implicitly() => Err(Error::CommitInFunction),
            S::Undo(_) => Err(Error::ResultSetFromProgram { program }),
            _ => Ok(()),
        }
    }
}
