//! Validation of partitioning expressions, which must give every server the same integer for a row (MySQL
//! manual, "Partitioning Limitations Relating to Functions").

use rutile_expr::Expr;
use rutile_types::MysqlType;
use rutile_types::field_type::Family;

use rutile_error::{Error, Result};
use rutile_parser::ast::{self, BinaryOp, Expr as E, UnaryOp};
use rutile_schema::model::TableInfo;
use rutile_types::time::interval::IntervalUnit;

use super::expression;

/// The kind of argument that a partitioning function accepts.
#[derive(Clone, Copy)]
enum Argument {
    Any,
    /// Anything but a DATE, TIME or DATETIME column.
    NotTemporal,
    /// A column of one of these types.
    Column(&'static [MysqlType]),
}

const DATE: Argument = Argument::Column(&[MysqlType::Date, MysqlType::DateTime]);
const TIME: Argument = Argument::Column(&[MysqlType::Time, MysqlType::DateTime]);

/// Checks that an expression consists of allowed operators and functions.
///
/// # Errors
///
/// Returns error 1064 if the expression depends on more than the row, and 1564 for any other construct that
/// is not allowed.
pub fn check_syntax(expr: &ast::Expr, text: &str) -> Result<()> {
    if expression::has_variable(expr) || expression::has_subquery(expr) || expr.any(&mut is_volatile_call) {
        let reason = Error::WrongExprInPartitionFunc.to_string();
        return Err(Error::ParseReason { reason, near: format!("{text})"), line: 1 });
    }
    if expr.any(&mut |part| argument_of(part).is_none()) {
        Err(Error::PartitionFunctionIsNotAllowed)
    } else {
        Ok(())
    }
}

/// Returns whether each function of dates and times is applied to columns that have the parts it reads.
pub fn has_valid_arguments(table: &TableInfo, expr: &ast::Expr) -> bool {
    !expr.any(&mut |part| {
        let mut arguments = part.children();
        // The second argument is the mode.
        if matches!(part, E::Function(function) if name_of(function) == "yearweek") {
            arguments.truncate(1);
        }
        let mut types = arguments.into_iter().map(|argument| column_type(table, argument));
        match argument_of(part) {
            None | Some(Argument::Any) => false,
            Some(Argument::NotTemporal) => {
                types.any(|tp| matches!(tp, Some(MysqlType::Date | MysqlType::Time | MysqlType::DateTime)))
            }
            Some(Argument::Column(allowed)) => !types.all(|tp| tp.is_some_and(|tp| allowed.contains(&tp))),
        }
    })
}

/// Checks that a bound expression is an integer function of the row that is independent of the time zone.
///
/// # Errors
///
/// Returns error 1659 for a column of another type, 1486 for a constant or zone-dependent expression, and
/// 1491 for a result of another type.
pub fn check_bound(table: &TableInfo, expr: &Expr) -> Result<()> {
    let is_integer = expr.field_type().family() == Family::Int;
    match expr {
        Expr::Column { index, .. } if !is_integer => {
            Err(Error::FieldTypeNotAllowedAsPartitionField { column: table.columns[*index].name.clone() })
        }
        _ if expr.columns().is_empty() || reads_time_zone(expr) => Err(Error::WrongExprInPartitionFunc),
        _ if is_integer => Ok(()),
        _ => Err(Error::PartitionFuncNotAllowed),
    }
}

fn reads_time_zone(expr: &Expr) -> bool {
    expr.function_name().is_some_and(|name| {
        matches!(name, "timestamp_to_local" | "unix_timestamp") || expr.args().iter().any(reads_time_zone)
    })
}

/// Returns the canonical lowercase name of a function.
fn name_of(function: &ast::Function) -> String {
    let name = function.name.to_lowercase();
    let builtin = rutile_expr::registry::lookup_callable(&name);
    builtin.map_or(name, |entry| entry.function.name.to_owned())
}

fn is_volatile_call(expr: &ast::Expr) -> bool {
    let E::Function(function) = expr else { return false };
    function.stored_name().is_some()
        || match name_of(function).as_str() {
            "unix_timestamp" => function.args.is_empty(),
            name => expression::is_nondeterministic(name),
        }
}

/// Returns what the top node of an expression accepts, or `None` if it is not allowed.
fn argument_of(expr: &ast::Expr) -> Option<Argument> {
    use BinaryOp as B;
    use IntervalUnit as U;
    Some(match expr {
        E::Literal(..)
        | E::Column(_)
        | E::Unary { op: UnaryOp::Neg | UnaryOp::Plus, .. }
        | E::Binary { op: B::Add | B::Sub | B::Mul | B::IntDiv | B::Mod, .. } => Argument::Any,
        E::Extract { unit: U::Year | U::YearMonth | U::Quarter | U::Month | U::Day, .. } => DATE,
        E::Extract { unit: U::DayHour | U::DayMinute | U::DaySecond | U::DayMicrosecond, .. } => {
            Argument::Column(&[MysqlType::DateTime])
        }
        // The week depends on `default_week_format`.
        E::Extract { unit: U::Week, .. } => Argument::Column(&[]),
        E::Extract { .. } => TIME,
        E::Function(function) => match function.name.to_lowercase().as_str() {
            "abs" | "ceil" | "ceiling" | "floor" | "mod" => Argument::Any,
            "datediff" | "day" | "dayofmonth" | "dayofweek" | "dayofyear" | "month" | "quarter"
            | "to_days" | "to_seconds" | "weekday" | "year" | "yearweek" => DATE,
            "hour" | "microsecond" | "minute" | "second" | "time_to_sec" => TIME,
            "unix_timestamp" => Argument::Column(&[MysqlType::Timestamp]),
            "from_days" => Argument::NotTemporal,
            _ => return None,
        },
        _ => return None,
    })
}

fn column_type(table: &TableInfo, expr: &ast::Expr) -> Option<MysqlType> {
    match expr {
        E::Column(column) => Some(table.columns[table.column_offset(&column.name)?].ty.tp),
        E::Unary { op: UnaryOp::Plus, expr } => column_type(table, expr),
        _ => None,
    }
}
