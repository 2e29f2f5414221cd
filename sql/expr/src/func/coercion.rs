//! Collation aggregation and type aggregation: the collation that a call uses, and the common type of several
//! values.
//!
//! See "Collation Coercibility in Expressions" in the MySQL manual.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::text::charset::printable;
use rutile_types::{Charset, Collation, Datum, FieldType, MysqlType};

use crate::context::EvalContext;
use crate::expr::{Call, Coercibility, Expr};

/// The collation and coercibility of an expression, combined by the rules of MySQL's `DTCollation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Derivation {
    pub collation: Collation,
    pub coercibility: Coercibility,
    /// The value contains only ASCII, which every character set can represent.
    pub ascii: bool,
}

/// Derivation of a numeric or temporal value converted to a string.
const NUMERIC: Derivation =
    Derivation { collation: Collation::Latin1SwedishCi, coercibility: Coercibility::Numeric, ascii: true };

/// Derivation of NULL.
const NULL: Derivation =
    Derivation { collation: Collation::Binary, coercibility: Coercibility::Ignorable, ascii: true };

/// Functions whose result derives its collation from their string arguments.
const INHERITS_COLLATION: &[&str] = &[
    "case",
    "coalesce",
    "concat",
    "concat_ws",
    "elt",
    "export_set",
    "greatest",
    "if",
    "ifnull",
    "insert",
    "least",
    "left",
    "lower",
    "lpad",
    "ltrim",
    "make_set",
    "nullif",
    "quote",
    "regexp_replace",
    "regexp_substr",
    "repeat",
    "replace",
    "reverse",
    "right",
    "rpad",
    "rtrim",
    "soundex",
    "substring",
    "substring_index",
    "trim",
    "upper",
];

/// Returns the collation derivation of an expression.
#[must_use]
pub fn derivation(expr: &Expr) -> Derivation {
    checkpoint(1);
    let field_type = expr.field_type();
    let collation = field_type.collation;
    let with = |coercibility, ascii| Derivation { collation, coercibility, ascii };
    match expr {
        Expr::Literal { value: Datum::Null, .. } => NULL,
        Expr::Column { .. } | Expr::Param { coercibility: Coercibility::Ignorable, .. }
            if field_type.family() == Family::Null =>
        {
            NULL
        }
        // An implicit cast does not affect the derivation.
        Expr::Call(call) if matches!(call.func.name, "cast" | "coerce") => derivation(&call.args[0]),
        _ if field_type.family() == Family::Json => Derivation {
            collation: Collation::Utf8mb4Bin,
            coercibility: Coercibility::Implicit,
            ascii: false,
        },
        _ if field_type.tp == MysqlType::Bit => with(Coercibility::Implicit, false),
        _ if !field_type.has_charset() => NUMERIC,
        Expr::Literal { value, .. } => {
            with(Coercibility::Coercible, value.as_bytes().is_some_and(<[u8]>::is_ascii))
        }
        Expr::Column { coercibility, .. } | Expr::Param { coercibility, .. } => {
            with(*coercibility, collation.charset() == Charset::Ascii)
        }
        Expr::Call(call) => match call.func.name {
            "collate" => with(Coercibility::Explicit, derivation(&call.args[0]).ascii),
            "user" | "current_user" | "version" | "database" | "current_role" | "system_value" => {
                with(Coercibility::SysConst, false)
            }
            "getvar" | "getvar_now" | "setvar" | "convert" => with(Coercibility::Implicit, false),
            "subquery" | "volatile_subquery" | "saved_operand" => with(call.selected, false),
            "stored_function" | "inlined_function" => with(Coercibility::Coercible, false),
            name if INHERITS_COLLATION.contains(&name) => derive_from_args(call),
            _ => with(Coercibility::Coercible, call.args.iter().all(|arg| derivation(arg).ascii)),
        },
    }
}

/// Returns the coercibility of a string that is computed from `sources`, or is one of them.
#[must_use]
pub fn common_coercibility<'e>(sources: impl IntoIterator<Item = &'e Expr>) -> Coercibility {
    let merged = sources.into_iter().map(derivation).reduce(|a, b| merge(a, b).unwrap_or(a));
    match merged.unwrap_or(NUMERIC).coercibility {
        Coercibility::Numeric => Coercibility::Coercible,
        other => other,
    }
}

fn derive_from_args(call: &Call) -> Derivation {
    let count = call.args.len();
    let is_value = |i: usize| match call.func.name {
        "case" | "if" | "nullif" => i % 2 == 1 || (i == count - 1 && count % 2 == 1),
        _ => call.args[i].field_type().has_charset(),
    };
    let values = call.args.iter().enumerate().filter(|(i, _)| is_value(*i));
    let merged = values.map(|(_, arg)| derivation(arg)).reduce(|a, b| merge(a, b).unwrap_or(a));
    let result = merged.unwrap_or(NUMERIC);
    match result.coercibility {
        Coercibility::Numeric | Coercibility::Ignorable => Derivation {
            collation: call.field_type.collation,
            coercibility: Coercibility::Coercible,
            ascii: true,
        },
        _ => result,
    }
}

/// Returns true if strings of `right` may be converted to the character set of `left`.
fn is_superset(left: &Derivation, right: &Derivation) -> bool {
    let l = left.collation.charset();
    let r = right.collation.charset();
    let equal = left.coercibility == right.coercibility;
    let larger = !r.is_unicode() || (l != r && matches!(l, Charset::Utf8mb4 | Charset::Utf32));
    let stronger = left.coercibility < right.coercibility;
    (l.is_unicode() && (stronger || (equal && larger)))
        || (right.ascii && (stronger || (equal && !left.ascii)))
}

/// Aggregates two derivations. Returns `None` for an illegal mix of collations.
fn merge(a: Derivation, b: Derivation) -> Option<Derivation> {
    let ascii = a.ascii && b.ascii;
    let stronger = if a.coercibility <= b.coercibility { a } else { b };
    let winner = if a.collation.charset() != b.collation.charset() {
        // At equal coercibility, a binary string takes precedence over a nonbinary one.
        if a.collation == Collation::Binary {
            if a.coercibility <= b.coercibility { a } else { b }
        } else if b.collation == Collation::Binary {
            if b.coercibility <= a.coercibility { b } else { a }
        } else if is_superset(&a, &b) {
            a
        } else if is_superset(&b, &a) {
            b
        } else {
            let weaker = a.coercibility.max(b.coercibility);
            (a.coercibility != b.coercibility && weaker >= Coercibility::SysConst).then_some(stronger)?
        }
    } else if a.coercibility != b.coercibility || a.collation == b.collation {
        stronger
    } else if a.coercibility == Coercibility::Explicit {
        return None;
    } else if a.collation.has_binary_order() {
        a
    } else if b.collation.has_binary_order() {
        b
    } else {
        let collation = a.collation.charset().bin_collation();
        Derivation { collation, coercibility: Coercibility::None, ascii }
    };
    Some(Derivation { ascii, ..winner })
}

/// Aggregates the collations of `args`. Returns the connection collation if none of them is a string.
///
/// # Errors
///
/// Returns error 1267, 1270 or 1271 for an illegal mix of collations, or 3854 if a literal cannot be
/// converted.
pub fn aggregate(ctx: &EvalContext, args: &[&Expr], operation: &str) -> Result<Derivation> {
    merge_all(ctx, args, operation, false)
}

/// Aggregates all arguments. If `for_comparison` is set, a common character set is not enough; a common
/// collation is required.
fn merge_all(ctx: &EvalContext, args: &[&Expr], operation: &str, for_comparison: bool) -> Result<Derivation> {
    let connection = Derivation {
        collation: ctx.connection_collation,
        coercibility: Coercibility::Coercible,
        ascii: true,
    };
    let mut derivations: Vec<Derivation> = args.iter().map(|arg| derivation(arg)).collect();
    adapt_params(args, &mut derivations);
    let Some((first, rest)) = derivations.split_first() else { return Ok(connection) };
    let mut merged = *first;
    // After a conflict of character sets, or of collations in a comparison, only a later explicit COLLATE can
    // resolve the result.
    let mut has_conflict = false;
    for next in rest {
        merged = match merge(merged, *next) {
            Some(combined) => {
                has_conflict |= for_comparison && combined.coercibility == Coercibility::None;
                combined
            }
            None if merged.collation.charset() != next.collation.charset() => {
                has_conflict = true;
                Derivation { collation: Collation::Binary, coercibility: Coercibility::None, ascii: false }
            }
            None => return Err(mix_error(&derivations, operation)),
        };
    }
    if has_conflict && merged.coercibility != Coercibility::Explicit {
        return Err(mix_error(&derivations, operation));
    }
    if merged.coercibility == Coercibility::Numeric {
        return Ok(connection);
    }
    for (arg, arg_derivation) in args.iter().zip(&derivations) {
        check_convertible(arg, arg_derivation, merged.collation)?;
    }
    Ok(merged)
}

/// Gives coercible parameters the collation of another coercible operand, such as a view's literal, because
/// MySQL derives the type of a `?` from the other operands.
fn adapt_params(args: &[&Expr], derivations: &mut [Derivation]) {
    let is_param = |i: usize| matches!(args[i], Expr::Param { .. });
    let is_coercible = |derived: &Derivation| derived.coercibility == Coercibility::Coercible;
    let Some(other) = (0..args.len()).find(|i| !is_param(*i) && is_coercible(&derivations[*i])) else {
        return;
    };
    let collation = derivations[other].collation;
    for (i, derived) in derivations.iter_mut().enumerate() {
        if is_param(i) && is_coercible(derived) && derived.collation.charset() == collation.charset() {
            derived.collation = collation;
        }
    }
}

/// Like [`aggregate`], but for comparisons, which require a common collation and not only a common character
/// set.
///
/// # Errors
///
/// Returns error 1267, 1270 or 1271 for an illegal mix of collations, or 3854 if a literal cannot be
/// converted.
pub fn aggregate_to_compare(ctx: &EvalContext, args: &[&Expr], operation: &str) -> Result<Collation> {
    Ok(merge_all(ctx, args, operation, true)?.collation)
}

/// Like [`aggregate_to_compare`], but for regular expressions, which cannot mix binary and nonbinary strings.
///
/// # Errors
///
/// Returns `CharacterSetMismatch` for such a mix, and otherwise fails like [`aggregate_to_compare`].
pub fn aggregate_to_match(ctx: &EvalContext, args: &[&Expr], operation: &str) -> Result<Collation> {
    let is_bytes = |arg: &Expr| arg.field_type().is_binary_string();
    if let [subject, pattern, ..] = args
        && is_bytes(subject) != is_bytes(pattern)
        && args[..2].iter().all(|arg| arg.field_type().has_charset())
    {
        let a = subject.field_type().collation.name();
        let b = pattern.field_type().collation.name();
        let function = if operation == "regexp" { "regexp_like" } else { operation }.to_string();
        return Err(Error::CharacterSetMismatch { a, b, function });
    }
    aggregate_to_compare(ctx, args, operation)
}

/// Returns error 3854 if a string literal cannot be represented in the target character set.
fn check_convertible(arg: &Expr, source: &Derivation, to: Collation) -> Result<()> {
    let Expr::Literal { value: Datum::String(text), .. } = arg else { return Ok(()) };
    if source.ascii { Ok(()) } else { check_encodable(text, source.collation.charset(), to.charset()) }
}

/// Makes a coercible string fail with error 3854 if it has a character that the aggregated `collation` lacks,
/// and that would therefore equal `?`. Literals have been checked by the aggregation.
#[must_use]
pub fn coerce(expr: Expr, collation: Collation) -> Expr {
    const SUPPLEMENTARY: char = '\u{10000}';
    let from = expr.field_type().collation.charset();
    let to = collation.charset();
    if from == to
        || [from, to].contains(&Charset::Binary)
        || (to.is_unicode() && (to.can_encode(SUPPLEMENTARY) || !from.can_encode(SUPPLEMENTARY)))
        || expr.field_type().family() != Family::String
        || matches!(expr, Expr::Literal { .. })
    {
        return expr;
    }
    let source = derivation(&expr);
    if source.ascii || source.coercibility <= Coercibility::Implicit {
        return expr;
    }
    let field_type = expr.field_type().clone().with_collation(collation);
    Expr::call(&super::cast::COERCE, vec![expr], field_type, collation)
}

/// Returns error 3854 if `text` has a character that the character set `to` lacks.
pub(super) fn check_encodable(text: &str, from: Charset, to: Charset) -> Result<()> {
    if from == to || text.chars().all(|c| to.can_encode(c)) {
        return Ok(());
    }
    let value = printable(&from.encode(text));
    Err(Error::CannotConvertString { value, from: from.name(), to: to.name() })
}

fn mix_error(derivations: &[Derivation], operation: &str) -> Error {
    let operation = match operation {
        "in" => " IN ",
        "regexp" => "regexp_like",
        other => other,
    };
    if operation == "UNION" || derivations.len() > 3 {
        return Error::IllegalMix { operation: operation.to_string() };
    }
    let names = derivations.iter().map(|d| format!("({},{})", d.collation.name(), d.coercibility.name()));
    let names: Vec<String> = names.collect();
    match names.as_slice() {
        [a, b] => Error::IllegalMix2 { collations: format!("{a} and {b}"), operation: operation.to_string() },
        _ => Error::IllegalMix3 { collations: names.join(", "), operation: operation.to_string() },
    }
}

/// Returns the type that can hold the values of all `exprs`: the result type of CASE, IF, COALESCE and UNION.
///
/// # Errors
///
/// Fails if the collations of string values cannot be aggregated.
pub fn common_type(ctx: &EvalContext, exprs: &[&Expr], operation: &str) -> Result<FieldType> {
    let non_null: Vec<&Expr> =
        exprs.iter().copied().filter(|e| e.field_type().family() != Family::Null).collect();
    let not_null = exprs.iter().all(|e| e.field_type().not_null);
    let Some(first) = non_null.first() else { return Ok(FieldType::null()) };
    let all = |test: &dyn Fn(&FieldType) -> bool| non_null.iter().all(|e| test(e.field_type()));
    let max_by =
        |get: &dyn Fn(&FieldType) -> u32| non_null.iter().map(|e| get(e.field_type())).max().unwrap_or(0);
    let plain = |ty: &FieldType| FieldType { not_null: false, zerofill: false, ..ty.clone() };
    let same = plain(first.field_type());
    // Several ENUM or SET values are combined as strings, even if their members are the same.
    let is_same = all(&|t| plain(t) == same) && (same.family() != Family::Enum || non_null.len() == 1);
    let result_type = if is_same {
        if same.has_charset() {
            same.with_collation(text_collation(ctx, &non_null, operation)?)
        } else {
            same
        }
    } else if all(&FieldType::is_geometry) {
        FieldType::geometry(None)
    } else if all(&|t| t.tp == MysqlType::Bit) {
        same.with_flen(max_by(&|t| t.flen))
    } else if all(&FieldType::is_numeric) {
        common_number(&non_null)
    } else if all(&|t| t.family() == Family::Duration) {
        FieldType::time(max_by(&|t| u32::from(t.decimals)) as u8)
    } else if all(&FieldType::is_timestamp) {
        FieldType::timestamp(max_by(&|t| u32::from(t.decimals)) as u8)
    } else if all(&FieldType::is_temporal) {
        FieldType::datetime(max_by(&|t| u32::from(t.decimals)) as u8)
    } else {
        common_string(ctx, &non_null, operation)?
    };
    Ok(result_type.with_not_null(not_null))
}

/// Returns the result collation. UNION compares its rows, so it needs a common collation; CASE and similar
/// functions do not.
fn text_collation(ctx: &EvalContext, non_null: &[&Expr], operation: &str) -> Result<Collation> {
    match operation {
        "UNION" => aggregate_to_compare(ctx, non_null, operation),
        _ => Ok(aggregate(ctx, non_null, operation)?.collation),
    }
}

fn common_string(ctx: &EvalContext, non_null: &[&Expr], operation: &str) -> Result<FieldType> {
    let collation = text_collation(ctx, non_null, operation)?;
    let texts = non_null.iter().map(|e| rutile_types::format::text_type(e.field_type(), collation).flen);
    let is_blob = non_null.iter().any(|e| e.field_type().is_blob() || e.field_type().is_geometry());
    let flen = texts.max().unwrap_or(LENGTH_UNSPECIFIED);
    let mut field_type = FieldType::varchar(flen, collation);
    if is_blob {
        field_type.tp = MysqlType::LongBlob;
        field_type.flen = LENGTH_UNSPECIFIED;
    }
    Ok(field_type)
}

fn common_number(non_null: &[&Expr]) -> FieldType {
    let types: Vec<&FieldType> = non_null.iter().map(|e| e.field_type()).collect();
    if types.iter().any(|t| t.family() == Family::Double) {
        // As in MySQL, FLOAT absorbs the integer types below INT, and BIGINT unless that comes first.
        let fits_float = |t: &&FieldType| {
            t.tp == MysqlType::Float || (t.is_integer() && !matches!(t.tp, MysqlType::Long | MysqlType::Bit))
        };
        let decimals = types.iter().map(|t| t.decimal_digits()).max().unwrap_or(NOT_FIXED_DECIMALS);
        let is_float = types.iter().all(fits_float) && types[0].tp != MysqlType::LongLong;
        let tp = if is_float { MysqlType::Float } else { MysqlType::Double };
        return FieldType::new(tp).with_decimals(decimals);
    }
    let mixed_sign = types.iter().any(|t| t.unsigned) && types.iter().any(|t| !t.unsigned);
    if types.iter().all(|t| t.family() == Family::Int) && !mixed_sign {
        let integer_type = |t: &&FieldType| match t.tp {
            MysqlType::Bit => MysqlType::LongLong,
            MysqlType::Year => MysqlType::Short,
            tp => tp,
        };
        let tp = types.iter().map(integer_type).max().unwrap_or(MysqlType::LongLong);
        let flen = types.iter().map(|t| t.flen).max().unwrap_or(20);
        return FieldType::new(tp).with_unsigned(types[0].unsigned).with_flen(flen);
    }
    // Mixed signed and unsigned integers fit in BIGINT if the unsigned ones are narrower.
    if types.iter().all(|t| t.family() == Family::Int)
        && types.iter().filter(|t| t.unsigned).all(|t| t.tp < MysqlType::LongLong || t.tp == MysqlType::Year)
    {
        return FieldType::bigint();
    }
    let scale = non_null.iter().map(|e| e.field_type().decimal_scale()).max().unwrap_or(0);
    let int_digits = non_null
        .iter()
        .map(|e| precision_of(e).saturating_sub(u32::from(e.field_type().decimal_scale())))
        .max();
    FieldType::wide_decimal(int_digits.unwrap_or(10), scale)
}

/// Returns the precision of an exact numeric expression. For an integer literal this is its number of digits.
#[must_use]
pub fn precision_of(expr: &Expr) -> u32 {
    match expr {
        Expr::Literal { value: Datum::Int(v), .. } => v.unsigned_abs().checked_ilog10().unwrap_or(0) + 1,
        other => other.field_type().decimal_precision(),
    }
}
