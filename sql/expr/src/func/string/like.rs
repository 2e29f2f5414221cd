//! LIKE: `%`, `_` and an escape character, compared character by character in the collation.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::{Array, Int64Array};
use memchr::memmem::Finder;
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::array::ByteArrayView;
use rutile_types::{Collation, Datum};

use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, ScalarFunction};
use crate::func::registry::{Arg, FunctionEntry, ret};

/// Registry entries for LIKE.
pub static ENTRIES: &[FunctionEntry] = &[FunctionEntry::fixed(
    ScalarFunction::strict("like", like).vectorized(vector),
    2,
    3,
    &[Arg::Str],
    ret::boolean,
)];

/// Minimum batch size for which prefiltering by required words pays off.
const PREFILTER_ROWS_MIN: usize = 256;
/// Number of leading pattern tokens searched for the required words.
const PREFILTER_TOKENS_MAX: usize = 32;
/// Number of rows whose bytes are searched at once.
const SEARCH_ROWS: usize = 64;
/// Number of characters that `%` skips between checkpoints.
const SCAN_STEP_CHARS: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Char(char),
    AnyChar,
    AnySequence,
}

/// A compiled pattern.
#[derive(Debug, Clone)]
pub struct Pattern {
    tokens: Vec<Token>,
    collation: Collation,
    /// Fast path for `%text%`, `text%`, `%text` and `text` in a binary collation: (leading `%`, text,
    /// trailing `%`).
    literal: Option<(bool, Vec<u8>, bool)>,
    /// Whether the collation is one of [`IRREGULAR_COLLATIONS`].
    has_irregular_letters: bool,
}

/// The ends of the names of the collations that equate different ASCII letters, as Latin does with I and J,
/// or ignore case except in one letter, as Turkish does with I.
const IRREGULAR_COLLATIONS: [&str; 10] = [
    "_turkish_ci",
    "_roman_ci",
    "_lithuanian_ci",
    "_tr_0900_ai_ci",
    "_la_0900_ai_ci",
    "_lt_0900_ai_ci",
    "_lv_0900_ai_ci",
    "cp866_general_ci",
    "latin7_general_ci",
    "macce_general_ci",
];

/// Splits a string into characters. Each byte of a binary string is one character.
fn characters(text: &[u8], collation: Collation) -> Vec<char> {
    if collation == Collation::Binary {
        return text.iter().map(|b| char::from(*b)).collect();
    }
    String::from_utf8_lossy(text).chars().collect()
}

impl Pattern {
    /// Compiles a pattern.
    #[must_use]
    pub fn new(pattern: &[u8], escape: Option<char>, collation: Collation) -> Pattern {
        let mut tokens = Vec::new();
        let mut chars = characters(pattern, collation).into_iter().peekable();
        while let Some(c) = chars.next() {
            let token = match c {
                c if Some(c) == escape && chars.peek().is_some() => Token::Char(chars.next().unwrap_or(c)),
                '%' => Token::AnySequence,
                '_' => Token::AnyChar,
                c => Token::Char(c),
            };
            if token != Token::AnySequence || tokens.last() != Some(&Token::AnySequence) {
                tokens.push(token);
            }
        }
        let literal = if collation.is_bin() { Pattern::extract_literal(&tokens, collation) } else { None };
        let has_irregular_letters = IRREGULAR_COLLATIONS.iter().any(|end| collation.name().ends_with(end));
        Pattern { tokens, collation, literal, has_irregular_letters }
    }

    fn extract_literal(tokens: &[Token], collation: Collation) -> Option<(bool, Vec<u8>, bool)> {
        let (open_start, tokens) = match tokens {
            [Token::AnySequence, rest @ ..] => (true, rest),
            rest => (false, rest),
        };
        let (tokens, open_end) = match tokens {
            [rest @ .., Token::AnySequence] => (rest, true),
            rest => (rest, false),
        };
        let mut text = Vec::new();
        for token in tokens {
            let Token::Char(c) = token else { return None };
            if collation == Collation::Binary {
                text.push(*c as u32 as u8);
            } else {
                text.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        Some((open_start, text, open_end))
    }

    /// Returns the sort key prefix shared by all matching strings, using at most `chars_max` characters.
    #[must_use]
    pub fn sort_key_prefix(&self, chars_max: usize) -> Vec<u8> {
        let chars = self.tokens.iter().map_while(|t| if let Token::Char(c) = t { Some(*c) } else { None });
        let chars = chars.take(chars_max);
        let text: Vec<u8> = match self.collation {
            Collation::Binary => chars.map(|c| c as u32 as u8).collect(),
            _ => chars.collect::<String>().into_bytes(),
        };
        self.collation.sort_key_prefix(&text)
    }

    /// Returns true if `text` matches the pattern.
    #[must_use]
    pub fn matches(&self, text: &[u8]) -> bool {
        if let Some((open_start, literal, open_end)) = &self.literal {
            return match (open_start, open_end) {
                (false, false) => text == literal,
                (false, true) => text.starts_with(literal),
                (true, false) => text.ends_with(literal),
                (true, true) => memchr::memmem::find(text, literal).is_some(),
            };
        }
        if text.is_ascii() && self.collation != Collation::Binary {
            // ASCII text can be indexed without decoding.
            return self.run(text.len(), |at| char::from(text[at]));
        }
        let chars = characters(text, self.collation);
        self.run(chars.len(), |at| chars[at])
    }

    /// Returns the alphanumeric runs of the pattern, in lower case and the longest first. An ASCII string
    /// that does not contain them all cannot match.
    fn required_words(&self) -> Vec<Vec<u8>> {
        if self.literal.is_some()
            || self.has_irregular_letters
            || self.tokens.first() != Some(&Token::AnySequence)
        {
            return Vec::new();
        }
        let differs_from_symbols =
            |c: char| (0..128u8).all(|b| b.is_ascii_alphanumeric() || !self.equal(c, char::from(b)));
        let letter = |token: &Token| match *token {
            Token::Char(c) if c.is_ascii_alphanumeric() && differs_from_symbols(c) => {
                c.to_ascii_lowercase() as u8
            }
            _ => 0,
        };
        let letters: Vec<u8> = self.tokens.iter().take(PREFILTER_TOKENS_MAX).map(letter).collect();
        let words = letters.split(|letter| *letter == 0).filter(|word| !word.is_empty());
        let mut words: Vec<Vec<u8>> = words.map(<[u8]>::to_vec).collect();
        words.sort_by_key(|word| Reverse(word.len()));
        words
    }

    /// Returns 1 for each row that matches, and 0 for the others. The longest required word is searched in
    /// the bytes of many rows at once, because a search of a short string is dominated by its start.
    fn match_rows(&self, texts: &ByteArrayView<'_>, rows: usize) -> Vec<i64> {
        let words = if rows >= PREFILTER_ROWS_MIN { self.required_words() } else { Vec::new() };
        let finders: Vec<Finder<'_>> = words.iter().map(Finder::new).collect();
        let Some((longest, others)) = finders.split_first() else {
            return (0..rows).map(|row| i64::from(self.matches(texts.get(row)))).collect();
        };
        let (offsets, bytes) = texts.offsets_and_bytes();
        let mut results = Vec::with_capacity(rows);
        let mut lower = Vec::<u8>::new();
        for first in (0..rows).step_by(SEARCH_ROWS) {
            let end = rows.min(first + SEARCH_ROWS);
            let position = |row: usize| (offsets[row] - offsets[first]) as usize;
            lower.clear();
            lower.extend(
                bytes[offsets[first] as usize..offsets[end] as usize].iter().map(u8::to_ascii_lowercase),
            );
            let is_ascii = lower.is_ascii();
            let mut found = longest.find(&lower);
            for row in first..end {
                let from = position(row);
                let to = position(row + 1);
                if found.is_some_and(|at| at < from) {
                    found = longest.find(&lower[from..]).map(|at| from + at);
                }
                let text = &lower[from..to];
                let has_words =
                    found.is_some_and(|at| at < to) && others.iter().all(|word| word.find(text).is_some());
                let may_match = has_words || !(is_ascii || text.is_ascii());
                results.push(i64::from(may_match && self.matches(texts.get(row))));
            }
        }
        results
    }

    /// Matches the pattern. Backtracking to the most recent `%` is sufficient.
    fn run(&self, len: usize, char_at: impl Fn(usize) -> char) -> bool {
        let mut pos = 0;
        let mut token = 0;
        let mut retry: Option<(usize, usize)> = None;
        loop {
            let matched = match self.tokens.get(token) {
                Some(Token::AnySequence) => {
                    token += 1;
                    if token == self.tokens.len() {
                        return true;
                    }
                    retry = Some((pos, token));
                    continue;
                }
                Some(Token::AnyChar) => pos < len,
                Some(Token::Char(c)) => pos < len && self.equal(*c, char_at(pos)),
                None if pos == len => return true,
                None => false,
            };
            if matched {
                pos += 1;
                token += 1;
                continue;
            }
            match retry {
                Some((from, after)) if from < len => {
                    // A mismatch on the first token is linear work, and by far the most common case.
                    if token > after {
                        checkpoint(token - after);
                    } else if (from + 1).is_multiple_of(SCAN_STEP_CHARS) {
                        checkpoint(SCAN_STEP_CHARS);
                    }
                    retry = Some((from + 1, after));
                    pos = from + 1;
                    token = after;
                }
                _ => return false,
            }
        }
    }

    fn equal(&self, a: char, b: char) -> bool {
        if a == b {
            return true;
        }
        if a.is_ascii_alphanumeric() && b.is_ascii_alphanumeric() && !self.has_irregular_letters {
            return a.eq_ignore_ascii_case(&b) && !self.collation.is_case_sensitive();
        }
        self.collation.chars_equal(a, b)
    }
}

fn escape_char(value: Option<&Datum>) -> Result<Option<char>> {
    let Some(value) = value else { return Ok(Some('\\')) };
    let text = value.as_str().unwrap_or_default();
    let mut chars = text.chars();
    match (chars.next(), chars.next()) {
        (first, None) => Ok(first),
        _ => Err(Error::WrongArguments { to: "ESCAPE".to_string() }),
    }
}

fn compile_pattern(scope: &CallContext<'_>, pattern: &Datum, escape: Option<&Datum>) -> Result<Pattern> {
    Ok(Pattern::new(pattern.as_bytes().unwrap_or_default(), escape_char(escape)?, scope.collation()))
}

fn like(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let pattern = compile_pattern(scope, &args[1], args.get(2))?;
    Ok(Datum::bool(pattern.matches(args[0].as_bytes().unwrap_or_default())))
}

/// A constant pattern is compiled once.
fn vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    let pattern = args[1].as_scalar().filter(|p| !p.is_null())?;
    let escape = match args.get(2) {
        None => None,
        Some(value) => Some(value.as_scalar().filter(|e| !e.is_null())?),
    };
    let texts = ByteArrayView::new(array)?;
    let pattern = match compile_pattern(scope, pattern, escape) {
        Ok(pattern) => pattern,
        Err(e) => return Some(Err(e)),
    };
    let values = pattern.match_rows(&texts, rows);
    Some(Ok(EvalValue::Array(Arc::new(Int64Array::new(values.into(), array.nulls().cloned())))))
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, StringArray};

    use super::*;

    #[test]
    fn prefilter_keeps_every_match() {
        let parts = ["", "ab", "C", "abc ", "DE", "\u{e1}bc", "d", "e"];
        let texts = (0..4096_usize).map(|n| [n, n / 8, n / 64, n / 512].map(|n| parts[n % 8]).concat());
        let array: ArrayRef = Arc::new(StringArray::from_iter_values(texts).slice(5, 4000));
        let view = ByteArrayView::new(&array).unwrap();
        for pattern in ["%abc%de%", "%abc", "%c_d%"] {
            let pattern = Pattern::new(pattern.as_bytes(), None, Collation::DEFAULT);
            let expected: Vec<i64> = (0..4000).map(|row| i64::from(pattern.matches(view.get(row)))).collect();
            assert!(expected.contains(&0) && expected.contains(&1));
            assert_eq!(pattern.match_rows(&view, 4000), expected);
        }
    }
}
