//! `rutile migrate verify`.

use anyhow::{Context, Result};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

use super::machines::{MySql, Shell, expect_contains, sql};
use super::migrate::{create_mover, migrate, start_arguments, start_mariadb};

/// `token` is the type of a key that the two sides may order differently.
fn finds_planted_differences(shell: &Shell, from: u16, token: &str) -> Result<()> {
    let db = Playground::start()?;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(
        from,
        &format!(
            "CREATE DATABASE d; USE d;
             CREATE TABLE kinds (id INT PRIMARY KEY, f FLOAT, j JSON, b BIT(9), g GEOMETRY, ts TIMESTAMP(3) NULL,
                 twice INT AS (id * 2), hidden INT INVISIBLE);
             INSERT INTO kinds (id, f, j, b, g, ts, hidden)
                 VALUES (1, 1.0000001, JSON_ARRAY(1.50, 1e0), 258, POINT(1, 2), NOW(3), 5), (2, NULL, NULL, 0, NULL, NULL, 6);
             CREATE TABLE tokens (kind ENUM('z', 'a'), id {token}, PRIMARY KEY (kind, id));
             INSERT INTO tokens VALUES ('z', UUID()), ('a', UUID());
             CREATE TABLE log (line TEXT);
             INSERT INTO log VALUES ('a'), ('a'), ('a'), (NULL)"
        ),
    )?;
    migrate(shell, to, &start_arguments(from, "d"))?;
    sql(from, "INSERT INTO d.kinds (id, f, j) VALUES (3, 0.1, JSON_ARRAY(2.50, 1e0))")?;
    // This stores -0, which MariaDB shows as 0.
    sql(from, "UPDATE d.kinds SET f = -1e-50 WHERE id = 3")?;
    expect_contains(&migrate(shell, to, "verify")?, "compared 9 rows in 3 tables: no differences")?;

    migrate(shell, to, "discard")?;
    let verify = format!("verify --source mysql://mover@127.0.0.1:{from}/d");
    expect_contains(&migrate(shell, to, &verify)?, "no differences")?;
    sql(from, "CREATE TABLE d.forgotten (id INT); ALTER TABLE d.tokens ADD note INT")?;
    sql(
        to,
        "USE d; UPDATE kinds SET f = 1, hidden = NULL WHERE id = 1; UPDATE kinds SET id = 4 WHERE id = 2;
         DELETE FROM log WHERE line = 'a' LIMIT 2",
    )?;
    let report = format!("{:#}", migrate(shell, to, &verify).err().context("the status is 0")?);
    for line in [
        "table d.forgotten exists only on the source",
        "column d.tokens.note exists only on the source",
        "id = 1: differs in f, hidden",
        "id = 2: missing on the cluster",
        "id = 4: extra on the cluster",
        "line = 'a': missing on the cluster (2 times)",
        "5 rows differ",
    ] {
        expect_contains(&report, line)?;
    }
    Ok(())
}

#[test]
fn against_mariadb() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    finds_planted_differences(&shell, server.port, "UUID")
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn against_mysql() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MySql::start(&shell, "")?;
    finds_planted_differences(&shell, server.port, "CHAR(36)")
}
