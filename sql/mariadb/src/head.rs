//! The first words of a statement, which say what it does to which object.

use rutile_parser::lexer::Tok;

use super::rewrite::{Rewrite, Span};

/// The words that can stand between a statement's verb and the kind of its object.
const MODIFIERS: &str = "or replace temporary online ignore unique fulltext spatial vector aggregate algorithm definer sql security invoker";

/// The object that a statement creates, changes or drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// `table`, `view`, `database`, `procedure`, `user` and so on. The subject of an index is its table.
    pub kind: String,
    /// Empty if the object is not in a database.
    pub database: String,
    pub name: String,
}

impl Subject {
    pub(super) fn qualified_name(&self) -> String {
        match self.database.as_str() {
            "" => self.name.clone(),
            database => format!("{database}.{}", self.name),
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind, self.qualified_name())
    }
}

/// The start of a statement. Words are in lower case.
pub(super) struct Head {
    pub verb: String,
    /// The kind of object, or an empty string if the statement has none.
    pub noun: String,
    /// The tokens between the verb and the noun.
    pub modifiers: Span,
    pub name: Span,
}

impl Head {
    pub fn parse(sql: &Rewrite<'_>, start: usize) -> Head {
        let verb = sql.word(start);
        let mut at = start + 1;
        let (noun, name_at) = match verb.as_str() {
            "create" | "alter" | "drop" | "rename" => {
                loop {
                    match sql.kind(at) {
                        Tok::Eq => at += 2,
                        Tok::UserVar | Tok::LParen | Tok::RParen => at += 1,
                        _ if MODIFIERS.split(' ').any(|word| sql.is(at, word)) => at += 1,
                        _ => break,
                    }
                }
                let next = at + 1 + usize::from(sql.are(at, &["PACKAGE", "BODY"]));
                let noun = if sql.is(at, "SCHEMA") { "database".to_owned() } else { sql.word(at) };
                (noun, next + sql.condition_len(next))
            }
            "truncate" => ("table".to_owned(), at + usize::from(sql.is(at, "TABLE"))),
            "grant" | "revoke" => {
                let before = sql.find(at..sql.end(), &["TO", "FROM"]);
                ("user".to_owned(), before.map_or(sql.end(), |before| before + 1))
            }
            // A dump restores the state of a sequence with this function.
            "do" | "select" if sql.is(at, "SETVAL") && sql.kind(at + 1) == Tok::LParen => {
                ("sequence".to_owned(), at + 2)
            }
            _ => (String::new(), at),
        };
        Head { verb, noun, modifiers: start + 1..at, name: sql.name_span(name_at) }
    }

    pub fn is(&self, verb: &str, noun: &str) -> bool {
        self.verb == verb && self.noun == noun
    }

    pub fn is_program(&self) -> bool {
        matches!(self.noun.as_str(), "procedure" | "function" | "trigger" | "event")
    }

    /// Returns the name of the table in a statement about an index.
    pub fn indexed_table(&self, sql: &Rewrite<'_>) -> Option<Span> {
        let on = sql.find(self.name.end..sql.end(), &["ON"]).filter(|_| self.noun == "index")?;
        Some(sql.name_span(on + 1))
    }

    /// Removes the `OR REPLACE` of a `CREATE` statement. Returns the statement that drops the object instead.
    pub fn remove_or_replace(&self, sql: &mut Rewrite<'_>) -> Option<String> {
        let at = self.modifiers.start;
        if !sql.are(at, &["OR", "REPLACE"]) {
            return None;
        }
        sql.remove(at..at + 2);
        sql.note(None, "CREATE OR REPLACE becomes DROP IF EXISTS and CREATE");
        let temporary = if sql.is(at + 2, "TEMPORARY") { "TEMPORARY " } else { "" };
        let table =
            self.indexed_table(sql).map(|table| format!(" ON {}", sql.text(table))).unwrap_or_default();
        let noun = self.noun.to_ascii_uppercase();
        let name = sql.text(self.name.clone());
        Some(format!("DROP {temporary}{noun} IF EXISTS {name}{table}"))
    }

    pub fn subject(&self, sql: &Rewrite<'_>) -> Option<Subject> {
        let (kind, at) = match self.indexed_table(sql) {
            Some(table) => ("table", table.start),
            None => (self.noun.as_str(), self.name.start),
        };
        let (database, name) = sql.qualified_name(at);
        let database = match kind {
            "" => return None,
            "database" | "user" | "role" | "server" => String::new(),
            _ => database.unwrap_or_else(|| sql.context.database.to_owned()),
        };
        Some(Subject { kind: kind.to_owned(), database, name })
    }
}
