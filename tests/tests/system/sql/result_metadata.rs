//! Column definitions of result sets, compared with those that MySQL sends.

use anyhow::{Result, ensure};
use mysql_async::consts::ColumnFlags;
use mysql_async::prelude::Queryable;
use mysql_async::{Column, Row, Value};
use rutile_tests::process::Playground;

/// Statements, one per line. A query is followed by `> ` and MySQL's columns in the notation of [`describe`].
const SCRIPT: &str = include_str!("result_metadata.txt");
/// The character set id of binary strings and of values that are not text.
const BINARY_CHARSET: u16 = 63;

/// Formats a column as `type/length/decimals`, followed by one letter per flag and by `b` if it is not text.
fn describe(column: &Column) -> String {
    let letters = [
        (ColumnFlags::NOT_NULL_FLAG, 'N'),
        (ColumnFlags::UNSIGNED_FLAG, 'U'),
        (ColumnFlags::ZEROFILL_FLAG, 'Z'),
        (ColumnFlags::BLOB_FLAG, 'L'),
        (ColumnFlags::ENUM_FLAG, 'E'),
        (ColumnFlags::SET_FLAG, 'S'),
        (ColumnFlags::BINARY_FLAG, 'B'),
    ];
    let mut text = format!("{}/{}/{}", column.column_type() as u8, column.column_length(), column.decimals());
    text.extend(letters.iter().filter(|(flag, _)| column.flags().contains(*flag)).map(|(_, letter)| letter));
    if column.character_set() == BINARY_CHARSET {
        text.push('b');
    }
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn column_definitions_match_mysql() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s").await?;
    let mut differences = Vec::new();
    let mut lines = SCRIPT.lines().peekable();
    while let Some(sql) = lines.next() {
        let expected = lines.next_if(|line| line.starts_with("> ")).map_or("", |line| &line[2..]);
        let result = conn.query_iter(sql).await?;
        let actual = result.columns_ref().iter().map(describe).collect::<Vec<_>>().join(" ");
        result.drop_result().await?;
        if actual != expected {
            differences.push(format!("{sql}\n  MySQL:  {expected}\n  Rutile: {actual}"));
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_rows_have_the_width_of_the_reported_type() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, s TINYINT, u TINYINT UNSIGNED, d DATE)").await?;
    conn.query_drop("INSERT INTO t VALUES (1, -128, 255, '2024-05-06')").await?;
    for sql in [
        "SELECT COALESCE(s, u), COALESCE(u, s), s * 300, YEAR(d) FROM t",
        "SELECT DISTINCT COALESCE(s, u), COALESCE(u, s), s * 300, YEAR(d) FROM t",
        "SELECT MIN(s), MAX(u), MAX(s * 300), MAX(YEAR(d)) FROM t GROUP BY d",
        "SELECT s, u, s * 300, YEAR(d) FROM t UNION SELECT u, s, u, u FROM t WHERE id = 2",
    ] {
        let rows: Vec<Row> = conn.exec(sql, ()).await?;
        let values: Vec<Value> = rows.into_iter().flat_map(Row::unwrap).collect();
        ensure!(values == [-128, 255, -38_400, 2024].map(Value::Int), "{sql}: {values:?}");
    }
    Ok(())
}
