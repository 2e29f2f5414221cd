//! Indexes and constraints.
//!
//! MariaDB enforces a unique key that is too long for an index through a hidden hash column. Here its long
//! parts become functional key parts with the SHA-256 of their sort keys, so the collation still decides what
//! is a duplicate, and the table keeps its columns.

use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;

use super::columns::{self, Class, Column};
use super::rewrite::{Index, Rewrite, Span};

const KEY_BYTES_MAX: u64 = 3072;
const HASH_BYTES: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Primary,
    Unique,
    Plain,
    /// FULLTEXT, SPATIAL or VECTOR.
    Search,
    Foreign,
    Check,
}

impl Kind {
    pub fn is_index(self) -> bool {
        !matches!(self, Kind::Foreign | Kind::Check)
    }
}

/// A key part.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct Part {
    /// Empty for an expression other than the hash of a column.
    pub column: String,
    pub prefix: Option<u64>,
    pub is_hashed: bool,
}

impl Part {
    fn parse(sql: &Rewrite<'_>, span: Span) -> Part {
        if sql.kind(span.start) != Tok::LParen {
            let column = sql.name(span.start).unwrap_or_default();
            return Part { column, prefix: sql.argument(span.start + 1), is_hashed: false };
        }
        let is_hash = sql.is(span.start + 1, "UNHEX") && sql.is(span.start + 3, "SHA2");
        let Some(at) = span.clone().find(|&at| is_hash && sql.kind(at) == Tok::QuotedIdent) else {
            return Part::default();
        };
        let prefix = sql.text(at + 2..at + 3).parse().ok().filter(|_| sql.is(at - 2, "LEFT"));
        Part { column: sql.name(at).unwrap_or_default(), prefix, is_hashed: true }
    }

    pub fn text(&self, columns: &[Column]) -> String {
        let name = quote_name(&self.column);
        let value = match (self.prefix, self.is_hashed) {
            (None, false) => return name,
            (Some(prefix), false) => return format!("{name}({prefix})"),
            (None, true) => name,
            (Some(prefix), true) => format!("LEFT({name}, {prefix})"),
        };
        let value = match columns::find(columns, &self.column).filter(|column| column.class == Class::Text) {
            Some(column) if column.is_no_pad => format!("WEIGHT_STRING({value})"),
            Some(_) => format!("WEIGHT_STRING(RTRIM({value}))"),
            None => value,
        };
        format!("(UNHEX(SHA2({value}, 256)))")
    }
}

/// An index or a constraint.
#[derive(Clone)]
pub(super) struct Key {
    pub kind: Kind,
    pub name: Option<String>,
    pub parts: Vec<Part>,
    /// The position of the index name, or its insertion point if the index is unnamed.
    pub name_at: usize,
    /// The opening parenthesis of the parts or the condition.
    pub open: usize,
}

impl Key {
    /// Reads an element of a table. Returns `None` if it is not an index or a constraint.
    pub fn parse(sql: &Rewrite<'_>, span: &Span) -> Option<Key> {
        let mut at = span.start;
        let mut name = None;
        if sql.is(at, "CONSTRAINT") {
            at += 1;
            if !sql.is_any(at, &["PRIMARY", "UNIQUE", "FOREIGN", "CHECK"]) {
                name = sql.name(at);
                at += 1;
            }
        }
        let has_noun = sql.is_any(at + 1, &["KEY", "INDEX"]);
        let kind = match sql.word(at).as_str() {
            "primary" => Kind::Primary,
            "unique" => Kind::Unique,
            "key" | "index" => Kind::Plain,
            "fulltext" | "spatial" => Kind::Search,
            "vector" if has_noun || sql.kind(at + 1) == Tok::LParen => Kind::Search,
            "foreign" => Kind::Foreign,
            "check" => Kind::Check,
            _ => return None,
        };
        let name_at = at + 1 + usize::from(has_noun);
        let open = (name_at..span.end).find(|&at| sql.kind(at) == Tok::LParen).unwrap_or(span.end);
        if name_at < open && !sql.is(name_at, "USING") && (kind.is_index() || name.is_none()) {
            name = sql.name(name_at + sql.condition_len(name_at));
        }
        let parts = match kind {
            Kind::Check => Vec::new(),
            _ => sql.items(sql.inside(open)).into_iter().map(|part| Part::parse(sql, part)).collect(),
        };
        Some(Key { kind, name, parts, name_at, open })
    }

    pub fn is_named(&self, name: &str) -> bool {
        self.name.as_deref().is_some_and(|own| columns::is_same_name(own, name))
    }

    /// Returns the parts with which the index fits MySQL's limits.
    pub fn fitted_parts(&self, columns: &[Column]) -> Vec<Part> {
        let column = |part: &Part| columns::find(columns, &part.column).cloned().unwrap_or_default();
        let columns: Vec<Column> = self.parts.iter().map(column).collect();
        let mut parts = self.parts.clone();
        let has_geometry = columns.iter().any(|column| column.class == Class::Geometry);
        if self.kind != Kind::Unique && (self.kind != Kind::Plain || has_geometry) {
            return parts;
        }
        for (part, column) in parts.iter_mut().zip(&columns) {
            part.is_hashed = false;
            part.prefix = part.prefix.filter(|_| column.class != Class::Geometry);
        }
        let size = |(part, column): (&Part, &Column)| match part.prefix {
            _ if part.is_hashed => HASH_BYTES,
            None if column.is_large => KEY_BYTES_MAX + 1,
            prefix => prefix.unwrap_or(column.length).min(column.length) * column.unit_bytes,
        };
        for _ in 0..columns.len() {
            let sizes: Vec<u64> = parts.iter().zip(&columns).map(size).collect();
            let total: u64 = sizes.iter().sum();
            let strings = (0..sizes.len()).filter(|&index| columns[index].class != Class::Other);
            let Some(longest) = strings.max_by_key(|&index| sizes[index]).filter(|_| total > KEY_BYTES_MAX)
            else {
                break;
            };
            if self.kind == Kind::Unique {
                parts[longest].is_hashed = true;
            } else {
                let column = &columns[longest];
                let room = KEY_BYTES_MAX.saturating_sub(total - sizes[longest]);
                parts[longest].prefix = Some((room / column.unit_bytes).min(column.length).max(1));
            }
        }
        parts
    }

    /// Returns the definition of a unique or plain index.
    pub fn text(&self, columns: &[Column]) -> String {
        let parts: Vec<String> = self.parts.iter().map(|part| part.text(columns)).collect();
        let kind = if self.kind == Kind::Unique { "UNIQUE KEY" } else { "KEY" };
        format!("{kind} {} ({})", quote_name(self.name.as_deref().unwrap_or_default()), parts.join(", "))
    }

    /// Returns what a foreign key can reference of the index.
    pub fn index(&self) -> Index {
        let whole = self.parts.iter().take_while(|part| part.prefix.is_none() && !part.is_hashed);
        let columns: Vec<String> = whole.map(|part| part.column.to_lowercase()).collect();
        let is_unique =
            matches!(self.kind, Kind::Primary | Kind::Unique) && columns.len() == self.parts.len();
        Index { columns, is_unique }
    }

    /// Reports that the parts have been fitted.
    pub fn report_fitted(&self, sql: &mut Rewrite<'_>) {
        if self.parts.iter().any(|part| part.is_hashed) {
            sql.warn(
                self.name.as_deref(),
                "UNIQUE on TEXT, BLOB or another long value becomes a unique index on its SHA-256 hash: uniqueness \
                 is still enforced, but duplicate key errors show the hash instead of the value",
            )
        } else {
            sql.note(self.name.as_deref(), "an index is fitted to the length of its columns")
        }
    }
}

/// Translates `[NOT] IGNORED` among the options of an index.
pub(super) fn translate_visibility(sql: &mut Rewrite<'_>, options: Span, name: Option<&str>) {
    let Some(at) = sql.find(options, &["IGNORED"]) else { return };
    if sql.is(at - 1, "NOT") {
        sql.replace(at - 1..at + 1, "VISIBLE")
    } else {
        sql.replace(at..at + 1, "INVISIBLE")
    }
    sql.note(name, "an IGNORED index becomes an INVISIBLE one");
}
