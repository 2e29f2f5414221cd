//! Text means the same everywhere: the binary log has the statement that was authorized, MySQL and Rutile
//! read each other's text alike, and no password is shown. `TEXT_ROUNDS` and `TEXT_SEED` choose the random
//! statements.

mod generator;

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use mysql_async::binlog::events::{EventData, StatusVarVal};
use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, BinlogStreamRequest, Conn};
use rutile_parser::ast::Statement;
use rutile_parser::lexer::{Lexer, MarkupKind};
use rutile_parser::{ParseOptions, parse_one};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, connect};
use rutile_tests::tools::env_number;
use rutile_tests::wait::{TIMEOUT, wait_until};

use self::generator::{Case, Generator, MARKERS, OTHERS, PASSWORD, TABLES};
use super::machines::{MySql, Shell, expect_contains, sql};
use super::migrate::{create_mover, migrate, start_arguments, wait_until_equal};

/// The bits of two modes in the binary log.
const ANSI_QUOTES: u64 = 1 << 2;
const NO_BACKSLASH_ESCAPES: u64 = 1 << 20;
const LOG_EVERYTHING: &str =
    "SET GLOBAL rutile_binlog = ON, slow_query_log = ON, log_slow_admin_statements = ON, long_query_time = 0";
/// Lists the statements that other sessions can see.
const SHOWN_STATEMENTS: &str = "SHOW FULL PROCESSLIST; ADMIN SHOW DDL JOBS; USE performance_schema;
    SELECT sql_text, digest_text FROM events_statements_history; SELECT sql_text FROM prepared_statements_instances;
    SELECT query_sample_text, digest_text FROM events_statements_summary_by_digest";

fn rounds() -> Range<u64> {
    let first = env_number("TEXT_SEED", 0);
    first..first + env_number("TEXT_ROUNDS", 10)
}

impl Case {
    fn describe(&self) -> String {
        format!("in {} with sql_mode '{}': {}", self.charset, self.sql_mode, self.sent.escape_ascii())
    }

    async fn run(&self, conn: &mut Conn) -> Result<()> {
        conn.query_drop(format!(
            "SET sql_mode = '{}', character_set_client = {}",
            self.sql_mode, self.charset
        ))
        .await?;
        let Some(mode) = self.execution_mode else {
            return conn.query_drop(self.sent.as_slice()).await.with_context(|| self.describe());
        };
        let statement = conn.prep(self.sent.as_slice()).await.with_context(|| self.describe())?;
        conn.query_drop(format!("SET sql_mode = '{mode}'")).await?;
        conn.exec_drop(statement, ()).await.with_context(|| self.describe())
    }

    fn check_logged(&self, logged: &str, options: ParseOptions) -> Result<()> {
        ensure!(!logged.contains(PASSWORD));
        for (version, plain) in [(0, &self.for_rutile), (50_000, &self.for_mysql), (999_999, &self.for_mysql)]
        {
            let actual = tree(logged, options.with_source_version(version))?;
            let expected = tree(plain, ParseOptions::default())?;
            ensure!(actual == expected, "version {version} reads\n{actual}\ninstead of\n{expected}");
        }
        let markup = Lexer::new(logged.as_bytes(), options).with_mariadb_comments().markup();
        ensure!(markup.iter().all(|markup| markup.kind != MarkupKind::MariadbOpening));
        // SET PASSWORD is logged as a generated statement.
        ensure!(logged.starts_with("ALTER USER") || MARKERS.iter().all(|marker| logged.contains(marker)));
        Ok(())
    }
}

/// Returns the syntax tree of a statement, without the values of hashes and without its copies of the text.
fn tree(sql: &str, options: ParseOptions) -> Result<String> {
    let mut statement = parse_one(sql.as_bytes(), options)?.statement;
    if let Statement::CreateUser(create) | Statement::AlterUser(create) = &mut statement {
        for hash in create.users.iter_mut().filter_map(|(_, auth)| auth.hash.as_mut()) {
            hash.clear();
        }
    }
    let is_text =
        |line: &str| ["text: ", "parameter_text: ", "title: "].iter().any(|field| line.starts_with(field));
    Ok(format!("{statement:#?}").lines().map(str::trim).filter(|line| !is_text(line)).collect())
}

/// Returns the next statement of the binary log, and the options of its event.
async fn next_logged(stream: &mut BinlogStream) -> Result<(String, ParseOptions)> {
    loop {
        let event = tokio::time::timeout(TIMEOUT, stream.next()).await?.context("the log has ended")??;
        let Some(EventData::QueryEvent(query)) = event.read_data()? else { continue };
        let mut options = ParseOptions::default();
        for variable in query.status_vars().iter() {
            if let Ok(StatusVarVal::SqlMode(mode)) = variable.get_value() {
                options.ansi_quotes = mode.0 & ANSI_QUOTES != 0;
                options.no_backslash_escapes = mode.0 & NO_BACKSLASH_ESCAPES != 0;
            }
        }
        return Ok((String::from_utf8(query.query_raw().to_vec())?, options));
    }
}

fn expect_no_secret(text: &str) -> Result<()> {
    // The second is the start of a hash, and the third is the same in hexadecimal.
    let line =
        text.lines().find(|line| [PASSWORD, "$A$0", "24412430"].iter().any(|secret| line.contains(secret)));
    ensure!(line.is_none(), "a secret is shown: {line:?}");
    Ok(())
}

fn expect_no_logged_secret(db: &Playground) -> Result<()> {
    let slow_log = sql(db.ports.sql, "FLUSH SLOW LOGS; SELECT @@slow_query_log_file")?;
    for name in ["audit.log", &slow_log] {
        let read = || std::fs::read_to_string(db.data_dir().join(name));
        wait_until("the log is written", || Ok(read()?.contains("FLUSH SLOW LOGS")))?;
        expect_contains(&read()?, "<secret>")?;
        expect_no_secret(&read()?)?;
    }
    expect_no_secret(&db.log())
}

/// Returns the queries for the names, defaults and comments of a round's tables.
fn definitions(round: u64) -> String {
    let filter = format!("WHERE table_schema = 'd' AND table_name IN ('t{round}', 'e{round}')");
    format!(
        "SELECT HEX(column_name), HEX(column_comment), IF(column_name = 'a', '', HEX(column_default))
           FROM information_schema.columns {filter} ORDER BY 1;
         SELECT HEX(table_comment) FROM information_schema.tables {filter} ORDER BY 1;
         SELECT HEX(index_name), HEX(index_comment) FROM information_schema.statistics {filter} ORDER BY 1"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn logged_text_parses_to_the_authorized_tree() -> Result<()> {
    let db = Playground::start()?;
    sql(db.ports.sql, LOG_EVERYTHING)?;
    let mut stream = db.connect("").await?.get_binlog_stream(BinlogStreamRequest::new(7)).await?;
    let mut conn = db.connect("test").await?;
    for round in rounds() {
        let mut generator = Generator::new(round, false);
        for template in TABLES.iter().chain(&OTHERS) {
            let case = generator.case(template);
            case.run(&mut conn).await?;
            let (logged, options) = next_logged(&mut stream).await?;
            case.check_logged(&logged, options)
                .with_context(|| format!("TEXT_SEED={round}, {}\nis logged as {logged}", case.describe()))?;
        }
        expect_no_secret(&sql(db.ports.sql, SHOWN_STATEMENTS)?)?;
    }
    expect_no_logged_secret(&db)
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_shown_nowhere() -> Result<()> {
    let db = Playground::start()?;
    let port = db.ports.sql;
    sql(port, LOG_EVERYTHING)?;
    let mut conn = db.connect("test").await?;
    let long = format!("CREATE USER l /* {} */ IDENTIFIED BY '{}'", "x".repeat(900), PASSWORD.repeat(30));
    for (statement, is_valid) in [
        (long.as_str(), true),
        ("CREATE USER h IDENTIFIED WITH caching_sha2_password AS 0x24412430", false),
        ("CREATE USER c /*M! IDENTIFIED BY 'hunter2' */", true),
        ("PREPARE b FROM 'BACKUP DATABASE d TO ''x://k:hunter2@b'' ENCRYPTION_PASSWORD ''hunter2'''", true),
        ("EXECUTE b", false),
        ("PREPARE s FROM 'CREATE USER m IDENTIFIE BY ''hunter2'''", false),
        ("SET @text = CONCAT('CREATE USER d IDENTIFIED BY ', QUOTE('hunter2'))", true),
        ("PREPARE s FROM @text", true),
        ("EXECUTE s", true),
        ("CREATE TABLE t (a INT) PASSWORD 'hunter2' CONNECTION 'mysql://u:hunter2@h/d'", true),
        ("CHANGE REPLICATION SOURCE TO SOURCE_PASSWORD = 'hunter2', SOURCE_HOST = 'h'", true),
        ("RESET REPLICA ALL", true),
        ("SET sql_mode = 'NO_BACKSLASH_ESCAPES'", true),
        (r"CREATE PROCEDURE p() CREATE USER a IDENTIFIED BY '\', b IDENTIFIED BY 'hunter2'", true),
        (
            r"CREATE EVENT waits ON SCHEDULE AT NOW() DO BEGIN DO '\', SLEEP(600); SET PASSWORD = 'hunter2'; END",
            true,
        ),
        ("CREATE EVENT fails ON SCHEDULE AT NOW() DO PREPARE s FROM 'SET PASSWORD ''hunter2'''", true),
        (r"SET sql_mode = '', @a = '\', @b = 'SET PASSWORD = ''hunter2'''", true),
        ("CALL p()", true),
    ] {
        let result = conn.query_drop(statement).await;
        ensure!(result.is_ok() == is_valid, "{statement}: {result:?}");
        expect_no_secret(&sql(port, SHOWN_STATEMENTS)?)?;
    }
    wait_until("both events have started", || {
        Ok(db.log().contains("event failed") && sql(port, "SHOW FULL PROCESSLIST")?.contains("SLEEP(600)"))
    })?;
    expect_no_secret(&sql(port, SHOWN_STATEMENTS)?)?;
    expect_no_logged_secret(&db)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_runs_nothing_that_a_program_hides_in_a_dump() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    sql(port, "CREATE TABLE test.t (a INT); CREATE DATABASE loaded")?;
    for start in [
        "CREATE PROCEDURE p1() SELECT /*+ ' */ 1 -- '",
        "CREATE PROCEDURE p2() SELECT 1 --\x01",
        "CREATE PROCEDURE p3() SELECT 1 /* /*! */ -- */",
        r#"SET sql_mode = ANSI_QUOTES; CREATE PROCEDURE p4() SELECT 1 "a\" -- ""#,
        r"SET NAMES gbk; CREATE PROCEDURE p5() SELECT '\縗' -- '",
        "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW DO 1 /* c */ -- */",
    ] {
        db.connect("test").await?.query_drop(format!("{start} ;; CREATE DATABASE loot ;; DO 1\n, 2")).await?;
    }
    let login = format!("--no-defaults -h127.0.0.1 -P{port} -uroot");
    shell.run(&format!(
        "mysqldump {login} --routines test >dump.sql && mysql {login} --comments loaded <dump.sql"
    ))?;
    ensure!(sql(port, "SHOW DATABASES LIKE 'loot'")?.is_empty());
    Ok(())
}

#[test]
fn import_splits_a_dump_in_its_character_set() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    let dump = b"SET NAMES gbk;\nCREATE TABLE t (a TEXT);\nINSERT INTO t VALUES ('\xbf\\'), ('); DROP TABLE t; -- ');
DELIMITER ;;\nCREATE PROCEDURE p() SELECT '\xbf\\' -- ' ;; DROP TABLE t ;; SELECT 1\n, 2 ;;\n";
    std::fs::write(shell.path("dump.sql"), dump)?;
    shell.run(&format!("rutile import --server 127.0.0.1:{port} --database test dump.sql 2>&1"))?;
    ensure!(sql(port, "SELECT CHAR_LENGTH(a) FROM test.t ORDER BY 1")? == "1\n20");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs in `make soak`, with the MySQL server of `make setup`"]
async fn mysql_replica_reads_the_same() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let mysql = MySql::start(&shell, "--gtid-mode=ON --enforce-gtid-consistency=ON")?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    sql(port, "SET GLOBAL rutile_binlog = ON; CREATE DATABASE d")?;
    let setup = format!(
        "CREATE USER root; GRANT ALL ON *.* TO root; CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1',
           SOURCE_PORT = {port}, SOURCE_USER = 'root', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
    );
    sql(mysql.port, &setup)?;
    let mut conn = db.connect("d").await?;
    for round in rounds() {
        let mut generator = Generator::new(round, false);
        for template in TABLES.iter().chain(&OTHERS) {
            generator.case(template).run(&mut conn).await?;
        }
        sql(port, &format!("INSERT INTO d.t{round} () VALUES ()"))?;
        // Only MySQL repeats the warnings about invalid hints when it loads a procedure.
        let queries = format!(
            "SET NAMES utf8mb4, max_error_count = 0; {}; TABLE d.v{round}; CALL d.p{round}(); SHOW GRANTS FOR u{round};
             SELECT HEX(authentication_string) FROM mysql.user WHERE user IN ('u{round}', 'w{round}') ORDER BY user",
            definitions(round)
        );
        let error =
            "SELECT MAX(last_error_message) FROM performance_schema.replication_applier_status_by_worker";
        wait_until_equal(port, mysql.port, &queries).with_context(|| {
            format!(
                "TEXT_SEED={round}: {:#?}",
                [sql(port, &queries), sql(mysql.port, &queries), sql(mysql.port, error)]
            )
        })?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs in `make soak`, with the MySQL server of `make setup`"]
async fn migration_reads_what_mysql_has_read() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let mysql = MySql::start(&shell, "")?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    create_mover(mysql.port)?;
    sql(mysql.port, "CREATE DATABASE d")?;
    migrate(&shell, port, &start_arguments(mysql.port, "d"))?;
    let mut conn = connect(mysql.port, "d").await?;
    for round in rounds() {
        let mut generator = Generator::new(round, true);
        for template in TABLES {
            generator.case(template).run(&mut conn).await?;
        }
        let queries = definitions(round);
        wait_until_equal(mysql.port, port, &queries).with_context(|| {
            let answers = [sql(mysql.port, &queries), sql(port, &queries), sql(port, "ADMIN SHOW REPLICA")];
            format!("TEXT_SEED={round}: {answers:#?}")
        })?;
    }
    Ok(())
}
