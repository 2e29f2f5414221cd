//! Locates a value of any type among the values that a key column can hold.

use rutile_expr::types::field_type::Family;
use rutile_expr::types::{Datum, Decimal, Duration, FieldType, MysqlType, Time};

/// The position of a value relative to the values that a key column can hold.
pub(super) enum ValuePosition {
    Null,
    Exact(Datum),
    /// Between this column value and the next.
    JustAbove(Datum),
    BelowAll,
    AboveAll,
}

/// Locates a value among those of type `ty`. The optimizer passes only comparable type families.
pub(super) fn locate_value(value: Datum, ty: &FieldType) -> ValuePosition {
    match (ty.family(), value) {
        (_, Datum::Null) => ValuePosition::Null,
        (Family::Int, value) => int_position(value, ty),
        (Family::Decimal, Datum::Decimal(value)) => decimal_position(value, ty),
        (Family::Decimal, Datum::Int(value)) => decimal_position(Decimal::from_i128(value.into(), 0), ty),
        (Family::Decimal, Datum::UInt(value)) => decimal_position(Decimal::from_i128(value.into(), 0), ty),
        (Family::Time, Datum::Time(value)) => {
            let floor = if ty.tp == MysqlType::Date { value.to_date() } else { value.truncate(ty.fsp()) };
            from_floor(Datum::Time(floor), floor == Time(value.0))
        }
        (Family::Duration, Datum::Duration(value)) => {
            let unit = 10i64.pow(6 - u32::from(ty.fsp()));
            let floor = Duration(value.0.div_euclid(unit) * unit);
            from_floor(Datum::Duration(floor), floor == value)
        }
        (_, value) => ValuePosition::Exact(value),
    }
}

pub(super) fn from_floor(floor: Datum, exact: bool) -> ValuePosition {
    if exact { ValuePosition::Exact(floor) } else { ValuePosition::JustAbove(floor) }
}

fn int_position(value: Datum, ty: &FieldType) -> ValuePosition {
    let (floor, exact) = match value {
        Datum::Int(v) => (i128::from(v), true),
        Datum::UInt(v) => (i128::from(v), true),
        Datum::Decimal(v) => {
            let floor = v.floor();
            let exact = floor == v;
            match floor.rescale(0).unscaled_i128() {
                Some(floor) => (floor, exact),
                None if v.is_negative() => return ValuePosition::BelowAll,
                None => return ValuePosition::AboveAll,
            }
        }
        other => return ValuePosition::Exact(other),
    };
    let (min, max) = if ty.unsigned { (0, i128::from(u64::MAX)) } else { (i64::MIN.into(), i64::MAX.into()) };
    match floor {
        floor if floor < min => ValuePosition::BelowAll,
        floor if floor > max => ValuePosition::AboveAll,
        floor if ty.unsigned => from_floor(Datum::UInt(floor as u64), exact),
        floor => from_floor(Datum::Int(floor as i64), exact),
    }
}

fn decimal_position(value: Decimal, ty: &FieldType) -> ValuePosition {
    let max = Decimal::max(ty.flen, ty.decimals);
    let floor = value.truncate(ty.decimals.into()).rescale(ty.decimals);
    let exact = floor == value;
    // Truncation rounds towards zero, which is upwards for negative values.
    let floor = match value.is_negative() && !exact {
        true => floor.sub(&Decimal::from_i128(1, ty.decimals)).unwrap_or(floor),
        false => floor,
    };
    if floor.fits(ty.flen) {
        return from_floor(Datum::Decimal(floor), exact);
    }
    if max.is_negative() || value.is_negative() { ValuePosition::BelowAll } else { ValuePosition::AboveAll }
}

/// Converts a value for an exact match on a key column, or returns `None` if no row can have it.
pub fn point_value(value: Datum, ty: &FieldType) -> Option<Datum> {
    match locate_value(value, ty) {
        ValuePosition::Exact(value) => Some(value),
        _ => None,
    }
}
