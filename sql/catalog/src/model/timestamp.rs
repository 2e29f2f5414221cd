//! Conversion of TIMESTAMP values between the session time zone and UTC, in which they are stored.

use rutile_expr::EvalContext;
use rutile_expr::types::Datum;
use rutile_expr::types::FieldType;
use rutile_expr::types::MysqlType;
use rutile_expr::types::Time;

/// Converts a value to its stored form: a TIMESTAMP is converted to UTC.
pub fn to_storage(eval: &EvalContext, value: &Datum, ty: &FieldType) -> Datum {
    match value {
        Datum::Time(time) if ty.tp == MysqlType::Timestamp && *time != Time::ZERO => {
            Datum::Time(eval.time_zone.local_to_utc(*time))
        }
        other => other.clone(),
    }
}

/// Converts a stored value to its session form: a TIMESTAMP is converted to the session time zone.
pub fn from_storage(eval: &EvalContext, value: Datum, ty: &FieldType) -> Datum {
    match value {
        Datum::Time(time) if ty.tp == MysqlType::Timestamp && time != Time::ZERO => {
            Datum::Time(eval.time_zone.utc_to_local(time))
        }
        other => other,
    }
}
