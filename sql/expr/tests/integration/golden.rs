//! Golden tests of expressions against results from a real MySQL.
//!
//! Each line of `tests/golden/expressions/*.txt` is `expression <tab> value`, where an error is written
//! `ERROR number`. Every expression is evaluated for one row, and again over a batch with its constants
//! turned into columns.

use std::path::PathBuf;
use std::sync::Arc;

use arrow::datatypes::Schema;
use arrow::record_batch::RecordBatch;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::AssignTarget;
use rutile_expr::{EvalContext, Expr, OnBadValue};
use rutile_types::format::to_text;
use rutile_types::{Datum, FieldType, SqlMode, array};

use crate::parser::{parse, parse_type};

fn context() -> EvalContext {
    EvalContext { sql_mode: SqlMode::DEFAULT, now_micros: 1_704_067_200_000_000, ..EvalContext::default() }
}

fn show(value: &Datum, field_type: &FieldType) -> String {
    if value.is_null() { "NULL".into() } else { to_text(value, field_type) }
}

fn evaluate(ctx: &EvalContext, text: &str) -> Result<String> {
    let expr = parse(ctx, text)?;
    Ok(show(&expr.eval_scalar(ctx)?, expr.field_type()))
}

/// Turns constants into columns of three equal rows and evaluates the batch.
fn evaluate_batch(ctx: &EvalContext, text: &str) -> Result<Vec<String>> {
    let mut fields = Vec::new();
    let mut arrays = Vec::new();
    let expr = parse(ctx, text)?.transform(&mut |expr| match expr {
        Expr::Call(call)
            if matches!(
                call.func.name,
                "extract" | "date_add" | "date_sub" | "timestampdiff" | "coercibility"
            ) =>
        {
            Expr::Call(call)
        }
        Expr::Call(mut call) => {
            for arg in &mut call.args {
                if let Expr::Literal { value, field_type } = arg {
                    let index = fields.len();
                    fields.push(field_type.clone().with_not_null(false).arrow_field("c"));
                    arrays.push(array::repeat(field_type, value, 3).unwrap());
                    *arg = Expr::column(index, "c", field_type.clone());
                }
            }
            Expr::Call(call)
        }
        other => other,
    });
    let options = arrow::record_batch::RecordBatchOptions::new().with_row_count(Some(3));
    let schema = Arc::new(Schema::new(fields));
    let batch = RecordBatch::try_new_with_options(schema, arrays, &options).unwrap();
    let result = expr.eval(ctx, &batch)?;
    assert_eq!(result.data_type(), &expr.field_type().arrow(), "array type of {text}");
    let row = |row| show(&array::datum_at(&result, expr.field_type(), row), expr.field_type());
    Ok((0..3).map(row).collect())
}

fn outcome<T>(result: std::thread::Result<Result<T>>, ok: impl Fn(T) -> String) -> String {
    match result {
        Ok(Ok(value)) => ok(value),
        Ok(Err(Error::Internal { message: text })) => format!("INTERNAL {text}"),
        Ok(Err(e)) => format!("ERROR {}", e.code()),
        Err(_) => "PANIC".into(),
    }
}

fn catch_panic<T>(run: impl Fn() -> T) -> std::thread::Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run))
}

#[test]
fn expression_results_match_mysql() {
    let dir = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo"))
        .join("tests/golden/expressions");
    let mut failures = Vec::new();
    let mut count = 0;
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        for line in
            std::fs::read_to_string(&path).unwrap().lines().filter(|l| !l.is_empty() && !l.starts_with('#'))
        {
            let (text, expected) = line.split_once('\t').unwrap_or_else(|| panic!("no tab in {line}"));
            count += 1;
            let actual = outcome(catch_panic(|| evaluate(&context(), text)), |v| v);
            let batch = outcome(catch_panic(|| evaluate_batch(&context(), text)), |rows| {
                if rows.iter().all(|r| *r == rows[0]) { rows[0].clone() } else { format!("{rows:?}") }
            });
            if actual != expected {
                failures.push(format!("{text}\n    expected {expected}\n    actual   {actual}"));
            } else if batch != expected {
                failures.push(format!("{text}\n    expected {expected}\n    batch    {batch}"));
            }
        }
    }
    assert!(failures.is_empty(), "{} of {count} differ:\n{}", failures.len(), failures.join("\n"));
}

fn assign(strict: bool, column_type: &str, text: &str) -> String {
    let on_bad_value = if strict { OnBadValue::Fail } else { OnBadValue::Warn };
    let sql_mode = if strict { SqlMode::DEFAULT } else { SqlMode::default() };
    let ctx = EvalContext { on_bad_value, sql_mode, ..context() };
    let to = parse_type(&ctx, column_type);
    let target = AssignTarget { column: "c", row: 1, field_type: &to };
    let expr = parse(&ctx, text).unwrap();
    let assigned =
        expr.eval_scalar(&ctx).and_then(|v| assignment::assign(&ctx, v, expr.field_type(), &target));
    match assigned {
        Err(Error::Internal { message: text }) => format!("INTERNAL {text}"),
        Err(e) => format!("{} {e}", e.code()),
        Ok(value) => {
            let warning = ctx.warnings.list().first().map(|w| format!(" ({})", w.code)).unwrap_or_default();
            format!("{}{warning}", show(&value, &to))
        }
    }
}

/// Each line of `tests/golden/assign.txt` has a column type, a value, and the results of inserting it into a
/// column `c` in strict mode and with an empty `sql_mode`. A result is the stored value with the first
/// warning code, or the error.
#[test]
fn column_assignment_matches_mysql() {
    let path = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo"))
        .join("tests/golden/assign.txt");
    let mut failures = Vec::new();
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let [column_type, text, strict, lenient] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        for (is_strict, expected) in [(true, strict), (false, lenient)] {
            let actual =
                catch_panic(|| assign(is_strict, column_type, text)).unwrap_or_else(|_| "PANIC".into());
            if actual != expected {
                failures.push(format!(
                    "{column_type} <- {text} (strict {is_strict})\n    expected {expected}\n    actual   {actual}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{} differ:\n{}", failures.len(), failures.join("\n"));
}
