//! GTID set functions (GTID_SUBSET, GTID_SUBTRACT) on strings of the form `source:[tag:]first-last…`, and the
//! replication wait functions.
//!
//! Rutile assigns no GTIDs and has no replication source, so the wait functions either time out or return
//! immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use super::info::interruptible_sleep;
use crate::checkpoint::checkpoint;
use crate::error::{Error, Result};
use crate::expr::{CallContext, ScalarFunction, SideEffect};
use crate::func::registry::{Arg, FunctionEntry, ret};
use crate::func::string::text;
use crate::types::Datum;

const fn blocking(name: &'static str, scalar: crate::expr::ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).side_effect(SideEffect::Blocks)
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("gtid_subset", subset), 2, 2, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("gtid_subtract", subtract), 2, 2, &[Arg::Str], ret::text),
    FunctionEntry::fixed(
        blocking("wait_for_executed_gtid_set", wait_for_set),
        1,
        2,
        &[Arg::Str, Arg::Real],
        ret::int,
    ),
    FunctionEntry::fixed(blocking("source_pos_wait", wait_for_source), 2, 4, SOURCE_ARGS, ret::int),
    FunctionEntry::fixed(blocking("master_pos_wait", wait_for_source), 2, 4, SOURCE_ARGS, ret::int),
];

const SOURCE_ARGS: &[Arg] = &[Arg::Str, Arg::Int, Arg::Real, Arg::Str];
/// Maximum transaction number.
const NUMBER_MAX: i64 = i64::MAX - 1;
const TAG_BYTES_MAX: usize = 32;
/// Number of characters that an error message shows before and after the error position.
const CONTEXT_CHARS_BEFORE: usize = 11;
const CONTEXT_CHARS_AFTER: usize = 25;

/// Sorted, disjoint, inclusive intervals by source UUID and tag.
type GtidSet = BTreeMap<(String, String), Vec<(i64, i64)>>;

struct GtidParser<'a> {
    text: &'a str,
    pos: usize,
}

impl<'a> GtidParser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.pos..]
    }

    fn skip_whitespace(&mut self) {
        self.pos += self.rest().len() - self.rest().trim_start().len();
    }

    fn eat(&mut self, byte: char) -> bool {
        let is_match = self.rest().starts_with(byte);
        self.pos += usize::from(is_match);
        if is_match {
            self.skip_whitespace();
        }
        is_match
    }

    fn syntax_error<T>(&self, reason: &str) -> Result<T> {
        let (before, after) = self.text.split_at(self.pos);
        let after = match after.char_indices().nth(CONTEXT_CHARS_AFTER) {
            Some((end, _)) => format!("{}...", &after[..end]),
            None => after.to_owned(),
        };
        let message = match before.char_indices().rev().nth(CONTEXT_CHARS_BEFORE - 1) {
            _ if before.is_empty() => format!("{reason} at the beginning of the string: \"{after}\""),
            context_start => {
                let start = context_start.map_or(0, |(start, _)| start);
                let ellipsis = if start > 0 { "..." } else { "" };
                let excerpt = format!("{ellipsis}{}[HERE]{after}", &before[start..]);
                format!("{reason} after {} characters, marked by [HERE] in: \"{excerpt}\"", self.pos)
            }
        };
        malformed(&format!("{message}."))
    }

    fn source(&mut self) -> Result<String> {
        let in_braces = self.rest().starts_with('{');
        self.pos += usize::from(in_braces);
        let mut digits = String::with_capacity(36);
        let mut has_dashes = true;
        while digits.len() < 36 {
            let is_gap = matches!(digits.len(), 8 | 13 | 18 | 23);
            if is_gap && has_dashes {
                let dash = self.rest().starts_with('-');
                has_dashes = dash || digits.len() > 8;
                if has_dashes && !dash {
                    return self.syntax_error("Expected \"-\"");
                }
                self.pos += usize::from(dash);
            }
            if is_gap {
                digits.push('-');
            }
            match self.rest().chars().next().filter(char::is_ascii_hexdigit) {
                Some(digit) => digits.push(digit.to_ascii_lowercase()),
                None if digits.len() < 2 || digits.len().is_multiple_of(2) && digits.len() < 8 => {
                    return self.syntax_error("Expected at least two hex digits");
                }
                None => return self.syntax_error("Expected hex digit"),
            }
            self.pos += 1;
        }
        if in_braces && !self.eat('}') {
            return self.syntax_error("Expected \"}\"");
        }
        self.skip_whitespace();
        Ok(digits)
    }

    fn number(&mut self) -> Option<i64> {
        let length = self.rest().bytes().take_while(u8::is_ascii_digit).count();
        let digits = &self.rest()[..length];
        self.pos += length;
        (length > 0).then(|| digits.parse().unwrap_or(i64::MAX))
    }

    fn tag(&mut self) -> Option<String> {
        let starts = self.rest().starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        let length = self.rest().bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'_').count();
        let tag = (starts && length <= TAG_BYTES_MAX).then(|| self.rest()[..length].to_ascii_lowercase())?;
        self.pos += length;
        Some(tag)
    }

    /// Parses the tags and intervals that follow a source UUID.
    fn intervals(&mut self, source: &str, set: &mut GtidSet) -> Result<()> {
        let mut tag = String::new();
        while self.eat(':') {
            if let Some(new_tag) = self.tag() {
                self.skip_whitespace();
                tag = new_tag;
                continue;
            }
            let start = self.pos;
            let Some(first) = self.number() else { return self.syntax_error("Expected number") };
            if !(1..=NUMBER_MAX).contains(&first) {
                self.pos = start;
                return self.syntax_error("Interval start out of range");
            }
            self.skip_whitespace();
            let mut last = first;
            if self.eat('-') {
                let Some(number) = self.number() else { return self.syntax_error("Expected number") };
                if number > NUMBER_MAX {
                    return self.syntax_error("Interval end out of range");
                }
                self.skip_whitespace();
                last = number;
            }
            if first <= last {
                set.entry((source.to_owned(), tag.clone())).or_default().push((first, last));
            }
        }
        Ok(())
    }
}

fn malformed<T>(detail: &str) -> Result<T> {
    Err(Error::function(1772, format!("Malformed GTID set specification '{detail}'.")))
}

fn parse(text: &str) -> Result<GtidSet> {
    let mut parser = GtidParser { text, pos: 0 };
    let mut set = GtidSet::new();
    loop {
        parser.skip_whitespace();
        while parser.eat(',') {}
        if parser.rest().is_empty() {
            break;
        }
        let source = parser.source()?;
        parser.intervals(&source, &mut set)?;
        if !parser.rest().is_empty() && !parser.rest().starts_with(',') {
            return parser.syntax_error("Expected \",\"");
        }
    }
    for intervals in set.values_mut() {
        intervals.sort_unstable();
        let mut merged: Vec<(i64, i64)> = Vec::with_capacity(intervals.len());
        for (first, last) in intervals.drain(..) {
            match merged.last_mut() {
                Some(previous) if first <= previous.1 + 1 => previous.1 = previous.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        *intervals = merged;
    }
    Ok(set)
}

/// Returns the set difference `set - other`.
fn difference(mut set: GtidSet, other: &GtidSet) -> GtidSet {
    for (key, intervals) in &mut set {
        for (first, last) in other.get(key).into_iter().flatten().copied() {
            checkpoint(intervals.len());
            let cut = |(start, end): (i64, i64)| {
                [(start, end.min(first - 1)), (start.max(last + 1), end)].into_iter().filter(|(a, b)| a <= b)
            };
            *intervals = intervals.drain(..).flat_map(cut).collect();
        }
    }
    set.retain(|_, intervals| !intervals.is_empty());
    set
}

fn to_text(set: &GtidSet) -> String {
    let mut out = String::new();
    let mut current = None;
    for ((source, tag), intervals) in set {
        if current != Some(source) {
            out.push_str(if current.is_some() { ",\n" } else { "" });
            out.push_str(source);
            current = Some(source);
        }
        if !tag.is_empty() {
            out.push_str(&format!(":{tag}"));
        }
        for (first, last) in intervals {
            let end = if first == last { String::new() } else { format!("-{last}") };
            out.push_str(&format!(":{first}{end}"));
        }
    }
    out
}

fn subset(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let (candidate, superset) = (parse(text(&args[0]))?, parse(text(&args[1]))?);
    Ok(Datum::bool(difference(candidate, &superset).is_empty()))
}

fn subtract(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let (from, removed) = (parse(text(&args[0]))?, parse(text(&args[1]))?);
    Ok(Datum::String(to_text(&difference(from, &removed))))
}

fn wait_for_set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return malformed("NULL");
    }
    let Ok(set) = parse(text(&args[0])) else { return malformed(text(&args[0])) };
    let seconds = match args.get(1) {
        Some(Datum::Double(seconds)) if *seconds < 0.0 => {
            let function = "WAIT_FOR_EXECUTED_GTID_SET.".to_owned();
            return Err(Error::WrongArguments { function });
        }
        Some(Datum::Double(seconds)) if *seconds > 0.0 => *seconds,
        _ => f64::MAX,
    };
    if !set.is_empty() {
        interruptible_sleep(scope, Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
        scope.ctx.check_killed()?;
    }
    Ok(Datum::Int(i64::from(!set.is_empty())))
}

/// Returns NULL, because there is no replication source.
fn wait_for_source(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if matches!(args.get(2), Some(Datum::Double(seconds)) if *seconds < 0.0) {
        let function = format!("{}.", scope.call.func.name.to_ascii_uppercase());
        return Err(Error::WrongArguments { function });
    }
    Ok(Datum::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";

    #[test]
    fn sets_are_normalized() {
        let normalize =
            |text: &str| to_text(&parse(&text.replace('S', SOURCE)).unwrap()).replace(SOURCE, "S");
        assert_eq!(normalize("S : 1 - 5 : 7:6:9-8,, S:tag:2"), "S:1-7:tag:2");
        assert_eq!(normalize("{3E11FA47-71CA-11E1-9E33-C80AA9429562}:1"), "S:1");
        assert_eq!(normalize("3E11FA4771CA11E19E33C80AA9429562:1"), "S:1");
        assert_eq!(normalize("S"), "");
    }

    #[test]
    fn difference_splits_intervals() {
        let set = |text: &str| parse(&text.replace('S', SOURCE)).unwrap();
        let left = difference(set("S:21-57:60:3"), &set("S:20-25:30"));
        assert_eq!(to_text(&left).replace(SOURCE, "S"), "S:3:26-29:31-57:60");
    }
}
