//! Sets of global transaction identifiers (GTIDs), in MySQL's text form `source:[tag:]first-last…` and in the
//! binary form of COM_BINLOG_DUMP_GTID and the PREVIOUS_GTIDS event.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use uuid::Uuid;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};

/// Maximum transaction number.
const NUMBER_MAX: u64 = i64::MAX as u64 - 1;
const TAG_BYTES_MAX: usize = 32;
/// Number of characters that an error message shows before and after the error position.
const CONTEXT_CHARS_BEFORE: usize = 11;
const CONTEXT_CHARS_AFTER: usize = 25;

/// Marks the binary form with tags, in the first and last byte of the number of sources.
const TAGGED_FORMAT: u64 = 1;

/// The UUID of the server on which a transaction originated.
pub type SourceId = [u8; 16];

/// A set of GTIDs: sorted, disjoint, inclusive intervals of transaction numbers by source and tag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GtidSet(BTreeMap<(SourceId, String), Vec<(u64, u64)>>);

impl GtidSet {
    /// Returns the untagged GTIDs of `source` with these numbers, which start at 1. The range may be empty.
    #[must_use]
    pub fn from_range(source: SourceId, numbers: RangeInclusive<u64>) -> GtidSet {
        GtidSet(BTreeMap::from([((source, String::new()), vec![numbers.into_inner()])])).normalized()
    }

    /// Parses the text form.
    ///
    /// # Errors
    ///
    /// Returns error 1772 if the text is malformed.
    pub fn parse(text: &str) -> Result<GtidSet> {
        let mut parser = GtidParser { text, pos: 0 };
        let mut set = GtidSet::default();
        loop {
            parser.skip_whitespace();
            while parser.eat(',') {}
            if parser.rest().is_empty() {
                return Ok(set.normalized());
            }
            let source = parser.source()?;
            parser.intervals(source, &mut set)?;
            if !parser.rest().is_empty() && !parser.rest().starts_with(',') {
                return parser.syntax_error("Expected \",\"");
            }
        }
    }

    /// Decodes the binary form, with or without tags. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<GtidSet> {
        let input = &mut bytes;
        let word = |input: &mut &[u8]| Some(u64::from_le_bytes(input.split_off(..8)?.try_into().ok()?));
        let header = word(input)?;
        let is_tagged = header >> 56 == TAGGED_FORMAT;
        let mut set = GtidSet::default();
        for _ in 0..if is_tagged { header << 8 >> 16 } else { header } {
            let source = input.split_off(..16)?.try_into().ok()?;
            let tag_bytes = if is_tagged { usize::from(*input.split_off_first()? >> 1) } else { 0 };
            let tag = std::str::from_utf8(input.split_off(..tag_bytes)?).ok()?;
            let intervals = set.0.entry((source, tag.to_owned())).or_default();
            for _ in 0..word(input)? {
                let first = word(input)?;
                let last = word(input)?.checked_sub(1)?;
                if first == 0 || first > last || last > NUMBER_MAX {
                    return None;
                }
                intervals.push((first, last));
            }
        }
        input.is_empty().then(|| set.normalized())
    }

    /// Returns the binary form. A set without tags has the form that all MySQL versions read.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let is_tagged = self.0.keys().any(|(_, tag)| !tag.is_empty());
        let count = self.0.len() as u64;
        let header = if is_tagged { (TAGGED_FORMAT << 56) | (count << 8) | TAGGED_FORMAT } else { count };
        let mut out = header.to_le_bytes().to_vec();
        for ((source, tag), intervals) in &self.0 {
            out.extend(source);
            if is_tagged {
                out.push((tag.len() as u8) << 1);
                out.extend(tag.as_bytes());
            }
            out.extend((intervals.len() as u64).to_le_bytes());
            out.extend(
                intervals.iter().flat_map(|&(first, last)| [first, last + 1]).flat_map(u64::to_le_bytes),
            );
        }
        out
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the sorted, inclusive intervals of the untagged GTIDs of `source`.
    #[must_use]
    pub fn intervals(&self, source: SourceId) -> &[(u64, u64)] {
        self.0.get(&(source, String::new())).map_or(&[], Vec::as_slice)
    }

    /// Returns each source and tag with its sorted, inclusive intervals.
    pub fn iter(&self) -> impl Iterator<Item = (SourceId, &str, &[(u64, u64)])> {
        self.0.iter().map(|((source, tag), intervals)| (*source, tag.as_str(), intervals.as_slice()))
    }

    /// Adds the untagged GTID `source:number`.
    pub fn insert(&mut self, source: SourceId, number: u64) {
        self.0.entry((source, String::new())).or_default().push((number, number));
        *self = std::mem::take(self).normalized();
    }

    /// Returns whether the set contains the untagged GTID `source:number`.
    #[must_use]
    pub fn contains(&self, source: SourceId, number: u64) -> bool {
        let intervals = self.intervals(source);
        let index = intervals.partition_point(|&(_, last)| last < number);
        intervals.get(index).is_some_and(|&(first, _)| first <= number)
    }

    /// Returns whether `other` contains every GTID of this set.
    #[must_use]
    pub fn is_subset(&self, other: &GtidSet) -> bool {
        self.subtract(other).is_empty()
    }

    /// Returns the GTIDs of this set that are not in `other`.
    #[must_use]
    pub fn subtract(&self, other: &GtidSet) -> GtidSet {
        let mut set = self.clone();
        for (key, intervals) in &mut set.0 {
            for (first, last) in other.0.get(key).into_iter().flatten().copied() {
                checkpoint(intervals.len());
                let cut =
                    |(start, end): (u64, u64)| [(start, end.min(first - 1)), (start.max(last + 1), end)];
                *intervals = intervals.drain(..).flat_map(cut).filter(|(start, end)| start <= end).collect();
            }
        }
        set.normalized()
    }

    /// Sorts and merges the intervals, and removes empty intervals and sources.
    fn normalized(mut self) -> GtidSet {
        self.0.retain(|_, intervals| {
            intervals.retain(|(first, last)| first <= last);
            intervals.sort_unstable();
            intervals.dedup_by(|next, previous| {
                let is_adjacent = next.0 <= previous.1 + 1;
                if is_adjacent {
                    previous.1 = previous.1.max(next.1);
                }
                is_adjacent
            });
            !intervals.is_empty()
        });
        self
    }
}

impl fmt::Display for GtidSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut current = None;
        for ((source, tag), intervals) in &self.0 {
            if current != Some(source) {
                let separator = if current.is_some() { ",\n" } else { "" };
                write!(f, "{separator}{}", Uuid::from_bytes(*source))?;
                current = Some(source);
            }
            if !tag.is_empty() {
                write!(f, ":{tag}")?;
            }
            for (first, last) in intervals {
                write!(f, ":{first}")?;
                if first != last {
                    write!(f, "-{last}")?;
                }
            }
        }
        Ok(())
    }
}

/// Returns error 1772, for malformed text.
pub fn malformed(detail: &str) -> Error {
    Error::MalformedGtidSet { detail: detail.to_owned() }
}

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
        Err(malformed(&format!("{message}.")))
    }

    fn source(&mut self) -> Result<SourceId> {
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
        Ok(Uuid::parse_str(&digits).expect("validated above").into_bytes())
    }

    fn number(&mut self) -> Option<u64> {
        let length = self.rest().bytes().take_while(u8::is_ascii_digit).count();
        let digits = &self.rest()[..length];
        self.pos += length;
        (length > 0).then(|| digits.parse().unwrap_or(u64::MAX))
    }

    fn tag(&mut self) -> Option<String> {
        let starts = self.rest().starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        let length = self.rest().bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'_').count();
        let tag = (starts && length <= TAG_BYTES_MAX).then(|| self.rest()[..length].to_ascii_lowercase())?;
        self.pos += length;
        Some(tag)
    }

    /// Parses the tags and intervals that follow a source UUID.
    fn intervals(&mut self, source: SourceId, set: &mut GtidSet) -> Result<()> {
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
                set.0.entry((source, tag.clone())).or_default().push((first, last));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";

    fn set(text: &str) -> GtidSet {
        GtidSet::parse(&text.replace('S', SOURCE)).unwrap()
    }

    fn text(set: &GtidSet) -> String {
        set.to_string().replace(SOURCE, "S")
    }

    #[test]
    fn inserted_gtid_closes_a_gap() {
        let mut gtids = set("S:1-5:7");
        let source = gtids.iter().next().unwrap().0;
        gtids.insert(source, 6);
        assert_eq!(text(&gtids), "S:1-7");
    }

    #[test]
    fn sets_are_normalized() {
        assert_eq!(text(&set("S : 1 - 5 : 7:6:9-8,, S:tag:2")), "S:1-7:tag:2");
        assert_eq!(text(&set("{3E11FA47-71CA-11E1-9E33-C80AA9429562}:1")), "S:1");
        assert_eq!(text(&set("3E11FA4771CA11E19E33C80AA9429562:1")), "S:1");
        assert_eq!(text(&set("S")), "");
    }

    #[test]
    fn set_operations_split_and_merge_intervals() {
        let left = set("S:21-57:60:3").subtract(&set("S:20-25:30"));
        assert_eq!(text(&left), "S:3:26-29:31-57:60");
        assert!(left.is_subset(&set("S:1-60")) && !left.is_subset(&set("S:4-60")));
        let source = Uuid::parse_str(SOURCE).unwrap().into_bytes();
        assert!(left.contains(source, 29) && !left.contains(source, 30) && !left.contains(source, 61));
    }

    #[test]
    fn binary_form_round_trips() {
        for original in ["", "S:1-5:9", "S:1-5:tag:2"].map(set) {
            let bytes = original.encode();
            assert_eq!(GtidSet::decode(&bytes), Some(original));
            assert_eq!(GtidSet::decode(&bytes[..bytes.len() - 1]), None);
        }
    }
}
