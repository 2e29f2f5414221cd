//! System tables for monitoring: sessions, transactions, locks and table I/O, and SHOW ENGINE INNODB STATUS.
//!
//! They cover [all SQL servers](super::cluster). A thread id is a connection id,
//! and a transaction id is a start timestamp. A row names only the columns that apply to Rutile. The others
//! are NULL, or 0 or empty if they cannot be NULL.

mod engine_status;
mod events;
mod innodb;
mod locks;
mod sessions;
mod setup;
mod summaries;
mod table_io;

use rutile_auth::GlobalPrivilege as Global;
use rutile_expr::fulltext::DEFAULT_STOPWORDS;
use rutile_types::Datum;

pub use self::engine_status::{deadlock_report, engine_status};
pub(super) use self::innodb::INDEX_ID_BITS;
pub(super) use self::locks::key_owner;
pub use self::setup::performance_schema_status;
pub use self::table_io::IoCounts;
use super::request::TableRequest;
use super::{Row, string, uint};
use crate::context::StatementContext;
use rutile_error::Result;
use rutile_schema::model::{ColumnInfo, TableInfo};

/// The values of some columns of a row, by column name.
type NamedRow = Vec<(&'static str, Datum)>;

/// The name of the thread instrument of all connections.
const THREAD_INSTRUMENT: &str = "thread/sql/one_connection";
/// The name of the memory instrument of sessions and their statements.
const MEMORY_INSTRUMENT: &str = "memory/sql/session";

/// Returns the rows of a monitoring table. A table for something that Rutile does not have is empty.
///
/// # Errors
///
/// Fails if the table needs a global privilege that the account lacks, or if the cluster is unreachable.
pub async fn rows(request: &TableRequest<'_>) -> Result<Vec<Row>> {
    let table = request.system;
    let ctx = request.ctx;
    let describes_innodb = table.name.starts_with("INNODB_") && table.name != "INNODB_FT_DEFAULT_STOPWORD";
    if describes_innodb || table.name == "rutile_lock_waits" {
        ctx.environment.security_context().check_global(&[Global::PROCESS])?;
    }
    if table.name == "log_status" {
        ctx.environment.security_context().check_global(&[Global::BACKUP_ADMIN])?;
    }
    let rows = match table.name.as_str() {
        "INNODB_TRX" => locks::Snapshot::of_transactions(ctx).await?.transactions(),
        "data_locks" => locks::Snapshot::of_locks(ctx).await?.data_locks(),
        "data_lock_waits" => locks::Snapshot::of_waits(ctx).await?.data_lock_waits(),
        "rutile_lock_waits" => locks::Snapshot::of_waits(ctx).await?.innodb_lock_waits(),
        "metadata_locks" => locks::metadata_locks(ctx).await,
        "INNODB_TABLES" => innodb::tables(request),
        "INNODB_INDEXES" => innodb::indexes(request),
        "INNODB_COLUMNS" => innodb::columns(request),
        "INNODB_FIELDS" => innodb::fields(request),
        "INNODB_FOREIGN" => innodb::foreign_keys(request),
        "INNODB_FOREIGN_COLS" => innodb::foreign_key_columns(request),
        "INNODB_FT_DEFAULT_STOPWORD" => DEFAULT_STOPWORDS.map(|word| vec![("value", string(word))]).into(),
        "INNODB_TABLESTATS" => innodb::table_status(request).await?,
        "innodb_table_stats" => innodb::table_statistics(request).await?,
        "innodb_index_stats" => innodb::index_statistics(request),
        "INNODB_METRICS" => innodb::metrics(ctx),
        "threads" => sessions::threads(ctx).await,
        "processlist" => sessions::process_list(ctx).await,
        "session_connect_attrs" => sessions::attributes(false, ctx).await,
        "session_account_connect_attrs" => sessions::attributes(true, ctx).await,
        "socket_instances" => sessions::sockets(ctx).await,
        "user_variables_by_thread" => sessions::user_variables(ctx).await,
        "variables_by_thread" => sessions::variables(ctx).await,
        "events_statements_current" => events::statements(false, ctx).await,
        "events_statements_history" => events::statements(true, ctx).await,
        "events_transactions_current" => events::transactions(false, ctx).await,
        "events_transactions_history" => events::transactions(true, ctx).await,
        "prepared_statements_instances" => events::prepared_statements(ctx).await,
        "setup_actors" => setup::actors(),
        "setup_consumers" => setup::consumers(),
        "setup_instruments" => setup::instruments(),
        "setup_objects" => setup::objects(),
        "setup_threads" => setup::threads(),
        "performance_timers" => setup::timers(),
        "tls_channel_status" => setup::tls_channels(ctx),
        "variables_info" => setup::variable_sources(ctx),
        "table_io_waits_summary_by_table" => table_io::by_table(request).await,
        "table_io_waits_summary_by_index_usage" => table_io::by_index(request).await,
        "objects_summary_global_by_type" => table_io::by_object(request).await,
        name => summaries::rows(name, ctx).await,
    };
    Ok(rows.into_iter().map(|row| complete(table, row)).collect())
}

/// Orders the values as the table's columns, and supplies those that are missing.
fn complete(table: &TableInfo, mut values: NamedRow) -> Row {
    let value = |column: &ColumnInfo| match values.iter().position(|(name, _)| *name == column.name) {
        Some(position) => values.swap_remove(position).1,
        None if !column.ty.not_null => Datum::Null,
        None if column.ty.is_string() => string(""),
        None => uint(0),
    };
    let row = table.columns.iter().map(value).collect();
    debug_assert!(values.is_empty(), "{} lacks columns: {values:?}", table.name);
    row
}

/// Returns the host of a `host:port` address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the milliseconds from the allocation of a timestamp to the start of the statement.
fn age_ms(timestamp: u64, ctx: &StatementContext) -> u64 {
    now_ms(ctx).saturating_sub(rutile_client::clock::wall_ms(rutile_proto::ids::Timestamp(timestamp)))
}

/// Returns the start time of the statement in Unix milliseconds.
fn now_ms(ctx: &StatementContext) -> u64 {
    ctx.eval.now_micros as u64 / 1000
}
