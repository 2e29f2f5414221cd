//! Decodes the rows of binary log events as SQL literals.

use std::io;
use std::sync::Arc;

use mysql_async::Value;
use mysql_async::binlog::events::{RowsEventData, TableMapEvent};
use mysql_async::binlog::jsonb;
use mysql_async::binlog::value::BinlogValue;
use mysql_async::consts::ColumnType;
use mysql_common::io::ParseBuf;
use rutile_mariadb::PluginType;
use rutile_transfer::remote::literal;
use rutile_types::Charset;
use rutile_types::json::typed;

use crate::schema::{Column, Table};
use crate::scope::Scope;
use crate::values::{Refusal, change_text, checked_charset, json, text};

/// The literal of each of a table's stored columns.
pub type Image = Vec<String>;

/// The format of a column in the source's binary log.
struct Field {
    ty: ColumnType,
    metadata: Vec<u8>,
    /// The index among the table's stored columns. Generated and hidden columns have none.
    column: Option<usize>,
    is_unsigned: bool,
    plugin: Option<PluginType>,
    /// See [`checked_charset`].
    charset: Option<Charset>,
}

/// Decodes the events that follow one table map. MariaDB's do not mark unsigned columns, so the library's
/// decoder cannot be used.
pub struct RowDecoder {
    pub table: Arc<Table>,
    fields: Vec<Field>,
    accepts_changed_text: bool,
}

impl RowDecoder {
    pub fn new(
        table: Arc<Table>,
        map: &TableMapEvent<'_>,
        is_mariadb: bool,
        scope: &Scope,
    ) -> io::Result<RowDecoder> {
        let mut fields = Vec::new();
        for ordinal in 0..map.columns_count() as usize {
            let ty = map.get_column_type(ordinal).ok().flatten();
            let ty = ty.ok_or_else(|| io::Error::other("a column has an unknown type"))?;
            let metadata = map.get_column_metadata(ordinal).unwrap_or_default().to_vec();
            let index = table.columns.iter().position(|column| column.ordinal == ordinal);
            let column = index.map(|index| &table.columns[index]);
            let plugin = match (column, ty, metadata.as_slice()) {
                (Some(column), ColumnType::MYSQL_TYPE_STRING, [0xfe, bytes]) if is_mariadb => {
                    PluginType::of_column(usize::from(*bytes), &column.column_type)
                }
                _ => None,
            };
            fields.push(Field {
                ty,
                metadata,
                column: index,
                is_unsigned: column.is_some_and(is_unsigned),
                plugin,
                charset: column.and_then(checked_charset),
            });
        }
        if table.columns.iter().any(|column| column.ordinal >= fields.len()) {
            return Err(io::Error::other("the table has more columns here than on the source"));
        }
        Ok(RowDecoder { table, fields, accepts_changed_text: scope.accepts_changed_text })
    }

    /// Returns the images of each row before and after its change.
    pub fn decode(&self, event: &RowsEventData<'_>) -> io::Result<Vec<(Option<Image>, Option<Image>)>> {
        let [before, after] = [event.columns_before_image(), event.columns_after_image()]
            .map(|image| image.map(|columns| columns.iter_ones().collect::<Vec<_>>()));
        for present in before.iter().chain(&after) {
            if self.table.columns.iter().any(|column| present.binary_search(&column.ordinal).is_err()) {
                return Err(io::Error::other(
                    "a session of the source does not have binlog_row_image = 'FULL'",
                ));
            }
        }
        let mut data = ParseBuf(event.rows_data());
        let mut rows = Vec::new();
        while !data.is_empty() {
            // An old image is not stored, so the change that corrects a refused value can be applied.
            let old = before.as_ref().map(|present| self.image(&mut data, present, true)).transpose()?;
            let accepts = self.accepts_changed_text;
            let new = after.as_ref().map(|present| self.image(&mut data, present, accepts)).transpose()?;
            rows.push((old, new));
        }
        Ok(rows)
    }

    fn image<'a>(
        &'a self,
        data: &mut ParseBuf<'a>,
        present: &[usize],
        accepts_changed_text: bool,
    ) -> io::Result<Image> {
        let nulls: &[u8] = data.parse(present.len().div_ceil(8))?;
        let mut image = Vec::with_capacity(self.table.columns.len());
        let mut refused = None;
        for (bit, &ordinal) in present.iter().enumerate() {
            let field =
                self.fields.get(ordinal).ok_or_else(|| io::Error::other("a row has too many columns"))?;
            let value = match (field.ty, field.metadata.as_slice()) {
                _ if nulls[bit / 8] & (1 << (bit % 8)) != 0 => BinlogValue::Value(Value::NULL),
                (ColumnType::MYSQL_TYPE_TIME2, [1 | 2]) => BinlogValue::Value(short_time(data.parse(())?)),
                (ty, metadata) => data.parse((ty, metadata, field.is_unsigned, false))?,
            };
            let Some(index) = field.column else { continue };
            let column = &self.table.columns[index];
            let mut changed_text = |charset: Charset, bytes: &[u8]| {
                let changed =
                    change_text(charset, bytes, self.table.key.contains(&index), accepts_changed_text);
                changed.map_err(|reason| refused = Some((index, reason))).ok()
            };
            image.push(match (value, field.plugin, field.charset) {
                (BinlogValue::Value(Value::Bytes(bytes)), Some(plugin), _) => {
                    literal(&plugin.text(&bytes).ok_or_else(|| io::Error::other("a value is too long"))?)
                }
                (BinlogValue::Value(Value::Bytes(bytes)), _, Some(charset))
                    if text::exact(charset, &bytes).is_none() =>
                {
                    let changed =
                        changed_text(charset, &bytes).map(|text| charset.encode(&text).into_owned());
                    column_literal(column, Value::Bytes(changed.unwrap_or(bytes)))
                }
                (BinlogValue::Value(value), ..) => column_literal(column, value),
                (BinlogValue::Jsonb(document), ..) => {
                    json_literal(&document, changed_text).unwrap_or_else(|error| {
                        refused = Some((index, error.to_string()));
                        "…".to_owned()
                    })
                }
                (BinlogValue::JsonDiff(_), ..) => return Err(io::Error::other("a JSON value is partial")),
            });
        }
        let Some((index, reason)) = refused else { return Ok(image) };
        let refusal = Refusal::new(&self.table, index, reason, |index| image[index].clone());
        Err(io::Error::other(refusal.to_string()))
    }
}

fn is_unsigned(column: &Column) -> bool {
    column.data_type.ends_with("int") && column.column_type.contains(" unsigned")
}

/// Returns the D of a type such as FLOAT(M,D).
fn decimals(column: &Column) -> Option<usize> {
    column.column_type.split([',', ')']).nth(1)?.parse().ok()
}

/// Decodes a TIME value with one or two fractional digits. The library misreads negative values.
fn short_time(stored: [u8; 4]) -> Value {
    let packed = i64::from(u32::from_be_bytes(stored)) - (1 << 31);
    let part = |shift: u32, bits: u32| (packed.unsigned_abs() >> shift) as u32 % (1 << bits);
    Value::Time(
        packed < 0,
        part(20, 10) / 24,
        (part(20, 10) % 24) as u8,
        part(14, 6) as u8,
        part(8, 6) as u8,
        part(0, 8) * 10_000,
    )
}

/// Returns the expression of a document. `changed_text` replaces the strings that are not valid UTF-8.
fn json_literal(
    document: &jsonb::Value<'_>,
    mut changed_text: impl FnMut(Charset, &[u8]) -> Option<String>,
) -> io::Result<String> {
    let document = json::from_binlog(document, &mut |bytes| match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => changed_text(Charset::Utf8mb4, bytes).unwrap_or_default(),
    })?;
    Ok(format!("RUTILE_FROM_TYPED_JSON({})", literal(&typed::to_text(&document))))
}

fn column_literal(column: &Column, value: Value) -> String {
    let mut bytes = match value {
        Value::Bytes(bytes) => bytes,
        Value::Int(number) if column.data_type == "mediumint" && !is_unsigned(column) => {
            return (number << 40 >> 40).to_string();
        }
        Value::Float(number) => {
            // The copy compares a FLOAT(M,D) by its D displayed digits.
            return match decimals(column) {
                Some(decimals) => format!("{:.decimals$}e0", f64::from(number)),
                None => format!("{:e}", f64::from(number)),
            };
        }
        Value::Double(number) => return format!("{number:e}"),
        other => return other.as_sql(false),
    };
    let number = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
    match (column.data_type.as_str(), column.charset.as_deref(), std::str::from_utf8(&bytes)) {
        ("year", _, Ok("1900")) | ("timestamp", _, Ok("0")) => "0".to_owned(),
        ("year" | "decimal", _, Ok(digits)) if digits.parse::<f64>().is_ok() => digits.to_owned(),
        ("timestamp", _, Ok(seconds)) if seconds.parse::<f64>().is_ok() => {
            format!("FROM_UNIXTIME({seconds})")
        }
        ("bit", ..) => bytes.iter().fold(0, number).to_string(),
        ("set", ..) => bytes.iter().rev().fold(0, number).to_string(),
        // Plain string literals let the server use its plan cache.
        (_, Some("utf8mb4" | "utf8mb3" | "ascii"), Ok(text)) => literal(text),
        (ty, charset, _) => {
            if ty == "binary" {
                bytes.resize(column.length_bytes.map_or(bytes.len(), |length| length as usize), 0);
            }
            format!("_{} X'{}'", charset.unwrap_or("binary"), hex::encode(bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_equal_what_the_copy_stores() {
        let float = |column_type: &str| {
            let column = Column { column_type: column_type.to_owned(), ..Column::default() };
            column_literal(&column, Value::Float(1.234))
        };
        assert_eq!([float("float(7,3) unsigned"), float("float")], ["1.234e0", "1.2339999675750732e0"]);
    }
}
