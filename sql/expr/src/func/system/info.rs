//! Information functions (USER, DATABASE, VERSION, LAST_INSERT_ID and others), user variables, SLEEP and
//! BENCHMARK.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rutile_error::{Error, Result};
use rutile_types::decimal::DECIMAL_PRECISION_MAX;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Collation, Datum, FieldType, format};

use crate::context::EvalContext;
use crate::expr::eval::{EvalInput, EvalValue, infer_type};
use crate::expr::{CallContext, Expr, ScalarFunction, SideEffect, Volatility};
use crate::func::registry::{Arg, FunctionEntry, TypeContext, ret};
use crate::func::string::{int, text};

const fn stable(name: &'static str, scalar: crate::expr::ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).volatility(Volatility::Stable)
}

/// `LAST_INSERT_ID()` in a statement that does not assign it.
pub static UNCHANGED_INSERT_ID: ScalarFunction = stable("last_insert_id", last_insert_id);

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(stable("database", database), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(stable("user", user), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(stable("current_user", current_user), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(stable("current_role", current_role), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(
        stable("current_resource_group", current_resource_group),
        0,
        0,
        &[],
        ret::system_text,
    ),
    FunctionEntry::fixed(stable("version", version), 0, 0, &[], ret::system_text),
    FunctionEntry::fixed(
        stable("mysql_query_attribute_string", query_attribute),
        1,
        1,
        &[Arg::Str],
        query_attribute_type,
    ),
    FunctionEntry::fixed(stable("connection_id", connection_id), 0, 0, &[], ret::uint),
    FunctionEntry::fixed(stable("found_rows", found_rows), 0, 0, &[], ret::int),
    FunctionEntry::fixed(stable("row_count", row_count), 0, 0, &[], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("last_insert_id", last_insert_id).side_effect(SideEffect::Assigns),
        0,
        1,
        &[Arg::Int],
        ret::uint,
    ),
    FunctionEntry::custom(stable("getvar", getvar), 1, 1, resolve_getvar),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("getvar_now", getvar).volatility(Volatility::Volatile),
        1,
        2,
        resolve_getvar_now,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("setvar", setvar).side_effect(SideEffect::Assigns),
        2,
        2,
        resolve_setvar,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("sleep", sleep).side_effect(SideEffect::Blocks),
        1,
        1,
        &[Arg::Real],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("benchmark", |_, _| Ok(Datum::Int(0)))
            .lazily(benchmark)
            .side_effect(SideEffect::Blocks),
        2,
        2,
        &[Arg::Int, Arg::Any],
        ret::int,
    ),
];

fn database(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(scope.ctx.connection.database.clone().map_or(Datum::Null, Datum::String))
}

fn user(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(scope.ctx.connection.user.clone()))
}

fn current_user(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(scope.ctx.connection.current_user.clone()))
}

fn current_role(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    let role = scope.ctx.connection.current_role.clone();
    Ok(Datum::String(role.unwrap_or_else(|| "NONE".to_string())))
}

fn current_resource_group(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(scope.ctx.connection.resource_group.clone().unwrap_or_default()))
}

fn version(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(scope.ctx.connection.version.clone()))
}

fn connection_id(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::UInt(scope.ctx.connection.connection_id))
}

/// Column length reported for a query attribute value.
const ATTRIBUTE_CHARS: u32 = 1024;

fn query_attribute_type(_: &TypeContext<'_>) -> FieldType {
    FieldType::varchar(ATTRIBUTE_CHARS, Collation::DEFAULT)
}

/// Returns the value of the named query attribute.
fn query_attribute(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let name = text(&args[0]).to_lowercase();
    let entry = scope.ctx.query_attributes.iter().find(|(attribute, _)| attribute.to_lowercase() == name);
    let value = entry.map(|(_, value)| value).filter(|value| !value.is_null());
    Ok(value.map_or(Datum::Null, |value| Datum::String(format::to_text(value, &infer_type(value)))))
}

fn found_rows(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(scope.ctx.found_rows as i64))
}

fn row_count(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(scope.ctx.row_count))
}

fn last_insert_id(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let id = &scope.ctx.last_insert_id;
    let Some(value) = args.first() else { return Ok(Datum::UInt(id.load(Ordering::Relaxed))) };
    scope.ctx.state.has_assigned_insert_id.store(true, Ordering::Relaxed);
    let value = match value {
        Datum::Null => {
            id.store(0, Ordering::Relaxed);
            return Ok(Datum::Null);
        }
        Datum::UInt(v) => *v,
        other => int(other) as u64,
    };
    id.store(value, Ordering::Relaxed);
    Ok(Datum::UInt(value))
}

fn variable_name(ctx: &EvalContext, arg: &Expr) -> Result<String> {
    Ok(text(&arg.eval_scalar(ctx)?).to_string())
}

/// Resolves a user variable read to the type of the last assigned value. An unset variable is NULL.
fn resolve_getvar(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let name = variable_name(ctx, &args[0])?;
    let field_type = match ctx.user_variable(&name) {
        Some((_, field_type)) => field_type.with_not_null(false),
        None => FieldType::varchar(0, Collation::Binary),
    };
    let collation = field_type.collation;
    Ok(entry.call(args, field_type, collation))
}

/// Resolves a per-row read of a user variable, for statements that also assign it. As in MySQL, the read has
/// the type of the variable's value before the statement, and a new variable is a string. The optional second
/// argument has the type of an earlier assignment, which determines the collation of a new variable.
fn resolve_getvar_now(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let name = variable_name(ctx, &args[0])?;
    let field_type = match (args.get(1), ctx.user_variable(&name)) {
        (_, Some((_, field_type))) => field_type.with_not_null(false),
        (Some(sample), None) if matches!(sample.field_type().family(), Family::String | Family::Null) => {
            sample.field_type().clone()
        }
        (_, None) => FieldType::varchar(LENGTH_UNSPECIFIED, Collation::DEFAULT),
    };
    // A later row may assign a longer string or a larger number.
    let field_type = match field_type.family() {
        Family::Null => FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary),
        Family::String => FieldType::varchar(LENGTH_UNSPECIFIED, field_type.collation),
        Family::Int => FieldType::bigint().with_unsigned(field_type.unsigned),
        Family::Decimal => FieldType::decimal(DECIMAL_PRECISION_MAX, field_type.decimals),
        _ => field_type,
    };
    let collation = field_type.collation;
    Ok(entry.call(args, field_type, collation))
}

/// Returns the variable's current value, converted to the planned type.
fn getvar(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    match scope.ctx.user_variable(text(&args[0])) {
        None => Ok(Datum::Null),
        Some((value, field_type)) if field_type == *scope.return_type() || value.is_null() => Ok(value),
        Some((value, field_type)) => {
            crate::convert::cast(scope.ctx, &value, &field_type, scope.return_type())
        }
    }
}

fn resolve_setvar(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let field_type = args[1].field_type().clone().with_not_null(false);
    let collation = field_type.collation;
    Ok(entry.call(args, field_type, collation))
}

fn setvar(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    scope.ctx.user_vars.set(text(&args[0]), args[1].clone(), scope.return_type().clone())?;
    Ok(args[1].clone())
}

const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// SLEEP: returns 1 if interrupted by KILL, and 0 otherwise.
fn sleep(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let seconds = match &args[0] {
        Datum::Double(v) if *v >= 0.0 => *v,
        _ => return Err(Error::WrongArguments { to: "sleep".to_string() }),
    };
    let _stage = scope.ctx.stage.enter("User sleep");
    let slept = interruptible_sleep(scope, Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
    Ok(Datum::Int(i64::from(!slept)))
}

/// Sleeps in short steps. Returns false if the statement was killed.
pub(crate) fn interruptible_sleep(scope: &CallContext<'_>, mut remaining: Duration) -> bool {
    while !remaining.is_zero() {
        if scope.ctx.killed.load(Ordering::Relaxed) {
            return false;
        }
        let step = remaining.min(KILL_CHECK_INTERVAL);
        std::thread::sleep(step);
        remaining -= step;
    }
    true
}

fn benchmark(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let times = match scope.call.args[0].eval_value(scope.ctx, input)? {
        EvalValue::Scalar(times) => int(&times),
        EvalValue::Array(_) => return Err(Error::WrongArguments { to: "benchmark".to_string() }),
    };
    for _ in 0..times {
        scope.ctx.check_killed()?;
        scope.call.args[1].eval_value(scope.ctx, input)?;
    }
    Ok(EvalValue::Scalar(Datum::Int(0)))
}
