//! Definitions of the tables and views of `information_schema`, `performance_schema`, `mysql` and `sys`. The
//! executor computes their rows.
//!
//! `system_schema.txt` and `monitoring_schema.txt` list them as MySQL defines them. Each entry has a
//! `database.table` line, followed by the columns as `name:type` (prefixed with `!` if NOT NULL). A view also has
//! `AS` and its query. `READ:Timers` abbreviates `COUNT_READ`, `SUM_TIMER_READ` and the `MIN`, `AVG` and `MAX` timers.

use std::sync::{Arc, LazyLock};

use rutile_expr::types::{Collation, FieldType, MysqlType};

use super::model::ColumnDefault;
use super::model::ColumnId;
use super::model::ColumnInfo;
use super::model::DatabaseId;
use super::model::DatabaseInfo;
use super::model::NameCase;
use super::model::TableId;
use super::model::TableInfo;
use super::model::TableKind;
use super::model::ViewAlgorithm;
use super::model::ViewInfo;

/// The collation of the text columns in system tables, except for those of [`name_collation`].
pub const COLLATION: Collation = Collation::Utf8mb3GeneralCi;

static DATABASES: LazyLock<Vec<(DatabaseInfo, Vec<Arc<TableInfo>>)>> = LazyLock::new(|| {
    parse(concat!(include_str!("system_schema.txt"), include_str!("monitoring_schema.txt")))
});

/// Returns the system databases and their tables, which have negative IDs.
pub fn databases() -> impl Iterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)> {
    DATABASES.iter().cloned()
}

/// Like [`databases`], where the columns that hold the names of databases and tables have their [`name_collation`].
pub fn databases_with(case: NameCase) -> impl Iterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)> {
    databases().map(move |(info, mut tables)| {
        for table in &mut tables {
            for offset in 0..table.columns.len() {
                if holds_names(&info.name, &table.name, &table.columns[offset].name) {
                    Arc::make_mut(table).columns[offset].ty.collation = name_collation(case);
                }
            }
        }
        (info, tables)
    })
}

/// Returns the collation of the names of databases and tables, in system tables and in the results of SHOW.
pub fn name_collation(case: NameCase) -> Collation {
    if case == NameCase::Sensitive { Collation::Utf8mb3Bin } else { COLLATION }
}

/// Returns whether MySQL compares the values of a column as names of databases or tables. Other columns with such names,
/// such as those of `performance_schema`, always ignore case.
fn holds_names(database: &str, table: &str, column: &str) -> bool {
    match (database, table) {
        ("information_schema", "INNODB_FOREIGN" | "INNODB_FOREIGN_COLS") => {
            matches!(column, "ID" | "FOR_NAME" | "REF_NAME")
        }
        ("information_schema", "FILES") => false,
        ("information_schema", _) if table.starts_with("INNODB_") || table.ends_with("_PRIVILEGES") => false,
        ("information_schema", _) => {
            column.ends_with("_SCHEMA")
                || column.ends_with("TABLE_NAME")
                || matches!(column, "SCHEMA_NAME" | "VIEW_NAME" | "EVENT_OBJECT_TABLE")
        }
        ("mysql", "db" | "tables_priv" | "columns_priv" | "procs_priv") => {
            matches!(column, "Db" | "Table_name")
        }
        ("mysql", "innodb_table_stats" | "innodb_index_stats") => {
            matches!(column, "database_name" | "table_name")
        }
        _ => false,
    }
}

fn parse(text: &str) -> Vec<(DatabaseInfo, Vec<Arc<TableInfo>>)> {
    let mut databases: Vec<(DatabaseInfo, Vec<TableInfo>)> = Vec::new();
    let (mut next_id, mut current) = (-1, 0);
    for line in text.lines() {
        if let Some((database, table)) = line.split_once('.').filter(|_| !line.starts_with(' ')) {
            current = databases.iter().position(|(info, _)| info.name == database).unwrap_or(databases.len());
            if current == databases.len() {
                let info =
                    DatabaseInfo { id: DatabaseId(next_id), name: database.into(), collation: COLLATION };
                next_id -= 1;
                databases.push((info, Vec::new()));
            }
            let table = TableInfo::new(TableId(next_id), table.into(), TableKind::System, COLLATION);
            databases[current].1.push(table);
            next_id -= 1;
        } else if let Some(table) = databases.get_mut(current).and_then(|(_, tables)| tables.last_mut()) {
            if let Some(query) = line.trim_start().strip_prefix("AS ") {
                (table.kind, table.view) = (TableKind::View, Some(Arc::new(view(query))));
                continue;
            }
            for word in line.split_ascii_whitespace().flat_map(expand_timers) {
                let column = column(&word, ColumnId(table.columns.len() as i64 + 1));
                table.columns.push(column);
            }
        }
    }
    let freeze = |tables: Vec<TableInfo>| tables.into_iter().map(Arc::new).collect();
    databases.into_iter().map(|(info, tables)| (info, freeze(tables))).collect()
}

/// Returns the column definitions that `word` stands for.
fn expand_timers(word: &str) -> Vec<String> {
    let Some(name) = word.strip_suffix(":Timers") else { return vec![word.to_owned()] };
    let count = format!("!COUNT_{}:UInt", if name == "WAIT" { "STAR" } else { name });
    let timers = ["SUM", "MIN", "AVG", "MAX"].map(|function| format!("!{function}_TIMER_{name}:UInt"));
    std::iter::once(count).chain(timers).collect()
}

/// Builds a view of the `sys` schema. It runs with the invoker's privileges.
fn view(query: &str) -> ViewInfo {
    ViewInfo {
        query: query.to_owned(),
        tables: Vec::new(),
        has_column_list: false,
        algorithm: ViewAlgorithm::Undefined,
        definer: ("mysql.sys".to_owned(), "localhost".to_owned()),
        by_invoker: true,
        check: None,
        updatable: false,
        client_charset: "utf8mb4".to_owned(),
        collation: Collation::DEFAULT,
    }
}

/// Parses a column definition of the form `[!]name:type`.
pub fn column(word: &str, id: ColumnId) -> ColumnInfo {
    let (name, ty) = word.split_once(':').expect("a column definition is name:type");
    let not_null = name.starts_with('!');
    let ty = match ty.strip_prefix("Text(").and_then(|rest| rest.strip_suffix(')')) {
        Some(length) => text(length.parse().expect("a length is a number")),
        None => match ty {
            "LongText" => FieldType::new(MysqlType::LongBlob).with_collation(COLLATION),
            "Blob" => FieldType::new(MysqlType::MediumBlob),
            "Moment" => FieldType::timestamp(6),
            "Time" => FieldType::time(6),
            "Time(0)" => FieldType::time(0),
            "DateTime" => FieldType::datetime(0),
            "DateTime(2)" => FieldType::datetime(2),
            "Int8" => FieldType::new(MysqlType::Tiny),
            "Int32" => FieldType::new(MysqlType::Long),
            "UInt32" => FieldType::new(MysqlType::Long).with_unsigned(true).with_flen(10),
            "Int" => FieldType::bigint(),
            "UInt" => FieldType::bigint_unsigned(),
            "Float" => FieldType::double(),
            other => unreachable!("unknown system table column type: {other}"),
        },
    };
    ColumnInfo {
        default: if not_null { ColumnDefault::None } else { ColumnDefault::Null },
        ..ColumnInfo::new(id, name.trim_start_matches('!').into(), ty.with_not_null(not_null))
    }
}

/// Returns a VARCHAR type of `length` characters.
pub fn text(length: u32) -> FieldType {
    FieldType::varchar(length, COLLATION)
}
