//! Tests that planning time stays bounded for pathological statements. A regression here takes hours or
//! exhausts memory, so the time limit can be generous.

use std::fmt::Write as _;
use std::sync::mpsc;
use std::time::Duration;

use super::{explain, parse};
use crate::test_context::context;
use rutile_base::checkpoint::total_steps;
use rutile_error::Error;
use rutile_planner::binder::plan;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Plans the statements within the timeout and returns the EXPLAIN output of the last one.
#[track_caller]
fn plan_within_timeout(statements: Vec<String>) -> String {
    let (done, plan) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut tables = Vec::new();
        let outputs = statements.iter().map(|sql| explain(sql, &mut tables));
        done.send(outputs.last().expect("a statement"))
    });
    let plan = plan.recv_timeout(TIMEOUT).expect("planning finishes before the timeout");
    assert!(!plan.starts_with("ERROR"), "{plan}");
    plan
}

fn table(name: &str) -> String {
    format!("CREATE TABLE {name} (id INT PRIMARY KEY, a INT, b INT, KEY (a))")
}

/// Wraps `first` in `count` levels of nesting, each built by `around` from the previous level.
fn nested(first: &str, count: usize, around: impl Fn(usize, &str) -> String) -> String {
    (1..=count).fold(first.to_owned(), |inner, level| around(level, &inner))
}

#[test]
fn nested_exists() {
    let inner = nested("SELECT 1 FROM t t0 WHERE t0.a = t1.b", 29, |level, inner| {
        format!("SELECT 1 FROM t t{level} WHERE t{level}.a = t{}.b AND EXISTS ({inner})", level + 1)
    });
    let plan = plan_within_timeout(vec![table("t"), format!("SELECT 1 FROM t t30 WHERE EXISTS ({inner})")]);
    assert_eq!(plan.matches("semi join").count(), 30, "{plan}");
}

#[test]
fn nested_in_as_a_value() {
    let sql = nested("SELECT a FROM t", 40, |_, inner| format!("SELECT a IN ({inner}) FROM t"));
    plan_within_timeout(vec![table("t"), sql]);
    let correlated = nested("SELECT 1", 40, |level, inner| {
        format!("SELECT (t{level}.a NOT IN ({inner})) + t{}.a FROM t t{level}", level + 1)
    });
    plan_within_timeout(vec![table("t"), format!("SELECT ({correlated} LIMIT 1) FROM t t41")]);
}

#[test]
fn chained_ctes_do_not_expand_exponentially() {
    let mut sql = "WITH c0 AS (SELECT id, a FROM t)".to_owned();
    for level in 1..=25 {
        let last = level - 1;
        let _ = write!(sql, ", c{level} AS (SELECT x.id, y.a FROM c{last} x JOIN c{last} y ON x.a = y.id)");
    }
    let plan = plan_within_timeout(vec![table("t"), format!("{sql} SELECT COUNT(*) FROM c25")]);
    assert!(plan.lines().count() < 300, "{plan}");
}

#[test]
fn join_of_large_unions() {
    let union = ["SELECT id, a, b, a + b, a - b, b - a FROM t"; 12].join(" UNION ");
    let columns = "(c1, c2, c3, c4, c5, c6)";
    plan_within_timeout(vec![
        table("t"),
        format!(
            "SELECT * FROM ({union}) x {columns} JOIN ({union}) y {columns} ON x.c1 = y.c2 AND x.c3 = y.c4"
        ),
    ]);
}

fn joined(tables: usize, kind: &str, on: impl Fn(usize) -> String) -> String {
    let mut sql = "SELECT COUNT(*) FROM t t0".to_owned();
    for i in 1..tables {
        let _ = write!(sql, " {kind} t t{i} ON {}", on(i));
    }
    sql
}

#[test]
fn many_joins() {
    for tables in [11, 20, 61] {
        for kind in ["JOIN", "LEFT JOIN"] {
            plan_within_timeout(vec![
                table("t"),
                joined(tables, kind, |i| format!("t{i}.id = t{}.a", i - 1)),
            ]);
            plan_within_timeout(vec![table("t"), joined(tables, kind, |i| format!("t{i}.a = t0.b"))]);
            plan_within_timeout(vec![table("t"), joined(tables, kind, |i| format!("t{i}.id = t0.id"))]);
        }
        let last = tables - 1;
        plan_within_timeout(vec![
            table("t"),
            joined(tables, "JOIN", |_| "TRUE".to_owned()) + &format!(" WHERE t{last}.a = 1"),
        ]);
    }
}

#[test]
fn join_table_limit() {
    let sql = joined(62, "JOIN", |_| "TRUE".to_owned());
    let mut tables = Vec::new();
    explain(&table("t"), &mut tables);
    assert!(explain(&sql, &mut tables).starts_with("ERROR 1116"));
    // The limit can be exceeded through derived tables, whose joins are merged into the outer query.
    let half = |from: usize| {
        let tables: Vec<String> = (from..from + 40).map(|i| format!("t t{i}")).collect();
        format!("SELECT t{from}.id FROM {}", tables.join(", "))
    };
    plan_within_timeout(vec![
        table("t"),
        format!("SELECT * FROM ({}) x JOIN ({}) y ON x.id = y.id", half(0), half(40)),
    ]);
}

#[test]
fn many_conditions() {
    let equal: Vec<String> = (0..5000).map(|value| format!("a = {value} AND a = b")).collect();
    plan_within_timeout(vec![table("t"), format!("SELECT * FROM t WHERE {}", equal.join(" AND "))]);
}

#[test]
fn long_row_lists() {
    let rows: Vec<String> = (0..2000).map(|value| format!("(1, {value})")).collect();
    plan_within_timeout(vec![table("t"), format!("SELECT * FROM t WHERE (a, b) IN ({})", rows.join(", "))]);
    let row = ["a"; 500].join(", ");
    plan_within_timeout(vec![table("t"), format!("SELECT * FROM t WHERE ({row}) < ({row})")]);
}

#[test]
fn long_string_list() {
    let values: Vec<String> = (0..50_000).map(|value| format!("'{value}'")).collect();
    let table = "CREATE TABLE t (s VARCHAR(9))".to_owned();
    plan_within_timeout(vec![table, format!("SELECT * FROM t WHERE s IN ({})", values.join(", "))]);
}

#[test]
fn predicate_does_not_double_in_each_derived_table() {
    let sql = nested("SELECT a FROM t", 50, |_, inner| format!("SELECT a + a AS a FROM ({inner}) d"));
    plan_within_timeout(vec![table("t"), format!("SELECT * FROM ({sql}) d WHERE a > 0")]);
}

#[test]
fn work_for_a_select_list_grows_linearly_with_its_subqueries() {
    let mut tables = Vec::new();
    explain(&table("t"), &mut tables);
    let shapes = [
        "(SELECT b + # FROM t i WHERE i.id = t.a)",
        "(SELECT SUM(b) + # FROM t i WHERE i.a = t.id)",
        "EXISTS (SELECT 1 FROM t i WHERE i.a = t.id AND i.b > #)",
        "(SELECT b FROM t i WHERE i.a > t.id + # ORDER BY i.a LIMIT 1)",
    ];
    for shape in shapes {
        let steps = |count: usize| {
            let items: Vec<String> =
                (0..count).map(|number| shape.replace('#', &number.to_string())).collect();
            let (statement, params) = parse(&format!("SELECT {} FROM t", items.join(", "))).expect("a query");
            let before = total_steps();
            plan(&statement, params, context(&tables).bind_context(&[])).expect("a plan");
            total_steps() - before
        };
        let (few, many) = (steps(100), steps(400));
        assert!(many < 5 * few, "{few} and {many} steps for {shape}");
    }
}

#[test]
fn kill_interrupts_planning() {
    let mut tables = Vec::new();
    explain(&table("t"), &mut tables);
    let (statement, params) = parse(&joined(20, "JOIN", |i| format!("t{i}.a = t0.b"))).expect("a query");
    let ctx = context(&tables);
    let planned = || plan(&statement, params, ctx.bind_context(&[])).err();
    assert_eq!(planned(), None);
    let bind = || rutile_planner::binder::bind(&statement, params, ctx.bind_context(&[]));
    let bound = bind().expect("the query binds");
    ctx.cancel.cancel();
    assert_eq!(planned(), Some(Error::QueryInterrupted));
    let optimized = rutile_planner::optimizer::optimize(bound, &ctx.eval, &ctx.cancel);
    assert_eq!(optimized.err(), Some(Error::QueryInterrupted));
}
