//! Session-local copies of the `mysql` system tables.
//!
//! The `mysql` tables are computed and read-only, but a full MySQL dump creates and fills them. For the
//! session that loads the dump they become temporary tables, from which FLUSH PRIVILEGES creates accounts.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::{CreateTable, ObjectName, Statement, TableLockType, TableOption};
use rutile_schema::model::{TableInfo, TableKind, engine};

pub const DATABASE: &str = "mysql";

/// Returns whether a name is in the `mysql` database. `current` is the current database.
pub fn is_in_mysql_database(case: NameCase, name: &ObjectName, current: Option<&str>) -> bool {
    name.schema.as_deref().or(current).is_some_and(|database| case.same_database(database, DATABASE))
}

/// Returns whether a name refers to a table in the `mysql` database.
pub fn is_mysql_table(name: &ObjectName, ctx: &StatementContext) -> bool {
    is_in_mysql_database(ctx.schema.name_case(), name, ctx.database.as_deref())
}

/// Returns whether a statement writes to `mysql` tables, other than by creating them. `current` is the
/// current database.
pub fn writes_mysql_tables(case: NameCase, statement: &Statement, current: Option<&str>) -> bool {
    written_tables(statement).into_iter().any(|name| is_in_mysql_database(case, name, current))
}

/// Returns the statement without its TABLESPACE option.
pub fn without_tablespace(create: &CreateTable) -> CreateTable {
    let is_tablespace =
        |option: &TableOption| matches!(option, TableOption::Other { name, .. } if name == "TABLESPACE");
    let mut create = create.clone();
    create.options.retain(|option| !is_tablespace(option));
    create
}

/// Returns the tables that a statement writes to, other than by creating them.
fn written_tables(statement: &Statement) -> Vec<&ObjectName> {
    match statement {
        Statement::Insert(insert) => vec![&insert.table],
        Statement::AlterTable(alter) => vec![&alter.table],
        Statement::LockTables(tables) => tables
            .iter()
            .filter(|(_, _, lock)| *lock == TableLockType::Write)
            .map(|(name, ..)| name)
            .collect(),
        _ => Vec::new(),
    }
}

/// Checks the engines that a statement gives to a table of the `mysql` database.
///
/// # Errors
///
/// Returns error 1726 if it is a system table other than a log, and an engine is neither InnoDB nor MyISAM.
pub(crate) fn check_engines<'o>(
    name: &ObjectName,
    options: impl IntoIterator<Item = &'o TableOption>,
    ctx: &StatementContext,
) -> Result<()> {
    let table = ctx.schema.permanent(DATABASE, &name.name);
    let Some(table) = table.filter(|table| table.kind == TableKind::System) else { return Ok(()) };
    if matches!(table.name.as_str(), "general_log" | "slow_log") {
        return Ok(());
    }
    for option in options {
        if let TableOption::Engine(given) = option
            && let Some(canonical) = engine::canonical_name(given)
            && ![engine::INNODB, "MyISAM"].contains(&canonical)
        {
            return Err(Error::UnsupportedEngine { engine: canonical, table: table.name.clone() });
        }
    }
    Ok(())
}

/// Shadows each `mysql` system table that the statement writes to with an empty temporary table.
///
/// The copy also hides the table from the programs of other definers, so only an account that may fill the
/// table gets a copy.
///
/// # Errors
///
/// Returns error 1428 if a write lock on a help or time zone table is combined with other locks.
pub fn shadow(statement: &Statement, ctx: &StatementContext) -> Result<()> {
    if let Statement::LockTables(tables) = statement {
        let is_reserved = |name: &&ObjectName| {
            is_mysql_table(name, ctx)
                && (name.name.starts_with("help_") || name.name.starts_with("time_zone"))
        };
        let reserved = written_tables(statement).into_iter().filter(is_reserved).count();
        if reserved > 0 && reserved < tables.len() {
            return Err(Error::WrongLockOfSystemTable);
        }
    }
    for name in written_tables(statement).into_iter().filter(|name| is_mysql_table(name, ctx)) {
        let Some(entry) = ctx.schema.database(DATABASE) else { continue };
        let Some(computed) = ctx.schema.table(DATABASE, &name.name) else { continue };
        let access = ctx.environment.security_context();
        let may_insert = access.check_table(Privileges::INSERT, DATABASE, &computed.name).is_ok();
        if computed.kind == TableKind::System && may_insert {
            let table =
                TableInfo { id: ctx.temporary.new_id(), kind: TableKind::Base, ..TableInfo::clone(computed) };
            ctx.temporary.put(Arc::clone(&entry.info), Arc::new(table), None);
        }
    }
    Ok(())
}
