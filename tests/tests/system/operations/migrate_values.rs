//! A migration keeps every value, or refuses it. The oracle is what the source itself says of its values.

use anyhow::{Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{MySql, Shell, expect_contains, expect_failure, source, sql};
use super::migrate::{PASSWORD, create_mover, migrate, start_arguments, wait_until_equal};

/// The members of [`DOCUMENTS`]. MySQL 5.7 reveals the types of only the first eight.
const MEMBERS: [&str; 12] = [
    "date",
    "text",
    "time",
    "bytes",
    "bits",
    "price",
    "wide",
    "list[1][0]",
    "stamp",
    "exact",
    "id",
    "seventh",
];
/// Adds documents to a table with a key and to one without.
const DOCUMENTS: &str = "USE d; INSERT INTO keyed (j) SELECT JSON_OBJECT('date', DATE'2020-01-02', 'text', '2020-01-02',
        'time', TIME'-100:02:03.5', 'bytes', bytes, 'bits', bits, 'price', 19.90, 'wide', 12345678901234567.89,
        'list', JSON_ARRAY('01:02:03.000000', JSON_ARRAY(TIMESTAMP'2020-01-02 03:04:05')),
        'stamp', stamp, 'exact', 19.95, 'id', id, 'seventh', id / 7e0) FROM seed;
    INSERT INTO keyless (j) SELECT j FROM keyed ORDER BY id DESC LIMIT 2";

/// Returns the query of each document's text and of the types of some members.
fn documents_query(members: &[&str]) -> String {
    let types: Vec<String> = members.iter().map(|member| format!("JSON_TYPE(j->'$.{member}')")).collect();
    // MySQL 5.7 does not escape the line breaks of Base64.
    let text = r"REPLACE(CAST(j AS BINARY), '\n', '\\n')";
    let query =
        |table: &str| format!("SELECT v, {text}, {} FROM d.{table} ORDER BY 1, 2, 3;", types.join(", "));
    query("keyed") + &query("keyless")
}

fn check(shell: &Shell, from: u16, arguments: &str) -> Result<String> {
    let command = format!("rutile migrate check --source mysql://mover@127.0.0.1:{from}/d --no-accounts");
    shell.run(&format!("RUTILE_SOURCE_PASSWORD={PASSWORD} timeout 120 {command} {arguments} 2>&1"))
}

/// Waits until a running job stops for `reason`, and checks that it stops there again. Before that, `start` could
/// succeed with a lag that was measured before the last write.
fn expect_stop(shell: &Shell, to: u16, reason: &str) -> Result<()> {
    wait_until("the job stops", || expect_contains(&migrate(shell, to, "status")?, reason).map(|()| true))?;
    expect_failure(migrate(shell, to, "start"), reason)
}

/// Takes documents through the copy, the log and the way back. Returns the report of `verify`.
fn json_keeps_its_types(shell: &Shell, from: u16, to: u16, members: &[&str]) -> Result<String> {
    sql(
        from,
        "CREATE DATABASE d COLLATE utf8mb4_general_ci; USE d;
         CREATE TABLE seed (id INT UNSIGNED PRIMARY KEY, bytes BLOB, bits BIT(9), stamp TIMESTAMP(3) NULL);
         INSERT INTO seed VALUES (1, REPEAT('b', 100), 258, NOW(3)), (13, '', 0, NOW(3)), (29, x'ff', 1, NOW(3));
         CREATE TABLE keyed (id INT AUTO_INCREMENT PRIMARY KEY, j JSON, v INT DEFAULT 0);
         CREATE TABLE keyless (j JSON, v INT DEFAULT 0);
         INSERT INTO keyless (j) VALUES (JSON_ARRAY(1.5e0)), (JSON_ARRAY(1.50))",
    )?;
    sql(from, DOCUMENTS)?;
    migrate(shell, to, &start_arguments(from, "d"))?;
    sql(from, DOCUMENTS)?;
    // The other array is equal to this one.
    sql(from, "DELETE FROM d.keyless WHERE CAST(j AS CHAR) = '[1.50]'; UPDATE d.keyless SET v = 1")?;
    let query = documents_query(members);
    wait_until_equal(from, to, &query)?;
    let report = migrate(shell, to, "verify")?;

    // Without its types, a document has the same text.
    let set_date = |value: &str| {
        let update = format!("UPDATE d.keyed SET j = JSON_SET(j, '$.date', {value}) WHERE id = 2");
        sql(to, &format!("STOP REPLICA; ADMIN ALLOW REPLICA WRITES; {update}; START REPLICA"))
    };
    set_date("'2020-01-02'")?;
    expect_failure(migrate(shell, to, "verify"), "id = 2: differs in j")?;
    set_date("DATE'2020-01-02'")?;

    migrate(shell, to, "cutover --yes")?;
    sql(to, "UPDATE d.keyed SET v = 2; UPDATE d.keyless SET v = 2")?;
    wait_until_equal(from, to, &query)?;
    Ok(report)
}

fn text_changes_only_with_consent(shell: &Shell, from: u16, to: u16) -> Result<()> {
    sql(
        from,
        "CREATE DATABASE d; USE d; SET sql_mode = '';
         CREATE TABLE t (id INT PRIMARY KEY, czech TEXT CHARSET cp1250, japanese CHAR(4) CHARSET cp932, wide TEXT CHARSET ucs2);
         INSERT INTO t VALUES (1, x'8a', x'81e0', x'0061'), (7, x'8a81', NULL, NULL)",
    )?;
    let copied =
        "column czech of the row with id = 7 cannot be copied: Rutile cannot store the bytes 0x81 in cp1250";
    expect_failure(check(shell, from, "--data"), copied)?;
    expect_failure(migrate(shell, to, &start_arguments(from, "d")), copied)?;
    sql(from, "UPDATE d.t SET czech = x'8a' WHERE id = 7")?;
    migrate(shell, to, "start")?;

    sql(from, "INSERT INTO d.t VALUES (8, NULL, x'8790', NULL), (9, NULL, NULL, x'0061d800')")?;
    expect_stop(shell, to, "column japanese of the row with id = 8 cannot be copied")?;
    ensure!(sql(to, "SELECT COUNT(*) FROM d.t")? == "2");
    migrate(shell, to, "start --accept-changed-text")?;
    ensure!(
        sql(to, "SELECT HEX(japanese), wide FROM d.t WHERE id > 7 ORDER BY id")? == "81E0\tNULL\nNULL\ta?"
    );
    expect_contains(&migrate(shell, to, "verify")?, "d.t.japanese has text that Rutile cannot store")?;

    sql(from, "CREATE TABLE d.k (name CHAR(1) CHARSET cp1251 PRIMARY KEY); INSERT INTO d.k VALUES (x'98')")?;
    expect_stop(shell, to, "a key is never changed")?;
    discard(shell, from, to)
}

fn unusual_values_survive_or_stop_the_job(shell: &Shell, from: u16, to: u16) -> Result<()> {
    sql(
        from,
        "CREATE DATABASE d; USE d; SET sql_mode = '';
         CREATE TABLE t (id INT PRIMARY KEY, s SET('', '1'), e ENUM('', '0'), v INT);
         INSERT INTO t VALUES (1, 0, 0, 0), (2, 1, 1, 0), (3, 3, 2, 0);
         CREATE TABLE dates (day DATE, e ENUM('a'), f FLOAT(9, 3));
         INSERT INTO dates VALUES ('0000-00-00', 'a', 28.143)",
    )?;
    migrate(shell, to, &start_arguments(from, "d"))?;
    // MySQL has nothing to convert, so it does not look at the rows.
    sql(from, "ALTER TABLE d.dates CONVERT TO CHARACTER SET utf8mb4; UPDATE d.t SET v = 1 WHERE id = 2")?;
    wait_until_equal(from, to, "SELECT s + 0, e + 0, v FROM d.t ORDER BY id; SELECT * FROM d.dates")?;
    sql(
        to,
        "STOP REPLICA; ADMIN ALLOW REPLICA WRITES; UPDATE d.t SET s = 0, e = 1 WHERE id < 3; START REPLICA",
    )?;
    expect_failure(migrate(shell, to, "verify"), "id = 1: differs in e\n  id = 2: differs in s\n")?;
    sql(from, "SET sql_mode = ''; ALTER TABLE d.dates MODIFY f DOUBLE")?;
    expect_stop(shell, to, "may convert the values of the column in another way")?;
    discard(shell, from, to)
}

fn discard(shell: &Shell, from: u16, to: u16) -> Result<()> {
    migrate(shell, to, "discard")?;
    [from, to].into_iter().try_for_each(|port| sql(port, "DROP DATABASE d").map(drop))
}

fn create_cutover_account(port: u16) -> Result<()> {
    create_mover(port)?;
    sql(port, "GRANT ALL ON *.* TO mover").map(drop)
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn named_and_generated_values_of_mysql() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let server = MySql::start(&shell, "--gtid-mode=ON --enforce-gtid-consistency")?;
    let from = server.port;
    let to = db.ports.sql;
    create_cutover_account(from)?;
    text_changes_only_with_consent(&shell, from, to)?;
    unusual_values_survive_or_stop_the_job(&shell, from, to)?;
    let report = json_keeps_its_types(&shell, from, to, &MEMBERS)?;
    ensure!(!report.contains("note:"), "{report}");

    let generator = source("tests/clients/python/migration_generator.py");
    let arguments = format!("--mysql-port {from} --rutile-port {to} --seed 1 --rounds 2");
    shell.run(&format!("python -B {} {arguments} 2>&1", generator.display())).map(drop)
}

#[test]
#[cfg_attr(lacks = "mysql57", ignore = "needs the MySQL 5.7 of `make setup`")]
fn mysql_5_7_hides_some_json_types() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let server = MySql::start_release(&shell, Some("5.7.20"), "")?;
    create_cutover_account(server.port)?;
    let report = json_keeps_its_types(&shell, server.port, db.ports.sql, &MEMBERS[..8])?;
    sql(server.port, "STOP SLAVE")?;
    expect_contains(&report, "d.keyed.j was compared without some types")?;
    expect_contains(&check(&shell, server.port, "")?, "can differ in the copy of: d.keyed.j, d.keyless.j")
}
