//! Tests of the text with which statements enter the binary log.

use std::sync::Arc;

use rutile_auth::{Account, AccountName, AccountSet, AuthPlugin};
use rutile_parser::ast::Statement;
use rutile_parser::{NameCase, ParseOptions, parse_one};
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, TableId, TableInfo};
use rutile_types::Collation;

use super::text::StatementText;
use super::{with_server_definitions, with_statement};
use crate::definition::create_table;
use crate::test_context;

fn text(sql: &[u8]) -> StatementText {
    StatementText::new(sql, ParseOptions::default())
}

fn table() -> Arc<TableInfo> {
    let parsed = parse_one(b"CREATE TABLE t (a INT)", ParseOptions::default()).expect("valid");
    let Statement::CreateTable(create) = parsed.statement else { panic!("not CREATE TABLE") };
    let table =
        create_table::build(&create, Collation::DEFAULT, &test_context::context(&[])).expect("a table");
    Arc::new(TableInfo { id: TableId(7), ..table })
}

fn schema(tables: Vec<Arc<TableInfo>>) -> InfoSchema {
    let database = DatabaseInfo { id: DatabaseId(1), name: "d".to_owned(), collation: Collation::DEFAULT };
    InfoSchema::with_name_case(NameCase::Insensitive, 1, [(database, tables)]).with_binlog(true)
}

#[test]
fn version_comments_and_binary_strings_are_resolved() {
    let sql = b"/*!40000 ALTER TABLE t ADD b BINARY DEFAULT '\xff' */ /*!90900 , FORCE */;";
    assert_eq!(text(sql).finish(), "ALTER TABLE t ADD b BINARY DEFAULT  X'FF'");
}

fn parse(sql: &str) -> Statement {
    parse_one(sql.as_bytes(), ParseOptions::default())
        .unwrap_or_else(|error| panic!("{sql}: {error}"))
        .statement
}

/// Returns what MySQL reads of a logged statement, with normalized spaces.
fn for_mysql(logged: &str) -> String {
    let mut parts = logged.split("/*T![");
    let mut read = vec![parts.next().expect("a first part")];
    read.extend(parts.map(|part| part.split_once("*/").expect("the end of the comment").1));
    read.join(" ").split_whitespace().collect::<Vec<_>>().join(" ").replace(" ,", ",").replace(" )", ")")
}

fn hidden(sql: &str) -> String {
    let mut text = text(sql.as_bytes());
    text.hide_extensions(|name| name == "vec");
    text.finish()
}

/// Returns the tokens that Rutile reads, other than placeholders.
fn for_rutile(sql: &str) -> String {
    parse(sql);
    text(sql.as_bytes()).finish().replace("INSERT_METHOD=NO", "").split_whitespace().collect()
}

fn hidden_in_program(sql: &str) -> String {
    let mut text = text(sql.as_bytes());
    text.hide_extensions_in_program();
    text.finish()
}

/// Programs with `{}` in place of their statements.
const PROGRAMS: [&str; 2] =
    ["ALTER EVENT e DO {}", "CREATE PROCEDURE p() BEGIN DECLARE EXIT HANDLER FOR 1062 {}; DO 1; {}; END"];
const SIGNAL: &str = "SIGNAL SQLSTATE '0A000' SET MESSAGE_TEXT = 'This statement requires Rutile'";

/// MySQL refuses to create a program with any of these statements. They cover the SQL reference.
const HIDDEN_STATEMENTS: &[&str] = &[
    "ADMIN ALLOW REPLICA WRITES",
    "ADMIN CANCEL DDL JOBS 1",
    "ADMIN PAUSE DDL JOBS 1",
    "ADMIN ALTER DDL JOBS 1 MAX_ROWS_PER_SECOND = 1",
    "ADMIN CHECK REPLICA SOURCE 'a'",
    "ADMIN CHECK INDEX t i",
    "ADMIN FINALIZE UPGRADE",
    "ADMIN SHOW UPGRADE",
    "ADMIN HOLD REPLICA",
    "ADMIN RELEASE REPLICA",
    "ADMIN NOTE IMPORT 1 'a' 1 OF 2",
    "ADMIN PUBLISH REPLICA TABLE d.t",
    "ADMIN SHOW DDL JOBS",
    "ADMIN SHOW REPLICA",
    "BACKUP DATABASE d TO 'file:///b'",
    "BACKUP LIST 'file:///b'",
    "BACKUP STOP 'file:///b'",
    "RESTORE DATABASE d FROM 'file:///b'",
    "EXPORT TABLE t TO 'file:///b'",
    "CREATE BINDING USING SELECT * FROM t",
    "DROP BINDING FOR SELECT * FROM t",
    "SET BINDING DISABLED FOR SELECT * FROM t",
    "SHOW BINDINGS",
    "CREATE DATABASE e CLONE d",
    "FLASHBACK DATABASE d",
    "RECOVER TABLE t",
    "PURGE DATABASE d",
    "SHOW CREATE RESOURCE GROUP g",
    "SHOW JOBS",
    "SHOW IMPORTS",
    "SHOW STATS_META",
    "SHOW STATS_HEALTHY",
    "SHOW STATS_HISTOGRAMS",
    "SHOW TABLE t REGIONS",
    "SHOW TRANSACTIONS FOR TABLE t",
    "SPLIT TABLE t BY (1)",
    "ADMIN CHECK TABLE t",
    "ADMIN RECOPY REPLICA TABLE d.t",
    "CREATE TABLE b CLONE a AS OF TIMESTAMP NOW()",
    "FLASHBACK TRANSACTION 1",
    "PURGE RECYCLEBIN",
    "SHOW RECYCLEBIN",
    "START TRANSACTION READ ONLY AS OF TIMESTAMP NOW()",
    "EXPLAIN FORMAT = ROW SELECT 1",
    "EXPLAIN FORMAT = BRIEF SELECT 1 FROM t AS OF TIMESTAMP NOW()",
    "EXPLAIN FORMAT = ADVICE SELECT 1",
    "EXPLAIN FORMAT = DOT SELECT 1",
    "EXPLAIN ANALYZE FORMAT = TIDB_JSON SELECT 1",
    "CREATE TEMPORARY TABLE t (v VECTOR(2), VECTOR INDEX (v)) AUTO_ID_CACHE = 1",
    "ALTER TABLE t ADD b INT, ADD (VECTOR KEY (v))",
    "CREATE VECTOR INDEX i ON t (v) DISTANCE = COSINE",
    "ALTER TABLE t SET TIFLASH REPLICA 1",
    "ALTER TABLE t ADD IF NOT EXISTS a INT",
    "ALTER TABLE t ADD UNIQUE KEY IF NOT EXISTS i (a)",
    "ALTER TABLE t FORCE, DROP COLUMN IF EXISTS a",
    "ALTER TABLE t DROP KEY IF EXISTS i",
    "CREATE INDEX IF NOT EXISTS i ON t (a)",
    "DROP INDEX IF EXISTS i ON t",
    "CREATE RESOURCE GROUP g PRIORITY = LOW",
    "CREATE RESOURCE GROUP g THREAD_PRIORITY = 1 TYPE = USER",
    "ALTER RESOURCE GROUP g ACCOUNT_LIMIT = (EVENTS = 2)",
    "ALTER RESOURCE GROUP g TYPE = USER",
    "DROP RESOURCE GROUP IF EXISTS g",
    "CHANGE REPLICATION SOURCE TO SOURCE_PORT = 1, COPY_THREADS = 2",
    "CHANGE REPLICATION SOURCE TO MASTER_PORT = 1",
    "CHANGE MASTER TO MASTER_PORT = 1",
    "SHOW MASTER STATUS",
    "SHOW SLAVE STATUS",
    "RESET MASTER",
    "STOP SLAVE",
    "PURGE MASTER LOGS TO 'a'",
];

#[test]
fn statements_in_programs_are_hidden_from_mysql_only() {
    for program in PROGRAMS {
        let with = |statement: &str| program.replace("{}", statement);
        let failing = with(&format!("IF TRUE THEN {SIGNAL}; END IF"));
        for statement in HIDDEN_STATEMENTS {
            let logged = hidden_in_program(&with(statement));
            assert_eq!(for_mysql(&logged), failing, "{statement}");
            assert_eq!(
                for_rutile(&logged),
                for_rutile(&with(&format!("IF TRUE THEN {statement}; ELSE {SIGNAL}; END IF")))
            );
        }
        for statement in [
            "SHOW COLUMNS FROM master",
            "STOP REPLICA",
            "CHANGE REPLICATION SOURCE TO SOURCE_PORT = 1",
            "CHANGE REPLICATION FILTER REPLICATE_DO_DB = (master)",
            "PURGE BINARY LOGS BEFORE master_time()",
            "CREATE RESOURCE GROUP g TYPE = USER THREAD_PRIORITY = 1 DISABLE",
            "DROP RESOURCE GROUP g",
            "START TRANSACTION READ ONLY",
            "EXPLAIN FORMAT = TREE SELECT 1",
            "CREATE TABLE IF NOT EXISTS t (vector VECTOR(2), clustered INT, KEY clustered (clustered))",
            "ALTER TABLE t ADD vector INT, DROP KEY clustered",
            "SELECT a FROM resource GROUP BY a",
        ] {
            assert_eq!(hidden_in_program(&with(statement)), with(statement));
        }
    }
}

#[test]
fn clauses_in_programs_are_hidden_from_mysql_only() {
    for (statement, expected) in [
        (
            "SELECT 1 FROM t AS OF TIMESTAMP NOW() - INTERVAL 1 HOUR a, t FOR SYSTEM_TIME AS OF @x b",
            "SELECT 1 FROM t a, t b",
        ),
        ("SELECT 1 FROM t AS OF TIMESTAMP (SELECT c FROM u AS OF TIMESTAMP @x) a", "SELECT 1 FROM t a"),
        ("CREATE USER u RESOURCE GROUP g", "CREATE USER u"),
        ("ALTER USER u ACCOUNT LOCK RESOURCE GROUP g", "ALTER USER u ACCOUNT LOCK"),
        (
            "CREATE TABLE t (a BIGINT AUTO_RANDOM KEY) AUTO_RANDOM_BASE = 1 PRE_SPLIT_REGIONS = 2",
            "CREATE TABLE t (a BIGINT KEY)",
        ),
        ("ALTER TABLE t AUTO_ID_CACHE = 1 TTL_ENABLE = 'ON'", "ALTER TABLE t"),
        ("ALTER TABLE t REMOVE TTL", "ALTER TABLE t"),
    ] {
        for program in PROGRAMS {
            let sql = program.replace("{}", statement);
            let logged = hidden_in_program(&sql);
            assert_eq!(for_mysql(&logged).replace(" ;", ";"), program.replace("{}", expected));
            assert_eq!(for_rutile(&logged), for_rutile(&sql));
        }
    }
}

#[test]
fn words_are_spelled_as_in_mysql() {
    for (sql, expected) in [
        ("CREATE TABLE t (a INT PRIMARY KEY CLUSTERED, b INT)", "CREATE TABLE t (a INT PRIMARY KEY, b INT)"),
        ("ALTER TABLE t ADD PRIMARY KEY (a) CLUSTERED", "ALTER TABLE t ADD PRIMARY KEY (a)"),
        ("DROP INDEX PRIMARY ON t", "DROP INDEX `PRIMARY` ON t"),
        ("EXPLAIN EXTENDED SELECT 1", "EXPLAIN SELECT 1"),
        ("SET RESOURCE GROUP DEFAULT", "SET RESOURCE GROUP `default`"),
        (
            "CREATE RESOURCE GROUP g TYPE = USER, BURSTABLE ENABLE",
            "CREATE RESOURCE GROUP g TYPE = USER ENABLE",
        ),
    ] {
        assert_eq!(hidden(sql), expected);
        for program in PROGRAMS {
            assert_eq!(hidden_in_program(&program.replace("{}", sql)), program.replace("{}", expected));
        }
    }
}

#[test]
fn a_hidden_statement_cannot_end_its_comment() {
    let logged = |statement: &str, no_backslash_escapes| {
        let options = ParseOptions { no_backslash_escapes, ..ParseOptions::default() };
        let mut text = StatementText::new(format!("ALTER EVENT e DO {statement}").as_bytes(), options);
        text.hide_extensions_in_program();
        text.finish()
    };
    let with = |comment: &str| format!("ALTER EVENT e DO IF TRUE THEN {comment} {SIGNAL}; END IF");
    let in_string = "ALTER TABLE t ADD IF NOT EXISTS a INT COMMENT '*/ DROP TABLE t; /*'";
    let escaped = with(
        r"/*T![statement] ALTER TABLE t ADD IF NOT EXISTS a INT COMMENT '*\/ DROP TABLE t; /*'; ELSE */",
    );
    assert_eq!(logged(in_string, false), escaped);
    parse(&escaped);
    assert_eq!(logged(in_string, true), with(""));
    assert_eq!(logged("PURGE TABLE `*/ DROP TABLE t; /*`", false), with(""));
}

#[test]
fn extensions_are_hidden_from_mysql_only() {
    for (sql, expected) in [
        (
            "CREATE TABLE t (v VECTOR(2), VECTOR INDEX (v) M=8, KEY (a))",
            "CREATE TABLE t (v VECTOR(2), KEY (a))",
        ),
        ("CREATE TABLE t (vector VECTOR(2), VECTOR i (vector))", "CREATE TABLE t (vector VECTOR(2))"),
        (
            "CREATE TABLE t (vector TEXT, CHECK (vector IN (a)))",
            "CREATE TABLE t (vector TEXT, CHECK (vector IN (a)))",
        ),
        ("DROP INDEX other ON t", "DROP INDEX other ON t"),
        ("ALTER TABLE t DROP KEY vec,ADD VECTOR INDEX (v),ADD a INT", "ALTER TABLE t ADD a INT"),
        ("ALTER TABLE t ADD a INT, RENAME INDEX vec TO w, ADD (VECTOR KEY (v))", "ALTER TABLE t ADD a INT"),
        (
            "CREATE TABLE t (a INT CHECK (auto_id_cache = 1)) /*T![auto_id_cache] AUTO_ID_CACHE=100 */",
            "CREATE TABLE t (a INT CHECK (auto_id_cache = 1))",
        ),
        ("ALTER TABLE t auto_id_cache 1, ADD a INT", "ALTER TABLE t INSERT_METHOD=NO, ADD a INT"),
        (
            "ALTER TABLE t ADD a INT, TTL = c + INTERVAL 1 DAY COMMENT 'x'",
            "ALTER TABLE t ADD a INT, INSERT_METHOD=NO COMMENT 'x'",
        ),
        ("ALTER TABLE t REMOVE TTL, ADD a INT", "ALTER TABLE t INSERT_METHOD=NO, ADD a INT"),
        (
            "ALTER TABLE remove TTL c + INTERVAL 1 DAY TTL_ENABLE 'ON' -- c\nTTL_JOB_INTERVAL='1h'",
            "ALTER TABLE remove -- c",
        ),
        ("ALTER TABLE t CHANGE remove ttl INT", "ALTER TABLE t CHANGE remove ttl INT"),
        (
            "CREATE TABLE t (auto_random BIGINT(20) AUTO_RANDOM(5, 54) KEY, a INT) AUTO_RANDOM_BASE=7 PRE_SPLIT_REGIONS 2",
            "CREATE TABLE t (auto_random BIGINT(20) KEY, a INT)",
        ),
        ("ALTER TABLE t MODIFY id INT8 auto_random, FORCE", "ALTER TABLE t MODIFY id INT8, FORCE"),
        (
            "ALTER TABLE auto_random ADD a BIGINT AFTER auto_random, DROP auto_random",
            "ALTER TABLE auto_random ADD a BIGINT AFTER auto_random, DROP auto_random",
        ),
        (
            "CREATE TABLE t (a BIGINT DEFAULT (auto_random) REFERENCES auto_random (a), auto_random INT)",
            "CREATE TABLE t (a BIGINT DEFAULT (auto_random) REFERENCES auto_random (a), auto_random INT)",
        ),
    ] {
        let logged = hidden(sql);
        assert_eq!(for_mysql(&logged), expected);
        assert_eq!(for_rutile(&logged), for_rutile(sql));
    }
}

#[test]
fn options_are_hidden_in_stored_programs() {
    let program = |option: &str| {
        format!("CREATE PROCEDURE p() BEGIN ALTER TABLE t {option}; DO ttl = c + INTERVAL 1 DAY; END")
    };
    let mut text = text(program("TTL = c + INTERVAL 1 DAY").as_bytes());
    text.hide_extensions_in_program();
    assert_eq!(text.finish(), program("/*T![ttl] TTL = c + INTERVAL 1 DAY */"));
}

#[test]
fn hidden_text_cannot_end_its_comment() {
    for (sql, expected) in [
        (
            "CREATE VECTOR INDEX i ON d.t ((VEC_L2_DISTANCE(v))) /* c */ USING HNSW LOCK=SHARED",
            "ALTER TABLE d.t /*T![vector_index] ADD VECTOR INDEX i ((VEC_L2_DISTANCE(v))) USING HNSW */ /* c */",
        ),
        ("DROP INDEX `vec` ON t", "ALTER TABLE t /*T![vector_index] DROP INDEX `vec` */"),
        ("CREATE VECTOR INDEX `*/ FORCE` ON t (v)", "ALTER TABLE t"),
        ("ALTER TABLE t DROP KEY vec, ADD VECTOR KEY (v) COMMENT '*/ FORCE'", "ALTER TABLE t"),
    ] {
        assert_eq!(hidden(sql).trim_end(), expected);
        parse(expected);
    }
}

#[test]
fn conditions_are_resolved() {
    for (sql, outcomes, expected) in [
        ("CREATE INDEX IF NOT EXISTS i ON t (a)", &[true][..], "CREATE INDEX i ON t (a)"),
        ("CREATE INDEX IF NOT EXISTS i ON d.t (a) LOCK=SHARED", &[false], "ALTER TABLE d.t"),
        ("DROP INDEX IF EXISTS vec ON t", &[true], "ALTER TABLE t"),
        (
            "ALTER TABLE t DROP IF EXISTS a, ADD IF NOT EXISTS b INT, ADD KEY IF NOT EXISTS i (a, b), FORCE",
            &[false, true, false],
            "ALTER TABLE t ADD b INT, FORCE",
        ),
        (
            "ALTER TABLE t ADD VECTOR KEY IF NOT EXISTS i (v), DROP KEY IF EXISTS j REMOVE PARTITIONING",
            &[true, false],
            "ALTER TABLE t REMOVE PARTITIONING",
        ),
    ] {
        let mut text = text(sql.as_bytes());
        text.resolve_conditions(outcomes.iter().copied());
        text.hide_extensions(|name| name == "vec");
        assert_eq!(for_mysql(&text.finish()), expected);
        parse(&text.finish());
    }
}

#[test]
fn definers_are_explicit() {
    for (sql, expected) in [
        ("; CREATE VIEW v AS SELECT 1 -- c\n;", "CREATE DEFINER=`u`@`%` VIEW v AS SELECT 1 -- c"),
        ("create view v as select 1", "create DEFINER=`u`@`%` view v as select 1"),
        (
            "ALTER ALGORITHM=MERGE SQL SECURITY DEFINER VIEW v AS SELECT 1",
            "ALTER ALGORITHM=MERGE DEFINER=`u`@`%` SQL SECURITY DEFINER VIEW v AS SELECT 1",
        ),
        (
            "CREATE DEFINER = CURRENT_USER() PROCEDURE p() SELECT CURRENT_USER()",
            "CREATE DEFINER = `u`@`%` PROCEDURE p() SELECT CURRENT_USER()",
        ),
        ("CREATE DEFINER=event@h VIEW v AS SELECT 1", "CREATE DEFINER=event@h VIEW v AS SELECT 1"),
    ] {
        let mut text = text(sql.as_bytes());
        text.set_definer(&AccountName::new("u", "%"));
        assert_eq!(text.finish(), expected);
    }
}

#[test]
fn existing_names_are_spelled_as_stored() {
    for (sql, expected) in [
        ("ALTER TABLE `D`.T ADD T INT REFERENCES `T` (a)", "ALTER TABLE `d`.t ADD T INT REFERENCES `t` (a)"),
        ("RENAME TABLE x TO y, T TO D.T", "RENAME TABLE x TO y, t TO d.T"),
        ("DROP DATABASE IF EXISTS D", "DROP DATABASE IF EXISTS d"),
        ("TRUNCATE T", "TRUNCATE t"),
    ] {
        let mut text = text(sql.as_bytes());
        text.use_stored_names(&schema(vec![table()]), Some("d"));
        assert_eq!(text.finish(), expected);
    }
}

#[test]
fn the_replica_chooses_the_algorithm_and_lock() {
    let mut text = text(b"ALTER TABLE t CHANGE algorithm instant INT, ALGORITHM = INPLACE, LOCK NONE");
    text.relax_algorithm_and_lock();
    let expected = "ALTER TABLE t CHANGE algorithm instant INT, ALGORITHM = DEFAULT, LOCK DEFAULT";
    assert_eq!(text.finish(), expected);
}

#[test]
fn passwords_are_replaced_by_hashes() {
    let name = AccountName::new("u", "%");
    let mut account = Account::new(name.clone());
    account.plugin = AuthPlugin::NativePassword;
    account.auth = b"*1".to_vec();
    let accounts = AccountSet::new(1, vec![account]);
    for (sql, expected) in [
        ("CREATE USER v, u IDENTIFIED BY 'secret' ACCOUNT LOCK", "CREATE USER v, u {} ACCOUNT LOCK"),
        ("CREATE USER u IDENTIFIED WITH sha256_password BY RANDOM PASSWORD", "CREATE USER u {}"),
        (
            "ALTER USER USER() IDENTIFIED BY 'secret' REPLACE 'old' RETAIN CURRENT PASSWORD",
            "ALTER USER `u`@`%` {} RETAIN CURRENT PASSWORD",
        ),
        ("SET PASSWORD = 'secret' REPLACE 'old'", "ALTER USER `u`@`%` {}"),
        ("GRANT SELECT ON $d$.current_user TO v", "GRANT SELECT ON `$d$`.current_user TO v"),
        ("GRANT SELECT ON *.* TO CURRENT_USER", "GRANT SELECT ON *.* TO `u`@`%`"),
    ] {
        let expected = expected.replace("{}", "IDENTIFIED WITH 'mysql_native_password' AS '*1'");
        assert_eq!(text(sql.as_bytes()).without_passwords(&accounts, &name).expect(sql), expected);
    }
}

#[test]
fn global_grant_names_a_restricted_grantor() {
    let mut root = Account::root();
    let clause = |grantor: &Account, sql: &str| {
        let access = AccountSet::new(1, vec![grantor.clone()]).security_context(&grantor.name);
        text(sql.as_bytes()).grantor_clause(&access).unwrap()
    };
    assert_eq!(clause(&root, "GRANT SELECT ON *.* TO u"), "");
    root.grants.revoke_partially(NameCase::default(), "d", rutile_auth::Privileges::SELECT, false).unwrap();
    assert_eq!(clause(&root, "GRANT SELECT ON *.* TO u"), " AS `root`@`%` WITH ROLE NONE");
    assert_eq!(clause(&root, "GRANT SELECT ON *.* TO u AS v"), "");
    assert_eq!(clause(&root, "GRANT SELECT ON e.* TO u"), "");
}

#[test]
fn encryption_is_not_asked_of_a_replica() {
    for (sql, expected) in [
        ("CREATE DATABASE e /*!80016 DEFAULT ENCRYPTION='Y' */", Some("CREATE DATABASE e")),
        ("ALTER SCHEMA d ENCRYPTION 'y' CHARSET latin1", Some("ALTER SCHEMA d CHARSET latin1")),
        ("ALTER DATABASE d DEFAULT ENCRYPTION = 'Y'", None),
        ("ALTER TABLE t ROW_FORMAT DEFAULT ENCRYPTION='Y'", Some("ALTER TABLE t ROW_FORMAT DEFAULT")),
        ("ALTER TABLE t ADD b INT, ENCRYPTION='Y'", Some("ALTER TABLE t ADD b INT, INSERT_METHOD=NO")),
        ("ALTER TABLE t CHANGE encryption y INT", Some("ALTER TABLE t CHANGE encryption y INT")),
        ("ALTER TABLE t ADD CHECK (encryption = 'Y')", Some("ALTER TABLE t ADD CHECK (encryption = 'Y')")),
    ] {
        let mut ctx = test_context::context(&[]);
        ctx.text = sql.into();
        let changes = vec![CatalogChange::DropTable(DatabaseId(1), TableId(7))];
        let logged = match &with_statement(changes, &schema(vec![table()]), &ctx)[..] {
            [_, CatalogChange::Log(statement)] => Some(for_mysql(&statement.sql)),
            _ => None,
        };
        assert_eq!(logged.as_deref(), expected);
    }
}

#[test]
fn drop_table_names_only_the_dropped_tables() {
    let mut ctx = test_context::context(&[]);
    ctx.text = "DROP TABLE IF EXISTS temporary_table, d.t".into();
    let changes = vec![CatalogChange::DropTable(DatabaseId(1), TableId(7))];
    let schema = schema(vec![table()]);
    let logged = with_statement(changes.clone(), &schema, &ctx);
    let [_, CatalogChange::Log(statement)] = &logged[..] else { panic!("{logged:?}") };
    assert_eq!(statement.sql, "DROP TABLE IF EXISTS `d`.`t` /* generated by server */");

    assert_eq!(with_statement(changes.clone(), &schema.clone().with_binlog(false), &ctx).len(), 1);
    Arc::make_mut(&mut ctx.session).settings.log_bin = false;
    assert_eq!(with_statement(changes, &schema, &ctx).len(), 1);
}

#[test]
fn a_restored_table_is_logged_with_its_contents() {
    let logged =
        with_server_definitions(vec![CatalogChange::PutTable(DatabaseId(1), table())], &schema(vec![]));
    let [_, CatalogChange::Log(statement)] = &logged[..] else { panic!("{logged:?}") };
    assert!(statement.sql.starts_with("CREATE TABLE `t` ("), "{}", statement.sql);
    assert_eq!((statement.database.as_deref(), &statement.contents[..]), (Some("d"), &[TableId(7)][..]));
}

#[test]
fn a_generated_definition_keeps_the_comments() {
    let mut ctx = test_context::context(&[]);
    ctx.text = "CREATE /* marker */ TABLE t /*M! , b INT */ LIKE u".into();
    let logged = with_statement(vec![CatalogChange::PutTable(DatabaseId(1), table())], &schema(vec![]), &ctx);
    let [_, CatalogChange::Log(statement)] = &logged[..] else { panic!("{logged:?}") };
    assert!(statement.sql.ends_with("_ci /* marker */"), "{}", statement.sql);
}
