//! Session-local copies of the `mysql` system tables.
//!
//! The `mysql` tables are computed and read-only, but a full MySQL dump creates and fills them. For the
//! session that loads the dump they become temporary tables, from which FLUSH PRIVILEGES creates accounts.

use std::sync::Arc;

use rutile_catalog::model::{NameCase, TableInfo, TableKind};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{CreateTable, ObjectName, Statement, TableLockType, TableOption};

pub const DATABASE: &str = "mysql";

fn is_in_mysql_database(case: NameCase, name: &ObjectName, current: Option<&str>) -> bool {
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

/// Shadows each `mysql` system table that the statement writes to with an empty temporary table.
pub fn shadow(statement: &Statement, ctx: &StatementContext) {
    for name in written_tables(statement).into_iter().filter(|name| is_mysql_table(name, ctx)) {
        let Some(entry) = ctx.schema.database(DATABASE) else { continue };
        let Some(computed) = ctx.schema.table(DATABASE, &name.name) else { continue };
        if computed.kind == TableKind::System {
            let table =
                TableInfo { id: ctx.temporary.new_id(), kind: TableKind::Base, ..TableInfo::clone(computed) };
            ctx.temporary.put(Arc::clone(&entry.info), Arc::new(table), None);
        }
    }
}
