//! Statements on the binary log: SHOW, PURGE and RESET.

use std::time::Duration;

use rutile_binlog::Event;
use rutile_binlog::service::{FIRST_OFFSET, Purge};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{cluster, string, uint};
use rutile_parser::ast::{BinlogStatement, Show, ShowTarget};
use rutile_proto::clock::UnclearTime;
use rutile_proto::ids::Timestamp;
use rutile_types::Datum;

use super::{Caller, history};
use crate::instance::replicas::{ListReplicas, ReplicaRegistration};
use crate::runner::binlog::GTID_EXECUTED;
use crate::transaction::OpenTransaction;

type Row = Vec<Datum>;

/// The approximate memory that a row of SHOW BINLOG EVENTS needs apart from its `Info`.
const EVENT_ROW_BYTES: usize = 400;
/// Maximum time for which SHOW BINARY LOGS waits until the log has all earlier commits.
const LIST_WAIT_MAX: Duration = Duration::from_secs(2);

/// Runs PURGE BINARY LOGS or RESET BINARY LOGS AND GTIDS.
pub(crate) async fn delete_binlogs(
    caller: &mut Caller<'_>,
    statement: &BinlogStatement,
    ctx: &StatementContext,
) -> Result<()> {
    let purge = match statement {
        BinlogStatement::PurgeTo(file) => Purge::To(file),
        BinlogStatement::PurgeBefore(time) => match history::wall_ms_of(caller, time, ctx).await {
            Err(Error::InvalidAsOfTimestamp { .. }) => return Ok(()),
            wall_ms => {
                let wall_ms = wall_ms?;
                let history = ctx.client.clock_history().await?;
                // Nothing was written at a time that the cluster skipped, for example while it was off.
                let ts = match history.timestamp_at(wall_ms) {
                    Err(UnclearTime::Skipped { last_ms }) => {
                        history.timestamp_at(last_ms).unwrap_or(Timestamp::ZERO)
                    }
                    _ => history::timestamp_at(&ctx.client, wall_ms).await?,
                };
                Purge::Before(ts.physical_ms())
            }
        },
        BinlogStatement::Reset { first_number } => {
            let catalog = &caller.frame.instance().catalog;
            if catalog.snapshot().variables().persisted().any(|stored| stored.name == "gtid_purged") {
                let removed = catalog.change_variables(|stored| {
                    stored.remove("gtid_purged");
                    Ok(())
                });
                removed.await?;
            }
            return caller.frame.instance().binlog.reset(*first_number).await;
        }
    };
    caller.frame.instance().binlog.purge(purge).await
}

/// Completes the filtered rows of SHOW VARIABLES with the statement's value of `gtid_executed`. A list of all
/// variables does not wait for the log unless the transaction has a snapshot.
pub(crate) async fn set_gtid_executed(caller: &mut Caller<'_>, show: &Show, rows: &mut [Row]) -> Result<()> {
    let Some(row) = rows.iter_mut().find(|row| row[0].as_str() == Some(GTID_EXECUTED)) else {
        return Ok(());
    };
    if show.filter.is_none() && caller.txn.open.as_ref().and_then(OpenTransaction::snapshot_ts).is_none() {
        return Ok(());
    }
    row[1] = match caller.runner().binlog_position().await {
        // A snapshot that is older than the log has no position. The other variables are still of use.
        Err(Error::BinlogRead { .. }) if show.filter.is_none() => string(""),
        position => string(position?.map(|position| position.gtid_executed).unwrap_or_default()),
    };
    Ok(())
}

/// Returns the rows of a SHOW statement on the binary log or its replicas, or `None` for other statements.
pub(crate) async fn binlog_rows(
    caller: &mut Caller<'_>,
    target: &ShowTarget,
    ctx: &StatementContext,
) -> Result<Option<Vec<Row>>> {
    let is_enabled = caller.frame.instance().binlog.is_enabled();
    Ok(Some(match target {
        ShowTarget::BinaryLogStatus => {
            let Some(at) = caller.runner().binlog_position().await? else { return Ok(None) };
            vec![vec![string(at.file), uint(at.offset), string(""), string(""), string(at.gtid_executed)]]
        }
        ShowTarget::BinaryLogs if !is_enabled => return Err(Error::NoBinaryLogging),
        ShowTarget::BinaryLogs => {
            let binlog = &caller.frame.instance().binlog;
            let list = async {
                // The log may be far behind or stopped, or lack the space that the list helps to free.
                drop(tokio::time::timeout(LIST_WAIT_MAX, binlog.sync()).await);
                binlog.files().await
            };
            let files = ctx.cancel.run_until_cancelled(list).await;
            let files = files.ok_or(Error::QueryInterrupted)??.into_iter();
            files.map(|file| vec![string(file.name), uint(file.size_bytes), string("No")]).collect()
        }
        ShowTarget::BinlogEvents { file, position, limit } if is_enabled => {
            let events = binlog_events(caller, file.as_deref(), position.unwrap_or(0), *limit, ctx);
            ctx.cancel.run_until_cancelled(events).await.ok_or(Error::QueryInterrupted)??
        }
        ShowTarget::Replicas => {
            let source_id = caller.frame.state.value(None, "server_id")?.as_u64();
            let row = |(replica, uuid): (ReplicaRegistration, String)| {
                let ReplicaRegistration { server_id, host, port } = replica;
                vec![uint(server_id.into()), string(host), uint(port.into()), uint(source_id), string(uuid)]
            };
            let mut replicas = cluster::list_all(ListReplicas, ctx).await;
            replicas.sort_by_key(|(replica, _)| replica.server_id);
            replicas.into_iter().map(row).collect()
        }
        _ => return Ok(None),
    }))
}

/// Returns the rows of SHOW BINLOG EVENTS, which lists one file.
async fn binlog_events(
    caller: &Caller<'_>,
    file: Option<&str>,
    position: u64,
    limit: Option<(u64, u64)>,
    ctx: &StatementContext,
) -> Result<Vec<Row>> {
    let failure = |reason| Error::ErrorWhenExecutingCommand { command: "SHOW BINLOG EVENTS", reason };
    let binlog = &caller.frame.instance().binlog;
    binlog.sync().await?;
    let name = file.and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let file = binlog.files().await?.into_iter().find(|file| name.is_empty() || file.name == name);
    let file = file.ok_or_else(|| failure("Could not find target log"))?;
    let mut position = position.max(FIRST_OFFSET);
    let (mut skipped, count) = limit.unwrap_or((0, u64::MAX));
    let mut rows = Vec::new();
    let mut reservation = ctx.memory.reserve();
    if position >= file.size_bytes {
        return Ok(rows);
    }
    let mut reader = binlog.read_from(&file.name, position).await.map_err(|error| match error {
        Error::BinlogRead { .. } => failure("Wrong offset or I/O error"),
        other => other,
    })?;
    while let Some(batch) = reader.try_next().await? {
        for event in batch.events.iter().filter_map(|bytes| Event::parse(bytes)) {
            if position >= file.size_bytes || rows.len() as u64 >= count {
                return Ok(rows);
            }
            let start = position;
            position += event.bytes().len() as u64;
            if skipped > 0 {
                skipped -= 1;
                continue;
            }
            let info = event.info();
            reservation.grow(EVENT_ROW_BYTES + info.len())?;
            rows.push(vec![
                string(file.name.as_str()),
                uint(start),
                string(event.type_name()),
                uint(event.server_id().into()),
                uint(position),
                string(info),
            ]);
        }
    }
    Ok(rows)
}
