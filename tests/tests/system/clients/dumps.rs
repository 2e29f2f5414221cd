//! Round trips of mysqldump output with every kind of database object, and `rutile import` of dumps and table
//! files.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rutile_tests::deployment::Deployment;
use rutile_tests::process::binary;
use rutile_tests::tools::{clients_dir, run};

fn client(program: &str, db: &Deployment) -> Command {
    let mut command = Command::new(program);
    command.args(["-h127.0.0.1", "-uroot", &format!("-P{}", db.ports.sql)]);
    command
}

fn load(db: &Deployment, database: &str, file: &Path) -> Result<()> {
    run(client("mysql", db).args(["-e", &format!("CREATE DATABASE {database}")]))?;
    let file = File::open(file)?;
    run(client("mysql", db).args(["--default-character-set=utf8mb4", database]).stdin(file)).map(drop)
}

/// Runs `rutile import` with the given checkpoint file.
fn import(db: &Deployment, checkpoint: &Path, args: &[&str]) -> Result<String> {
    let server = format!("127.0.0.1:{}", db.ports.sql);
    run(Command::new(binary()?)
        .args(["import", "--server", &server, "--checkpoint", &checkpoint.to_string_lossy()])
        .args(args))
}

/// Returns the mysqldump programs to test: Debian's, and MySQL's own if `MYSQLDUMP` is set.
fn programs() -> Vec<String> {
    ["mysqldump".to_owned()].into_iter().chain(std::env::var("MYSQLDUMP")).collect()
}

/// Dumps to a file and returns its bytes, which need not be valid UTF-8.
fn dump(program: &str, db: &Deployment, args: &[&str], to: &Path) -> Result<Vec<u8>> {
    let out = File::create(to)?;
    let output = client(program, db).args(["--skip-comments"]).args(args).stdout(out).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success() && !stderr.contains("rror"), "{program} {args:?}: {stderr}");
    std::fs::read(to).context("read the dump")
}

/// Runs the routines and triggers of `all_there_is.sql` in a copy of its database, and checks that it has the
/// events.
fn check_programs(db: &Deployment, database: &str) -> Result<()> {
    let statements = "INSERT INTO stock VALUES (2, -1); SET @added = 1; CALL restock(3, @added, @note);
        SELECT @added, @note;
        SELECT * FROM calls_function ORDER BY id;
        SELECT GROUP_CONCAT(entry ORDER BY id) FROM stock_log;
        SELECT event_name, status FROM information_schema.events WHERE event_schema = DATABASE() ORDER BY 1";
    let output =
        run(client("mysql", db).args(["--default-character-set=utf8mb4", "-N", "-e", statements, database]))?;
    let expected = "7\tfertig; grün\n1\t16.0\n2\t6.0\nnew 1,new 2,from 5,to 8,from 0,to 3\n\
                    nightly\tENABLED\nonce\tDISABLED\n";
    ensure!(output == expected, "{output}");
    Ok(())
}

/// A dump loads with the client and with `rutile import`. The copies dump to the same bytes, and their
/// programs run.
#[test]
fn dumps_round_trip() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let first = dir.path().join("first.sql");
    let second = dir.path().join("second.sql");
    load(&db, "all_there_is", &clients_dir().join("sql/all_there_is.sql"))?;
    let mut copies = 0;
    for program in programs() {
        for options in [
            &["--single-transaction"][..],
            &["--lock-all-tables", "--hex-blob", "--no-tablespaces"],
            &["--skip-extended-insert", "--complete-insert", "--order-by-primary"],
        ] {
            let options = &[options, &["--routines", "--events", "--triggers"]].concat()[..];
            copies += 1;
            let copy = format!("copy_{copies}");
            let imported = format!("imported_{copies}");
            let dumped = dump(&program, &db, &[options, &["all_there_is"]].concat(), &first)?;
            load(&db, &copy, &first)?;
            run(client("mysql", &db).args(["-e", &format!("CREATE DATABASE {imported}")]))?;
            import(
                &db,
                &dir.path().join("checkpoint"),
                &["--database", &imported, &first.to_string_lossy()],
            )?;
            ensure!(dumped.len() > 10_000, "{program} {options:?} has written {} bytes", dumped.len());
            for copy in [copy, imported] {
                let again = dump(&program, &db, &[options, &[copy.as_str()]].concat(), &second)?;
                let a = String::from_utf8_lossy(&dumped);
                let b = String::from_utf8_lossy(&again);
                let differs = a.lines().zip(b.lines()).find(|(a, b)| a != b);
                ensure!(dumped == again, "{program} {options:?} {copy}: {differs:?}");
                check_programs(&db, &copy).with_context(|| format!("{program} {options:?} {copy}"))?;
            }
        }
    }
    db.stop()
}

#[test]
fn import_into_another_cluster_refuses_the_checkpoint() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("dump.sql");
    let checkpoint = dir.path().join("checkpoint");
    std::fs::write(
        &file,
        "CREATE DATABASE shop; USE shop;\nCREATE TABLE item (id INT PRIMARY KEY);\nINSERT INTO item VALUES (1);\n\
         CREATE TABLE sale (id INT PRIMARY KEY);\nINSERT INTO sale VALUES (1),(1);\n",
    )?;
    for expected in ["Duplicate entry", "into another cluster"] {
        let mut db = Deployment::start()?;
        let error = import(&db, &checkpoint, &[&file.to_string_lossy()]).err().context(expected)?;
        ensure!(format!("{error:#}").contains(expected), "{error:#}");
        db.stop()?;
    }
    Ok(())
}

/// Tables are imported atomically. After a failure, the same command resumes with the remaining ones.
#[test]
fn import_resumes_from_checkpoint() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("dump.sql");
    let checkpoint = dir.path().join("checkpoint");
    let query = |statement: &str| run(client("mysql", &db).args(["-N", "-e", statement]));
    let text = |value: &str| {
        format!(
            "CREATE DATABASE IF NOT EXISTS shop; USE shop;\nDROP TABLE IF EXISTS item;\nCREATE TABLE item (id INT PRIMARY \
             KEY, name TEXT, data BLOB);\nINSERT INTO item VALUES (1,'a\\tb;''c',0x00FF),(2,NULL,_binary 'x');\n\
             DROP TABLE IF EXISTS sale;\nCREATE TABLE sale (id INT PRIMARY KEY);\nINSERT INTO sale VALUES (1),\n({value});\n"
        )
    };
    let file_name = file.to_string_lossy().into_owned();
    std::fs::write(&file, text("1"))?;
    let failed = import(&db, &checkpoint, &[&file_name]).err().map(|error| format!("{error:#}"));
    let failed = failed.unwrap_or_default();
    ensure!(failed.contains("Duplicate entry '1' for key 'sale.PRIMARY'"), "{failed}");
    query("UPDATE shop.item SET name = 'kept' WHERE id = 2")?;
    std::fs::write(&file, text("2"))?;
    import(&db, &checkpoint, &[&file_name])?;
    let items = query("SELECT id, name, HEX(data) FROM shop.item")?;
    ensure!(items == "1\ta\\tb;'c\t00FF\n2\tkept\t78\n", "{items:?}");
    ensure!(query("SELECT COUNT(*) FROM shop.sale")? == "2\n");
    ensure!(!checkpoint.exists(), "the checkpoint is still there");

    let csv = dir.path().join("shop.item.csv");
    std::fs::write(&csv, "id,name\n3,\"x, \"\"y\"\"\"\n4,-\n")?;
    let csv = csv.to_string_lossy().into_owned();
    ensure!(import(&db, &checkpoint, &["--header", &csv]).is_err(), "the table had rows");
    import(&db, &checkpoint, &["--header", "--append", "--null", "-", &csv])?;
    let items = query("SELECT id, name FROM shop.item WHERE id > 2")?;
    ensure!(items == "3\tx, \"y\"\n4\tNULL\n", "{items:?}");
    db.stop()
}

/// A dump from a case-sensitive server must not replace one table with another, with any client or on a
/// second attempt.
#[test]
fn refuses_names_that_differ_in_case() -> Result<()> {
    let mut db = Deployment::start_configured("[sql]\nlower-case-table-names = 2\n")?;
    let dir = tempfile::tempdir()?;
    let table = |name: &str, id: u32| {
        format!(
            "DROP TABLE IF EXISTS `{name}`;\nCREATE TABLE `{name}` (id INT);\nINSERT INTO `{name}` VALUES ({id});\n"
        )
    };
    let database =
        |name: &str| format!("CREATE DATABASE /*!32312 IF NOT EXISTS*/ `{name}`;\nUSE `{name}`;\n");
    for (number, second) in
        [table("users", 2), database("{APP}") + &table("Users", 2)].into_iter().enumerate()
    {
        for uses_client in [true, false] {
            let name = format!("app{number}_{uses_client}");
            let file = dir.path().join("dump.sql");
            let checkpoint = dir.path().join(&name);
            let second = second.replace("{APP}", &name.to_uppercase());
            std::fs::write(&file, database(&name) + &table("Users", 1) + &second)?;
            for _ in 0..2 {
                let loaded = if uses_client {
                    run(client("mysql", &db).stdin(File::open(&file)?))
                } else {
                    import(&db, &checkpoint, &[&file.to_string_lossy()])
                };
                let error = format!("{:#}", loaded.err().context("the dump was loaded")?);
                ensure!(error.contains("differ only in letter case"), "{error}");
            }
            let query = format!("SELECT COUNT(*) FROM {name}.Users WHERE id = 2");
            ensure!(run(client("mysql", &db).args(["-N", "-e", &query]))? == "0\n");
        }
    }
    db.stop()
}

/// Stored programs keep their settings, and imported rows fire no triggers.
#[test]
fn imports_stored_programs() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("dump.sql");
    let text = "CREATE DATABASE shop; USE shop; CREATE TABLE item (id INT); CREATE TABLE audit (id INT);\n\
                SET sql_mode = 'PIPES_AS_CONCAT,NO_AUTO_CREATE_USER';\nDELIMITER $$\n\
                CREATE TRIGGER noted AFTER INSERT ON item FOR EACH ROW\n\
                BEGIN INSERT INTO audit VALUES (NEW.id || 0); END$$\nDELIMITER ;\n\
                INSERT INTO item VALUES (1);\n";
    std::fs::write(&file, text)?;
    import(&db, &dir.path().join("checkpoint"), &[&file.to_string_lossy()])?;
    let statements = "INSERT INTO shop.item VALUES (2); SELECT * FROM shop.audit";
    let audit = run(client("mysql", &db).args(["-N", "-e", statements]))?;
    ensure!(audit == "20\n", "{audit:?}");
    db.stop()
}

/// CSV and Parquet files, compressed or not. Invalid values leave the table unchanged.
#[test]
fn imports_csv_and_parquet() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let checkpoint = dir.path().join("checkpoint");
    let query = |statement: &str| run(client("mysql", &db).args(["-N", "-e", statement]));
    let import = |args: &[&str]| import(&db, &checkpoint, args);
    let import_error =
        |args: &[&str]| import(args).err().map(|error| format!("{error:#}")).context("the import succeeded");
    let goods = clients_dir().join("tables/goods.parquet").to_string_lossy().into_owned();

    query("CREATE DATABASE shop")?;
    let unknown = import_error(&["--database", "shop", &goods])?;
    let (_, definition) = unknown.split_once("CREATE TABLE").context("the error names no definition")?;
    let definition = definition.split_once(";").map_or(definition, |(definition, _)| definition);
    query(&format!("CREATE TABLE {definition}; ALTER TABLE shop.goods ADD PRIMARY KEY (id)"))?;
    import(&["--database", "shop", &goods])?;
    let rows = query(
        "SET time_zone = '+02:00'; SELECT id, name, kind, price, weight, big, in_store, made, sold, seen, HEX(picture) FROM shop.goods",
    )?;
    let expected = "1\tnail\ta\t1.05\t0.1\t18446744073709551615\t1\t2024-02-29\t2024-02-29 23:59:59.123456\t\
                    2024-02-29 14:00:00.000000\t00FF0A\n\
                    2\ttab\\t and 'quote' \\\\ é\tb\t-0.50\t1e300\t0\t0\t1969-12-31\tNULL\tNULL\t\n\
                    3\tNULL\ta\tNULL\t-2.5\tNULL\tNULL\tNULL\t1000-01-01 00:00:00.000000\t\
                    2030-01-01 02:00:00.000000\tNULL\n";
    ensure!(rows == expected, "{rows}");

    let csv = dir.path().join("shop.sale.csv");
    std::fs::write(&csv, "1,2.239\n2,many\n")?;
    run(Command::new("gzip").arg(&csv))?;
    let csv = format!("{}.gz", csv.display());
    query("CREATE TABLE shop.sale (id INT PRIMARY KEY, amount DECIMAL(5,2) NOT NULL)")?;
    let error = import_error(&[&csv])?;
    ensure!(error.contains("'many' for column 'amount' at row 2") && error.contains("--lenient"), "{error}");
    ensure!(query("SELECT COUNT(*) FROM shop.sale")? == "0\n");
    query("INSERT INTO shop.sale VALUES (3, 1)")?;
    ensure!(import(&["--append", &csv]).is_err(), "'many' is no number");
    ensure!(query("SELECT * FROM shop.sale")? == "3\t1.00\n", "a rejected import left rows behind");
    import(&["--append", "--lenient", &csv])?;
    let rows = query("SELECT * FROM shop.sale")?;
    ensure!(rows == "1\t2.24\n2\t0.00\n3\t1.00\n", "{rows}");
    db.stop()
}

/// PostgreSQL and SQLite dumps are imported with their keys and constraints.
#[test]
fn imports_postgres_and_sqlite_dumps() -> Result<()> {
    let mut db = Deployment::start()?;
    let dir = tempfile::tempdir()?;
    let query = |statement: &str| run(client("mysql", &db).args(["-N", "-e", statement]));
    for dialect in ["postgres", "sqlite"] {
        let file = clients_dir().join(format!("sql/shop.{dialect}.sql")).to_string_lossy().into_owned();
        import(&db, &dir.path().join("checkpoint"), &["--dialect", dialect, "--database", dialect, &file])?;
        let suppliers = query(&format!("SELECT * FROM {dialect}.supplier"))?;
        ensure!(
            suppliers == "1\tSmith & Sons\t1999-12-31\n2\tO'Neil\tNULL\n3\tsmith & sons\tNULL\n",
            "{suppliers}"
        );
        let items = query(&format!(
            "SELECT id, supplier, name, price, weight, HEX(picture), note, made, in_store FROM {dialect}.item"
        ))?;
        let made = if dialect == "postgres" { ".123456" } else { ".000000" };
        let first = format!(
            "1\t1\tnail \\\\ with backslash\t0.05\t0.0015\t00FF0A\ttwo\\nlines\\tand a tab\t2024-02-29 12:00:00{made}\t1\n2\t2\tÉmile\tNULL\t-2.5\tNULL\t"
        );
        ensure!(items.starts_with(&first), "{dialect}: {items}");
        ensure!(
            query(&format!("SELECT COUNT(*) FROM {dialect}.tag JOIN {dialect}.item ON item = id"))? == "3\n"
        );
        query(&format!("INSERT INTO {dialect}.supplier (name) VALUES ('next')"))?;
        ensure!(query(&format!("SELECT id FROM {dialect}.supplier WHERE name = 'next'"))? == "4\n");
        ensure!(
            query(&format!("INSERT INTO {dialect}.supplier (name) VALUES ('next')")).is_err(),
            "names are unique"
        );
        ensure!(
            query(&format!("UPDATE {dialect}.item SET supplier = 9")).is_err(),
            "there is no such supplier"
        );
        ensure!(query(&format!("UPDATE {dialect}.item SET price = -1")).is_err(), "prices are positive");
    }
    let rest = query("SELECT exact, seen, data, tags, code, feels, at, net FROM postgres.item WHERE id = 1")?;
    let expected = "1.234567890123450000000000000000\t2024-02-29 10:00:00.000000\t{\"a\": [1, \"x\\\\ty\"]}\t[\"a\", \"b c\"]\t\
                    a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11\thappy\t23:59:59.500000\t10.0.0.1/8\n";
    ensure!(rest == expected, "{rest}");
    db.stop()
}

/// A dump with `--all-databases` includes the `mysql` tables. Only the loading session sees them, and FLUSH
/// PRIVILEGES turns them into accounts.
#[test]
fn full_dump_imports_accounts() -> Result<()> {
    let mut db = Deployment::start()?;
    let query =
        |user: &[&str], statement: &str| run(client("mysql", &db).args(user).args(["-N", "-e", statement]));
    query(&[], "CREATE DATABASE shop; CREATE TABLE shop.item (id INT, name VARCHAR(5))")?;
    let file = File::open(clients_dir().join("sql/accounts.sql"))?;
    run(client("mysql", &db).args(["--default-character-set=utf8mb4"]).stdin(file))?;
    let users = query(&[], "SELECT user, host FROM mysql.user ORDER BY user")?;
    ensure!(users == "clerk\tlocalhost\nroot\t%\nsales\t%\nshop\t%\n", "{users}");
    let identity = query(&["-uclerk", "-psecret2"], "SELECT CURRENT_USER(), CURRENT_ROLE(); SHOW GRANTS")?;
    let expected = "clerk@localhost\t`sales`@`%`\n\
                    GRANT PROCESS ON *.* TO `clerk`@`localhost`\n\
                    GRANT BACKUP_ADMIN ON *.* TO `clerk`@`localhost`\n\
                    GRANT SELECT (`id`, `name`), UPDATE ON `shop`.`item` TO `clerk`@`localhost`\n\
                    GRANT `sales`@`%` TO `clerk`@`localhost`\n";
    ensure!(identity == expected, "{identity}");
    let grants = query(&[], "SHOW GRANTS FOR shop")?;
    ensure!(grants.contains("GRANT SELECT, INSERT ON `shop`.* TO `shop`@`%` WITH GRANT OPTION"), "{grants}");
    query(&[], "DROP USER shop")?;
    let dir = tempfile::tempdir()?;
    let accounts = clients_dir().join("sql/accounts.sql");
    import(&db, &dir.path().join("checkpoint"), &[&accounts.to_string_lossy()])?;
    ensure!(query(&[], "SHOW GRANTS FOR shop")? == grants);
    // Rutile's own dump can be loaded again.
    let full_dump = tempfile::NamedTempFile::new()?;
    dump("mysqldump", &db, &["--all-databases"], full_dump.path())?;
    run(client("mysql", &db).stdin(File::open(full_dump.path())?))?;
    db.stop()
}
