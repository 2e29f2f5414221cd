//! The `INNODB_*` tables that describe tables, columns, indexes and foreign keys, their statistics, and
//! `INNODB_METRICS`.

use rutile_catalog::estimate::Detail;
use rutile_error::Result;
use rutile_parser::ast::ReferentialAction;
use rutile_planner::context::VariableScope;
use rutile_schema::model::{DatabaseInfo, ForeignKeyInfo, IndexInfo, IndexKind, TableInfo, TableKind};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, MysqlType};

use super::NamedRow;
use crate::context::StatementContext;
use crate::system_tables::request::TableRequest;
use crate::system_tables::{next_auto_ids, sizes, string, timestamp_from_micros, uint};

/// InnoDB counts the columns `DB_ROW_ID`, `DB_TRX_ID` and `DB_ROLL_PTR` in `N_COLS`.
const HIDDEN_COLUMNS: usize = 3;
/// The unit in which InnoDB's statistics give sizes.
const PAGE_BYTES: u64 = 16 << 10;
/// Number of low bits of an `INDEX_ID` that identify the index within its table.
pub const INDEX_ID_BITS: u32 = 20;

/// The name, subsystem and type of each metric, and the status variable that holds its value.
const METRICS: [(&str, &str, &str, &str); 10] = [
    ("lock_deadlocks", "lock", "counter", "Rutile_deadlocks"),
    ("lock_timeouts", "lock", "counter", "Rutile_lock_wait_timeouts"),
    ("lock_row_lock_current_waits", "lock", "value", "Innodb_row_lock_current_waits"),
    ("lock_row_lock_time", "lock", "status_counter", "Innodb_row_lock_time"),
    ("lock_row_lock_time_max", "lock", "value", "Innodb_row_lock_time_max"),
    ("lock_row_lock_waits", "lock", "status_counter", "Innodb_row_lock_waits"),
    ("dml_reads", "dml", "status_counter", "Innodb_rows_read"),
    ("dml_inserts", "dml", "status_counter", "Innodb_rows_inserted"),
    ("dml_deletes", "dml", "status_counter", "Innodb_rows_deleted"),
    ("dml_updates", "dml", "status_counter", "Innodb_rows_updated"),
];

/// Returns the rows of `INNODB_TABLES`.
pub fn tables(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let tables = request.tables().filter(|(_, table)| table.kind == TableKind::Base);
    let rows = tables.map(|(database, table)| {
        vec![
            ("TABLE_ID", uint(table.id.0 as u64)),
            ("NAME", string(format!("{}/{}", database.name, table.name))),
            ("N_COLS", Datum::Int((table.columns.len() + HIDDEN_COLUMNS) as i64)),
            ("ROW_FORMAT", string("Dynamic")),
        ]
    });
    rows.collect()
}

/// Returns the rows of `INNODB_COLUMNS`. `PRTYPE` has only the flags for NOT NULL and UNSIGNED, and `LEN` is
/// known only for integers, floating-point numbers and strings that are not BLOBs.
pub fn columns(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for (_, table) in request.tables().filter(|(_, table)| table.kind == TableKind::Base) {
        for (position, (_, column)) in table.public_columns().enumerate() {
            let (main_type, length) = main_type_and_length(&column.ty);
            rows.push(vec![
                ("TABLE_ID", uint(table.id.0 as u64)),
                ("NAME", string(&column.name)),
                ("POS", uint(position as u64)),
                ("MTYPE", Datum::Int(main_type)),
                (
                    "PRTYPE",
                    Datum::Int(256 * i64::from(column.ty.not_null) + 512 * i64::from(column.ty.unsigned)),
                ),
                ("LEN", Datum::Int(length.into())),
            ]);
        }
    }
    rows
}

/// Returns a column's `MTYPE`, as listed in the MySQL manual for `INNODB_COLUMNS`, and its length in bytes.
fn main_type_and_length(ty: &FieldType) -> (i64, u32) {
    use MysqlType as T;
    match ty.tp {
        T::Tiny | T::Year => (6, 1),
        T::Short => (6, 2),
        T::Int24 | T::Date => (6, 3),
        T::Long => (6, 4),
        T::LongLong => (6, 8),
        T::Enum | T::Set => (6, 0),
        T::Float => (9, 4),
        T::Double => (10, 8),
        T::Varchar => (if ty.is_binary_string() { 4 } else { 12 }, ty.display_bytes()),
        T::Char => (if ty.is_binary_string() { 3 } else { 13 }, ty.display_bytes()),
        T::Geometry => (14, 0),
        _ if matches!(ty.family(), Family::String | Family::Json) => (5, 0),
        _ => (3, 0),
    }
}

/// Returns an id that is unique among the indexes of all tables.
fn index_id(table: &TableInfo, index: &IndexInfo) -> Datum {
    uint(((table.id.0 as u64) << INDEX_ID_BITS) + index.id.0 as u64)
}

/// Returns the rows of `INNODB_FIELDS`.
pub fn fields(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for (_, table) in request.tables() {
        for index in table.indexes.iter().filter(|index| index.state.is_public()) {
            rows.extend(index.columns.iter().zip(0..).map(|(part, position)| {
                let name = string(&table.columns[part.offset].name);
                vec![("INDEX_ID", index_id(table, index)), ("NAME", name), ("POS", uint(position))]
            }));
        }
    }
    rows
}

/// Calls `visit` with each foreign key, its table and the name of its database.
fn for_each_foreign_key(
    request: &TableRequest<'_>,
    mut visit: impl FnMut(&str, &TableInfo, &ForeignKeyInfo),
) {
    for (database, table) in request.tables() {
        let keys = table.foreign_keys.iter().filter(|key| key.state.is_public());
        keys.for_each(|key| visit(&database.name, table, key));
    }
}

/// Returns the rows of `INNODB_FOREIGN`.
pub fn foreign_keys(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let flag = |action, [cascade, set_null, no_action]: [u64; 3]| match action {
        ReferentialAction::Cascade => cascade,
        ReferentialAction::SetNull => set_null,
        ReferentialAction::NoAction => no_action,
        ReferentialAction::Restrict | ReferentialAction::SetDefault => 0,
    };
    let mut rows = Vec::new();
    for_each_foreign_key(request, |database, table, key| {
        rows.push(vec![
            ("ID", string(format!("{database}/{}", key.name))),
            ("FOR_NAME", string(format!("{database}/{}", table.name))),
            ("REF_NAME", string(format!("{}/{}", key.parent_database, key.parent))),
            ("N_COLS", Datum::Int(key.columns.len() as i64)),
            ("TYPE", uint(flag(key.on_delete, [1, 2, 16]) + flag(key.on_update, [4, 8, 32]))),
        ]);
    });
    rows
}

/// Returns the rows of `INNODB_FOREIGN_COLS`.
pub fn foreign_key_columns(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for_each_foreign_key(request, |database, table, key| {
        for ((id, parent_column), position) in key.columns.iter().zip(&key.parent_columns).zip(1..) {
            let Some(column) = table.columns.iter().find(|column| column.id == *id) else { continue };
            rows.push(vec![
                ("ID", string(format!("{database}/{}", key.name))),
                ("FOR_COL_NAME", string(&column.name)),
                ("REF_COL_NAME", string(parent_column)),
                ("POS", uint(position)),
            ]);
        }
    });
    rows
}

/// Returns the rows of `INNODB_INDEXES`.
pub fn indexes(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for (_, table) in request.tables() {
        for index in table.indexes.iter().filter(|index| index.state.is_public()) {
            let flags = match index.kind {
                IndexKind::FullText(_) => 32,
                IndexKind::Spatial(_) => 64,
                _ => i64::from(table.is_clustered(index)) + 2 * i64::from(index.unique),
            };
            rows.push(vec![
                ("INDEX_ID", index_id(table, index)),
                ("NAME", string(&index.name)),
                ("TABLE_ID", uint(table.id.0 as u64)),
                ("TYPE", Datum::Int(flags)),
                ("N_FIELDS", Datum::Int(index.columns.len() as i64)),
            ]);
        }
    }
    rows
}

/// Returns the base tables, each with its estimated number of rows and, if the query reads one of
/// `size_columns`, of pages of rows and of index entries.
async fn sized_tables<'a>(
    request: &TableRequest<'a>,
    size_columns: [&str; 2],
) -> Result<Vec<(&'a DatabaseInfo, &'a TableInfo, [Datum; 3])>> {
    let reads_sizes = request.reads(size_columns[0]) || request.reads(size_columns[1]);
    let detail = if reads_sizes { Detail::IndexBytes } else { Detail::Rows };
    let tables: Vec<&TableInfo> = request.tables().map(|(_, table)| table).collect();
    let estimates = sizes(&tables, detail, request.ctx).await?;
    let pages = |bytes: Datum| uint(bytes.as_u64().unwrap_or(0).div_ceil(PAGE_BYTES));
    let mut sized = Vec::new();
    for ((database, table), [rows, _, data_bytes, index_bytes]) in request.tables().zip(estimates) {
        if table.kind == TableKind::Base {
            sized.push((database, table, [rows, pages(data_bytes), pages(index_bytes)]));
        }
    }
    Ok(sized)
}

/// Returns the rows of `INNODB_TABLESTATS`.
///
/// # Errors
///
/// Fails if a table cannot be sampled or its AUTO_INCREMENT value cannot be read.
pub async fn table_status(request: &TableRequest<'_>) -> Result<Vec<NamedRow>> {
    let tables = sized_tables(request, ["CLUST_INDEX_SIZE", "OTHER_INDEX_SIZE"]).await?;
    let mut rows = Vec::new();
    let counted: Vec<&TableInfo> =
        tables.iter().filter(|_| request.reads("AUTOINC")).map(|(_, table, _)| *table).collect();
    let mut next_ids = next_auto_ids(&counted, request.ctx).await?.into_iter();
    for (database, table, [count, data_pages, index_pages]) in tables {
        let auto_id = next_ids.next().flatten().unwrap_or(0);
        rows.push(vec![
            ("TABLE_ID", uint(table.id.0 as u64)),
            ("NAME", string(format!("{}/{}", database.name, table.name))),
            ("STATS_INITIALIZED", string("Initialized")),
            ("NUM_ROWS", count),
            ("CLUST_INDEX_SIZE", data_pages),
            ("OTHER_INDEX_SIZE", index_pages),
            ("AUTOINC", uint(auto_id)),
        ]);
    }
    Ok(rows)
}

/// Returns the columns that `mysql.innodb_table_stats` and `mysql.innodb_index_stats` share.
fn statistics_row(database: &DatabaseInfo, table: &TableInfo, ctx: &StatementContext) -> NamedRow {
    vec![
        ("database_name", string(&database.name)),
        ("table_name", string(&table.name)),
        ("last_update", timestamp_from_micros(ctx.eval.now_micros / 1_000_000 * 1_000_000)),
    ]
}

/// Returns the rows of `mysql.innodb_table_stats`.
///
/// # Errors
///
/// Fails if a table cannot be sampled.
pub async fn table_statistics(request: &TableRequest<'_>) -> Result<Vec<NamedRow>> {
    let tables = sized_tables(request, ["clustered_index_size", "sum_of_other_index_sizes"]).await?;
    let rows = tables.into_iter().map(|(database, table, values)| {
        let mut row = statistics_row(database, table, request.ctx);
        row.extend(["n_rows", "clustered_index_size", "sum_of_other_index_sizes"].into_iter().zip(values));
        row
    });
    Ok(rows.collect())
}

/// Returns the rows of `mysql.innodb_index_stats`: the number of distinct values of each prefix of an index.
pub fn index_statistics(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let ctx = request.ctx;
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for index in table.indexes.iter().filter(|index| index.state.is_public()) {
            let mut prefix: Vec<&str> = Vec::new();
            for (position, part) in index.columns.iter().enumerate() {
                prefix.push(&table.columns[part.offset].name);
                let mut row = statistics_row(database, table, ctx);
                row.extend([
                    ("index_name", string(&index.name)),
                    ("stat_name", string(format!("n_diff_pfx{:02}", position + 1))),
                    ("stat_value", uint(ctx.statistics.cardinality(table, index, position))),
                    ("stat_description", string(prefix.join(","))),
                ]);
                rows.push(row);
            }
        }
    }
    rows
}

/// Returns the rows of `INNODB_METRICS`.
pub fn metrics(ctx: &StatementContext) -> Vec<NamedRow> {
    let status = ctx.environment.status(VariableScope::Global);
    let rows = METRICS.into_iter().filter_map(|(name, subsystem, kind, variable)| {
        let count: i64 = status.iter().find(|(other, _)| other == variable)?.1.parse().ok()?;
        Some(vec![
            ("NAME", string(name)),
            ("SUBSYSTEM", string(subsystem)),
            ("COUNT", Datum::Int(count)),
            ("COUNT_RESET", Datum::Int(count)),
            ("STATUS", string("enabled")),
            ("TYPE", string(kind)),
            ("COMMENT", string(format!("The value of the status variable {variable}"))),
        ])
    });
    rows.collect()
}
