//! Translates regular expressions from ICU syntax, which MySQL uses, to PCRE2 syntax.
//!
//! Constructs that differ are rewritten explicitly: line terminators, bracket expressions, escapes and
//! free-spacing mode. Errors match ICU's.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};

/// Match options of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RegexOptions {
    /// `^` and `$` match at line boundaries.
    pub multiline: bool,
    /// `.` matches line terminators.
    pub dot_all: bool,
    /// Only `\n` ends a line.
    pub unix_lines: bool,
}

/// Maximum nesting depth of groups and sets.
pub(crate) const DEPTH_MAX: usize = 250;
/// Maximum length of a translated pattern. It bounds the time of compiling, which cannot be interrupted.
const TRANSLATED_BYTES_MAX: usize = 1 << 20;

/// Flags that inline modifiers can change within a pattern.
#[derive(Debug, Clone, Copy)]
struct Flags {
    multiline: bool,
    dot_all: bool,
    unix_lines: bool,
    free_spacing: bool,
}

struct Group {
    /// Flags to restore when the group closes.
    flags: Flags,
    can_repeat: bool,
    look_behind: bool,
}

pub(crate) struct Translator {
    pub(crate) chars: Vec<char>,
    pub(crate) pos: usize,
    pub(crate) out: String,
    flags: Flags,
    groups: Vec<Group>,
    /// Number of capturing groups in the whole pattern.
    captures: usize,
    /// True if a quantifier is allowed next.
    can_repeat: bool,
}

/// Translates an ICU pattern to PCRE2 syntax.
///
/// # Errors
///
/// Returns MySQL's error if the pattern is invalid or unsupported.
pub fn translate(pattern: &str, options: RegexOptions) -> Result<String> {
    let chars: Vec<char> = pattern.chars().collect();
    let RegexOptions { multiline: lines, dot_all, unix_lines } = options;
    let mut translator = Translator {
        captures: count_captures(&chars),
        chars,
        pos: 0,
        out: String::with_capacity(pattern.len() + 16),
        flags: Flags { multiline: lines, dot_all, unix_lines, free_spacing: false },
        groups: Vec::new(),
        can_repeat: false,
    };
    while let Some(c) = translator.next_char() {
        translator.item(c)?;
        if translator.out.len() > TRANSLATED_BYTES_MAX {
            return Err(Error::RegexpTooBig);
        }
    }
    if translator.groups.is_empty() { Ok(translator.out) } else { Err(Error::RegexpMismatchedParenthesis) }
}

/// Counts the capturing groups, `(` and `(?<name>`, outside of sets and escapes.
fn count_captures(chars: &[char]) -> usize {
    let mut count = 0;
    let mut pos = 0;
    let mut set_depth = 0usize;
    while pos < chars.len() {
        match chars[pos] {
            '\\' => pos += 1,
            '[' => set_depth += 1,
            ']' => set_depth = set_depth.saturating_sub(1),
            '(' if set_depth == 0 => {
                let named = chars[pos + 1..].starts_with(&['?', '<'])
                    && !matches!(chars.get(pos + 3), Some('=' | '!'));
                count += usize::from(named || chars.get(pos + 1) != Some(&'?'));
            }
            _ => {}
        }
        pos += 1;
    }
    count
}

impl Translator {
    pub(crate) fn peek(&self) -> Option<char> {
        self.chars.get(self.pos).copied()
    }

    pub(crate) fn next_char(&mut self) -> Option<char> {
        checkpoint(1);
        let c = self.peek()?;
        self.pos += 1;
        Some(c)
    }

    pub(crate) fn eat(&mut self, text: &str) -> bool {
        let is_match = text.chars().enumerate().all(|(i, c)| self.chars.get(self.pos + i) == Some(&c));
        self.pos += if is_match { text.chars().count() } else { 0 };
        is_match
    }

    fn syntax_error(&self) -> Error {
        Error::RegexpSyntax { position: self.pos.max(1) }
    }

    fn atom(&mut self, text: &str) {
        self.out.push_str(text);
        self.can_repeat = true;
    }

    fn assertion(&mut self, text: &str) {
        self.out.push_str(text);
        self.can_repeat = false;
    }

    fn literal(&mut self, c: char) {
        push_literal(&mut self.out, c);
        self.can_repeat = true;
    }

    fn item(&mut self, c: char) -> Result<()> {
        match c {
            c if self.flags.free_spacing && c.is_whitespace() => {}
            '#' if self.flags.free_spacing => while !matches!(self.next_char(), None | Some('\n')) {},
            '\\' => self.escape()?,
            '[' => {
                let set = self.set(0)?;
                self.atom(&set);
            }
            '(' => self.open()?,
            ')' => {
                let group = self.groups.pop().ok_or(Error::RegexpMismatchedParenthesis)?;
                self.out.push(')');
                self.flags = group.flags;
                self.can_repeat = group.can_repeat;
            }
            '|' => self.assertion("|"),
            '.' if self.flags.dot_all => self.atom("(?s:.)"),
            '.' if self.flags.unix_lines => self.atom(r"[^\n]"),
            '.' => self.atom(r"[^\v]"),
            '^' if self.flags.multiline => self.atom("(?m:^)"),
            '^' => self.atom(r"(?:\A)"),
            '$' if self.flags.multiline => self.assertion("(?m:$)"),
            '$' => self.end_of_text(),
            '*' | '+' | '?' => {
                if !self.can_repeat {
                    return Err(self.syntax_error());
                }
                self.out.push(c);
                self.quantifier_suffix(c != '?')?;
            }
            '{' => self.interval()?,
            '}' => return Err(self.syntax_error()),
            c => self.literal(c),
        }
        Ok(())
    }

    /// Emits an assertion for the end of the input or a final line terminator.
    fn end_of_text(&mut self) {
        self.assertion(r"(?=\R?\z)");
    }

    /// Handles the optional lazy or possessive suffix of a quantifier.
    fn quantifier_suffix(&mut self, unbounded: bool) -> Result<()> {
        if unbounded && self.groups.iter().any(|group| group.look_behind) {
            return Err(Error::RegexpUnboundedLookBehind);
        }
        if let Some(c @ ('?' | '+')) = self.peek() {
            self.out.push(c);
            self.pos += 1;
        }
        self.can_repeat = false;
        Ok(())
    }

    fn number(&mut self) -> Option<u32> {
        let from = self.pos;
        while self.peek().is_some_and(|c| c.is_ascii_digit()) {
            self.pos += 1;
        }
        self.chars[from..self.pos].iter().collect::<String>().parse().ok()
    }

    fn interval(&mut self) -> Result<()> {
        if !self.can_repeat {
            return Err(self.syntax_error());
        }
        let min = self.number().ok_or(Error::RegexpBadInterval)?;
        let mut max = min;
        let mut bounded = true;
        if self.eat(",") {
            match self.number() {
                Some(number) => max = number,
                None => bounded = false,
            }
        }
        if !self.eat("}") {
            return Err(Error::RegexpBadInterval);
        }
        if bounded && max < min {
            return Err(Error::RegexpMaxBelowMin);
        }
        self.out.push_str(&if bounded { format!("{{{min},{max}}}") } else { format!("{{{min},}}") });
        self.quantifier_suffix(!bounded)
    }

    fn push_group(&mut self, text: &str, can_repeat: bool, look_behind: bool) -> Result<()> {
        if self.groups.len() >= DEPTH_MAX {
            return Err(Error::RegexpTooBig);
        }
        self.groups.push(Group { flags: self.flags, can_repeat, look_behind });
        self.assertion(text);
        Ok(())
    }

    fn open(&mut self) -> Result<()> {
        if !self.eat("?") {
            return self.push_group("(", true, false);
        }
        for text in ["?<=", "?<!"] {
            if self.eat(&text[1..]) {
                return self.push_group(&format!("({text}"), false, true);
            }
        }
        for text in ["=", "!"] {
            if self.eat(text) {
                return self.push_group(&format!("(?{text}"), false, false);
            }
        }
        for text in [":", ">"] {
            if self.eat(text) {
                return self.push_group(&format!("(?{text}"), true, false);
            }
        }
        match self.next_char() {
            Some('#') => {
                while let Some(c) = self.next_char() {
                    if c == ')' {
                        return Ok(());
                    }
                }
                Err(Error::RegexpMismatchedParenthesis)
            }
            Some('<') => {
                let from = self.pos;
                while self.peek().is_some_and(|c| c.is_ascii_alphanumeric()) {
                    self.pos += 1;
                }
                let name: String = self.chars[from..self.pos].iter().collect();
                if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) || !self.eat(">") {
                    return Err(self.syntax_error());
                }
                self.push_group(&format!("(?<{name}>"), true, false)
            }
            Some('{' | '(') => Err(Error::RegexpNotImplemented),
            Some(c @ ('i' | 'm' | 's' | 'x' | 'w' | 'u' | '-')) => self.inline_flags(c),
            None => Err(Error::RegexpMismatchedParenthesis),
            Some(_) => Err(self.syntax_error()),
        }
    }

    /// Translates `(?i)`, which applies to the rest of the group, or `(?i:…)`.
    fn inline_flags(&mut self, first: char) -> Result<()> {
        let mut flags = self.flags;
        let mut on = true;
        let mut next = Some(first);
        let mut insensitive = None;
        loop {
            match next {
                Some('-') => on = false,
                Some('i') => insensitive = Some(on),
                Some('m') => flags.multiline = on,
                Some('s') => flags.dot_all = on,
                Some('x') => flags.free_spacing = on,
                Some('u') => flags.unix_lines = on,
                Some('w') => return Err(Error::RegexpNotImplemented),
                Some(':' | ')') => break,
                _ => return Err(self.syntax_error()),
            }
            next = self.next_char();
        }
        let letters = match insensitive {
            None => "",
            Some(true) => "i",
            Some(false) => "-i",
        };
        if next == Some(':') {
            self.push_group(&format!("(?{letters}:"), true, false)?;
        } else if !letters.is_empty() {
            self.assertion(&format!("(?{letters})"));
        }
        self.flags = flags;
        Ok(())
    }

    fn escape(&mut self) -> Result<()> {
        let c = self.next_char().ok_or(Error::RegexpBadEscape)?;
        match c {
            'Q' => {
                while self.pos < self.chars.len() && !self.eat(r"\E") {
                    let c = self.chars[self.pos];
                    self.pos += 1;
                    self.literal(c);
                }
            }
            'b' | 'B' | 'A' | 'z' | 'G' => self.assertion(&format!("\\{c}")),
            'Z' => self.end_of_text(),
            'R' | 'X' => self.atom(&format!("\\{c}")),
            'k' if self.eat("<") => {
                let name: String = self.chars[self.pos..].iter().take_while(|c| **c != '>').collect();
                self.pos += name.chars().count() + 1;
                self.atom(&format!(r"\k<{name}>"));
            }
            '1'..='9' => {
                let mut group = c as usize - '0' as usize;
                while let Some(digit) = self.peek().and_then(|c| c.to_digit(10)) {
                    let longer = group * 10 + digit as usize;
                    if longer > self.captures {
                        break;
                    }
                    group = longer;
                    self.pos += 1;
                }
                if group > self.captures {
                    return Err(Error::RegexpBadBackReference);
                }
                self.atom(&format!(r"\g{{{group}}}"));
            }
            c => match self.class_escape(c)? {
                Some(class) => self.atom(&class),
                None => {
                    let c = self.escaped_char(c)?;
                    self.literal(c);
                }
            },
        }
        Ok(())
    }

    /// Translates a character class escape such as `\d`, inside or outside brackets. Returns `None` for other
    /// escapes.
    pub(crate) fn class_escape(&mut self, c: char) -> Result<Option<String>> {
        match c {
            'd' | 'D' | 'w' | 'W' | 's' | 'S' | 'h' | 'H' | 'v' | 'V' => Ok(Some(format!("\\{c}"))),
            'p' | 'P' => {
                if !self.eat("{") {
                    return Err(Error::RegexpBadEscape);
                }
                let name: String = self.chars[self.pos..].iter().take_while(|c| **c != '}').collect();
                self.pos += name.chars().count();
                if !self.eat("}") {
                    return Err(Error::RegexpBadEscape);
                }
                Ok(Some(format!("\\{c}{{{name}}}")))
            }
            _ => Ok(None),
        }
    }

    /// Returns the character denoted by an escape.
    pub(crate) fn escaped_char(&mut self, c: char) -> Result<char> {
        let code = match c {
            'a' => 7,
            'e' => 0x1B,
            'f' => 0x0C,
            'n' => 0x0A,
            'r' => 0x0D,
            't' => 0x09,
            'c' => self.next_char().ok_or(Error::RegexpBadEscape)? as u32 & 0x1F,
            '0' => self.digits(8, 1, 3)?,
            'u' => self.digits(16, 4, 4)?,
            'U' => self.digits(16, 8, 8)?,
            'x' if self.eat("{") => {
                let code = self.digits(16, 1, 6)?;
                if !self.eat("}") {
                    return Err(Error::RegexpBadEscape);
                }
                code
            }
            'x' => self.digits(16, 1, 2)?,
            'N' => return Err(Error::RegexpBadEscape),
            other => other as u32,
        };
        char::from_u32(code).ok_or(Error::RegexpBadEscape)
    }

    fn digits(&mut self, radix: u32, min: usize, max: usize) -> Result<u32> {
        let mut code = 0;
        let mut count = 0;
        while let Some(digit) = self.peek().filter(|_| count < max).and_then(|c| c.to_digit(radix)) {
            code = code * radix + digit;
            count += 1;
            self.pos += 1;
        }
        if count < min { Err(Error::RegexpBadEscape) } else { Ok(code) }
    }
}

pub(crate) fn push_literal(out: &mut String, c: char) {
    if c.is_ascii_punctuation() {
        out.push('\\');
    }
    out.push(c);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> bool {
        let translated =
            translate(pattern, RegexOptions::default()).unwrap_or_else(|e| panic!("{pattern}: {e}"));
        let regex = pcre2::bytes::RegexBuilder::new().utf(true).ucp(true).build(&translated);
        let regex = regex.unwrap_or_else(|e| panic!("{pattern}: {e}"));
        regex.is_match(text.as_bytes()).expect("no limit is reached")
    }

    #[test]
    fn translates_icu_syntax() {
        for (pattern, text) in [
            ("a[]]b", "a]b"),
            ("[a-[:digit:]]", "-"),
            (r"[\d-z]", "-"),
            (r"\Qa.b\E", "a.b"),
            (r"\u0061\x{62}\0143", "abc"),
            (r"\h\R", " \r\n"),
            ("ab$", "ab\n"),
            (r"ab\Z", "ab"),
            ("(?x) a b # c\n c", "abc"),
            ("(?<=a|bc)d", "bcd"),
            (r"(a)(b)\2\1", "abba"),
            (r"((((((((((a))))))))))\10", "aa"),
            ("[a-z&&[^b]]", "c"),
            ("(?m)^b", "a\nb\n"),
            ("^(?:a|ab)++c", "aac"),
        ] {
            assert!(matches(pattern, text), "{pattern} {text:?}");
        }
        for (pattern, text) in [
            ("a.b", "a\rb"),
            ("ab$", "ab\n\n"),
            (r"ab\z", "ab\n"),
            ("[a-z--[b]]", "b"),
            ("(?m)b\\s^", "a\nb\n"),
            ("^b", "a\nb"),
            (r"(?>a+)ab", "aaab"),
        ] {
            assert!(!matches(pattern, text), "{pattern} {text:?}");
        }
    }

    #[test]
    fn errors_match_icu() {
        for (pattern, code) in [
            ("a**", 3688),
            ("(?=a)*", 3688),
            ("a}", 3688),
            ("(?P<n>a)", 3688),
            ("a\\", 3689),
            ("(?(1)a)", 3690),
            ("(a", 3691),
            ("a)", 3691),
            ("a{x}", 3692),
            ("a{3,1}", 3693),
            (r"(a)\2", 3694),
            ("(?<=a+)b", 3695),
            ("[a", 3696),
            ("[b-a]", 3697),
            ("[[:foo:]]", 3685),
        ] {
            let error = translate(pattern, RegexOptions::default()).expect_err(pattern);
            assert_eq!(error.code(), code, "{pattern}");
        }
    }
}
