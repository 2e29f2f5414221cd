//! Tables of `mysql` that a session writes to.
//!
//! They are computed, so nobody can change them. A dump of all databases of a MySQL creates and fills them all the same: for the session that
//! reads it they are temporary tables, of which FLUSH PRIVILEGES makes accounts.

use std::sync::Arc;

use rutile_catalog::model::{TableInfo, TableKind};
use rutile_parser::ast::{CreateTable, ObjectName, Statement, TableLock, TableOption};
use rutile_planner::context::StatementContext;

pub const DATABASE: &str = "mysql";

fn is_within(name: &ObjectName, current: Option<&str>) -> bool {
    name.schema.as_deref().or(current).is_some_and(|database| database.eq_ignore_ascii_case(DATABASE))
}

/// Whether a name is one of a table in `mysql`.
pub fn is_named(name: &ObjectName, ctx: &StatementContext) -> bool {
    is_within(name, ctx.database.as_deref())
}

/// Whether a statement writes to tables of `mysql` without creating them; `current`: the current database.
pub fn concern(statement: &Statement, current: Option<&str>) -> bool {
    written(statement).into_iter().any(|name| is_within(name, current))
}

/// The same table without the place that MySQL keeps it in.
pub fn plain(create: &CreateTable) -> CreateTable {
    let is_place =
        |option: &TableOption| matches!(option, TableOption::Other { name, .. } if name == "TABLESPACE");
    let mut create = create.clone();
    create.options.retain(|option| !is_place(option));
    create
}

/// The tables that a statement writes to without creating them.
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

/// Gives the session empty tables of its own in place of those computed ones that the statement writes to.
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
