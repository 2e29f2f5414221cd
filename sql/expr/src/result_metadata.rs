//! Result metadata: the length and nullability of an expression as MySQL derives them. They are reported to
//! clients and define the columns of CREATE TABLE … SELECT. Evaluation does not depend on them.

use crate::expr::{Call, Expr};
use crate::types::field_type::{Family, LENGTH_UNSPECIFIED};
use crate::types::{Datum, FieldType, MysqlType};

/// Display width of a BIGINT, including the sign.
const BIGINT_CHARS: u32 = 21;
/// Display width of a DOUBLE.
const DOUBLE_CHARS: u32 = 23;
/// Length reported for a string whose length depends on the argument values.
const LONG_TEXT_CHARS: u32 = 16_777_216;

/// Returns the expression's type with MySQL's length and nullability; the value representation is unchanged.
/// In `strict` mode most string functions are nullable.
#[must_use]
pub fn result_metadata_type(expr: &Expr, strict: bool) -> FieldType {
    match expr {
        Expr::Literal { value, field_type }
            if field_type.tp == MysqlType::LongLong && !field_type.boolean =>
        {
            let digits = match value {
                Datum::Int(number) => number.unsigned_abs().to_string().len() as u32 + 1,
                Datum::UInt(number) => number.to_string().len() as u32,
                _ => field_type.flen,
            };
            field_type.clone().with_flen(digits)
        }
        Expr::Call(call) => call_metadata_type(call, strict),
        other => other.field_type().clone(),
    }
}

fn call_metadata_type(call: &Call, strict: bool) -> FieldType {
    let args: Vec<FieldType> = call.args.iter().map(|arg| result_metadata_type(arg, strict)).collect();
    let never_null = args.iter().all(|arg| arg.not_null);
    let declared = call.field_type.clone();
    match declared.family() {
        Family::String => {
            let not_null = never_null
                && (string_preserves_not_null(call.func.name)
                    || (!strict && string_preserves_not_null_unless_strict(call.func.name)));
            match text_chars(call, &args) {
                Some(chars) => declared.with_flen(chars).with_not_null(not_null),
                None if not_null => declared.with_not_null(true),
                None => declared,
            }
        }
        Family::Int if declared.tp == MysqlType::LongLong => {
            let chars = int_chars(call, &args).unwrap_or(if declared.flen == 20 {
                BIGINT_CHARS
            } else {
                declared.flen
            });
            let not_null = declared.not_null || (preserves_not_null(call.func.name) && never_null);
            declared.with_flen(chars).with_not_null(not_null)
        }
        Family::Double | Family::Decimal => {
            let not_null = declared.not_null || (preserves_not_null(call.func.name) && never_null);
            let chars = if declared.tp == MysqlType::Double { DOUBLE_CHARS } else { declared.flen };
            declared.with_flen(chars).with_not_null(not_null)
        }
        Family::Time | Family::Duration => {
            let is_now = matches!(
                call.func.name,
                "now" | "curdate" | "curtime" | "sysdate" | "utc_date" | "utc_time" | "utc_timestamp"
            );
            let not_null = declared.not_null || is_now;
            declared.with_not_null(not_null)
        }
        _ => declared,
    }
}

/// Returns true if the function returns NULL only for a NULL argument.
fn preserves_not_null(name: &str) -> bool {
    const OPERATORS: &[&str] = &[
        "+",
        "-",
        "*",
        "neg",
        "=",
        "<>",
        "<",
        "<=",
        ">",
        ">=",
        "and",
        "or",
        "xor",
        "not",
        "&",
        "|",
        "^",
        "<<",
        ">>",
        "~",
        "in",
        "like",
        "regexp",
        "regexp_like",
        "cast",
    ];
    const FUNCTIONS: &[&str] = &[
        "abs",
        "ascii",
        "bit_count",
        "bit_length",
        "ceil",
        "char_length",
        "coercibility",
        "connection_id",
        "crc32",
        "field",
        "find_in_set",
        "floor",
        "found_rows",
        "greatest",
        "instr",
        "interval",
        "is_ipv4",
        "is_ipv6",
        "last_insert_id",
        "least",
        "length",
        "locate",
        "ord",
        "period_add",
        "period_diff",
        "pi",
        "rand",
        "regexp_instr",
        "round",
        "row_count",
        "setvar",
        "sign",
        "sleep",
        "strcmp",
        "truncate",
        "uncompressed_length",
        "unix_timestamp",
    ];
    OPERATORS.contains(&name) || FUNCTIONS.contains(&name)
}

/// Returns true if the string function returns NULL only for a NULL argument, in any SQL mode.
fn string_preserves_not_null(name: &str) -> bool {
    matches!(name, "make_set" | "setvar" | "greatest" | "least" | "version")
}

/// Returns true if the string function returns NULL only for a NULL argument, except in strict mode.
fn string_preserves_not_null_unless_strict(name: &str) -> bool {
    const FUNCTIONS: &[&str] = &[
        "bin",
        "cast",
        "collate",
        "concat",
        "concat_ws",
        "convert",
        "hex",
        "insert",
        "left",
        "lower",
        "ltrim",
        "oct",
        "replace",
        "reverse",
        "right",
        "rtrim",
        "soundex",
        "substring",
        "substring_index",
        "trim",
        "upper",
        "uuid",
    ];
    FUNCTIONS.contains(&name)
}

/// Returns the number of digits of an arithmetic operand.
fn digits(expr: &Expr, metadata: &FieldType) -> u32 {
    match expr {
        // A temporal value cast to a number.
        Expr::Call(call) if call.func.name == "cast" && call.args[0].field_type().is_temporal() => {
            call.args[0].field_type().decimal_precision()
        }
        _ => metadata.flen.saturating_sub(u32::from(!metadata.unsigned)),
    }
}

/// Returns the display width of an integer result, or `None` to use that of the type.
fn int_chars(call: &Call, args: &[FieldType]) -> Option<u32> {
    let digits = |index: usize| digits(&call.args[index], &args[index]);
    let sign = u32::from(!call.field_type.unsigned);
    let widest = |types: &[FieldType]| types.iter().map(|arg| arg.flen).max();
    Some(match call.func.name {
        "+" | "-" => digits(0).max(digits(1)) + 1 + sign,
        "*" => digits(0) + digits(1) + sign,
        "%" => widest(args)?,
        "div" => args[0].flen,
        "neg" => digits(0) + 1,
        "abs" => args[0].flen,
        "setvar" | "nullif" => args.last()?.flen,
        "greatest" | "least" | "coalesce" => widest(args)?,
        // Always too wide for an INT column.
        "ifnull" => widest(args)?.max(12),
        "if" => widest(&args[1..])?,
        "case" => {
            let last = args.len() - 1;
            let values = args.iter().enumerate().filter(|(index, _)| index % 2 == 1 || *index == last);
            values.map(|(_, value)| value.flen).max()?
        }
        "length"
        | "char_length"
        | "bit_length"
        | "uncompressed_length"
        | "locate"
        | "instr"
        | "find_in_set"
        | "field" => 11,
        "coercibility" | "crc32" | "time_to_sec" => 10,
        "datediff" => 9,
        "to_days" => 8,
        "yearweek" => 7,
        "year" => 5,
        "ascii" | "hour" | "dayofyear" => 4,
        "month" | "dayofmonth" | "minute" | "second" | "week" | "weekofyear" => 3,
        "quarter" | "weekday" | "dayofweek" | "interval" | "strcmp" => 2,
        "benchmark" | "get_lock" | "release_lock" | "is_free_lock" => 1,
        "extract" => match literal_str(&call.args[0])? {
            "QUARTER" => 2,
            "MONTH" | "WEEK" | "DAY" | "MINUTE" | "SECOND" => 3,
            "HOUR" => 4,
            "YEAR" | "MINUTE_SECOND" => 5,
            "HOUR_MINUTE" => 6,
            "MICROSECOND" | "YEAR_MONTH" => 7,
            "HOUR_SECOND" => 8,
            "DAY_HOUR" | "SECOND_MICROSECOND" => 9,
            "DAY_MINUTE" | "MINUTE_MICROSECOND" => 11,
            "DAY_SECOND" => 13,
            "HOUR_MICROSECOND" => 14,
            _ => 20,
        },
        _ => return None,
    })
}

fn literal_str(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Literal { value, .. } => value.as_str(),
        _ => None,
    }
}

/// Returns the value of an integer constant.
fn literal_int(expr: &Expr) -> Option<i64> {
    match expr {
        Expr::Literal { value: Datum::Int(number), .. } => Some(*number),
        Expr::Literal { value: Datum::UInt(number), .. } => i64::try_from(*number).ok(),
        Expr::Call(call) if call.func.name == "neg" => literal_int(&call.args[0]).map(|number| -number),
        _ => None,
    }
}

/// Returns the value of a constant length argument. Negative lengths count as zero.
fn literal_length(expr: &Expr) -> Option<u32> {
    literal_int(expr).map(|number| u32::try_from(number.max(0)).unwrap_or(LENGTH_UNSPECIFIED))
}

/// Returns the maximum length of a string result in characters, or `None` to use that of the type.
fn text_chars(call: &Call, args: &[FieldType]) -> Option<u32> {
    let chars = |index: usize| args.get(index).map_or(0, FieldType::display_length);
    // A value implicitly converted to a string has one byte per character.
    let was_text = |index: usize| match call.args.get(index) {
        Some(Expr::Call(inner)) if inner.func.name == "cast" => inner.args[0].field_type().is_string(),
        _ => args[index].is_string(),
    };
    let bytes = |index: usize| {
        let char_bytes = if was_text(index) { args[index].collation.charset().char_bytes_max() } else { 1 };
        chars(index).saturating_mul(char_bytes)
    };
    let sum = |from: usize| (from..args.len()).fold(0u32, |sum, index| sum.saturating_add(chars(index)));
    let constant = |index: usize| call.args.get(index).and_then(literal_length);
    Some(match call.func.name {
        // An implicit conversion, or an explicit one without a length.
        "cast" => chars(0),
        "convert" if call.field_type.flen == LENGTH_UNSPECIFIED => match call.field_type.is_binary_string() {
            true => bytes(0),
            false => chars(0),
        },
        "concat" => sum(0),
        "concat_ws" => sum(1).saturating_add(chars(0).saturating_mul((args.len() as u32).saturating_sub(2))),
        "make_set" => sum(1).saturating_add((args.len() as u32).saturating_sub(2)),
        "elt" => (1..args.len()).map(chars).max()?,
        "export_set" => chars(1).max(chars(2)).saturating_mul(64) + 63,
        "left" | "right" => constant(1).map_or(chars(0), |length| length.min(chars(0))),
        "substring" => {
            let from = match call.args.get(1).and_then(literal_int) {
                Some(from) if from < 0 => chars(0).min(u32::try_from(-from).unwrap_or(LENGTH_UNSPECIFIED)),
                Some(from) => {
                    chars(0).saturating_sub(u32::try_from(from.max(1) - 1).unwrap_or(LENGTH_UNSPECIFIED))
                }
                None => chars(0),
            };
            constant(2).map_or(from, |length| length.min(from))
        }
        "substring_index" | "upper" | "lower" | "trim" | "ltrim" | "rtrim" | "reverse" | "json_unquote"
        | "regexp_substr" | "collate" => chars(0),
        "setvar" => chars(1),
        "lpad" | "rpad" => constant(1).unwrap_or(LONG_TEXT_CHARS),
        "repeat" => constant(1).map_or(LONG_TEXT_CHARS, |times| times.saturating_mul(chars(0))),
        "space" => constant(0).unwrap_or(LONG_TEXT_CHARS),
        "replace" => chars(0).saturating_mul(chars(2).saturating_sub(1).max(1)),
        "insert" => chars(0).saturating_add(chars(3)),
        "hex" if !args[0].is_string() && !args[0].is_temporal() => 16,
        "hex" => bytes(0).saturating_mul(2),
        "unhex" => bytes(0).div_ceil(2),
        "bin" | "oct" | "conv" => 65,
        "char" => (args.len() as u32).saturating_mul(4),
        "md5" => 32,
        "sha1" => 40,
        "sha2" => match literal_int(&call.args[1]) {
            Some(bits @ (224 | 256 | 384)) => bits as u32 / 4,
            Some(0) => 64,
            _ => 128,
        },
        "quote" => chars(0).saturating_mul(2).saturating_add(2),
        "json_quote" => chars(0).saturating_mul(6).saturating_add(2),
        "format" => {
            let number_chars = match &call.args[0] {
                Expr::Call(inner) if inner.func.name == "cast" => {
                    result_metadata_type(&inner.args[0], true).display_length()
                }
                _ => chars(0),
            };
            number_chars.saturating_add(number_chars / 3).saturating_add(32)
        }
        "soundex" => chars(0).max(4),
        "to_base64" => {
            let encoded = u64::from(bytes(0)).div_ceil(3) * 4;
            u32::try_from(encoded + encoded.saturating_sub(1) / 76).unwrap_or(LENGTH_UNSPECIFIED)
        }
        "from_base64" => (u64::from(bytes(0)) * 3 / 4) as u32,
        "compress" => {
            let input_bytes = bytes(0);
            input_bytes.saturating_add((input_bytes >> 12) + (input_bytes >> 14) + (input_bytes >> 25) + 18)
        }
        "uncompress" => LONG_TEXT_CHARS,
        "uuid" | "bin_to_uuid" => 36,
        "uuid_to_bin" | "inet6_aton" => 16,
        "inet_ntoa" => 31,
        "inet6_ntoa" => 39,
        "user" | "current_user" => 288,
        "database" | "charset" | "collation" | "statement_digest" => 64,
        "json_type" | "get_format" => 17,
        "dayname" | "monthname" => 9,
        "date_format" | "time_format" | "from_unixtime" => match literal_str(call.args.get(1)?) {
            Some(format) => format_chars(format),
            None => chars(1).saturating_mul(10),
        },
        "random_bytes" => 1024,
        "regexp_replace" => LONG_TEXT_CHARS / 4,
        "json_pretty" | "current_role" => LONG_TEXT_CHARS,
        _ => return None,
    })
}

/// Returns the maximum length in characters of the DATE_FORMAT output for `format`.
fn format_chars(format: &str) -> u32 {
    let mut chars = format.chars();
    let mut length = 0u32;
    while let Some(char) = chars.next() {
        length += match (char, if char == '%' { chars.next() } else { None }) {
            ('%', Some('M' | 'W')) => 64,
            ('%', Some('a' | 'b')) => 32,
            ('%', Some('D' | 'Y' | 'x' | 'X')) => 4,
            ('%', Some('j')) => 3,
            ('%', Some('k' | 'H')) => 7,
            ('%', Some('r')) => 11,
            ('%', Some('T')) => 8,
            ('%', Some('f')) => 6,
            ('%', Some('w' | '%')) => 1,
            ('%', Some(_)) => 2,
            _ => 1,
        };
    }
    length
}
