//! Snapshots of the source at a known position, without the global read lock.
//!
//! | Source | Method |
//! |---|---|
//! | Rutile | All transactions read as of the same time, and report their position |
//! | MariaDB | Each transaction reports its position. They are begun again until all agree |
//! | MySQL with GTIDs | No transaction was being committed while they were begun |
//! | Otherwise, or if that keeps failing | The followed tables are locked while they are begun |
//!
//! The snapshots do not cover definitions, nor tables without transactions.

use std::time::Duration;

use futures::future::try_join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::{error_code, literal};

use super::scope::{Scope, is_one_of};
use super::source::{Flavor, Source, needs, text};

/// Begins a transaction, and takes its snapshot at once.
pub const BEGIN_SNAPSHOT: &str = "START TRANSACTION WITH CONSISTENT SNAPSHOT";
pub const REPEATABLE_READ: &str = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ";
const UNLOCKED_TRIES_MAX: usize = 20;
const UNLOCKED_INTERVAL: Duration = Duration::from_millis(5);
const LOCKED_TRIES_MAX: u32 = 6;
/// The number of tries that block only writers. Overlapping writers can starve a READ lock, but not a WRITE
/// lock.
const READ_LOCK_TRIES: u32 = 2;
/// A try blocks others for about a second. If this process stalls, the server ends its connection, and with
/// it the lock.
const LOCK_SETUP: &str = "SET lock_wait_timeout = 1, wait_timeout = 10";
/// A lock wait timeout, a deadlock, and a table that has just been dropped.
const LOCK_ERRORS: [u16; 3] = [1205, 1213, 1146];
/// Time that lets the timestamps of all SQL servers pass a given one.
const CLOCK_MARGIN: Duration = Duration::from_millis(20);

/// Connections whose transactions all see the followed tables at `position`.
pub struct Snapshot {
    pub conns: Vec<Conn>,
    pub position: BinlogPosition,
}

impl Snapshot {
    /// Takes a snapshot on up to `count` connections, and at least one.
    pub async fn take(source: &Source, scope: &Scope, count: usize) -> Result<Snapshot> {
        let mut snapshot = Snapshot::open(source, scope, count).await?;
        if let BinlogPosition::File(file, offset) = snapshot.position.clone()
            && source.uses_gtids
        {
            // MariaDB reads the file for this, so it is not done under the lock.
            let query = format!("SELECT BINLOG_GTID_POS({}, {offset})", literal(&file));
            let list: Option<Option<String>> = snapshot.conns[0].query_first(query).await?;
            let position = list.flatten().as_deref().and_then(BinlogPosition::parse_mariadb);
            snapshot.position = position
                .ok_or_else(|| Error::Connection(format!("the source has no GTIDs for {file}:{offset}")))?;
        }
        Ok(snapshot)
    }

    async fn open(source: &Source, scope: &Scope, count: usize) -> Result<Snapshot> {
        let mut control = source.connect().await?;
        let mut conns = Vec::new();
        for _ in 0..count.max(1) {
            let mut conn = source.connect().await?;
            conn.query_drop(REPEATABLE_READ).await?;
            conns.push(conn);
        }
        let needs_lock = source.flavor == Flavor::Mysql && source.variable("gtid_mode") != "ON";
        let tries = if needs_lock { 0 } else { UNLOCKED_TRIES_MAX };
        for _ in 0..tries {
            if let Some(position) = begin(source, &mut control, &mut conns).await? {
                return Ok(Snapshot { conns, position });
            }
            tokio::time::sleep(UNLOCKED_INTERVAL).await;
        }
        let mut position = match source.flavor {
            Flavor::Mysql => begin_locked(source, scope, &mut conns, LOCKED_TRIES_MAX).await?,
            Flavor::Mariadb => {
                begin_locked(source, scope, &mut conns, READ_LOCK_TRIES).await.unwrap_or_default()
            }
            Flavor::Rutile => None,
        };
        if position.is_none() && source.flavor != Flavor::Mysql {
            conns.truncate(1);
            position = begin(source, &mut control, &mut conns).await?;
        }
        let reason = "cannot take a snapshot: long transactions keep the source's tables from being locked";
        Ok(Snapshot { conns, position: position.ok_or_else(|| Error::Connection(reason.to_owned()))? })
    }
}

async fn run_on_all(conns: &mut [Conn], statement: &str) -> mysql_async::Result<()> {
    let mut running = Vec::new();
    for conn in conns {
        running.push(conn.query_drop(statement.to_owned()));
    }
    try_join_all(running).await.map(drop)
}

/// Begins the transactions. Returns their position, if it is known and the same for all.
async fn begin(source: &Source, control: &mut Conn, conns: &mut [Conn]) -> Result<Option<BinlogPosition>> {
    let mut positions = Vec::new();
    match source.flavor {
        Flavor::Mysql => {
            positions.push(source.position(control).await?);
            run_on_all(conns, BEGIN_SNAPSHOT).await?;
            // A transaction owns its GTID from before it is logged until after it has become visible.
            let owned: Option<String> = control.query_first("SELECT @@global.gtid_owned").await?;
            if owned.as_deref() != Some("") {
                return Ok(None);
            }
            positions.push(source.position(control).await?);
        }
        Flavor::Mariadb => {
            run_on_all(conns, BEGIN_SNAPSHOT).await?;
            for conn in conns {
                let status: Vec<Row> = conn.query("SHOW STATUS LIKE 'binlog\\_snapshot\\_%'").await?;
                let value = |name: &str| {
                    let row = status.iter().find(|row| text(row, 0).to_ascii_lowercase().ends_with(name));
                    row.map(|row| text(row, 1)).unwrap_or_default()
                };
                positions
                    .push(BinlogPosition::File(value("file"), value("position").parse().unwrap_or_default()));
            }
        }
        Flavor::Rutile => {
            let mut statement = BEGIN_SNAPSHOT.to_owned();
            if conns.len() > 1 {
                let now: Option<String> = control.query_first("SELECT NOW(3)").await?;
                statement =
                    format!("START TRANSACTION READ ONLY AS OF TIMESTAMP '{}'", now.unwrap_or_default());
                tokio::time::sleep(CLOCK_MARGIN).await;
            }
            let mut are_begun = true;
            for conn in conns {
                // The time may still be in the cluster's future.
                are_begun &= conn.query_drop(statement.as_str()).await.is_ok();
                positions.push(source.position(conn).await?);
            }
            if !are_begun {
                return Ok(None);
            }
        }
    }
    positions.dedup();
    Ok(positions.pop().filter(|_| positions.is_empty()))
}

/// Like [`begin`], but while the followed tables are locked.
async fn begin_locked(
    source: &Source,
    scope: &Scope,
    conns: &mut [Conn],
    tries: u32,
) -> Result<Option<BinlogPosition>> {
    for attempt in 0..tries {
        if attempt > 0 {
            tokio::time::sleep(Duration::from_millis(250 << attempt)).await;
        }
        let mut lock = source.connect().await?;
        let tables = list_tables(scope, &mut lock).await?;
        let mode = if attempt < READ_LOCK_TRIES { "READ" } else { "WRITE" };
        let list: Vec<String> = tables.iter().map(|name| format!("{} {mode}", name.quoted())).collect();
        lock.query_drop(LOCK_SETUP).await?;
        if !list.is_empty() {
            match lock.query_drop(format!("LOCK TABLES {}", list.join(", "))).await {
                Ok(()) => {}
                Err(error) if LOCK_ERRORS.contains(&error_code(&error)) => continue,
                Err(error) => return Err(needs("LOCK TABLES", &error)),
            }
        }
        let position = if source.flavor == Flavor::Mysql {
            run_on_all(conns, BEGIN_SNAPSHOT).await?;
            Some(source.position(&mut lock).await?)
        } else {
            begin(source, &mut lock, conns).await?
        };
        // A new table would not have been locked.
        let is_complete = list_tables(scope, &mut lock).await? == tables;
        lock.query_drop("UNLOCK TABLES").await?;
        if is_complete && position.is_some() {
            return Ok(position);
        }
    }
    Ok(None)
}

async fn list_tables(scope: &Scope, conn: &mut Conn) -> Result<Vec<TableName>> {
    let databases = scope.source_databases(conn).await?;
    let query = format!(
        "SELECT table_schema, table_name FROM information_schema.tables WHERE {} AND table_type <> 'VIEW'",
        is_one_of("table_schema", &databases)
    );
    let rows: Vec<(String, String)> = conn.query(query).await?;
    let mut names: Vec<TableName> =
        rows.into_iter().map(|(database, table)| TableName { database, table }).collect();
    names.retain(|name| scope.follows_table(name));
    names.sort_unstable();
    Ok(names)
}
