//! The syntax of reference system definitions: version 1 of the OGC's well-known text (OGC 01-009, section
//! 7).
//!
//! ```text
//! clause = KEYWORD '[' value (',' value)... ']'
//! value  = "text" | number | WORD | clause
//! ```
//!
//! Keywords are case-insensitive. A definition may use parentheses instead of brackets, but not both.

use std::fmt;

use crate::lexer::Lexer;

/// The depth of `PROJCS[GEOGCS[DATUM[SPHEROID[AUTHORITY[...]]]]]`.
const DEPTH_MAX: usize = 5;

#[derive(Clone, Debug)]
pub(super) struct Clause<'a> {
    pub keyword: &'a str,
    pub values: Vec<Value<'a>>,
}

#[derive(Clone, Debug)]
pub(super) enum Value<'a> {
    Text(&'a str),
    Number(f64),
    Word(&'a str),
    Clause(Clause<'a>),
}

impl Clause<'_> {
    pub fn is(&self, keyword: &str) -> bool {
        self.keyword.eq_ignore_ascii_case(keyword)
    }
}

pub(super) fn parse(text: &str) -> Option<Clause<'_>> {
    let brackets = if text.trim_end().ends_with(')') { *b"()" } else { *b"[]" };
    let mut lexer = Lexer::new(text.as_bytes());
    match value(&mut lexer, brackets, DEPTH_MAX)? {
        Value::Clause(clause) if lexer.is_at_end() => Some(clause),
        _ => None,
    }
}

fn value<'a>(lexer: &mut Lexer<'a>, brackets: [u8; 2], depth: usize) -> Option<Value<'a>> {
    if lexer.eat(b'"') {
        return lexer.until(b'"').map(Value::Text);
    }
    let Some(keyword) = lexer.word() else { return lexer.number().map(Value::Number) };
    if !lexer.eat(brackets[0]) {
        return Some(Value::Word(keyword));
    }
    let values = lexer.list(|lexer| value(lexer, brackets, depth.checked_sub(1)?))?;
    lexer.eat(brackets[1]).then_some(Value::Clause(Clause { keyword, values }))
}

/// Writes the canonical form: upper-case keywords, brackets and no spaces.
impl fmt::Display for Clause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.keyword.to_ascii_uppercase())?;
        for (i, value) in self.values.iter().enumerate() {
            f.write_str(if i == 0 { "[" } else { "," })?;
            match value {
                Value::Text(text) => write!(f, "\"{text}\""),
                Value::Number(number) => write!(f, "{number}"),
                Value::Word(word) => f.write_str(&word.to_ascii_uppercase()),
                Value::Clause(clause) => clause.fmt(f),
            }?;
        }
        f.write_str("]")
    }
}
