//! The result metadata of scalar, aggregate and window functions.

use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::{Datum, FieldType, MysqlType};

use super::{
    BIGINT_CHARS, Metadata, MetadataScope, Origin, TEXT_BYTES_MAX, VARCHAR_CHARS_MAX, common_type,
    display_bytes, display_chars, has_own_format, integer_digits, precision, text_chars, with_default_width,
    with_precision,
};
use crate::context::EvalContext;
use crate::expr::{Call, Expr};

/// Length reported for a string whose length depends on the argument values.
const LONG_TEXT_CHARS: u32 = 16_777_216;
/// Maximum display width of a function result that CREATE TABLE … SELECT stores as INT.
const INT_CHARS_MAX: u32 = 11;
/// Number of digits that SUM adds to the precision of its argument.
const SUM_EXTRA_DIGITS: u32 = 22;
/// Display width of a DOUBLE with a fixed number of decimals, not counting the decimals.
const FIXED_DOUBLE_CHARS: u32 = 17;
/// Length of the result of date arithmetic on a string.
const DATETIME_TEXT_CHARS: u32 = 29;

impl MetadataScope {
    /// Describes the result of an aggregate or window function that is evaluated in type `evaluated`.
    #[must_use]
    pub fn describe_aggregate(
        &self,
        ctx: &EvalContext,
        name: &str,
        args: &[Expr],
        evaluated: &FieldType,
    ) -> Metadata {
        let ty = with_default_width(evaluated.clone());
        let ty = match (name, args) {
            ("min" | "max", [arg]) => match self.describe(arg) {
                Metadata { ty, origin: Origin::Table, .. } => return Metadata::new(ty, Origin::MinMax),
                other => other.into_operand().ty,
            },
            ("first_value" | "last_value" | "nth_value", [arg, ..]) => self.operand(arg),
            ("lag" | "lead", [arg, _, default]) => return self.describe_choice(&[arg, default], evaluated),
            ("lag" | "lead", [arg, ..]) => return self.describe_choice(&[arg], evaluated),
            ("sum", [arg]) if ty.tp == MysqlType::Decimal => {
                with_precision(ty, precision(&self.operand(arg)) + SUM_EXTRA_DIGITS)
            }
            ("avg", [arg]) if ty.tp == MysqlType::Decimal => {
                with_precision(ty, precision(&self.operand(arg)) + u32::from(ctx.div_precision_increment))
            }
            ("sum" | "avg", _) => with_fixed_width(ty),
            ("group_concat", _) => {
                let length = u32::try_from(ctx.group_concat_max_len).unwrap_or(LENGTH_UNSPECIFIED);
                if length > VARCHAR_CHARS_MAX {
                    FieldType {
                        tp: MysqlType::LongBlob,
                        flen: length.saturating_mul(ty.collation.charset().char_bytes_max()),
                        ..ty
                    }
                } else {
                    ty.with_flen(length)
                }
            }
            ("bit_and" | "bit_or" | "bit_xor", [arg]) if ty.is_string() => {
                ty.with_flen(display_bytes(&self.operand(arg)).saturating_add(1))
            }
            _ => ty,
        };
        Metadata::new(ty, Origin::Expression)
    }

    pub(super) fn describe_call(&self, call: &Call) -> Metadata {
        let args: Vec<FieldType> = call.args.iter().map(|arg| self.operand(arg)).collect();
        let ty = call_type(call, &args).with_not_null(is_never_null(call, &args, self.strict));
        let table_type = match ty.family() {
            Family::Int if call.func.name == "ifnull" || ty.tp == MysqlType::Year => Some(ty.tp),
            Family::Int if ty.tp == MysqlType::Bit => None,
            Family::Int if ty.flen <= INT_CHARS_MAX => Some(MysqlType::Long),
            Family::String if has_own_format(&ty) => None,
            Family::String if ty.is_blob() || display_bytes(&ty) > TEXT_BYTES_MAX => {
                Some(MysqlType::LongBlob)
            }
            Family::Double if call.func.name != "ifnull" => Some(ty.tp),
            _ => None,
        };
        Metadata { table_type, ..Metadata::new(ty, Origin::Expression) }
    }
}

/// Returns the arguments of which a call returns one, or `None` for a function that computes a new value.
fn candidate_results(call: &Call, args: &[FieldType]) -> Option<Vec<FieldType>> {
    let is_result = |index: &usize| index % 2 == 1 || index + 1 == args.len();
    match call.func.name {
        "coalesce" | "ifnull" | "greatest" | "least" => Some(args.to_vec()),
        "case" | "if" => Some((0..args.len()).filter(is_result).map(|index| args[index].clone()).collect()),
        _ => None,
    }
}

fn is_never_null(call: &Call, args: &[FieldType], strict: bool) -> bool {
    let name = call.func.name;
    let declared = &call.field_type;
    let all_not_null = |types: &[FieldType]| types.iter().all(|ty| ty.not_null);
    match name {
        "coalesce" | "ifnull" => args.iter().any(|arg| arg.not_null),
        "case" | "if" => {
            args.len() % 2 == 1 && candidate_results(call, args).is_some_and(|r| all_not_null(&r))
        }
        "now" | "curdate" | "curtime" | "sysdate" | "utc_date" | "utc_time" | "utc_timestamp" => true,
        "coercibility" => true,
        "setvar" => all_not_null(args),
        "greatest" | "least" => {
            all_not_null(args) && (!declared.is_temporal() || args.iter().all(FieldType::is_temporal))
        }
        _ if declared.is_string() => {
            all_not_null(args)
                && (name == "version" || (!strict && string_preserves_not_null_unless_strict(name)))
        }
        _ if declared.is_numeric() && declared.tp != MysqlType::Year => {
            declared.not_null || (preserves_not_null(name) && all_not_null(args))
        }
        _ => declared.not_null,
    }
}

fn call_type(call: &Call, args: &[FieldType]) -> FieldType {
    if let Some(results) = candidate_results(call, args) {
        return common_type(&results, &call.field_type);
    }
    let ty = with_default_width(FieldType { zerofill: false, ..call.field_type.clone() });
    match (call.func.name, args) {
        ("nullif", [.., value]) if value.family() == ty.family() => value.clone(),
        // A user variable holds any BIGINT, whatever its current value is.
        ("getvar" | "getvar_now" | "setvar", _) if ty.is_integer() && ty.tp != MysqlType::Bit => {
            let assigned = args.last().filter(|value| call.func.name == "setvar" && value.is_integer());
            FieldType {
                tp: MysqlType::LongLong,
                flen: assigned.map_or(BIGINT_CHARS, |value| value.flen),
                ..ty
            }
        }
        ("year", _) => FieldType::new(MysqlType::Year),
        ("pi", _) => ty.with_flen(8),
        ("neg" | "abs", _) if ty.family() == Family::Double => with_fixed_width(ty),
        ("+" | "-" | "*" | "%", _) if ty.family() == Family::Double => common_type(args, &ty),
        ("date_add" | "date_sub" | "addtime" | "subtime", _) if ty.is_string() => {
            FieldType { tp: MysqlType::Char, flen: DATETIME_TEXT_CHARS, ..ty }
        }
        _ if ty.is_string() && !has_own_format(&ty) => {
            let flen = string_chars(call, args).unwrap_or(ty.flen);
            FieldType::varchar(flen, ty.collation)
        }
        (name, _) if matches!(ty.tp, MysqlType::LongLong | MysqlType::Decimal) => {
            match (result_precision(name, args, &ty), ty.tp) {
                (Some(digits), _) => with_precision(ty, digits),
                (None, MysqlType::LongLong) => {
                    let chars = int_chars(call).unwrap_or(ty.flen);
                    ty.with_flen(chars)
                }
                (None, _) => ty,
            }
        }
        _ => ty,
    }
}

/// Sets the display width of a DOUBLE if it has a fixed number of decimals.
fn with_fixed_width(mut ty: FieldType) -> FieldType {
    if ty.decimals < NOT_FIXED_DECIMALS {
        ty.flen = FIXED_DOUBLE_CHARS + u32::from(ty.decimals);
    }
    ty
}

/// Returns the precision of an exact numeric result that depends on the precision of the arguments.
fn result_precision(name: &str, args: &[FieldType], result: &FieldType) -> Option<u32> {
    let scale = u32::from(result.decimals);
    Some(match (name, args) {
        ("+" | "-", [a, b]) => integer_digits(a).max(integer_digits(b)) + 1 + scale,
        ("*", [a, b]) => precision(a) + precision(b),
        ("/", [a, b]) => integer_digits(a) + u32::from(b.decimal_scale()) + scale,
        ("div", [a, b]) => (integer_digits(a) + u32::from(b.decimal_scale())).min(BIGINT_CHARS),
        ("%", [a, b]) => integer_digits(a).max(integer_digits(b)) + scale + u32::from(result.unsigned),
        ("neg" | "abs", [a]) | ("setvar", [_, a]) => precision(a),
        ("round" | "truncate", [a, ..]) if result.tp == MysqlType::Decimal => {
            let may_carry = name == "round" && (result.decimals < a.decimals || args.len() == 1);
            integer_digits(a) + u32::from(may_carry) + scale
        }
        _ => return None,
    })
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
        "connection_id",
        "crc32",
        "degrees",
        "field",
        "find_in_set",
        "floor",
        "found_rows",
        "instr",
        "interval",
        "is_ipv4",
        "is_ipv6",
        "last_insert_id",
        "length",
        "locate",
        "ord",
        "period_add",
        "period_diff",
        "pi",
        "radians",
        "rand",
        "regexp_instr",
        "round",
        "row_count",
        "sign",
        "sleep",
        "st_issimple",
        "st_isvalid",
        "st_latfromgeohash",
        "st_latitude",
        "st_longfromgeohash",
        "st_longitude",
        "st_srid",
        "st_x",
        "st_y",
        "strcmp",
        "truncate",
        "unix_timestamp",
        "uuid_short",
    ];
    OPERATORS.contains(&name) || FUNCTIONS.contains(&name)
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
        "make_set",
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

/// Returns the display width of an integer function, or `None` to use the width of its type.
fn int_chars(call: &Call) -> Option<u32> {
    Some(match call.func.name {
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
        "ascii" | "hour" | "dayofyear" => 4,
        "month" | "dayofmonth" | "minute" | "second" | "week" | "weekofyear" => 3,
        "quarter" | "weekday" | "dayofweek" | "interval" | "strcmp" => 2,
        "benchmark" | "get_lock" | "release_lock" | "is_free_lock" | "is_uuid" | "is_ipv4" | "is_ipv6"
        | "json_overlaps" | "member_of" => 1,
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
        Expr::Call(call) if call.func.name == "neg" => literal_int(&call.args[0]).and_then(i64::checked_neg),
        _ => None,
    }
}

/// Returns the value of a constant length argument. Negative lengths count as zero.
fn literal_length(expr: &Expr) -> Option<u32> {
    literal_int(expr).map(|number| u32::try_from(number.max(0)).unwrap_or(LENGTH_UNSPECIFIED))
}

/// Returns the maximum length of a string result in characters, or `None` to use the length of its type.
fn string_chars(call: &Call, args: &[FieldType]) -> Option<u32> {
    let collation = call.field_type.collation;
    let chars = |index: usize| args.get(index).map_or(0, |arg| text_chars(arg, collation));
    let bytes = |index: usize| args.get(index).map_or(0, display_bytes);
    let sum = |from: usize| (from..args.len()).fold(0u32, |sum, index| sum.saturating_add(chars(index)));
    let constant = |index: usize| call.args.get(index).and_then(literal_length);
    Some(match call.func.name {
        "cast" | "convert" if call.field_type.flen == LENGTH_UNSPECIFIED => chars(0),
        "concat" => sum(0).min(LONG_TEXT_CHARS / collation.charset().char_bytes_max()),
        "concat_ws" => sum(1).saturating_add(chars(0).saturating_mul((args.len() as u32).saturating_sub(2))),
        "make_set" => sum(1).saturating_add((args.len() as u32).saturating_sub(2)),
        "elt" => (1..args.len()).map(chars).max()?,
        "export_set" => {
            let separator = if args.len() > 3 { chars(3) } else { 1 };
            chars(1).max(chars(2)).saturating_mul(64).saturating_add(separator.saturating_mul(63))
        }
        "left" | "right" => constant(1).map_or(chars(0), |length| length.min(chars(0))),
        "substring" => {
            let from = match call.args.get(1).and_then(literal_int) {
                Some(from) if from < 0 => {
                    chars(0).min(u32::try_from(from.unsigned_abs()).unwrap_or(LENGTH_UNSPECIFIED))
                }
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
        "hex" if args[0].is_numeric() => 16,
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
            let number_chars = display_chars(&args[0]);
            number_chars.saturating_add(number_chars / 3).saturating_add(32)
        }
        "&" | "|" | "^" | "~" | "<<" | ">>" | "aes_decrypt" => bytes(0),
        "aes_encrypt" => (bytes(0) / 16).saturating_add(1).saturating_mul(16),
        "system_value" => TEXT_BYTES_MAX / collation.charset().char_bytes_max(),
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
        "current_resource_group" => 64,
        "database" | "charset" | "collation" | "statement_digest" => 64,
        "json_type" | "get_format" => 17,
        "dayname" | "monthname" => 9,
        "date_format" | "time_format" | "from_unixtime" => match literal_str(call.args.get(1)?) {
            Some(format) => format_chars(format),
            None => chars(1).saturating_mul(10),
        },
        "random_bytes" => 1024,
        "regexp_replace" => LONG_TEXT_CHARS / 4,
        "json_pretty" | "rutile_to_typed_json" | "current_role" => LONG_TEXT_CHARS,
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
