//! Keeps the schema changes of the source's temporary tables away from the followed tables that they hide.
//!
//! A session without `binlog_format = 'ROW'` logs those changes, and their text does not tell the two tables
//! apart. Their events are flagged as thread-specific, but so are those of ordinary tables in a procedure that
//! has used a temporary one. The job skips a change if it has read the creation of the temporary table. If it
//! cannot tell which table was meant, it copies the followed table again, which is correct in both cases.

use std::collections::HashSet;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::{ObjectName, Statement};
use rutile_schema::model::replica::SourceTable;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;

use super::context::Job;
use crate::binlog::statement::{Changed, Effect, LoggedStatement, SessionId};
use crate::binlog::uses::qualified;
use crate::scope::Scope;
use crate::source::Flavor;

/// Whether the tables of a schema change are temporary, as far as the binary log shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Ordinary,
    Temporary,
    Ambiguous,
}

/// The temporary tables that certainly exist on the source. Forgetting one is safe.
#[derive(Default)]
pub struct TemporaryTables(HashSet<(SessionId, TableName)>);

impl TemporaryTables {
    /// Takes note of a statement that has this `effect`, and classifies it.
    pub fn observe(&mut self, statement: &LoggedStatement, effect: &Effect, scope: &Scope) -> Subject {
        let keys = |objects: &[Changed]| -> Vec<(SessionId, TableName)> {
            table_names(objects).map(|name| (statement.session, scope.key(name))).collect()
        };
        let own = keys(&statement.temporary_tables());
        if statement.verb() == "DROP" {
            self.0.retain(|key| !own.contains(key));
        } else if !own.is_empty() {
            self.0.extend(own);
            return Subject::Ordinary;
        }
        let Effect::Definition(changed) = effect else {
            // The statement may have renamed a table into or out of the scope.
            let named = keys(&statement.followed_objects(scope));
            self.0.retain(|key| !named.contains(key));
            return Subject::Ordinary;
        };
        let named = keys(changed);
        let is_known = named.iter().any(|key| self.0.contains(key));
        if named.is_empty() || !(is_known || statement.is_thread_specific) {
            return Subject::Ordinary;
        }
        match statement.parse() {
            Some(Statement::CreateTable(create)) if create.like.is_some() && statement.is_thread_specific => {
                Subject::Ambiguous
            }
            // These name an ordinary table, whatever hides it. The log has DROP TEMPORARY TABLE otherwise.
            Some(
                Statement::CreateTable(_)
                | Statement::DropTable(_)
                | Statement::CreateView(_)
                | Statement::DropView(_),
            ) => Subject::Ordinary,
            Some(Statement::RenameTable(_)) if !(statement.is_mariadb && is_known) => Subject::Ordinary,
            // MySQL 8 commits the change of an ordinary InnoDB table as a transaction. It does so with the
            // TRUNCATE of a temporary table too.
            Some(Statement::AlterTable(_) | Statement::CreateIndex(_) | Statement::DropIndex(_))
                if statement.status.has_xid =>
            {
                Subject::Ordinary
            }
            // Without the flag, the session may have dropped its table with `sql_log_bin = OFF`.
            _ if is_known && statement.is_thread_specific && named.len() == 1 => Subject::Temporary,
            _ => {
                // The statement may have renamed them.
                self.0.retain(|key| !named.contains(key));
                Subject::Ambiguous
            }
        }
    }
}

/// The way in which the job passes a schema change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    Apply,
    Skip,
    /// The changed tables must be copied again.
    Recopy,
}

/// Decides how to pass a statement that has `changed` followed objects, unless it is `Subject::Temporary`.
pub async fn treatment(
    job: &Job,
    statement: &LoggedStatement,
    changed: &[Changed],
    subject: Subject,
) -> Result<Treatment> {
    let is_ambiguous = subject == Subject::Ambiguous;
    let name_of = |name: &ObjectName| qualified(name, &statement.database);
    match statement.parse() {
        Some(Statement::CreateTable(create)) => {
            // The copy's definition of a table that is about to be copied again is not reliable either.
            let undefined = job.progress.lock().state.recopy.undefined_tables();
            let is_undefined = |like: &ObjectName| undefined.contains(&job.scope.key(&name_of(like)));
            if !is_ambiguous && !create.like.as_ref().is_some_and(is_undefined) {
                return Ok(Treatment::Apply);
            }
            let is_void =
                create.if_not_exists && exists(&mut job.connect().await?, &name_of(&create.name)).await?;
            Ok(if is_void { Treatment::Skip } else { Treatment::Recopy })
        }
        _ if is_ambiguous => {
            let undefined = job.progress.lock().state.recopy.undefined_tables();
            let mut copy = job.connect().await?;
            for name in table_names(changed) {
                if undefined.contains(&job.scope.key(name)) || exists(&mut copy, name).await? {
                    return Ok(Treatment::Recopy);
                }
            }
            // There is no ordinary table that it could have changed.
            Ok(Treatment::Skip)
        }
        // Only MariaDB renames temporary tables with this statement, and it does not flag the event.
        Some(Statement::RenameTable(pairs)) if job.source.flavor == Flavor::Mariadb => {
            let pairs: Vec<_> = pairs.iter().map(|(from, to)| (name_of(from), name_of(to))).collect();
            Ok(if looks_unrenamed(job, &pairs).await? { Treatment::Recopy } else { Treatment::Apply })
        }
        _ => Ok(Treatment::Apply),
    }
}

/// Returns whether the source still has a table that RENAME TABLE should have moved away, and lacks its new name.
async fn looks_unrenamed(job: &Job, pairs: &[(TableName, TableName)]) -> Result<bool> {
    let mut source = job.source.connect().await?;
    for (index, (from, to)) in pairs.iter().enumerate() {
        let later = &pairs[index + 1..];
        let is_final = !later.iter().any(|(next_from, next_to)| next_from == to || next_to == from);
        if is_final && exists(&mut source, from).await? && !exists(&mut source, to).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Asks for the `changed` tables to be copied again. Returns the error that ends the attempt, so that the next
/// one does so. It is `Import` if the job must stop instead.
pub async fn request_recopy(job: &Job, changed: &[Changed]) -> Error {
    let tables: Vec<SourceTable> = table_names(changed)
        .map(|name| SourceTable { database: name.database.clone(), table: name.table.clone() })
        .collect();
    let names = tables.iter().map(SourceTable::to_string).collect::<Vec<_>>().join(" ");
    match job.host.request_recopy(tables).await {
        Ok(true) => Error::Connection(format!("the job is about to copy {names} again")),
        Ok(false) => Error::Import(format!(
            "the log does not tell whether it concerns a temporary table. Finalize the upgrade and run `rutile \
             migrate start`, which then copies {names} again"
        )),
        Err(error) => Error::Connection(error),
    }
}

fn table_names(objects: &[Changed]) -> impl Iterator<Item = &TableName> {
    objects.iter().filter_map(|object| match object {
        Changed::Table(name) => Some(name),
        _ => None,
    })
}

/// Returns whether a server has an ordinary table or a view of this name.
async fn exists(conn: &mut Conn, name: &TableName) -> Result<bool> {
    let query = format!(
        "SELECT 1 FROM information_schema.tables WHERE table_schema = {} AND table_name = {}",
        literal(&name.database),
        literal(&name.table)
    );
    Ok(conn.query_first::<u8, _>(query).await?.is_some())
}
