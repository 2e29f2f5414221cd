//! Function registry: resolves a function name and arguments to a typed call, applying MySQL's type inference
//! and implicit casts.
//!
//! Names are the SQL names in lower case. Operators are named by their symbol (`= <=> <> < <= > >= + - * / %
//! & | ^ << >> ~`) or by a word (`and or xor not div neg is_null is_true is_false between in like regexp case
//! cast collate`).
//!
//! Special syntax is mapped to plain arguments:
//!
//! - `case(when1, then1, …, [else])`, `in(x, a, b, …)`, `between(x, low, high)`
//! - `like(x, pattern, [escape])`
//! - `date_add(d, n, 'DAY')`, `extract('YEAR', d)`, `timestampdiff('DAY', a, b)`: units are string literals
//! - `trim(x, [remstr], ['BOTH' | 'LEADING' | 'TRAILING'])`
//! - `getvar('a')`, `setvar('a', x)`

use std::collections::HashMap;
use std::sync::OnceLock;

use rutile_error::{Error, Result};
use rutile_types::field_type::NOT_FIXED_DECIMALS;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Collation, FieldType, MysqlType};

use super::coercion;
use super::time::timestamp;
use super::vector::check_args as check_vector_args;
use crate::context::EvalContext;
use crate::expr::{Expr, ScalarFunction};

/// The type that a function argument is converted to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arg {
    /// No conversion.
    Any,
    /// BIGINT, signed or not.
    Int,
    /// DOUBLE.
    Real,
    /// A number. Integers, decimals and doubles are unchanged; other types are converted as by [`to_number`].
    Number,
    /// A string. All string arguments of a call share one collation.
    Str,
    /// DATETIME, with zeros allowed in the date.
    Time,
    /// DATE, with zero parts allowed.
    Date,
    /// DATETIME; a zero month or day is invalid.
    CompleteTime,
    /// DATE; a zero month or day is invalid.
    CompleteDate,
    /// TIME.
    Duration,
}

/// The inputs of result type inference.
pub struct TypeContext<'a> {
    pub ctx: &'a EvalContext,
    /// The arguments, already converted.
    pub args: &'a [Expr],
    /// The aggregated collation of the string arguments.
    pub collation: Collation,
}

/// Computes the result type.
pub type RetFn = fn(&TypeContext<'_>) -> FieldType;
/// Builds the call for a function whose argument conversions are not fixed.
pub type ResolveFn = fn(&EvalContext, &'static FunctionEntry, Vec<Expr>) -> Result<Expr>;

/// The strategy for resolving a call.
#[derive(Clone, Copy)]
pub enum Resolver {
    /// Converts each argument as listed (the last kind applies to all remaining arguments), then computes the
    /// result type.
    Fixed(&'static [Arg], RetFn),
    Custom(ResolveFn),
}

/// The registry entry of a built-in function.
pub struct FunctionEntry {
    pub function: ScalarFunction,
    pub min_args: usize,
    pub max_args: usize,
    pub resolver: Resolver,
}

/// No upper bound on the number of arguments.
pub const VARIADIC: usize = usize::MAX;

impl FunctionEntry {
    /// A function with a fixed kind for each argument.
    #[must_use]
    pub const fn fixed(
        function: ScalarFunction,
        min: usize,
        max: usize,
        args: &'static [Arg],
        ret: RetFn,
    ) -> FunctionEntry {
        FunctionEntry { function, min_args: min, max_args: max, resolver: Resolver::Fixed(args, ret) }
    }

    /// A function that converts its arguments itself.
    #[must_use]
    pub const fn custom(
        function: ScalarFunction,
        min: usize,
        max: usize,
        resolve: ResolveFn,
    ) -> FunctionEntry {
        FunctionEntry { function, min_args: min, max_args: max, resolver: Resolver::Custom(resolve) }
    }

    /// Builds a call of this function from already converted arguments.
    #[must_use]
    pub fn call(&'static self, args: Vec<Expr>, field_type: FieldType, collation: Collation) -> Expr {
        Expr::call(&self.function, with_float_digits(args, &field_type), field_type, collation)
    }
}

/// Prepares the arguments of a call whose result has the type `result`. A `FLOAT(M,D)` value is held as its D
/// displayed digits, by which it is compared. A DOUBLE without a fixed scale shows all digits of its single
/// precision, so 1.1 becomes 1.100000023841858.
fn with_float_digits(args: Vec<Expr>, result: &FieldType) -> Vec<Expr> {
    if result.tp != MysqlType::Double || result.decimals < NOT_FIXED_DECIMALS {
        return args;
    }
    args.into_iter().map(to_single_precision).collect()
}

/// Converts a `FLOAT(M,D)` to the FLOAT that MySQL stores for it. Other expressions stay as they are.
fn to_single_precision(expr: Expr) -> Expr {
    let ty = expr.field_type();
    if ty.tp != MysqlType::Float || ty.decimals >= NOT_FIXED_DECIMALS {
        return expr;
    }
    conversion(&super::cast::CAST, expr, FieldType::new(MysqlType::Float).with_decimals(NOT_FIXED_DECIMALS))
}

/// Returns the entry tables of all function families.
fn tables() -> Vec<&'static [FunctionEntry]> {
    vec![
        super::crypto::aes::ENTRIES,
        super::arith::ENTRIES,
        super::bits::ENTRIES,
        super::cast::ENTRIES,
        super::compare::ENTRIES,
        super::crypto::compress::ENTRIES,
        super::control::ENTRIES,
        super::string::encode::ENTRIES,
        super::system::gtid::ENTRIES,
        super::crypto::hash::ENTRIES,
        super::system::info::ENTRIES,
        super::json::ENTRIES,
        super::json::modify::ENTRIES,
        super::json::schema::ENTRIES,
        super::json::value::ENTRIES,
        super::string::like::ENTRIES,
        super::logic::ENTRIES,
        super::system::locks::ENTRIES,
        super::math::ENTRIES,
        super::regexp::ENTRIES,
        super::system::server::ENTRIES,
        super::spatial::entries(),
        super::string::ENTRIES,
        super::time::ENTRIES,
        super::time::arith::ENTRIES,
        super::time::format::ENTRIES,
        super::system::units::ENTRIES,
        super::vector::ENTRIES,
        super::vector::distance::ENTRIES,
        super::string::weight_string::ENTRIES,
        super::xml::ENTRIES,
    ]
}

/// Function aliases, as (alias, canonical name).
const ALIASES: &[(&str, &str)] = &[
    ("!", "not"),
    ("!=", "<>"),
    ("mod", "%"),
    ("isnull", "is_null"),
    ("rlike", "regexp"),
    ("ceiling", "ceil"),
    ("power", "pow"),
    ("substr", "substring"),
    ("mid", "substring"),
    ("lcase", "lower"),
    ("ucase", "upper"),
    ("character_length", "char_length"),
    ("octet_length", "length"),
    ("position", "locate"),
    ("adddate", "date_add"),
    ("subdate", "date_sub"),
    ("day", "dayofmonth"),
    ("current_timestamp", "now"),
    ("localtime", "now"),
    ("localtimestamp", "now"),
    ("current_date", "curdate"),
    ("current_time", "curtime"),
    ("schema", "database"),
    ("session_user", "user"),
    ("system_user", "user"),
    ("sha", "sha1"),
    ("json_merge", "json_merge_preserve"),
    ("geometrycollection", "geomcollection"),
    ("st_asbinary", "st_aswkb"),
    ("st_aswkt", "st_astext"),
    ("st_numinteriorring", "st_numinteriorrings"),
    ("->", "json_extract"),
    ("to_vector", "string_to_vector"),
    ("from_vector", "vector_to_string"),
    ("vec_fromtext", "string_to_vector"),
    ("vec_from_text", "string_to_vector"),
    ("vec_as_text", "vec_totext"),
    ("vec_l2_distance", super::vector::distance::EUCLIDEAN),
    ("vec_cosine_distance", super::vector::distance::COSINE),
];

fn index() -> &'static HashMap<&'static str, &'static FunctionEntry> {
    static INDEX: OnceLock<HashMap<&'static str, &'static FunctionEntry>> = OnceLock::new();
    INDEX.get_or_init(|| {
        let entries = tables().into_iter().flatten();
        let mut index: HashMap<_, _> = entries.map(|e| (e.function.name, e)).collect();
        for (alias, name) in ALIASES {
            if let Some(entry) = index.get(name).copied() {
                index.insert(alias, entry);
            }
        }
        index
    })
}

/// Finds an entry by name.
#[must_use]
pub fn lookup(name: &str) -> Option<&'static FunctionEntry> {
    index().get(name).copied().or_else(|| index().get(name.to_ascii_lowercase().as_str()).copied())
}

/// Finds a function by its exact canonical name, as used in serialized expressions.
#[must_use]
pub fn function(name: &str) -> Option<&'static ScalarFunction> {
    use super::cast::{CAST, COLLATE, CONVERT, FUZZY_TIME};
    let unlisted = [
        &super::compare::SORT_KEY,
        &super::compare::runtime_filter::IN_RUNTIME_FILTER,
        &CAST,
        &CONVERT,
        &FUZZY_TIME,
        &COLLATE,
        &super::cast::COERCE,
        &super::inlined::INLINED_FUNCTION,
        &timestamp::TO_LOCAL,
        &timestamp::EARLIEST,
        &timestamp::LATEST,
        &timestamp::SECONDS,
        &super::vector::distance::VECTOR_ARGUMENT,
    ];
    let listed = || index().get(name).map(|entry| &entry.function).filter(|f| f.name == name);
    unlisted.into_iter().find(|f| f.name == name).or_else(listed)
}

/// Finds the scalar function that a statement calls by this name, in any letter case. Unlike [`lookup`], it
/// does not find the functions that implement special syntax, whose names are free for stored functions.
#[must_use]
pub fn lookup_callable(name: &str) -> Option<&'static FunctionEntry> {
    let name = name.to_ascii_lowercase();
    lookup(&name).filter(|_| rutile_types::function_names::is_scalar(&name))
}

/// Builds a typed call of a built-in function or operator.
///
/// # Errors
///
/// Returns `DoesNotExist` or `WrongParamCount`, or a type or collation error for invalid arguments.
pub fn resolve(ctx: &EvalContext, name: &str, args: Vec<Expr>) -> Result<Expr> {
    let entry =
        lookup(name).ok_or_else(|| Error::DoesNotExist { kind: "FUNCTION", name: name.to_string() })?;
    if args.len() < entry.min_args || args.len() > entry.max_args {
        return Err(Error::WrongParamCount { function: name.to_string() });
    }
    check_vector_args(entry.function.name, &args)?;
    super::spatial::check_args(entry.function.name, &args)?;
    super::time::check_fsp(entry.function.name, &args)?;
    let args = timestamp::convert_args(entry.function.name, args);
    let args = super::system::variable_operand::widen_operands(ctx, entry.function.name, args)?;
    match entry.resolver {
        Resolver::Custom(resolve) => resolve(ctx, entry, args),
        Resolver::Fixed(kinds, ret) => resolve_fixed(ctx, entry, kinds, ret, args),
    }
}

/// Returns the side effect of the named function; an unknown function has none.
#[must_use]
pub fn side_effect(name: &str) -> crate::SideEffect {
    lookup(name).map_or(crate::SideEffect::None, |entry| entry.function.side_effect)
}

/// Joins conditions with `and` or `or`. A long list becomes a balanced tree, so its depth stays small.
///
/// # Errors
///
/// Fails if there is no condition, or if one is not a valid operand.
pub fn connect(ctx: &EvalContext, name: &str, mut conditions: Vec<Expr>) -> Result<Expr> {
    const CHAIN_LENGTH_MAX: usize = 8;
    if conditions.len() > CHAIN_LENGTH_MAX {
        let right = conditions.split_off(conditions.len() / 2);
        return resolve(ctx, name, vec![connect(ctx, name, conditions)?, connect(ctx, name, right)?]);
    }
    let mut conditions = conditions.into_iter();
    let first = conditions.next().ok_or_else(|| Error::internal(format!("{name} without operands")))?;
    conditions.try_fold(first, |left, right| resolve(ctx, name, vec![left, right]))
}

fn resolve_fixed(
    ctx: &EvalContext,
    entry: &'static FunctionEntry,
    kinds: &[Arg],
    ret: RetFn,
    args: Vec<Expr>,
) -> Result<Expr> {
    let kind_of = |i: usize| kinds.get(i).or(kinds.last()).copied().unwrap_or(Arg::Any);
    let strings: Vec<&Expr> =
        args.iter().enumerate().filter(|(i, _)| kind_of(*i) == Arg::Str).map(|(_, a)| a).collect();
    let name = entry.function.name;
    let collation = match name {
        "like" | "strcmp" | "find_in_set" => coercion::aggregate_to_compare(ctx, &strings, name)?,
        "regexp" | "regexp_like" | "regexp_instr" | "regexp_substr" | "regexp_replace" => {
            coercion::aggregate_to_match(ctx, &strings, name)?
        }
        _ => coercion::aggregate(ctx, &strings, name)?.collation,
    };
    let args: Vec<Expr> =
        args.into_iter().enumerate().map(|(i, arg)| convert_arg(ctx, arg, kind_of(i), collation)).collect();
    let field_type = ret(&TypeContext { ctx, args: &args, collation });
    Ok(entry.call(args, field_type, collation))
}

/// Converts an argument to the given kind.
#[must_use]
pub fn convert_arg(ctx: &EvalContext, arg: Expr, kind: Arg, collation: Collation) -> Expr {
    match kind {
        Arg::Any => arg,
        Arg::Int => to_int(arg),
        Arg::Real => to_double(arg),
        Arg::Number => to_number(arg),
        Arg::Str => to_string(ctx, arg, Some(collation)),
        Arg::Date if arg.field_type().family() == Family::Duration => cast(arg, FieldType::date()),
        Arg::CompleteDate if arg.field_type().family() == Family::Duration => cast(arg, FieldType::date()),
        Arg::Time => to_fuzzy_time(arg),
        Arg::Date => to_datetime_with(arg, &super::cast::FUZZY_DATE),
        Arg::CompleteTime => to_datetime_with(arg, &super::cast::COMPLETE_TIME),
        Arg::CompleteDate => to_datetime_with(arg, &super::cast::COMPLETE_DATE),
        Arg::Duration => {
            let fsp = fsp_of(&arg);
            cast(arg, FieldType::time(fsp))
        }
    }
}

/// Builds an implicit cast, omitting it if it would have no effect.
#[must_use]
pub fn cast(expr: Expr, to: FieldType) -> Expr {
    let expr = if to.is_timestamp() { expr } else { timestamp::local(expr) };
    let from = expr.field_type();
    let same = match (from.family(), to.family()) {
        (Family::Null, Family::Null) => true,
        (Family::Int, Family::Int) => from.unsigned == to.unsigned && to.tp == MysqlType::LongLong,
        (Family::Double, Family::Double) => {
            to.tp == MysqlType::Double && to.decimals == FieldType::double().decimals
        }
        (Family::Decimal, Family::Decimal) => from.flen == to.flen && from.decimals == to.decimals,
        (Family::Time, Family::Time) => from.tp == to.tp && from.decimals == to.decimals,
        (Family::Duration, Family::Duration) => from.decimals == to.decimals,
        (Family::String, Family::String) => {
            from.collation == to.collation && (to.flen == LENGTH_UNSPECIFIED || to.tp == MysqlType::Varchar)
        }
        _ => false,
    };
    if same { expr } else { conversion(&super::cast::CAST, expr, to) }
}

/// Builds an explicit CAST. It is never omitted, so that length limits apply.
#[must_use]
pub fn explicit_cast(expr: Expr, to: FieldType) -> Expr {
    let func = if to.is_string() { &super::cast::CONVERT } else { &super::cast::EXPLICIT_CAST };
    let shows_all_digits = to.tp == MysqlType::Double || to.family() == Family::Decimal;
    conversion(func, if shows_all_digits { to_single_precision(expr) } else { expr }, to)
}

pub(super) fn conversion(func: &'static ScalarFunction, expr: Expr, to: FieldType) -> Expr {
    if to.is_timestamp() && !expr.field_type().is_timestamp() {
        return timestamp::earliest(conversion(func, expr, FieldType::datetime(to.fsp())));
    }
    let expr = if to.is_timestamp() { expr } else { timestamp::local(expr) };
    let to = to.with_not_null(false);
    let collation = to.collation;
    Expr::call(func, vec![expr], to, collation)
}

/// Converts to BIGINT, preserving signedness.
#[must_use]
pub fn to_int(expr: Expr) -> Expr {
    match expr.field_type().family() {
        Family::Int => expr,
        _ => {
            let unsigned = expr.field_type().unsigned && expr.field_type().is_numeric();
            cast(expr, FieldType::bigint().with_unsigned(unsigned))
        }
    }
}

/// Converts to DOUBLE.
#[must_use]
pub fn to_double(expr: Expr) -> Expr {
    match expr.field_type().family() {
        Family::Double => expr,
        _ => cast(expr, FieldType::double()),
    }
}

/// Converts to the numeric type used in arithmetic.
#[must_use]
pub fn to_number(expr: Expr) -> Expr {
    let from = expr.field_type();
    match from.family() {
        Family::Int | Family::Double | Family::Decimal => expr,
        Family::Time | Family::Duration if from.decimals > 0 => {
            let to = FieldType::decimal(from.decimal_precision(), from.decimals);
            cast(expr, to)
        }
        Family::Time | Family::Duration | Family::Null => cast(expr, FieldType::bigint()),
        Family::String if from.is_binary_string() && from.unsigned => {
            cast(expr, FieldType::bigint_unsigned())
        }
        Family::String | Family::Enum | Family::Json => to_double(expr),
    }
}

/// Converts to a string in `collation`. If none is given, a string keeps its collation and other types use
/// the connection collation.
#[must_use]
pub fn to_string(ctx: &EvalContext, expr: Expr, collation: Option<Collation>) -> Expr {
    let from = expr.field_type();
    let mut to = rutile_types::format::text_type(from, ctx.connection_collation);
    if let Some(collation) = collation {
        if collation == Collation::Binary && to.collation != collation && to.flen != LENGTH_UNSPECIFIED {
            // The length is now in bytes rather than characters.
            to.flen = to.flen.saturating_mul(to.collation.charset().char_bytes_max());
        }
        to = to.with_collation(collation);
    }
    if from.is_string() && from.arrow() == to.arrow() {
        // The representation is unchanged, and the call's collation overrides the argument's.
        return coercion::coerce(expr, to.collation);
    }
    cast(expr, to)
}

/// Returns the fractional seconds precision (fsp) of `expr` when converted to a temporal type. For a string
/// literal this is its number of fractional digits.
#[must_use]
pub fn fsp_of(expr: &Expr) -> u8 {
    match expr {
        Expr::Literal { value, field_type } if field_type.is_string() => {
            let text = value.as_str().unwrap_or_default();
            let fraction =
                text.rsplit_once('.').map(|(_, f)| f.bytes().take_while(u8::is_ascii_digit).count());
            fraction.map_or(0, |digits| digits.min(6) as u8)
        }
        other => other.field_type().fsp(),
    }
}

/// Converts to DATETIME, allowing zero parts in the date.
#[must_use]
pub fn to_fuzzy_time(expr: Expr) -> Expr {
    to_datetime_with(expr, &super::cast::FUZZY_TIME)
}

fn to_datetime_with(expr: Expr, func: &'static ScalarFunction) -> Expr {
    if expr.field_type().family() == Family::Time {
        return timestamp::local(expr);
    }
    let fsp = fsp_of(&expr);
    let field_type = FieldType::datetime(fsp);
    Expr::call(func, vec![expr], field_type, Collation::Binary)
}

/// Builds `expr COLLATE collation`.
///
/// # Errors
///
/// Returns `CollationCharsetMismatch` if the collation belongs to a different character set.
pub fn collate(expr: Expr, collation: Collation) -> Result<Expr> {
    let expr = timestamp::local(expr);
    let from = expr.field_type();
    if from.has_charset() && from.collation.charset() != collation.charset() {
        return Err(Error::CollationCharsetMismatch {
            collation: collation.name().to_string(),
            charset: from.collation.charset().name().to_string(),
        });
    }
    let to = rutile_types::format::text_type(from, collation).with_collation(collation);
    let func = &super::cast::COLLATE;
    Ok(Expr::call(func, vec![expr], to, collation))
}

/// Returns the expression to group, join or sort by. JSON values and strings with a non-bytewise collation
/// become binary sort keys; everything else is unchanged.
#[must_use]
pub fn sort_key(expr: Expr) -> Expr {
    let from = expr.field_type();
    if from.family() == Family::Json {
        return super::json::key(expr);
    }
    if !from.is_string() {
        return expr;
    }
    let collation = from.collation;
    sort_key_under(expr, collation)
}

/// Returns the sort key of a string that is compared under `collation`. That may belong to another character
/// set than the string, because all text is held as UTF-8.
#[must_use]
pub fn sort_key_under(expr: Expr, collation: Collation) -> Expr {
    if collation.is_bytewise() {
        return expr;
    }
    let is_not_null = expr.field_type().not_null;
    let field_type = FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary).with_not_null(is_not_null);
    let func = &super::compare::SORT_KEY;
    Expr::call(func, vec![expr], field_type, collation)
}

/// Builds a CASE expression. If there is an operand, each WHEN value is compared with it.
///
/// # Errors
///
/// Fails if a comparison cannot be resolved or the results have an illegal mix of collations.
pub fn case(
    ctx: &EvalContext,
    operand: Option<Expr>,
    whens: Vec<(Expr, Expr)>,
    otherwise: Option<Expr>,
) -> Result<Expr> {
    let mut args = Vec::with_capacity(whens.len() * 2 + 1);
    for (when, then) in whens {
        let condition = match &operand {
            Some(operand) => resolve(ctx, "=", vec![operand.clone(), when])?,
            None => when,
        };
        args.push(condition);
        args.push(then);
    }
    args.extend(otherwise);
    resolve(ctx, "case", args)
}

/// Result types that many functions share.
pub mod ret {
    use super::{Family, FieldType, LENGTH_UNSPECIFIED, TypeContext};

    /// BIGINT.
    pub fn int(_: &TypeContext<'_>) -> FieldType {
        FieldType::bigint()
    }

    /// BIGINT UNSIGNED.
    pub fn uint(_: &TypeContext<'_>) -> FieldType {
        FieldType::bigint_unsigned()
    }

    /// 0, 1 or NULL.
    pub fn boolean(_: &TypeContext<'_>) -> FieldType {
        FieldType::boolean()
    }

    /// DOUBLE.
    pub fn double(_: &TypeContext<'_>) -> FieldType {
        FieldType::double()
    }

    /// A string of the arguments' collation.
    pub fn string(t: &TypeContext<'_>) -> FieldType {
        FieldType::varchar(LENGTH_UNSPECIFIED, t.collation)
    }

    /// A string in the arguments' collation, no longer than the first argument.
    pub fn first_string(t: &TypeContext<'_>) -> FieldType {
        FieldType::varchar(t.args[0].field_type().flen, t.collation)
    }

    /// ASCII text in the connection's collation.
    pub fn text(t: &TypeContext<'_>) -> FieldType {
        FieldType::varchar(LENGTH_UNSPECIFIED, t.ctx.connection_collation)
    }

    /// A string in the system character set (utf8mb3).
    pub fn system_text(_: &TypeContext<'_>) -> FieldType {
        FieldType::varchar(LENGTH_UNSPECIFIED, rutile_types::Collation::Utf8mb3GeneralCi)
    }

    /// A binary string.
    pub fn binary(_: &TypeContext<'_>) -> FieldType {
        FieldType::varchar(LENGTH_UNSPECIFIED, rutile_types::Collation::Binary)
    }

    /// The first argument's type.
    pub fn first(t: &TypeContext<'_>) -> FieldType {
        t.args[0].field_type().clone().with_not_null(false)
    }

    /// DATE.
    pub fn date(_: &TypeContext<'_>) -> FieldType {
        FieldType::date()
    }

    /// TIME with the first argument's fractional seconds precision.
    pub fn time(t: &TypeContext<'_>) -> FieldType {
        FieldType::time(t.args.first().map_or(0, |a| a.field_type().fsp()))
    }

    /// DATETIME with the first argument's fractional seconds precision.
    pub fn datetime(t: &TypeContext<'_>) -> FieldType {
        FieldType::datetime(t.args.first().map_or(0, |a| a.field_type().fsp()))
    }

    /// The first argument's numeric type, or DOUBLE if it is not numeric.
    pub fn first_number(t: &TypeContext<'_>) -> FieldType {
        let ft = t.args[0].field_type();
        match ft.family() {
            Family::Int => FieldType::bigint().with_unsigned(ft.unsigned),
            Family::Decimal => {
                FieldType::wide_decimal(ft.flen.saturating_sub(ft.decimals.into()), ft.decimals)
            }
            _ => FieldType::double().with_decimals(ft.decimal_digits()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_types::function_names;

    /// The functions that implement special syntax, and that a statement cannot call by name.
    #[rustfmt::skip]
    const INTERNAL: &[&str] = &[
        "cast_as_geometrycollection", "cast_as_linestring", "cast_as_multilinestring", "cast_as_multipoint",
        "cast_as_multipolygon", "cast_as_point", "cast_as_polygon", "coerce", "date_literal", "fuzzy_date",
        "fuzzy_time", "getvar", "getvar_now", "is_false", "is_null", "is_true", "json_key", "member_of",
        "neg", "row_key", "setvar", "sort_key", "stored_text_time", "system_value", "time_literal",
        "timestamp_literal", "to_json", "whole_date", "whole_time",
    ];

    #[test]
    fn list_of_names_matches_the_registry() {
        let names = super::index().keys().copied();
        let mut callable: Vec<&str> = names.filter(|name| !INTERNAL.contains(name)).collect();
        callable.sort_unstable();
        assert_eq!(function_names::SCALAR, callable, "update `SCALAR` in function_names.rs, or `INTERNAL`");
        for name in INTERNAL {
            assert!(super::lookup(name).is_some() && super::lookup_callable(name).is_none(), "{name}");
        }
    }
}
