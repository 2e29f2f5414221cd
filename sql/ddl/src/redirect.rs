//! Keeps the copy of a database or table from writing to its original unnoticed.
//!
//! In the copy of a database, every name of the original that the parser can see is replaced with the name of
//! the copy. Whatever else may lead out of the copy is reported: dynamic SQL, routines of other databases,
//! and writes to their tables, whose triggers and foreign keys may lead back to the original.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_parser::ast::{BodyKind, ObjectName, ObjectReference, Statement, quote_name};
use rutile_parser::lexer::Tok;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{DatabaseName, ParseOptions, database_names};
use rutile_schema::model::implied_locks::RowChanges;
use rutile_schema::model::lock::LockMode;
use rutile_schema::model::{InfoSchema, StoredProgram, TableInfo};

/// The copy of the database `from` under the name `to`.
#[derive(Clone, Copy)]
pub struct Redirection<'a> {
    pub from: &'a str,
    pub to: &'a str,
    /// Supplies the rules for names, and the views of other databases.
    pub schema: &'a InfoSchema,
}

impl Redirection<'_> {
    /// Redirects the foreign keys and triggers of a table, or the query of a view. Returns the warnings about
    /// triggers and views.
    pub fn table(&self, table: &mut TableInfo) -> Vec<Error> {
        for key in &mut table.foreign_keys {
            self.rename(&mut key.parent_database);
        }
        let mut warnings = Vec::new();
        for trigger in &mut table.triggers {
            warnings.extend(self.program(Arc::make_mut(trigger)));
        }
        if let Some(view) = table.view.as_mut().map(Arc::make_mut) {
            view.tables.iter_mut().for_each(|(database, _)| self.rename(database));
            view.tables.sort();
            let options = ParseOptions::default();
            let find = |text: &str| database_names(text, BodyKind::Procedure, &[], options);
            let exits = self.rewrite(&mut view.query, options, find).and_then(|names| {
                let statement = view.parse()?;
                Ok(self.exits(&names, &[&statement], view.updatable))
            });
            warnings.extend(warning("VIEW", self.to, &table.name, exits));
        }
        warnings
    }

    /// Redirects the body of a routine, trigger or event. Returns a warning if it may still write outside the
    /// copy.
    pub fn program(&self, program: &mut StoredProgram) -> Option<Error> {
        let mut body = program.body.clone();
        let parameters: Vec<&str> = program.parameters().iter().map(|info| info.name.as_str()).collect();
        let options = program.parse_options();
        let kind = program.body_kind();
        let names = self.rewrite(&mut body, options, |text| database_names(text, kind, &parameters, options));
        program.body = body;
        let exits = names.and_then(|names| {
            let parsed = program.parse()?;
            let statements: Vec<&Statement> = parsed.fragments.iter().map(|part| &*part.statement).collect();
            Ok(self.exits(&names, &statements, false))
        });
        warning(program.kind().name(), self.to, &program.name, exits)
    }

    fn rename(&self, database: &mut String) {
        if self.schema.name_case().same_database(database, self.from) {
            self.to.clone_into(database);
        }
    }

    /// Replaces the name of the original in `text`, and returns the names of databases in the result.
    fn rewrite(
        &self,
        text: &mut String,
        options: ParseOptions,
        find: impl Fn(&str) -> Result<Vec<DatabaseName>>,
    ) -> Result<Vec<DatabaseName>> {
        let mut editor = TokenEditor::new(text.as_str(), options);
        for name in find(text)? {
            if self.schema.name_case().same_database(&name.database, self.from) {
                let at = editor.position(name.span.start);
                editor.replace(at..at + 1, &quote_name(self.to));
                quote_numeric_names(&mut editor, at);
            }
        }
        let rewritten = editor.statement_string();
        let names = find(&rewritten)?;
        *text = rewritten;
        Ok(names)
    }

    /// Describes the ways in which redirected statements may write outside the copy. A use of another
    /// database counts unless it is known to be a read.
    fn exits(
        &self,
        names: &[DatabaseName],
        statements: &[&Statement],
        is_updatable: bool,
    ) -> BTreeSet<String> {
        let references: Vec<ObjectReference> =
            statements.iter().flat_map(|statement| statement.references()).collect();
        let is_read = |name: &DatabaseName| {
            let written = ObjectName {
                schema: Some(name.database.clone()),
                name: name.object.clone().unwrap_or_default(),
            };
            let mut uses = references.iter().filter(|used| name_of(used) == Some(&written)).peekable();
            uses.peek().is_some() && uses.all(|used| only_reads(used, self.to, self.schema))
        };
        // DDL is not among the references, so a table that is read may also be truncated.
        let may_write = is_updatable || statements.iter().any(|statement| statement.commits_implicitly());
        let mut exits = BTreeSet::new();
        for name in names {
            let is_outside = !self.schema.name_case().same_database(&name.database, self.to);
            if is_outside && (may_write || !is_read(name)) {
                let object = name.object.as_deref().unwrap_or("*");
                exits.insert(format!("{}.{object}", name.database));
            }
        }
        if statements.iter().any(|used| matches!(used, Statement::Prepare { .. } | Statement::Execute { .. }))
        {
            exits.insert("dynamic SQL".to_owned());
        }
        exits
    }
}

/// Quotes the names that begin with a digit among those that follow the qualifier at a position. After a
/// quoted name, MySQL takes a dot and a digit for the start of a number.
fn quote_numeric_names(editor: &mut TokenEditor, mut at: usize) {
    while editor.has_kind(at + 1, Tok::Dot)
        && editor.bytes(at + 2).first().is_some_and(u8::is_ascii_digit)
        && let Some(name) = editor.name(at + 2)
    {
        at += 2;
        editor.replace(at..at + 1, &quote_name(&name));
    }
}

/// Returns the warnings for a table or view of `database` that has been copied on its own. Nothing is
/// redirected, because the objects that it uses have no copies. `original` is the database and name of its
/// source.
pub fn check_single_table(
    database: &str,
    table: &TableInfo,
    original: (&str, &str),
    schema: &InfoSchema,
) -> Vec<Error> {
    let exits_of = |statement: &Statement, is_updatable: bool| -> BTreeSet<String> {
        let mut exits = BTreeSet::new();
        for used in statement.references() {
            let Some(name) = name_of(&used) else { continue };
            let qualified = (name.schema.as_deref().unwrap_or(database), name.name.as_str());
            let is_original = schema.name_case().same_table(qualified, original);
            if is_updatable || is_original || !only_reads(&used, database, schema) {
                exits.insert(format!("{}.{}", qualified.0, qualified.1));
            }
        }
        exits
    };
    let mut warnings = Vec::new();
    for trigger in &table.triggers {
        let exits = trigger.parse().map(|body| {
            body.fragments.iter().flat_map(|part| exits_of(&part.statement, false)).collect::<BTreeSet<_>>()
        });
        warnings.extend(warning("TRIGGER", database, &trigger.name, exits));
    }
    if let Some(view) = &table.view {
        let exits = view.parse().map(|query| exits_of(&query, view.updatable));
        warnings.extend(warning("VIEW", database, &table.name, exits));
    }
    warnings
}

fn name_of(used: &ObjectReference) -> Option<&ObjectName> {
    match used {
        ObjectReference::Table { name, .. } | ObjectReference::Routine(_, name) => Some(name),
        ObjectReference::PastTable => None,
    }
}

/// Returns whether a reference in a statement of `database` cannot write, not even through the functions of a
/// view.
fn only_reads(used: &ObjectReference, database: &str, schema: &InfoSchema) -> bool {
    let ObjectReference::Table { name, may_write: false } = used else { return false };
    let database = name.schema.as_deref().unwrap_or(database);
    let implied = schema
        .permanent(database, &name.name)
        .and_then(|table| schema.locks_implied_by_table(database, table, RowChanges::NONE, true));
    implied.is_none_or(|locks| locks.iter().all(|lock| lock.mode == LockMode::SharedRead))
}

fn warning(kind: &'static str, database: &str, name: &str, exits: Result<BTreeSet<String>>) -> Option<Error> {
    let uses = match exits {
        Ok(exits) if exits.is_empty() => return None,
        Ok(exits) => Vec::from_iter(exits).join(", "),
        Err(error) => format!("text that cannot be checked ({error})"),
    };
    Some(Error::CopyReachesOutside { kind, name: format!("{database}.{name}"), uses })
}

#[cfg(test)]
mod tests {
    use rutile_parser::ast::DataAccess;
    use rutile_schema::model::program::{ProgramDetail, RoutineInfo};
    use rutile_types::Collation;

    use super::*;

    /// Returns the body of a procedure of `a` in the copy `b`, and what it uses outside.
    fn redirected(body: &str) -> (String, String) {
        let mut program = StoredProgram {
            name: "p".to_owned(),
            definer: Default::default(),
            body: body.to_owned(),
            comment: String::new(),
            sql_mode: 0,
            client_charset: String::new(),
            connection_collation: Collation::DEFAULT,
            database_collation: Collation::DEFAULT,
            utf8mb4_collation: Collation::DEFAULT,
            created_ms: 0,
            altered_ms: 0,
            detail: ProgramDetail::Routine(RoutineInfo {
                parameters: Vec::new(),
                parameter_text: String::new(),
                returns: None,
                deterministic: false,
                data_access: DataAccess::ContainsSql,
                by_invoker: false,
            }),
        };
        let schema = InfoSchema::default();
        let warning = Redirection { from: "a", to: "b", schema: &schema }.program(&mut program);
        match warning {
            Some(Error::CopyReachesOutside { uses, .. }) => (program.body, uses),
            _ => (program.body, String::new()),
        }
    }

    #[test]
    fn only_names_of_the_database_are_replaced() {
        for (body, expected) in [
            ("INSERT INTO a.t VALUES ('a.t')", "INSERT INTO `b`.t VALUES ('a.t')"),
            ("SELECT a.t, a.* FROM `a` . t AS a", "SELECT a.t, a.* FROM `b` . t AS a"),
            ("SELECT a.t.x, a.t.*, a.f(1) FROM a.t", "SELECT `b`.t.x, `b`.t.*, `b`.f(1) FROM `b`.t"),
            ("UPDATE a.t SET a.t.x = 1", "UPDATE `b`.t SET `b`.t.x = 1"),
            ("DELETE a.t, a FROM a.t JOIN a", "DELETE `b`.t, a FROM `b`.t JOIN a"),
            ("BEGIN CALL a.q(); TRUNCATE a.t; END", "BEGIN CALL `b`.q(); TRUNCATE `b`.t; END"),
            ("SELECT a.1t.2c, a.t.2c FROM a.1t, a.t", "SELECT `b`.`1t`.`2c`, `b`.t.2c FROM `b`.`1t`, `b`.t"),
            ("DROP DATABASE a", "DROP DATABASE `b`"),
            ("BACKUP DATABASE a TO 'a'", "BACKUP DATABASE `b` TO 'a'"),
            ("RESTORE DATABASE a AS a FROM 'a'", "RESTORE DATABASE `b` AS `b` FROM 'a'"),
            ("REVOKE SELECT ON a.* FROM a", "REVOKE SELECT ON `b`.* FROM a"),
        ] {
            assert_eq!(redirected(body), (expected.to_owned(), String::new()));
        }
    }

    #[test]
    fn ways_out_of_the_copy_are_reported() {
        for (body, uses) in [
            ("INSERT INTO t SELECT c.t.x FROM c.t", ""),
            ("INSERT INTO c.t SELECT x FROM c.t", "c.t"),
            ("BEGIN SELECT x FROM c.t; TRUNCATE c.t; END", "c.t"),
            ("BEGIN CALL c.q(); DO c.f(); END", "c.f, c.q"),
            ("BEGIN PREPARE s FROM @text; EXECUTE s; END", "dynamic SQL"),
        ] {
            assert_eq!(redirected(body).1, uses, "{body}");
        }
    }
}
