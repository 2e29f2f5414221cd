//! Pairs the tables and columns of both sides. Each side lists its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::schema::Schema;
use rutile_replication::scope::{Scope, is_one_of};
use rutile_replication::source::{Flavor, Source, text};
use rutile_replication::values::has_empty_member;
use rutile_replication::values::json::{HIDDEN_TYPES, JsonReading};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::{error_code, literal};
use rutile_types::{Charset, Collation};

/// The kind of a column, which determines how its values are compared and written as literals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Number,
    Float,
    Text,
    Binary,
    Json,
    /// It is compared by its bytes, which are no literal.
    Opaque,
}

/// A column that both sides have.
pub struct Field {
    pub name: String,
    pub kind: Kind,
    /// The expressions that read it on the source and on the copy.
    expressions: [String; 2],
    /// For JSON: how the source reveals the types, and the places of those in the source's rows.
    pub json: Option<(JsonReading, Range<usize>)>,
    /// Whether only the JSON types that every source reveals are compared.
    pub hides_types: bool,
    /// The character set in which it is read, if the job changes the text that Rutile cannot store.
    pub changed_charset: Option<Charset>,
    /// Whether such text has been read.
    pub has_changed_text: AtomicBool,
    /// Whether a bound divides its values in the same way on both sides.
    has_same_order: bool,
}

impl Field {
    fn new(source: &Listed, copy: &Listed, flavor: Flavor, accepts_changed_text: bool) -> Field {
        let name = quoted(&copy.name);
        // Conversion to the connection's character set can map different values to one.
        let is_lossy = source.charset == copy.charset
            && !matches!(copy.charset.as_str(), "" | "utf8mb4" | "utf8mb3" | "latin1" | "ascii");
        let bytes = format!("CAST({name} AS BINARY)");
        let (kind, expression) = match copy.data_type.as_str() {
            // The text of an empty member is also that of the invalid value, or of the empty set.
            _ if copy.has_empty_member => (Kind::Opaque, format!("CAST({name} AS UNSIGNED)")),
            _ if is_lossy => (Kind::Opaque, bytes),
            // The conversion would show all bytes above 127 as question marks.
            _ if source.charset == "ascii" && copy.charset == "ascii" => (Kind::Text, bytes),
            "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "decimal" | "year" => {
                (Kind::Number, name)
            }
            // Only MySQL has further digits than the D of a FLOAT(M,D).
            "float" if source.has_scale && copy.has_scale => {
                (Kind::Float, format!("CAST({name} AS CHAR) + 0e0"))
            }
            // MariaDB prints -0 as 0, although its log has the sign. A sum removes it on both sides.
            "float" | "double" if flavor == Flavor::Mariadb => (Kind::Float, format!("{name} + 0e0")),
            // A FLOAT is otherwise rounded to six digits. A sum would lose the sign of -0.
            "float" | "double" => (Kind::Float, format!("{name} * 1e0")),
            "char" | "varchar" | "text" | "enum" | "date" | "datetime" | "timestamp" | "time" => {
                (Kind::Text, name)
            }
            "binary" | "varbinary" | "blob" => (Kind::Binary, name),
            "json" if source.data_type == "json" => (Kind::Json, name),
            _ => (Kind::Opaque, name),
        };
        let collation = |column: &Listed| Collation::from_name(&column.collation).ok().map(Collation::id);
        let has_same_order = matches!(kind, Kind::Number | Kind::Text | Kind::Binary)
            && !matches!(copy.data_type.as_str(), "enum" | "set" | "blob")
            && !copy.data_type.ends_with("text")
            && source.data_type == copy.data_type
            && collation(source) == collation(copy)
            && !source.is_nullable;
        let read_charset = match source.charset.as_str() {
            _ if kind == Kind::Json => Some(Charset::Utf8mb4),
            "" => None,
            _ if copy.has_empty_member => None,
            name if is_lossy || name == "ascii" => Charset::from_name(name).ok(),
            _ => Some(Charset::Utf8mb4),
        };
        Field {
            name: copy.name.clone(),
            kind,
            expressions: [expression.clone(), expression],
            json: None,
            // Rutile computes a generated column itself, and its expressions lack some of those types.
            hides_types: copy.is_generated,
            changed_charset: read_charset.filter(|_| accepts_changed_text),
            has_changed_text: AtomicBool::new(false),
            has_same_order,
        }
    }

    /// Returns the literal of a value that has been read, if there is one.
    pub fn literal(&self, value: &[u8]) -> Option<String> {
        match self.kind {
            Kind::Number => String::from_utf8(value.to_vec()).ok(),
            Kind::Text => std::str::from_utf8(value).ok().map(literal),
            Kind::Binary => Some(format!("X'{}'", hex::encode(value))),
            Kind::Float | Kind::Json | Kind::Opaque => None,
        }
    }
}

/// A table that both sides have.
pub struct Pair {
    /// The [`Scope::key`] of its name.
    pub id: TableName,
    pub source_name: TableName,
    pub copy_name: TableName,
    pub fields: Vec<Field>,
    /// The indexes of the fields that identify a row. Empty if there are none.
    pub key: Vec<usize>,
    /// Whether the source's snapshot covers it.
    pub is_transactional: bool,
    /// The expressions that follow the fields in the source's rows.
    type_expressions: Vec<String>,
}

impl Pair {
    /// Returns the queries of the source and of the copy for the rows that meet a condition.
    pub fn queries(&self, condition: &str) -> [String; 2] {
        let list = |side: usize| self.fields.iter().map(move |field| field.expressions[side].as_str());
        let theirs: Vec<&str> = list(0).chain(self.type_expressions.iter().map(String::as_str)).collect();
        let ours: Vec<&str> = list(1).collect();
        [(theirs, &self.source_name), (ours, &self.copy_name)].map(|(list, name)| {
            format!("SELECT {} FROM {} WHERE {condition}", list.join(", "), name.quoted())
        })
    }

    /// Returns a sentence for each column whose comparison has been less than exact.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for field in &self.fields {
            let column = format!("{}.{}", self.copy_name, field.name);
            if matches!(field.json, Some((JsonReading::Search, _))) {
                notes.push(format!("{column} was compared without some types: {HIDDEN_TYPES}"));
            }
            if field.has_changed_text.load(Ordering::Relaxed) {
                notes.push(format!(
                    "{column} has text that Rutile cannot store, which was compared as --accept-changed-text changes it"
                ));
            }
        }
        notes
    }

    /// Returns the field by which the table can be split into ranges.
    pub fn range_field(&self) -> Option<&Field> {
        self.key.first().map(|index| &self.fields[*index]).filter(|field| field.has_same_order)
    }
}

/// The tables of both sides.
pub struct Tables {
    pub schema: Schema,
    pub pairs: Vec<Arc<Pair>>,
    /// A sentence for each database, table and column that only one side has.
    pub unpaired: Vec<String>,
    /// The ids of the tables among those, and of the tables of those columns.
    pub unequal: BTreeSet<TableName>,
}

impl Tables {
    pub async fn read(source: &mut Conn, server: &Source, copy: &mut Conn, scope: &Scope) -> Result<Tables> {
        let databases = [scope.source_databases(source).await?, scope.copy_databases(copy).await?];
        let (mut theirs, mut ours) =
            tokio::try_join!(list(source, &databases[0]), list(copy, &databases[1]))?;
        theirs.retain(|name, _| scope.selects(name));
        ours.retain(|name, _| scope.selects(name));
        let schema = Schema::read(copy, scope).await?;
        let mut tables = Tables { schema, pairs: Vec::new(), unpaired: Vec::new(), unequal: BTreeSet::new() };
        for (own, other, side) in [(0, 1, "source"), (1, 0, "cluster")] {
            for name in &databases[own] {
                if !databases[other].iter().any(|other| scope.fold(other) == scope.fold(name)) {
                    tables.unpaired.push(format!("database {name} exists only on the {side}"));
                }
            }
        }
        for (name, table) in theirs {
            if ours.get(&name).is_none_or(|copied| copied.columns.len() < table.columns.len()) {
                check_readable(copy, &name).await?;
            }
            let copy_name = tables.schema.get(&name).map(|table| table.name.clone());
            match copy_name.and_then(|name| ours.remove_entry(&name)) {
                Some((copy_name, copied)) => tables.add_pair((name, table), (copy_name, copied), server),
                None => tables.add_unpaired(&name, format!("table {name} exists only on the source")),
            }
        }
        for name in ours.keys() {
            tables.add_unpaired(name, format!("table {name} exists only on the cluster"));
        }
        Ok(tables)
    }

    fn add_unpaired(&mut self, table: &TableName, sentence: String) {
        self.unequal.insert(self.schema.scope.key(table));
        self.unpaired.push(sentence);
    }

    fn add_pair(&mut self, source: (TableName, Listing), copy: (TableName, Listing), server: &Source) {
        let (source_name, mut theirs) = source;
        let (copy_name, ours) = copy;
        let mut fields = Vec::new();
        let accepts_changed_text = self.schema.scope.accepts_changed_text;
        for column in &ours.columns {
            let name = &column.name;
            match theirs.columns.iter().position(|other| other.name.to_lowercase() == name.to_lowercase()) {
                Some(index) => fields.push(Field::new(
                    &theirs.columns.remove(index),
                    column,
                    server.flavor,
                    accepts_changed_text,
                )),
                None => self.add_unpaired(
                    &copy_name,
                    format!("column {copy_name}.{name} exists only on the cluster"),
                ),
            }
        }
        for Listed { name, .. } in &theirs.columns {
            self.add_unpaired(&copy_name, format!("column {source_name}.{name} exists only on the source"));
        }
        let key: Option<Vec<usize>> = self.schema.get(&copy_name).and_then(|table| {
            let place =
                |index: &usize| fields.iter().position(|field| field.name == table.columns[*index].name);
            table.key.iter().map(place).collect()
        });
        let type_expressions = read_json_types(&mut fields, JsonReading::of(server));
        if !fields.is_empty() {
            self.pairs.push(Arc::new(Pair {
                id: self.schema.scope.key(&copy_name),
                source_name,
                copy_name,
                fields,
                key: key.unwrap_or_default(),
                type_expressions,
                is_transactional: server.flavor == Flavor::Rutile
                    || theirs.engine.eq_ignore_ascii_case("InnoDB"),
            }));
        }
    }
}

/// Makes the JSON fields read typed JSON, and returns the further expressions that the source needs for that.
fn read_json_types(fields: &mut [Field], reading: JsonReading) -> Vec<String> {
    let start = fields.len();
    let mut type_expressions = Vec::new();
    for field in fields.iter_mut().filter(|field| field.kind == Kind::Json) {
        let name = quoted(&field.name);
        field.expressions = [reading, JsonReading::Typed].map(|reading| reading.text_expression(&name));
        let first = start + type_expressions.len();
        type_expressions.extend(reading.type_expressions(&name));
        field.json = Some((reading, first..start + type_expressions.len()));
        field.hides_types |= reading == JsonReading::Search;
    }
    type_expressions
}

/// Fails if the cluster's account may not read all of a table, which would otherwise seem to be missing.
async fn check_readable(copy: &mut Conn, name: &TableName) -> Result<()> {
    const DENIED_ERRORS: [u16; 3] = [1044, 1142, 1143];
    match copy.query_drop(format!("SELECT * FROM {} LIMIT 0", name.quoted())).await {
        Err(error) if DENIED_ERRORS.contains(&error_code(&error)) => {
            Err(Error::Import(format!("the account on the cluster needs the SELECT privilege on {name}")))
        }
        _ => Ok(()),
    }
}

/// A column of one side, which may be generated or invisible.
struct Listed {
    name: String,
    data_type: String,
    charset: String,
    collation: String,
    is_nullable: bool,
    has_scale: bool,
    is_generated: bool,
    has_empty_member: bool,
}

/// A table of one side.
struct Listing {
    engine: String,
    columns: Vec<Listed>,
}

async fn list(conn: &mut Conn, databases: &[String]) -> Result<BTreeMap<TableName, Listing>> {
    let filter = is_one_of("table_schema", databases);
    let query = format!(
        "SELECT table_schema, table_name, engine FROM information_schema.tables WHERE {filter} AND table_type <> 'VIEW'"
    );
    let names: Vec<Row> = conn.query(query).await?;
    let query = format!(
        "SELECT table_schema, table_name, column_name, data_type, character_set_name, collation_name, is_nullable, \
         numeric_scale, generation_expression, column_type FROM information_schema.columns WHERE {filter} ORDER BY ordinal_position"
    );
    let columns: Vec<Row> = conn.query(query).await?;
    let name = |row: &Row| TableName { database: text(row, 0), table: text(row, 1) };
    let mut tables = BTreeMap::new();
    for row in names.iter().filter(|row| databases.contains(&text(row, 0))) {
        tables.insert(name(row), Listing { engine: text(row, 2), columns: Vec::new() });
    }
    for row in &columns {
        let Some(table) = tables.get_mut(&name(row)) else { continue };
        table.columns.push(Listed {
            name: text(row, 2),
            data_type: text(row, 3),
            charset: text(row, 4),
            collation: text(row, 5),
            is_nullable: text(row, 6) == "YES",
            has_scale: !text(row, 7).is_empty(),
            is_generated: !text(row, 8).is_empty(),
            has_empty_member: has_empty_member(&text(row, 9)),
        });
    }
    Ok(tables)
}
