//! Formats columns and table options as MySQL does, for SHOW COLUMNS, SHOW CREATE TABLE and
//! `information_schema`.

use rutile_parser::ast::quote_name;
use rutile_parser::extension::Extension;
use rutile_schema::model::partition::PartitionInput;
use rutile_schema::model::{
    AUTO_ID_CACHE, ColumnDefault, ColumnInfo, IndexColumnInfo, IndexInfo, IndexKind, Partitioning, TableInfo,
};
use rutile_types::field_type::NOT_FIXED_DECIMALS;
use rutile_types::{Collation, FieldType, MysqlType, TimeZone};

/// Returns the bare type name, such as `int` or `varchar`.
pub fn data_type(ty: &FieldType) -> &'static str {
    let binary = ty.collation == Collation::Binary;
    match ty.tp {
        MysqlType::Null => "null",
        MysqlType::Tiny => "tinyint",
        MysqlType::Short => "smallint",
        MysqlType::Int24 => "mediumint",
        MysqlType::Long => "int",
        MysqlType::LongLong => "bigint",
        MysqlType::Float => "float",
        MysqlType::Double => "double",
        MysqlType::Decimal => "decimal",
        MysqlType::Year => "year",
        MysqlType::Bit => "bit",
        MysqlType::Date => "date",
        MysqlType::DateTime => "datetime",
        MysqlType::Timestamp => "timestamp",
        MysqlType::Time => "time",
        MysqlType::Char if binary => "binary",
        MysqlType::Char => "char",
        MysqlType::Varchar if binary => "varbinary",
        MysqlType::Varchar => "varchar",
        MysqlType::TinyBlob if binary => "tinyblob",
        MysqlType::TinyBlob => "tinytext",
        MysqlType::Blob if binary => "blob",
        MysqlType::Blob => "text",
        MysqlType::MediumBlob if binary => "mediumblob",
        MysqlType::MediumBlob => "mediumtext",
        MysqlType::LongBlob if binary => "longblob",
        MysqlType::LongBlob => "longtext",
        MysqlType::Enum => "enum",
        MysqlType::Set => "set",
        MysqlType::Json => "json",
        MysqlType::Geometry => rutile_types::field_type::geometry_type_name(ty.geometry),
        MysqlType::Vector => "vector",
    }
}

/// Returns the full type, such as `int unsigned`, `varchar(20)` or `enum('a','b')`.
pub fn column_type(ty: &FieldType) -> String {
    let mut text = data_type(ty).to_string();
    match ty.tp {
        MysqlType::Tiny | MysqlType::Short | MysqlType::Int24 | MysqlType::Long | MysqlType::LongLong
            if (ty.zerofill || (ty.tp == MysqlType::Tiny && ty.flen == 1 && !ty.unsigned)) =>
        {
            text.push_str(&format!("({})", ty.flen));
        }
        MysqlType::Decimal => text.push_str(&format!("({},{})", ty.flen, ty.decimals)),
        MysqlType::Float | MysqlType::Double if ty.decimals != NOT_FIXED_DECIMALS => {
            text.push_str(&format!("({},{})", ty.flen, ty.decimals));
        }
        MysqlType::Bit | MysqlType::Char | MysqlType::Varchar => text.push_str(&format!("({})", ty.flen)),
        MysqlType::Vector => text.push_str(&format!("({})", ty.flen / 4)),
        MysqlType::DateTime | MysqlType::Timestamp | MysqlType::Time if ty.decimals > 0 => {
            text.push_str(&format!("({})", ty.decimals));
        }
        MysqlType::Enum | MysqlType::Set => {
            let elems = ty.elems.as_deref().unwrap_or_default();
            let quoted: Vec<String> = elems.iter().map(|elem| quote(elem)).collect();
            text.push_str(&format!("({})", quoted.join(",")));
        }
        _ => {}
    }
    if ty.unsigned && !matches!(ty.tp, MysqlType::Year | MysqlType::Bit | MysqlType::Enum | MysqlType::Set) {
        text.push_str(" unsigned");
    }
    if ty.zerofill {
        text.push_str(" zerofill");
    }
    text
}

/// Quotes and escapes a string as SHOW CREATE TABLE does.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('\'');
    for c in text.chars() {
        match c {
            '\0' => out.push_str("\\0"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\\' => out.push_str("\\\\"),
            '\'' => out.push_str("''"),
            other => out.push(other),
        }
    }
    out.push('\'');
    out
}

/// Formats `CURRENT_TIMESTAMP` with the column's fractional-second precision.
fn current_timestamp(column: &ColumnInfo) -> String {
    match column.ty.decimals {
        0 => "CURRENT_TIMESTAMP".into(),
        digits => format!("CURRENT_TIMESTAMP({digits})"),
    }
}

fn bit_literal(bytes: &[u8]) -> String {
    let value = bytes.iter().fold(0u64, |value, byte| value << 8 | u64::from(*byte));
    format!("b'{value:b}'")
}

/// Returns the `Default` column of SHOW COLUMNS. `None` means NULL.
pub fn display_default(column: &ColumnInfo, zone: &TimeZone) -> Option<String> {
    match &column.default_in(zone) {
        ColumnDefault::None | ColumnDefault::Null => None,
        ColumnDefault::CurrentTimestamp => Some(current_timestamp(column)),
        ColumnDefault::Expr(text) => Some(escape_expression(text)),
        ColumnDefault::Value(bytes) if column.ty.tp == MysqlType::Bit => Some(bit_literal(bytes)),
        ColumnDefault::Value(bytes) if column.ty.is_binary_string() => {
            // MySQL stops at the first zero byte here.
            let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
            Some(if bytes.is_empty() {
                String::new()
            } else {
                format!("0x{}", hex::encode_upper(&bytes[..end]))
            })
        }
        ColumnDefault::Value(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
    }
}

/// Escapes an expression like a string, as `information_schema` does.
pub fn escape_expression(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}

/// Options in the order of SHOW CREATE TABLE.
const OPTIONS: [&str; 13] = [
    "MIN_ROWS",
    "MAX_ROWS",
    "AVG_ROW_LENGTH",
    "PACK_KEYS",
    "STATS_PERSISTENT",
    "STATS_AUTO_RECALC",
    "STATS_SAMPLE_PAGES",
    "CHECKSUM",
    "DELAY_KEY_WRITE",
    "ROW_FORMAT",
    "KEY_BLOCK_SIZE",
    "COMPRESSION",
    "CONNECTION",
];
/// Options in the order of `CREATE_OPTIONS`, which prints some names in uppercase.
const CREATE_OPTIONS: [&str; 12] = [
    "MAX_ROWS",
    "MIN_ROWS",
    "AVG_ROW_LENGTH",
    "ROW_FORMAT",
    "KEY_BLOCK_SIZE",
    "STATS_SAMPLE_PAGES",
    "STATS_AUTO_RECALC",
    "STATS_PERSISTENT",
    "PACK_KEYS",
    "CHECKSUM",
    "DELAY_KEY_WRITE",
    "COMPRESSION",
];

fn options_in<'t>(table: &'t TableInfo, order: &'t [&str]) -> impl Iterator<Item = (&'t str, &'t str)> {
    order.iter().filter_map(|option_name| {
        let option = table.options.iter().find(|(name, _)| name == option_name);
        option.map(|(name, value)| (name.as_str(), value.as_str()))
    })
}

/// Formats the table options that follow the character set in SHOW CREATE TABLE.
pub fn table_options(table: &TableInfo) -> String {
    let mut text = String::new();
    for (name, value) in options_in(table, &OPTIONS) {
        if name == "CONNECTION" {
            text += &comment_option(table);
        }
        text += &match name {
            "COMPRESSION" | "CONNECTION" => format!(" {name}={}", quote(value)),
            _ => format!(" {name}={value}"),
        };
    }
    if !table.options.iter().any(|(name, _)| name == "CONNECTION") {
        text += &comment_option(table);
    }
    for (name, value) in options_in(table, &[AUTO_ID_CACHE]) {
        text += &extension_option(Extension::AutoIdCache, format!("{name}={value}"));
    }
    if let Some(bits) = table.pre_split_bits() {
        text += &extension_option(Extension::AutoRandom, format!("PRE_SPLIT_REGIONS={bits}"));
    }
    if let Some((ttl, (_, column))) = table.ttl.as_ref().zip(table.ttl_column()) {
        let options = [
            format!("TTL={} + INTERVAL {} {}", quote_name(&column.name), ttl.value, ttl.unit),
            format!("TTL_ENABLE='{}'", if ttl.enabled { "ON" } else { "OFF" }),
            format!("TTL_JOB_INTERVAL={}", quote(&ttl.job_interval)),
        ];
        text.extend(options.map(|option| extension_option(Extension::Ttl, option)));
    }
    text
}

/// Formats an option or attribute that MySQL does not have. The comment lets MySQL load a dump.
pub(super) fn extension_option(extension: Extension, option: String) -> String {
    format!(" {}", extension.comment(&option).unwrap_or(option))
}

fn comment_option(table: &TableInfo) -> String {
    if table.comment.is_empty() { String::new() } else { format!(" COMMENT={}", quote(&table.comment)) }
}

/// `CREATE_OPTIONS` of information_schema.TABLES.
pub fn create_options(table: &TableInfo) -> String {
    let option = |(name, value): (&str, &str)| match name {
        "COMPRESSION" => format!("{name}=\"{value}\""),
        "KEY_BLOCK_SIZE" => format!("{name}={value}"),
        _ => format!("{}={value}", name.to_lowercase()),
    };
    let has_no_columns = |partitioning: &Partitioning| match &partitioning.function.by {
        PartitionInput::Columns(columns) => columns.is_empty(),
        PartitionInput::Expr(_) => false,
    };
    // MySQL omits `partitioned` for tables partitioned by the implicit primary key.
    let partitioned = table.partitioning.as_ref().filter(|partitioning| !has_no_columns(partitioning));
    let partitioned = partitioned.map(|_| "partitioned".to_owned());
    let auto_random = table.auto_column().and_then(|(_, column)| {
        Some(column.auto_random?.attribute(column.ty.unsigned).to_lowercase().replace(' ', ""))
    });
    options_in(table, &CREATE_OPTIONS)
        .map(option)
        .chain(auto_random)
        .chain(partitioned)
        .collect::<Vec<_>>()
        .join(" ")
}

/// `ROW_FORMAT` of information_schema.TABLES.
pub fn row_format(table: &TableInfo) -> String {
    let option = |option_name: &str| table.options.iter().find(|(name, _)| name == option_name);
    match (
        option("ROW_FORMAT"),
        option("KEY_BLOCK_SIZE"),
        option(rutile_schema::model::engine::DEFAULT_ROW_FORMAT),
    ) {
        (Some((_, format)), _, _) | (None, None, Some((_, format))) => {
            format[..1].to_owned() + &format[1..].to_lowercase()
        }
        (None, Some(_), _) => "Compressed".to_owned(),
        (None, None, None) => "Dynamic".to_owned(),
    }
}

/// Returns the column name or expression of a key part, for SHOW INDEX and `information_schema`.
pub fn key_part<'a>(table: &'a TableInfo, part: &IndexColumnInfo) -> (Option<&'a str>, Option<String>) {
    let column = &table.columns[part.offset];
    match &column.generated {
        Some(generated) if column.hidden => (None, Some(escape_expression(&generated.expr))),
        _ => (Some(&column.name), None),
    }
}

/// Returns the DEFAULT clause of SHOW CREATE TABLE, if the column has one.
pub fn default_clause(column: &ColumnInfo, zone: &TimeZone) -> Option<String> {
    match &column.default_in(zone) {
        ColumnDefault::None => None,
        ColumnDefault::Null if column.ty.is_blob() || column.ty.not_null => None,
        ColumnDefault::Null => Some("DEFAULT NULL".into()),
        ColumnDefault::CurrentTimestamp => Some(format!("DEFAULT {}", current_timestamp(column))),
        ColumnDefault::Expr(text) => Some(format!("DEFAULT ({text})")),
        ColumnDefault::Value(bytes) if column.ty.tp == MysqlType::Bit => {
            Some(format!("DEFAULT {}", bit_literal(bytes)))
        }
        ColumnDefault::Value(bytes) => Some(match std::str::from_utf8(bytes) {
            Ok(text) => format!("DEFAULT {}", quote(text)),
            Err(_) => format!("DEFAULT 0x{}", hex::encode_upper(bytes)),
        }),
    }
}

/// Returns the column's ON UPDATE clause, if any, with the keywords spelled as in `keywords`.
pub fn on_update_clause(column: &ColumnInfo, keywords: &str) -> Option<String> {
    column.on_update_now.then(|| format!("{keywords} {}", current_timestamp(column)))
}

/// Returns the `Extra` column of SHOW COLUMNS.
pub fn extra(column: &ColumnInfo) -> String {
    let mut parts = Vec::new();
    if column.auto_increment {
        parts.push("auto_increment".to_string());
    }
    if matches!(column.default, ColumnDefault::CurrentTimestamp | ColumnDefault::Expr(_)) {
        parts.push("DEFAULT_GENERATED".into());
    }
    parts.extend(on_update_clause(column, "on update"));
    if let Some(generated) = &column.generated {
        parts.push(if generated.stored { "STORED GENERATED".into() } else { "VIRTUAL GENERATED".into() });
    }
    if column.invisible {
        parts.push("INVISIBLE".into());
    }
    parts.join(" ")
}

/// Returns the `Key` column of SHOW COLUMNS: PRI, UNI, MUL or empty.
pub fn key(table: &TableInfo, offset: usize) -> &'static str {
    let public = || table.indexes.iter().filter(|index| index.state.is_public());
    if public().any(|index| index.primary && index.columns.iter().any(|part| part.offset == offset)) {
        return "PRI";
    }
    // Without a primary key, the first unique index on NOT NULL columns is shown as the primary key.
    if table.primary().is_none() {
        let implicit_primary = public().find(|index| {
            index.unique
                && index
                    .columns
                    .iter()
                    .all(|part| table.columns[part.offset].ty.not_null && part.prefix.is_none())
        });
        if implicit_primary.is_some_and(|index| index.columns.iter().any(|part| part.offset == offset)) {
            return "PRI";
        }
    }
    let starts_with_column = |index: &&std::sync::Arc<IndexInfo>| index.columns[0].offset == offset;
    if public().filter(starts_with_column).any(|index| index.unique && index.columns.len() == 1) {
        return "UNI";
    }
    if public().any(|index| starts_with_column(&index)) { "MUL" } else { "" }
}

/// Returns the `Collation` and `Sub_part` columns of SHOW INDEX for a key part.
pub fn key_order_and_length(
    index: &IndexInfo,
    part: &IndexColumnInfo,
) -> (Option<&'static str>, Option<u32>) {
    match index.kind {
        IndexKind::FullText(_) => (None, None),
        // MySQL shows the size of a bounding rectangle.
        IndexKind::Spatial(_) => (Some("A"), Some(32)),
        IndexKind::BTree | IndexKind::Vector(_) => (Some(if part.desc { "D" } else { "A" }), part.prefix),
    }
}

/// `CHARACTER_MAXIMUM_LENGTH` and `CHARACTER_OCTET_LENGTH`.
pub fn character_lengths(ty: &FieldType) -> (Option<i64>, Option<i64>) {
    if !ty.has_charset() || ty.tp == MysqlType::Geometry {
        return (None, None);
    }
    let width = i64::from(ty.collation.charset().char_bytes_max());
    match ty.tp {
        MysqlType::TinyBlob | MysqlType::Blob | MysqlType::MediumBlob | MysqlType::LongBlob => {
            let width_min = ty.collation.charset().char_bytes_min() as i64;
            (Some(i64::from(ty.flen) / width_min), Some(i64::from(ty.flen)))
        }
        _ => (Some(i64::from(ty.flen)), Some(i64::from(ty.flen) * width)),
    }
}

/// `NUMERIC_PRECISION` and `NUMERIC_SCALE`.
pub fn numeric_precision(ty: &FieldType) -> (Option<u64>, Option<u64>) {
    let integer = |digits| (Some(digits), Some(0));
    match ty.tp {
        MysqlType::Tiny => integer(3),
        MysqlType::Short => integer(5),
        MysqlType::Int24 => integer(7),
        MysqlType::Long => integer(10),
        MysqlType::LongLong => integer(if ty.unsigned { 20 } else { 19 }),
        MysqlType::Decimal => (Some(u64::from(ty.flen)), Some(u64::from(ty.decimals))),
        MysqlType::Float | MysqlType::Double => {
            let scale = (ty.decimals != NOT_FIXED_DECIMALS).then_some(u64::from(ty.decimals));
            (Some(u64::from(ty.flen)), scale)
        }
        MysqlType::Bit => (Some(u64::from(ty.flen)), None),
        _ => (None, None),
    }
}

/// `DATETIME_PRECISION`.
pub fn datetime_precision(ty: &FieldType) -> Option<u64> {
    match ty.tp {
        MysqlType::DateTime | MysqlType::Timestamp | MysqlType::Time => Some(u64::from(ty.decimals)),
        _ => None,
    }
}
