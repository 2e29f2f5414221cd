//! `lower_case_table_names` as a property of a cluster and of its backups, and its effect on imports.

use anyhow::{Result, ensure};
use rutile_tests::process::{Playground, SqlServer};

use super::machines::{Shell, expect_contains, expect_failure, sql};

const SETTING: &str = "SELECT @@lower_case_table_names";

#[test]
fn servers_adopt_the_value_of_the_cluster_or_refuse_to_start() -> Result<()> {
    let mut db = Playground::start_with(&["--lower-case-table-names", "1"])?;
    let mut second = SqlServer::start(&db)?;
    ensure!(
        sql(second.port, &format!("CREATE TABLE test.T (a INT); SHOW TABLES IN test; {SETTING}"))? == "t\n1"
    );
    second.stop()?;
    let [port, status] = rutile_tests::ports::free()?;
    let conflicting = format!(
        "timeout 60 rutile sql --addr 127.0.0.1:{port} --status-addr 127.0.0.1:{status} --pd 127.0.0.1:{} \
         --lower-case-table-names 0",
        db.ports.pd
    );
    expect_failure(Shell::new()?.run(&conflicting), "the cluster was created with 1")?;
    db.stop()
}

#[test]
fn restores_and_imports_merge_nothing() -> Result<()> {
    let shell = Shell::new()?;
    let exact = Playground::start()?;
    let lower = Playground::start_with(&["--lower-case-table-names", "1"])?;
    let from = exact.ports.sql;
    let to = lower.ports.sql;
    let table = |name: &str, id: u32| {
        format!(
            "DROP TABLE IF EXISTS {name};\nCREATE TABLE {name} (id INT);\nINSERT INTO {name} VALUES ({id});\n"
        )
    };
    let dump = format!("CREATE DATABASE Shop;\nUSE Shop;\n{}{}", table("Users", 1), table("users", 2));
    std::fs::write(shell.dir().join("dump.sql"), dump)?;
    std::fs::write(
        shell.dir().join("rows.sql"),
        "INSERT INTO Shop.Users VALUES (3);\nINSERT INTO Shop.users VALUES (4);\n",
    )?;
    let import = |port: u16, file: &str| {
        shell.run(&format!("rutile import --server 127.0.0.1:{port} --checkpoint {file}.{port} {file}"))
    };
    import(from, "dump.sql")?;
    ensure!(sql(from, "TABLE Shop.Users; TABLE Shop.users")? == "1\n2");
    expect_failure(import(to, "dump.sql"), "--lower-case-table-names 0")?;
    expect_failure(import(to, "rows.sql"), "differ only in letter case")?;
    sql(to, "CREATE TABLE test.items (id INT); INSERT INTO test.items VALUES (5)")?;
    // The trigger makes the import wait for the rows before it, so the second attempt is a resumption.
    let trigger = "CREATE TRIGGER noted AFTER INSERT ON Earlier FOR EACH ROW DO 1;\n";
    let later = format!("USE test;\n{}{trigger}{}", table("Earlier", 1), table("Items", 6));
    std::fs::write(shell.dir().join("later.sql"), later)?;
    for _ in 0..2 {
        expect_failure(import(to, "later.sql"), "test.Items and the existing test.items differ")?;
    }
    ensure!(sql(to, "TABLE test.items; DROP TABLE test.items")? == "5");
    import(to, "later.sql")?;

    let url = format!("file://{}", shell.path("new"));
    sql(from, &format!("BACKUP DATABASE Shop TO '{url}'"))?;
    expect_contains(&shell.run(&format!("rutile backup verify {url}"))?, "is good")?;
    let restore =
        |options: &str| shell.run(&format!("rutile restore {url} --server 127.0.0.1:{to} {options}"));
    let overridden = |options: &str| restore(&format!("--ignore-lower-case-table-names {options}"));
    expect_failure(restore(""), "created with --lower-case-table-names 0")?;
    expect_failure(overridden("--database Shop --as Copy"), "copy.users' and 'copy.Users' differ")?;
    expect_failure(overridden("--table Shop.Users"), "'Shop' and 'shop' differ")?;
    overridden("--table Shop.Users --as Copy.First")?;
    ensure!(sql(to, "SHOW TABLES IN copy; TABLE COPY.FIRST")? == "first\n1");
    Ok(())
}
