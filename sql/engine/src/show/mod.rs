//! SHOW and DESCRIBE: MySQL-compatible result sets built from the catalog and the server's state.

mod bindings;
mod columns;
mod help;
mod jobs;
mod privileges;
mod programs;
mod recycle_bin;
mod regions;
mod result;
mod server;
mod statistics;
mod tables;
pub mod tasks;

use rutile_auth::pattern;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{ObjectName, ProgramKind, ShowFilter, ShowTarget, Statement, VarScope};
use rutile_planner::context::VariableScope;

use crate::instance::rsa_key;

pub use result::ShowResult;

/// The columns of SHOW REPLICA STATUS.
const REPLICA_STATUS_COLUMNS: &str = "Replica_IO_State Source_Host Source_User Source_Port:int Connect_Retry:int \
    Source_Log_File Read_Source_Log_Pos:n Relay_Log_File Relay_Log_Pos:n Relay_Source_Log_File Replica_IO_Running \
    Replica_SQL_Running Replicate_Do_DB Replicate_Ignore_DB Replicate_Do_Table Replicate_Ignore_Table \
    Replicate_Wild_Do_Table Replicate_Wild_Ignore_Table Last_Errno:int Last_Error Skip_Counter:int \
    Exec_Source_Log_Pos:n Relay_Log_Space:n Until_Condition Until_Log_File Until_Log_Pos:n Source_SSL_Allowed \
    Source_SSL_CA_File Source_SSL_CA_Path Source_SSL_Cert Source_SSL_Cipher Source_SSL_Key Seconds_Behind_Source:n \
    Source_SSL_Verify_Server_Cert Last_IO_Errno:int Last_IO_Error Last_SQL_Errno:int Last_SQL_Error \
    Replicate_Ignore_Server_Ids Source_Server_Id:int Source_UUID Source_Info_File SQL_Delay:int \
    SQL_Remaining_Delay:int Replica_SQL_Running_State Source_Retry_Count:n Source_Bind Last_IO_Error_Timestamp \
    Last_SQL_Error_Timestamp Source_SSL_Crl Source_SSL_Crlpath Retrieved_Gtid_Set Executed_Gtid_Set \
    Auto_Position:int Replicate_Rewrite_DB Channel_Name Source_TLS_Version Source_public_key_path \
    Get_Source_public_key:int Network_Namespace";

/// Returns the rows of SHOW, DESCRIBE or HELP, before LIKE or WHERE is applied.
///
/// # Errors
///
/// Fails if a named object does not exist, access is denied or the metadata cannot be read.
pub async fn execute(statement: &Statement, ctx: &StatementContext) -> Result<ShowResult> {
    match statement {
        Statement::Show(show) => rows(statement, &show.target, pattern(&show.filter), ctx).await,
        Statement::Describe { table, .. } => columns::columns(table, false, ctx),
        Statement::Help(search) => Ok(help::help(search)),
        _ => Err(Error::internal("not a SHOW statement")),
    }
}

/// Returns whether a statement is known to describe only the server or the session, and no definitions.
pub fn describes_server(statement: &Statement) -> bool {
    use ShowTarget as W;
    let Statement::Show(show) = statement else { return matches!(statement, Statement::Help(_)) };
    matches!(
        show.target,
        W::Variables { .. }
            | W::Status { .. }
            | W::Warnings { .. }
            | W::Errors { .. }
            | W::ProcessList { .. }
            | W::Grants { .. }
            | W::CharacterSet
            | W::Collation
    )
}

/// Returns the LIKE pattern, which some column titles include.
fn pattern(filter: &Option<ShowFilter>) -> Option<String> {
    match filter {
        Some(ShowFilter::Like(pattern)) => Some(String::from_utf8_lossy(pattern).into_owned()),
        _ => None,
    }
}

async fn rows(
    statement: &Statement,
    target: &ShowTarget,
    pattern: Option<String>,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    use ShowTarget as W;
    match target {
        W::Bindings { global } => Ok(bindings::bindings(*global, ctx)),
        W::Databases => Ok(tables::databases(pattern, ctx)),
        W::Tables { full, schema, .. } => {
            tables::tables(*full, &resolve_database(schema.as_ref(), ctx)?, pattern, ctx)
        }
        W::TableStatus { schema } => {
            tables::table_status(&resolve_database(schema.as_ref(), ctx)?, pattern, ctx).await
        }
        W::OpenTables { .. } => Ok(ShowResult::empty("Database:64 Table:64 In_use:n Name_locked:n")),
        W::Columns { full, table, .. } => columns::columns(table, *full, ctx),
        W::Index { table, .. } => columns::indexes(table, ctx),
        W::Regions(scope) => regions::regions(scope, ctx).await,
        W::CreateTable(name) => tables::create_table(name, ctx).await,
        W::CreateView(name) => tables::create_view(name, ctx),
        W::CreateDatabase { if_not_exists, name } => tables::create_database(name, *if_not_exists, ctx),
        W::CreateRoutine { kind, name } => {
            ctx.eval.interruptible(|| programs::create_program(*kind, name, ctx))
        }
        W::ProcedureStatus => programs::routine_status(ProgramKind::Procedure, ctx),
        W::FunctionStatus => programs::routine_status(ProgramKind::Function, ctx),
        W::Triggers { schema } => programs::triggers(schema.as_ref(), ctx),
        W::Events { schema } => programs::events(schema.as_ref(), ctx).await,
        W::CreateUser(user) => server::create_user(user.as_ref(), ctx),
        W::CreateResourceGroup(name) => server::create_resource_group(name, ctx),
        W::Variables { scope } => Ok(server::pairs(ctx.environment.variables(scope_of(*scope)))),
        W::Status { scope } => {
            let shows = |name: &&str| {
                pattern
                    .as_ref()
                    .is_none_or(|like| pattern::matches(&like.to_lowercase(), &name.to_lowercase()))
            };
            if rsa_key::STATUS_VARIABLES.iter().any(shows) {
                ctx.environment.load_status().await;
            }
            Ok(server::pairs(ctx.environment.status(scope_of(*scope))))
        }
        W::Warnings { count, limit } => Ok(server::warnings(*count, *limit, false, ctx)),
        W::Errors { count, limit } => Ok(server::warnings(*count, *limit, true, ctx)),
        W::ProcessList { full } => Ok(server::process_list(*full, ctx).await),
        W::Grants { user, using } => server::grants(user.as_ref(), using, ctx),
        W::Engine { name, option } => server::engine(name, option, ctx).await,
        W::CharacterSet | W::Collation | W::Engines | W::Plugins | W::Privileges => {
            Ok(server::list(target, ctx))
        }
        W::Tasks { kind } => tasks::tasks(kind, ctx).await,
        W::DdlJobs { limit } => jobs::jobs(*limit, ctx).await,
        // The dispatcher adds the rows, because they need the server's state.
        W::Jobs => Ok(ShowResult::empty(tasks::JOB_TITLES)),
        W::RecycleBin => recycle_bin::entries(ctx).await,
        W::StatsMeta => statistics::meta(statement, ctx),
        W::StatsHistograms => statistics::histograms(statement, ctx).await,
        W::StatsHealthy => statistics::healthy(statement, ctx),
        W::BinaryLogs
        | W::BinaryLogStatus
        | W::BinlogEvents { .. }
        | W::Replicas
        | W::ReplicaStatus { .. }
        | W::ReplicaJob
        | W::Profiles
        | W::Profile => Ok(empty_result(target)),
    }
}

/// Returns the columns for a kind of object that Rutile does not have, or whose rows the session adds.
fn empty_result(target: &ShowTarget) -> ShowResult {
    use ShowTarget as W;
    ShowResult::empty(match target {
        W::BinaryLogStatus => "File Position:n Binlog_Do_DB Binlog_Ignore_DB Executed_Gtid_Set",
        W::BinaryLogs => "Log_name:255 File_size:n Encrypted:3",
        W::BinlogEvents { .. } => "Log_name Pos:n Event_type Server_id:n End_log_pos:n Info",
        W::Replicas => "Server_Id:n Host Port:n Source_Id:n Replica_UUID",
        W::ReplicaJob => "Status:text",
        W::Profiles => "Query_ID:n Duration Query",
        W::Profile => "Status Duration",
        _ => REPLICA_STATUS_COLUMNS,
    })
}

fn scope_of(scope: Option<VarScope>) -> VariableScope {
    match scope {
        Some(VarScope::Global) => VariableScope::Global,
        _ => VariableScope::Session,
    }
}

/// Returns the database named by FROM, or the current one, spelled as it was created.
fn resolve_database(name: Option<&String>, ctx: &StatementContext) -> Result<String> {
    let name = match name {
        Some(name) => name.as_str(),
        None => ctx.current_database()?,
    };
    let entry = ctx.schema.database(name).ok_or_else(|| Error::BadDb { db: name.into() })?;
    Ok(entry.info.name.clone())
}

/// Resolves a table name.
fn resolve_table<'a>(
    name: &ObjectName,
    ctx: &'a StatementContext,
) -> Result<(&'a rutile_schema::model::DatabaseEntry, &'a std::sync::Arc<rutile_schema::model::TableInfo>)> {
    let database = resolve_database(name.schema.as_ref(), ctx)?;
    let missing = || Error::NoSuchTable { db: database.clone(), table: name.name.clone() };
    let entry = ctx.schema.database(&database).ok_or_else(missing)?;
    let table = ctx.schema.table(&database, &name.name).ok_or_else(missing)?;
    Ok((entry, table))
}
