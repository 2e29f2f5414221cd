//! Translates ICU bracket expressions to PCRE2: ranges, POSIX classes, nested sets, intersection and
//! difference.
//!
//! PCRE2 has no nested sets or set operations, so they become alternations and lookaheads that each match one
//! character.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};

use super::syntax::{DEPTH_MAX, Translator, push_literal};

/// A union of set items: those that fit in one PCRE2 bracket expression, and those that need a separate
/// alternative.
#[derive(Default)]
struct Union {
    plain: String,
    alternatives: Vec<String>,
}

impl Union {
    fn pattern(self) -> String {
        let mut parts = self.alternatives;
        if !self.plain.is_empty() {
            parts.insert(0, format!("[{}]", self.plain));
        }
        match parts.len() {
            // The empty set never matches.
            0 => "(?!)".to_string(),
            1 => parts.swap_remove(0),
            _ => format!("(?:{})", parts.join("|")),
        }
    }
}

/// The set operation that combines a union with the preceding ones.
#[derive(Clone, Copy)]
enum SetOperator {
    And,
    Minus,
}

impl Translator {
    /// Translates a bracket expression whose `[` has been consumed.
    pub(crate) fn set(&mut self, depth: usize) -> Result<String> {
        if depth >= DEPTH_MAX {
            return Err(Error::RegexpTooBig);
        }
        let negated = self.eat("^");
        let mut before: Option<(String, SetOperator)> = None;
        let mut union = Union::default();
        // The preceding single character, which may start a range.
        let mut from: Option<char> = None;
        let mut first = true;
        loop {
            let c = self.next_char().ok_or(Error::RegexpUnclosedBracket)?;
            let mut single = None;
            match c {
                ']' if !first => break,
                '[' if self.peek() == Some(':') && self.closes_posix() => {
                    let class = self.posix_class()?;
                    union.alternatives.push(class);
                }
                '[' => {
                    let inner = self.set(depth + 1)?;
                    union.alternatives.push(inner);
                }
                '&' | '-' if !first && self.peek() == Some(c) => {
                    self.pos += 1;
                    let merged = combine(before.take(), std::mem::take(&mut union).pattern());
                    before = Some((merged, if c == '&' { SetOperator::And } else { SetOperator::Minus }));
                }
                '-' if from.is_some() && !matches!(self.peek(), None | Some(']' | '[')) => {
                    self.range(from, &mut union.plain)?;
                }
                '\\' => {
                    let c = self.next_char().ok_or(Error::RegexpBadEscape)?;
                    match self.class_escape(c)? {
                        Some(class) => union.plain.push_str(&class),
                        None => single = Some(self.escaped_char(c)?),
                    }
                }
                c => single = Some(c),
            }
            if let Some(c) = single {
                push_literal(&mut union.plain, c);
            }
            from = single;
            first = false;
        }
        if negated && before.is_none() && union.alternatives.is_empty() {
            return Ok(format!("[^{}]", union.plain));
        }
        let merged = combine(before, union.pattern());
        Ok(if negated { format!("(?:(?!{merged})(?s:.))") } else { merged })
    }

    fn closes_posix(&self) -> bool {
        self.chars[self.pos..].windows(2).inspect(|_| checkpoint(1)).any(|pair| pair == [':', ']'])
    }

    /// Translates the end of a range whose `-` has been consumed. If a class follows, the `-` is a literal.
    fn range(&mut self, from: Option<char>, out: &mut String) -> Result<()> {
        let c = self.next_char().ok_or(Error::RegexpUnclosedBracket)?;
        let to = match c {
            '\\' => {
                let c = self.next_char().ok_or(Error::RegexpBadEscape)?;
                if let Some(class) = self.class_escape(c)? {
                    out.push_str(&format!("\\-{class}"));
                    return Ok(());
                }
                self.escaped_char(c)?
            }
            c => c,
        };
        if from.is_some_and(|from| from > to) {
            return Err(Error::RegexpBadRange);
        }
        out.push('-');
        push_literal(out, to);
        Ok(())
    }

    /// Translates `[:name:]` after its `[` has been consumed.
    fn posix_class(&mut self) -> Result<String> {
        let rest = &self.chars[self.pos + 1..];
        let length = rest.windows(2).position(|pair| pair == [':', ']']).unwrap_or(rest.len());
        let name: String = rest[..length].iter().collect();
        self.pos += 1 + length + 2;
        let (negated, name) = name.strip_prefix('^').map_or((false, name.as_str()), |name| (true, name));
        let class = match name.to_ascii_lowercase().as_str() {
            "alpha" => r"\p{L}\p{Nl}",
            "digit" => r"\p{Nd}",
            "alnum" => r"\p{L}\p{Nl}\p{Nd}",
            "upper" => r"\p{Lu}",
            "lower" => r"\p{Ll}",
            "space" => r"\s",
            "blank" => r"\h",
            "punct" => r"\p{P}",
            "cntrl" => r"\p{Cc}",
            "xdigit" => r"\p{Nd}a-fA-F",
            "word" => r"\w",
            "ascii" => r"\x00-\x7F",
            "graph" if negated => return Ok(r"[\s\p{Cc}\p{Cn}]".to_string()),
            "graph" => return Ok(r"[^\s\p{Cc}\p{Cn}]".to_string()),
            "print" if negated => return Ok(r"[\p{Cc}\p{Cn}\p{Zl}\p{Zp}]".to_string()),
            "print" => return Ok(r"[^\p{Cc}\p{Cn}\p{Zl}\p{Zp}]".to_string()),
            _ => return Err(Error::RegexpIllegalArgument),
        };
        Ok(if negated { format!("[^{class}]") } else { format!("[{class}]") })
    }
}

fn combine(before: Option<(String, SetOperator)>, next: String) -> String {
    match before {
        None => next,
        Some((before, SetOperator::And)) => format!("(?:(?={next}){before})"),
        Some((before, SetOperator::Minus)) => format!("(?:(?!{next}){before})"),
    }
}
