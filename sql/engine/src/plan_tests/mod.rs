//! Golden tests for the planner. A script lists statements, each followed by its EXPLAIN output or error. Run
//! with `UPDATE_GOLDENFILES=1` to rewrite the scripts, then review the diff.

#[cfg(test)]
mod planning_time;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use rutile_error::Result;
use rutile_parser::ParseOptions;
use rutile_parser::ast;
use rutile_parser::parse_first;
use rutile_planner::binder::plan;
use rutile_planner::plan::explain::describe;
use rutile_planner::plan::explain_format::node_rows;
use rutile_schema::model::{TableId, TableInfo};
use rutile_types::{Collation, FieldType};

use crate::test_context::context;

pub(crate) fn parse(sql: &str) -> Result<(ast::Statement, usize)> {
    parse_first(sql.as_bytes(), ParseOptions::default()).map(|parsed| (parsed.statement, parsed.params))
}

/// Returns the EXPLAIN output or error of one statement. CREATE TABLE adds to `tables` instead.
pub(crate) fn explain(sql: &str, tables: &mut Vec<Arc<TableInfo>>) -> String {
    let (statement, params) = match parse(sql) {
        Ok(parsed) => parsed,
        Err(error) => return format!("ERROR {}: {error}\n", error.code()),
    };
    let ctx = context(tables);
    if let ast::Statement::CreateTable(create) = &statement {
        let mut table = rutile_ddl::definition::create_table::build(create, Collation::DEFAULT, &ctx)
            .expect("valid table definition");
        table.id = TableId(100 + tables.len() as i64);
        tables.push(Arc::new(table));
        return String::new();
    }
    let types = vec![FieldType::bigint(); params];
    match plan(&statement, params, ctx.bind_context(&types)) {
        Err(error) => format!("ERROR {}: {error}\n", error.code()),
        Ok(plan) => {
            let mut out = String::new();
            for line in node_rows(&describe(&plan, &|_| None, &|_| None), false, true) {
                let _ = writeln!(out, "{}", line.join(" | ").trim_end_matches([' ', '|']));
            }
            out
        }
    }
}

fn run(name: &str) {
    let path = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo"))
        .join("src/plan_tests/goldens")
        .join(name);
    let script = std::fs::read_to_string(&path).expect("the script is readable");
    let mut tables = Vec::new();
    let mut out = String::new();
    for block in script.split("\n\n").map(str::trim).filter(|block| !block.is_empty()) {
        let sql: Vec<&str> = block.lines().take_while(|line| *line != "----").collect();
        let sql = sql.join("\n");
        let statement: Vec<&str> = sql.lines().filter(|line| !line.starts_with('#')).collect();
        let output =
            if statement.is_empty() { String::new() } else { explain(&statement.join("\n"), &mut tables) };
        let _ =
            if output.is_empty() { write!(out, "{sql}\n\n") } else { write!(out, "{sql}\n----\n{output}\n") };
    }
    let mut mint = goldenfile::Mint::new(path.parent().unwrap());
    std::fs::write(mint.new_goldenpath(path.file_name().unwrap()).unwrap(), out).unwrap();
}

#[test]
fn access_paths() {
    run("access_paths.txt");
}

#[test]
fn rules() {
    run("rules.txt");
}

#[test]
fn names() {
    run("names.txt");
}

#[test]
fn dml() {
    run("changes.txt");
}

#[test]
fn locking() {
    run("locking.txt");
}

#[test]
fn tpch() {
    run("tpch.txt");
}
