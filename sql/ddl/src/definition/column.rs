//! Column definitions: types, defaults and attributes.

use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::AssignTarget;
use rutile_expr::{EvalContext, OnBadValue};
use rutile_types::time::parse::{DateRules, parse_datetime};
use rutile_types::{Charset, Collation, Datum, Decimal, FieldType, MysqlType, SqlMode, Time};

use rutile_error::{Error, Result};
use rutile_parser::ast::{ColumnDef, ColumnOption, DataType, Expr, Function, Literal, TypeName, UnaryOp};
use rutile_schema::model::{ColumnDefault, ColumnId, ColumnInfo};
use rutile_schema::types::{self, DefaultCollations};

use super::expression::{self, ExprOwner};
use super::{auto_random, generated};

/// A column built from its definition, with the key attributes that become table indexes.
pub struct BuiltColumn {
    pub info: ColumnInfo,
    pub primary: bool,
    pub unique: bool,
    /// Whether NULL was declared explicitly, which a primary key does not allow.
    pub explicit_null: bool,
}

impl BuiltColumn {
    /// A column without attributes.
    pub fn plain(info: ColumnInfo) -> BuiltColumn {
        BuiltColumn { info, primary: false, unique: false, explicit_null: false }
    }
}

/// Returns a copy of the session's context in which invalid values are errors.
pub fn strict_context(session: &EvalContext) -> EvalContext {
    EvalContext { on_bad_value: OnBadValue::Fail, ..session.for_folding() }
}

/// Builds a column. `table` is the table's collation.
///
/// # Errors
///
/// Fails if the name, type, attributes or default are invalid.
pub fn build(def: &ColumnDef, id: ColumnId, table: Collation, ctx: &EvalContext) -> Result<BuiltColumn> {
    check_name(&def.name)?;
    let collate = def.options.iter().rev().find_map(|option| match option {
        ColumnOption::Collate(name) => Some(name.as_str()),
        _ => None,
    });
    let mut ty = column_type(def, collate, table, ctx)?;
    ty.not_null |= ty.is_timestamp() && !ctx.explicit_defaults_for_timestamp;
    let mut column = BuiltColumn {
        info: ColumnInfo {
            auto_increment: def.ty.name == TypeName::Serial,
            generated: generated::from_column_def(def, ctx)?,
            explicit_collation: collate.is_some()
                || def.ty.charset.is_some()
                || def.ty.collate.is_some()
                || def.ty.binary,
            ..ColumnInfo::new(id, def.name.clone(), ty)
        },
        primary: false,
        unique: def.ty.name == TypeName::Serial,
        explicit_null: false,
    };
    for option in &def.options {
        apply_attribute(&mut column, option, ctx)?;
    }
    let info = &mut column.info;
    auto_random::apply_attribute(def, info)?;
    check_auto_increment(info)?;
    let mut defaults = def.options.iter().rev().filter_map(|option| match option {
        ColumnOption::Default { expr, text, parenthesized } => Some((expr, text, *parenthesized)),
        _ => None,
    });
    // The last default counts, but a literal and an expression exclude each other.
    let default = defaults.next();
    if default.is_some_and(|(_, _, is_expr)| defaults.any(|(_, _, other)| other != is_expr)) {
        return Err(Error::InvalidDefault { column: info.name.clone() });
    }
    (info.default, info.utc_default) = match default {
        None if info.ty.not_null || column.primary || info.generated.is_some() => (ColumnDefault::None, None),
        None => (ColumnDefault::Null, None),
        Some(_) if info.auto_increment => return Err(Error::InvalidDefault { column: info.name.clone() }),
        Some((expr, text, parenthesized)) => build_default(info, expr, text, parenthesized, ctx)?,
    };
    Ok(column)
}

/// Resolves the column's type. In non-strict mode, a VARCHAR that is too long becomes TEXT.
fn column_type(
    def: &ColumnDef,
    collate: Option<&str>,
    table: Collation,
    ctx: &EvalContext,
) -> Result<FieldType> {
    let (from, to, name) = match def.ty.name {
        TypeName::VarChar => ("VARCHAR", "TEXT", TypeName::Text),
        _ => ("VARBINARY", "BLOB", TypeName::Blob),
    };
    let may_grow =
        matches!(def.ty.name, TypeName::VarChar | TypeName::VarBinary) && !ctx.sql_mode.is_strict();
    let defaults = DefaultCollations::new(table, ctx);
    match types::field_type(&def.name, &def.ty, collate, defaults) {
        Err(Error::TooBigFieldLength { .. }) if may_grow => {
            let note =
                Error::AutoConvert { column: def.name.clone(), from: from.to_string(), to: to.to_string() };
            ctx.note(&note);
            types::field_type(&def.name, &DataType { name, ..def.ty.clone() }, collate, defaults)
        }
        result => result,
    }
}

fn apply_attribute(column: &mut BuiltColumn, option: &ColumnOption, ctx: &EvalContext) -> Result<()> {
    let info = &mut column.info;
    match option {
        ColumnOption::Null => {
            info.ty.not_null = false;
            column.explicit_null = true;
        }
        ColumnOption::NotNull => {
            info.ty.not_null = true;
            column.explicit_null = false;
        }
        ColumnOption::AutoIncrement => {
            info.auto_increment = true;
            info.ty.not_null = true;
        }
        ColumnOption::PrimaryKey | ColumnOption::Key => column.primary = true,
        ColumnOption::Unique => column.unique = true,
        ColumnOption::Comment(text) => info.comment.clone_from(text),
        ColumnOption::OnUpdate(expr) => {
            if !is_matching_now(info, expr) {
                return Err(Error::InvalidOnUpdate { column: info.name.clone() });
            }
            info.on_update_now = true;
        }
        ColumnOption::Invisible => info.invisible = true,
        ColumnOption::Visible => info.invisible = false,
        ColumnOption::Srid(srid) => info.srid = Some(srid_attribute(*srid, &info.ty, ctx)?),
        // These options are handled elsewhere or have no effect.
        ColumnOption::AutoRandom { .. }
        | ColumnOption::Check { .. }
        | ColumnOption::Generated { .. }
        | ColumnOption::References(_)
        | ColumnOption::Default { .. }
        | ColumnOption::Collate(_)
        | ColumnOption::ColumnFormat(_)
        | ColumnOption::Storage(_)
        | ColumnOption::EngineAttribute(_) => {}
    }
    Ok(())
}

fn srid_attribute(srid: u64, ty: &FieldType, ctx: &EvalContext) -> Result<u32> {
    let out_of_range = |_| Error::ValueOutOfRange { kind: "SRID", expression: "SRID".into() };
    let srid = u32::try_from(srid).map_err(out_of_range)?;
    if !ty.is_geometry() {
        return Err(Error::WrongUsage { left: "SRID".into(), right: "non-geometry column".into() });
    }
    ctx.spatial_systems.get(srid).map(|_| srid).ok_or(Error::SrsNotFound { srid })
}

fn check_auto_increment(info: &ColumnInfo) -> Result<()> {
    let allowed = match info.ty.tp {
        MysqlType::Year | MysqlType::Bit => false,
        _ => info.ty.is_integer(),
    };
    if info.auto_increment && !allowed {
        return Err(Error::WrongFieldSpec { column: info.name.clone() });
    }
    Ok(())
}

/// Checks that a column name is neither empty nor too long, has no trailing space and contains no NUL.
///
/// # Errors
///
/// Returns `WrongColumnName` for an invalid name.
pub fn check_name(name: &str) -> Result<()> {
    let is_too_long = name.chars().count() > rutile_parser::IDENT_LENGTH_MAX;
    if name.is_empty() || is_too_long || name.ends_with(' ') || name.contains('\0') {
        return Err(Error::WrongColumnName { column: name.into() });
    }
    Ok(())
}

/// Returns whether the expression is `CURRENT_TIMESTAMP` with the column's fractional-second precision.
fn is_matching_now(info: &ColumnInfo, expr: &Expr) -> bool {
    if !matches!(info.ty.tp, MysqlType::DateTime | MysqlType::Timestamp) {
        return false;
    }
    let Expr::Function(call) = expr else { return false };
    let digits = match call.args.as_slice() {
        [] => 0,
        [Expr::Literal(Literal::Int(digits), _)] => *digits,
        _ => return false,
    };
    is_now(call) && digits == u64::from(info.ty.decimals)
}

fn is_now(call: &Function) -> bool {
    ["CURRENT_TIMESTAMP", "NOW", "LOCALTIME", "LOCALTIMESTAMP"]
        .iter()
        .any(|name| call.name.eq_ignore_ascii_case(name))
}

/// Converts a DEFAULT clause to its stored form: a column's `default` and `utc_default`.
///
/// # Errors
///
/// Returns `InvalidDefault` or `BlobCantHaveDefault`, or fails if a default expression is not allowed.
pub fn build_default(
    info: &ColumnInfo,
    expr: &Expr,
    text: &str,
    parenthesized: bool,
    ctx: &EvalContext,
) -> Result<(ColumnDefault, Option<u64>)> {
    let invalid = || Error::InvalidDefault { column: info.name.clone() };
    if parenthesized {
        return Ok((
            ColumnDefault::Expr(expression::stored(ExprOwner::Default(&info.name), expr, text, ctx)?),
            None,
        ));
    }
    if let Expr::Function(call) = expr
        && is_now(call)
    {
        return if is_matching_now(info, expr) {
            Ok((ColumnDefault::CurrentTimestamp, None))
        } else {
            Err(invalid())
        };
    }
    let (value, ty) = literal_datum(expr).ok_or_else(invalid)?;
    if value.is_null() {
        return if info.ty.not_null { Err(invalid()) } else { Ok((ColumnDefault::Null, None)) };
    }
    let lenient = !ctx.sql_mode.is_strict();
    if info.ty.is_blob() || matches!(info.ty.tp, MysqlType::Json | MysqlType::Geometry | MysqlType::Vector) {
        let error = Error::BlobCantHaveDefault { column: info.name.clone() };
        if lenient && info.ty.is_blob() && value.as_bytes().is_some_and(<[u8]>::is_empty) {
            ctx.warn(&error);
            return Ok((if info.ty.not_null { ColumnDefault::None } else { ColumnDefault::Null }, None));
        }
        return Err(error);
    }
    // A TIMESTAMP has no zero month or day, except in the zero date.
    if lenient
        && info.ty.is_timestamp()
        && let Some(parsed) = value.as_str().and_then(|text| parse_datetime(text, DateRules::fuzzy()))
        && !parsed.truncated
        && parsed.parts.pack().has_zero_in_date()
    {
        return Ok(info.constant_default(Datum::Time(Time::ZERO), &ctx.time_zone));
    }
    let target = AssignTarget { column: &info.name, row: 1, field_type: &info.ty };
    let mut strict = strict_context(ctx);
    if lenient {
        strict.sql_mode = strict.sql_mode.without(SqlMode::NO_ZERO_DATE).without(SqlMode::NO_ZERO_IN_DATE);
    }
    let stored = assignment::assign(&strict, value, &ty, &target).map_err(|_| invalid())?;
    Ok(info.constant_default(stored, &ctx.time_zone))
}

/// Returns the value and type of an optionally signed literal.
fn literal_datum(expr: &Expr) -> Option<(Datum, FieldType)> {
    let number = |text: &str, negative: bool| {
        let decimal = Decimal::parse(text)?;
        let decimal = if negative { decimal.neg() } else { decimal };
        let ty = FieldType::decimal(decimal.precision(), decimal.scale());
        Some((Datum::Decimal(decimal), ty))
    };
    match expr {
        Expr::Unary { op: op @ (UnaryOp::Neg | UnaryOp::Plus), expr } => {
            let negative = *op == UnaryOp::Neg;
            match &**expr {
                Expr::Literal(Literal::Int(value), _) => number(&value.to_string(), negative),
                Expr::Literal(Literal::Decimal(text), _) => number(text, negative),
                Expr::Literal(Literal::Float(text), _) => {
                    let value: f64 = text.parse().ok()?;
                    Some((Datum::Double(if negative { -value } else { value }), FieldType::double()))
                }
                _ => None,
            }
        }
        Expr::Literal(literal, _) => Some(match literal {
            Literal::Null => (Datum::Null, FieldType::null()),
            Literal::Bool(value) => (Datum::Int(i64::from(*value)), FieldType::bigint()),
            Literal::Int(value) => (Datum::UInt(*value), FieldType::bigint_unsigned()),
            Literal::Decimal(text) => return number(text, false),
            Literal::Float(text) => (Datum::Double(text.parse().ok()?), FieldType::double()),
            Literal::Str { value, charset } => return text_datum(value, charset.as_deref()),
            Literal::Hex { value, charset: Some(charset) }
            | Literal::Bit { value, charset: Some(charset) } => {
                return text_datum(value, Some(charset));
            }
            Literal::Hex { value, charset: None } | Literal::Bit { value, charset: None } => {
                (Datum::Bytes(value.clone()), rutile_expr::Expr::bytes(value.clone()).field_type().clone())
            }
            Literal::Temporal { value, .. } => {
                (Datum::String(value.clone()), FieldType::varchar(value.len() as u32, Collation::DEFAULT))
            }
        }),
        _ => None,
    }
}

fn text_datum(value: &[u8], charset: Option<&str>) -> Option<(Datum, FieldType)> {
    let collation = match charset {
        None => Collation::DEFAULT,
        Some(name) => Charset::from_name(name).ok()?.default_collation(),
    };
    if collation == Collation::Binary {
        return Some((Datum::Bytes(value.to_vec()), FieldType::varchar(value.len() as u32, collation)));
    }
    match collation.charset().decode(value) {
        Some(text) => {
            let ty = FieldType::varchar(text.chars().count() as u32, collation);
            Some((Datum::String(text.into_owned()), ty))
        }
        // Bytes that are not valid text may still be valid for a BLOB or BINARY column.
        None => {
            Some((Datum::Bytes(value.to_vec()), FieldType::varchar(value.len() as u32, Collation::Binary)))
        }
    }
}
