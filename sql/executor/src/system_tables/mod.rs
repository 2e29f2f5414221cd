//! In-memory system tables, computed on read: `information_schema`, `performance_schema` and `mysql`.
//!
//! [`rutile_schema::system_schema`] defines their columns. Tables without an implementation here are empty,
//! because Rutile has no such objects.

mod accounts;
pub mod cluster;
mod databases;
pub mod diagnosis;
mod encryption;
pub mod help;
mod index_advice;
mod monitoring;
mod partitions;
mod processes;
pub mod programs;
mod request;
mod resource_groups;
mod selection;
pub mod server;
mod spatial;
mod statements;
mod tables;
mod ttl;
mod views;
mod visible_statistics;

pub use monitoring::{deadlock_report, engine_status, performance_schema_status};
pub use request::{SystemScan, select_tables};
pub use tables::{next_auto_id, next_auto_ids, sizes};
pub use visible_statistics::VisibleStatistics;

use std::sync::Arc;

use arrow::record_batch::{RecordBatch, RecordBatchOptions};
use futures::future::BoxFuture;
use rutile_auth::{Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnInfo, TableInfo, TableKind};
use rutile_types::array::array_from_datums;
use rutile_types::{Datum, FieldType, MysqlType, json};

use self::request::TableRequest;
use crate::context::StatementContext;

/// The name of the one catalog.
const CATALOG: &str = "def";

/// One row: a value per column, in the order of definition.
type Row = Vec<Datum>;

/// Returns the requested rows of a system table in `database`. A table that reads the request's databases or
/// tables must be listed in `Scope::of`.
fn rows<'a>(database: &'a str, request: &'a TableRequest<'a>) -> BoxFuture<'a, Result<Vec<Row>>> {
    Box::pin(async move {
        let ctx = request.ctx;
        let info = request.system;
        Ok(match info.name.as_str() {
            "SCHEMATA" => databases::schemata(request),
            "CHARACTER_SETS" => server::character_sets(rutile_types::Collation::DEFAULT),
            "COLLATIONS" => server::collations(rutile_types::Collation::DEFAULT),
            "COLLATION_CHARACTER_SET_APPLICABILITY" => server::collation_applicability(),
            "ENGINES" => server::engines(),
            "PLUGINS" => server::plugins(),
            "TABLES" => tables::tables(request).await?,
            "COLUMNS" => tables::columns(request),
            "VIEWS" => views::views(request),
            "VIEW_TABLE_USAGE" => views::table_usage(request),
            "ROUTINES" => programs::routines(request.databases, request.reads("ROUTINE_DEFINITION"), ctx)?,
            "PARAMETERS" => programs::parameters(request.databases, ctx),
            "TRIGGERS" => programs::triggers(request.tables(), ctx)?,
            "EVENTS" => programs::events(request.databases, request.reads("EVENT_DEFINITION"), ctx).await?,
            "STATISTICS" => tables::statistics(request),
            "COLUMN_STATISTICS" => tables::column_statistics(request).await?,
            "KEY_COLUMN_USAGE" => tables::key_column_usage(request),
            "REFERENTIAL_CONSTRAINTS" => tables::referential_constraints(request),
            "CHECK_CONSTRAINTS" => tables::check_constraints(request),
            "TABLE_CONSTRAINTS" => tables::table_constraints(request),
            "PARTITIONS" => partitions::partitions(request).await?,
            name @ ("TABLES_EXTENSIONS" | "COLUMNS_EXTENSIONS" | "TABLE_CONSTRAINTS_EXTENSIONS") => {
                tables::extensions(name, request)
            }
            "SCHEMATA_EXTENSIONS" => databases::extensions(request),
            "ST_GEOMETRY_COLUMNS" => spatial::geometry_columns(request),
            "ST_SPATIAL_REFERENCE_SYSTEMS" => spatial::reference_systems(ctx),
            "RUTILE_DATABASE_HOMES" => databases::homes(request),
            "RUTILE_TTL_STATUS" => ttl::status(ctx).await?,
            "RUTILE_ENCRYPTION_STATUS" => encryption::status(ctx).await?,
            name if diagnosis::TABLES.contains(&name) => Box::pin(diagnosis::rows(name, request)).await?,
            "ST_UNITS_OF_MEASURE" => spatial::units(),
            "RESOURCE_GROUPS" => resource_groups::rows(ctx),
            "KEYWORDS" => server::keywords(),
            "time_zone" => server::time_zones(),
            "time_zone_name" => server::time_zone_names(),
            "help_category" => help::category_rows(),
            "help_topic" => help::topic_rows(),
            "help_keyword" => help::keyword_rows(),
            "help_relation" => help::relation_rows(),
            "innodb_table_stats" | "innodb_index_stats" => monitoring::rows(request).await?,
            "PROCESSLIST" => processes::process_list(ctx).await,
            "events_statements_summary_by_digest" => statements::by_digest(ctx).await,
            "events_statements_histogram_by_digest" => statements::histograms(ctx).await,
            "events_statements_histogram_global" => statements::global_histogram(ctx).await,
            "slow_log" => statements::slow_log(ctx).await,
            "OPTIMIZER_TRACE" => processes::optimizer_trace(ctx),
            "USER_PRIVILEGES" => accounts::user_privileges(ctx),
            "SCHEMA_PRIVILEGES" => accounts::schema_privileges(ctx),
            "TABLE_PRIVILEGES" => accounts::table_privileges(ctx),
            "COLUMN_PRIVILEGES" => accounts::column_privileges(ctx),
            "USER_ATTRIBUTES" => accounts::user_attributes(ctx),
            "ENABLED_ROLES" => accounts::enabled_roles(ctx),
            "APPLICABLE_ROLES" => accounts::applicable_roles(false, ctx),
            "ADMINISTRABLE_ROLE_AUTHORIZATIONS" => accounts::applicable_roles(true, ctx),
            "ROLE_TABLE_GRANTS" => accounts::role_grants(false, ctx),
            "ROLE_ROUTINE_GRANTS" => accounts::role_routine_grants(ctx),
            "ROLE_COLUMN_GRANTS" => accounts::role_grants(true, ctx),
            "global_variables" | "session_variables" | "global_status" | "session_status" => {
                processes::variables(ctx, &info.name).await
            }
            "persisted_variables" => processes::persisted_variables(ctx),
            name if database.eq_ignore_ascii_case("mysql") => accounts::mysql(name, ctx),
            _ => monitoring::rows(request).await?,
        })
    })
}

/// Converts the strings in the ENUM, SET and JSON columns of a table's rows to values of those types.
fn encode_texts(table: &TableInfo, rows: &mut [Row]) {
    for (offset, column) in table.columns.iter().enumerate() {
        let members = column.ty.elems.as_deref().unwrap_or_default();
        let position = |name: &str| members.iter().position(|member| member.eq_ignore_ascii_case(name));
        for row in rows.iter_mut() {
            row[offset] = match (column.ty.tp, &row[offset]) {
                (MysqlType::Enum, Datum::String(name)) => uint(position(name).map_or(0, |at| at as u64 + 1)),
                (MysqlType::Set, Datum::String(names)) => {
                    uint(names.split(',').filter_map(position).map(|at| 1u64 << at).sum())
                }
                (MysqlType::Json, Datum::String(text)) => {
                    json::parse(text).map_or(Datum::Null, |document| Datum::Bytes(document.to_bytes()))
                }
                (MysqlType::Enum | MysqlType::Set | MysqlType::Json, _) => continue,
                _ => break,
            };
        }
    }
}

/// Converts rows to a record batch.
///
/// # Errors
///
/// Fails if a value does not match its column's type.
pub fn batch(columns: &[(&str, &FieldType)], rows: &[Row]) -> Result<RecordBatch> {
    let fields: Vec<_> = columns.iter().map(|(name, ty)| ty.arrow_field(name).with_nullable(true)).collect();
    let mut arrays = Vec::with_capacity(columns.len());
    for (position, (_, ty)) in columns.iter().enumerate() {
        arrays.push(array_from_datums(ty, rows.iter().map(|row| &row[position]))?);
    }
    let schema = Arc::new(arrow::datatypes::Schema::new(fields));
    let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
    RecordBatch::try_new_with_options(schema, arrays, &options)
        .map_err(|error| Error::internal(format!("system table rows do not match the column types: {error}")))
}

/// Returns a string datum.
pub fn string(text: impl Into<String>) -> Datum {
    Datum::String(text.into())
}

/// Returns a string datum, or NULL for `None`.
pub fn opt_string(text: Option<impl Into<String>>) -> Datum {
    text.map_or(Datum::Null, string)
}

/// Returns an unsigned integer datum.
pub fn uint(number: u64) -> Datum {
    Datum::UInt(number)
}

fn opt_uint(number: Option<u64>) -> Datum {
    number.map_or(Datum::Null, Datum::UInt)
}

fn opt_int(number: Option<i64>) -> Datum {
    number.map_or(Datum::Null, Datum::Int)
}

fn yes_no(yes: bool) -> Datum {
    string(if yes { "YES" } else { "NO" })
}

/// Converts Unix milliseconds to a datetime in the session time zone, truncated to seconds.
pub fn datetime_from_ms(ms: i64, ctx: &StatementContext) -> Datum {
    ctx.eval.time_zone.from_unix_micros(ms / 1000 * 1_000_000).into()
}

/// Converts Unix microseconds to a TIMESTAMP.
fn timestamp_from_micros(micros: i64) -> Datum {
    rutile_types::TimeZone::utc().from_unix_micros(micros).into()
}

/// Truncates a system table that accumulates rows, on all servers. Returns `false` for any other table.
pub async fn truncate(database: &str, table: &str, ctx: &StatementContext) -> bool {
    let case = ctx.schema.name_case();
    let request = match (&*case.key(database), &*case.key(table)) {
        (
            "performance_schema",
            "events_statements_summary_by_digest" | "events_statements_histogram_by_digest",
        ) => cluster::Truncate::Statements,
        ("mysql", "slow_log") => cluster::Truncate::SlowQueries,
        _ => return false,
    };
    cluster::ask_all(request, ctx).await;
    true
}

/// Returns the session's privileges on a column as listed by SHOW FULL COLUMNS, or `None` if the column is
/// not visible to it.
pub fn column_privileges(
    access: &SecurityContext,
    database: &str,
    table: &TableInfo,
    column: &ColumnInfo,
) -> Option<String> {
    let mut granted = access.on_column(database, &table.name, &column.name).and(Privileges::COLUMN_LEVEL);
    if table.kind == TableKind::System {
        granted = granted.and(Privileges::SELECT);
    }
    let names: Vec<String> = granted.names().map(str::to_lowercase).collect();
    (!granted.is_none()).then(|| names.join(","))
}
