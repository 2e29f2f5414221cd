//! REGEXP functions. Patterns are translated from ICU syntax by `syntax` and executed by PCRE2, with limits
//! on time and memory.

pub(crate) mod class;
mod search;
pub(crate) mod syntax;

use std::cell::RefCell;
use std::sync::Arc;

use pcre2::bytes::{Regex, RegexBuilder};
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::Datum;

use self::search::{MATCH_STEPS, RegexMatch, is_match, matches, nth_match};
use self::syntax::{RegexOptions, translate};
use super::registry::{Arg, FunctionEntry, ret};
use super::string::{int, text};
use crate::expr::{CallContext, ScalarFunction};

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("regexp", like), 2, 2, &[Arg::Str], ret::boolean),
    FunctionEntry::fixed(ScalarFunction::strict("regexp_like", like), 2, 3, &[Arg::Str], ret::boolean),
    FunctionEntry::fixed(
        ScalarFunction::strict("regexp_instr", instr),
        2,
        6,
        &[Arg::Str, Arg::Str, Arg::Int, Arg::Int, Arg::Int, Arg::Str],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("regexp_substr", substr),
        2,
        5,
        &[Arg::Str, Arg::Str, Arg::Int, Arg::Int, Arg::Str],
        ret::string,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("regexp_replace", replace),
        3,
        6,
        &[Arg::Str, Arg::Str, Arg::Str, Arg::Int, Arg::Int, Arg::Str],
        ret::string,
    ),
];

const CACHE_ENTRIES_MAX: usize = 64;
/// Limits of a single match: number of steps, and heap size in KiB.
const LIMITS: &str = "(*LIMIT_MATCH=5000000)(*LIMIT_HEAP=16384)";
const JIT_STACK_BYTES_MAX: usize = 1 << 20;

/// Cache key: a pattern and its compilation options.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PatternKey {
    pattern: String,
    insensitive: bool,
    options: RegexOptions,
}

thread_local! {
    /// LRU cache of compiled patterns, most recently used last.
    static CACHE: RefCell<Vec<(PatternKey, Arc<Regex>)>> = const { RefCell::new(Vec::new()) };
}

/// Maps a PCRE2 compilation error, for a pattern that passed the ICU syntax check, to a MySQL error.
fn compile_error(error: &pcre2::Error) -> Error {
    match error.code() {
        // Errors about the length of a lookbehind assertion.
        125 | 136 | 187 => Error::RegexpUnboundedLookBehind,
        115 => Error::RegexpBadBackReference,
        120 | 186 | 202 => Error::RegexpTooBig,
        _ => Error::RegexpIllegalArgument,
    }
}

/// Compiles a pattern with MySQL's `match_type` flags: `c`, `i`, `m`, `n` and `u`.
fn compile(scope: &CallContext<'_>, pattern: &str, match_type: &str) -> Result<Arc<Regex>> {
    if pattern.is_empty() {
        return Err(Error::RegexpIllegalArgument);
    }
    checkpoint(MATCH_STEPS);
    let mut insensitive = !scope.collation().is_case_sensitive();
    let mut options = RegexOptions::default();
    for flag in match_type.chars() {
        match flag {
            'c' => insensitive = false,
            'i' => insensitive = true,
            'm' => options.multiline = true,
            'n' => options.dot_all = true,
            'u' => options.unix_lines = true,
            _ => return Err(Error::WrongArguments { to: scope.call.func.name.to_string() }),
        }
    }
    CACHE.with_borrow_mut(|cache| {
        let is_cached = |(key, _): &(PatternKey, Arc<Regex>)| {
            key.pattern == pattern && key.insensitive == insensitive && key.options == options
        };
        if let Some(index) = cache.iter().position(is_cached) {
            let hit = cache.remove(index);
            let regex = hit.1.clone();
            cache.push(hit);
            return Ok(regex);
        }
        let built = RegexBuilder::new()
            .caseless(insensitive)
            .utf(true)
            .ucp(true)
            .jit_if_available(true)
            .max_jit_stack_size(Some(JIT_STACK_BYTES_MAX))
            .build(&format!("{LIMITS}{}", translate(pattern, options)?));
        let regex = Arc::new(built.map_err(|error| compile_error(&error))?);
        if cache.len() == CACHE_ENTRIES_MAX {
            cache.remove(0);
        }
        cache.push((PatternKey { pattern: pattern.to_string(), insensitive, options }, regex.clone()));
        Ok(regex)
    })
}

fn compile_args(scope: &CallContext<'_>, args: &[Datum], match_type: usize) -> Result<Arc<Regex>> {
    compile(scope, text(&args[1]), args.get(match_type).map_or("", text))
}

fn like(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let regex = compile_args(scope, args, 2)?;
    Ok(Datum::Int(i64::from(is_match(&regex, text(&args[0]))?)))
}

/// Converts a 1-based character position to a byte offset. The end of the string is a valid position.
fn offset(subject: &str, position: Option<&Datum>) -> Result<usize> {
    let position = position.map_or(1, int);
    let skip = usize::try_from(position - 1).map_err(|_| Error::RegexpIndexOutOfBounds)?;
    let mut starts = subject.char_indices().map(|(i, _)| i).chain([subject.len()]);
    starts.nth(skip).ok_or(Error::RegexpIndexOutOfBounds)
}

fn occurrence(value: Option<&Datum>) -> usize {
    usize::try_from(value.map_or(1, int)).unwrap_or(1).max(1)
}

fn instr(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let regex = compile_args(scope, args, 5)?;
    let subject = text(&args[0]);
    let from = offset(subject, args.get(2))?;
    if from == subject.len() && from > 0 {
        return Err(Error::RegexpIndexOutOfBounds);
    }
    let after = match args.get(4).map_or(0, int) {
        0 => false,
        1 => true,
        _ => {
            let function = "regexp_instr: return_option must be 1 or 0.".to_string();
            return Err(Error::WrongArguments { to: function });
        }
    };
    // Unlike the other REGEXP functions, REGEXP_INSTR treats the start position as the beginning of the
    // string.
    let hit = nth_match(&regex, &subject[from..], 0, occurrence(args.get(3)))?;
    let byte_offset = hit.map(|matched| from + if after { matched.span.1 } else { matched.span.0 });
    Ok(Datum::Int(byte_offset.map_or(0, |at| subject[..at].chars().count() as i64 + 1)))
}

fn substr(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let regex = compile_args(scope, args, 4)?;
    let subject = text(&args[0]);
    if args.get(2).is_some_and(|position| int(position) < 1) {
        return Err(Error::WrongParametersToNative { function: "regexp_substr".to_owned() });
    }
    let from = offset(subject, args.get(2))?;
    let hit = nth_match(&regex, subject, from, occurrence(args.get(3)))?;
    Ok(hit.map_or(Datum::Null, |matched| {
        super::string::output(scope, matched.group(subject, 0).as_bytes().to_vec())
    }))
}

fn replace(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let regex = compile_args(scope, args, 5)?;
    let subject = text(&args[0]);
    let replacement = text(&args[2]);
    let from = offset(subject, args.get(3))?;
    // A negative occurrence means the first.
    let target_occurrence = args.get(4).map_or(0, |arg| if int(arg) < 0 { 1 } else { int(arg) });
    let mut out = String::with_capacity(subject.len());
    let mut last = 0;
    if subject.is_empty() {
        return Ok(super::string::output(scope, Vec::new()));
    }
    let count_max = if target_occurrence > 0 { target_occurrence as usize } else { usize::MAX };
    for (i, matched) in matches(&regex, subject, from, count_max).enumerate() {
        let matched = matched?;
        if target_occurrence > 0 && i as i64 + 1 != target_occurrence {
            continue;
        }
        out.push_str(&subject[last..matched.span.0]);
        expand(replacement, &regex, subject, &matched, &mut out)?;
        last = matched.span.1;
        if out.len() as u64 > scope.ctx.max_allowed_packet {
            return Err(Error::RegexpResultTooLarge);
        }
    }
    out.push_str(&subject[last..]);
    Ok(super::string::output(scope, out.into_bytes()))
}

/// Appends the replacement for a match. `$1` and `${name}` refer to groups, and a backslash escapes the next
/// character.
fn expand(
    replacement: &str,
    regex: &Regex,
    subject: &str,
    matched: &RegexMatch,
    out: &mut String,
) -> Result<()> {
    checkpoint(replacement.len());
    let count = regex.captures_len();
    let mut chars = replacement.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => out.extend(chars.next()),
            '$' => {
                let group = match chars.next() {
                    Some('{') => {
                        let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
                        let names = regex.capture_names();
                        let index = names.iter().position(|group_name| group_name.as_deref() == Some(&name));
                        index.or_else(|| name.parse().ok()).ok_or(Error::RegexpInvalidGroupName)?
                    }
                    Some(digit @ '0'..='9') => {
                        let mut number = digit as usize - '0' as usize;
                        if number >= count {
                            return Err(Error::RegexpIndexOutOfBounds);
                        }
                        let append_digit = |number: usize, c: &char| {
                            Some(number * 10 + c.to_digit(10)? as usize).filter(|n| *n < count)
                        };
                        while let Some(extended) = chars.peek().and_then(|c| append_digit(number, c)) {
                            number = extended;
                            chars.next();
                        }
                        number
                    }
                    _ => return Err(Error::RegexpInvalidGroupName),
                };
                out.push_str(matched.group(subject, group));
            }
            other => out.push(other),
        }
    }
    Ok(())
}
