//! Definitions of the tables and views of `information_schema`, `performance_schema`, `mysql` and `sys`. The
//! executor computes their rows.
//!
//! `system_schema.txt` and `monitoring_schema.txt` list those of `information_schema`.
//! `codegen/system_schema.py` generates the files of the other databases. Each entry starts with a line
//! `database.table [collation]`, followed by indented lines:
//!
//! | Text | Meaning |
//! |---|---|
//! | `[?][!]name:type[@collation]` | A column, with `?` if it is invisible and `!` if it is NOT NULL |
//! | `Enum(A,B~C)` | A type with members, in which `~` stands for a space |
//! | `READ:Timers` | `COUNT_READ`, `SUM_TIMER_READ` and the `MIN`, `AVG` and `MAX` timers |
//! | `LIKE table` | The columns of an earlier table of the same database |
//! | `AS query` | The query of a view |

use std::sync::{Arc, LazyLock};

use rutile_parser::NameCase;
use rutile_parser::ast::ViewAlgorithm;
use rutile_types::{Collation, FieldType, MysqlType};

use super::model::ColumnDefault;
use super::model::ColumnId;
use super::model::ColumnInfo;
use super::model::DatabaseId;
use super::model::DatabaseInfo;
use super::model::TableId;
use super::model::TableInfo;
use super::model::TableKind;
use super::model::ViewInfo;

/// The collation of text columns in system tables, unless their definition or [`name_collation`] names
/// another.
pub const COLLATION: Collation = Collation::Utf8mb3GeneralCi;

static DATABASES: LazyLock<Vec<(DatabaseInfo, Vec<Arc<TableInfo>>)>> = LazyLock::new(|| {
    parse(concat!(
        include_str!("system_schema.txt"),
        include_str!("monitoring_schema.txt"),
        include_str!("performance_schema.txt"),
        include_str!("mysql_schema.txt"),
        include_str!("sys_schema.txt"),
    ))
});

/// Returns the system databases and their tables, which have negative IDs.
pub fn databases() -> impl Iterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)> {
    DATABASES.iter().cloned()
}

/// Like [`databases`], where the columns that hold the names of databases and tables have their
/// [`name_collation`].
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

/// Returns whether MySQL compares the values of a column as names of databases or tables. Other columns with
/// such names, such as those of `performance_schema`, always ignore case.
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
    let mut next_id = -1;
    let mut current = 0;
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if let Some((database, table)) = line.split_once('.').filter(|_| !line.starts_with(' ')) {
            current = databases.iter().position(|(info, _)| info.name == database).unwrap_or(databases.len());
            if current == databases.len() {
                let info =
                    DatabaseInfo { id: DatabaseId(next_id), name: database.into(), collation: COLLATION };
                next_id -= 1;
                databases.push((info, Vec::new()));
            }
            let (table, collation) = split_collation(table, ' ', COLLATION);
            let table = TableInfo::new(TableId(next_id), table.into(), TableKind::System, collation);
            databases[current].1.push(table);
            next_id -= 1;
        } else if let Some((table, earlier)) =
            databases.get_mut(current).and_then(|(_, tables)| tables.split_last_mut())
        {
            if let Some(name) = line.trim_start().strip_prefix("LIKE ") {
                let model =
                    earlier.iter().find(|other| other.name == name).expect("LIKE names an earlier table");
                table.columns.clone_from(&model.columns);
                continue;
            }
            if let Some(query) = line.trim_start().strip_prefix("AS ") {
                table.kind = TableKind::View;
                table.view = Some(Arc::new(view(query)));
                continue;
            }
            for word in line.split_ascii_whitespace().flat_map(expand_timers) {
                let column = parse_column(&word, ColumnId(table.columns.len() as i64 + 1), table.collation);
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

/// Splits off the name of a collation that follows `separator`.
fn split_collation(word: &str, separator: char, default: Collation) -> (&str, Collation) {
    match word.split_once(separator) {
        Some((rest, name)) => (rest, Collation::from_name(name).expect("the collation exists")),
        None => (word, default),
    }
}

/// Parses a column definition of the form `[!]name:type`.
pub fn column(word: &str, id: ColumnId) -> ColumnInfo {
    parse_column(word, id, COLLATION)
}

fn parse_column(word: &str, id: ColumnId, table_collation: Collation) -> ColumnInfo {
    let (word, collation) = split_collation(word, '@', table_collation);
    let (name, ty) = word.split_once(':').expect("a column definition is name:type");
    let invisible = name.contains('?');
    let not_null = name.contains('!');
    let ty = parse_type(ty, collation).with_not_null(not_null);
    ColumnInfo {
        default: if not_null { ColumnDefault::None } else { ColumnDefault::Null },
        invisible,
        ..ColumnInfo::new(id, name.trim_start_matches(['?', '!']).into(), ty)
    }
}

fn parse_type(word: &str, collation: Collation) -> FieldType {
    use MysqlType as T;
    let (name, arguments) = word.trim_end_matches(')').split_once('(').unwrap_or((word, ""));
    let number =
        |position: usize| arguments.split(',').nth(position).and_then(|text| text.parse::<u32>().ok());
    let length = || number(0).expect("a length is a number");
    let scale = || number(1).expect("a scale is a number") as u8;
    let fsp = |default: u32| number(0).unwrap_or(default) as u8;
    let unsigned = |tp: T, digits: u32| FieldType::new(tp).with_unsigned(true).with_flen(digits);
    let string = |tp: T| FieldType::new(tp).with_collation(collation);
    let with_members = |tp: T, length: usize| {
        let members: Vec<String> = arguments.split(',').map(|member| member.replace('~', " ")).collect();
        string(tp).with_flen(length as u32).with_elems(members)
    };
    match name {
        "Text" => FieldType::varchar(length(), collation),
        "Char" => string(T::Char).with_flen(length()),
        "ShortText" => string(T::Blob),
        "MediumText" => string(T::MediumBlob),
        "LongText" => string(T::LongBlob),
        "ShortBlob" => FieldType::new(T::Blob),
        "Blob" => FieldType::new(T::MediumBlob),
        "LongBlob" => FieldType::new(T::LongBlob),
        "Json" => FieldType::new(T::Json),
        "Enum" => with_members(T::Enum, arguments.split(',').map(str::len).max().unwrap_or(0)),
        "Set" => with_members(T::Set, arguments.len()),
        "Moment" => FieldType::timestamp(fsp(6)),
        "Time" => FieldType::time(fsp(6)),
        "DateTime" => FieldType::datetime(fsp(0)),
        "Bool" => FieldType::new(T::Tiny).with_flen(1),
        "Int8" => FieldType::new(T::Tiny),
        "Int16" => FieldType::new(T::Short),
        "Int32" => FieldType::new(T::Long),
        "Int" => FieldType::bigint(),
        "UInt8" => unsigned(T::Tiny, 3),
        "UInt16" => unsigned(T::Short, 5),
        "UInt24" => unsigned(T::Int24, 8),
        "UInt32" => unsigned(T::Long, 10),
        "UInt" => FieldType::bigint_unsigned(),
        "Decimal" => FieldType::decimal(length(), scale()),
        "UDecimal" => FieldType::decimal(length(), scale()).with_unsigned(true),
        "Float32" => FieldType::new(T::Float),
        "Float" if arguments.is_empty() => FieldType::double(),
        "Float" => FieldType::double().with_flen(length()).with_decimals(scale()),
        other => unreachable!("unknown system table column type: {other}"),
    }
}

/// Returns a VARCHAR type of `length` characters.
pub fn text(length: u32) -> FieldType {
    FieldType::varchar(length, COLLATION)
}
