//! `rutile import` of dumps from a real MariaDB.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

use super::machines::{MariaDb, Shell, expect_contains, expect_failure, source, sql};

#[test]
fn translates_a_dump_or_lists_what_it_cannot() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MariaDb::start(&shell, "")?;
    let db = Playground::start()?;
    let from = server.port;
    let to = db.ports.sql;
    let dump = format!("mariadb-dump --no-defaults -h127.0.0.1 -uroot -P{from}");
    let import = format!("rutile import --server 127.0.0.1:{to}");
    sql(from, &std::fs::read_to_string(source("tests/clients/sql/mariadb.sql"))?)?;
    shell.run(&format!("{dump} --all-databases >all.sql; {dump} --system=users >users.sql"))?;

    // Without its comments, the dump does not say which server it is from.
    sql(from, "CREATE DATABASE z; CREATE SEQUENCE z.s; CREATE TABLE z.t (a INT) WITH SYSTEM VERSIONING")?;
    shell.run(&format!("{dump} --skip-comments --databases shop z | gzip >refused.sql.gz"))?;
    let refusal = shell.run(&format!("{import} refused.sql.gz")).err().context("a sequence was imported")?;
    for line in ["sequence z.s: sequences", "table z.t: system versioning", "nothing was imported"] {
        expect_contains(&format!("{refusal:#}"), line)?;
    }
    ensure!(sql(to, "SHOW DATABASES LIKE 'shop'")?.is_empty());

    let report = shell.run(&format!("{import} all.sql users.sql"))?;
    for line in [
        "translated: ENGINE=Aria becomes ENGINE=InnoDB (shop.log)",
        "translated: a foreign key to a non-unique index",
        "warning: collation utf8mb4_uca1400_ai_ci becomes utf8mb4_0900_ai_ci",
        "warning: type UUID",
        "warning: UNIQUE on TEXT",
    ] {
        expect_contains(&report, line)?;
    }
    let rows = "USE shop; SELECT *, hidden FROM item ORDER BY url; SELECT * FROM log ORDER BY entry; \
                SELECT COUNT(*) FROM exact WHERE url = 'A'";
    let expected = sql(from, rows)?;
    let imported = sql(to, rows)?;
    ensure!(imported == expected, "{imported}\ninstead of\n{expected}");

    let added = "USE shop; INSERT INTO item (url) VALUES ('b'); \
                 SELECT LENGTH(id), note, added IS NOT NULL FROM item JOIN log ON entry = url WHERE url = 'b'";
    expect_contains(&sql(to, added)?, "36\tENGINE=Aria\t1")?;
    expect_failure(sql(to, "INSERT INTO shop.item (url) VALUES ('A ')"), "Duplicate entry")?;
    expect_failure(sql(to, "INSERT INTO shop.discount VALUES (2)"), "foreign key constraint fails")?;
    let clerk = format!("mysql --no-defaults -h127.0.0.1 -P{to} -uclerk -psecret -Ne 'TABLE shop.discount'");
    expect_contains(&shell.run(&clerk)?, "1")
}
