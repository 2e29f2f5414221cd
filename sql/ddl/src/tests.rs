//! Compares CREATE TABLE with the output and errors of a real MySQL server.

use std::sync::Arc;

use rutile_catalog::display::show_create;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_parser::ParseOptions;
use rutile_parser::ast::Statement;
use rutile_parser::parse_one;
use rutile_schema::model::TableInfo;
use rutile_types::{Collation, SqlMode};

use super::alter::alter_table;
use super::definition::foreign_key::ForeignKeyContext;
use super::definition::{comment, create_table};
use crate::test_context;

fn build(sql: &str) -> Result<TableInfo> {
    match parse_one(sql.as_bytes(), ParseOptions::default())?.statement {
        Statement::CreateTable(create) => {
            create_table::build(&create, Collation::DEFAULT, &test_context::context(&[]))
        }
        other => panic!("not CREATE TABLE: {other:?}"),
    }
}

/// The test data has blocks of a statement and its SHOW CREATE TABLE output, separated by empty lines.
#[test]
fn show_create_table_matches_mysql() {
    for block in include_str!("testdata/create_table.txt").split("\n\n") {
        let (sql, expected) = block.trim_end().split_once('\n').expect("a statement and its expected output");
        let table = build(sql).unwrap_or_else(|error| panic!("{sql}\n{error}"));
        assert_eq!(
            show_create::table("d", &table, table.auto_increment, &rutile_types::TimeZone::utc()),
            expected,
            "{sql}"
        );
    }
}

/// The test data has pairs of lines: a statement, and its error number and message.
#[test]
fn create_table_errors_match_mysql() {
    let mut lines = include_str!("testdata/refused.txt").lines();
    let mut mismatches = Vec::new();
    while let (Some(sql), Some(expected)) = (lines.next(), lines.next()) {
        let actual = match build(sql) {
            Ok(_) => "accepted".to_string(),
            Err(error) => format!("{} {error}", error.code()),
        };
        if actual != expected {
            mismatches.push(format!("{sql}\n  ours  {actual}\n  MySQL {expected}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn table_info_round_trips_through_json() {
    for block in include_str!("testdata/create_table.txt").split("\n\n") {
        let sql = block.lines().next().expect("a statement");
        let table = build(sql).unwrap_or_else(|error| panic!("{sql}\n{error}"));
        let text = serde_json::to_string(&table).expect("table serializes");
        assert_eq!(serde_json::from_str::<TableInfo>(&text).expect("table deserializes"), table, "{sql}");
    }
}

#[test]
fn long_comments_are_truncated_or_rejected() {
    let long = "é".repeat(2050);
    let mut table = build("CREATE TABLE t (a INT, KEY k (a))").expect("a table");
    table.comment.clone_from(&long);
    table.columns[0].comment.clone_from(&long);
    let eval = |sql_mode| EvalContext { sql_mode, ..EvalContext::default() };
    let strict = comment::enforce_limits(&mut table.clone(), &eval(SqlMode::STRICT_TRANS_TABLES));
    assert_eq!(strict.map_err(|error| error.code()), Err(1628));
    let lenient = eval(SqlMode::default());
    // Some statements build their definition twice.
    for _ in 0..2 {
        let mut table = table.clone();
        comment::enforce_limits(&mut table, &lenient).expect("comment is truncated");
        let lengths = [&table.comment, &table.columns[0].comment].map(|comment| comment.chars().count());
        assert_eq!(lengths, [2048, 1024]);
    }
    let codes: Vec<u16> = lenient.warnings.list().iter().map(|warning| warning.code).collect();
    assert_eq!(codes, [1628, 1629]);
}

fn show(table: &TableInfo) -> String {
    show_create::table("test", table, 0, &rutile_types::TimeZone::utc())
}

fn altered(table: &TableInfo, actions: &str) -> Result<TableInfo> {
    let parsed = parse_one(format!("ALTER TABLE t {actions}").as_bytes(), ParseOptions::default())?;
    let Statement::AlterTable(alter) = parsed.statement else { panic!("not ALTER TABLE") };
    let table = Arc::new(table.clone());
    let ctx = test_context::context(std::slice::from_ref(&table));
    let fk_context = ForeignKeyContext::new(&ctx.schema, "test", &ctx);
    Ok(alter_table(&table, &alter.actions, fk_context, &ctx)?.table)
}

#[test]
fn ttl_and_vector_indexes_are_shown_in_comments() {
    let sql = "CREATE TABLE t (c DATE, v VECTOR(2) NOT NULL, VECTOR KEY k (v)) TTL = c + INTERVAL 90 DAY";
    let shown = show(&build(sql).expect("a table"));
    let options = " /*T![ttl] TTL=`c` + INTERVAL 90 DAY */ /*T![ttl] TTL_ENABLE='ON' */ \
                   /*T![ttl] TTL_JOB_INTERVAL='1h' */";
    assert!(shown.contains("NOT NULL\n  /*T![vector_index] , VECTOR KEY `k` (`v`)"), "{shown}");
    assert!(shown.ends_with(options), "{shown}");
    assert_eq!(show(&build(&shown).expect("a table")), shown);
}

#[test]
fn auto_random_is_shown_in_comments() {
    let table = build(
        "CREATE TABLE t (id BIGINT AUTO_RANDOM(6, 54) PRIMARY KEY) AUTO_RANDOM_BASE = 70 PRE_SPLIT_REGIONS = 2",
    );
    let show = |table: TableInfo| {
        show_create::table("test", &table, table.auto_increment, &rutile_types::TimeZone::utc())
    };
    let shown = show(table.expect("a table"));
    assert!(shown.contains("`id` bigint NOT NULL /*T![auto_rand] AUTO_RANDOM(6, 54) */,"), "{shown}");
    assert!(shown.contains(" /*T![auto_rand_base] AUTO_RANDOM_BASE=70 */ "), "{shown}");
    assert!(shown.ends_with(" /*T![auto_rand] PRE_SPLIT_REGIONS=2 */"), "{shown}");
    assert_eq!(show(build(&shown).expect("a table")), shown);
}

#[test]
fn invalid_auto_random_columns_are_refused() {
    for definition in [
        "(id INT AUTO_RANDOM PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM UNIQUE)",
        "(id BIGINT AUTO_RANDOM, a INT, PRIMARY KEY (a, id))",
        "(id BIGINT AUTO_RANDOM AUTO_INCREMENT PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM DEFAULT 1 PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM(0) PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM(16) PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM(5, 65) PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM(5, 32) PRIMARY KEY)",
        "(id BIGINT AUTO_RANDOM(4, 32) PRIMARY KEY) AUTO_RANDOM_BASE = 134217728",
        "(id BIGINT AUTO_INCREMENT PRIMARY KEY) AUTO_RANDOM_BASE = 5",
        "(id BIGINT PRIMARY KEY) PRE_SPLIT_REGIONS = 2",
    ] {
        let error = build(&format!("CREATE TABLE t {definition}")).expect_err(definition);
        assert_eq!(error.code(), 8216, "{definition}: {error}");
    }
}

#[test]
fn auto_random_may_only_gain_shard_bits() {
    let table = |attribute: &str| {
        build(&format!("CREATE TABLE t (id BIGINT {attribute} PRIMARY KEY, a BIGINT)")).expect("a table")
    };
    for (attribute, actions, shard_bits) in [
        ("AUTO_INCREMENT", "MODIFY id BIGINT AUTO_RANDOM", Some(5)),
        ("AUTO_RANDOM", "CHANGE id auto_random BIGINT AUTO_RANDOM(8)", Some(8)),
        ("AUTO_RANDOM", "DROP PRIMARY KEY, ADD PRIMARY KEY (id, a)", Some(5)),
        ("", "MODIFY id BIGINT AUTO_RANDOM", None),
        ("", "DROP PRIMARY KEY, ADD b BIGINT AUTO_RANDOM PRIMARY KEY", None),
        ("AUTO_RANDOM", "MODIFY id BIGINT", None),
        ("AUTO_RANDOM", "MODIFY id BIGINT AUTO_INCREMENT", None),
        ("AUTO_RANDOM", "MODIFY id BIGINT AUTO_RANDOM(4)", None),
        ("AUTO_RANDOM", "MODIFY id BIGINT AUTO_RANDOM(5, 54)", None),
        ("AUTO_RANDOM", "MODIFY id BIGINT UNSIGNED AUTO_RANDOM(5, 63)", None),
        ("AUTO_RANDOM", "ALTER id SET DEFAULT 1", None),
        ("AUTO_RANDOM", "DROP PRIMARY KEY", None),
    ] {
        let outcome = altered(&table(attribute), actions)
            .map(|table| table.auto_random().expect("a layout").shard_bits)
            .map_err(|error| error.code());
        assert_eq!(outcome, shard_bits.ok_or(8216), "{attribute}: {actions}");
    }
}

#[test]
fn ttl_follows_its_column() {
    let sql = "CREATE TABLE t (id INT PRIMARY KEY, c DATE) TTL_ENABLE = 'OFF' TTL = c + INTERVAL 1 DAY";
    let table = build(sql).expect("a table");
    for (actions, expected) in [
        ("RENAME COLUMN c TO d", "TTL=`d` + INTERVAL 1 DAY"),
        (
            "TTL = d + INTERVAL 2 WEEK, DROP c, ADD d DATETIME",
            "TTL=`d` + INTERVAL 2 WEEK */ /*T![ttl] TTL_ENABLE='OFF'",
        ),
        ("TTL_ENABLE = 'ON' TTL_JOB_INTERVAL = '5m'", "TTL_ENABLE='ON' */ /*T![ttl] TTL_JOB_INTERVAL='5m'"),
    ] {
        let shown = show(&altered(&table, actions).expect(actions));
        assert!(shown.contains(expected), "{shown}");
    }
    assert_eq!(altered(&table, "DROP c, REMOVE TTL").expect("a table").ttl, None);
    for (actions, code) in [
        ("TTL = missing + INTERVAL 1 DAY", 1054),
        ("RENAME COLUMN c TO `*/`", 1235),
        ("TTL_JOB_INTERVAL = 'often'", 1525),
        ("MODIFY c TIME", 8148),
        ("DROP c", 8149),
        ("REMOVE TTL, TTL_ENABLE = 'ON'", 8150),
        ("ADD p INT, ADD FOREIGN KEY (p) REFERENCES t (id)", 8152),
    ] {
        assert_eq!(altered(&table, actions).expect_err(actions).code(), code, "{actions}");
    }
}
