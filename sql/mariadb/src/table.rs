//! `CREATE TABLE`, and the elements and options that `ALTER TABLE` shares with it.

use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;

use super::columns::{self, Class, Column, Encoding, is_same_name};
use super::expressions::{self, SEQUENCES};
use super::keys::{self, Key, Kind, Part};
use super::rewrite::{Origin, Reference, Rewrite, Span};

/// Engines that store the table's own rows, under names that MySQL does not know.
const STORING_ENGINES: [&str; 7] = ["aria", "maria", "rocksdb", "tokudb", "s3", "columnstore", "mroonga"];
/// Engines that read their rows from elsewhere.
const REMOTE_ENGINES: [&str; 5] = ["connect", "federated", "oqgraph", "sphinx", "spider"];
/// Table options that MySQL lacks. Besides, MariaDB prints the options of an engine with quoted names.
const OPTIONS: [&str; 7] = [
    "TRANSACTIONAL",
    "PAGE_CHECKSUM",
    "PAGE_COMPRESSED",
    "PAGE_COMPRESSION_LEVEL",
    "ENCRYPTED",
    "ENCRYPTION_KEY_ID",
    "IETF_QUOTES",
];

/// The table properties that the translation needs.
#[derive(Clone, Default)]
pub(super) struct Table {
    pub encoding: Encoding,
    pub columns: Vec<Column>,
    pub keys: Vec<Key>,
}

impl Table {
    /// Reads the part of a `CREATE TABLE` statement that follows the name.
    pub fn parse(sql: &Rewrite<'_>, span: &Span) -> Table {
        let (elements, options) = split(sql, span);
        let encoding = Encoding::of_collation(sql.context.database_collation).with_clauses(sql, options);
        let mut table = Table { encoding, ..Table::default() };
        for element in &elements {
            table.add(sql, element);
        }
        table
    }

    /// Adds a column, an index or a constraint.
    pub fn add(&mut self, sql: &Rewrite<'_>, element: &Span) {
        match Key::parse(sql, element) {
            Some(key) => self.keys.push(key),
            None if is_period(sql, element) => {}
            None => self.columns.push(Column::parse(sql, element, self.encoding)),
        }
    }

    /// Gives an index the name that MariaDB gives it if it has none, and reserves that name.
    fn name_index(&mut self, key: &mut Key) {
        let Some(first) = key.parts.first().filter(|_| key.name.is_none()) else { return };
        let mut names = std::iter::once(first.column.clone())
            .chain((2..=self.keys.len() + 2).map(|number| format!("{}_{number}", first.column)));
        let name =
            names.find(|name| !self.keys.iter().any(|other| other.kind.is_index() && other.is_named(name)));
        key.name = name;
        self.keys.push(key.clone());
    }

    /// Translates an element that has been added. Returns the definition of an index that must be added with
    /// it.
    pub fn translate(&mut self, sql: &mut Rewrite<'_>, element: &Span) -> Option<String> {
        if let Some(at) = sql.find(element.clone(), &["REFERENCES"]) {
            let (database, table) = sql.qualified_name(at + 1);
            let open = sql.name_span(at + 1).end;
            let columns =
                sql.inside(open).filter_map(|at| sql.name(at)).map(|name| name.to_lowercase()).collect();
            sql.references.push(Reference { database, table, columns });
        }
        match Key::parse(sql, element) {
            Some(key) if key.kind == Kind::Check => self.translate_check(sql, element, key),
            Some(key) if key.kind == Kind::Foreign => sql.indexes.push(key.index()),
            Some(key) => self.translate_index(sql, element, key),
            None if is_period(sql, element) => translate_period(sql, element),
            None => return self.translate_column(sql, element),
        }
        None
    }

    fn translate_column(&mut self, sql: &mut Rewrite<'_>, element: &Span) -> Option<String> {
        let column = Column::parse(sql, element, self.encoding);
        columns::translate(sql, element, &column);
        let at = sql.find(columns::attributes(sql, element), &["UNIQUE", "PRIMARY", "KEY"])?;
        let kind = if sql.is(at, "UNIQUE") { Kind::Unique } else { Kind::Primary };
        let parts = vec![Part { column: column.name, ..Part::default() }];
        let mut key = Key { kind, name: None, parts, name_at: at, open: at };
        self.name_index(&mut key);
        key.parts = key.fitted_parts(&self.columns);
        sql.indexes.push(key.index());
        if !key.parts.iter().any(|part| part.is_hashed) {
            return None;
        }
        sql.remove(at..at + 1 + usize::from(sql.is(at + 1, "KEY")));
        key.report_fitted(sql);
        Some(key.text(&self.columns))
    }

    fn translate_index(&mut self, sql: &mut Rewrite<'_>, element: &Span, mut key: Key) {
        let is_named = key.name.is_some();
        let options = sql.after(key.open)..element.end;
        if key.kind != Kind::Primary {
            self.name_index(&mut key);
        }
        let has_geometry_prefix = key.parts.iter().any(|part| {
            let column = columns::find(&self.columns, &part.column);
            part.prefix.is_some() && column.is_some_and(|column| column.class == Class::Geometry)
        });
        if key.kind == Kind::Plain && has_geometry_prefix {
            sql.remove(element.clone());
            sql.note(key.name.as_deref(), "an index on the bytes of a geometry is removed");
            return;
        }
        keys::translate_visibility(sql, options, key.name.as_deref());
        // MariaDB has no functional key parts, so such a key is MySQL's already.
        let is_functional = key.parts.iter().any(|part| part.is_hashed || part.column.is_empty());
        let fitted = key.fitted_parts(&self.columns);
        if !is_functional && fitted != key.parts {
            for ((old, new), span) in key.parts.iter().zip(&fitted).zip(sql.items(sql.inside(key.open))) {
                if old != new {
                    sql.replace(span, &new.text(&self.columns));
                }
            }
            if let Some(using) = sql.find(element.clone(), &["USING"]) {
                sql.remove(using..using + 2);
            }
            // MySQL would not name a functional index after its column.
            if let Some(name) = key.name.as_deref().filter(|_| !is_named) {
                sql.prepend(key.name_at, &format!("{} ", quote_name(name)));
            }
            key.parts = fitted;
            key.report_fitted(sql);
        }
        sql.indexes.push(key.index());
    }

    fn translate_check(&mut self, sql: &mut Rewrite<'_>, element: &Span, mut key: Key) {
        let condition = sql.inside(key.open);
        expressions::translate(sql, condition);
        // Later statements in the binlog use the name that MariaDB has generated.
        if key.name.is_none() && sql.context.origin == Origin::Binlog {
            let mut names = (1..=self.keys.len() + 1).map(|number| format!("CONSTRAINT_{number}"));
            let name =
                names.find(|name| !self.keys.iter().any(|other| other.is_named(name))).unwrap_or_default();
            sql.replace(element.start..key.open, &format!("CONSTRAINT {} CHECK", quote_name(&name)));
            key.name = Some(name);
            self.keys.push(key);
        }
    }
}

/// Splits what follows the name in `CREATE TABLE` into the elements, and the options before any query.
fn split(sql: &Rewrite<'_>, span: &Span) -> (Vec<Span>, Span) {
    let has_elements = sql.kind(span.start) == Tok::LParen
        && sql.kind(span.start + 1) != Tok::LParen
        && !sql.is_any(span.start + 1, &["SELECT", "WITH", "LIKE"]);
    let (elements, start) = if has_elements {
        (sql.items(sql.inside(span.start)), sql.after(span.start))
    } else {
        (Vec::new(), span.start)
    };
    (elements, start..(start..span.end).find(|&at| sql.is(at, "SELECT")).unwrap_or(span.end))
}

fn is_period(sql: &Rewrite<'_>, element: &Span) -> bool {
    sql.are(element.start, &["PERIOD", "FOR"])
}

/// Replaces `PERIOD FOR name (start, end)` by the constraint that it implies.
fn translate_period(sql: &mut Rewrite<'_>, element: &Span) {
    let [name, start, end] = [2, 4, 6].map(|offset| sql.name(element.start + offset).unwrap_or_default());
    let check =
        format!("CONSTRAINT {} CHECK ({} < {})", quote_name(&name), quote_name(&start), quote_name(&end));
    sql.replace(element.clone(), &check);
    sql.warn(Some(&name), "a PERIOD becomes a CHECK constraint: FOR PORTION OF is not available");
}

/// Translates the part of a `CREATE TABLE` statement that follows the name.
pub(super) fn create(sql: &mut Rewrite<'_>, span: &Span) {
    let (elements, options) = split(sql, span);
    let mut table = Table::parse(sql, span);
    sql.charset = table.encoding.charset;
    refuse_features(sql, span.start..options.end);
    let mut additions: Vec<String> =
        elements.iter().filter_map(|element| table.translate(sql, element)).collect();
    let counter = elements
        .iter()
        .find(|element| sql.find(element.start + 2..element.end, &["AUTO_INCREMENT"]).is_some());
    if let Some(name) = counter.and_then(|element| sql.name(element.start)) {
        let position = |key: &Key| key.parts.iter().position(|part| is_same_name(&part.column, &name));
        if table.keys.iter().filter_map(position).min().is_some_and(|first| first > 0) {
            additions.push(format!("KEY ({})", quote_name(&name)));
            let message = "AUTO_INCREMENT on a later column of a key gets its own index: new values count up in the \
                           whole table, not in each group";
            sql.warn(Some(&name), message);
        }
    }
    sql.finish_list(&elements, &additions);
    let has_references = span.clone().any(|at| sql.is(at, "REFERENCES"));
    translate_options(sql, options, has_references);
}

/// Refuses the features of a table that have no translation.
pub(super) fn refuse_features(sql: &mut Rewrite<'_>, span: Span) {
    for at in span {
        if sql.are(at, &["SYSTEM", "VERSIONING"]) || sql.are(at, &["FOR", "SYSTEM_TIME"]) {
            sql.refuse("system versioning is not supported");
        } else if sql.are(at, &["WITHOUT", "OVERLAPS"]) {
            sql.refuse("keys WITHOUT OVERLAPS are not supported");
        } else if (sql.is(at, "PARTITION") && sql.is(at + 2, "DEFAULT"))
            || (sql.are(at, &["VALUES", "IN"]) && sql.is(at + 3, "DEFAULT"))
        {
            sql.refuse("a DEFAULT partition is not supported");
        }
    }
}

/// Translates table options and partitions. `has_references` says that the table declares foreign keys.
pub(super) fn translate_options(sql: &mut Rewrite<'_>, span: Span, has_references: bool) {
    let mut allows_fixed_rows = !sql.is_mariadb();
    for at in span.clone() {
        let value = sql.value_of(at);
        let Some(name) = sql.name(value).filter(|_| sql.is(at, "ENGINE")) else { continue };
        let engine = name.to_ascii_lowercase();
        allows_fixed_rows |= matches!(engine.as_str(), "myisam" | "mrg_myisam" | "memory" | "heap");
        if STORING_ENGINES.contains(&engine.as_str()) {
            // These engines ignore foreign keys, and so does MyISAM.
            let new = if has_references { "MyISAM" } else { "InnoDB" };
            sql.replace(value..value + 1, new);
            sql.note(None, &format!("ENGINE={name} becomes ENGINE={new}"));
        } else if REMOTE_ENGINES.contains(&engine.as_str()) {
            sql.refuse(&format!("ENGINE={name} keeps its rows elsewhere"));
        }
    }
    let options = sql.outer(span);
    let mut has_removed = false;
    for &at in &options {
        let value = sql.value_of(at);
        let [name, setting] = [at, value].map(|at| sql.name(at).unwrap_or_default().to_ascii_uppercase());
        let has_value = value == at + 2 || sql.kind(value) == Tok::Int;
        if has_value && sql.is(at, "SEQUENCE") && sql.bytes(value) != b"0" {
            sql.refuse(SEQUENCES);
        }
        let is_format =
            sql.is(at, "ROW_FORMAT") && (setting == "PAGE" || (setting == "FIXED" && !allows_fixed_rows));
        let is_quoted = sql.kind(at) == Tok::QuotedIdent && value == at + 2;
        if is_format {
            sql.note(None, &format!("table option ROW_FORMAT={setting} is removed"));
        } else if !(is_quoted || (has_value && sql.is_any(at, &OPTIONS))) {
            continue;
        } else if name == "ENCRYPTED" && setting == "YES" {
            sql.warn(None, "table option ENCRYPTED is removed: the table is not encrypted by itself");
        } else {
            sql.note(None, &format!("table option {name} is removed"));
        }
        sql.remove(at..value + 1);
        has_removed = true;
    }
    // Commas between options are optional.
    for at in options {
        if has_removed && sql.kind(at) == Tok::Comma {
            sql.remove(at..at + 1);
        }
    }
}
