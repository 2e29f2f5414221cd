//! Finds the rows that may have changed between two comparisons, in the binary logs of both sides.
//!
//! Logs are read by file position, because a server finds a GTID by reading its file from the beginning.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;

use mysql_async::binlog::events::{Event, EventData, QueryEvent, TableMapEvent};
use parking_lot::Mutex;
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::binlog::cursor::{Cursor, CursorError, Heartbeats};
use rutile_replication::binlog::rows::{Image, RowDecoder};
use rutile_replication::binlog::statement::{Changed, Effect, LoggedStatement};
use rutile_replication::binlog::{kind, table_id};
use rutile_replication::schema::{ForeignKey, Schema, Table};
use rutile_replication::source::{Flavor, Source};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;

/// The number of keys from which a table is compared entirely, and that number for all tables.
pub const TABLE_KEYS_MAX: usize = 250_000;
const KEYS_MAX: usize = 1_000_000;
/// The number of keys in a query, if they have one column and if they have more.
const LIST_KEYS_MAX: usize = 1000;
const COMPOSITE_KEYS_MAX: usize = 100;

/// Columns by which rows of `table` are looked up, with values from rows of `origin`. Tables are named by
/// their ids.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lookup {
    pub table: TableName,
    pub columns: Vec<String>,
    pub origin: TableName,
}

/// The rows to compare.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The tables that are compared entirely.
    pub whole: BTreeSet<TableName>,
    /// The literals to look up. No table of these is in `whole`.
    keys: BTreeMap<Lookup, BTreeSet<Vec<String>>>,
    key_count: usize,
}

impl Changes {
    /// Also forgets the values from the table's rows, which may have been decoded with a later definition.
    pub fn add_table(&mut self, id: &TableName) {
        if self.whole.insert(id.clone()) {
            self.keys.retain(|lookup, _| lookup.table != *id && lookup.origin != *id);
            self.key_count = self.keys.values().map(BTreeSet::len).sum();
        }
    }

    /// Returns whether any rows are named by their keys.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    pub fn add_keys(&mut self, lookup: Lookup, keys: Vec<Vec<String>>) {
        if keys.is_empty() || self.whole.contains(&lookup.table) || self.whole.contains(&lookup.origin) {
            return;
        }
        let table = lookup.table.clone();
        let known = self.keys.entry(lookup).or_default();
        for key in keys {
            self.key_count += usize::from(known.insert(key));
        }
        if known.len() > TABLE_KEYS_MAX || self.key_count > KEYS_MAX {
            self.add_table(&table);
        }
    }

    /// Adds the tables in which no log and no lookup shows the effects of foreign key actions: the children
    /// of tables that are compared entirely, and the children of children.
    pub fn add_unlogged_cascades(&mut self, schema: &Schema) {
        let children = children(schema);
        let looked_up = self.keys.keys().filter(|lookup| {
            let mut keys = children.get(&lookup.origin).into_iter().flatten();
            keys.any(|(child, key)| *child == lookup.table && key.columns == lookup.columns)
        });
        let mut parents: Vec<TableName> =
            looked_up.map(|lookup| &lookup.table).chain(&self.whole).cloned().collect();
        while let Some(parent) = parents.pop() {
            for (child, _) in children.get(&parent).into_iter().flatten() {
                if !self.whole.contains(child) {
                    self.add_table(child);
                    parents.push(child.clone());
                }
            }
        }
    }

    /// Returns the conditions that select the rows of each table that is not compared entirely.
    pub fn conditions(&self) -> HashMap<TableName, Vec<String>> {
        let mut conditions: HashMap<TableName, Vec<String>> = HashMap::new();
        for (lookup, keys) in &self.keys {
            let names: Vec<String> = lookup.columns.iter().map(|name| quoted(name)).collect();
            let keys: Vec<&Vec<String>> = keys.iter().collect();
            let list = conditions.entry(lookup.table.clone()).or_default();
            if let [name] = &names[..] {
                for part in keys.chunks(LIST_KEYS_MAX) {
                    let values: Vec<&str> = part.iter().map(|key| key[0].as_str()).collect();
                    list.push(format!("{name} IN ({})", values.join(",")));
                }
                continue;
            }
            // With row constructors, MySQL misses rows whose key has certain types.
            for part in keys.chunks(COMPOSITE_KEYS_MAX) {
                let rows = part.iter().map(|key| {
                    let terms = names.iter().zip(key.iter()).map(|(name, value)| format!("{name} = {value}"));
                    terms.collect::<Vec<_>>().join(" AND ")
                });
                list.push(rows.collect::<Vec<_>>().join(" OR "));
            }
        }
        conditions
    }
}

/// Returns the cascading foreign keys that reference each table, with the ids of their own tables.
fn children(schema: &Schema) -> HashMap<TableName, Vec<(TableName, ForeignKey)>> {
    let mut children: HashMap<TableName, Vec<(TableName, ForeignKey)>> = HashMap::new();
    for table in schema.tables() {
        for key in table.foreign_keys.iter().filter(|key| key.cascades()) {
            children
                .entry(schema.scope.key(&key.parent))
                .or_default()
                .push((schema.scope.key(&table.name), key.clone()));
        }
    }
    children
}

/// Adds what a server has logged between two file positions. Fails if that does not say which tables have
/// changed.
pub async fn read_log(
    server: &Source,
    from: &BinlogPosition,
    to: &BinlogPosition,
    schema: &Schema,
    changes: &Mutex<Changes>,
) -> Result<()> {
    let failure =
        |reason: &str| Error::Import(format!("the binary log of {}: {reason}", server.server.address()));
    if !matches!(from, BinlogPosition::File(..)) || !to.contains(from) {
        return Err(failure("it has been reset"));
    }
    if from == to {
        return Ok(());
    }
    let mut reader = Reader {
        schema,
        changes,
        children: children(schema),
        is_mariadb: server.flavor == Flavor::Mariadb,
        source_version: server.parser_version(),
        decoders: HashMap::new(),
        xids: HashSet::new(),
    };
    let interrupted = |error: CursorError| match error {
        CursorError::Closed => Error::Connection(failure("it has been closed").to_string()),
        CursorError::Silent => failure("it does not answer"),
        CursorError::Failed(error) => error,
        CursorError::Malformed(error) => failure(&error.to_string()),
    };
    let mut cursor = Cursor::open(server, from, Heartbeats::Ignore).await?;
    while let Some(event) = cursor.next_until(to).await.map_err(interrupted)? {
        reader.read(&event).map_err(|error| failure(&error.to_string()))?;
    }
    Ok(())
}

struct Reader<'a> {
    schema: &'a Schema,
    changes: &'a Mutex<Changes>,
    children: HashMap<TableName, Vec<(TableName, ForeignKey)>>,
    is_mariadb: bool,
    source_version: u32,
    /// By the number that the last table map has given the table.
    decoders: HashMap<u64, RowDecoder>,
    /// The XA transactions whose rows have been read.
    xids: HashSet<String>,
}

impl Reader<'_> {
    fn read(&mut self, event: &Event) -> io::Result<()> {
        match event.header().event_type_raw() {
            kind::QUERY => {
                let query: QueryEvent<'_> = event.read_event()?;
                if query.query_raw() != b"BEGIN" && !self.is_counter_raise(&query.query()) {
                    self.statement(&LoggedStatement::new(&query, 0, self.is_mariadb, self.source_version))?;
                }
            }
            kind::INCIDENT | kind::EXECUTE_LOAD_QUERY | kind::MARIADB_COMPRESSED_QUERY => {
                return Err(io::Error::other("it has an incident, or a change without rows"));
            }
            kind::TABLE_MAP => {
                let map: TableMapEvent<'_> = event.read_event()?;
                let name = TableName {
                    database: map.database_name().into_owned(),
                    table: map.table_name().into_owned(),
                };
                self.decoders.remove(&table_id(event));
                let Some(table) = self.schema.get(&name) else { return Ok(()) };
                let id = self.schema.scope.key(&name);
                let mut changes = self.changes.lock();
                match RowDecoder::new(Arc::clone(table), &map, self.is_mariadb, &self.schema.scope) {
                    Ok(decoder) if !table.key.is_empty() && !changes.whole.contains(&id) => {
                        self.decoders.insert(table_id(event), decoder);
                    }
                    _ => changes.add_table(&id),
                }
            }
            other => {
                let is_plain = kind::ROWS.contains(&other);
                let has_rows = is_plain
                    || other == kind::PARTIAL_UPDATE_ROWS
                    || kind::MARIADB_COMPRESSED_ROWS.contains(&other);
                let Some(decoder) = self.decoders.get(&table_id(event)).filter(|_| has_rows) else {
                    return Ok(());
                };
                let rows = match is_plain.then(|| event.read_data()) {
                    Some(Ok(Some(EventData::RowsEvent(rows)))) => decoder.decode(&rows).ok(),
                    _ => None,
                };
                match rows {
                    Some(rows) => self.add_rows(&decoder.table, &rows),
                    None => self.changes.lock().add_table(&self.schema.scope.key(&decoder.table.name)),
                }
            }
        }
        Ok(())
    }

    /// Returns whether a statement is one with which a cutover raises a counter. That changes no row.
    fn is_counter_raise(&self, sql: &str) -> bool {
        let parts = sql.strip_prefix("ALTER TABLE ").and_then(|rest| rest.rsplit_once(" AUTO_INCREMENT = "));
        parts.is_some_and(|(name, next)| {
            next.parse::<u64>().is_ok()
                && self.schema.tables().iter().any(|table| table.name.quoted() == name)
        })
    }

    /// Adds the keys of rows, and the children that their change may have changed.
    fn add_rows(&self, table: &Table, rows: &[(Option<Image>, Option<Image>)]) {
        let id = self.schema.scope.key(&table.name);
        let mut changes = self.changes.lock();
        let pick = |image: &Image, indexes: &[usize]| -> Vec<String> {
            indexes.iter().map(|index| image[*index].clone()).collect()
        };
        let columns = table.key.iter().map(|index| table.columns[*index].name.clone()).collect();
        let images = rows.iter().flat_map(|(before, after)| before.iter().chain(after));
        let keys = images.map(|image| pick(image, &table.key)).collect();
        changes.add_keys(Lookup { table: id.clone(), columns, origin: id.clone() }, keys);
        for (child, key) in self.children.get(&id).into_iter().flatten() {
            let Some(indexes) = table.indexes_of(&key.parent_columns) else {
                changes.add_table(child);
                continue;
            };
            let mut keys = Vec::new();
            for (before, after) in rows {
                let [old, new] =
                    [before, after].map(|image| image.as_ref().map(|image| pick(image, &indexes)));
                if old.is_some() && old != new {
                    keys.extend(old.into_iter().chain(new));
                }
            }
            changes.add_keys(
                Lookup { table: child.clone(), columns: key.columns.clone(), origin: id.clone() },
                keys,
            );
        }
    }

    fn statement(&mut self, statement: &LoggedStatement) -> io::Result<()> {
        let scope = &self.schema.scope;
        let unknown =
            || Err(io::Error::other(format!("it does not have the rows of: {}", statement.excerpt())));
        match statement.effect(scope) {
            Effect::XaEnd(xid) => {
                self.xids.insert(xid);
            }
            Effect::XaCommit(xid) if !self.xids.iter().any(|seen| xid.starts_with(seen.as_str())) => {
                return unknown();
            }
            Effect::Refused(_) | Effect::Unknown => return unknown(),
            Effect::Definition(objects) => {
                for table in self.schema.tables() {
                    let id = scope.key(&table.name);
                    let concerns = |object: &Changed| match object {
                        Changed::Database(name) => scope.fold(name) == id.database,
                        Changed::Table(name) => {
                            self.schema.get(name).is_some_and(|named| named.name == table.name)
                        }
                        Changed::Program(_) => false,
                    };
                    if objects.iter().any(concerns) {
                        self.changes.lock().add_table(&id);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rutile_replication::scope::Scope;

    use super::*;

    fn name(table: &str) -> TableName {
        TableName { database: "d".to_owned(), table: table.to_owned() }
    }

    /// Returns three tables. The `v` of `child` cascades from `parent`, and the `v` of `tree` from `tree`.
    fn schema() -> Schema {
        let table = |table_name: &str, parent: Option<&str>| {
            let mut table = Table::new(name(table_name));
            table.foreign_keys.extend(parent.map(|parent| ForeignKey {
                columns: vec!["v".to_owned()],
                parent: name(parent),
                parent_columns: vec!["id".to_owned()],
                cascades_delete: true,
                cascades_update: true,
            }));
            table
        };
        let tables = vec![table("parent", None), table("child", Some("parent")), table("tree", Some("tree"))];
        Schema::new(Scope::default(), tables)
    }

    fn changes(lookups: &[(&str, &str, &str)]) -> Changes {
        let mut changes = Changes::default();
        for (table, column, origin) in lookups {
            let lookup =
                Lookup { table: name(table), columns: vec![(*column).to_owned()], origin: name(origin) };
            changes.add_keys(lookup, ["2", "1", "2"].map(|key| vec![key.to_owned()]).to_vec());
        }
        changes
    }

    #[test]
    fn unlogged_cascades_are_looked_up_for_one_level() {
        let mut found =
            changes(&[("parent", "id", "parent"), ("child", "v", "parent"), ("tree", "v", "tree")]);
        found.add_unlogged_cascades(&schema());
        assert_eq!(found.whole, BTreeSet::from([name("tree")]));
        assert_eq!(found.conditions()[&name("child")], ["`v` IN (1,2)"]);
        found.add_table(&name("parent"));
        found.add_unlogged_cascades(&schema());
        assert!(found.whole.contains(&name("child")) && found.conditions().is_empty());
    }
}
