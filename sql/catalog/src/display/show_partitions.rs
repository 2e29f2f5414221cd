//! The PARTITION BY clause of SHOW CREATE TABLE, in MySQL's layout.

use std::fmt::Write;

use super::describe::quote;
use rutile_parser::ast::{PartitionMethod, quote_name};
use rutile_parser::keywords;
use rutile_schema::model::TableInfo;
use rutile_schema::model::partition::{
    PartitionDeclaration, PartitionFunctionInfo, PartitionInfo, PartitionInput, PartitionValue,
    PartitionValues,
};

/// Partition options in output order.
const OPTIONS: [&str; 7] =
    ["TABLESPACE", "NODEGROUP", "MAX_ROWS", "MIN_ROWS", "DATA DIRECTORY", "INDEX DIRECTORY", "COMMENT"];

/// Returns the PARTITION BY clause as a versioned comment, or an empty string if the table is not
/// partitioned.
pub fn clause(table: &TableInfo) -> String {
    let Some(partitioning) = &table.partitioning else { return String::new() };
    let function = &partitioning.function;
    let by_columns = is_by_columns(function);
    // COLUMNS partitioning and TO_SECONDS() require MySQL 5.5.
    let uses_to_seconds = |function: &PartitionFunctionInfo| match &function.by {
        PartitionInput::Expr(text) => text.contains("to_seconds("),
        PartitionInput::Columns(_) => false,
    };
    let needs_mysql_55 =
        by_columns || uses_to_seconds(function) || partitioning.sub.as_ref().is_some_and(uses_to_seconds);
    let mut sql = format!(
        "\n/*!{} PARTITION BY {}",
        if needs_mysql_55 { 50500 } else { 50100 },
        format_function(function)
    );
    if partitioning.declaration == PartitionDeclaration::Count {
        let _ = write!(sql, "\nPARTITIONS {}", partitioning.partitions.len());
    }
    if let Some(sub) = &partitioning.sub {
        let _ = write!(sql, "\nSUBPARTITION BY {}", format_function(sub));
        if partitioning.sub_declaration == PartitionDeclaration::Count {
            let _ = write!(sql, "\nSUBPARTITIONS {}", partitioning.subpartition_count());
        }
    }
    if partitioning.declaration == PartitionDeclaration::Explicit {
        let with_subs =
            partitioning.sub.is_some() && partitioning.sub_declaration == PartitionDeclaration::Explicit;
        // Once a partition names the default tablespace, MySQL shows it for the others too.
        let tablespace = partitioning
            .partitions
            .iter()
            .flat_map(|info| std::iter::once(info).chain(&info.subpartitions))
            .filter_map(|info| info.option("TABLESPACE"))
            .find(|name| *name == "innodb_file_per_table");
        let definition = |info: &PartitionInfo| {
            let mut sql = format!("PARTITION {}{}", name(&info.name), values(&info.values, by_columns));
            if !with_subs {
                return sql + &options(info, None, tablespace, table);
            }
            let sub = |sub: &PartitionInfo| {
                format!("SUBPARTITION {}{}", name(&sub.name), options(sub, Some(info), tablespace, table))
            };
            let subs: Vec<String> = info.subpartitions.iter().map(sub).collect();
            let _ = write!(sql, "\n ({})", subs.join(",\n  "));
            sql
        };
        let definitions: Vec<String> = partitioning.partitions.iter().map(definition).collect();
        let _ = write!(sql, "\n({})", definitions.join(",\n "));
    }
    sql + " */"
}

/// Returns whether the method is RANGE COLUMNS or LIST COLUMNS.
pub fn is_by_columns(function: &PartitionFunctionInfo) -> bool {
    let by_value = matches!(function.method, PartitionMethod::Range | PartitionMethod::List);
    by_value && matches!(function.by, PartitionInput::Columns(_))
}

/// Formats a name, quoting it only if necessary.
fn name(name: &str) -> String {
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii())
        && !name.starts_with(|c: char| c.is_ascii_digit());
    let upper = name.to_ascii_uppercase();
    let is_keyword = keywords::all().binary_search_by(|(word, _)| (*word).cmp(&upper)).is_ok();
    if plain && !is_keyword { name.to_owned() } else { quote_name(name) }
}

fn format_function(function: &PartitionFunctionInfo) -> String {
    let method = match function.method {
        PartitionMethod::Range => "RANGE",
        PartitionMethod::List => "LIST",
        PartitionMethod::Hash { linear: false } => "HASH",
        PartitionMethod::Hash { linear: true } => "LINEAR HASH",
        PartitionMethod::Key { linear: false, .. } => "KEY",
        PartitionMethod::Key { linear: true, .. } => "LINEAR KEY",
    };
    match (&function.by, function.method) {
        (PartitionInput::Expr(text), _) => format!("{method} ({text})"),
        (PartitionInput::Columns(columns), kind) => {
            let names: Vec<String> = columns.iter().map(|column| name(column)).collect();
            let names = names.join(",");
            match kind {
                PartitionMethod::Key { algorithm: 1, .. } => {
                    format!("{method} */ /*!50611 ALGORITHM = 1 */ /*!50100 ({names})")
                }
                PartitionMethod::Key { .. } => format!("{method} ({names})"),
                _ => format!("{method}  COLUMNS({names})"),
            }
        }
    }
}

fn values(values: &PartitionValues, by_columns: bool) -> String {
    match values {
        PartitionValues::None => String::new(),
        PartitionValues::LessThan(end) if !by_columns && *end == [PartitionValue::MaxValue] => {
            " VALUES LESS THAN MAXVALUE".to_owned()
        }
        PartitionValues::LessThan(end) => format!(" VALUES LESS THAN ({})", list(end)),
        PartitionValues::In(_) => format!(" VALUES IN ({})", description(values)),
    }
}

/// Formats the values for `information_schema.PARTITIONS.PARTITION_DESCRIPTION`.
pub fn description(values: &PartitionValues) -> String {
    match values {
        PartitionValues::None => String::new(),
        PartitionValues::LessThan(end) => list(end),
        PartitionValues::In(rows) => {
            let row = |row: &Vec<PartitionValue>| match row.len() {
                1 => list(row),
                _ => format!("({})", list(row)),
            };
            rows.iter().map(row).collect::<Vec<_>>().join(",")
        }
    }
}

fn list(values: &[PartitionValue]) -> String {
    let value = |value: &PartitionValue| match value {
        PartitionValue::Null => "NULL".to_owned(),
        PartitionValue::MaxValue => "MAXVALUE".to_owned(),
        PartitionValue::Number(text) => text.clone(),
        PartitionValue::Text(text) => quote(text),
        PartitionValue::Bytes(hex) if hex.is_empty() => quote(""),
        PartitionValue::Bytes(hex) => format!("_binary 0x{hex}"),
    };
    values.iter().map(value).collect::<Vec<_>>().join(",")
}

/// Formats the options of a partition. A subpartition inherits the options of its `parent`. `tablespace` is
/// shown if neither names a tablespace.
fn options(
    info: &PartitionInfo,
    parent: Option<&PartitionInfo>,
    tablespace: Option<&str>,
    table: &TableInfo,
) -> String {
    let mut sql = String::new();
    for option in OPTIONS {
        let default = tablespace.filter(|_| option == "TABLESPACE");
        if let Some(value) = info.option(option).or_else(|| parent?.option(option)).or(default) {
            let value = match option {
                "TABLESPACE" => quote_name(value),
                "NODEGROUP" | "MAX_ROWS" | "MIN_ROWS" => value.to_owned(),
                _ => quote(value),
            };
            let _ = write!(sql, " {option} = {value}");
        }
    }
    let _ = write!(sql, " ENGINE = {}", table.engine());
    sql
}
