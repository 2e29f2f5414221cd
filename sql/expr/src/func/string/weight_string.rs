//! WEIGHT_STRING().

use rutile_error::Result;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Collation, Datum, FieldType, MysqlType, Time};

use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::registry;
use crate::func::registry::FunctionEntry;

pub(crate) const ENTRIES: &[FunctionEntry] =
    &[FunctionEntry::custom(ScalarFunction::strict("weight_string", weight_string), 1, 4, resolve)];

/// Flag: pad the result to the requested length with the weight of a space, or with zeros.
const PAD_TO_LENGTH: i64 = 0x80;
/// An upper bound for the weights of one character: an expansion to 18 characters, with three levels of two
/// bytes.
const WEIGHT_BYTES_PER_CHAR_MAX: u64 = 128;

/// Resolves WEIGHT_STRING. With two arguments, the second is the `n` of `AS CHAR(n)`. With four, the last
/// three are the result length in bytes, the number of characters and the flags.
fn resolve(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    let text = args.remove(0);
    let text = match text.field_type().family() {
        Family::Int | Family::Double | Family::Decimal | Family::Null | Family::Time | Family::Duration => {
            text
        }
        Family::Enum => registry::to_int(text),
        _ => registry::to_string(ctx, text, None),
    };
    let collation = text.field_type().collation;
    let limit = |arg: &Expr| match arg {
        Expr::Literal { value, .. } => value.as_u64().unwrap_or(0),
        _ => u64::MAX,
    };
    let chars = args.iter().take(2).map(limit).fold(u64::from(text.field_type().display_length()), u64::max);
    let length = u32::try_from(chars.saturating_mul(WEIGHT_BYTES_PER_CHAR_MAX)).unwrap_or(LENGTH_UNSPECIFIED);
    args.insert(0, text);
    Ok(entry.call(args, FieldType::varchar(length, Collation::Binary), collation))
}

/// Packed representation of the TIME 00:00:00.
const DURATION_OFFSET: i64 = 0x8000_0000_0000;

fn packed_date(time: Time) -> i64 {
    let parts = time.parts();
    i64::from(parts.year) << 9 | i64::from(parts.month) << 5 | i64::from(parts.day)
}

fn weight_string(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let collation = scope.collation();
    let text = match &args[0] {
        Datum::String(text) => text.as_str(),
        Datum::Bytes(bytes) => return Ok(Datum::Bytes(bytes.clone())),
        // Integers sort bytewise once the sign bit is flipped. Other numeric types have no weight string.
        Datum::Int(value) => return Ok(Datum::Bytes((value ^ i64::MIN).to_be_bytes().to_vec())),
        Datum::UInt(value) => return Ok(Datum::Bytes((value ^ 1 << 63).to_be_bytes().to_vec())),
        Datum::Time(time) => {
            let packed =
                if scope.arg_type(0).tp == MysqlType::Date { packed_date(*time) } else { time.0 as i64 };
            return Ok(Datum::Bytes((packed ^ i64::MIN).to_be_bytes().to_vec()));
        }
        Datum::Duration(time) => {
            let clock =
                i64::from(time.hours()) << 12 | i64::from(time.minutes()) << 6 | i64::from(time.seconds());
            let packed = clock << 24 | i64::from(time.micros());
            let packed = DURATION_OFFSET + if time.is_negative() { !packed } else { packed };
            return Ok(Datum::Bytes((packed ^ i64::MIN).to_be_bytes().to_vec()));
        }
        _ => return Ok(Datum::Null),
    };
    let number = |i: usize| match args.get(i) {
        Some(Datum::Int(number)) => usize::try_from(*number).ok(),
        _ => None,
    };
    let (bytes, characters) = if args.len() == 4 { (number(1), number(2)) } else { (None, number(1)) };
    let Some(characters) = characters else {
        return Ok(Datum::Bytes(collation.weight_string(text.as_bytes())));
    };
    let mut text: String = text.chars().take(characters).collect();
    if collation.pads_space() {
        let missing = characters - text.chars().count();
        scope.ctx.memory.check_available(missing)?;
        text.extend(std::iter::repeat_n(' ', missing));
    }
    let mut weights = collation.weight_string(text.as_bytes());
    if let Some(bytes) = bytes.filter(|bytes| *bytes > 0) {
        if matches!(args[3], Datum::Int(flags) if flags & PAD_TO_LENGTH != 0) && weights.len() < bytes {
            scope.ctx.memory.check_available(bytes)?;
            let padding = if collation.pads_space() { collation.weight_string(b" ") } else { vec![0] };
            weights.extend(padding.into_iter().cycle().take(bytes - weights.len()));
        }
        weights.truncate(bytes);
    }
    Ok(Datum::Bytes(weights))
}
