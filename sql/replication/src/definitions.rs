//! Lists the objects of databases, reads their definitions, and creates them with the settings of their
//! creators.

use std::collections::HashMap;
use std::sync::Arc;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_mariadb::{Context, Report};
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::{client_error, error_code, literal};
use rutile_types::{Charset, SqlMode};

use super::scope::{Scope, is_one_of};
use super::source::{Flavor, SESSION_SETUP, Source, read_error, text};
use super::zone::{SYSTEM, SourceZone, ZoneName};

/// The errors for a view that uses a database, table, view or function which does not exist.
const MISSING_OBJECT_ERRORS: [u16; 4] = [1049, 1146, 1305, 1356];

/// The kinds of objects, in the order in which they can be created. Only MariaDB has sequences and packages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    Database,
    Sequence,
    Table,
    Package,
    Function,
    Procedure,
    View,
    Trigger,
    Event,
}

impl ObjectKind {
    /// Returns the SQL keyword.
    pub fn keyword(self) -> &'static str {
        match self {
            ObjectKind::Database => "DATABASE",
            ObjectKind::Sequence => "SEQUENCE",
            ObjectKind::Table => "TABLE",
            ObjectKind::Package => "PACKAGE",
            ObjectKind::Function => "FUNCTION",
            ObjectKind::Procedure => "PROCEDURE",
            ObjectKind::View => "VIEW",
            ObjectKind::Trigger => "TRIGGER",
            ObjectKind::Event => "EVENT",
        }
    }
}

/// A database, or an object in one.
#[derive(Debug, Clone)]
pub struct Object {
    pub kind: ObjectKind,
    /// A database has an empty `table`.
    pub name: TableName,
    /// The engine of a table, and the server's estimates of its size.
    pub engine: String,
    pub size_bytes: u64,
    pub rows: u64,
    /// The table of a trigger.
    trigger_table: String,
}

impl Object {
    fn new(kind: ObjectKind, database: String, name: String) -> Object {
        Object {
            kind,
            name: TableName { database, table: name },
            engine: String::new(),
            size_bytes: 0,
            rows: 0,
            trigger_table: String::new(),
        }
    }

    /// Returns the name of a table or view, or of the table that a trigger belongs to.
    pub fn table(&self) -> Option<TableName> {
        match self.kind {
            ObjectKind::Table | ObjectKind::View | ObjectKind::Sequence => Some(self.name.clone()),
            ObjectKind::Trigger => {
                Some(TableName { database: self.name.database.clone(), table: self.trigger_table.clone() })
            }
            _ => None,
        }
    }

    /// Returns the keyword and the quoted name, as SHOW CREATE and DROP take them.
    pub fn clause(&self) -> String {
        match self.kind {
            ObjectKind::Database => format!("DATABASE {}", quoted(&self.name.database)),
            kind => format!("{} {}", kind.keyword(), self.name.quoted()),
        }
    }
}

/// Lists `databases` and their objects, on either side, ordered by kind. Triggers are in the order in which
/// they fire.
pub async fn list(conn: &mut Conn, databases: &[String]) -> Result<Vec<Object>> {
    let mut objects: Vec<Object> =
        databases.iter().map(|name| Object::new(ObjectKind::Database, name.clone(), String::new())).collect();
    let queries = [
        format!(
            "SELECT table_schema, table_name, table_type, engine, data_length, table_rows \
             FROM information_schema.tables WHERE {}",
            is_one_of("table_schema", databases)
        ),
        format!(
            "SELECT routine_schema, routine_name, routine_type FROM information_schema.routines WHERE {}",
            is_one_of("routine_schema", databases)
        ),
        format!(
            "SELECT trigger_schema, trigger_name, 'TRIGGER', NULL, NULL, NULL, event_object_table \
             FROM information_schema.triggers WHERE {} ORDER BY action_order",
            is_one_of("trigger_schema", databases)
        ),
        format!(
            "SELECT event_schema, event_name, 'EVENT' FROM information_schema.events WHERE {}",
            is_one_of("event_schema", databases)
        ),
    ];
    for query in queries {
        let rows: Vec<Row> = conn.query(query).await.map_err(read_error)?;
        for row in rows.iter().filter(|row| databases.contains(&text(row, 0))) {
            let kind = match text(row, 2).as_str() {
                "SEQUENCE" => ObjectKind::Sequence,
                "PACKAGE" => ObjectKind::Package,
                "PACKAGE BODY" => continue,
                "FUNCTION" => ObjectKind::Function,
                "PROCEDURE" => ObjectKind::Procedure,
                "VIEW" => ObjectKind::View,
                "TRIGGER" => ObjectKind::Trigger,
                "EVENT" => ObjectKind::Event,
                _ => ObjectKind::Table,
            };
            objects.push(Object {
                engine: text(row, 3),
                size_bytes: text(row, 4).parse().unwrap_or_default(),
                rows: text(row, 5).parse().unwrap_or_default(),
                trigger_table: text(row, 6),
                ..Object::new(kind, text(row, 0), text(row, 1))
            });
        }
    }
    objects.sort_by_key(|object| object.kind);
    Ok(objects)
}

/// Like [`list`], but leaves out the tables and views that are not followed, and their triggers.
pub async fn list_followed(conn: &mut Conn, databases: &[String], scope: &Scope) -> Result<Vec<Object>> {
    let mut objects = list(conn, databases).await?;
    objects.retain(|object| object.table().is_none_or(|name| scope.selects(&name)));
    Ok(objects)
}

/// The statements that create an object on the copy.
#[derive(Debug, Clone)]
pub struct Definition {
    pub object: Object,
    /// The SET statement that restores the settings of the creating session, if they matter.
    settings: Option<String>,
    /// The source's `SYSTEM` zone, if the object is an event in that zone.
    system_zone: Option<Arc<SourceZone>>,
    /// In the character set of that session.
    pub statements: Vec<Vec<u8>>,
    /// The object is a view that does not work on the source either.
    is_invalid: bool,
}

impl Definition {
    /// Creates the object, and leaves the session with the object's settings. An existing database is kept.
    /// `zone` is the copy's name for its `system_zone`.
    async fn create(&self, copy: &mut Conn, zone: Option<&ZoneName>) -> mysql_async::Result<()> {
        copy.query_drop(SESSION_SETUP).await?;
        if let Some(zone) = zone {
            copy.query_drop(format!("SET time_zone = {}", literal(&zone.name))).await?;
        }
        if self.object.kind != ObjectKind::Database {
            copy.query_drop(format!("USE {}", quoted(&self.object.name.database))).await?;
        }
        if let Some(settings) = &self.settings {
            copy.query_drop(settings.as_str()).await?;
        }
        for statement in &self.statements {
            copy.query_drop(statement.as_slice()).await?;
        }
        Ok(())
    }
}

/// Creates objects, in several passes because views may use each other. Returns a line for each view that was
/// skipped because it uses something that is not there.
pub async fn create_all(copy: &mut Conn, mut definitions: Vec<Definition>) -> Result<Vec<String>> {
    loop {
        let count = definitions.len();
        let mut skipped = Vec::new();
        for definition in std::mem::take(&mut definitions) {
            let zone = match &definition.system_zone {
                Some(zone) => Some(zone.name_on(copy).await?),
                None => None,
            };
            let Err(error) = definition.create(copy, zone.as_ref()).await else { continue };
            let Error::Import(reason) = client_error(&error) else { return Err(error.into()) };
            let object = &definition.object;
            let lacks_object = MISSING_OBJECT_ERRORS.contains(&error_code(&error));
            if object.kind != ObjectKind::View || !(lacks_object || definition.is_invalid) {
                return Err(Error::Import(format!("cannot create {}: {reason}", object.clause())));
            }
            skipped.push(format!("skipped {}: {reason}", object.clause()));
            definitions.push(definition);
        }
        if definitions.len() == count {
            return Ok(skipped);
        }
    }
}

/// Reads definitions from the source, and translates MariaDB's.
pub struct DefinitionReader {
    conn: Conn,
    is_mariadb: bool,
    source_version: u32,
    is_rutile: bool,
    system_zone: Arc<SourceZone>,
    /// The default collation of each database.
    collations: HashMap<String, String>,
    /// The translations so far, and the objects that have none.
    pub report: Report,
}

impl DefinitionReader {
    pub async fn open(source: &Source) -> Result<DefinitionReader> {
        let mut conn = source.connect().await?;
        let collations: Vec<(String, String)> =
            conn.query("SELECT schema_name, default_collation_name FROM information_schema.schemata").await?;
        conn.query_drop("SET character_set_results = 'binary'").await?;
        Ok(DefinitionReader {
            conn,
            is_mariadb: source.flavor == Flavor::Mariadb,
            source_version: source.parser_version(),
            is_rutile: source.flavor == Flavor::Rutile,
            system_zone: Arc::new(SourceZone::read(source).await?),
            collations: collations.into_iter().collect(),
            report: Report::default(),
        })
    }

    /// Reads the current definition of an object. Returns `None` if it has no translation.
    pub async fn read(&mut self, object: &Object) -> Result<Option<Definition>> {
        let kind = object.kind;
        let database = object.name.database.as_str();
        let query = match kind {
            ObjectKind::Database => format!("SHOW CREATE DATABASE IF NOT EXISTS {}", quoted(database)),
            _ => format!("SHOW CREATE {}", object.clause()),
        };
        let row: Option<Row> =
            self.conn.query_first(query).await.map_err(|error| match read_error(error) {
                Error::Import(reason) => Error::Import(format!("cannot read {}: {reason}", object.clause())),
                other => other,
            })?;
        let is_invalid = self.conn.get_warnings() > 0;
        // A program's statement follows its sql_mode, and an event's time zone.
        let at = match kind {
            ObjectKind::Database | ObjectKind::Sequence | ObjectKind::Table | ObjectKind::View => 1,
            ObjectKind::Event => 3,
            _ => 2,
        };
        let create = row.as_ref().and_then(|row| row.get::<Option<Vec<u8>>, _>(at)).flatten();
        let (Some(row), Some(create)) = (row, create) else {
            return Err(Error::Import(format!("the source's account may not read {}", object.clause())));
        };
        let sql_mode = if at > 1 { text(&row, 1) } else { String::new() };
        let mut settings = Vec::new();
        if at > 1 {
            // MariaDB and MySQL 5.7 have modes that no longer exist.
            let modes: Vec<&str> = sql_mode.split(',').filter(|mode| SqlMode::parse(mode).is_ok()).collect();
            settings.push(format!("sql_mode = {}", literal(&modes.join(","))));
        }
        let mut system_zone = None;
        if kind == ObjectKind::Event && text(&row, 2).eq_ignore_ascii_case(SYSTEM) {
            system_zone = Some(Arc::clone(&self.system_zone));
        } else if kind == ObjectKind::Event {
            settings.push(format!("time_zone = {}", literal(&text(&row, 2))));
        }
        if row.len() > at + 2 {
            let mut collation = text(&row, at + 2);
            if let Some(translated) = rutile_mariadb::collation(&collation).filter(|_| self.is_mariadb) {
                collation = translated.name().to_owned();
            }
            let charset = literal(&text(&row, at + 1));
            settings.push(format!(
                "character_set_client = {charset}, collation_connection = {}",
                literal(&collation)
            ));
        }
        let mut statements = vec![create];
        if self.is_mariadb {
            let database_collation = self.collations.get(database).map_or("", String::as_str);
            let context = Context {
                database,
                database_collation,
                sql_mode: &sql_mode,
                source_version: self.source_version,
                client_charset: Charset::from_name(&text(&row, at + 1)).ok(),
                ..Context::default()
            };
            match rutile_mariadb::translate(&statements[0], context) {
                Ok(translation) => {
                    self.report.add(&translation);
                    statements = translation.statements;
                }
                Err(refusal) => {
                    self.report.add_refusal("cannot translate", &refusal);
                    return Ok(None);
                }
            }
        }
        if !self.is_rutile && matches!(kind, ObjectKind::Database | ObjectKind::Table) {
            let context = Context { database, source_version: self.source_version, ..Context::default() };
            for statement in std::mem::take(&mut statements) {
                let stripped = rutile_mariadb::strip_file_clauses(&statement, context);
                self.report.add(&stripped);
                statements.extend(stripped.statements);
            }
        }
        let settings = (!settings.is_empty()).then(|| format!("SET {}", settings.join(", ")));
        Ok(Some(Definition { object: object.clone(), settings, system_zone, statements, is_invalid }))
    }
}

/// Returns statements that create the spatial reference systems which columns of the source use, unless they
/// exist.
pub async fn spatial_systems(source: &Source, conn: &mut Conn) -> Result<Vec<String>> {
    if source.flavor == Flavor::Mariadb || source.version < (8, 0, 0) {
        return Ok(Vec::new());
    }
    let query = "SELECT CONCAT('CREATE SPATIAL REFERENCE SYSTEM IF NOT EXISTS ', srs_id, ' NAME ', QUOTE(srs_name), \
                 ' DEFINITION ', QUOTE(definition), IFNULL(CONCAT(' ORGANIZATION ', QUOTE(organization), \
                 ' IDENTIFIED BY ', organization_coordsys_id), ''), ' DESCRIPTION ', QUOTE(IFNULL(description, ''))) \
                 FROM information_schema.st_spatial_reference_systems \
                 WHERE srs_id IN (SELECT srs_id FROM information_schema.st_geometry_columns WHERE srs_id > 0)";
    Ok(conn.query(query).await?)
}
