//! Decides whether a write in statement format may have changed a followed table.
//!
//! The log has only the statement, so the job asks the source for the triggers, views, stored routines and
//! foreign keys through which it can reach other tables. The source answers with its present definitions. The job
//! therefore also reads the rest of the log, to learn which of them have changed since the statement.
//!
//! Whatever cannot be read or understood counts as a write to a followed table.

use std::collections::BTreeSet;

use mysql_async::binlog::events::QueryEvent;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::ast::Statement;
use rutile_parser::{ParseOptions, parse_one};
use rutile_schema::model::replica::{BinlogPosition, is_system_database};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::{error_code, literal};
use rutile_types::SqlMode;

use crate::binlog::cursor::{Cursor, CursorError, Heartbeats};
use crate::binlog::kind;
use crate::binlog::statement::LoggedStatement;
use crate::binlog::uses::{Redefinition, Use, uses};
use crate::definitions::ObjectKind;
use crate::grants::has_on_database;
use crate::schema::Schema;
use crate::source::{Flavor, Source, text};

/// The errors for a database or a routine that does not exist.
const MISSING_ROUTINE_ERRORS: [u16; 2] = [1049, 1305];
/// The engines whose tables have the rows of other tables.
const FORWARDING_ENGINES: [&str; 4] = ["MRG_MYISAM", "FEDERATED", "SPIDER", "CONNECT"];

/// Checks the statements of one reader of the log, in the log's order.
pub struct WriteCheck {
    /// The source, with file positions.
    source: Source,
    conn: Option<Conn>,
    /// The position up to which the log has been searched for redefinitions.
    searched: Option<BinlogPosition>,
    /// The redefinitions after the last statement that was checked, with their positions.
    later: Vec<(BinlogPosition, Redefinition)>,
}

impl WriteCheck {
    pub fn new(source: &Source) -> WriteCheck {
        let source = Source { uses_gtids: false, ..source.clone() };
        WriteCheck { source, conn: None, searched: None, later: Vec::new() }
    }

    /// Checks a statement that ends at the file position `end`. `schema` has the copy's tables there.
    ///
    /// # Errors
    ///
    /// Fails with `Import`, and the reason, if the statement may have changed a followed table.
    pub async fn check(
        &mut self,
        write: &LoggedStatement,
        end: &BinlogPosition,
        schema: &Schema,
    ) -> Result<()> {
        let statement = write.parse().ok_or_else(|| Error::Import("it cannot be parsed".to_owned()))?;
        let mut conn = match self.conn.take() {
            Some(conn) => conn,
            None => self.source.connect().await?,
        };
        loop {
            self.later.retain(|(position, _)| !end.contains(position));
            let rows: Vec<Row> = conn.query("SHOW GRANTS").await?;
            let mut walk = Walk {
                source: &self.source,
                conn: &mut conn,
                grants: rows.iter().map(|row| text(row, 0)).collect(),
                schema,
                later: &self.later,
            };
            let mut seen = BTreeSet::new();
            let outcome = walk.run(&statement, &write.database, &mut seen).await;
            // The log is searched afterwards, so it has every change that the walk may have seen.
            let known = self.later.len();
            self.search(&mut conn, end).await?;
            if !self.later[known..].iter().any(|(_, changed)| may_concern(changed, &seen)) {
                self.conn = Some(conn);
                return outcome;
            }
        }
    }

    /// Searches the log from `start` to its end, as far as that has not been done.
    async fn search(&mut self, conn: &mut Conn, start: &BinlogPosition) -> Result<()> {
        let start = self.searched.take().filter(|searched| searched.contains(start)).unwrap_or(start.clone());
        let end = self.source.position(conn).await?;
        if !start.contains(&end) {
            let mut cursor = Cursor::open(&self.source, &start, Heartbeats::Count).await?;
            while let Some(event) = cursor.next_until(&end).await.map_err(search_failure)? {
                if event.header().event_type_raw() != kind::QUERY {
                    continue;
                }
                let query: QueryEvent<'_> =
                    event.read_event().map_err(|error| search_failure(CursorError::Malformed(error)))?;
                let is_mariadb = self.source.flavor == Flavor::Mariadb;
                let statement = LoggedStatement::new(&query, 0, is_mariadb, self.source.parser_version());
                self.later
                    .extend(statement.redefinitions().into_iter().map(|found| (cursor.passed(), found)));
            }
        }
        self.searched = Some(end);
        Ok(())
    }
}

/// Returns whether a redefinition may have misled a walk that has `seen` these objects.
fn may_concern(changed: &Redefinition, seen: &BTreeSet<Use>) -> bool {
    matches!(changed.kind, ObjectKind::Database | ObjectKind::Trigger)
        || seen.iter().any(|(Use::Write { table: name, .. } | Use::Read(name) | Use::Call(_, name))| {
            name.table.to_lowercase() == changed.name.table.to_lowercase()
        })
}

fn search_failure(error: CursorError) -> Error {
    match error {
        CursorError::Closed | CursorError::Silent => {
            Error::Connection("the source has stopped sending its binary log".to_owned())
        }
        CursorError::Failed(error) => error,
        CursorError::Malformed(error) => {
            Error::Import(format!("the later binary log cannot be read: {error}"))
        }
    }
}

/// A search through all objects that a statement uses, directly or through others.
struct Walk<'a> {
    source: &'a Source,
    conn: &'a mut Conn,
    /// The lines of SHOW GRANTS for the job's account.
    grants: Vec<String>,
    schema: &'a Schema,
    later: &'a [(BinlogPosition, Redefinition)],
}

impl Walk<'_> {
    async fn run(&mut self, statement: &Statement, database: &str, seen: &mut BTreeSet<Use>) -> Result<()> {
        let mut pending = self.uses(statement, database);
        while let Some(used) = pending.pop() {
            if seen.insert(used.clone()) {
                pending.extend(match &used {
                    Use::Write { table, only_inserts } => self.written(table, *only_inserts).await?,
                    Use::Read(table) => self.read(table).await?,
                    Use::Call(kind, name) => self.called(*kind, name).await?,
                });
            }
        }
        Ok(())
    }

    fn uses(&self, statement: &Statement, database: &str) -> Vec<Use> {
        let may_have_column = |name: &TableName, column: &str| {
            self.schema.get(name).is_none_or(|table| table.indexes_of(&[column.to_owned()]).is_some())
        };
        uses(statement, database, &may_have_column)
    }

    /// Returns what a write to a table or view uses in turn.
    async fn written(&mut self, table: &TableName, only_inserts: bool) -> Result<Vec<Use>> {
        if self.schema.scope.follows_table(table) {
            return Err(Error::Import(format!("it could write {table}")));
        }
        // System tables have no triggers of the user's.
        if is_system_database(&table.database) {
            return Ok(Vec::new());
        }
        let Some(engine) = self.engine(table).await? else { return Ok(Vec::new()) };
        let write = |table| Use::Write { table, only_inserts };
        if engine == "VIEW" {
            let used = self.definition(ObjectKind::View, table).await?;
            return Ok(used
                .into_iter()
                .map(|used| if let Use::Read(name) = used { write(name) } else { used })
                .collect());
        }
        if FORWARDING_ENGINES.contains(&engine.as_str()) {
            return Err(Error::Import(format!("{table} has the rows of other tables")));
        }
        let mut used = self.triggers(table).await?;
        // On other sources, the job refuses a followed table that cascades from an unfollowed one.
        if !only_inserts && self.source.logs_cascades() {
            let query = format!(
                "SELECT constraint_schema, table_name FROM information_schema.referential_constraints \
                 WHERE unique_constraint_schema = {} AND referenced_table_name = {} \
                 AND (delete_rule IN ('CASCADE', 'SET NULL') OR update_rule IN ('CASCADE', 'SET NULL'))",
                literal(&table.database),
                literal(&table.table)
            );
            let children: Vec<(String, String)> = self.conn.query(query).await?;
            used.extend(children.into_iter().map(|(database, table)| write(TableName { database, table })));
            // The copy knows the foreign keys of its own tables as they were at the statement.
            let scope = &self.schema.scope;
            for child in self.schema.tables() {
                if child
                    .foreign_keys
                    .iter()
                    .any(|key| key.cascades() && scope.key(&key.parent) == scope.key(table))
                {
                    used.push(write(child.name.clone()));
                }
            }
        }
        Ok(used)
    }

    /// Returns what the triggers of a table use.
    async fn triggers(&mut self, table: &TableName) -> Result<Vec<Use>> {
        self.require("TRIGGER", table)?;
        for (_, changed) in self.later.iter().filter(|(_, changed)| changed.kind == ObjectKind::Trigger) {
            // DROP TRIGGER does not name the table.
            if self.schema.scope.fold(&changed.name.database) == self.schema.scope.fold(&table.database) {
                self.is_newer(ObjectKind::Trigger, &changed.name)?;
            }
        }
        let query = format!(
            "SELECT trigger_name FROM information_schema.triggers \
             WHERE event_object_schema = {} AND event_object_table = {}",
            literal(&table.database),
            literal(&table.table)
        );
        let mut used = Vec::new();
        for name in self.conn.query::<String, _>(query).await? {
            let trigger = TableName { database: table.database.clone(), table: name };
            if !self.is_newer(ObjectKind::Trigger, &trigger)? {
                used.extend(self.definition(ObjectKind::Trigger, &trigger).await?);
            }
        }
        Ok(used)
    }

    /// Returns what reading a table or view uses in turn.
    async fn read(&mut self, table: &TableName) -> Result<Vec<Use>> {
        let is_plain = self.schema.get(table).is_some() || is_system_database(&table.database);
        if is_plain || self.engine(table).await?.is_none_or(|engine| engine != "VIEW") {
            return Ok(Vec::new());
        }
        self.definition(ObjectKind::View, table).await
    }

    /// Returns what a routine uses. A function that is not stored is built into the source, or loadable.
    async fn called(&mut self, kind: ObjectKind, name: &TableName) -> Result<Vec<Use>> {
        if name.database.is_empty() || self.is_newer(kind, name)? {
            return Ok(Vec::new());
        }
        self.definition(kind, name).await
    }

    /// Returns the engine of a table in upper case, or `VIEW`. Returns `None` if the name was that of a temporary
    /// table or a common table expression.
    async fn engine(&mut self, table: &TableName) -> Result<Option<String>> {
        if table.database.is_empty() || self.is_newer(ObjectKind::Table, table)? {
            return Ok(None);
        }
        let query = format!(
            "SELECT IF(table_type = 'VIEW', 'VIEW', UPPER(engine)) FROM information_schema.tables \
             WHERE table_schema = {} AND table_name = {}",
            literal(&table.database),
            literal(&table.table)
        );
        let row: Option<Row> = self.conn.query_first(query).await?;
        if row.is_none() {
            self.require("SELECT", table)?;
        }
        Ok(row.map(|row| text(&row, 0)))
    }

    /// Returns what the definition of a view, trigger or routine uses.
    async fn definition(&mut self, kind: ObjectKind, name: &TableName) -> Result<Vec<Use>> {
        let keyword = kind.keyword();
        let row: Option<Row> =
            match self.conn.query_first(format!("SHOW CREATE {keyword} {}", name.quoted())).await {
                Err(error) if MISSING_ROUTINE_ERRORS.contains(&error_code(&error)) => {
                    // Only an account that can read every database sees every routine.
                    self.require("SELECT", &TableName { database: "*".to_owned(), table: String::new() })?;
                    return Ok(Vec::new());
                }
                result => result?,
            };
        let column = |index| row.as_ref().map(|row| text(row, index)).unwrap_or_default();
        let (modes, create) =
            if kind == ObjectKind::View { (String::new(), column(1)) } else { (column(1), column(2)) };
        let modes = modes.split(',').filter_map(|mode| SqlMode::parse(mode).ok());
        let options = ParseOptions::from_sql_mode(SqlMode(modes.fold(0, |bits, mode| bits | mode.0)))
            .with_source_version(self.source.parser_version());
        match parse_one(create.as_bytes(), options) {
            Ok(parsed) => Ok(self.uses(&parsed.statement, &name.database)),
            Err(_) => {
                Err(Error::Import(format!("it uses {keyword} {name}, whose definition cannot be read")))
            }
        }
    }

    /// Returns whether an object was created after the statement. Fails if its definition of that time is lost.
    fn is_newer(&self, kind: ObjectKind, name: &TableName) -> Result<bool> {
        let scope = &self.schema.scope;
        let is_routine = matches!(kind, ObjectKind::Function | ObjectKind::Procedure);
        let fold = |name: &str| if is_routine { name.to_lowercase() } else { scope.fold(name) };
        let concerns = |changed: &&Redefinition| {
            let is_same = changed.kind == kind && fold(&changed.name.table) == fold(&name.table);
            scope.fold(&changed.name.database) == scope.fold(&name.database)
                && (is_same || changed.kind == ObjectKind::Database)
        };
        match self.later.iter().map(|(_, changed)| changed).find(concerns) {
            Some(changed) if !changed.is_new => Err(Error::Import(format!(
                "it may have used {} {name}, which has been changed or dropped since",
                kind.keyword()
            ))),
            first => Ok(first.is_some()),
        }
    }

    /// Fails unless the account has a privilege on an object's database, without which the source hides things.
    fn require(&self, privilege: &str, object: &TableName) -> Result<()> {
        if has_on_database(&self.grants, privilege, &object.database) {
            return Ok(());
        }
        Err(Error::Import(format!(
            "the source's account needs {privilege} on {}.* to see what it could write",
            object.database
        )))
    }
}
