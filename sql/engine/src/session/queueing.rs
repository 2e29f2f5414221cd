//! Decides which statements pass the [admission queue](crate::instance::admission_queue): the first of each
//! transaction that may use a table, unless the session may hold a lock. The permit lasts until the
//! transaction ends. The statement's resource group decides its place in the queue.

use std::time::Instant;

use rutile_auth::GlobalPrivilege as Global;
use rutile_error::{Error, Result};
use rutile_parser::ast::{ObjectReference, Statement};

use super::Session;
use crate::runner::may_use_tables;

/// Returns whether a statement is subject to admission. Those that end a transaction, inspect the server or
/// relieve it are not.
fn is_queued(statement: &Statement) -> bool {
    use Statement as S;
    match statement {
        S::Query(_) | S::Do(_) => may_use_tables(statement),
        S::Insert(_) | S::Update(_) | S::Delete(_) | S::LoadData(_) | S::Call(_) | S::Execute { .. } => true,
        _ => false,
    }
}

/// Returns whether a statement is a query on nothing but the server's own state, such as the process list. An
/// operator needs those most under overload. `database` is the current one.
fn inspects_server(statement: &Statement, database: Option<&str>) -> bool {
    if !matches!(statement, Statement::Query(_)) {
        return false;
    }
    let references = statement.references();
    let is_system_table = |reference: &ObjectReference| match reference {
        ObjectReference::Table { name, .. } => name.schema.as_deref().or(database).is_some_and(|schema| {
            schema.eq_ignore_ascii_case("information_schema")
                || schema.eq_ignore_ascii_case("performance_schema")
        }),
        ObjectReference::PastTable | ObjectReference::Routine(..) => false,
    };
    !references.is_empty() && references.iter().all(is_system_table)
}

impl Session {
    /// Puts the statement that is starting into its resource group. A `hint` that cannot be followed raises a
    /// warning.
    pub(super) fn enter_group(&mut self, mut hint: Option<&str>) {
        if let Some(name) = hint
            && let Err(error) = self.check_group_hint(name)
        {
            self.frame.warnings.warn(&error);
            hint = None;
        }
        if self.instance.enter_group(&self.connection, &self.frame.identity.account, hint) {
            self.frame.refresh_info();
        }
    }

    fn check_group_hint(&self, name: &str) -> Result<()> {
        self.instance.check_usable_group(name, self.connection.id)?;
        let privileges = [Global::RESOURCE_GROUP_ADMIN, Global::RESOURCE_GROUP_USER];
        self.frame.identity.security_context().check_global(&privileges)
    }

    /// Returns whether the open transaction has a timestamp or has used a table.
    fn has_active_transaction(&self) -> bool {
        self.txn.open.as_ref().is_some_and(|open| {
            open.started_transaction().is_some_and(|txn| txn.try_start_ts().is_some())
                || open.has_definitions()
        })
    }

    /// Returns whether others may have to wait for the session, which must then not be queued.
    pub fn may_hold_locks(&self) -> bool {
        self.has_active_transaction()
            || self.txn.has_locked_tables()
            || self.txn.backup_lock.is_some()
            || !self.objects.handlers.is_empty()
            || self.connection.leased_locks.generation().is_some()
    }

    /// Takes a permit if the statement needs one. Returns false if it has to
    /// [wait](Session::wait_for_permit).
    pub(super) fn try_take_permit(&mut self, statement: &Statement) -> bool {
        if self.permit.is_some() || !is_queued(statement) || self.may_hold_locks() {
            return true;
        }
        self.permit = self.instance.admission.try_admit();
        // Only a statement that would wait pays for the walk over its syntax tree.
        self.permit.is_some() || inspects_server(statement, self.database())
    }

    /// Waits in the queue. Fails only if the statement is killed.
    pub(super) async fn wait_for_permit(&mut self) -> Result<()> {
        let _stage = self.connection.stage.enter("waiting for admission");
        let group = self.connection.cpu.group();
        let start = Instant::now();
        let permit = self.frame.cancel.run_until_cancelled(self.instance.admission.admit(&group)).await;
        self.connection.activity.lock().admission_wait = start.elapsed();
        self.permit = Some(permit.ok_or(Error::QueryInterrupted)?);
        Ok(())
    }

    /// Returns the permit if its transaction has ended.
    pub(super) fn release_permit(&mut self) {
        if self.permit.is_some() && !self.has_active_transaction() {
            self.permit = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_parser::{ParseOptions, parse_one};

    use super::*;

    #[test]
    fn only_queries_on_system_tables_inspect_the_server() {
        for (sql, database, expected) in [
            ("SELECT id FROM INFORMATION_SCHEMA.PROCESSLIST ORDER BY id", None, true),
            ("SELECT * FROM threads", Some("performance_schema"), true),
            ("SELECT * FROM threads", Some("test"), false),
            ("SELECT * FROM information_schema.processlist, test.t", None, false),
            ("SELECT (SELECT 1 FROM test.t) FROM information_schema.processlist", None, false),
            ("SELECT test.f(id) FROM information_schema.processlist", None, false),
        ] {
            let statement = parse_one(sql.as_bytes(), ParseOptions::default()).unwrap().statement;
            assert_eq!(inspects_server(&statement, database), expected, "{sql}");
        }
    }
}
