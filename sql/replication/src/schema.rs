//! The tables of the copy: their columns, keys and foreign keys.
//!
//! They equal the source's tables at the applied position, after translation. They are therefore what row
//! events are decoded with, and they say how to read the same rows on both sides.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::error::Result;
use rutile_transfer::load::TableName;

use super::scope::{Scope, is_one_of};

/// The longest chain of cascades that a server follows.
const CASCADE_DEPTH_MAX: usize = 15;

/// A column that is not generated.
#[derive(Debug, Clone, Default)]
pub struct Column {
    pub name: String,
    /// The position among all columns, from 0.
    pub ordinal: usize,
    /// The `DATA_TYPE` and the `COLUMN_TYPE` of `information_schema`.
    pub data_type: String,
    pub column_type: String,
    pub charset: Option<String>,
    pub collation: Option<String>,
    pub length_bytes: Option<u64>,
    pub is_nullable: bool,
    pub is_auto_increment: bool,
}

/// A foreign key, as part of its child table.
#[derive(Debug, Clone)]
pub struct ForeignKey {
    pub columns: Vec<String>,
    pub parent: TableName,
    pub parent_columns: Vec<String>,
    /// Whether deleting a parent changes its children, by CASCADE or SET NULL.
    pub cascades_delete: bool,
    pub cascades_update: bool,
}

impl ForeignKey {
    pub fn cascades(&self) -> bool {
        self.cascades_delete || self.cascades_update
    }
}

/// A table. The numbers in its fields are indexes of `columns`.
#[derive(Debug, Clone)]
pub struct Table {
    pub name: TableName,
    pub columns: Vec<Column>,
    /// The columns of each unique key, beginning with the primary key. An expression has an empty name.
    pub unique_keys: Vec<Vec<String>>,
    pub foreign_keys: Vec<ForeignKey>,
    /// The columns that identify a row: the first unique key of stored columns without NULL. Empty if there
    /// is none.
    pub key: Vec<usize>,
    /// The columns on which any unique key depends.
    pub unique_columns: Vec<usize>,
    /// Whether deleting a row can change other rows.
    pub cascades_delete: bool,
    /// The columns whose change can change other rows.
    pub cascading_columns: Vec<usize>,
    pub cascades_to_itself: bool,
    /// The length of the longest chain of cascades from other tables to this one.
    pub depth: usize,
}

impl Table {
    /// Returns a table without columns or keys.
    pub fn new(name: TableName) -> Table {
        Table {
            name,
            columns: Vec::new(),
            unique_keys: Vec::new(),
            foreign_keys: Vec::new(),
            key: Vec::new(),
            unique_columns: Vec::new(),
            cascades_delete: false,
            cascading_columns: Vec::new(),
            cascades_to_itself: false,
            depth: 0,
        }
    }

    /// Returns the indexes of columns, or `None` if any of the columns is generated.
    pub fn indexes_of(&self, names: &[String]) -> Option<Vec<usize>> {
        let index = |name: &String| self.columns.iter().position(|column| is_same_column(&column.name, name));
        names.iter().map(index).collect()
    }

    /// Returns the columns on which the named ones depend. A generated column may depend on any.
    fn inputs_of(&self, names: &[String]) -> Vec<usize> {
        self.indexes_of(names).unwrap_or_else(|| (0..self.columns.len()).collect())
    }

    /// Returns whether a cascade can change the first column of the key, and so move a row to another range.
    pub fn has_moving_rows(&self) -> bool {
        self.foreign_keys.iter().any(|key| {
            let columns = self.indexes_of(&key.columns).unwrap_or_default();
            key.cascades_update && self.key.first().is_some_and(|first| columns.contains(first))
        })
    }

    /// Returns the quoted names of columns, with commas.
    pub fn column_list(&self, indexes: impl Iterator<Item = usize>) -> String {
        indexes.map(|index| quoted(&self.columns[index].name)).collect::<Vec<_>>().join(",")
    }
}

fn is_same_column(a: &str, b: &str) -> bool {
    a == b || a.to_lowercase() == b.to_lowercase()
}

/// The followed tables of the copy.
#[derive(Debug, Clone)]
pub struct Schema {
    pub scope: Scope,
    /// By [`Scope::key`].
    tables: BTreeMap<TableName, Arc<Table>>,
    /// Whether every foreign key that cascades references a unique key.
    pub cascades_from_unique_keys: bool,
}

/// The database, table, name, data type, column type, character set, collation and length of a column, and
/// whether it is nullable, generated and AUTO_INCREMENT.
type ColumnRow =
    (String, String, String, String, String, Option<String>, Option<String>, Option<u64>, bool, bool, bool);
/// The database, table, constraint and column of a foreign key, the same of its parent, and its two rules.
type ReferenceRow = (String, String, String, String, String, String, String, String, String);

impl Schema {
    /// Reads the definitions from a connection to the copy.
    pub async fn read(copy: &mut Conn, scope: &Scope) -> Result<Schema> {
        let databases = scope.copy_databases(copy).await?;
        let from = |table: &str| {
            format!("FROM information_schema.{table} WHERE {}", is_one_of("table_schema", &databases))
        };
        let tables = from("tables");
        let columns = from("columns");
        let statistics = from("statistics");
        let names: Vec<(String, String)> =
            copy.query(format!("SELECT table_schema, table_name {tables} AND table_type <> 'VIEW'")).await?;
        let query = format!(
            "SELECT table_schema, table_name, column_name, data_type, column_type, character_set_name, \
             collation_name, character_octet_length, is_nullable = 'YES', generation_expression != '', \
             extra LIKE '%auto_increment%' {columns} ORDER BY ordinal_position"
        );
        let columns: Vec<ColumnRow> = copy.query(query).await?;
        let query = format!(
            "SELECT table_schema, table_name, index_name, column_name {statistics} AND non_unique = 0 \
             ORDER BY index_name <> 'PRIMARY', index_name, seq_in_index"
        );
        let keys: Vec<(String, String, String, Option<String>)> = copy.query(query).await?;
        let query = format!(
            "SELECT k.table_schema, k.table_name, k.constraint_name, k.column_name, k.referenced_table_schema, \
             k.referenced_table_name, k.referenced_column_name, r.delete_rule, r.update_rule \
             FROM information_schema.key_column_usage k JOIN information_schema.referential_constraints r \
             ON r.constraint_schema = k.table_schema AND r.table_name = k.table_name \
             AND r.constraint_name = k.constraint_name WHERE k.referenced_table_name IS NOT NULL AND {} \
             ORDER BY k.ordinal_position",
            is_one_of("k.table_schema", &databases)
        );
        let references: Vec<ReferenceRow> = copy.query(query).await?;

        let mut tables = HashMap::new();
        for (database, table) in names.into_iter().filter(|(database, _)| databases.contains(database)) {
            tables.insert((database.clone(), table.clone()), Table::new(TableName { database, table }));
        }
        add_columns(&mut tables, columns);
        // The place of each key and foreign key in its table.
        let mut places = HashMap::new();
        for (database, table, index, column) in keys {
            let Some(table) = tables.get_mut(&(database, table)) else { continue };
            let place = *places.entry((table.name.clone(), index)).or_insert(table.unique_keys.len());
            if place == table.unique_keys.len() {
                table.unique_keys.push(Vec::new());
            }
            table.unique_keys[place].push(column.unwrap_or_default());
        }
        places.clear();
        for (database, table, name, column, parent_database, parent, parent_column, on_delete, on_update) in
            references
        {
            let Some(table) = tables.get_mut(&(database, table)) else { continue };
            let place = *places.entry((table.name.clone(), name)).or_insert(table.foreign_keys.len());
            if place == table.foreign_keys.len() {
                table.foreign_keys.push(ForeignKey {
                    columns: Vec::new(),
                    parent: TableName { database: parent_database, table: parent },
                    parent_columns: Vec::new(),
                    cascades_delete: matches!(on_delete.as_str(), "CASCADE" | "SET NULL"),
                    cascades_update: matches!(on_update.as_str(), "CASCADE" | "SET NULL"),
                });
            }
            table.foreign_keys[place].columns.push(column);
            table.foreign_keys[place].parent_columns.push(parent_column);
        }
        let selected = tables.into_values().filter(|table| scope.selects(&table.name));
        Ok(Schema::new(scope.clone(), selected.collect()))
    }

    /// Completes the tables with what follows from their keys: the key of each row, and the cascades.
    pub fn new(scope: Scope, tables: Vec<Table>) -> Schema {
        let mut tables: BTreeMap<TableName, Table> =
            tables.into_iter().map(|table| (scope.key(&table.name), table)).collect();
        let mut cascades = Vec::new();
        for (name, table) in &mut tables {
            let mut candidates = table.unique_keys.iter().filter_map(|key| table.indexes_of(key));
            let key = candidates.find(|key| key.iter().all(|index| !table.columns[*index].is_nullable));
            table.key = key.unwrap_or_default();
            table.unique_columns = table.inputs_of(&table.unique_keys.concat());
            for key in table.foreign_keys.iter().filter(|key| key.cascades()) {
                cascades.push((name.clone(), scope.key(&key.parent), key.clone()));
            }
        }
        let mut cascades_from_unique_keys = true;
        for (child, name, key) in &cascades {
            let Some(parent) = tables.get_mut(name) else { continue };
            parent.cascades_delete |= key.cascades_delete;
            parent.cascades_to_itself |= child == name;
            if key.cascades_update {
                let columns = parent.inputs_of(&key.parent_columns);
                parent.cascading_columns.extend(columns);
            }
            let is_referenced =
                |name: &String| key.parent_columns.iter().any(|other| is_same_column(name, other));
            cascades_from_unique_keys &=
                parent.unique_keys.iter().any(|unique| unique.iter().all(is_referenced));
        }
        for _ in 0..CASCADE_DEPTH_MAX {
            for (child, parent, _) in cascades.iter().filter(|(child, parent, _)| child != parent) {
                let depth = tables.get(parent).map_or(0, |parent| parent.depth + 1);
                if let Some(child) = tables.get_mut(child) {
                    child.depth = child.depth.max(depth);
                }
            }
        }
        let tables = tables.into_iter().map(|(name, table)| (name, Arc::new(table))).collect();
        Schema { scope, tables, cascades_from_unique_keys }
    }

    /// Finds a table by its name on either side.
    pub fn get(&self, name: &TableName) -> Option<&Arc<Table>> {
        self.tables.get(&self.scope.key(name))
    }

    /// Adds the tables whose changes can cascade to some tables, directly or through others. All are named
    /// by [`Scope::key`].
    pub fn with_cascading_parents(&self, mut names: BTreeSet<TableName>) -> BTreeSet<TableName> {
        let mut unvisited: Vec<TableName> = names.iter().cloned().collect();
        while let Some(name) = unvisited.pop() {
            let keys = self.get(&name).into_iter().flat_map(|table| &table.foreign_keys);
            for parent in keys.filter(|key| key.cascades()).map(|key| self.scope.key(&key.parent)) {
                if names.insert(parent.clone()) {
                    unvisited.push(parent);
                }
            }
        }
        names
    }

    /// Returns the tables in the order of their names.
    pub fn tables(&self) -> Vec<Arc<Table>> {
        self.tables.values().cloned().collect()
    }
}

fn add_columns(tables: &mut HashMap<(String, String), Table>, rows: Vec<ColumnRow>) {
    let mut counts: HashMap<TableName, usize> = HashMap::new();
    for row in rows {
        let Some(table) = tables.get_mut(&(row.0, row.1)) else { continue };
        let count = counts.entry(table.name.clone()).or_default();
        let column = Column {
            name: row.2,
            ordinal: *count,
            data_type: row.3,
            column_type: row.4,
            charset: row.5,
            collation: row.6,
            length_bytes: row.7,
            is_nullable: row.8,
            is_auto_increment: row.10,
        };
        *count += 1;
        if !row.9 {
            table.columns.push(column);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn name(table: &str) -> TableName {
        TableName { database: "d".to_owned(), table: table.to_owned() }
    }

    /// Returns tables with the columns `id`, `u` and `v`. Except in `log`, `id` is the primary key and `u` is
    /// unique. The `v` of `child` cascades from `parent`, and that of `tree` from `tree`. Only `queue` has an
    /// AUTO_INCREMENT column.
    pub fn schema() -> Schema {
        let table = |table_name: &str, parent: Option<&str>| {
            let mut table = Table::new(name(table_name));
            for (ordinal, column) in ["id", "u", "v"].into_iter().enumerate() {
                let is_auto_increment = table_name == "queue" && ordinal == 0;
                table.columns.push(Column {
                    name: column.to_owned(),
                    ordinal,
                    is_auto_increment,
                    ..Column::default()
                });
            }
            if table_name != "log" {
                table.unique_keys = vec![vec!["ID".to_owned()], vec!["u".to_owned()]];
            }
            table.foreign_keys.extend(parent.map(|parent| ForeignKey {
                columns: vec!["v".to_owned()],
                parent: name(parent),
                parent_columns: vec!["id".to_owned()],
                cascades_delete: true,
                cascades_update: true,
            }));
            table
        };
        let mut tables = vec![table("child", Some("parent")), table("tree", Some("tree"))];
        tables.extend(["parent", "plain", "log", "queue"].map(|name| table(name, None)));
        Schema::new(Scope::default(), tables)
    }

    #[test]
    fn cascades_are_recorded_at_the_parent() {
        let schema = schema();
        let get = |table: &str| schema.get(&name(table)).unwrap();
        assert!(
            get("parent").cascades_delete && !get("child").cascades_delete && get("tree").cascades_to_itself
        );
        assert_eq!((get("parent").depth, get("child").depth, get("tree").depth), (0, 1, 0));
        assert_eq!((&get("parent").cascading_columns, &get("plain").unique_columns), (&vec![0], &vec![0, 1]));
        assert!(get("plain").key == [0] && get("log").key.is_empty() && schema.cascades_from_unique_keys);
    }
}
