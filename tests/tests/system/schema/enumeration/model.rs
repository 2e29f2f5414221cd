//! The oracle of the enumerations: a model of the rows, which follows the writes that were acknowledged.
//!
//! A change may move rows to another table or to the recycle bin, but loses none. The model is therefore
//! compared with the rows of all those places together.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, ServerError};

use super::changes::Change;
use super::servers::{DATABASE, Rehearsal};
use super::tables::LOADED_ROWS;

/// The tables that may hold the rows of the model.
const ROW_TABLES: [&str; 4] = ["t", "renamed", "other", "recovered"];
const DUPLICATE_ENTRY: u16 = 1062;
const UNDETERMINED: u16 = 1105;
/// The errors with which MySQL may fail a statement beside a schema change: an unknown database, column or
/// table, a deadlock, a table that is newer than the snapshot, and the violations of a foreign key.
const EXPECTED_ERRORS: [u16; 7] = [1049, 1054, 1146, 1213, 1412, 1451, 1452];

/// Something that a client has done or seen. Writes are recorded once they are committed.
#[derive(Debug)]
pub enum Event {
    Inserted {
        id: i64,
        n: i64,
        parent: i64,
    },
    Increased {
        id: i64,
        by: i64,
    },
    Deleted(i64),
    DeletedParent(i64),
    /// A statement has not found this row in `t`.
    Missed(i64),
    /// This new row was taken for a duplicate of another.
    MetDuplicate(i64),
    /// A column of this row had a value that no client has written.
    SawIncompleteRow(i64),
    SawDefinition(String),
    Failed {
        statement: String,
        error: ServerError,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    id: i64,
    n: i64,
    p: Option<i64>,
    q: Option<i64>,
}

/// The state by which clients can tell whether a change has taken effect.
#[derive(Debug, PartialEq, Eq)]
pub struct Outline {
    tables: Vec<String>,
    triggers: Vec<String>,
    /// The definition of `t`.
    definition: Option<String>,
    /// Those rows of `t` that only the change can add or remove, as their number and the sum of their IDs.
    witnesses: Option<(i64, i64)>,
}

impl Outline {
    pub async fn read(conn: &mut Conn) -> Result<Outline> {
        let names = |column: &str, table: &str, schema: &str| {
            format!(
                "SELECT {column} FROM information_schema.{table} WHERE {schema} = '{DATABASE}' ORDER BY 1"
            )
        };
        let tables: Vec<String> = conn.query(names("table_name", "tables", "table_schema")).await?;
        let triggers = conn.query(names("trigger_name", "triggers", "trigger_schema")).await?;
        let mut outline = Outline { tables, triggers, definition: None, witnesses: None };
        if outline.has("t") {
            outline.definition = Some(definition(conn, "t").await?);
            let witnesses = format!(
                "SELECT COUNT(*), CAST(IFNULL(SUM(id), 0) AS SIGNED) FROM {DATABASE}.t WHERE id IN (2, 1001) OR id > {}",
                LOADED_ROWS.start()
            );
            outline.witnesses = conn.query_first(witnesses).await?;
        }
        Ok(outline)
    }

    fn has(&self, table: &str) -> bool {
        self.tables.iter().any(|name| name == table)
    }
}

/// Returns a table's definition without the value of its counter.
pub async fn definition(conn: &mut Conn, table: &str) -> mysql_async::Result<String> {
    let shown: Option<(String, String)> =
        conn.query_first(format!("SHOW CREATE TABLE {DATABASE}.{table}")).await?;
    let (_, text) = shown.unwrap_or_default();
    let words: Vec<&str> =
        text.split_whitespace().filter(|word| !word.starts_with("AUTO_INCREMENT=")).collect();
    Ok(words.join(" "))
}

/// A foreign key as its table, its column and its parent table.
type ForeignKey = (String, String, String);

async fn foreign_keys(conn: &mut Conn) -> Result<Vec<ForeignKey>> {
    let query = format!(
        "SELECT table_name, column_name, referenced_table_name FROM information_schema.key_column_usage
         WHERE table_schema = '{DATABASE}' AND referenced_table_name IS NOT NULL"
    );
    Ok(conn.query(query).await?)
}

/// Returns whether deleting a parent cascades along this column of `t`.
fn cascades(keys: &[ForeignKey], column: &str) -> bool {
    keys.iter().any(|(table, key_column, _)| ROW_TABLES.contains(&table.as_str()) && key_column == column)
}

async fn rows(conn: &mut Conn, outline: &Outline) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in ROW_TABLES.into_iter().filter(|table| outline.has(table)) {
        let query = format!("SELECT id, n, p, q FROM {DATABASE}.{table} WHERE id < {}", LOADED_ROWS.start());
        rows.extend(conn.query_map(query, |(id, n, p, q)| Row { id, n, p, q }).await?);
    }
    Ok(rows)
}

/// The state of the tables before a change.
pub struct Model {
    outline: Outline,
    foreign_keys: Vec<ForeignKey>,
    rows: Vec<Row>,
}

impl Model {
    pub async fn read(conn: &mut Conn) -> Result<Model> {
        let outline = Outline::read(conn).await?;
        Ok(Model { rows: rows(conn, &outline).await?, foreign_keys: foreign_keys(conn).await?, outline })
    }

    /// Returns the violations of a case in which the change had this `result`, and the clients have recorded
    /// `events`.
    pub async fn check(
        mut self,
        change: &Change,
        rehearsal: &Rehearsal,
        result: &mysql_async::Result<()>,
        events: &[Event],
        conn: &mut Conn,
    ) -> Result<Vec<String>> {
        let mut violations = Vec::new();
        let mut outline = Outline::read(conn).await?;
        let is_expected = match result {
            Ok(()) => outline == rehearsal.outline,
            Err(mysql_async::Error::Server(error)) if error.code != UNDETERMINED => outline == self.outline,
            Err(_) => outline == rehearsal.outline || outline == self.outline,
        };
        if !is_expected {
            violations.push(format!("the change returned {result:?}, and left {outline:?}"));
        }
        let took_effect = outline != self.outline;
        for event in events {
            violations.extend(self.check_event(event, change, took_effect, &outline));
        }
        if let Some(recovery) = change.recovery.filter(|_| took_effect) {
            if !outline.tables.is_empty() {
                conn.query_drop(format!("USE {DATABASE}")).await?;
            }
            conn.query_drop(recovery).await.context(recovery)?;
            outline = Outline::read(conn).await?;
        }
        let keys = foreign_keys(conn).await?;
        self.apply(events);
        let actual = rows(conn, &outline).await?;
        violations.extend(self.compare(actual, events, &keys));
        violations.extend(check_constraints(conn, &outline, &keys).await?);
        Ok(violations)
    }

    /// Returns a violation if a client has seen something that it should not have.
    fn check_event(
        &self,
        event: &Event,
        change: &Change,
        took_effect: bool,
        outline: &Outline,
    ) -> Option<String> {
        let is_allowed = match event {
            Event::Inserted { .. }
            | Event::Increased { .. }
            | Event::Deleted(_)
            | Event::DeletedParent(_) => true,
            Event::Missed(id) => {
                change.moves_rows && took_effect || self.rows.iter().all(|row| row.id != *id)
            }
            Event::MetDuplicate(_) => change.makes_tag_unique && took_effect,
            Event::SawIncompleteRow(_) => false,
            // A definition that a client has seen is never taken back.
            Event::SawDefinition(seen) => {
                [&self.outline, outline].iter().any(|at| at.definition.as_ref() == Some(seen))
            }
            Event::Failed { error, .. } => {
                EXPECTED_ERRORS.contains(&error.code)
                    || error.code == DUPLICATE_ENTRY && change.makes_tag_unique
            }
        };
        (!is_allowed).then(|| match event {
            Event::Failed { statement, error } => format!("{statement}: {error}"),
            Event::MetDuplicate(id) => format!("the new row {id} was taken for a duplicate"),
            Event::SawIncompleteRow(id) => format!("a client saw row {id} without its values"),
            _ => format!("{event:?}"),
        })
    }

    fn apply(&mut self, events: &[Event]) {
        for event in events {
            match *event {
                Event::Inserted { id, n, parent } => self.rows.push(Row { id, n, p: Some(parent), q: None }),
                Event::Increased { id, by } => {
                    self.rows.iter_mut().filter(|row| row.id == id).for_each(|row| row.n += by);
                }
                Event::Deleted(id) => self.rows.retain(|row| row.id != id),
                _ => {}
            }
        }
    }

    /// Compares the model with the `actual` rows, which have the foreign keys `keys`.
    fn compare(&self, actual: Vec<Row>, events: &[Event], keys: &[ForeignKey]) -> Option<String> {
        let is_deleted = |parent: Option<i64>| {
            events.iter().any(|event| matches!(event, Event::DeletedParent(id) if Some(*id) == parent))
        };
        // A row may be gone if a foreign key ever tied it to a deleted parent. While the key lasts, the
        // search for orphans demands that.
        let has_key = |column| cascades(&self.foreign_keys, column) || cascades(keys, column);
        let may_be_gone = |row: &Row| is_deleted(row.p) && has_key("p") || is_deleted(row.q) && has_key("q");
        let mut unexpected = actual;
        unexpected.sort_unstable();
        let mut missing = Vec::new();
        for row in &self.rows {
            match unexpected.binary_search_by_key(&(row.id, row.n), |other| (other.id, other.n)) {
                Ok(position) if unexpected[position].p == row.p => drop(unexpected.remove(position)),
                _ if may_be_gone(row) => {}
                _ => missing.push(row),
            }
        }
        (!missing.is_empty() || !unexpected.is_empty())
            .then(|| format!("missing {missing:?}, unexpected {unexpected:?}"))
    }
}

/// Checks the indexes and foreign keys of all tables, and the values that the server has supplied.
async fn check_constraints(conn: &mut Conn, outline: &Outline, keys: &[ForeignKey]) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for table in &outline.tables {
        if let Err(error) = conn.query_drop(format!("ADMIN CHECK TABLE {DATABASE}.{table}")).await {
            violations.push(format!("table {table}: {error}"));
        }
    }
    let mut searches = Vec::new();
    for (table, column, parent) in keys {
        let query = format!(
            "SELECT {column} FROM {DATABASE}.{table} WHERE {column} NOT IN (SELECT id FROM {DATABASE}.{parent})"
        );
        searches.push((format!("orphans in {table}.{column}"), query));
    }
    if let Some(definition) = &outline.definition {
        if definition.contains("`state`") {
            searches.push((
                "lost defaults".into(),
                format!("SELECT id FROM {DATABASE}.t WHERE NOT state <=> 'new'"),
            ));
        }
        if definition.contains("`code` int") {
            searches.push(("lost codes".into(), format!("SELECT id FROM {DATABASE}.t WHERE code <> id")));
        }
        let repeated = format!("SELECT serial FROM {DATABASE}.t GROUP BY serial HAVING COUNT(*) > 1");
        searches.push(("repeated AUTO_INCREMENT values".into(), repeated));
    }
    for (name, query) in searches {
        let found: BTreeSet<i64> = conn.query(query).await?.into_iter().collect();
        if !found.is_empty() {
            violations.push(format!("{name}: {found:?}"));
        }
    }
    Ok(violations)
}
