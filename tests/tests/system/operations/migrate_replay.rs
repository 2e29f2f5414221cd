//! `rutile migrate replay`.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

use super::machines::{Shell, expect_contains, expect_failure, sql};
use super::migrate::{create_mover, migrate, start_arguments, start_mariadb};

/// Reads in the manner of WordPress, and then statements that must not reach the source.
const WORKLOAD: &str = "USE blog; SET NAMES utf8mb4 COLLATE utf8mb4_unicode_520_ci; SELECT @@SESSION.sql_mode;
    SET SESSION sql_mode = 'NO_AUTO_CREATE_USER,PIPES_AS_CONCAT', @wanted = 'secret';
    SELECT id || '', NOW() FROM posts WHERE title = @wanted OR title = 'secret<';
    SELECT SQL_CALC_FOUND_ROWS id FROM posts ORDER BY day DESC LIMIT 0, 2; SELECT FOUND_ROWS();
    SELECT id FROM posts ORDER BY place; SELECT RAND(), VERSION(); SELECT 1 AS `<script>`;
    SELECT id, twice(place) AS doubled FROM posts;
    SELECT bump(); SELECT * FROM bumping; SET @n = bump(); UPDATE hits SET n = n + 1; SELECT GET_LOCK('a', 0)";

#[test]
fn replay_finds_planted_differences_and_leaves_the_source_alone() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let db = Playground::start()?;
    let from = server.port;
    let to = db.ports.sql;
    let general = shell.path("general.log");
    let slow = shell.path("slow.log");
    let page = shell.path("replay.html");
    create_mover(from)?;
    sql(
        from,
        "SET GLOBAL log_bin_trust_function_creators = ON; CREATE DATABASE blog; USE blog;
         CREATE TABLE posts (id INT PRIMARY KEY, title TEXT, day DATE, place INT, KEY (day));
         INSERT INTO posts SELECT seq, 'secret', '2020-01-01', seq FROM seq_1_to_5;
         CREATE TABLE hits (n INT) ENGINE = MyISAM; INSERT INTO hits VALUES (0);
         DELIMITER //
         CREATE FUNCTION bump() RETURNS INT BEGIN UPDATE hits SET n = n + 1; RETURN 1; END//
         DELIMITER ;
         CREATE FUNCTION twice(n INT) RETURNS INT RETURN 2 * n;
         CREATE VIEW bumping AS SELECT bump() AS b",
    )?;
    sql(from, &format!("SET GLOBAL general_log_file = '{general}', GLOBAL slow_query_log_file = '{slow}'"))?;
    sql(from, "SET GLOBAL general_log = ON, GLOBAL slow_query_log = ON")?;
    sql(from, &format!("SET long_query_time = 0; {WORKLOAD}"))?;
    sql(from, "SET GLOBAL general_log = OFF, GLOBAL slow_query_log = OFF")?;
    migrate(&shell, to, &start_arguments(from, "blog"))?;

    let hits = sql(from, "SELECT n FROM blog.hits")?;
    for log in [&general, &slow] {
        let report = migrate(&shell, to, &format!("replay {log} --html {page}"))?;
        expect_contains(&report, ", 0 different")?;
        expect_contains(&report, "3 that could write, lock or wait")?;
        let html = std::fs::read_to_string(&page)?;
        ensure!(
            html.contains("&lt;script&gt;") && !html.contains("secret") && !report.contains("secret"),
            "{html}"
        );
    }
    ensure!(sql(from, "SELECT n FROM blog.hits")? == hits);

    migrate(&shell, to, "stop")?;
    sql(to, "ADMIN ALLOW REPLICA WRITES; UPDATE blog.posts SET place = 9 WHERE id = 1")?;
    migrate(&shell, to, "start")?;
    let report =
        migrate(&shell, to, &format!("replay {slow} --show-data")).err().context("nothing differs")?;
    for words in [
        "different order: 1",
        "in row 1, column id is '1' on the source and '2' on Rutile",
        "in the row (id = '1'), column doubled is '2' on the source and '18' on Rutile",
    ] {
        expect_contains(&format!("{report:#}"), words)?;
    }
    sql(from, "REVOKE EXECUTE ON *.* FROM mover")?;
    expect_failure(migrate(&shell, to, &format!("replay {slow}")), "the source's account needs EXECUTE")?;

    let entry =
        "# User@Host: a[a] @ h []  Id: 1\nSET timestamp=1;\nSELECT id FROM posts LIMIT 1 ROWS EXAMINED 9;\n";
    std::fs::write(&slow, entry)?;
    expect_failure(migrate(&shell, to, &format!("replay {slow}")), "syntax that Rutile refuses: 1")
}
