//! The tables of the system databases, compared with those of MySQL 8.4.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::process::Playground;

use super::sessions::error_code;

/// Each table of MySQL with the result of [`CHECKSUMS`]. `codegen/system_schema.py` records it.
const MYSQL_TABLES: &str = include_str!("system_tables.txt");
const CHECKSUMS: &str = "SELECT CONCAT_WS(' ', table_schema, table_name, COUNT(*), \
    SUM(CRC32(CONCAT_WS(' ', ordinal_position, column_name, column_type, is_nullable, collation_name)))) \
    FROM information_schema.columns \
    WHERE table_schema IN ('mysql', 'performance_schema', 'sys') AND extra <> 'INVISIBLE' \
    GROUP BY table_schema, table_name";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn system_tables_match_mysql() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY, v INT, KEY (v))").await?;
    conn.query_drop("BEGIN; INSERT INTO t VALUES (1, 1); COMMIT; PREPARE p FROM 'DO 1'").await?;
    conn.query_drop("CREATE USER u COMMENT 'text'; GRANT SELECT (v), INSERT ON test.t TO u").await?;
    ensure!(error_code(&mut conn, "INSERT INTO t VALUES (1, 1)").await? == 1062);
    let checksums: Vec<String> = conn.query(CHECKSUMS).await?;
    for line in MYSQL_TABLES.lines().filter(|line| !line.starts_with('#')) {
        let fields: Vec<&str> = line.split(' ').collect();
        let database = fields[0];
        let table = fields[1];
        // The types of `information_schema` are approximate.
        let is_same = database == "information_schema" || checksums.iter().any(|own| own == line);
        ensure!(is_same, "the columns of {database}.{table} differ from MySQL's");
        let query = format!("SELECT * FROM {database}.`{table}`");
        conn.query::<Row, _>(query.as_str()).await.with_context(|| query.clone())?;
    }
    for (query, expected) in [
        ("SELECT user_attributes->>'$.metadata.comment' FROM mysql.user WHERE user = 'u'", "text"),
        ("SELECT CONCAT(table_priv, ' ', column_priv) FROM mysql.tables_priv", "Insert Select"),
        (
            "SELECT n_rows FROM mysql.innodb_table_stats WHERE database_name = 'test' AND table_name = 't'",
            "1",
        ),
        ("SELECT sql_text FROM performance_schema.prepared_statements_instances", "DO 1"),
        (
            "SELECT sum_error_raised FROM performance_schema.events_errors_summary_global_by_error \
             WHERE error_number = 1062",
            "1",
        ),
        (
            "SELECT c.name FROM mysql.help_keyword k JOIN mysql.help_relation USING (help_keyword_id) \
             JOIN mysql.help_topic USING (help_topic_id) JOIN mysql.help_category c USING (help_category_id) \
             WHERE k.name = 'concat'",
            "String Functions",
        ),
    ] {
        let values: Vec<String> = conn.query(query).await.context(query)?;
        ensure!(values == [expected], "{query}: {values:?}");
    }
    show_engine_has_all_forms(&mut conn).await?;
    db.stop()
}

async fn show_engine_has_all_forms(conn: &mut Conn) -> Result<()> {
    for (engine, has_status) in
        [("InnoDB", true), ("PERFORMANCE_SCHEMA", true), ("ALL", true), ("MyISAM", false)]
    {
        for option in ["STATUS", "MUTEX", "LOGS"] {
            let rows: Vec<Row> = conn.query(format!("SHOW ENGINE {engine} {option}")).await?;
            ensure!(rows.is_empty() != (has_status && option == "STATUS"), "{engine} {option}: {rows:?}");
        }
    }
    ensure!(error_code(conn, "SHOW ENGINE unknown STATUS").await? == 1286);
    ensure!(error_code(conn, "SHOW ENGINE InnoDB unknown").await? == 1064);
    Ok(())
}
