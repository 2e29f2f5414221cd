//! String functions: concatenation, substrings, search and padding. Lengths and positions are in bytes for
//! binary strings and in characters otherwise.

pub mod encode;
pub mod like;
pub(crate) mod weight_string;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::text::collation::LetterCase;
use rutile_types::{Collation, Datum, FieldType};

use super::registry::{Arg, FunctionEntry, VARIADIC, ret};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("concat", concat), 1, VARIADIC, &[Arg::Str], ret::string),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("concat_ws", concat_ws),
        2,
        VARIADIC,
        &[Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("length", length), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("bit_length", bit_length), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("char_length", char_length), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("upper", upper), 1, 1, &[Arg::Str], ret::first_string),
    FunctionEntry::fixed(ScalarFunction::strict("lower", lower), 1, 1, &[Arg::Str], ret::first_string),
    FunctionEntry::fixed(
        ScalarFunction::strict("left", left),
        2,
        2,
        &[Arg::Str, Arg::Int],
        ret::first_string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("right", right),
        2,
        2,
        &[Arg::Str, Arg::Int],
        ret::first_string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("substring", substring),
        2,
        3,
        &[Arg::Str, Arg::Int, Arg::Int],
        ret::first_string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("substring_index", substring_index),
        3,
        3,
        &[Arg::Str, Arg::Str, Arg::Int],
        ret::first_string,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("ltrim", ltrim), 1, 1, &[Arg::Str], ret::first_string),
    FunctionEntry::fixed(ScalarFunction::strict("rtrim", rtrim), 1, 1, &[Arg::Str], ret::first_string),
    FunctionEntry::custom(ScalarFunction::strict("trim", trim), 1, 3, resolve_trim),
    FunctionEntry::fixed(
        ScalarFunction::strict("lpad", lpad),
        3,
        3,
        &[Arg::Str, Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("rpad", rpad),
        3,
        3,
        &[Arg::Str, Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("replace", replace), 3, 3, &[Arg::Str], ret::string),
    FunctionEntry::fixed(
        ScalarFunction::strict("insert", insert),
        4,
        4,
        &[Arg::Str, Arg::Int, Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("instr", instr), 2, 2, &[Arg::Str], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::strict("locate", locate),
        2,
        3,
        &[Arg::Str, Arg::Str, Arg::Int],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("reverse", reverse), 1, 1, &[Arg::Str], ret::first_string),
    FunctionEntry::fixed(ScalarFunction::strict("repeat", repeat), 2, 2, &[Arg::Str, Arg::Int], ret::string),
    FunctionEntry::fixed(ScalarFunction::strict("space", space), 1, 1, &[Arg::Int], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("find_in_set", find_in_set), 2, 2, &[Arg::Str], ret::int),
    FunctionEntry::custom(ScalarFunction::with_nulls("field", field), 2, VARIADIC, resolve_field),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("elt", super::control::unreachable_scalar).lazily(super::control::elt),
        2,
        VARIADIC,
        &[Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("make_set", make_set),
        2,
        VARIADIC,
        &[Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("export_set", export_set),
        3,
        5,
        &[Arg::Int, Arg::Str, Arg::Str, Arg::Str, Arg::Int],
        ret::string,
    ),
];

/// Converts the arguments to strings with a common collation.
pub(super) fn unify_strings(
    ctx: &EvalContext,
    args: Vec<Expr>,
    operation: &str,
) -> Result<(Vec<Expr>, Collation)> {
    let arg_refs: Vec<&Expr> = args.iter().collect();
    let collation = super::coercion::aggregate(ctx, &arg_refs, operation)?.collation;
    let args = args.into_iter().map(|arg| super::registry::to_string(ctx, arg, Some(collation))).collect();
    Ok((args, collation))
}

/// Returns the bytes of a string argument.
pub(super) fn bytes(value: &Datum) -> &[u8] {
    value.as_bytes().unwrap_or_default()
}

/// Returns a string argument as text. A binary string that is not valid UTF-8 yields an empty string.
pub(super) fn text(value: &Datum) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn int(value: &Datum) -> i64 {
    match value {
        Datum::Int(v) => *v,
        Datum::UInt(v) => i64::try_from(*v).unwrap_or(i64::MAX),
        _ => 0,
    }
}

/// Wraps result bytes in a datum of the call's result type.
pub(super) fn output(scope: &CallContext<'_>, value: Vec<u8>) -> Datum {
    if scope.return_type().is_binary_string() {
        return Datum::Bytes(value);
    }
    match String::from_utf8(value) {
        Ok(text) => Datum::String(text),
        Err(e) => Datum::String(String::from_utf8_lossy(e.as_bytes()).into_owned()),
    }
}

/// Builds a result of `len` bytes with `make`, or returns NULL with a warning if it would exceed
/// `max_allowed_packet`.
pub(super) fn output_within_limit(
    scope: &CallContext<'_>,
    function: &'static str,
    len: usize,
    make: impl FnOnce() -> Vec<u8>,
) -> Result<Datum> {
    let limit = scope.ctx.max_allowed_packet;
    if len as u64 > limit {
        scope.ctx.bad_value(Error::ResultTooLarge { function, limit })?;
        return Ok(Datum::Null);
    }
    Ok(output(scope, make()))
}

/// Length in characters, or in bytes for a binary string.
fn char_count(value: &Datum) -> usize {
    match value {
        Datum::String(s) if s.is_ascii() => s.len(),
        Datum::String(s) => s.chars().count(),
        other => bytes(other).len(),
    }
}

/// Returns `len` characters starting at the 0-based position `from`.
fn char_slice(value: &Datum, from: usize, len: usize) -> &[u8] {
    match value {
        Datum::String(s) if !s.is_ascii() => {
            let byte_offset = |n: usize| s.char_indices().nth(n).map_or(s.len(), |(i, _)| i);
            let start = byte_offset(from);
            let rest = &s[start..];
            let end = rest.char_indices().nth(len).map_or(rest.len(), |(i, _)| i);
            &rest.as_bytes()[..end]
        }
        other => {
            let data = bytes(other);
            let start = from.min(data.len());
            &data[start..start.saturating_add(len).min(data.len())]
        }
    }
}

fn size(value: &Datum) -> usize {
    usize::try_from(int(value).max(0)).unwrap_or(usize::MAX)
}

fn concat(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let len = args.iter().map(|a| bytes(a).len()).sum();
    output_within_limit(scope, "concat", len, || {
        let mut output = Vec::with_capacity(len);
        for arg in args {
            output.extend_from_slice(bytes(arg));
        }
        output
    })
}

fn concat_ws(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let parts: Vec<&[u8]> = args[1..].iter().filter(|a| !a.is_null()).map(bytes).collect();
    join_within_limit(scope, "concat_ws", &parts, bytes(&args[0]))
}

fn join_within_limit(
    scope: &CallContext<'_>,
    function: &'static str,
    parts: &[&[u8]],
    separator: &[u8],
) -> Result<Datum> {
    let separators = separator.len() * parts.len().saturating_sub(1);
    let len = parts.iter().map(|part| part.len()).sum::<usize>() + separators;
    output_within_limit(scope, function, len, || parts.join(separator))
}

fn length(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let charset = scope.arg_type(0).collation.charset();
    let len = match &args[0] {
        Datum::String(s) => charset.encode(s).len(),
        other => bytes(other).len(),
    };
    Ok(Datum::Int(len as i64))
}

fn bit_length(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(int(&length(scope, args)?) * 8))
}

fn char_length(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(char_count(&args[0]) as i64))
}

fn change_case(scope: &CallContext<'_>, args: &[Datum], case: LetterCase) -> Result<Datum> {
    match args {
        [Datum::String(text)] => Ok(Datum::String(scope.return_type().collation.change_case(text, case))),
        [other] => Ok(other.clone()),
        // In a store plan of release 0.5.0, a second argument asks for the case mapping of earlier releases.
        _ => Err(Error::OldData { subject: "A table of this statement".to_owned() }),
    }
}

fn upper(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    change_case(scope, args, LetterCase::Upper)
}

fn lower(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    change_case(scope, args, LetterCase::Lower)
}

fn left(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(output(scope, char_slice(&args[0], 0, size(&args[1])).to_vec()))
}

fn right(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let len = size(&args[1]);
    let from = char_count(&args[0]).saturating_sub(len);
    Ok(output(scope, char_slice(&args[0], from, len).to_vec()))
}

fn substring(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let total = char_count(&args[0]);
    let position = int(&args[1]);
    let len = args.get(2).map_or(usize::MAX, size);
    let from = match position {
        0 => return Ok(output(scope, Vec::new())),
        p if p > 0 => usize::try_from(p - 1).unwrap_or(usize::MAX),
        p => match usize::try_from(p.unsigned_abs()) {
            Ok(back) if back <= total => total - back,
            _ => return Ok(output(scope, Vec::new())),
        },
    };
    if from >= total {
        return Ok(output(scope, Vec::new()));
    }
    Ok(output(scope, char_slice(&args[0], from, len).to_vec()))
}

fn find(haystack: &[u8], needle: &[u8], from: usize) -> Option<usize> {
    checkpoint(1);
    memchr::memmem::find(haystack.get(from..)?, needle).map(|at| at + from)
}

fn substring_index(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let subject = bytes(&args[0]);
    let delimiter = bytes(&args[1]);
    let count = int(&args[2]);
    if delimiter.is_empty() || count == 0 {
        return Ok(output(scope, Vec::new()));
    }
    let steps = count.unsigned_abs();
    let mut occurrences = 0;
    if count > 0 {
        let mut from = 0;
        while let Some(offset) = find(subject, delimiter, from) {
            occurrences += 1;
            if occurrences == steps {
                return Ok(output(scope, subject[..offset].to_vec()));
            }
            from = offset + delimiter.len();
        }
    } else {
        let mut end = subject.len();
        while let Some(offset) = memchr::memmem::rfind(&subject[..end], delimiter) {
            occurrences += 1;
            if occurrences == steps {
                return Ok(output(scope, subject[offset + delimiter.len()..].to_vec()));
            }
            end = offset;
        }
    }
    Ok(output(scope, subject.to_vec()))
}

fn trim_bytes<'a>(mut value: &'a [u8], pattern: &[u8], leading: bool, trailing: bool) -> &'a [u8] {
    if pattern.is_empty() {
        return value;
    }
    while leading && value.starts_with(pattern) {
        value = &value[pattern.len()..];
    }
    while trailing && value.ends_with(pattern) {
        value = &value[..value.len() - pattern.len()];
    }
    value
}

fn ltrim(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(output(scope, trim_bytes(bytes(&args[0]), b" ", true, false).to_vec()))
}

fn rtrim(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(output(scope, trim_bytes(bytes(&args[0]), b" ", false, true).to_vec()))
}

fn trim(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let pattern = args.get(1).map_or(&b" "[..], bytes);
    let mode = args.get(2).map_or("BOTH", text);
    let trimmed = trim_bytes(bytes(&args[0]), pattern, mode != "TRAILING", mode != "LEADING");
    Ok(output(scope, trimmed.to_vec()))
}

/// Resolves TRIM. The mode argument does not take part in collation aggregation.
fn resolve_trim(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    let mode = (args.len() == 3).then(|| args.pop()).flatten();
    let (mut args, collation) = unify_strings(ctx, args, "trim")?;
    let flen = args[0].field_type().flen;
    args.extend(mode);
    Ok(entry.call(args, FieldType::varchar(flen, collation), collation))
}

/// Returns `missing` characters of padding, made by repeating `pad_str`.
fn padding(pad_str: &Datum, missing: usize) -> Vec<u8> {
    let period = char_count(pad_str);
    let mut fill = bytes(pad_str).repeat(missing / period);
    fill.extend_from_slice(char_slice(pad_str, 0, missing % period));
    fill
}

fn pad(scope: &CallContext<'_>, args: &[Datum], function: &'static str, before: bool) -> Result<Datum> {
    let requested = int(&args[1]);
    if requested < 0 {
        return Ok(Datum::Null);
    }
    let target_len = size(&args[1]);
    let current_len = char_count(&args[0]);
    if target_len <= current_len {
        return Ok(output(scope, char_slice(&args[0], 0, target_len).to_vec()));
    }
    if char_count(&args[2]) == 0 {
        return Ok(output(scope, bytes(&args[0]).to_vec()));
    }
    // Upper bound of the result size in bytes.
    let bytes_max = if scope.return_type().is_binary_string() {
        target_len
    } else {
        target_len.saturating_mul(scope.collation().charset().char_bytes_max() as usize)
    };
    output_within_limit(scope, function, bytes_max, || {
        let fill = padding(&args[2], target_len - current_len);
        let value = bytes(&args[0]);
        if before { [&fill, value].concat() } else { [value, &fill].concat() }
    })
}

fn lpad(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    pad(scope, args, "lpad", true)
}

fn rpad(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    pad(scope, args, "rpad", false)
}

fn replace(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let subject = bytes(&args[0]);
    let from = bytes(&args[1]);
    let to = bytes(&args[2]);
    if from.is_empty() {
        return Ok(output(scope, subject.to_vec()));
    }
    let hits = memchr::memmem::find_iter(subject, from).inspect(|_| checkpoint(1)).count();
    if hits == 0 {
        return Ok(output(scope, subject.to_vec()));
    }
    let len = (subject.len() - hits * from.len()).saturating_add(hits.saturating_mul(to.len()));
    output_within_limit(scope, "replace", len, || {
        let mut out = Vec::with_capacity(len);
        let mut offset = 0;
        while let Some(hit) = find(subject, from, offset) {
            out.extend_from_slice(&subject[offset..hit]);
            out.extend_from_slice(to);
            offset = hit + from.len();
        }
        out.extend_from_slice(&subject[offset..]);
        out
    })
}

fn insert(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let position = int(&args[1]);
    let len = int(&args[2]);
    let total = char_count(&args[0]);
    if position < 1 || position as u64 > total as u64 {
        return Ok(output(scope, bytes(&args[0]).to_vec()));
    }
    let from = position as usize - 1;
    let len = usize::try_from(len).unwrap_or(usize::MAX).min(total - from);
    let parts =
        [char_slice(&args[0], 0, from), bytes(&args[3]), char_slice(&args[0], from + len, usize::MAX)];
    join_within_limit(scope, "insert", &parts, b"")
}

/// Returns the 1-based character position of `needle` at or after the 0-based position `from`, or 0 if it is
/// not found.
fn position(collation: Collation, needle: &Datum, haystack: &Datum, from: usize) -> i64 {
    let total = char_count(haystack);
    if from > total {
        return 0;
    }
    let width = char_count(needle);
    if width == 0 {
        return from as i64 + 1;
    }
    if collation.is_bin() || collation == Collation::Binary {
        let start = char_slice(haystack, 0, from).len();
        let Some(offset) = find(bytes(haystack), bytes(needle), start) else { return 0 };
        let before = &bytes(haystack)[..offset];
        let chars = if haystack.as_str().is_some() && matches!(haystack, Datum::String(_)) {
            String::from_utf8_lossy(before).chars().count()
        } else {
            offset
        };
        return chars as i64 + 1;
    }
    let needle = bytes(needle);
    let subject = bytes(haystack);
    let is_text = matches!(haystack, Datum::String(_));
    // The offsets at which characters start: all but UTF-8 continuation bytes.
    let offsets = || {
        (0..=subject.len()).filter(|at| !is_text || subject.get(*at).is_none_or(|byte| byte & 0xC0 != 0x80))
    };
    let hit = offsets().zip(offsets().skip(width)).skip(from).position(|(start, end)| {
        checkpoint(width);
        collation.equal(&subject[start..end], needle)
    });
    hit.map_or(0, |at| (from + at) as i64 + 1)
}

fn instr(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(position(scope.collation(), &args[1], &args[0], 0)))
}

fn locate(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let from = args.get(2).map_or(1, int);
    if from < 1 {
        return Ok(Datum::Int(0));
    }
    Ok(Datum::Int(position(scope.collation(), &args[0], &args[1], from as usize - 1)))
}

fn reverse(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(match &args[0] {
        Datum::String(s) => Datum::String(s.chars().rev().collect()),
        other => output(scope, bytes(other).iter().rev().copied().collect()),
    })
}

fn repeat(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let times = size(&args[1]);
    let len = bytes(&args[0]).len().saturating_mul(times);
    output_within_limit(scope, "repeat", len, || bytes(&args[0]).repeat(times))
}

fn space(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let times = size(&args[0]);
    output_within_limit(scope, "space", times, || vec![b' '; times])
}

fn find_in_set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let needle = bytes(&args[0]);
    let list = bytes(&args[1]);
    if list.is_empty() {
        return Ok(Datum::Int(0));
    }
    let index = list.split(|b| *b == b',').position(|item| {
        checkpoint(needle.len() + 1);
        scope.collation().equal(item, needle)
    });
    Ok(Datum::Int(index.map_or(0, |i| i as i64 + 1)))
}

fn resolve_field(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    if args.iter().all(|arg| !arg.field_type().is_numeric()) {
        let (args, collation) = unify_strings(ctx, args, "field")?;
        return Ok(entry.call(args, FieldType::bigint(), collation));
    }
    let all_int = args.iter().all(|a| a.field_type().is_integer() && !a.field_type().unsigned);
    let convert = if all_int { super::registry::to_int } else { super::registry::to_double };
    Ok(entry.call(args.into_iter().map(convert).collect(), FieldType::bigint(), Collation::Binary))
}

fn field(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let needle = &args[0];
    if needle.is_null() {
        return Ok(Datum::Int(0));
    }
    let same = |other: &Datum| match (needle.as_bytes(), other.as_bytes()) {
        (Some(a), Some(b)) => scope.collation().equal(a, b),
        _ => needle == other,
    };
    let index = args[1..].iter().position(same);
    Ok(Datum::Int(index.map_or(0, |i| i as i64 + 1)))
}

fn make_set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let bits = int(&args[0]) as u64;
    let chosen = args[1..].iter().take(64).enumerate().filter(|(i, a)| bits >> i & 1 == 1 && !a.is_null());
    let parts: Vec<&[u8]> = chosen.map(|(_, a)| bytes(a)).collect();
    Ok(output(scope, parts.join(&b","[..])))
}

fn export_set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let bits = int(&args[0]) as u64;
    let on = bytes(&args[1]);
    let off = bytes(&args[2]);
    let separator = args.get(3).map_or(&b","[..], bytes);
    let requested = args.get(4).map_or(64, int);
    let bit_count = if (0..=64).contains(&requested) { requested as usize } else { 64 };
    let parts: Vec<&[u8]> = (0..bit_count).map(|i| if bits >> i & 1 == 1 { on } else { off }).collect();
    join_within_limit(scope, "export_set", &parts, separator)
}
