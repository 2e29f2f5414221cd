//! Converts binlog row events to SQL statements. It uses the target's table definition, which equals the
//! source's at the current position.

use std::io;

use mysql_async::binlog::events::{RowsEventData, TableMapEvent};
use mysql_async::binlog::jsonb::{JsonContainer, JsonDom, JsonNumber, JsonScalar};
use mysql_async::binlog::value::BinlogValue;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Value};
use mysql_common::io::ParseBuf;

use crate::error::{Error, Result};
use crate::load::TableName;
use crate::remote::{literal, quoted};

/// Session settings for all connections. They make values mean the same on both sides, and let the target
/// store anything that the source holds.
pub const SESSION_SETUP: &str = "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', foreign_key_checks = 0";

/// A column of a `TargetTable`.
pub struct TargetColumn {
    pub name: String,
    ty: String,
    is_unsigned: bool,
    charset: Option<String>,
    bytes: Option<usize>,
    is_key: bool,
    is_generated: bool,
}

/// A table definition read from the target.
pub struct TargetTable {
    name: TableName,
    columns: Vec<TargetColumn>,
}

impl TargetTable {
    /// Reads a table's definition from the target.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist on the target or the query fails.
    pub async fn describe(target: &mut Conn, name: &TableName) -> Result<TargetTable> {
        let query = "SELECT column_name, data_type, column_type LIKE '% unsigned%', character_set_name, character_octet_length, \
                     column_key = 'PRI', generation_expression != '' FROM information_schema.columns \
                     WHERE table_schema = ? AND table_name = ? ORDER BY ordinal_position";
        let column = |(name, ty, is_unsigned, charset, bytes, is_key, is_generated)| TargetColumn {
            name,
            ty,
            is_unsigned,
            charset,
            bytes,
            is_key,
            is_generated,
        };
        let columns = target.exec_map(query, (&name.database, &name.table), column).await?;
        if columns.is_empty() {
            return Err(Error::Import(format!("there is no table {name} in the target")));
        }
        Ok(TargetTable { name: name.clone(), columns })
    }

    /// Returns the columns that are not generated.
    pub fn stored(&self) -> impl Iterator<Item = &TargetColumn> {
        self.columns.iter().filter(|column| !column.is_generated)
    }

    /// Returns a query that reads the stored columns at full precision.
    pub fn select(&self) -> String {
        let select_expr = |column: &TargetColumn| match (&*column.ty, quoted(&column.name)) {
            ("float" | "double", name) => format!("{name} + 0e0"),
            // Normalize decimals in JSON to ordinary numbers, as a dump does.
            ("json", name) => format!("CAST(CAST({name} AS CHAR) AS JSON)"),
            (_, name) => name,
        };
        format!("SELECT {} FROM {}", list(self.stored().map(select_expr), ", "), self.name.quoted())
    }

    /// Appends the statements that apply a row event. Returns the number of rows.
    ///
    /// # Errors
    ///
    /// Fails if the event lacks a full row image or cannot be decoded.
    pub fn replay(
        &self,
        event: &RowsEventData<'_>,
        map: &TableMapEvent<'_>,
        sql: &mut String,
    ) -> io::Result<u64> {
        // The hidden columns of functional indexes come last.
        let images = [event.columns_before_image(), event.columns_after_image()]
            .map(|image| image.map(|columns| columns.iter_ones().collect::<Vec<_>>()));
        if images
            .iter()
            .flatten()
            .any(|present| !present.iter().copied().take(self.columns.len()).eq(0..self.columns.len()))
        {
            return Err(io::Error::other("the binlog lacks a full row image (binlog_row_image)"));
        }
        let (mut data, name, mut inserted, mut count) =
            (ParseBuf(event.rows_data()), self.name.quoted(), Vec::new(), 0);
        while !data.is_empty() {
            let [before, after] = images
                .each_ref()
                .map(|image| image.as_ref().map(|present| self.row(&mut data, present, map)).transpose());
            match (before?, after?) {
                (None, after) => inserted.push(format!("({})", after.unwrap_or_default().join(","))),
                (Some(before), None) => {
                    *sql += &format!("DELETE FROM {name} WHERE {};", self.condition(&before))
                }
                (Some(before), Some(after)) => {
                    let values = self
                        .stored()
                        .zip(after)
                        .map(|(column, value)| format!("{} = {value}", quoted(&column.name)));
                    *sql += &format!(
                        "UPDATE {name} SET {} WHERE {};",
                        list(values, ", "),
                        self.condition(&before)
                    );
                }
            }
            count += 1;
        }
        if !inserted.is_empty() {
            *sql += &format!(
                "INSERT INTO {name} ({}) VALUES {};",
                list(self.stored().map(|column| quoted(&column.name)), ", "),
                inserted.join(",")
            );
        }
        Ok(count)
    }

    /// Returns a condition that finds the row by primary key. Without one, it matches any single identical
    /// row.
    fn condition(&self, row: &[String]) -> String {
        let (values, mut keys) =
            (self.stored().zip(row), self.columns.iter().filter(|column| column.is_key).peekable());
        if keys.peek().is_some() && keys.all(|key| !key.is_generated) {
            return list(
                values
                    .filter(|(column, _)| column.is_key)
                    .map(|(column, value)| format!("{} = {value}", quoted(&column.name))),
                " AND ",
            );
        }
        let same = |(column, value): (&TargetColumn, &String)| match (
            quoted(&column.name),
            column.charset.as_deref(),
        ) {
            (name, Some(charset)) if !matches!(&*column.ty, "enum" | "set") => {
                format!("BINARY {name} <=> BINARY CONVERT({value} USING {charset})")
            }
            (name, _) => format!("{name} <=> {value}"),
        };
        list(values.map(same), " AND ") + " LIMIT 1"
    }

    /// Decodes the stored columns as literals. MariaDB's binlog does not mark unsigned columns, so the
    /// library's row decoder cannot be used.
    fn row<'a>(
        &self,
        data: &mut ParseBuf<'a>,
        present: &[usize],
        map: &'a TableMapEvent<'_>,
    ) -> io::Result<Vec<String>> {
        let nulls: &[u8] = data.parse(present.len().div_ceil(8))?;
        let mut row = Vec::new();
        for (bit, &index) in present.iter().enumerate() {
            let column = self.columns.get(index).filter(|column| !column.is_generated);
            let ty = map
                .get_column_type(index)
                .ok()
                .flatten()
                .ok_or_else(|| io::Error::other("a column of an unknown type"))?;
            let value = match (ty, map.get_column_metadata(index).unwrap_or_default()) {
                _ if nulls[bit / 8] & 1 << (bit % 8) != 0 => BinlogValue::Value(Value::NULL),
                (ColumnType::MYSQL_TYPE_TIME2, [1 | 2]) => BinlogValue::Value(short_time(data.parse(())?)),
                (_, meta) => {
                    data.parse((ty, meta, column.is_some_and(|column| column.is_unsigned), false))?
                }
            };
            match (column, value) {
                (None, _) => {}
                (Some(column), BinlogValue::Value(value)) => row.push(column.literal(value)),
                (_, BinlogValue::Jsonb(document)) => {
                    row.push(format!("CAST({} AS JSON)", json(document.parse()?)))
                }
                (_, BinlogValue::JsonDiff(_)) => {
                    return Err(io::Error::other("a partial JSON update (binlog_row_value_options)"));
                }
            }
        }
        Ok(row)
    }
}

fn list(items: impl Iterator<Item = String>, separator: &str) -> String {
    items.collect::<Vec<_>>().join(separator)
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

/// Returns an expression that builds the JSON document. A text literal would lose the precision of its
/// decimals.
fn json(document: JsonDom) -> String {
    let value = |part| format!("CAST({} AS JSON)", json(part));
    match document {
        _ if !has_decimals(&document) => literal(&serde_json::Value::from(document).to_string()),
        JsonDom::Container(JsonContainer::Array(items)) => {
            format!("JSON_ARRAY({})", list(items.into_iter().map(value), ","))
        }
        JsonDom::Container(JsonContainer::Object(members)) => format!(
            "JSON_OBJECT({})",
            list(members.into_iter().map(|(name, part)| format!("{},{}", literal(&name), value(part))), ",")
        ),
        JsonDom::Scalar(decimal) => serde_json::Value::from(decimal).as_str().unwrap_or_default().to_owned(),
    }
}

fn has_decimals(document: &JsonDom) -> bool {
    match document {
        JsonDom::Container(JsonContainer::Array(items)) => items.iter().any(has_decimals),
        JsonDom::Container(JsonContainer::Object(members)) => members.values().any(has_decimals),
        JsonDom::Scalar(scalar) => matches!(scalar, JsonScalar::Number(JsonNumber::Decimal(_))),
    }
}

impl TargetColumn {
    fn literal(&self, value: Value) -> String {
        let mut bytes = match value {
            Value::Bytes(bytes) => bytes,
            Value::Int(number) if self.ty == "mediumint" && !self.is_unsigned => {
                return (number << 40 >> 40).to_string();
            }
            Value::Float(number) => return format!("{:e}", f64::from(number)),
            Value::Double(number) => return format!("{number:e}"),
            other => return other.as_sql(false),
        };
        let number = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        match (&*self.ty, self.charset.as_deref(), std::str::from_utf8(&bytes)) {
            ("year", _, Ok("1900")) | ("timestamp", _, Ok("0")) => "0".to_owned(),
            ("year" | "decimal", _, Ok(digits)) if digits.parse::<f64>().is_ok() => digits.to_owned(),
            ("timestamp", _, Ok(seconds)) if seconds.parse::<f64>().is_ok() => {
                format!("FROM_UNIXTIME({seconds})")
            }
            ("bit", ..) => bytes.iter().fold(0, number).to_string(),
            ("set", ..) => bytes.iter().rev().fold(0, number).to_string(),
            // Plain string literals let the server use its plan cache.
            (_, Some("utf8mb4" | "utf8mb3"), Ok(text)) => literal(text),
            (ty, charset, _) => {
                if ty == "binary" {
                    bytes.resize(self.bytes.unwrap_or(bytes.len()), 0);
                }
                format!("_{} X'{}'", charset.unwrap_or("binary"), hex::encode(bytes))
            }
        }
    }
}
