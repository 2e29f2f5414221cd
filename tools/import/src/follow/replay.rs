//! Applies the binlog to the target in order. Several source transactions are batched into one target
//! transaction, and none is ever split.

use std::collections::HashMap;
use std::time::Duration;

use futures::TryStreamExt;
use mysql_async::binlog::RowsEventFlags;
use mysql_async::binlog::events::{Event, EventData, QueryEvent, RowsEventData, StatusVarVal};
use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, Conn};
use rutile_expr::SqlMode;
use rutile_expr::types::Collation;
use rutile_monitor::secrets;
use rutile_parser::ast::{ObjectName, ProgramKind, Statement};
use rutile_parser::lexer::{Lexer, Tok};
use rutile_parser::{ParseOptions, parse_one};
use tokio::time::{Instant, timeout_at};

use super::Migration;
use super::position::BinlogPosition;
use super::programs::changed_program_kind;
use super::state::ReplicationState;
use super::table::TargetTable;
use crate::error::{Error, Result};
use crate::load::TableName;
use crate::names::SourceNames;
use crate::remote::{literal, quoted};

/// Source transactions received within this interval are committed together.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Reconnect if the source sends no event or heartbeat for this long.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);
/// Size at which buffered statements are sent.
const FLUSH_SIZE_BYTES: usize = 256 << 10;
const MARIADB_GTID_EVENT: u8 = 162;
/// Event types whose row changes cannot be replicated: incidents, XA, partial JSON updates, tagged GTIDs and
/// MariaDB's compressed events.
const UNSUPPORTED_EVENTS: [u8; 11] = [26, 38, 39, 42, 165, 166, 167, 168, 169, 170, 171];
/// The `sql_mode` bits that affect the meaning of DDL. Only stored programs are created with the others too.
const SYNTAX_MODES: u64 = SqlMode::REAL_AS_FLOAT.0
    | SqlMode::PIPES_AS_CONCAT.0
    | SqlMode::ANSI_QUOTES.0
    | SqlMode::NO_BACKSLASH_ESCAPES.0;

/// Applies a binlog stream to the target.
pub struct Replay<'a> {
    migration: &'a Migration,
    target: Conn,
    binlog: BinlogStream,
    /// Position after the last complete transaction.
    pub position: BinlogPosition,
    /// Position after the transaction that is being read.
    next: BinlogPosition,
    file: String,
    in_transaction: bool,
    ddl_was_in_progress: bool,
    foreign_key_checks: bool,
    last_event_at: Instant,
    tables: HashMap<TableName, TargetTable>,
    /// Buffered statements that have not been sent yet.
    sql: String,
    pub rows: u64,
    /// Source timestamp of the last applied event.
    pub applied_time_s: Option<u32>,
}

fn unreadable(error: std::io::Error) -> Error {
    Error::Import(format!("the binlog cannot be read: {error}"))
}

impl<'a> Replay<'a> {
    /// Starts reading the binlog after `position`.
    ///
    /// # Errors
    ///
    /// Fails if the binlog stream cannot be opened or the target connection fails.
    pub async fn open(
        migration: &'a Migration,
        mut target: Conn,
        position: BinlogPosition,
        ddl_was_in_progress: bool,
    ) -> Result<Replay<'a>> {
        target.query_drop("SET autocommit = 0").await?;
        let binlog = migration.source.binlog(&position).await?;
        Ok(Replay {
            migration,
            target,
            binlog,
            next: position.clone(),
            position,
            file: String::new(),
            in_transaction: false,
            ddl_was_in_progress,
            foreign_key_checks: false,
            last_event_at: Instant::now(),
            tables: HashMap::new(),
            sql: String::new(),
            rows: 0,
            applied_time_s: None,
        })
    }

    /// Applies the events of one batch interval, stopping at `until`, and commits them.
    ///
    /// # Errors
    ///
    /// Fails if the source disconnects or times out, an event is unsupported or the target rejects a
    /// statement.
    pub async fn apply_batch(&mut self, until: Option<&BinlogPosition>) -> Result<()> {
        let (end, before) = (Instant::now() + BATCH_INTERVAL, self.position.clone());
        while self.in_transaction
            || Instant::now() < end && !until.is_some_and(|until| self.position.contains(until))
        {
            match timeout_at(Instant::now() + BATCH_INTERVAL, self.binlog.try_next()).await {
                Ok(event) => {
                    self.apply_event(&event?.ok_or_else(|| {
                        Error::Connection("the source closed the binlog stream".to_owned())
                    })?)
                    .await?;
                    self.last_event_at = Instant::now();
                }
                Err(_) if self.last_event_at.elapsed() > HEARTBEAT_TIMEOUT => {
                    return Err(Error::Connection("the source stopped sending heartbeats".to_owned()));
                }
                Err(_) => {}
            }
        }
        if self.position != before {
            self.commit(false).await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<()> {
        if !self.sql.is_empty() {
            self.target.query_drop(std::mem::take(&mut self.sql)).await?;
        }
        Ok(())
    }

    async fn commit(&mut self, ddl_in_progress: bool) -> Result<()> {
        self.sql += &ReplicationState { position: Some(self.position.clone()), ddl_in_progress }
            .statement(&self.migration.source.name());
        self.sql += "; COMMIT";
        self.send().await
    }

    async fn apply_event(&mut self, event: &Event) -> Result<()> {
        let (header, kind) = (event.header(), event.header().event_type_raw());
        if UNSUPPORTED_EVENTS.contains(&kind) {
            return Err(Error::Import(format!(
                "unsupported binlog event after {}, such as XA (event {kind})",
                self.position
            )));
        }
        self.next.add(&BinlogPosition::File(self.file.clone(), header.log_pos().into()));
        if self.in_transaction {
            self.applied_time_s = self.applied_time_s.max(Some(header.timestamp()));
        }
        match event.read_data().map_err(unreadable)? {
            Some(EventData::RotateEvent(next)) => self.file = next.name().into_owned(),
            Some(EventData::GtidEvent(gtid)) => {
                self.next.add(&BinlogPosition::Mysql(
                    [(uuid::Uuid::from_bytes(gtid.sid()).to_string(), vec![(gtid.gno(), gtid.gno())])].into(),
                ));
                return Ok(());
            }
            None if kind == MARIADB_GTID_EVENT => {
                let mut data = mysql_common::io::ParseBuf(event.data());
                let (number, domain, is_standalone) =
                    (data.eat_u64_le(), data.eat_u32_le(), data.eat_u8() & 1 != 0);
                self.next.add(&BinlogPosition::Mariadb([(domain, (header.server_id(), number))].into()));
                self.in_transaction = !is_standalone;
                return Ok(());
            }
            Some(EventData::XidEvent(_)) => self.in_transaction = false,
            Some(EventData::RowsEvent(rows)) => self.change_rows(&rows).await?,
            Some(EventData::QueryEvent(query)) => self.statement(&query, header.timestamp()).await?,
            Some(EventData::FormatDescriptionEvent(_) | EventData::PreviousGtidsEvent(_)) => {}
            _ => return Ok(()),
        }
        if !self.in_transaction {
            self.position.clone_from(&self.next);
        }
        Ok(())
    }

    async fn change_rows(&mut self, event: &RowsEventData<'_>) -> Result<()> {
        let map = self
            .binlog
            .get_tme(event.table_id())
            .ok_or_else(|| Error::Import("the binlog has a row event without a table map".to_owned()))?;
        let name =
            TableName { database: map.database_name().into_owned(), table: map.table_name().into_owned() };
        if !self.migration.source.follows(&name.database) {
            return Ok(());
        }
        if !self.tables.contains_key(&name) {
            self.tables.insert(name.clone(), TargetTable::describe(&mut self.target, &name).await?);
        }
        let needs_checks = !self.migration.source.logs_cascades
            && !event.flags().contains(RowsEventFlags::NO_FOREIGN_KEY_CHECKS);
        if std::mem::replace(&mut self.foreign_key_checks, needs_checks) != needs_checks {
            self.sql += &format!("SET foreign_key_checks = {needs_checks};");
        }
        self.rows += self.tables[&name]
            .replay(event, map, &mut self.sql)
            .map_err(|error| Error::Import(format!("{name}: {error}")))?;
        if self.sql.len() > FLUSH_SIZE_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    async fn statement(&mut self, query: &QueryEvent<'_>, time_s: u32) -> Result<()> {
        // MySQL appends this suffix to the CREATE TABLE that it logs for CREATE TABLE … SELECT.
        let (text, schema) = (
            query.query_raw().strip_suffix(b" START TRANSACTION").unwrap_or(query.query_raw()),
            query.schema(),
        );
        let excerpt: String = String::from_utf8_lossy(&secrets::redact(text)).chars().take(200).collect();
        let program = changed_program_kind(text);
        if program == Some(ProgramKind::Event) {
            self.commit(false).await?;
            return self.migration.sync_events(false).await;
        }
        let modes = match program {
            None => SYNTAX_MODES,
            // MariaDB uses this bit for another mode.
            Some(_) if self.migration.source.is_mariadb => !SqlMode::TIME_TRUNCATE_FRACTIONAL.0,
            Some(_) => u64::MAX,
        };
        let (settings, options) = settings(query, time_s, modes);
        let parsed = parse_one(text, options).ok().map(|parsed| parsed.statement);
        let databases = match &parsed {
            Some(Statement::Begin(_) | Statement::Commit(_)) => {
                self.in_transaction = matches!(parsed, Some(Statement::Begin(_)));
                return Ok(());
            }
            Some(Statement::Savepoint(_) | Statement::RollbackTo(_)) => {
                self.sql += &format!("{excerpt};");
                return Ok(());
            }
            Some(
                Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_) | Statement::Rollback(_),
            ) => {
                return Err(Error::Import(format!(
                    "a session of the source does not have binlog_format = 'ROW': {excerpt}"
                )));
            }
            Some(statement) => changed_databases(statement, &schema),
            // Send it anyway, so that the target reports what it does not support.
            None if program.is_some() || looks_like_ddl(text) => vec![&*schema],
            None => Vec::new(),
        };
        if databases.is_empty() {
            self.migration.progress.print_line(&format!("skipped: {excerpt}"));
        }
        if !databases.iter().any(|database| database.is_empty() || self.migration.source.follows(database)) {
            return Ok(());
        }
        let mut conn = self.migration.connect().await?;
        let is_drop = matches!(
            parsed,
            Some(Statement::DropTable(_) | Statement::DropView(_) | Statement::DropDatabase(_))
        );
        let checked = match self.check_letter_case(parsed.as_ref(), &schema, &mut conn).await {
            // A rerun skips a statement that was in progress, and the new table's rows would then go to the other one.
            Err(error) if !is_drop => return Err(error),
            checked => checked,
        };
        self.commit(true).await?;
        self.tables.clear();
        // The database may not be replicated, or may not exist yet.
        let _ = conn.query_drop(format!("USE {}", quoted(&schema))).await;
        conn.query_drop(settings).await?;
        let applied = async {
            checked?;
            Ok(conn.query_drop(text).await?)
        };
        match (applied.await, std::mem::take(&mut self.ddl_was_in_progress)) {
            (Err(Error::Import(reason)), true) => self
                .migration
                .progress
                .print_line(&format!("warning: assuming already applied: {excerpt}: {reason}")),
            (Err(Error::Import(reason)), false) => {
                return Err(Error::Import(format!(
                    "{excerpt}: {reason}. Apply the change to the target manually, then rerun the command to resume"
                )));
            }
            (result, _) => result?,
        }
        Ok(())
    }

    /// Refuses a CREATE or DROP from a case-sensitive source if the target has the name only in another letter case. With
    /// `IF [NOT] EXISTS` or `OR REPLACE`, the target would report no error.
    async fn check_letter_case(
        &self,
        statement: Option<&Statement>,
        current: &str,
        target: &mut Conn,
    ) -> Result<()> {
        const TABLES: &str = "SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables";
        const DATABASES: &str = "SHOW DATABASES";
        let qualified =
            |name: &ObjectName| format!("{}.{}", name.schema.as_deref().unwrap_or(current), name.name);
        let (named, existing): (Vec<_>, _) = match statement {
            Some(Statement::CreateTable(create)) => (vec![qualified(&create.name)], TABLES),
            Some(Statement::CreateView(create)) => (vec![qualified(&create.name)], TABLES),
            Some(Statement::DropTable(drop) | Statement::DropView(drop)) => {
                (drop.names.iter().map(qualified).collect(), TABLES)
            }
            Some(Statement::CreateDatabase(create)) => (vec![create.name.clone()], DATABASES),
            Some(Statement::DropDatabase(drop)) => (vec![drop.name.clone()], DATABASES),
            _ => return Ok(()),
        };
        let mut source = self.migration.source.server.connect("").await?;
        if source.query_first("SELECT @@lower_case_table_names").await? != Some(0_u64) {
            return Ok(());
        }
        let names = SourceNames::default();
        target.query::<String, _>(existing).await?.iter().try_for_each(|name| names.add(name))?;
        named.iter().try_for_each(|name| names.check(name))
    }
}

/// Returns the SET statement and parse options that reproduce the source session's settings for a DDL
/// statement. `modes` selects the bits of `sql_mode` to reproduce.
fn settings(query: &QueryEvent<'_>, time_s: u32, modes: u64) -> (String, ParseOptions) {
    let (mut set, mut options) = (format!("SET timestamp = {time_s}"), ParseOptions::default());
    for variable in query.status_vars().iter() {
        match variable.get_value() {
            Ok(StatusVarVal::SqlMode(mode)) => {
                let mode = SqlMode(mode.0 & modes);
                set += &format!(", sql_mode = '{mode}'");
                options = ParseOptions::from_sql_mode(mode);
            }
            Ok(StatusVarVal::Microseconds(micros)) => set += &format!(", timestamp = {time_s}.{micros:06}"),
            Ok(StatusVarVal::TimeZone(zone)) => set += &format!(", time_zone = {}", literal(&zone.as_str())),
            Ok(StatusVarVal::Charset { charset_client, collation_connection, collation_server }) => {
                set.extend(
                    Collation::from_id(collation_connection)
                        .map(|collation| format!(", collation_connection = '{}'", collation.name())),
                );
                set.extend(
                    Collation::from_id(charset_client).map(|collation| {
                        format!(", character_set_client = '{}'", collation.charset().name())
                    }),
                );
                set.extend(
                    Collation::from_id(collation_server)
                        .map(|collation| format!(", collation_server = '{}'", collation.name())),
                );
            }
            _ => {}
        }
    }
    (set, options)
}

/// Returns the databases whose schema the statement changes.
fn changed_databases<'a>(statement: &'a Statement, current: &'a str) -> Vec<&'a str> {
    let names: Vec<&ObjectName> = match statement {
        Statement::CreateDatabase(create) => return vec![&create.name],
        Statement::AlterDatabase(alter) => return vec![alter.name.as_deref().unwrap_or(current)],
        Statement::DropDatabase(drop) => return vec![&drop.name],
        // A spatial reference system belongs to no database.
        Statement::SpatialSystem(_) => return vec![""],
        Statement::CreateTable(create) => vec![&create.name],
        Statement::CreateView(create) => vec![&create.name],
        Statement::AlterTable(alter) => vec![&alter.table],
        Statement::CreateIndex(create) => vec![&create.table],
        Statement::DropIndex(drop) => vec![&drop.table],
        Statement::CreateRoutine(create) => vec![&create.name],
        Statement::CreateTrigger(create) => vec![&create.name],
        Statement::AlterRoutine { name, .. } | Statement::DropProgram { name, .. } => vec![name],
        Statement::TruncateTable(name) => vec![name],
        Statement::DropTable(drop) | Statement::DropView(drop) => drop.names.iter().collect(),
        Statement::RenameTable(pairs) => pairs.iter().flat_map(|(from, to)| [from, to]).collect(),
        _ => Vec::new(),
    };
    names.iter().map(|name| name.schema.as_deref().unwrap_or(current)).collect()
}

/// Returns whether an unparsable statement looks like table, index or database DDL.
fn looks_like_ddl(text: &[u8]) -> bool {
    let mut lexer = Lexer::new(text, false, true);
    let mut words =
        std::iter::repeat_with(|| lexer.next_token()).take_while(|token| token.kind == Tok::Word).take(4);
    words.any(|word| {
        ["TABLE", "INDEX", "DATABASE", "SCHEMA"]
            .iter()
            .any(|kind| kind.as_bytes().eq_ignore_ascii_case(&text[word.start..word.end]))
    })
}
