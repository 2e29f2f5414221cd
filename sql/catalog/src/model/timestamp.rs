//! Conversion of TIMESTAMP values between the session time zone and UTC, in which they are stored.

use rutile_expr::EvalContext;
use rutile_expr::types::Datum;
use rutile_expr::types::FieldType;
use rutile_expr::types::MysqlType;
use rutile_expr::types::Time;

/// As stored: a TIMESTAMP in UTC.
pub fn to_storage(eval: &EvalContext, value: &Datum, ty: &FieldType) -> Datum {
    match value {
        Datum::Time(time) if ty.tp == MysqlType::Timestamp && *time != Time::ZERO => {
            Datum::Time(eval.time_zone.local_to_utc(*time))
        }
        other => other.clone(),
    }
}

/// As the session sees it: a stored TIMESTAMP in the session's zone.
pub fn from_storage(eval: &EvalContext, value: Datum, ty: &FieldType) -> Datum {
    match value {
        Datum::Time(time) if ty.tp == MysqlType::Timestamp && time != Time::ZERO => {
            Datum::Time(eval.time_zone.utc_to_local(time))
        }
        other => other,
    }
}
