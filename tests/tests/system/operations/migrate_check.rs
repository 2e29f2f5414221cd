//! `rutile migrate check`.

use anyhow::{Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

use super::machines::{MySql, Shell, expect_contains, expect_failure, sql};
use super::migrate::{PASSWORD, create_mover, start_mariadb};

/// WordPress's habits: its own `sql_mode`, zero dates, and loose grouping.
const WORDPRESS: &str = "CREATE DATABASE wp; USE wp; SET NAMES utf8mb4 COLLATE utf8mb4_unicode_520_ci;
    SET SESSION sql_mode = 'NO_ENGINE_SUBSTITUTION';
    CREATE TABLE wp_posts (ID BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY, post_name VARCHAR(200) NOT NULL DEFAULT '',
      post_date DATETIME NOT NULL DEFAULT '0000-00-00 00:00:00', KEY (post_name(191))) COLLATE utf8mb4_unicode_520_ci;
    INSERT INTO wp_posts (post_name, post_date) VALUES ('hello', '0000-00-00 00:00:00');
    SELECT SQL_CALC_FOUND_ROWS ID FROM wp_posts GROUP BY post_name ORDER BY post_date DESC LIMIT 0, 10;
    SHOW FULL COLUMNS FROM wp_posts;
    CREATE TEMPORARY TABLE scratch (id INT); INSERT INTO scratch VALUES (1); SELECT * FROM scratch;
    CREATE DATABASE other; CREATE TABLE other.t (id INT); SELECT * FROM other.t";

fn check(shell: &Shell, port: u16, arguments: &str) -> Result<String> {
    let command = format!("rutile migrate check --source mysql://mover@127.0.0.1:{port}/wp {arguments}");
    shell.run(&format!("RUTILE_SOURCE_PASSWORD={PASSWORD} timeout 120 {command} 2>&1"))
}

/// Runs a check that must find problems, and returns its report.
fn problems(shell: &Shell, port: u16, arguments: &str) -> Result<String> {
    let Err(error) = check(shell, port, &format!("{arguments} >report")) else {
        anyhow::bail!("no problem: {}", shell.run("cat report")?)
    };
    let report = shell.run("cat report")?;
    ensure!(report.contains("problem: ") && !report.contains(PASSWORD), "{error:#}: {report}");
    Ok(report)
}

#[test]
fn mariadb_with_a_log() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let port = server.port;
    let log = shell.path("general.log");
    create_mover(port)?;
    sql(port, &format!("SET GLOBAL general_log_file = '{log}', GLOBAL general_log = ON"))?;
    sql(port, WORDPRESS)?;
    sql(port, "USE wp; SET sql_mode = 'NO_AUTO_CREATE_USER'; SELECT 1 INTO OUTFILE '../written'")?;
    expect_failure(sql(port, "USE wp; SELECT no_such_function(1)"), "ERROR 1305")?;
    expect_contains(&check(&shell, port, "--log general.log")?, "No problems found")?;

    sql(
        port,
        "USE wp; CREATE SEQUENCE numbers; CREATE TABLE tokens (token UUID) ENGINE = MyISAM;
         DELETE FROM wp_posts WHERE ID = 7 RETURNING ID; DELETE FROM wp_posts WHERE ID = 8 RETURNING ID;
         XA START 'x'; DELETE FROM wp_posts; XA END 'x'; XA PREPARE 'x'; XA ROLLBACK 'x';
         CREATE TABLE authors (id INT PRIMARY KEY); SELECT * FROM authors;
         CREATE TABLE unused (token UUID);
         CREATE TABLE books (author INT, FOREIGN KEY (author) REFERENCES authors (id));
         CREATE TABLE photos (author INT, FOREIGN KEY (author) REFERENCES authors (id) ON DELETE CASCADE);
         SET GLOBAL binlog_format = MIXED",
    )?;
    let cluster = Playground::start()?;
    sql(
        cluster.ports.sql,
        "CREATE DATABASE wp; CREATE TABLE wp.mine (id INT); SET GLOBAL div_precision_increment = 9",
    )?;
    expect_failure(check(&shell, port, "--include wp.autors"), "have no table wp.autors")?;
    let options =
        format!("--log general.log --exclude wp.authors,wp.unused --server 127.0.0.1:{}", cluster.ports.sql);
    let report = problems(&shell, port, &options)?;
    ensure!(!report.contains("wp.unused") && !report.contains("doesn't exist"), "{report}");
    for words in [
        "warning: wp.books refers to wp.authors, and only one of them is followed",
        "problem: wp.photos has a cascading foreign key to wp.authors",
        "numbers",
        "problem: run 2 times",
        "two-phase XA transactions;",
        "binlog_format = 'ROW'",
        "wp.tokens.token (uuid becomes",
        "wp.tokens (MyISAM)",
        "to be empty: wp",
        "the source lacks these accounts of the cluster: 'root'@'%'",
        "SET GLOBAL div_precision_increment = 4;",
    ] {
        expect_contains(&report, words)?;
    }
    Ok(())
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn mysql_with_digest_samples() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MySql::start(&shell, "--performance-schema=ON")?;
    create_mover(server.port)?;
    sql(
        server.port,
        &format!("{WORDPRESS}; SELECT ID FROM wp_posts WHERE post_name = '{}'", "x".repeat(2000)),
    )?;
    let report = check(&shell, server.port, "")?;
    expect_contains(&report, "no complete samples of 1 statement")?;
    expect_contains(&report, "RELOAD to remove that replication")?;

    sql(
        server.port,
        "CREATE VIEW wp.outside AS SELECT * FROM other.t; REVOKE REPLICATION SLAVE ON *.* FROM mover",
    )?;
    let report = problems(&shell, server.port, "")?;
    expect_contains(&report, "problem: skipped VIEW `wp`.`outside`")?;
    expect_contains(&report, "needs the REPLICATION SLAVE privilege")
}
