//! Locates a value of any type among the values that a key column can hold.

use std::cmp::Ordering;

use rutile_expr::convert::assignment::to_enum;
use rutile_types::field_type::Family;
use rutile_types::format::{enum_name, set_names};
use rutile_types::{Datum, Decimal, Duration, FieldType, MysqlType, Time};

/// The position of a value relative to the values that a key column can hold.
pub(super) enum ValuePosition {
    Null,
    Exact(Datum),
    /// Equal to these two column values, and to none outside them.
    Span(Datum, Datum),
    /// Between this column value and the next.
    JustAbove(Datum),
    BelowAll,
    AboveAll,
}

/// Locates a value among the values of type `ty`. The optimizer passes only comparable type families.
pub(super) fn locate_value(value: Datum, ty: &FieldType) -> ValuePosition {
    match (ty.family(), value) {
        (_, Datum::Null) => ValuePosition::Null,
        (Family::Int | Family::Decimal, Datum::Double(value)) => double_position(value, ty),
        (Family::Enum, value @ (Datum::String(_) | Datum::Bytes(_))) => member_position(&value, ty),
        // Bytes that are not UTF-8 equal no text.
        (Family::String, Datum::Bytes(bytes)) if !ty.is_binary_string() => match String::from_utf8(bytes) {
            Ok(text) => ValuePosition::Exact(Datum::String(text)),
            Err(_) => ValuePosition::AboveAll,
        },
        (Family::Int | Family::Enum, value) => int_position(value, ty),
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
    let (min, max) = unscaled_bounds(ty);
    match floor {
        floor if floor < min => ValuePosition::BelowAll,
        floor if floor > max => ValuePosition::AboveAll,
        floor => from_floor(from_unscaled(floor, ty), exact),
    }
}

/// Returns the smallest and the largest value of an exact numeric type, without the decimal point.
fn unscaled_bounds(ty: &FieldType) -> (i128, i128) {
    match ty.family() {
        Family::Decimal => (1 - 10i128.saturating_pow(ty.flen), 10i128.saturating_pow(ty.flen) - 1),
        Family::Int if !ty.unsigned => (i64::MIN.into(), i64::MAX.into()),
        _ => (0, u64::MAX.into()),
    }
}

/// Returns the column value for a number within `unscaled_bounds`.
fn from_unscaled(number: i128, ty: &FieldType) -> Datum {
    match ty.family() {
        Family::Decimal => Datum::Decimal(Decimal::from_i128(number, ty.decimals)),
        Family::Int if !ty.unsigned => Datum::Int(number as i64),
        _ => Datum::UInt(number as u64),
    }
}

/// Locates a DOUBLE among exact numbers that are compared with it as DOUBLE. That conversion is monotonic, so
/// a binary search finds the numbers that equal it.
fn double_position(value: f64, ty: &FieldType) -> ValuePosition {
    let (min, max) = unscaled_bounds(ty);
    let to_double = |number: i128| match ty.family() {
        Family::Decimal => Decimal::from_i128(number, ty.decimals).to_f64(),
        _ => number as f64,
    };
    let first_where = |holds: &dyn Fn(f64) -> bool| {
        let mut low = min;
        let mut high = max + 1;
        while low < high {
            let middle = low.saturating_add_unsigned(high.abs_diff(low) / 2);
            if holds(to_double(middle)) { high = middle } else { low = middle + 1 }
        }
        low
    };
    let first = first_where(&|number| number >= value);
    let last = first_where(&|number| number > value) - 1;
    match last.cmp(&first) {
        Ordering::Less if last < min => ValuePosition::BelowAll,
        Ordering::Less => ValuePosition::JustAbove(from_unscaled(last, ty)),
        Ordering::Equal => ValuePosition::Exact(from_unscaled(last, ty)),
        Ordering::Greater => ValuePosition::Span(from_unscaled(first, ty), from_unscaled(last, ty)),
    }
}

/// Locates the ENUM or SET values whose text equals `value`. The result is valid only for equality.
fn member_position(value: &Datum, ty: &FieldType) -> ValuePosition {
    let is_equal = |text: &str| ty.collation.equal(text.as_bytes(), value.as_bytes().unwrap_or_default());
    let (first, last) = if ty.tp == MysqlType::Set {
        let bits = to_enum(value, &FieldType::varchar(0, ty.collation), ty);
        // Under PAD SPACE, spaces equal the empty set.
        (bits.into_iter().chain([0]).find(|bits| is_equal(&set_names(ty, *bits))), None)
    } else {
        let members = ty.elems.as_deref().map_or(0, <[String]>::len) as u64;
        let mut equal = (0..=members).filter(|number| is_equal(enum_name(ty, *number)));
        (equal.next(), equal.next_back())
    };
    match (first, last) {
        (Some(first), Some(last)) => ValuePosition::Span(Datum::UInt(first), Datum::UInt(last)),
        (Some(only), None) => ValuePosition::Exact(Datum::UInt(only)),
        (None, _) => ValuePosition::AboveAll,
    }
}

fn decimal_position(value: Decimal, ty: &FieldType) -> ValuePosition {
    let max = Decimal::max(ty.flen, ty.decimals);
    let floor = value.truncate(ty.decimals.into()).rescale(ty.decimals);
    let exact = floor == value;
    // Truncation rounds towards zero, which is upwards for negative values.
    let floor = if value.is_negative() && !exact {
        floor.sub(&Decimal::from_i128(1, ty.decimals)).unwrap_or(floor)
    } else {
        floor
    };
    if floor.fits(ty.flen) {
        return from_floor(Datum::Decimal(floor), exact);
    }
    if max.is_negative() || value.is_negative() { ValuePosition::BelowAll } else { ValuePosition::AboveAll }
}

/// Converts a value for an exact match on a key column, or returns `None` if no row can have it. The
/// optimizer looks up only values that equal at most one column value.
pub fn point_value(value: Datum, ty: &FieldType) -> Option<Datum> {
    match locate_value(value, ty) {
        ValuePosition::Exact(value) => Some(value),
        _ => None,
    }
}
