//! The MySQL or MariaDB server that is being migrated from.

use std::collections::HashMap;

use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, BinlogStreamRequest, Conn, Opts, OptsBuilder, Row, Sid};

use super::position::BinlogPosition;
use super::table::SESSION_SETUP;
use crate::error::{Error, Result};
use crate::load::TableName;
use crate::remote::RemoteServer;

const SYSTEM_DATABASES: [&str; 5] =
    ["information_schema", "mysql", "performance_schema", "sys", super::state::DATABASE];
/// Required values of the source's variables, where the server has them.
const REQUIRED_VARIABLES: [(&str, &str); 5] = [
    ("log_bin", "ON"),
    ("binlog_format", "ROW"),
    ("binlog_row_image", "FULL"),
    ("binlog_row_value_options", ""),
    ("log_bin_compress", "OFF"),
];

/// The source server and the databases to replicate from it.
pub struct SourceServer {
    pub server: RemoteServer,
    /// Databases to replicate. Empty means all.
    databases: Vec<String>,
    pub is_mariadb: bool,
    has_gtids: bool,
    /// The binlog contains the effects of foreign key actions. With InnoDB's native foreign keys, the replica
    /// must apply them itself.
    pub logs_cascades: bool,
}

/// Connections whose transactions all see the source at the same position.
pub struct SourceSnapshot {
    pub conns: Vec<Conn>,
    pub position: BinlogPosition,
}

impl SourceServer {
    /// Connects to the source and checks its binlog settings.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, the server is unreachable or its binlog settings are unsuitable.
    pub async fn open(url: &str) -> Result<SourceServer> {
        // Do not include the parser's message, which may quote the password.
        let options = Opts::from_url(url)
            .map_err(|_| Error::Config("--follow expects mysql://user@host:port/[database,…]".to_owned()))?;
        let databases =
            options.db_name().into_iter().flat_map(|names| names.split(',')).map(str::to_owned).collect();
        let password =
            options.pass().map(str::to_owned).or_else(|| std::env::var("RUTILE_SOURCE_PASSWORD").ok());
        let server = RemoteServer(
            OptsBuilder::from_opts(options).pass(password).max_allowed_packet(Some(1 << 30)).into(),
        );
        let variables: HashMap<String, Option<String>> =
            server.connect("").await?.query("SHOW GLOBAL VARIABLES").await?.into_iter().collect();
        let value = |name: &str| variables.get(name).and_then(Option::as_deref);
        if let Some((name, required)) = REQUIRED_VARIABLES
            .iter()
            .find(|(name, expected)| value(name).is_some_and(|actual| actual != *expected))
        {
            return Err(Error::Import(format!(
                "{} cannot be followed: set {name} = '{required}' on it",
                server.address()
            )));
        }
        Ok(SourceServer {
            server,
            databases,
            is_mariadb: value("gtid_binlog_pos").is_some(),
            has_gtids: value("gtid_mode") == Some("ON"),
            logs_cascades: value("innodb_native_foreign_keys") == Some("OFF"),
        })
    }

    /// Returns the source's URL without credentials.
    pub fn name(&self) -> String {
        format!("mysql://{}/{}", self.server.address(), self.databases.join(","))
    }

    /// Returns whether the database is replicated.
    pub fn follows(&self, database: &str) -> bool {
        if self.databases.is_empty() {
            !SYSTEM_DATABASES.contains(&database)
        } else {
            self.databases.iter().any(|name| name == database)
        }
    }

    /// Lists the replicated databases.
    ///
    /// # Errors
    ///
    /// Fails if a requested database does not exist or the query fails.
    pub async fn databases(&self, conn: &mut Conn) -> Result<Vec<String>> {
        let existing: Vec<String> = conn.query("SHOW DATABASES").await?;
        match self.databases.iter().find(|name| !existing.contains(name)) {
            Some(name) => Err(Error::Import(format!("{} has no database {name}", self.server.address()))),
            None => Ok(existing.into_iter().filter(|name| self.follows(name)).collect()),
        }
    }

    /// Lists the views, or the tables with their approximate size in bytes, largest first.
    ///
    /// # Errors
    ///
    /// Fails if the query fails.
    pub async fn tables(&self, conn: &mut Conn, views: bool) -> Result<Vec<(TableName, u64)>> {
        let query = "SELECT table_schema, table_name, CAST(IFNULL(data_length, 0) AS UNSIGNED) FROM information_schema.tables \
                     WHERE (table_type = 'VIEW') = ? ORDER BY 3 DESC";
        let tables = conn
            .exec_map(query, (views,), |(database, table, bytes)| (TableName { database, table }, bytes))
            .await?;
        Ok(tables.into_iter().filter(|(name, _)| self.follows(&name.database)).collect())
    }

    /// Returns the current end of the binlog.
    ///
    /// # Errors
    ///
    /// Fails if the query fails or the source reports no position.
    pub async fn current_position(&self, conn: &mut Conn) -> Result<BinlogPosition> {
        let position = if self.is_mariadb {
            conn.query_first("SELECT @@gtid_binlog_pos")
                .await?
                .and_then(|set: String| BinlogPosition::parse_mariadb(&set))
        } else {
            let query = if conn.server_version() < (8, 2, 0) {
                "SHOW MASTER STATUS"
            } else {
                "SHOW BINARY LOG STATUS"
            };
            conn.query_first(query).await?.and_then(|row: Row| {
                let gtids = row
                    .get(4)
                    .filter(|_| self.has_gtids)
                    .and_then(|set: String| BinlogPosition::parse_mysql(&set));
                gtids.or_else(|| Some(BinlogPosition::File(row.get(0)?, row.get(1)?)))
            })
        };
        position.ok_or_else(|| Error::Import("the source did not report its binlog position".to_owned()))
    }

    /// Opens `count` connections with snapshots at the same position. Writers are briefly blocked, for at
    /// most five seconds.
    ///
    /// # Errors
    ///
    /// Fails if the global read lock cannot be taken or a connection fails.
    pub async fn snapshot(&self, count: usize) -> Result<SourceSnapshot> {
        let (mut lock, mut conns) = (self.server.connect("").await?, Vec::new());
        for _ in 0..count {
            let mut conn = self.server.connect("").await?;
            conn.query_drop(format!("{SESSION_SETUP}, net_write_timeout = 3600")).await?;
            conns.push(conn);
        }
        let locked = lock.query_drop("SET lock_wait_timeout = 5; FLUSH TABLES WITH READ LOCK").await;
        locked.map_err(|error| {
            Error::Import(format!(
                "cannot lock the source; this requires RELOAD and no long-running statements: {error}"
            ))
        })?;
        for conn in &mut conns {
            begin_snapshot(conn).await?;
        }
        // A Rutile source reports the exact position of the connection's snapshot.
        let position = self.current_position(conns.first_mut().unwrap_or(&mut lock)).await?;
        lock.query_drop("UNLOCK TABLES").await?;
        Ok(SourceSnapshot { conns, position })
    }

    /// Opens the binlog stream after `from`, with a heartbeat every second.
    ///
    /// # Errors
    ///
    /// Fails if the source is unreachable or rejects the request.
    pub async fn binlog(&self, from: &BinlogPosition) -> Result<BinlogStream> {
        let mut conn = self.server.connect("").await?;
        conn.query_drop("SET @master_heartbeat_period = 1000000000, @source_heartbeat_period = 1000000000, net_write_timeout = 3600").await?;
        let request = BinlogStreamRequest::new(uuid::Uuid::new_v4().as_fields().0 | 1 << 30).with_pos(4);
        let request = match from {
            BinlogPosition::File(file, offset) => request.with_filename(file.as_bytes()).with_pos(*offset),
            BinlogPosition::Mysql(_) => request.with_gtid().with_gtid_set(
                from.to_string()
                    .split(',')
                    .filter_map(|server| server.parse::<Sid>().ok())
                    .collect::<Vec<_>>(),
            ),
            BinlogPosition::Mariadb(_) => {
                conn.query_drop(format!(
                    "SET @mariadb_slave_capability = 4, @slave_connect_state = '{from}'"
                ))
                .await?;
                request
            }
        };
        Ok(conn.get_binlog_stream(request).await?)
    }
}

/// Starts a transaction with a consistent snapshot on the connection.
///
/// # Errors
///
/// Fails if the transaction cannot be started.
pub async fn begin_snapshot(conn: &mut Conn) -> Result<()> {
    Ok(conn.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT").await?)
}
