//! The state of a logged connection, and the pair of connections on which all of them are replayed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::ParseOptions;
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::source::{Flavor, text};
use rutile_replication::zone::SYSTEM;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::error_code;
use rutile_types::SqlMode;

use super::answer::{Answer, Visitor};
use super::statement::Objects;
use crate::paired::Migration;

/// The session variables that are followed.
pub const SETTINGS: [&str; 9] = [
    "character_set_client",
    "character_set_results",
    "collation_connection",
    "sql_mode",
    "time_zone",
    "group_concat_max_len",
    "div_precision_increment",
    "lc_time_names",
    "default_week_format",
];
/// The errors of MySQL and MariaDB for the time limit.
pub const TIMEOUT_ERRORS: [u16; 2] = [3024, 1969];
/// Time after the limit at which a statement's connection is killed. Servers do not apply the limit to all
/// statements.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// An old snapshot keeps both sides from removing old versions of rows.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum age of a snapshot that briefly locks the source's tables.
const LOCKED_SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(240);
/// Larger or further user variables are NULL on both sides.
const VARIABLE_BYTES_MAX: usize = 16 << 10;
const VARIABLES_MAX: usize = 64;

/// The settings and user variables of a logged connection, as evaluated by the source.
#[derive(Clone, Default)]
pub struct Session {
    /// The values of [`SETTINGS`].
    settings: [String; SETTINGS.len()],
    /// The literal of each user variable.
    variables: BTreeMap<String, String>,
    /// See [`ParseOptions::source_version`].
    source_version: u32,
    /// The copy's name for the source's `SYSTEM` zone.
    system_zone: String,
}

fn is_plain(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_,.+-:/".contains(&byte))
}

impl Session {
    /// Reads the state of a new connection to the source that uses utf8mb4.
    pub async fn initial(conn: &mut Conn, source_version: u32, system_zone: String) -> Result<Session> {
        let mut session = Session { source_version, system_zone, ..Session::default() };
        conn.query_drop("SET NAMES utf8mb4, sql_mode = DEFAULT, time_zone = DEFAULT").await?;
        session.read_settings(conn).await?;
        Ok(session)
    }

    pub fn charset(&self) -> &str {
        &self.settings[0]
    }

    /// Returns the source's modes that Rutile has.
    fn known_modes(&self) -> String {
        self.settings[3].split(',').filter(|mode| SqlMode::parse(mode).is_ok()).collect::<Vec<_>>().join(",")
    }

    pub fn parse_options(&self) -> ParseOptions {
        ParseOptions::from_sql_mode(SqlMode::parse(&self.known_modes()).unwrap_or_default())
            .with_source_version(self.source_version)
    }

    /// Returns whether `sql_mode` selects another grammar of MariaDB.
    pub fn has_foreign_grammar(&self) -> bool {
        self.settings[3].split(',').any(|mode| mode == "ORACLE" || mode == "MSSQL")
    }

    pub async fn read_settings(&mut self, conn: &mut Conn) -> Result<()> {
        let list = SETTINGS.map(|name| format!("CAST(@@session.{name} AS BINARY)")).join(", ");
        let row: Option<Row> = conn.query_first(format!("SELECT {list}")).await?;
        let values =
            row.map(|row| std::array::from_fn::<String, { SETTINGS.len() }, _>(|index| text(&row, index)));
        if let Some(values) = values.filter(|values| values.iter().all(|value| is_plain(value))) {
            self.settings = values;
        }
        Ok(())
    }

    pub async fn read_variables(&mut self, conn: &mut Conn, names: &[String]) -> Result<()> {
        for name in names {
            let query = format!(
                "SELECT IF(LENGTH({name}) > {VARIABLE_BYTES_MAX}, NULL, {name}), CAST(LEFT(CAST({name} AS BINARY), \
                 {VARIABLE_BYTES_MAX}) AS BINARY), CAST(CHARSET({name}) AS BINARY), CAST(COLLATION({name}) AS BINARY)"
            );
            let row: Option<Row> = conn.query_first(query).await?;
            self.variables.remove(name);
            if let Some(literal) = row.as_ref().and_then(variable_literal)
                && self.variables.len() < VARIABLES_MAX
            {
                self.variables.insert(name.clone(), literal);
            }
        }
        Ok(())
    }

    /// Returns the statement that gives a connection this state.
    fn setup(&self, variables: &[String], time_us: i64, is_copy: bool) -> String {
        let mut items = vec![format!("timestamp = {}.{:06}", time_us / 1_000_000, time_us % 1_000_000)];
        for (name, value) in SETTINGS.into_iter().zip(&self.settings) {
            items.push(match name {
                "sql_mode" if is_copy => format!("sql_mode = '{}'", self.known_modes()),
                "time_zone" if is_copy && value == SYSTEM => format!("time_zone = '{}'", self.system_zone),
                // MariaDB's EMPTY_STRING_IS_NULL would make an empty literal NULL.
                "sql_mode" if value.is_empty() => "sql_mode = 0".to_owned(),
                "character_set_results" if value.is_empty() => format!("{name} = NULL"),
                "collation_connection" if is_copy && value.contains("_uca1400_") => {
                    format!("character_set_connection = '{}'", value.split('_').next().unwrap_or_default())
                }
                _ if value.parse::<u64>().is_ok() => format!("{name} = {value}"),
                _ => format!("{name} = '{value}'"),
            });
        }
        for name in variables {
            items.push(format!("{name} = {}", self.variables.get(name).map_or("NULL", String::as_str)));
        }
        format!("SET {}", items.join(", "))
    }
}

/// Returns the literal for a row with a value, its bytes, its character set and its collation.
fn variable_literal(row: &Row) -> Option<String> {
    row.get::<Option<Vec<u8>>, _>(0)??;
    let value = text(row, 1);
    let charset = text(row, 2);
    let collation = text(row, 3);
    let bytes = hex::encode(row.get::<Option<Vec<u8>>, _>(1)??);
    Some(match row.columns_ref().first()?.column_type() {
        ColumnType::MYSQL_TYPE_DOUBLE if is_plain(&value) && !value.contains('e') => format!("{value}e0"),
        kind if kind.is_numeric_type() && is_plain(&value) => value,
        _ if charset == "binary" || collation.contains("_uca1400_") => format!("_{charset} x'{bytes}'"),
        _ => format!("_{charset} x'{bytes}' COLLATE {collation}"),
    })
}

/// The error of a statement. The code is 0 if the connection failed.
#[derive(Debug)]
pub struct Failure {
    pub code: u16,
    /// It may quote user data.
    pub message: String,
    pub is_transient: bool,
}

impl From<mysql_async::Error> for Failure {
    fn from(error: mysql_async::Error) -> Failure {
        let code = error_code(&error);
        let converted = Error::from(error);
        // 1412 is a table that is newer than the snapshot.
        let is_transient = code == 1412 || matches!(converted, Error::Connection(_));
        Failure { code, message: converted.to_string(), is_transient }
    }
}

pub type Outcome = std::result::Result<Answer, Failure>;

/// A connection whose transaction holds a snapshot.
pub struct Side<'a> {
    pub conn: Conn,
    migration: &'a Migration,
    is_copy: bool,
    id: u64,
    time_limit: Duration,
    database: Option<String>,
    is_broken: bool,
}

impl<'a> Side<'a> {
    async fn new(
        mut conn: Conn,
        migration: &'a Migration,
        is_copy: bool,
        time_limit: Duration,
    ) -> Result<Side<'a>> {
        let limit = if !is_copy && migration.source.flavor == Flavor::Mariadb {
            format!("max_statement_time = {}", time_limit.as_secs())
        } else {
            format!("max_execution_time = {}", time_limit.as_millis())
        };
        // Breaking ties sorts by all columns, which needs a larger buffer.
        conn.query_drop(format!("SET {limit}, lock_wait_timeout = 1, sort_buffer_size = 8388608")).await?;
        let id: Option<u64> = conn.query_first("SELECT CONNECTION_ID()").await?;
        conn.query_drop("SAVEPOINT replay").await?;
        let id = id.unwrap_or_default();
        Ok(Side { conn, migration, is_copy, id, time_limit, database: None, is_broken: false })
    }

    /// Gives the connection the database and state of a logged one.
    pub async fn enter(
        &mut self,
        session: &Session,
        database: Option<&str>,
        variables: &[String],
        time_us: i64,
    ) -> std::result::Result<(), Failure> {
        let mut statements = Vec::new();
        if let Some(database) = database.filter(|_| database != self.database.as_deref()) {
            statements.extend(["SET NAMES utf8mb4".to_owned(), format!("USE {}", quoted(database))]);
        }
        statements.push(session.setup(variables, time_us, self.is_copy));
        let known = self.database.take();
        for statement in statements {
            if let Err(error) = self.conn.query_drop(statement).await {
                let failure = Failure::from(error);
                self.is_broken |= failure.is_transient;
                return Err(failure);
            }
        }
        self.database = database.map(str::to_owned).or(known);
        Ok(())
    }

    /// Runs a statement within the time limit, and then releases its metadata locks.
    pub async fn run(&mut self, sql: &[u8], like: Option<&Answer>, counts_rows: bool) -> Outcome {
        self.run_visiting(sql, like, counts_rows, &mut |_, _| {}).await
    }

    /// Does the same as [`Side::run`], and passes each row to `visit`.
    pub async fn run_visiting(
        &mut self,
        sql: &[u8],
        like: Option<&Answer>,
        counts_rows: bool,
        visit: Visitor<'_>,
    ) -> Outcome {
        if self.is_broken {
            return Err(Failure { code: 0, message: "the snapshot is lost".to_owned(), is_transient: true });
        }
        let conn = &mut self.conn;
        let work = async move {
            let mut outcome = Answer::fetch(conn, sql, like, visit).await;
            if let Ok(answer) = &mut outcome
                && counts_rows
            {
                answer.found_rows = conn.query_first("SELECT FOUND_ROWS()").await.unwrap_or_default();
            }
            (outcome, conn.query_drop("ROLLBACK TO SAVEPOINT replay").await.is_ok())
        };
        let Ok((outcome, is_intact)) = tokio::time::timeout(self.time_limit + KILL_DELAY, work).await else {
            self.is_broken = true;
            let killer = if self.is_copy {
                self.migration.control.connect().await
            } else {
                self.migration.source.connect().await
            };
            if let Ok(mut killer) = killer {
                // The statement may just have ended.
                let _ = killer.query_drop(format!("KILL {}", self.id)).await;
            }
            return Err(Failure {
                code: TIMEOUT_ERRORS[0],
                message: "killed".to_owned(),
                is_transient: false,
            });
        };
        self.is_broken = !is_intact;
        outcome.map_err(Failure::from)
    }

    /// Checks that the server accepts a query, without running it.
    pub async fn prepare(&mut self, sql: &[u8]) -> Outcome {
        self.run(format!("SET @rutile_text = x'{}'", hex::encode(sql)).as_bytes(), None, false).await?;
        self.run(b"PREPARE rutile_replay FROM @rutile_text", None, false).await
    }
}

/// Both sides at the same position.
pub struct Pair<'a> {
    pub source: Side<'a>,
    pub copy: Side<'a>,
    pub objects: Objects,
    expiry: Instant,
}

impl<'a> Pair<'a> {
    pub async fn open(migration: &'a Migration, time_limit: Duration) -> Result<Pair<'a>> {
        let objects = Objects::read(&migration.source, &mut migration.source.connect().await?).await?;
        let mut snapshots = migration.snapshots(1).await?;
        let age = if migration.source.uses_gtids { SNAPSHOT_AGE_MAX } else { LOCKED_SNAPSHOT_AGE_MAX };
        let source = Side::new(snapshots.source.remove(0), migration, false, time_limit).await?;
        let copy = Side::new(snapshots.copy.remove(0), migration, true, time_limit).await?;
        Ok(Pair { source, copy, objects, expiry: Instant::now() + age })
    }

    pub fn is_usable(&self) -> bool {
        !self.source.is_broken && !self.copy.is_broken && Instant::now() < self.expiry
    }
}
