//! Tables that are computed when they are read: `information_schema`, and what clients read of `performance_schema` and `mysql`.
//!
//! Names and types of their columns are in `definitions.txt`, taken from MySQL: a line `database.table`, then the columns
//! as `name:type`, with `!` before those that are NOT NULL, and for a view `AS` and its query. A table without rows here is empty because we have nothing
//! of its kind (routines, triggers, partitions, events).

mod accounts;
mod asked;
mod databases;
mod partitions;
mod processes;
pub mod server;
mod statements;
mod tables;
mod views;

pub use tables::{next_auto_id, row_count};

use std::sync::Arc;

use arrow::record_batch::{RecordBatch, RecordBatchOptions};
use rutile_expr::array::array_of;
use rutile_expr::types::{Datum, FieldType};

use asked::Asked;
use rutile_expr::Expr;

use rutile_catalog::model::{ColumnInfo, DatabaseInfo, TableInfo, TableKind};
use rutile_catalog::privilege::{Access, Privileges};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// The name of the one catalog.
const CATALOG: &str = "def";

/// One row: a value per column, in the order of definition.
type Row = Vec<Datum>;

/// The rows of a system table that `conditions` may let pass, its columns in the order of definition. What is costly is computed only
/// for the columns with these offsets; the conditions name columns by their places in that list.
pub async fn read(
    database: &str,
    table: &str,
    offsets: &[usize],
    conditions: &[Expr],
    ctx: &StatementContext,
) -> Result<RecordBatch> {
    let missing = || Error::NoSuchTable { db: database.into(), table: table.into() };
    let info = ctx
        .schema
        .table(database, table)
        .filter(|info| info.kind == TableKind::System)
        .ok_or_else(missing)?;
    let asked = &Asked::new(info, offsets, conditions, ctx)?;
    let rows = match info.name.as_str() {
        "SCHEMATA" => databases::schemata(ctx),
        "CHARACTER_SETS" => server::character_sets(),
        "COLLATIONS" => server::collations(),
        "COLLATION_CHARACTER_SET_APPLICABILITY" => server::collation_applicability(),
        "ENGINES" => server::engines(),
        "PLUGINS" => server::plugins(),
        "TABLES" => tables::tables(asked).await?,
        "COLUMNS" => tables::columns(asked),
        "VIEWS" => views::views(asked),
        "VIEW_TABLE_USAGE" => views::table_usage(asked),
        "STATISTICS" => tables::statistics(asked),
        "COLUMN_STATISTICS" => tables::column_statistics(asked),
        "KEY_COLUMN_USAGE" => tables::key_column_usage(asked),
        "REFERENTIAL_CONSTRAINTS" => tables::referential_constraints(asked),
        "CHECK_CONSTRAINTS" => tables::check_constraints(asked),
        "TABLE_CONSTRAINTS" => tables::table_constraints(asked),
        "PARTITIONS" => partitions::partitions(asked).await?,
        name @ ("TABLES_EXTENSIONS" | "COLUMNS_EXTENSIONS" | "TABLE_CONSTRAINTS_EXTENSIONS") => {
            tables::extensions(name, asked)
        }
        "SCHEMATA_EXTENSIONS" => databases::extensions(ctx),
        "KEYWORDS" => server::keywords(),
        "PROCESSLIST" => processes::process_list(ctx),
        "events_statements_summary_by_digest" => statements::by_digest(ctx),
        "events_statements_histogram_by_digest" => statements::histograms(ctx),
        "slow_log" => statements::slow_log(ctx),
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
        "ROLE_COLUMN_GRANTS" => accounts::role_grants(true, ctx),
        "global_variables" | "session_variables" | "global_status" | "session_status" => {
            processes::variables(ctx, &info.name)
        }
        name if database.eq_ignore_ascii_case("mysql") => accounts::mysql(name, ctx),
        _ => Vec::new(),
    };
    let types: Vec<(&str, &FieldType)> =
        info.columns.iter().map(|column| (column.name.as_str(), &column.ty)).collect();
    batch(&types, &rows)
}

/// A batch of rows.
pub fn batch(columns: &[(&str, &FieldType)], rows: &[Row]) -> Result<RecordBatch> {
    let fields: Vec<_> = columns.iter().map(|(name, ty)| ty.arrow_field(name).with_nullable(true)).collect();
    let mut arrays = Vec::with_capacity(columns.len());
    for (position, (_, ty)) in columns.iter().enumerate() {
        arrays.push(array_of(ty, rows.iter().map(|row| &row[position]))?);
    }
    let schema = Arc::new(arrow::datatypes::Schema::new(fields));
    let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
    RecordBatch::try_new_with_options(schema, arrays, &options)
        .map_err(|error| Error::internal(format!("rows of a system table do not fit its columns: {error}")))
}

/// Text.
pub fn s(text: impl Into<String>) -> Datum {
    Datum::String(text.into())
}

/// Text or NULL.
pub fn os(text: Option<impl Into<String>>) -> Datum {
    text.map_or(Datum::Null, s)
}

/// An unsigned number.
pub fn u(number: u64) -> Datum {
    Datum::UInt(number)
}

fn ou(number: Option<u64>) -> Datum {
    number.map_or(Datum::Null, Datum::UInt)
}

fn oi(number: Option<i64>) -> Datum {
    number.map_or(Datum::Null, Datum::Int)
}

fn yes_no(yes: bool) -> Datum {
    s(if yes { "YES" } else { "NO" })
}

/// A point in time in the session's zone.
pub fn time_of(ms: i64, ctx: &StatementContext) -> Datum {
    moment(ms / 1000 * 1_000_000, ctx)
}

/// The same from microseconds.
fn moment(micros: i64, ctx: &StatementContext) -> Datum {
    ctx.eval.time_zone.from_unix_micros(micros).map_or(Datum::Null, Datum::Time)
}

/// Forgets the rows of a system table, if it is one that collects them.
pub fn truncate(database: &str, table: &str, ctx: &StatementContext) -> bool {
    match (database.to_lowercase().as_str(), table.to_lowercase().as_str()) {
        (
            "performance_schema",
            "events_statements_summary_by_digest" | "events_statements_histogram_by_digest",
        ) => {
            ctx.environment.statements().clear();
        }
        ("mysql", "slow_log") => ctx.environment.slow_log().clear_table(),
        _ => return false,
    }
    true
}

/// The tables a session sees, with their databases.
fn all_tables(ctx: &StatementContext) -> impl Iterator<Item = (&DatabaseInfo, &TableInfo)> {
    let access = ctx.environment.access();
    let tables =
        ctx.schema.databases().flat_map(|entry| entry.tables.values().map(|table| (&*entry.info, &**table)));
    tables.filter(move |(database, table)| access.sees_table(&database.name, &table.name))
}

/// What a session may do with a column, as SHOW FULL COLUMNS lists it; `None` for a column that it does not see.
pub fn column_privileges(
    access: &Access,
    database: &str,
    table: &TableInfo,
    column: &ColumnInfo,
) -> Option<String> {
    let mut own = access.on_column(database, &table.name, &column.name).and(Privileges::OF_COLUMN);
    if table.kind == TableKind::System {
        own = own.and(Privileges::SELECT);
    }
    let names: Vec<String> = own.names().map(str::to_lowercase).collect();
    (!own.is_none()).then(|| names.join(","))
}
