//! Session-local copies of the `mysql` system tables.
//!
//! The `mysql` tables are computed and read-only, but a full MySQL dump creates and fills them. For the
//! session that loads the dump they become temporary tables, from which FLUSH PRIVILEGES creates accounts.

use std::sync::Arc;

use rutile_catalog::model::{TableInfo, TableKind};
use rutile_parser::ast::{CreateTable, ObjectName, Statement, TableLock, TableOption};
use rutile_planner::context::StatementContext;

pub const DATABASE: &str = "mysql";

fn is_within(name: &ObjectName, current: Option<&str>) -> bool {
    name.schema.as_deref().or(current).is_some_and(|database| database.eq_ignore_ascii_case(DATABASE))
}

/// Returns whether a name refers to a table in the `mysql` database.
pub fn is_named(name: &ObjectName, ctx: &StatementContext) -> bool {
    is_within(name, ctx.database.as_deref())
}

/// Returns whether a statement writes to `mysql` tables, other than by creating them. `current` is the
/// current database.
pub fn concern(statement: &Statement, current: Option<&str>) -> bool {
    written(statement).into_iter().any(|name| is_within(name, current))
}

/// Returns the statement without its TABLESPACE option.
pub fn plain(create: &CreateTable) -> CreateTable {
    let is_place =
        |option: &TableOption| matches!(option, TableOption::Other { name, .. } if name == "TABLESPACE");
    let mut create = create.clone();
    create.options.retain(|option| !is_place(option));
    create
}

/// Returns the tables that a statement writes to, other than by creating them.
fn written(statement: &Statement) -> Vec<&ObjectName> {
    match statement {
        Statement::Insert(insert) => vec![&insert.table],
        Statement::AlterTable(alter) => vec![&alter.table],
        Statement::LockTables(tables) => {
            tables.iter().filter(|(_, _, lock)| *lock == TableLock::Write).map(|(name, ..)| name).collect()
        }
        _ => Vec::new(),
    }
}

/// Shadows each `mysql` system table that the statement writes to with an empty temporary table.
pub fn provide(statement: &Statement, ctx: &StatementContext) {
    for name in written(statement).into_iter().filter(|name| is_named(name, ctx)) {
        let Some(entry) = ctx.schema.database(DATABASE) else { continue };
        let Some(computed) = ctx.schema.table(DATABASE, &name.name) else { continue };
        if computed.kind == TableKind::System {
            let table =
                TableInfo { id: ctx.temporary.new_id(), kind: TableKind::Base, ..TableInfo::clone(computed) };
            ctx.temporary.put(Arc::clone(&entry.info), Arc::new(table), None);
        }
    }
}
