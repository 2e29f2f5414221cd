//! Controls the job of a cluster through any of its SQL servers.
//!
//! Each call opens a connection, so it works after the loss of a server behind a load balancer. Each may be
//! repeated.

use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::scope::is_one_of;
use rutile_replication::source::SESSION_SETUP;
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings, ReplicaStatus, SourceTable};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{TRIGGERS_OFF, TableName};
use rutile_transfer::output::say;
use rutile_transfer::remote::{RemoteServer, ServerArgs, literal};

const POSITION_INTERVAL: Duration = Duration::from_millis(10);
pub(crate) const RECOPY_INTERVAL: Duration = Duration::from_millis(200);
/// Time without its source after which a job is no longer expected to finish a recopy.
const UNREACHED_MAX: Duration = Duration::from_secs(30);
/// The named lock of the commands that exclude each other. A repair also holds the second one.
const COMMAND_LOCK: &str = "rutile_cutover";
const REPAIR_LOCK: &str = "rutile_repair";
/// The lock of a dead SQL server may last this long.
const LOCK_TIMEOUT_S: u64 = 30;

/// A client of the cluster that runs the job.
#[derive(Clone)]
pub struct JobControl {
    pub server: RemoteServer,
}

impl JobControl {
    pub fn new(args: &ServerArgs) -> Result<JobControl> {
        Ok(JobControl { server: RemoteServer::from_args(args)? })
    }

    /// Opens a connection with [`SESSION_SETUP`].
    pub async fn connect(&self) -> Result<Conn> {
        let mut conn = self.server.connect("").await?;
        conn.query_drop(SESSION_SETUP).await?;
        Ok(conn)
    }

    /// Opens a connection that may write to the followed databases, for as long as the job is stopped.
    pub async fn connect_writer(&self) -> Result<Conn> {
        let mut conn = self.connect().await?;
        conn.query_drop("ADMIN ALLOW REPLICA WRITES").await?;
        Ok(conn)
    }

    async fn run(&self, statement: &str) -> Result<()> {
        let mut conn = self.connect().await?;
        conn.query_drop(statement).await?;
        Ok(conn.disconnect().await?)
    }

    /// Returns the status of the job, if there is one.
    pub async fn status(&self) -> Result<Option<ReplicaStatus>> {
        let mut conn = self.connect().await?;
        let status = read_status(&mut conn).await?;
        conn.disconnect().await?;
        Ok(status)
    }

    /// Returns the status of the job. Fails if there is none.
    pub async fn job(&self) -> Result<ReplicaStatus> {
        self.status().await?.ok_or_else(no_job)
    }

    /// Creates the job, or changes a stopped one. Without a `password` it keeps its own. A `position`
    /// replaces its progress, and `settings.start` is ignored.
    pub async fn configure(
        &self,
        settings: &ReplicaSettings,
        password: Option<&str>,
        position: Option<&BinlogPosition>,
    ) -> Result<()> {
        for statement in configuration(settings, password, position) {
            self.run(&statement).await?;
        }
        Ok(())
    }

    /// Starts the job. Its databases are read-only when this returns.
    pub async fn start(&self) -> Result<()> {
        self.run("START REPLICA").await
    }

    /// Stops the job. Nothing more is applied when this returns.
    pub async fn stop(&self) -> Result<()> {
        self.run("STOP REPLICA").await
    }

    /// Deletes the stopped job. In the same step, its databases become writable and their events and row
    /// expiry begin.
    pub async fn reset(&self) -> Result<()> {
        self.run("RESET REPLICA ALL").await
    }

    /// Makes the job copy tables again, and starts it if it is not running.
    pub async fn recopy(&self, tables: &[SourceTable]) -> Result<()> {
        self.run(&format!("ADMIN RECOPY REPLICA TABLE {}", table_list(tables))).await?;
        self.start().await
    }

    /// Waits until no table is being copied again. Fails if the job cannot get there.
    pub async fn wait_for_recopy(&self) -> Result<()> {
        let mut reached_at = Instant::now();
        let mut has_told = false;
        while let Some(status) = self.status().await?.filter(|status| status.is_recopying) {
            if status.report.source.is_some() {
                reached_at = Instant::now();
            }
            if !status.is_running() || reached_at.elapsed() > UNREACHED_MAX {
                return Err(Error::Import(format!(
                    "the tables that are being copied again are incomplete, and the job does not go on: {}. Run \
                     `rutile migrate start`, or `rutile migrate discard` if the source is gone for good",
                    status.error().unwrap_or(status.phase())
                )));
            }
            if !std::mem::replace(&mut has_told, true) {
                say("waiting for the tables that are being copied again");
            }
            tokio::time::sleep(RECOPY_INTERVAL).await;
        }
        Ok(())
    }

    /// Takes the lock that admits one cutover, promotion or repair, and returns the connection that holds it.
    /// It waits for a repair, and fails during the others.
    pub async fn lock_commands(&self) -> Result<Conn> {
        let mut conn = self.connect().await?;
        let mut has_told = false;
        loop {
            let user: Option<Option<u64>> =
                conn.query_first(format!("SELECT IS_USED_LOCK('{REPAIR_LOCK}')")).await?;
            let is_repairing = user.flatten().is_some();
            if is_repairing && !std::mem::replace(&mut has_told, true) {
                say("waiting for a repair");
            }
            let is_locked: Option<Option<bool>> =
                conn.query_first(format!("SELECT GET_LOCK('{COMMAND_LOCK}', {LOCK_TIMEOUT_S})")).await?;
            if is_locked == Some(Some(true)) {
                return Ok(conn);
            }
            if !is_repairing {
                return Err(Error::Import("another cutover command is running on this cluster".to_owned()));
            }
        }
    }

    /// Like [`JobControl::lock_commands`], but other commands wait for this one.
    pub async fn lock_for_repair(&self) -> Result<Conn> {
        let mut conn = self.lock_commands().await?;
        conn.query_drop(format!("DO GET_LOCK('{REPAIR_LOCK}', {LOCK_TIMEOUT_S})")).await?;
        Ok(conn)
    }

    /// Waits until the copy contains `position`. Fails if the job is not running, or `timeout` passes.
    pub async fn wait_for(&self, position: &BinlogPosition, timeout: Duration) -> Result<ReplicaStatus> {
        let mut conn = self.connect().await?;
        let start = Instant::now();
        loop {
            let status = read_status(&mut conn).await?.ok_or_else(no_job)?;
            if has_reached(&status, position)? {
                return Ok(status);
            }
            if start.elapsed() > timeout {
                return Err(Error::Connection(format!(
                    "the job has not reached {position}: {}",
                    status.summary()
                )));
            }
            tokio::time::sleep(POSITION_INTERVAL).await;
        }
    }
}

/// Returns the statements of [`JobControl::configure`].
pub fn configuration(
    settings: &ReplicaSettings,
    password: Option<&str>,
    position: Option<&BinlogPosition>,
) -> [String; 2] {
    let databases: Vec<String> = settings.databases.iter().map(|name| quoted(name)).collect();
    let mut filter = format!("CHANGE REPLICATION FILTER REPLICATE_DO_DB = ({})", databases.join(", "));
    // What release 0.5 lacks is sent only if it is used.
    if !settings.tables.is_empty() {
        let included = table_list(&settings.tables.included);
        let excluded = table_list(&settings.tables.excluded);
        filter += &format!(", REPLICATE_DO_TABLE = ({included}), REPLICATE_IGNORE_TABLE = ({excluded})");
    }
    let mut options = vec![
        format!("SOURCE_HOST = {}", literal(&settings.hosts)),
        format!("SOURCE_PORT = {}", settings.port),
        format!("SOURCE_USER = {}", literal(&settings.user)),
        format!("SOURCE_SSL = {}", u8::from(settings.uses_tls)),
        format!("SOURCE_SSL_CA = {}", literal(&settings.tls_ca)),
        format!("SOURCE_SSL_VERIFY_SERVER_CERT = {}", u8::from(settings.verifies_host)),
        format!("COPY_THREADS = {}", settings.copy_threads),
        format!("COPY_RANGE_ROWS = {}", settings.copy_range_rows),
        format!("COPY_ACCOUNTS = {}", u8::from(settings.copies_accounts)),
        format!("IGNORE_LOWER_CASE_TABLE_NAMES = {}", u8::from(settings.ignores_name_case)),
    ];
    options.extend(settings.copy_rows_per_s.map(|rows| format!("COPY_ROWS_PER_SECOND = {rows}")));
    options.extend(settings.accept_changed_text.then(|| "ACCEPT_CHANGED_TEXT = 1".to_owned()));
    options.extend(position.map(|position| format!("SOURCE_GTID_SET = {}", literal(&position.to_string()))));
    options.extend(password.map(|password| format!("SOURCE_PASSWORD = {}", literal(password))));
    [filter, format!("CHANGE REPLICATION SOURCE TO {}", options.join(", "))]
}

/// Returns the quoted names of tables, with commas.
fn table_list(tables: &[SourceTable]) -> String {
    let names = tables.iter().map(|name| format!("{}.{}", quoted(&name.database), quoted(&name.table)));
    names.collect::<Vec<_>>().join(", ")
}

/// Reads the status of the job, if there is one. Inside a transaction, its position is that of the snapshot.
pub async fn read_status(conn: &mut Conn) -> Result<Option<ReplicaStatus>> {
    let json: Option<String> = conn.query_first("ADMIN SHOW REPLICA").await?;
    let status = json.map(|json| serde_json::from_str::<ReplicaStatus>(&json)).transpose();
    status.map_err(|error| Error::Import(format!("the job's status cannot be read: {error}")))
}

/// Returns whether the copy is complete and contains `position`. Fails if it never will, because the job is
/// not running.
pub fn has_reached(status: &ReplicaStatus, position: &BinlogPosition) -> Result<bool> {
    let is_reached =
        status.is_copied && status.position.as_ref().is_some_and(|applied| applied.contains(position));
    if is_reached || status.is_running() { Ok(is_reached) } else { Err(not_running(status)) }
}

pub fn no_job() -> Error {
    Error::Import("the cluster has no replication job".to_owned())
}

/// Returns the reason why a job is not running.
pub fn not_running(status: &ReplicaStatus) -> Error {
    Error::Import(
        status
            .error()
            .map_or_else(|| "the job is stopped".to_owned(), |error| format!("the job has failed: {error}")),
    )
}

/// The next value of a table's AUTO_INCREMENT column.
#[derive(Debug, Clone)]
pub struct Counter {
    pub table: TableName,
    pub column: String,
    /// The `DATA_TYPE` of the column.
    pub data_type: String,
    pub next: u64,
}

impl Counter {
    /// Reads the counters of `databases`, on either side.
    pub async fn read_all(conn: &mut Conn, databases: &[String]) -> Result<Vec<Counter>> {
        let query = format!(
            "SELECT table_schema, table_name, c.column_name, c.data_type, t.auto_increment \
             FROM information_schema.tables t JOIN information_schema.columns c USING (table_schema, table_name) \
             WHERE {} AND c.extra LIKE '%auto_increment%' AND t.auto_increment IS NOT NULL",
            is_one_of("table_schema", databases)
        );
        let rows: Vec<(String, String, String, String, u64)> = conn.query(query).await?;
        let mut counters = Vec::new();
        for (database, table, column, data_type, next) in
            rows.into_iter().filter(|row| databases.contains(&row.0))
        {
            counters.push(Counter { table: TableName { database, table }, column, data_type, next });
        }
        Ok(counters)
    }

    /// Tries to raise the counter of a Rutile cluster with an insert that is rolled back. Unlike ALTER TABLE,
    /// that does not wait for readers. The table may reject the row, and the counter is then possibly
    /// unchanged.
    pub async fn try_raise(&self, conn: &mut Conn) -> Result<()> {
        let table = self.table.quoted();
        let column = quoted(&self.column);
        let last = self.next.saturating_sub(1);
        conn.query_drop(TRIGGERS_OFF).await?;
        conn.query_drop("BEGIN").await?;
        let _ = conn.query_drop(format!("INSERT IGNORE INTO {table} ({column}) VALUES ({last})")).await;
        Ok(conn.query_drop("ROLLBACK").await?)
    }

    /// Sets the counter. On the copy, that needs [`JobControl::connect_writer`].
    pub async fn write(&self, conn: &mut Conn) -> Result<()> {
        Ok(conn
            .query_drop(format!("ALTER TABLE {} AUTO_INCREMENT = {}", self.table.quoted(), self.next))
            .await?)
    }
}
