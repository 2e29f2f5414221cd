//! JSON text parser. Error messages match those of RapidJSON, which MySQL uses.

use super::{Json, typed};

/// Maximum nesting depth of a document.
pub const DEPTH_MAX: usize = 100;

/// An error in JSON text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JsonParseError {
    /// A syntax error, with its message and byte offset.
    Syntax(&'static str, usize),
    TooDeep,
}

type Result<T> = std::result::Result<T, JsonParseError>;

/// Parses a JSON document.
///
/// # Errors
///
/// Fails on a syntax error or if the document is nested too deeply.
pub fn parse(text: &str) -> Result<Json> {
    parse_with(text, Json::object, false)
}

/// Parses a document in [typed JSON](super::typed).
///
/// # Errors
///
/// Fails like [`parse`], and on a value that is not of the type that precedes it.
pub fn parse_typed(text: &str) -> Result<Json> {
    parse_with(text, Json::object, true)
}

/// Like [`parse`], but keeps object members in source order, including duplicates.
///
/// # Errors
///
/// Fails on a syntax error or if the document is nested too deeply.
pub fn parse_preserving_order(text: &str) -> Result<Json> {
    parse_with(text, Json::Object, false)
}

fn parse_with(text: &str, object: fn(Vec<(String, Json)>) -> Json, is_typed: bool) -> Result<Json> {
    let mut parser = JsonParser { text: text.as_bytes(), pos: 0, object, is_typed };
    parser.skip_whitespace();
    if parser.peek().is_none() {
        return Err(JsonParseError::Syntax("The document is empty.", parser.pos));
    }
    let value = parser.value(1)?;
    parser.skip_whitespace();
    match parser.peek() {
        None => Ok(value),
        Some(_) => {
            Err(JsonParseError::Syntax("The document root must not be followed by other values.", parser.pos))
        }
    }
}

struct JsonParser<'a> {
    text: &'a [u8],
    pos: usize,
    object: fn(Vec<(String, Json)>) -> Json,
    is_typed: bool,
}

impl JsonParser<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.pos).copied()
    }

    fn eat(&mut self, byte: u8) -> bool {
        let is_match = self.peek() == Some(byte);
        self.pos += usize::from(is_match);
        is_match
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.pos += 1;
        }
    }

    fn syntax_error<T>(&self, message: &'static str) -> Result<T> {
        Err(JsonParseError::Syntax(message, self.pos))
    }

    fn value(&mut self, depth: usize) -> Result<Json> {
        if depth > DEPTH_MAX && matches!(self.peek(), Some(b'{' | b'[')) {
            return Err(JsonParseError::TooDeep);
        }
        rutile_base::checkpoint::checkpoint(2);
        match self.peek() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => {
                self.pos += 1;
                self.string().map(Json::String)
            }
            Some(b'n') => self.word("null", Json::Null),
            Some(b't') => self.word("true", Json::Bool(true)),
            Some(b'f') => self.word("false", Json::Bool(false)),
            Some(b'-' | b'0'..=b'9') => self.number(),
            Some(b'A'..=b'Z') if self.is_typed => self.tagged_value(),
            _ => self.syntax_error("Invalid value."),
        }
    }

    /// Consumes the ASCII characters that meet a condition, and returns them.
    fn take_while(&mut self, condition: fn(&u8) -> bool) -> String {
        let taken = self.text[self.pos..].iter().copied().take_while(condition);
        let taken: String = taken.map(char::from).collect();
        self.pos += taken.len();
        taken
    }

    /// Parses the name of a type, and the scalar after it.
    fn tagged_value(&mut self) -> Result<Json> {
        let start = self.pos;
        let tag = self.take_while(u8::is_ascii_uppercase);
        self.skip_whitespace();
        let text = if self.eat(b'"') {
            self.string()?
        } else {
            self.take_while(|byte| matches!(byte, b'-' | b'.' | b'0'..=b'9'))
        };
        typed::tagged_value(&tag, &text).ok_or(JsonParseError::Syntax("Invalid value.", start))
    }

    fn word(&mut self, word: &str, value: Json) -> Result<Json> {
        if word.bytes().all(|byte| self.eat(byte)) { Ok(value) } else { self.syntax_error("Invalid value.") }
    }

    fn array(&mut self, depth: usize) -> Result<Json> {
        self.pos += 1;
        self.skip_whitespace();
        let mut elements = Vec::new();
        if self.eat(b']') {
            return Ok(Json::Array(elements));
        }
        loop {
            elements.push(self.value(depth + 1)?);
            self.skip_whitespace();
            if self.eat(b']') {
                return Ok(Json::Array(elements));
            }
            if !self.eat(b',') {
                return self.syntax_error("Missing a comma or ']' after an array element.");
            }
            self.skip_whitespace();
        }
    }

    fn object(&mut self, depth: usize) -> Result<Json> {
        self.pos += 1;
        self.skip_whitespace();
        let mut members = Vec::new();
        if self.eat(b'}') {
            return Ok(Json::Object(members));
        }
        loop {
            if !self.eat(b'"') {
                return self.syntax_error("Missing a name for object member.");
            }
            let name = self.string()?;
            self.skip_whitespace();
            if !self.eat(b':') {
                return self.syntax_error("Missing a colon after a name of object member.");
            }
            self.skip_whitespace();
            members.push((name, self.value(depth + 1)?));
            self.skip_whitespace();
            if self.eat(b'}') {
                return Ok((self.object)(members));
            }
            if !self.eat(b',') {
                return self.syntax_error("Missing a comma or '}' after an object member.");
            }
            self.skip_whitespace();
        }
    }

    /// Parses a string whose opening quote has been consumed.
    fn string(&mut self) -> Result<String> {
        let mut out = Vec::new();
        loop {
            let start = self.pos;
            let Some(byte) = self.peek() else {
                return self.syntax_error("Missing a closing quotation mark in string.");
            };
            self.pos += 1;
            match byte {
                b'"' => break,
                b'\\' => self.escape(start, &mut out)?,
                0..=0x1F => return Err(JsonParseError::Syntax("Invalid encoding in string.", start)),
                _ => out.push(byte),
            }
        }
        // Both the copied bytes and the decoded escapes are valid UTF-8.
        Ok(String::from_utf8(out).unwrap_or_default())
    }

    fn escape(&mut self, start: usize, out: &mut Vec<u8>) -> Result<()> {
        let escaped = self.peek();
        self.pos += 1;
        out.push(match escaped {
            Some(byte @ (b'"' | b'\\' | b'/')) => byte,
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'u') => {
                let c = self.unicode(start)?;
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return Err(JsonParseError::Syntax("Invalid escape character in string.", start)),
        });
        Ok(())
    }

    fn unicode(&mut self, start: usize) -> Result<char> {
        let unpaired = JsonParseError::Syntax("The surrogate pair in string is invalid.", start);
        let first = self.hex(start)?;
        let code = match first {
            0xD800..=0xDBFF => {
                if !(self.eat(b'\\') && self.eat(b'u')) {
                    return Err(unpaired);
                }
                let second = self.hex(start)?;
                if !(0xDC00..=0xDFFF).contains(&second) {
                    return Err(unpaired);
                }
                0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00)
            }
            other => other,
        };
        char::from_u32(code).ok_or(unpaired)
    }

    fn hex(&mut self, start: usize) -> Result<u32> {
        let digits = self.text.get(self.pos..self.pos + 4);
        let digits = digits.filter(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        let number =
            digits.and_then(|digits| u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        self.pos += 4;
        number.ok_or(JsonParseError::Syntax("Incorrect hex digit after \\u escape in string.", start))
    }

    fn digits(&mut self) -> bool {
        let start = self.pos;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.pos += 1;
        }
        self.pos > start
    }

    fn number(&mut self) -> Result<Json> {
        let start = self.pos;
        self.eat(b'-');
        // A leading zero cannot be followed by more digits.
        if !self.eat(b'0') && !self.digits() {
            return self.syntax_error("Invalid value.");
        }
        let mut is_integer = true;
        if self.eat(b'.') {
            is_integer = false;
            if !self.digits() {
                return self.syntax_error("Miss fraction part in number.");
            }
        }
        if self.eat(b'e') || self.eat(b'E') {
            is_integer = false;
            if !self.eat(b'+') {
                self.eat(b'-');
            }
            if !self.digits() {
                return self.syntax_error("Miss exponent in number.");
            }
        }
        let text = std::str::from_utf8(&self.text[start..self.pos]).unwrap_or_default();
        if is_integer {
            // MySQL makes an integer unsigned if it needs more than 32 bits.
            if let Ok(number) = text.parse()
                && (self.is_typed || number <= i64::from(u32::MAX))
            {
                return Ok(Json::Int(number));
            }
            if let Ok(number) = text.parse() {
                return Ok(Json::UInt(number));
            }
        }
        match text.parse::<f64>() {
            Ok(number) if number.is_finite() => Ok(Json::Double(number)),
            _ => Err(JsonParseError::Syntax("Number too big to be stored in double.", start)),
        }
    }
}
