//! Reads the source's rows without changing a value, or refuses them.
//!
//! A plain SELECT loses the types inside [JSON documents](json), and hides the bytes that Rutile
//! [cannot store as text](text). The binary log's rows go through the same rules in
//! [`binlog::rows`](crate::binlog::rows).

pub mod json;
pub mod text;

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use mysql_async::{Conn, Row, Value};
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::encoding::ColumnEncoding;
use rutile_transfer::error::Error;
use rutile_transfer::load;
use rutile_transfer::remote::literal;
use rutile_types::Charset;

use self::json::JsonReading;
use crate::schema::{Column, Table};
use crate::scope::Scope;
use crate::source::{Flavor, Source};

/// The number of columns that name a row without a key, and the number of characters shown of each.
const NAMING_COLUMNS_MAX: usize = 5;
const SHOWN_CHARS_MAX: usize = 100;

/// A value of the source that Rutile cannot store as it is.
#[derive(Debug, Clone)]
pub struct Refusal {
    pub column: String,
    /// The key of its row, such as `id = 7`.
    pub row: String,
    pub reason: String,
}

impl Refusal {
    /// `show` returns the literal of the row's column with some index.
    pub fn new(table: &Table, column: usize, reason: String, show: impl Fn(usize) -> String) -> Refusal {
        let first_columns: Vec<usize> = (0..table.columns.len().min(NAMING_COLUMNS_MAX)).collect();
        let naming = if table.key.is_empty() { &first_columns } else { &table.key };
        let mut terms = Vec::new();
        for &index in naming {
            let mut value = show(index);
            if let Some((end, _)) = value.char_indices().nth(SHOWN_CHARS_MAX) {
                value.replace_range(end.., "…");
            }
            terms.push(format!("{} = {value}", table.columns[index].name));
        }
        Refusal { column: table.columns[column].name.clone(), row: terms.join(", "), reason }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "column {} of the row with {} cannot be copied: {}", self.column, self.row, self.reason)
    }
}

/// Returns the text to store for a value that has no [exact](text::exact) one, or the reason to refuse it.
///
/// A key never changes. Two keys could become one, and the row could no longer be found on both sides.
pub fn change_text(
    charset: Charset,
    bytes: &[u8],
    is_key: bool,
    is_accepted: bool,
) -> Result<String, String> {
    if is_accepted && !is_key {
        return Ok(text::nearest(charset, bytes));
    }
    let advice = if is_key {
        "Correct it on the source, because a key is never changed"
    } else {
        "Correct it on the source, or accept its change with `rutile migrate start --accept-changed-text`"
    };
    let code = hex::encode_upper(text::first_changed(charset, bytes));
    Err(format!("Rutile cannot store the bytes 0x{code} in {}. {advice}", charset.name()))
}

/// Returns the character set of a column that may hold text which Rutile cannot store.
pub fn checked_charset(column: &Column) -> Option<Charset> {
    match column.data_type.as_str() {
        "json" => Some(Charset::Utf8mb4),
        "enum" | "set" => None,
        _ => {
            let charset = Charset::from_name(column.charset.as_deref()?).ok()?;
            (!matches!(charset, Charset::Latin1 | Charset::Binary)).then_some(charset)
        }
    }
}

/// Returns whether a `COLUMN_TYPE` may be an ENUM or a SET of which the empty string is a member.
pub fn has_empty_member(column_type: &str) -> bool {
    ["('',", ",'',", ",'')", "('')"].iter().any(|member| column_type.contains(member))
}

/// A column whose values need more than copying.
struct Conversion {
    column: usize,
    /// The character set in which the source sends the values.
    charset: Charset,
    /// The places of a JSON column's types in the select list.
    types: Option<Range<usize>>,
}

/// Reads the rows of a table from the source.
pub struct RowReader {
    table: Arc<Table>,
    select_list: String,
    conversions: Vec<Conversion>,
    json_reading: JsonReading,
    accepts_changed_text: bool,
}

impl RowReader {
    pub fn new(table: Arc<Table>, source: &Source, scope: &Scope) -> RowReader {
        let json_reading = JsonReading::of(source);
        let mut expressions = Vec::new();
        let mut type_expressions = Vec::new();
        let mut conversions = Vec::new();
        for (index, column) in table.columns.iter().enumerate() {
            let name = quoted(&column.name);
            // Rutile holds only text that Rutile can store.
            let charset = checked_charset(column).filter(|_| source.flavor != Flavor::Rutile);
            let mut types = None;
            expressions.push(match (column.data_type.as_str(), charset) {
                // A sum would lose the sign of -0.
                ("float" | "double", _) => format!("{name} * 1e0"),
                // The invalid value reads as '', which may be a member. No member is this long.
                ("enum", _) if has_empty_member(&column.column_type) => {
                    format!("IF({name} + 0 = 0, REPEAT('?', 256), {name})")
                }
                // A set has the same text with and without an empty member, so its bits are read.
                ("set", _) if has_empty_member(&column.column_type) => {
                    format!("CONCAT('+', CAST({name} AS UNSIGNED))")
                }
                ("json", _) => {
                    let start = table.columns.len() + type_expressions.len();
                    type_expressions.extend(json_reading.type_expressions(&name));
                    types = Some(start..table.columns.len() + type_expressions.len());
                    json_reading.text_expression(&name)
                }
                (_, None | Some(Charset::Utf8mb4)) => name,
                // The copy's text column may be a UUID or an address on MariaDB.
                (_, Some(charset)) if source.flavor == Flavor::Mariadb => format!(
                    "IF(CHARSET({name}) = '{0}', CAST({name} AS BINARY), CAST(CONVERT({name} USING {0}) AS BINARY))",
                    charset.name()
                ),
                (_, Some(_)) => format!("CAST({name} AS BINARY)"),
            });
            if charset.is_some() || types.is_some() {
                let charset = charset.unwrap_or(Charset::Utf8mb4);
                conversions.push(Conversion { column: index, charset, types });
            }
        }
        expressions.extend(type_expressions);
        RowReader {
            table,
            select_list: expressions.join(", "),
            conversions,
            json_reading,
            accepts_changed_text: scope.accepts_changed_text,
        }
    }

    /// Returns the select list whose rows [`RowReader::convert`] takes.
    pub fn select_list(&self) -> &str {
        &self.select_list
    }

    /// Returns the encodings with which LOAD DATA on the copy takes the results of [`RowReader::convert`].
    pub async fn encodings(&self, copy: &mut Conn) -> Result<Vec<ColumnEncoding>, Error> {
        let mut names = self.table.columns.iter().map(|column| column.name.clone()).collect();
        let mut encodings = load::column_encodings(copy, &self.table.name, &mut names).await?;
        for encoding in encodings.iter_mut().filter(|encoding| **encoding == ColumnEncoding::Json) {
            *encoding = ColumnEncoding::TypedJson;
        }
        Ok(encodings)
    }

    /// Returns NULL or bytes for each of the table's columns. Text is UTF-8, and JSON is
    /// [typed](rutile_types::json::typed).
    pub fn convert(&self, row: Row) -> Result<Vec<Value>, Refusal> {
        let mut values = row.unwrap();
        for conversion in &self.conversions {
            match self.convert_value(conversion, &values) {
                Ok(None) => {}
                Ok(Some(text)) => values[conversion.column] = Value::Bytes(text.into_bytes()),
                Err(reason) => {
                    let show = |index: usize| self.show(index, &values[index], index < conversion.column);
                    return Err(Refusal::new(&self.table, conversion.column, reason, show));
                }
            }
        }
        values.truncate(self.table.columns.len());
        Ok(values)
    }

    /// Returns the text of a value, or `None` if its bytes are that text.
    fn convert_value(&self, conversion: &Conversion, row: &[Value]) -> Result<Option<String>, String> {
        let Value::Bytes(bytes) = &row[conversion.column] else { return Ok(None) };
        let text = match text::exact(conversion.charset, bytes) {
            Some(text) => text,
            None => {
                let is_key = self.table.key.contains(&conversion.column);
                change_text(conversion.charset, bytes, is_key, self.accepts_changed_text)?.into()
            }
        };
        if let Some(types) = conversion.types.clone()
            && let Some(typed) = self.json_reading.add_types(&text, &row[types])?
        {
            return Ok(Some(typed));
        }
        Ok(match text {
            Cow::Borrowed(_) => None,
            Cow::Owned(text) => Some(text),
        })
    }

    /// Returns a literal that finds a value on the source.
    fn show(&self, index: usize, value: &Value, is_converted: bool) -> String {
        let Value::Bytes(bytes) = value else { return "NULL".to_owned() };
        let data_type = self.table.columns[index].data_type.as_str();
        let pending = self.conversions.iter().find(|conversion| conversion.column == index && !is_converted);
        let is_number = data_type.ends_with("int") && !data_type.ends_with("point") || data_type == "decimal";
        match text::exact(pending.map_or(Charset::Utf8mb4, |conversion| conversion.charset), bytes) {
            Some(text) if is_number => text.into_owned(),
            Some(text) if !text.contains(char::is_control) => literal(&text),
            _ => format!("X'{}'", hex::encode(bytes)),
        }
    }
}
