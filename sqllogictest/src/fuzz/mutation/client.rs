//! Runs a statement through the text or the binary protocol, and converts its rows to one comparable form.

use mysql_async::consts::ColumnType;
use mysql_async::prelude::{Protocol, Queryable};
use mysql_async::{Column, Conn, Params, QueryResult, Value};

/// Results with more rows or bytes are read, but not kept for comparison.
const ROWS_MAX: usize = 2000;
const RESULT_BYTES_MAX: usize = 4 << 20;
/// A floating-point column with at least this many decimals has no fixed scale.
const NOT_FIXED_DECIMALS: usize = 31;

/// The way a statement is sent.
#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    Text,
    /// Prepared once, and executed with each list of parameters. The last result counts.
    Prepared(&'a [Vec<Value>]),
}

/// One value of a result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cell {
    Null,
    /// A number or a temporal value.
    Exact(String),
    /// A string, which a collation may treat as equal to other strings.
    String(String),
}

/// The rows of a result, sorted.
pub type Rows = Vec<Vec<Cell>>;

/// Runs a statement. Returns `None` if it has no result set, or if the result is too large to keep.
///
/// # Errors
///
/// Fails if the server returns an error or the connection breaks.
pub async fn execute(conn: &mut Conn, sql: &str, request: Request<'_>) -> mysql_async::Result<Option<Rows>> {
    let Request::Prepared(executions) = request else { return read(conn.query_iter(sql).await?).await };
    let statement = conn.prep(sql).await?;
    let mut rows = Ok(None);
    for values in executions.iter().filter(|values| values.len() == usize::from(statement.num_params())) {
        let params = if values.is_empty() { Params::Empty } else { Params::Positional(values.clone()) };
        rows = match conn.exec_iter(&statement, params).await {
            Ok(result) => read(result).await,
            Err(error) => Err(error),
        };
        if rows.is_err() {
            break;
        }
    }
    conn.close(statement).await?;
    rows
}

async fn read<P: Protocol + Unpin>(
    mut result: QueryResult<'_, 'static, P>,
) -> mysql_async::Result<Option<Rows>> {
    let columns = result.columns().filter(|columns| !columns.is_empty());
    let mut rows = Rows::new();
    let mut bytes = 0;
    let mut is_complete = columns.is_some();
    while let Some(row) = result.next().await? {
        let Some(columns) = columns.as_ref().filter(|_| is_complete) else { continue };
        let values = row.unwrap();
        bytes += values
            .iter()
            .map(|value| if let Value::Bytes(text) = value { text.len() } else { 8 })
            .sum::<usize>();
        rows.push(
            values.into_iter().zip(columns.iter()).map(|(value, column)| cell(value, column)).collect(),
        );
        is_complete = rows.len() <= ROWS_MAX && bytes <= RESULT_BYTES_MAX;
    }
    result.drop_result().await?;
    rows.sort();
    Ok(is_complete.then_some(rows))
}

fn cell(value: Value, column: &Column) -> Cell {
    use ColumnType::*;
    let ty = column.column_type();
    let decimals = usize::from(column.decimals());
    let text = match value {
        Value::NULL => return Cell::Null,
        Value::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Value::Int(value) => value.to_string(),
        Value::UInt(value) => value.to_string(),
        Value::Float(value) => f64::from(value).to_string(),
        Value::Double(value) => value.to_string(),
        Value::Date(year, month, day, ..) if ty == MYSQL_TYPE_DATE => {
            format!("{year:04}-{month:02}-{day:02}")
        }
        Value::Date(year, month, day, hour, minute, second, micros) => {
            format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{micros:06}")
        }
        Value::Time(is_negative, days, hours, minutes, seconds, micros) => {
            let sign = if is_negative { "-" } else { "" };
            let hours = days * 24 + u32::from(hours);
            format!("{sign}{hours:02}:{minutes:02}:{seconds:02}.{micros:06}")
        }
    };
    match ty {
        // Integers lose their ZEROFILL padding.
        MYSQL_TYPE_TINY | MYSQL_TYPE_SHORT | MYSQL_TYPE_INT24 | MYSQL_TYPE_LONG | MYSQL_TYPE_LONGLONG
        | MYSQL_TYPE_YEAR => Cell::Exact(text.parse::<i128>().map(|value| value.to_string()).unwrap_or(text)),
        // Floating-point values are rounded as text is, and further, because sums depend on the row order.
        MYSQL_TYPE_FLOAT | MYSQL_TYPE_DOUBLE => {
            let round = |value: f64, text: String| text.parse().unwrap_or(value);
            let mut value: f64 = text.parse().unwrap_or(f64::NAN);
            if decimals < NOT_FIXED_DECIMALS {
                value = round(value, format!("{value:.decimals$}"));
            }
            let digits: usize = if ty == MYSQL_TYPE_FLOAT { 5 } else { 9 };
            Cell::Exact(format!("{:.digits$e}", if value.abs() < 1e-9 { 0.0 } else { value }))
        }
        MYSQL_TYPE_DATETIME | MYSQL_TYPE_TIMESTAMP | MYSQL_TYPE_TIME if text.contains('.') => {
            Cell::Exact(text.trim_end_matches('0').trim_end_matches('.').to_owned())
        }
        MYSQL_TYPE_DATE
        | MYSQL_TYPE_DATETIME
        | MYSQL_TYPE_TIMESTAMP
        | MYSQL_TYPE_TIME
        | MYSQL_TYPE_NEWDECIMAL => Cell::Exact(text),
        _ => Cell::String(text),
    }
}
