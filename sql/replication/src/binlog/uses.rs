//! The objects that a statement uses, and those that it defines. Both follow from its text alone.

use rutile_parser::ast::{
    AlterAction, ObjectName, ObjectReference, ProgramKind, Statement, TableFactor, TableOption, TableRef,
    ViewAction,
};
use rutile_transfer::load::TableName;

use crate::definitions::ObjectKind;

/// An object that a statement names. Views count as tables.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    /// Rows of the table change. `only_inserts` says that none is updated or deleted.
    Write {
        table: TableName,
        only_inserts: bool,
    },
    /// The name may also be that of a common table expression.
    Read(TableName),
    Call(ObjectKind, TableName),
}

/// Returns the objects that a statement names. For a definition of a trigger or a routine, they are those of its
/// body. `database` is the default one.
///
/// `may_have_column` says whether a table may have a column. An UPDATE of several tables may leave out the tables
/// of its columns.
pub fn uses(
    statement: &Statement,
    database: &str,
    may_have_column: &dyn Fn(&TableName, &str) -> bool,
) -> Vec<Use> {
    let qualify = |name: &ObjectName| qualified(name, database);
    let write = |name: &ObjectName, only_inserts| Use::Write { table: qualify(name), only_inserts };
    let of_part = |part: &Statement| uses(part, database, may_have_column);
    let mut found = Vec::new();
    match statement {
        Statement::Insert(insert) => {
            found.push(write(&insert.table, !insert.replace && insert.on_duplicate.is_empty()));
        }
        Statement::LoadData(load) => found.push(write(&load.table, false)),
        Statement::Update(update) => {
            let tables = tables_of(&update.from);
            for column in update.assignments.iter().map(|assignment| &assignment.column) {
                let is_owner = |table: &TableFactor| match &column.table {
                    Some(name) => is_named(table, column.schema.as_deref(), name, database),
                    None => may_have_column(&qualify(&table.name), &column.name),
                };
                let owners = tables.iter().filter(|table| tables.len() == 1 || is_owner(table));
                found.extend(owners.map(|table| write(&table.name, false)));
            }
        }
        Statement::Delete(delete) => {
            let is_target = |table: &&TableFactor| {
                let mut targets = delete.targets.iter();
                delete.targets.is_empty()
                    || targets.any(|target| is_named(table, target.schema.as_deref(), &target.name, database))
            };
            let targets = tables_of(&delete.from).into_iter().filter(is_target);
            found.extend(targets.map(|table| write(&table.name, false)));
        }
        Statement::CreateTable(create) => {
            found.extend(
                create.select.iter().flat_map(|select| of_part(&Statement::Query(select.query.clone()))),
            );
        }
        Statement::CreateView(create) => {
            found.extend(of_part(&Statement::Query(Box::new(create.query.clone()))))
        }
        Statement::CreateTrigger(create) => {
            found.extend(create.body.program.fragments.iter().flat_map(|part| of_part(&part.statement)));
        }
        Statement::CreateRoutine(create) => {
            found.extend(create.body.program.fragments.iter().flat_map(|part| of_part(&part.statement)));
        }
        _ => {}
    }
    for reference in statement.references() {
        match reference {
            ObjectReference::Table { name, .. } => found.push(Use::Read(qualify(&name))),
            ObjectReference::Routine(kind, name) => found.push(Use::Call(object_kind(kind), qualify(&name))),
            ObjectReference::PastTable => {}
        }
    }
    found
}

/// Returns the named tables of a FROM clause, without those in derived tables.
fn tables_of(references: &[TableRef]) -> Vec<&TableFactor> {
    let mut tables = Vec::new();
    let mut pending: Vec<&TableRef> = references.iter().collect();
    while let Some(reference) = pending.pop() {
        match reference {
            TableRef::Table(table) => tables.push(table),
            TableRef::Join(join) => pending.extend([&join.left, &join.right]),
            TableRef::List(list) => pending.extend(list),
            TableRef::Derived { .. } | TableRef::JsonTable(_) => {}
        }
    }
    tables
}

/// Returns whether `[qualifier.]name` can refer to a table of a FROM clause, on a server that may ignore case.
fn is_named(table: &TableFactor, qualifier: Option<&str>, name: &str, database: &str) -> bool {
    let own_database = table.name.schema.as_deref().unwrap_or(database);
    table.alias.as_ref().unwrap_or(&table.name.name).to_lowercase() == name.to_lowercase()
        && qualifier.is_none_or(|qualifier| {
            table.alias.is_some() || qualifier.to_lowercase() == own_database.to_lowercase()
        })
}

/// A statement's effect on an object through which a write can reach other tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redefinition {
    /// Views count as tables.
    pub kind: ObjectKind,
    /// A database has an empty `table`.
    pub name: TableName,
    /// Whether the object certainly did not exist before. Otherwise its earlier definition is lost.
    pub is_new: bool,
}

/// Returns the objects that a statement creates, replaces, renames or drops.
pub fn redefinitions(statement: &Statement, database: &str) -> Vec<Redefinition> {
    let object =
        |kind, name: &ObjectName, is_new| Redefinition { kind, name: qualified(name, database), is_new };
    let lost = |name: &ObjectName| object(ObjectKind::Table, name, false);
    match statement {
        Statement::DropDatabase(drop) => {
            let name = TableName { database: drop.name.clone(), table: String::new() };
            vec![Redefinition { kind: ObjectKind::Database, name, is_new: false }]
        }
        Statement::CreateTable(create) if !create.if_not_exists && !create.temporary => {
            vec![object(ObjectKind::Table, &create.name, true)]
        }
        Statement::CreateView(create) => {
            vec![object(ObjectKind::Table, &create.name, create.action == ViewAction::Create)]
        }
        Statement::CreateTrigger(create) if !create.if_not_exists => {
            vec![object(ObjectKind::Trigger, &create.name, true)]
        }
        Statement::CreateRoutine(create) if !create.if_not_exists => {
            vec![object(object_kind(create.kind), &create.name, true)]
        }
        Statement::DropProgram { kind, name, .. } => vec![object(object_kind(*kind), name, false)],
        Statement::DropTable(drop) | Statement::DropView(drop) if !drop.temporary => {
            drop.names.iter().map(lost).collect()
        }
        Statement::RenameTable(pairs) => pairs.iter().map(|(from, _)| lost(from)).collect(),
        Statement::AlterTable(alter) => {
            let loses_definition = |action: &AlterAction| {
                matches!(action, AlterAction::RenameTable(_) | AlterAction::Option(TableOption::Engine(_)))
            };
            Vec::from_iter(alter.actions.iter().any(loses_definition).then(|| lost(&alter.table)))
        }
        _ => Vec::new(),
    }
}

fn object_kind(kind: ProgramKind) -> ObjectKind {
    match kind {
        ProgramKind::Function => ObjectKind::Function,
        ProgramKind::Procedure => ObjectKind::Procedure,
        ProgramKind::Trigger => ObjectKind::Trigger,
        ProgramKind::Event => ObjectKind::Event,
    }
}

/// Returns a name with its database. `database` is the default one.
pub fn qualified(name: &ObjectName, database: &str) -> TableName {
    TableName { database: name.schema.as_deref().unwrap_or(database).to_owned(), table: name.name.clone() }
}

#[cfg(test)]
mod tests {
    use rutile_parser::{ParseOptions, parse_one};

    use super::*;

    /// Returns the tables that a statement writes and the routines that it calls. Only `a` has the column `x`.
    fn effects(text: &str) -> String {
        let statement = parse_one(text.as_bytes(), ParseOptions::default()).unwrap().statement;
        let mut found = uses(&statement, "d", &|table, column| column != "x" || table.table == "a");
        found.sort();
        found.dedup();
        let names = found.iter().filter_map(|used| match used {
            Use::Write { table, .. } => Some(table.to_string()),
            Use::Call(_, name) => Some(format!("{name}()")),
            Use::Read(_) => None,
        });
        names.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn written_tables_are_told_from_those_that_are_read() {
        for (text, expected) in [
            ("REPLACE INTO e.sums SELECT COUNT(*), CRC32(f(x)) FROM a", "e.sums d.f()"),
            ("UPDATE a JOIN e.b ON e.g(1) SET b.y = a.x", "e.b e.g()"),
            ("UPDATE a AS b, b AS a SET a.y = 1", "d.b"),
            ("UPDATE a, e.a SET e.a.y = 1", "e.a"),
            ("UPDATE a, b SET x = 1", "d.a"),
            ("UPDATE a, b SET y = 1", "d.a d.b"),
            ("DELETE q FROM a, (b, e.c AS q) WHERE a.x IN (SELECT f() FROM z)", "e.c d.f()"),
            ("DELETE FROM a, b USING a JOIN b JOIN c", "d.a d.b"),
            ("LOAD DATA INFILE 'f' INTO TABLE e.b SET y = f()", "e.b d.f()"),
            ("CREATE TABLE n SELECT f() FROM a", "d.f()"),
            (
                "CREATE TRIGGER t BEFORE INSERT ON a FOR EACH ROW IF f() THEN DELETE FROM b; CALL p(); END IF",
                "d.b d.f() d.p()",
            ),
        ] {
            assert_eq!(effects(text), expected, "{text}");
        }
    }
}
