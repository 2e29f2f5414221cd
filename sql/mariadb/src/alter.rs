//! `ALTER TABLE`, whose translation depends on the table's current definition.

use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;

use super::columns::{self, Column, is_same_name};
use super::head::Head;
use super::keys::{self, Key, Kind, Part};
use super::rewrite::{Context, Rewrite, Span};
use super::table::{self, Table};
use super::types::PluginType;

/// A column that the statement redefines, renames or drops.
struct Change {
    old: String,
    /// `None` if the column is dropped.
    new: Option<String>,
    is_redefined: bool,
}

/// The kind of element that a clause names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Column,
    PrimaryKey,
    Index,
    ForeignKey,
    Constraint,
}

impl Target {
    /// Reads the words that precede the element's name.
    fn parse(sql: &Rewrite<'_>, words: Span) -> Target {
        let has = |any: &[&str]| words.clone().any(|at| sql.is_any(at, any));
        if has(&["PRIMARY"]) {
            Target::PrimaryKey
        } else if has(&["FOREIGN"]) {
            Target::ForeignKey
        } else if has(&["INDEX", "KEY", "UNIQUE", "FULLTEXT", "SPATIAL"]) {
            Target::Index
        } else if has(&["CONSTRAINT", "CHECK"]) {
            Target::Constraint
        } else {
            Target::Column
        }
    }

    fn matches(self, key: &Key, name: &str) -> bool {
        match self {
            Target::Column => false,
            Target::PrimaryKey => key.kind == Kind::Primary,
            Target::Index => key.kind.is_index() && key.is_named(name),
            Target::ForeignKey => key.kind == Kind::Foreign && key.is_named(name),
            Target::Constraint => !matches!(key.kind, Kind::Plain | Kind::Search) && key.is_named(name),
        }
    }
}

/// Translates the clauses of an `ALTER TABLE` statement.
pub(super) fn translate(sql: &mut Rewrite<'_>, head: &Head) {
    // A definition is printed with backslash escapes in every mode.
    let sql_mode = if sql.context.options().ansi_quotes { "ANSI_QUOTES" } else { "" };
    let mut current =
        Rewrite::new(sql.context.table.unwrap_or_default(), Context { sql_mode, ..sql.context });
    let mut table = Table::parse(&current, &(Head::parse(&current, 0).name.end..current.end()));
    let start = head.name.end;
    let rest = start..sql.end();
    table::refuse_features(sql, rest);
    if sql.is_mariadb() && sql.context.table.is_some() {
        resolve_conditions(sql, start, table.clone());
    }
    let (clauses, partitioning) = split(sql, start);
    table::translate_options(sql, partitioning, false);
    for clause in clauses.iter().filter(|clause| !sql.is_any(clause.start, &["ADD", "MODIFY", "CHANGE"])) {
        table.encoding = table.encoding.with_clauses(sql, clause.clone());
    }
    sql.charset = table.encoding.charset;

    let mut changes: Vec<Change> = Vec::new();
    let mut elements: Vec<(Span, Span)> = Vec::new();
    for clause in &clauses {
        for element in read_clause(sql, clause, &mut table, &mut changes) {
            elements.push((clause.clone(), element));
        }
    }
    let kept_keys = table.keys.clone();
    for (_, element) in &elements {
        table.add(sql, element);
    }
    let mut additions: Vec<String> = Vec::new();
    for (clause, element) in &elements {
        additions.extend(table.translate(sql, element).map(|key| format!("ADD {key}")));
        if sql.is_removed(element.clone()) && element.end == clause.end {
            sql.remove(clause.clone());
        } else if sql.is(clause.start, "ADD") && Key::parse(sql, element).is_none() {
            fill_existing_rows(sql, head, element);
        }
    }
    for key in &kept_keys {
        match key.kind {
            Kind::Unique | Kind::Plain => additions.extend(rebuild_index(sql, key, &table.columns, &changes)),
            Kind::Check => additions.extend(rebuild_check(sql, &mut current, key, &changes)),
            Kind::Primary | Kind::Search | Kind::Foreign => {}
        }
    }
    sql.finish_list(&clauses, &additions);
}

/// Returns the clauses from a position on, and the partitioning that follows them without a comma.
pub(super) fn split(sql: &Rewrite<'_>, start: usize) -> (Vec<Span>, Span) {
    let is_partitioning =
        |&at: &usize| sql.are(at, &["PARTITION", "BY"]) || sql.are(at, &["REMOVE", "PARTITIONING"]);
    let end = sql.outer(start..sql.end()).into_iter().find(is_partitioning).unwrap_or(sql.end());
    (sql.items(start..end), end..sql.end())
}

/// Removes `IF [NOT] EXISTS` from the clauses whose condition holds, and the other clauses that have one
/// entirely.
fn resolve_conditions(sql: &mut Rewrite<'_>, start: usize, mut table: Table) {
    let (clauses, _) = split(sql, start);
    for clause in clauses.iter().filter(|clause| clause.len() > 1) {
        let condition = sql.outer(clause.clone()).into_iter().find(|&at| sql.condition_len(at) > 0);
        if let Some(at) = condition.filter(|&at| !sql.is(at - 1, "PARTITION")) {
            let end = at + sql.condition_len(at);
            let target = Target::parse(sql, clause.start..at);
            let has_symbol = sql.is(clause.start + 1, "CONSTRAINT")
                && !sql.is_any(clause.start + 2, &["IF", "PRIMARY", "UNIQUE", "FOREIGN"]);
            // An index without a name is named after its first column.
            let name_at = match sql.kind(end) {
                _ if has_symbol => clause.start + 2,
                Tok::LParen => end + 1,
                _ => end,
            };
            let name = sql.name(name_at).unwrap_or_default();
            let exists = match target {
                Target::Column => columns::find(&table.columns, &name).is_some(),
                _ => table.keys.iter().any(|key| target.matches(key, &name)),
            };
            sql.remove(if exists == sql.is(at + 1, "NOT") { clause.clone() } else { at..end });
        }
        if sql.is(clause.start, "DROP") {
            drop_element(sql, clause, &mut table);
        }
    }
    sql.finish_list(&clauses, &[]);
    sql.commit();
}

/// Applies a `DROP` clause to a table. Returns the name if it drops a column.
fn drop_element(sql: &Rewrite<'_>, clause: &Span, table: &mut Table) -> Option<String> {
    let last = clause.end - 1 - usize::from(sql.is_any(clause.end - 1, &["RESTRICT", "CASCADE"]));
    let target = Target::parse(sql, clause.start..last);
    let name = sql.name(last)?;
    table.keys.retain(|key| !target.matches(key, &name));
    if target != Target::Column || sql.is(clause.start + 1, "PARTITION") {
        return None;
    }
    table.columns.retain(|column| !is_same_name(&column.name, &name));
    Some(name)
}

/// Returns the elements that a clause defines. Translates a clause that defines none, and applies it to
/// `table`.
fn read_clause(
    sql: &mut Rewrite<'_>,
    clause: &Span,
    table: &mut Table,
    changes: &mut Vec<Change>,
) -> Vec<Span> {
    let at = clause.start + 1 + usize::from(sql.is(clause.start + 1, "COLUMN"));
    let verb = sql.word(clause.start);
    let name = sql.name(at).unwrap_or_default();
    let mut elements = Vec::new();
    match verb.as_str() {
        "add" if sql.kind(at) == Tok::LParen => elements = sql.items(sql.inside(at)),
        "add" if !sql.is(at, "PARTITION") => elements.push(at + sql.condition_len(at)..clause.end),
        "modify" | "change" => {
            let start = at + usize::from(verb == "change");
            changes.push(Change { old: name, new: sql.name(start), is_redefined: true });
            elements.push(start..clause.end);
        }
        "rename" if sql.is(clause.start + 1, "COLUMN") => {
            let new = sql.name(at + 2).unwrap_or_default();
            let column = columns::find(&table.columns, &name).cloned().unwrap_or_default();
            table.columns.push(Column { name: new.clone(), ..column });
            changes.push(Change { old: name, new: Some(new), is_redefined: false });
        }
        "drop" => {
            changes.extend(drop_element(sql, clause, table).map(|old| Change {
                old,
                new: None,
                is_redefined: false,
            }));
        }
        "alter" if sql.is_any(at, &["INDEX", "KEY"]) => {
            let index = sql.name(at + 1);
            sql.replace(at..at + 1, "INDEX");
            keys::translate_visibility(sql, at + 2..clause.end, index.as_deref());
        }
        "alter" if sql.are(at + 1, &["SET", "DEFAULT"]) => {
            let column = columns::find(&table.columns, &name).cloned().unwrap_or_default();
            // In this clause, even CURRENT_TIMESTAMP needs parentheses.
            columns::translate_default(sql, at + 3, &Column { name, precision: None, ..column });
        }
        // What MariaDB could do in place says nothing about the translated statement.
        "algorithm" | "lock" if sql.is_mariadb() => sql.remove(clause.clone()),
        _ => table::translate_options(sql, clause.clone(), false),
    }
    elements
}

/// Makes a new UUID or INET column that has no default start with the value that it has in MariaDB's existing
/// rows.
fn fill_existing_rows(sql: &mut Rewrite<'_>, head: &Head, element: &Span) {
    let ty = element.start + 1;
    let attributes = columns::attributes(sql, element);
    if let Some(zero) = PluginType::from_name(&sql.word(ty)).and_then(|ty| ty.text(&[]))
        && sql.find(attributes.clone(), &["NOT", "PRIMARY"]).is_some()
        && sql.find(attributes, &["DEFAULT", "AS"]).is_none()
    {
        sql.append(ty, &format!(" DEFAULT '{zero}'"));
        let table = sql.text(head.name.clone());
        let column = sql.text(element.start..ty);
        sql.after.push(format!("ALTER TABLE {table} ALTER COLUMN {column} DROP DEFAULT"));
    }
}

/// Returns the clauses that replace an index which does not follow the changes of its columns by itself.
fn rebuild_index(sql: &mut Rewrite<'_>, key: &Key, columns: &[Column], changes: &[Change]) -> Vec<String> {
    let change = |part: &Part| changes.iter().find(|change| is_same_name(&change.old, &part.column));
    let Some(name) = key.name.as_deref() else { return Vec::new() };
    if key.parts.iter().all(|part| change(part).is_none())
        || key.parts.iter().any(|part| part.column.is_empty())
    {
        return Vec::new();
    }
    let follow = |part: &Part| match change(part) {
        Some(change) => change.new.clone().map(|column| Part { column, ..part.clone() }),
        None => Some(part.clone()),
    };
    let mut new = Key { parts: key.parts.iter().filter_map(follow).collect(), ..key.clone() };
    let fitted = new.fitted_parts(columns);
    if fitted == new.parts && !key.parts.iter().any(|part| part.is_hashed && change(part).is_some()) {
        return Vec::new();
    }
    new.parts = fitted;
    let mut clauses = vec![format!("DROP INDEX {}", quote_name(name))];
    if !new.parts.is_empty() {
        new.report_fitted(sql);
        clauses.push(format!("ADD {}", new.text(columns)));
    }
    clauses
}

/// Returns the clauses that make a CHECK constraint of the definition `current` follow the changes of its
/// columns.
fn rebuild_check(
    sql: &mut Rewrite<'_>,
    current: &mut Rewrite<'_>,
    key: &Key,
    changes: &[Change],
) -> Vec<String> {
    let Some(name) = key.name.as_deref().filter(|_| sql.is_mariadb()) else { return Vec::new() };
    let mut is_renamed = false;
    let mut is_redefined = None;
    for at in current.inside(key.open) {
        let Some(column) = current.name(at).filter(|_| current.kind(at) == Tok::QuotedIdent) else {
            continue;
        };
        let change = changes.iter().find(|change| is_same_name(&change.old, &column));
        is_redefined = Some(is_redefined.unwrap_or(true) && change.is_some_and(|change| change.is_redefined));
        if let Some(new) = change.and_then(|change| change.new.as_deref()).filter(|new| *new != column) {
            current.replace(at..at + 1, &quote_name(new));
            is_renamed = true;
        }
    }
    let removal = format!("DROP CHECK {}", quote_name(name));
    // In MariaDB, a constraint in the definition of a column ends with that definition. Only those have
    // generated names here.
    if is_redefined == Some(true) && name.contains("_chk_") {
        sql.note(Some(name), "the CHECK constraint of a column's old definition is dropped, as in MariaDB");
        vec![removal]
    } else if is_renamed {
        let condition = current.text(current.inside(key.open));
        vec![removal, format!("ADD CONSTRAINT {} CHECK ({condition})", quote_name(name))]
    } else {
        Vec::new()
    }
}
