//! Describes how two answers differ, for `--show-data`.
//!
//! An [`Answer`] keeps only hashes. They tell which rows differ, and the query is run again in the same
//! snapshots to get the values of those.

use std::collections::HashSet;

use mysql_async::{Column, Value};
use rutile_transfer::remote::literal;

use super::answer::{Answer, RowId, is_close, is_float};
use super::session::Side;

/// The number of differing columns that are shown, and of those that identify their row.
const COLUMNS_MAX: usize = 4;
/// The length of the part of a value that is shown, and how much of that precedes the first difference.
const VALUE_BYTES_MAX: usize = 100;
const CONTEXT_BYTES: usize = 20;

/// Describes the first difference between the answers of the source and of the copy to `sql`.
pub async fn describe(sides: [&mut Side<'_>; 2], sql: &[u8], [expected, actual]: [&Answer; 2]) -> String {
    let columns = &expected.columns;
    if columns.len() != actual.columns.len() {
        let names = |answer: &Answer| {
            answer.columns.iter().map(|column| column.name_str().into_owned()).collect::<Vec<_>>().join(", ")
        };
        return format!("the columns are {} on the source and {} on Rutile", names(expected), names(actual));
    }
    let counts = format!("{} rows on the source, {} on Rutile", expected.count, actual.count);
    if let Some((theirs, ours)) = expected.found_rows.zip(actual.found_rows).filter(|(a, b)| a != b) {
        return format!("{counts}; FOUND_ROWS() is {theirs} on the source and {ours} on Rutile");
    }
    let mut wanted = expected.unmatched(actual);
    let mut number = None;
    if expected.is_same_multiset(actual)
        && let Some((index, rows)) = expected.first_mismatch(actual)
    {
        wanted = rows.map(|row| HashSet::from([row]));
        number = Some(index + 1);
    }
    let [source, copy] = sides;
    let theirs = find_row(source, sql, expected, &wanted[0], &[]).await;
    let ours = find_row(copy, sql, expected, &wanted[1], theirs.as_deref().unwrap_or_default()).await;
    let all = || 0..columns.len();
    match (theirs, ours) {
        (Some(theirs), Some(ours)) => format!("{counts}; {}", compare_rows(columns, &theirs, &ours, number)),
        (Some(row), None) => format!("{counts}; only the source has {}", show_row(columns, &row, all())),
        (None, Some(row)) => format!("{counts}; only Rutile has {}", show_row(columns, &row, all())),
        (None, None) => format!("{counts}; the rows that differ could not be read again"),
    }
}

/// Runs a query, and returns the first of the `wanted` rows that has the most values in common with `like`.
async fn find_row(
    side: &mut Side<'_>,
    sql: &[u8],
    expected: &Answer,
    wanted: &HashSet<RowId>,
    like: &[Value],
) -> Option<Vec<Value>> {
    if wanted.is_empty() {
        return None;
    }
    let mut best: Option<(usize, Vec<Value>)> = None;
    let mut visit = |id: RowId, row: &[Value]| {
        let common = row.iter().zip(like).filter(|(a, b)| a == b).count();
        if wanted.contains(&id) && best.as_ref().is_none_or(|(most, _)| common > *most) {
            best = Some((common, row.to_vec()));
        }
    };
    side.run_visiting(sql, Some(expected), false, &mut visit).await.ok()?;
    best.map(|(_, row)| row)
}

/// Names the columns in which two rows differ, with both values. The rows are identified by their `number`,
/// or else by their other columns.
fn compare_rows(columns: &[Column], theirs: &[Value], ours: &[Value], number: Option<usize>) -> String {
    let float = |value: &Value| std::str::from_utf8(bytes(value)?).ok()?.parse::<f64>().ok();
    let (same, differing): (Vec<usize>, Vec<usize>) = (0..columns.len()).partition(|&index| {
        let floats = float(&theirs[index]).zip(float(&ours[index])).filter(|_| is_float(&columns[index]));
        theirs[index] == ours[index] || floats.is_some_and(|(a, b)| is_close(a, b))
    });
    let mut terms = Vec::new();
    for &index in differing.iter().take(COLUMNS_MAX) {
        let [a, b] = [theirs, ours].map(|row| bytes(&row[index]).unwrap_or_default());
        let common_bytes = a.iter().zip(b).take_while(|(a, b)| a == b).count();
        let is_long = a.len().max(b.len()) > VALUE_BYTES_MAX;
        let start = if is_long { common_bytes.saturating_sub(CONTEXT_BYTES) } else { 0 };
        let [a, b] = [theirs, ours].map(|row| show_value(&row[index], start));
        terms.push(format!("column {} is {a} on the source and {b} on Rutile", columns[index].name_str()));
    }
    let row = match number {
        Some(number) => format!("in row {number}, "),
        None if same.is_empty() => String::new(),
        None => format!("in the row {}, ", show_row(columns, theirs, same.into_iter())),
    };
    format!("{row}{}", terms.join(", "))
}

fn bytes(value: &Value) -> Option<&[u8]> {
    if let Value::Bytes(bytes) = value { Some(bytes) } else { None }
}

fn show_row(columns: &[Column], row: &[Value], indexes: impl Iterator<Item = usize>) -> String {
    let term = |index: usize| format!("{} = {}", columns[index].name_str(), show_value(&row[index], 0));
    format!("({})", indexes.take(COLUMNS_MAX).map(term).collect::<Vec<_>>().join(", "))
}

/// Returns the literal of a part of a value, from about the offset `start`.
fn show_value(value: &Value, start: usize) -> String {
    let Some(bytes) = bytes(value) else { return "NULL".to_owned() };
    let end = bytes.len().min(start + VALUE_BYTES_MAX);
    let shown = match std::str::from_utf8(bytes) {
        Ok(text) => literal(&text[text.floor_char_boundary(start)..text.floor_char_boundary(end)]),
        Err(_) => format!("X'{}'", hex::encode(&bytes[start..end])),
    };
    format!("{}{shown}{}", if start > 0 { "…" } else { "" }, if end < bytes.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use mysql_async::consts::ColumnType;

    use super::*;

    #[test]
    fn long_values_are_shown_where_they_differ() {
        let columns = [b"f", b"t"].map(|name| Column::new(ColumnType::MYSQL_TYPE_DOUBLE).with_name(name));
        let row = |float: &str, end: &str| [Value::from(float), Value::from("é".repeat(200) + end)];
        let shown = compare_rows(&columns, &row("0.3", "a"), &row("0.30000000000000004", "b"), None);
        let start = "é".repeat(10);
        assert_eq!(
            shown,
            format!(
                "in the row (f = '0.3'), column t is …'{start}a' on the source and …'{start}b' on Rutile"
            )
        );
    }
}
