//! Runs `.slt` files against a MySQL-compatible server, each in its own empty database.
//!
//! Cells are printed as the `mysql` client prints them, with `NULL` for NULL, `(empty)` for an empty string,
//! and hexadecimal for bytes that are not printable UTF-8. Errors are compared by number: `statement error
//! 1062`.
//!
//! The pseudo-statement `LOGIN name [password]` reconnects as that user, without a current database.

pub mod fuzz;
pub mod plans;
pub mod schedules;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use mysql_async::consts::ColumnType as MysqlColumnType;
use mysql_async::prelude::*;
use mysql_async::{Conn, OptsBuilder, Row, Value};
use rutile_tests::deployment::Splitter;
use rutile_tests::tikv::{self, TikvStandIn};
use sqllogictest::{AsyncDB, DBOutput, DefaultColumnType};

/// A server or connection error.
#[derive(Debug)]
pub struct Error(mysql_async::Error);

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            mysql_async::Error::Server(e) => write!(f, "{}", e.code),
            other => write!(f, "{other}"),
        }
    }
}

impl std::error::Error for Error {}

impl Error {
    /// Returns the full error message.
    #[must_use]
    pub fn message(&self) -> String {
        self.0.to_string()
    }
}

impl From<mysql_async::Error> for Error {
    fn from(e: mysql_async::Error) -> Self {
        Error(e)
    }
}

/// One connection of a test file.
pub struct SltConnection {
    address: (String, u16),
    conn: Option<Conn>,
    verbose_errors: bool,
    /// Splits the tables after each statement that may have added keys.
    splitter: Option<Arc<Splitter>>,
}

impl SltConnection {
    /// Connects as root without a password.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the login.
    pub async fn open(host: &str, port: u16, database: Option<&str>) -> Result<SltConnection, Error> {
        let address = (host.to_owned(), port);
        let conn = log_in(&address, "root", None, database).await?;
        let verbose_errors = std::env::var_os("SLT_VERBOSE").is_some();
        Ok(SltConnection { address, conn: Some(conn), verbose_errors, splitter: None })
    }

    fn conn(&mut self) -> &mut Conn {
        self.conn.as_mut().expect("connection used after shutdown or a failed LOGIN")
    }
}

async fn log_in(
    address: &(String, u16),
    user: &str,
    password: Option<&str>,
    database: Option<&str>,
) -> Result<Conn, mysql_async::Error> {
    let builder = OptsBuilder::default()
        .ip_or_hostname(&address.0)
        .tcp_port(address.1)
        .user(Some(user))
        .pass(password)
        .prefer_socket(Some(false))
        .db_name(database);
    Conn::new(builder).await
}

fn cell(value: Value) -> String {
    match value {
        Value::NULL => "NULL".to_string(),
        Value::Bytes(b) if b.is_empty() => "(empty)".to_string(),
        Value::Bytes(b) => match String::from_utf8(b) {
            Ok(s) if !s.chars().any(|c| c.is_control()) => s,
            Ok(s) => format!("0x{}", hex(s.as_bytes())),
            Err(e) => format!("0x{}", hex(e.as_bytes())),
        },
        other => other.as_sql(true),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02X}")).collect()
}

fn column_type(column: MysqlColumnType) -> DefaultColumnType {
    use MysqlColumnType::*;
    match column {
        MYSQL_TYPE_TINY | MYSQL_TYPE_SHORT | MYSQL_TYPE_LONG | MYSQL_TYPE_LONGLONG | MYSQL_TYPE_INT24
        | MYSQL_TYPE_YEAR => DefaultColumnType::Integer,
        MYSQL_TYPE_FLOAT | MYSQL_TYPE_DOUBLE | MYSQL_TYPE_DECIMAL | MYSQL_TYPE_NEWDECIMAL => {
            DefaultColumnType::FloatingPoint
        }
        _ => DefaultColumnType::Text,
    }
}

#[async_trait::async_trait]
impl AsyncDB for SltConnection {
    type Error = Error;
    type ColumnType = DefaultColumnType;

    async fn run(&mut self, sql: &str) -> Result<DBOutput<DefaultColumnType>, Error> {
        if let Some(credentials) = sql.strip_prefix("LOGIN ") {
            let (user, password) =
                credentials.split_once(' ').map_or((credentials, None), |(user, rest)| (user, Some(rest)));
            self.shutdown().await;
            self.conn = Some(log_in(&self.address, user, password, None).await?);
            return Ok(DBOutput::StatementComplete(0));
        }
        let verbose = self.verbose_errors;
        let mut result = self.conn().query_iter(sql).await.inspect_err(|e| {
            if verbose {
                eprintln!("{sql}\n  {e}");
            }
        })?;
        let columns = result.columns().filter(|c| !c.is_empty());
        let Some(columns) = columns else {
            let affected = result.affected_rows();
            result.drop_result().await?;
            let may_add_keys = ["ALTER ", "CREATE INDEX ", "COMMIT"].iter().any(|verb| sql.starts_with(verb));
            if let Some(splitter) = self.splitter.as_ref().filter(|_| affected > 0 || may_add_keys) {
                splitter.split_new_tables().await;
            }
            return Ok(DBOutput::StatementComplete(affected));
        };
        let types = columns.iter().map(|c| column_type(c.column_type())).collect();
        let rows: Vec<Row> = result.collect().await?;
        result.drop_result().await?;
        let rows = rows.into_iter().map(|r| r.unwrap().into_iter().map(cell).collect()).collect();
        Ok(DBOutput::Rows { types, rows })
    }

    async fn shutdown(&mut self) {
        if let Some(conn) = self.conn.take() {
            conn.disconnect().await.ok();
        }
    }

    fn engine_name(&self) -> &str {
        "mysql"
    }

    async fn sleep(dur: std::time::Duration) {
        tokio::time::sleep(dur).await;
    }
}

/// Returns all `.slt` files under `dir`, sorted.
///
/// # Errors
///
/// Fails if a directory cannot be read.
pub fn files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = vec![];
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            paths.extend(files(&path)?);
        } else if path.extension().is_some_and(|e| e == "slt") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the directory of the cases: in the package that cargo is running, or else relative to the working
/// directory.
#[must_use]
pub fn cases_dir() -> PathBuf {
    match std::env::var_os("CARGO_MANIFEST_DIR") {
        Some(package) => PathBuf::from(package).join("cases"),
        None => PathBuf::from("sqllogictest/cases"),
    }
}

/// Returns the number in an environment variable, or `default` if the variable is not set.
///
/// # Errors
///
/// Fails if the value is not a number.
pub fn number_from_env(name: &str, default: u64) -> anyhow::Result<u64> {
    match std::env::var(name) {
        Ok(value) => value.parse().with_context(|| format!("{name} is not a number")),
        Err(_) => Ok(default),
    }
}

/// Returns the host and port in an environment variable, if the variable is set.
///
/// # Errors
///
/// Fails if the value is not `host:port`.
pub fn address_from_env(name: &str) -> anyhow::Result<Option<(String, u16)>> {
    let Ok(address) = std::env::var(name) else { return Ok(None) };
    parse_address(&address).map(Some).context(name.to_owned())
}

/// Parses `host:port`.
///
/// # Errors
///
/// Fails if the port is missing or is not a number.
pub fn parse_address(address: &str) -> anyhow::Result<(String, u16)> {
    let (host, port) = address.rsplit_once(':').with_context(|| format!("{address} is not host:port"))?;
    Ok((host.to_owned(), port.parse().with_context(|| format!("{port} is not a port"))?))
}

/// Selects how a file's expected results are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Compare them with the server's results.
    Check,
    /// Replace them with the server's results.
    Update,
}

/// Runs one file in a fresh database.
///
/// # Errors
///
/// Fails if the server is unreachable or a record differs. The error identifies the record and the
/// difference.
pub async fn run_file(host: &str, port: u16, file: &Path, mode: Mode) -> anyhow::Result<()> {
    run_records(host, port, file, mode, None).await
}

/// Checks one file against the local cluster behind `port`, and splits its tables between its statements.
///
/// # Errors
///
/// Fails like [`run_file`].
pub async fn run_file_on_cluster(port: u16, file: &Path, splitter: &Arc<Splitter>) -> anyhow::Result<()> {
    run_records("127.0.0.1", port, file, Mode::Check, Some(Arc::clone(splitter))).await
}

async fn run_records(
    host: &str,
    port: u16,
    file: &Path,
    mode: Mode,
    splitter: Option<Arc<Splitter>>,
) -> anyhow::Result<()> {
    let stem = file.file_stem().and_then(|s| s.to_str()).unwrap_or("case");
    let database = format!("slt_{stem}");
    let mut admin = SltConnection::open(host, port, None).await?;
    for statement in
        [format!("DROP DATABASE IF EXISTS `{database}`"), format!("CREATE DATABASE `{database}`")]
    {
        admin.run(&statement).await?;
    }
    let host = host.to_string();
    let db = database.clone();
    let mut runner = sqllogictest::Runner::new(move || {
        let host = host.clone();
        let db = db.clone();
        let splitter = splitter.clone();
        async move {
            let conn = SltConnection::open(&host, port, Some(&db)).await;
            conn.map(|conn| SltConnection { splitter, ..conn })
        }
    });
    let outcome = match mode {
        Mode::Check => runner.run_file_async(file).await.map_err(|e| anyhow::anyhow!("{e}")),
        Mode::Update => runner
            .update_test_file(
                file,
                " ",
                sqllogictest::default_validator,
                sqllogictest::default_normalizer,
                sqllogictest::default_column_validator,
            )
            .await
            .map_err(|e| anyhow::anyhow!("{e}")),
    };
    runner.shutdown_async().await;
    admin.run(&format!("DROP DATABASE `{database}`")).await?;
    admin.shutdown().await;
    outcome
}

/// Checks one file against a new TiKV stand-in that splits every table into several regions. Returns the
/// number of splits. A file with the line `# Not supported on TiKV.` is skipped.
///
/// # Errors
///
/// Fails if a record differs, or if the server sends a request that TiKV would refuse.
pub async fn run_file_on_tikv(file: &Path) -> anyhow::Result<usize> {
    if std::fs::read_to_string(file)?.lines().any(|line| line == "# Not supported on TiKV.") {
        return Ok(0);
    }
    let tikv = TikvStandIn::start(tikv::Options { split_tables: true, ..tikv::Options::default() })?;
    let outcome = run_file("127.0.0.1", tikv.sql_port, file, Mode::Check).await;
    tikv.check_requests().and(outcome).map(|()| tikv.split_count())
}
