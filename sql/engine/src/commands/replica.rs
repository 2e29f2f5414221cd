//! Statements on the replication job: CHANGE REPLICATION, START, STOP and RESET REPLICA, and its status.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_catalog::Catalog;
use rutile_catalog::meta::replica::{self as records, ReplicaAccess};
use rutile_error::{Error, Result};
use rutile_executor::bulk::ranges;
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{string, uint};
use rutile_parser::ast::{ObjectName, ReplicaStatement, ReplicationFilter, ShowTarget, SourceOption};
use rutile_schema::model::replica::{
    BinlogPosition, Hold, Password, ReplicaJob, ReplicaState, ReplicaStatus, SourceTable, is_system_database,
};
use rutile_schema::model::{InfoSchema, TableInfo, TableKey};
use rutile_types::{Datum, FieldType};

use super::Caller;
use crate::replica::{self, change_job};
use crate::show::ShowResult;
use crate::transaction::OpenTransaction;

/// The offset of the first event of a binary log file.
const FIRST_OFFSET: u64 = 4;
const COPY_THREADS_MAX: u64 = 64;
/// MySQL's numbers for the errors in SHOW REPLICA STATUS: a lost connection, and a fatal error.
const CONNECTION_ERROR: u64 = 2013;
const FATAL_ERROR: u64 = 1593;

/// Runs a statement that controls the job.
pub(super) async fn execute(
    caller: &Caller<'_>,
    statement: &ReplicaStatement,
    ctx: &StatementContext,
) -> Result<()> {
    let instance = caller.frame.instance();
    let catalog = &instance.catalog;
    match statement {
        ReplicaStatement::ChangeSource(options) => {
            change_job(catalog, |job, schema, revision| {
                change_source(stopped_job(job, revision)?, options, schema, revision)
            })
            .await
        }
        ReplicaStatement::ChangeFilter(filters) => {
            change_job(catalog, |job, _, revision| change_filter(stopped_job(job, revision)?, filters)).await
        }
        ReplicaStatement::Start => {
            let mut was_running = false;
            change_job(catalog, |job, schema, revision| {
                let job = job
                    .as_mut()
                    .filter(|job| !job.settings.addresses().is_empty())
                    .ok_or(Error::NotAReplica)?;
                was_running = job.run().is_some();
                if was_running { Ok(()) } else { start(job, schema, revision) }
            })
            .await?;
            if was_running {
                ctx.eval.note(&Error::ReplicaWasRunning);
            }
            Ok(())
        }
        ReplicaStatement::Stop => {
            let mut exists = false;
            let mut was_running = false;
            change_job(catalog, |job, _, _| {
                exists = job.is_some();
                was_running = false;
                if let Some(job) = job.as_mut().filter(|job| job.run().is_some()) {
                    job.state = ReplicaState::Stopped;
                    was_running = true;
                }
                Ok(())
            })
            .await?;
            if !was_running {
                ctx.eval.note(&Error::ReplicaNotRunning);
            }
            // Also if it was stopped, because the statement that did so may have failed here.
            if exists { depose(catalog, ctx).await } else { Ok(()) }
        }
        ReplicaStatement::Reset => {
            let is_running = catalog.snapshot().replica_job().map(|job| job.run().is_some());
            if is_running == Some(false) {
                depose(catalog, ctx).await?;
            }
            change_job(catalog, |job, _, _| match job.take().and_then(|job| job.run()) {
                Some(_) => Err(Error::ReplicaMustStop),
                None => Ok(()),
            })
            .await
        }
        ReplicaStatement::Recopy(tables) => {
            change_job(catalog, |job, schema, revision| {
                let job =
                    job.as_mut().filter(|job| job.state != ReplicaState::New).ok_or(Error::NotAReplica)?;
                replica::request_recopy(job, source_tables(tables), schema, revision)
            })
            .await
        }
        ReplicaStatement::Unpublish(name) => {
            let table = table_of_job(caller, name)?;
            let _fence = caller.frame.state.connection.leased_locks.fence_outermost(catalog);
            let is_unpublished = ranges::unpublish(&table, &caller.frame.locks, ctx, catalog).await?;
            ctx.effects.add_affected(is_unpublished.into());
            Ok(())
        }
        ReplicaStatement::Publish(name) => ranges::publish(&*table_of_job(caller, name)?, ctx, catalog).await,
        ReplicaStatement::Hold { until } => {
            let until = until.as_deref().map(parse_position).transpose()?;
            replica::set_hold(instance, Some(Hold { until })).await
        }
        ReplicaStatement::Release => replica::set_hold(instance, None).await,
        ReplicaStatement::CheckSource { identity } => {
            crate::instance::cutover::check_source(instance, identity).await
        }
        ReplicaStatement::AllowWrites => {
            if catalog.snapshot().replica_job().is_some_and(|job| job.run().is_some()) {
                return Err(Error::ReplicaMustStop);
            }
            caller.frame.state.connection.leased_locks.set_replica_access(ReplicaAccess::WriteWhileStopped);
            Ok(())
        }
    }
}

/// Returns the table of a statement that only the job itself may run.
fn table_of_job(caller: &Caller<'_>, name: &ObjectName) -> Result<Arc<TableInfo>> {
    if !caller.frame.state.connection.is_applier() {
        return Err(refusal("only the replication job itself can run this statement"));
    }
    let db = name.schema.clone().unwrap_or_default();
    let table = caller.frame.instance().catalog.snapshot().permanent(&db, &name.name).cloned();
    table.ok_or_else(|| Error::NoSuchTable { db, table: name.name.clone() })
}

/// Waits until no attempt of the stopped job can change anything.
async fn depose(catalog: &Catalog, ctx: &StatementContext) -> Result<()> {
    ctx.cancel.run_until_cancelled(records::depose(catalog.client())).await.ok_or(Error::QueryInterrupted)?
}

fn refusal(reason: impl Into<String>) -> Error {
    Error::ReplicaRefused { reason: reason.into() }
}

fn parse_position(text: &str) -> Result<BinlogPosition> {
    BinlogPosition::try_from(text.to_owned()).map_err(refusal)
}

/// Returns the job in order to change it, and creates it if there is none.
fn stopped_job(job: &mut Option<ReplicaJob>, revision: u64) -> Result<&mut ReplicaJob> {
    let job =
        job.get_or_insert_with(|| ReplicaJob { id: revision, origin: revision, ..ReplicaJob::default() });
    if job.run().is_some() { Err(Error::ReplicaMustStop) } else { Ok(job) }
}

fn change_source(
    job: &mut ReplicaJob,
    options: &[SourceOption],
    schema: &InfoSchema,
    revision: u64,
) -> Result<()> {
    let mut file = None;
    let mut offset = None;
    let mut start = None;
    let mut is_auto = false;
    let settings = &mut job.settings;
    for option in options.iter().cloned() {
        match option {
            SourceOption::Host(hosts) => settings.hosts = hosts,
            SourceOption::Port(port) => {
                settings.port = u16::try_from(port).map_err(|_| refusal(format!("{port} is not a port")))?;
            }
            SourceOption::User(user) => settings.user = user,
            SourceOption::Password(password) => job.password = Password(password),
            SourceOption::Ssl(is_on) => settings.uses_tls = is_on,
            SourceOption::SslCa(authority) => settings.tls_ca = authority,
            SourceOption::SslVerifyServerCert(is_on) => settings.verifies_host = is_on,
            // The key is always requested if it is needed.
            SourceOption::GetPublicKey => {}
            SourceOption::LogFile(name) => file = Some(name),
            SourceOption::LogPos(number) => offset = Some(number),
            SourceOption::AutoPosition(is_on) => is_auto = is_on,
            SourceOption::GtidSet(text) => start = Some(parse_position(&text)?),
            SourceOption::CopyThreads(count) => settings.copy_threads = count.clamp(1, COPY_THREADS_MAX),
            SourceOption::CopyRangeRows(rows) => settings.copy_range_rows = rows,
            SourceOption::CopyRowsPerSecond(rows) => settings.copy_rows_per_s = Some(rows),
            SourceOption::AcceptChangedText(is_on) => settings.accept_changed_text = is_on,
            SourceOption::CopyAccounts(is_on) => settings.copies_accounts = is_on,
            SourceOption::IgnoreLowerCaseTableNames(is_on) => settings.ignores_name_case = is_on,
        }
    }
    match (file, offset) {
        (None, None) => {}
        (None, Some(_)) => return Err(refusal("SOURCE_LOG_POS needs SOURCE_LOG_FILE")),
        (Some(_), _) if is_auto || start.is_some() => {
            return Err(refusal("SOURCE_LOG_FILE excludes SOURCE_AUTO_POSITION and SOURCE_GTID_SET"));
        }
        (Some(file), offset) => start = Some(BinlogPosition::File(file, offset.unwrap_or(FIRST_OFFSET))),
    }
    // As in MySQL, a dump has left its position in this variable.
    if is_auto && start.is_none() && settings.start.is_none() && job.state == ReplicaState::New {
        let stored = schema.variables().persisted().find(|stored| stored.name == "gtid_purged");
        let purged = stored.and_then(|stored| stored.value.as_deref()).map(|set| set.trim_start_matches('+'));
        start = purged.filter(|set| !set.is_empty()).map(parse_position).transpose()?;
    }
    if start.is_some() {
        settings.start = start;
        job.origin = revision;
    }
    Ok(())
}

/// Returns the tables that a statement names, in order and without repetitions.
fn source_tables(names: &[ObjectName]) -> Vec<SourceTable> {
    let table = |name: &ObjectName| SourceTable {
        database: name.schema.clone().unwrap_or_default(),
        table: name.name.clone(),
    };
    names.iter().map(table).collect::<BTreeSet<_>>().into_iter().collect()
}

fn change_filter(job: &mut ReplicaJob, filters: &[ReplicationFilter]) -> Result<()> {
    let mut settings = job.settings.clone();
    for filter in filters {
        match filter {
            ReplicationFilter::DoDatabases(databases) => {
                settings.databases.clone_from(databases);
                settings.databases.sort_unstable();
                settings.databases.dedup();
            }
            ReplicationFilter::DoTables(tables) => settings.tables.included = source_tables(tables),
            ReplicationFilter::IgnoreTables(tables) => settings.tables.excluded = source_tables(tables),
        }
    }
    if let Some(name) = settings.databases.iter().find(|name| is_system_database(name)) {
        return Err(refusal(format!("{name} is a system database")));
    }
    if job.state != ReplicaState::New && job.settings != settings {
        return Err(refusal("the job follows other databases or tables; discard it first"));
    }
    job.settings = settings;
    Ok(())
}

/// Starts the job. The same catalog change makes its databases read-only, so they stay empty for the copy.
fn start(job: &mut ReplicaJob, schema: &InfoSchema, revision: u64) -> Result<()> {
    if job.state == ReplicaState::New && job.settings.start.is_none() {
        for entry in schema.databases().filter(|entry| job.settings.follows(&entry.info.name, schema)) {
            if !entry.tables.is_empty() || schema.programs(entry.info.id).next().is_some() {
                return Err(refusal(format!(
                    "database {} is not empty; drop it, follow only other databases, or give the position of its contents",
                    entry.info.name
                )));
            }
        }
    }
    // A job with a position copies nothing, so it would never publish the table.
    if job.settings.start.is_some()
        && let Some((database, table)) = schema
            .tables_with(TableKey::Unpublished)
            .find(|(database, _)| job.settings.follows(&database.name, schema))
    {
        return Err(refusal(format!(
            "the copy of {}.{} is incomplete; discard the job, drop the followed databases, and start without a position",
            database.name, table.name
        )));
    }
    job.state = ReplicaState::Running { run: revision };
    Ok(())
}

/// Adds the row of SHOW REPLICA STATUS or ADMIN SHOW REPLICA to their result, if there is a job. The latter
/// describes the snapshot of the session's transaction, if it has one.
pub(super) async fn with_status(
    caller: &Caller<'_>,
    target: &ShowTarget,
    result: ShowResult,
) -> Result<ShowResult> {
    let ts = match target {
        ShowTarget::ReplicaStatus { .. } => None,
        ShowTarget::ReplicaJob => caller.txn.open.as_ref().and_then(OpenTransaction::snapshot_ts),
        _ => return Ok(result),
    };
    let status = replica::status(caller.frame.instance(), ts).await?;
    let mut rows = Vec::new();
    if let Some(status) = status {
        rows.push(match target {
            ShowTarget::ReplicaJob => {
                vec![string(
                    serde_json::to_string(&status).map_err(|error| Error::internal(error.to_string()))?,
                )]
            }
            _ => result.columns.iter().map(|(title, ty)| status_value(&status, title, ty)).collect(),
        });
    }
    let mut result = if rows.is_empty() { result } else { result.with_rows(rows) };
    if matches!(target, ShowTarget::ReplicaStatus { has_old_names: true }) {
        for (title, _) in &mut result.columns {
            *title = title
                .replace("Replica_", "Slave_")
                .replace("Get_Source", "Get_master")
                .replace("Source", "Master");
        }
    }
    Ok(result)
}

/// Returns the value of a column of SHOW REPLICA STATUS.
fn status_value(status: &ReplicaStatus, title: &str, ty: &FieldType) -> Datum {
    let settings = &status.settings;
    let report = &status.report;
    let source = report.source.clone().unwrap_or_default();
    let (host, port) = match &report.source {
        Some(source) => (source.host.clone(), source.port),
        None => settings.addresses().into_iter().next().unwrap_or_default(),
    };
    // An incomplete copy has no position that others could rely on.
    let (file, offset, gtids) = match status.position.as_ref().filter(|_| status.is_copied) {
        Some(BinlogPosition::File(file, offset)) => (file.clone(), *offset, None),
        position => (String::new(), 0, position.map(ToString::to_string)),
    };
    let fatal = status.error().filter(|_| !status.is_running());
    let yes_or_no = |is_yes: bool| string(if is_yes { "Yes" } else { "No" });
    let table_list =
        |tables: &[SourceTable]| string(tables.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
    match title {
        "Replica_IO_State" | "Replica_SQL_Running_State" if status.is_running() => string(status.summary()),
        "Source_Host" => string(host),
        "Source_User" => string(&settings.user),
        "Source_Port" => uint(port.into()),
        "Connect_Retry" | "Get_Source_public_key" => uint(1),
        "Source_Log_File" | "Relay_Source_Log_File" => string(file),
        "Read_Source_Log_Pos" | "Exec_Source_Log_Pos" => uint(offset),
        "Replica_IO_Running" if status.is_running() && report.source.is_none() => string("Connecting"),
        "Replica_IO_Running" | "Replica_SQL_Running" => yes_or_no(status.is_running()),
        "Replicate_Do_DB" => string(settings.databases.join(",")),
        "Replicate_Do_Table" => table_list(&settings.tables.included),
        "Replicate_Ignore_Table" => table_list(&settings.tables.excluded),
        "Last_Errno" | "Last_SQL_Errno" => uint(fatal.map_or(0, |_| FATAL_ERROR)),
        "Last_Error" | "Last_SQL_Error" => string(fatal.unwrap_or_default()),
        "Last_IO_Errno" => uint(report.error.as_ref().map_or(0, |_| CONNECTION_ERROR)),
        "Last_IO_Error" => string(report.error.clone().unwrap_or_default()),
        "Until_Condition" => string("None"),
        "Source_SSL_Allowed" => yes_or_no(settings.uses_tls),
        "Source_SSL_CA_File" if !settings.tls_ca.contains('\n') => string(&settings.tls_ca),
        "Source_SSL_Verify_Server_Cert" => yes_or_no(settings.verifies_host),
        "Seconds_Behind_Source" => report.lag_s.map_or(Datum::Null, uint),
        "Source_Server_Id" => uint(source.server_id),
        "Source_UUID" => string(source.uuid),
        "SQL_Remaining_Delay" => Datum::Null,
        "Auto_Position" => uint(gtids.is_some().into()),
        "Retrieved_Gtid_Set" | "Executed_Gtid_Set" => string(gtids.unwrap_or_default()),
        _ if ty.unsigned => uint(0),
        _ => string(""),
    }
}

#[cfg(test)]
mod tests {
    use rutile_parser::ast::Statement;
    use rutile_parser::{ParseOptions, parse_one};

    use super::*;

    fn change(job: &mut ReplicaJob, options: &str, revision: u64) -> Result<()> {
        let parsed = parse_one(format!("CHANGE MASTER TO {options}").as_bytes(), ParseOptions::default())?;
        let Statement::Replica(statement) = parsed.statement else { panic!("{options}") };
        let ReplicaStatement::ChangeSource(parsed) = *statement else { panic!("{options}") };
        change_source(job, &parsed, &InfoSchema::default(), revision)
    }

    #[test]
    fn only_a_position_voids_the_progress() {
        let mut job = ReplicaJob::default();
        change(&mut job, "MASTER_LOG_FILE = 'log.000002', MASTER_LOG_POS = 157", 3).unwrap();
        change(&mut job, "SOURCE_HOST = 'other', SOURCE_PASSWORD = 'new'", 4).unwrap();
        assert_eq!((job.origin, job.settings.start.clone()), (3, BinlogPosition::parse("log.000002:157")));
        for options in
            ["SOURCE_LOG_POS = 4", "SOURCE_GTID_SET = 'x'", "SOURCE_PORT = 70000", "SOURCE_DELAY = 1"]
        {
            assert!(change(&mut job, options, 5).is_err(), "{options}");
        }
    }

    #[test]
    fn filter_is_fixed_by_the_first_start() {
        let names = |names: &[&str]| {
            [ReplicationFilter::DoDatabases(names.iter().map(|name| (*name).to_owned()).collect())]
        };
        let mut job = ReplicaJob::default();
        assert!(change_filter(&mut job, &names(&["mysql"])).is_err());
        change_filter(&mut job, &names(&["a", "b"])).unwrap();
        job.state = ReplicaState::Stopped;
        change_filter(&mut job, &names(&["b", "a"])).unwrap();
        assert!(change_filter(&mut job, &names(&["a"])).is_err());
    }
}
