//! Converts JSON scalars to SQL values. This is stricter than CAST: a string must be valid in its entirety.

use super::Json;
use crate::number::{self, Consumed};
use crate::{Datum, Decimal, Time};

/// Converts to `Datum::Int` if the value fits, and to `Datum::UInt` otherwise.
#[must_use]
pub fn to_integer(value: &Json) -> Option<Datum> {
    let from_decimal = |value: Decimal| match (value.to_i64(), value.to_u64()) {
        ((number, true), _) => Some(Datum::Int(number)),
        (_, (number, true)) => Some(Datum::UInt(number)),
        _ => None,
    };
    match value {
        Json::Int(value) => Some(Datum::Int(*value)),
        Json::UInt(value) => Some(i64::try_from(*value).map_or(Datum::UInt(*value), Datum::Int)),
        Json::Bool(value) => Some(Datum::Int(i64::from(*value))),
        Json::Decimal(value) => from_decimal(value.rescale(0)),
        Json::Double(value) => from_decimal(Decimal::from_f64(number::round_half_even(*value))?),
        Json::String(text) => {
            let digits = text.trim_start();
            let plain = digits.trim_start_matches(['+', '-']).bytes().all(|byte| byte.is_ascii_digit());
            let (number, consumed) = number::parse_decimal(digits);
            (plain && consumed == Consumed::All).then(|| from_decimal(number)).flatten()
        }
        _ => None,
    }
}

/// Converts to a decimal.
#[must_use]
pub fn to_decimal(value: &Json) -> Option<Decimal> {
    match value {
        Json::Int(value) => Some(Decimal::from_i128(i128::from(*value), 0)),
        Json::UInt(value) => Some(Decimal::from_i128(i128::from(*value), 0)),
        Json::Bool(value) => Some(Decimal::from_i128(i128::from(*value), 0)),
        Json::Decimal(value) => Some(*value),
        Json::Double(value) => Decimal::from_f64(*value),
        Json::String(text) => match number::parse_decimal(text) {
            (number, Consumed::All) => Some(number),
            _ => None,
        },
        _ => None,
    }
}

/// Converts to a double. An empty string is 0.
#[must_use]
pub fn to_double(value: &Json) -> Option<f64> {
    match value {
        Json::Double(value) => Some(*value),
        Json::String(text) if text.is_empty() => Some(0.0),
        Json::String(text) => match number::parse_f64(text) {
            (number, Consumed::All) => Some(number),
            _ => None,
        },
        other => to_decimal(other).map(|value| value.to_f64()),
    }
}

/// Returns the value of a JSON date or datetime.
#[must_use]
pub fn to_time(value: &Json) -> Option<Time> {
    match value {
        Json::Date(value) | Json::DateTime(value) | Json::Timestamp(value) => Some(*value),
        _ => None,
    }
}
