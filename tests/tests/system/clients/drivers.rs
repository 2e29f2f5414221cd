//! Unmodified client programs and drivers, each against its own servers.

use std::process::Command;

use anyhow::{Result, ensure};
use rutile_tests::deployment::Deployment;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::tools::{build_java, clients_dir, python, run};

fn python_client(client: &str) -> Result<()> {
    ensure!(python().exists(), "{} is missing: run `make setup`", python().display());
    let mut db = Deployment::start()?;
    let script = clients_dir().join("python/work.py");
    run(Command::new(python()).arg(script).arg(client).arg(db.ports.sql.to_string()))?;
    db.stop()
}

#[test]
fn pymysql() -> Result<()> {
    python_client("pymysql")
}

#[test]
fn mysql_connector_python() -> Result<()> {
    python_client("connector")
}

#[test]
fn mysql_connector_python_prepared() -> Result<()> {
    python_client("connector_prepared")
}

#[test]
fn sqlalchemy() -> Result<()> {
    python_client("sqlalchemy")
}

#[test]
fn tikv_client_python() -> Result<()> {
    ensure!(python().exists(), "{} is missing: run `make setup`", python().display());
    let mut db = Deployment::start()?;
    let script = clients_dir().join("python/tikv_work.py");
    run(Command::new(python()).arg(script).arg(format!("127.0.0.1:{}", db.ports.pd)))?;
    db.stop()
}

#[test]
fn connector_j() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let target = tempfile::tempdir()?;
    let class_path = build_java("jdbc", "Work.java", target.path())?;
    let mut db = Deployment::start()?;
    run(Command::new("java").args(["-cp", &class_path, "rutile.Work"]).arg(db.ports.sql.to_string()))?;
    db.stop()
}

/// Runs `tests/clients/sql/tour.sql` through a command-line client and compares what it prints.
fn command_line(program: &str, db: &Deployment) -> Result<()> {
    let tour = std::fs::File::open(clients_dir().join("sql/tour.sql"))?;
    let expected = std::fs::read_to_string(clients_dir().join("sql/tour.out"))?;
    let printed = run(Command::new(program)
        .args(["-h", "127.0.0.1", "-u", "root", "--table", "--default-character-set=utf8mb4"])
        .arg(format!("-P{}", db.ports.sql))
        .stdin(tour))?;
    ensure!(printed == expected, "{program} printed\n{printed}\nand not\n{expected}");
    Ok(())
}

#[test]
fn mysql_command_line() -> Result<()> {
    let mut db = Deployment::start()?;
    command_line("mysql", &db)?;
    // Optionally test another client, such as MySQL's own.
    if let Ok(program) = std::env::var("MYSQL_CLIENT") {
        command_line(&program, &db)?;
    }
    run(Command::new("mysql")
        .args(["-h", "127.0.0.1", "-u", "root", "--default-auth=mysql_native_password", "-e", "DO 1"])
        .arg(format!("-P{}", db.ports.sql)))?;
    let denied = Command::new("mysql")
        .args(["-h", "127.0.0.1", "-u", "nobody", "-pwrong"])
        .arg(format!("-P{}", db.ports.sql))
        .args(["-e", "SELECT 1"])
        .output()?;
    let message = String::from_utf8_lossy(&denied.stderr).to_string();
    ensure!(message.contains("1045") && message.contains("Access denied for user 'nobody'@"), "{message}");
    db.stop()
}

/// LOAD DATA LOCAL INFILE through the command line.
#[test]
fn load_data_local() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("rows.csv");
    let rows: String = (0..5000).map(|i| format!("{i},\"name, {i}\",\\N\n")).collect();
    std::fs::write(&file, rows)?;
    let script = format!(
        "CREATE DATABASE l; USE l; CREATE TABLE t (id INT PRIMARY KEY, name VARCHAR(30), x INT); \
         LOAD DATA LOCAL INFILE '{}' INTO TABLE t FIELDS TERMINATED BY ',' OPTIONALLY ENCLOSED BY '\"'; \
         SELECT COUNT(*), SUM(id), MAX(name), COUNT(x) FROM t;",
        file.display()
    );
    let printed = run(Command::new("mysql")
        .args(["-h", "127.0.0.1", "-u", "root", "--local-infile=1", "-N", "-e", &script])
        .arg(format!("-P{}", db.ports.sql)))?;
    ensure!(printed.trim() == "5000\t12497500\tname, 999\t0", "{printed}");
    db.stop()
}

#[test]
fn sysbench_read_write() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Deployment::start()?;
    run(Command::new("mysql")
        .args(["-h", "127.0.0.1", "-u", "root", "-e", "CREATE DATABASE sbtest"])
        .arg(format!("-P{}", db.ports.sql)))?;
    let sysbench = |threads: &str, command: &str| {
        run(Command::new("sysbench")
            .args(["oltp_read_write", "--db-driver=mysql", "--mysql-host=127.0.0.1", "--mysql-user=root"])
            .arg(format!("--mysql-port={}", db.ports.sql))
            .args(["--mysql-db=sbtest", "--tables=2", "--table-size=2000", "--time=5", "--mysql-ssl=off"])
            .args([&format!("--threads={threads}"), command]))
    };
    sysbench("2", "prepare")?;
    let report = sysbench("16", "run")?;
    ensure!(report.contains("transactions:") && !report.contains("FATAL"), "{report}");
    sysbench("1", "cleanup")?;
    println!("{report}");
    db.stop()
}
