//! Parses PostgreSQL and SQLite row values and converts them to the form that MySQL expects.

use rutile_parser::lexer::unescape;

/// A value of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForeignValue {
    Null,
    Text(Vec<u8>),
}

/// The conversion to apply to a column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueConversion {
    Plain,
    /// Booleans written as `t` and `f`.
    Bool,
    /// Binary data written as `\x00ff`.
    Bytes,
    /// Timestamps such as `2024-02-29 10:00:00+00`.
    Timestamp,
    /// Arrays such as `{a,"b c"}`. `has_strings` is true if the elements are strings.
    Array {
        has_strings: bool,
    },
}

impl ValueConversion {
    /// Converts a value to MySQL's format.
    pub fn convert(self, text: Vec<u8>) -> Vec<u8> {
        match (self, &text[..]) {
            (ValueConversion::Bool, b"t" | b"true") => b"1".to_vec(),
            (ValueConversion::Bool, b"f" | b"false") => b"0".to_vec(),
            (ValueConversion::Bytes, [b'\\', b'x', digits @ ..]) => decode_hex(digits),
            (ValueConversion::Timestamp, [.., b'+' | b'-', _, _]) if text.len() > 10 => {
                [&text[..], b":00"].concat()
            }
            (ValueConversion::Array { has_strings }, [b'{', ..]) => array_to_json(&text, has_strings),
            _ => text,
        }
    }
}

fn decode_hex(digits: &[u8]) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
    digits.as_chunks::<2>().0.iter().map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

/// Converts a PostgreSQL array to JSON.
fn array_to_json(text: &[u8], has_strings: bool) -> Vec<u8> {
    let mut json = Vec::with_capacity(text.len() + 8);
    let mut offset = 0;
    while let Some(&byte) = text.get(offset) {
        offset += 1;
        match byte {
            b'{' => json.push(b'['),
            b'}' => json.push(b']'),
            b',' => json.push(b','),
            b'"' => {
                let mut member = Vec::new();
                while let Some(&byte) = text.get(offset) {
                    offset += 1;
                    match byte {
                        b'"' => break,
                        b'\\' => {
                            member.extend(text.get(offset));
                            offset += 1;
                        }
                        _ => member.push(byte),
                    }
                }
                put_json_text(&member, &mut json);
            }
            _ => {
                let end = text[offset..].iter().position(|byte| matches!(byte, b',' | b'}'));
                let member = &text[offset - 1..offset + end.unwrap_or(text.len() - offset)];
                offset += member.len() - 1;
                match member {
                    b"NULL" => json.extend_from_slice(b"null"),
                    b"t" if !has_strings => json.extend_from_slice(b"true"),
                    b"f" if !has_strings => json.extend_from_slice(b"false"),
                    member if !has_strings => json.extend_from_slice(member),
                    member => put_json_text(member, &mut json),
                }
            }
        }
    }
    json
}

fn put_json_text(text: &[u8], json: &mut Vec<u8>) {
    json.extend(serde_json::to_vec(&String::from_utf8_lossy(text)).unwrap_or_default());
}

/// Parses a COPY row.
pub fn parse_copy_row(line: &[u8]) -> Vec<ForeignValue> {
    line.split(|byte| *byte == b'\t')
        .map(|field| match field {
            b"\\N" => ForeignValue::Null,
            field if !field.contains(&b'\\') => ForeignValue::Text(field.to_vec()),
            field => {
                let mut text = Vec::with_capacity(field.len());
                let mut bytes = field.iter();
                while let Some(&byte) = bytes.next() {
                    text.push(match byte {
                        b'\\' => match bytes.next() {
                            Some(b'b') => 8,
                            Some(b'f') => 12,
                            Some(b'n') => b'\n',
                            Some(b'r') => b'\r',
                            Some(b't') => b'\t',
                            Some(b'v') => 11,
                            Some(other) => *other,
                            None => b'\\',
                        },
                        byte => byte,
                    });
                }
                ForeignValue::Text(text)
            }
        })
        .collect()
}

/// A parsed `INSERT INTO table [(columns)] VALUES` head, with a reader over its rows.
pub struct ForeignInsert<'a> {
    pub table: Vec<String>,
    pub columns: Vec<String>,
    rows: ValueParser<'a>,
}

struct ValueParser<'a> {
    text: &'a [u8],
    offset: usize,
}

impl<'a> ForeignInsert<'a> {
    /// Parses the head of an INSERT. Returns `None` for any other statement.
    pub fn read(text: &'a [u8]) -> Option<ForeignInsert<'a>> {
        let mut reader = ValueParser { text, offset: 0 };
        if !(reader.word("insert") && reader.word("into")) {
            return None;
        }
        let mut table = vec![reader.name()?];
        while reader.take(b'.') {
            table.push(reader.name()?);
        }
        let mut columns = Vec::new();
        if reader.take(b'(') {
            loop {
                columns.push(reader.name()?);
                if !reader.take(b',') {
                    break;
                }
            }
            if !reader.take(b')') {
                return None;
            }
        }
        reader.word("values").then_some(ForeignInsert { table, columns, rows: reader })
    }

    /// Parses the next row.
    ///
    /// # Errors
    ///
    /// Returns a message with the text that cannot be parsed.
    pub fn row(&mut self) -> Result<Option<Vec<ForeignValue>>, String> {
        let rows = &mut self.rows;
        rows.take(b',');
        if !rows.take(b'(') {
            return Ok(None);
        }
        let mut values = Vec::new();
        loop {
            let value = rows.value();
            values.push(value.ok_or_else(|| format!("a value cannot be read: {}", rows.excerpt()))?);
            if rows.take(b')') {
                return Ok(Some(values));
            }
            if !rows.take(b',') {
                return Err(format!("a row cannot be read: {}", rows.excerpt()));
            }
        }
    }
}

impl ValueParser<'_> {
    fn excerpt(&self) -> String {
        let rest = &self.text[self.offset..];
        String::from_utf8_lossy(&rest[..rest.len().min(40)]).into_owned()
    }

    fn peek(&mut self) -> Option<u8> {
        while self.text.get(self.offset).is_some_and(u8::is_ascii_whitespace) {
            self.offset += 1;
        }
        self.text.get(self.offset).copied()
    }

    fn take(&mut self, expected: u8) -> bool {
        let matched = self.peek() == Some(expected);
        self.offset += usize::from(matched);
        matched
    }

    fn plain(&mut self) -> &[u8] {
        self.peek();
        let begin = self.offset;
        let is_part =
            |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'+' | b'-' | 0x80..);
        while self.text.get(self.offset).is_some_and(is_part) {
            self.offset += 1;
        }
        &self.text[begin..self.offset]
    }

    fn word(&mut self, expected: &str) -> bool {
        let before = self.offset;
        let matched = self.plain().eq_ignore_ascii_case(expected.as_bytes());
        if !matched {
            self.offset = before;
        }
        matched
    }

    fn name(&mut self) -> Option<String> {
        if let Some(quote @ (b'"' | b'`')) = self.peek() {
            return Some(String::from_utf8_lossy(&self.quoted(quote)?).into_owned());
        }
        let begin = self.offset;
        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | 0x80..);
        while self.text.get(self.offset).is_some_and(is_part) {
            self.offset += 1;
        }
        let name = String::from_utf8_lossy(&self.text[begin..self.offset]).into_owned();
        (!name.is_empty()).then_some(name)
    }

    /// Parses a quoted string in which the quote is escaped by doubling.
    fn quoted(&mut self, quote: u8) -> Option<Vec<u8>> {
        self.offset += 1;
        let mut text = Vec::new();
        loop {
            let length = self.text[self.offset..].iter().position(|byte| *byte == quote)?;
            text.extend_from_slice(&self.text[self.offset..self.offset + length]);
            self.offset += length + 1;
            if self.text.get(self.offset) != Some(&quote) {
                return Some(text);
            }
            text.push(quote);
            self.offset += 1;
        }
    }

    fn value(&mut self) -> Option<ForeignValue> {
        if self.peek()? == b'\'' {
            return self.quoted(b'\'').map(ForeignValue::Text);
        }
        let word = self.plain().to_ascii_lowercase();
        let next = self.text.get(self.offset).copied();
        Some(match (&word[..], next) {
            (b"null", _) => ForeignValue::Null,
            (b"x", Some(b'\'')) => ForeignValue::Text(decode_hex(&self.quoted(b'\'')?)),
            (b"e", Some(b'\'')) => {
                let begin = self.offset;
                let text = &self.text[begin + 1..];
                let mut end = 0;
                while *text.get(end)? != b'\'' || text.get(end + 1) == Some(&b'\'') {
                    end += if matches!(text[end], b'\\' | b'\'') { 2 } else { 1 };
                }
                self.offset = begin + end + 2;
                ForeignValue::Text(unescape(&text[..end], b'\'', true))
            }
            // SQLite's shell writes control characters with `replace`, `char` and `unistr`.
            (b"replace", Some(b'(')) => {
                self.offset += 1;
                let text = self.value()?;
                let from = self.comma_value()?;
                let to = self.comma_value()?;
                let (ForeignValue::Text(text), ForeignValue::Text(from), ForeignValue::Text(to)) =
                    (text, from, to)
                else {
                    return None;
                };
                self.take(b')').then(|| ForeignValue::Text(replaced(&text, &from, &to)))?
            }
            (b"char", Some(b'(')) => {
                self.offset += 1;
                let code: u8 = std::str::from_utf8(self.plain()).ok()?.parse().ok()?;
                self.take(b')').then(|| ForeignValue::Text(vec![code]))?
            }
            (b"unistr", Some(b'(')) => {
                self.offset += 1;
                let ForeignValue::Text(text) = self.value()? else { return None };
                self.take(b')').then(|| ForeignValue::Text(decode_unicode_escapes(&text)))?
            }
            ([b'0'..=b'9' | b'-' | b'+' | b'.', ..], _) | (b"true" | b"false", _) => ForeignValue::Text(word),
            _ => return None,
        })
    }

    fn comma_value(&mut self) -> Option<ForeignValue> {
        self.take(b',').then(|| self.value())?
    }
}

fn replaced(text: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut offset = 0;
    while offset < text.len() {
        if !from.is_empty() && text[offset..].starts_with(from) {
            out.extend_from_slice(to);
            offset += from.len();
        } else {
            out.push(text[offset]);
            offset += 1;
        }
    }
    out
}

/// Decodes Unicode escapes such as `\u000a`.
fn decode_unicode_escapes(text: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(text);
    let mut out = String::with_capacity(text.len());
    let mut rest = &*text;
    while let Some(offset) = rest.find('\\') {
        out.push_str(&rest[..offset]);
        let code = rest.get(offset + 2..offset + 6).filter(|_| rest[offset + 1..].starts_with('u'));
        let code = code.and_then(|digits| u32::from_str_radix(digits, 16).ok()).and_then(char::from_u32);
        match code {
            Some(code) => {
                out.push(code);
                rest = &rest[offset + 6..];
            }
            None => {
                out.push('\\');
                rest = rest[offset + 1..].strip_prefix('\\').unwrap_or(&rest[offset + 1..]);
            }
        }
    }
    (out + rest).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> ForeignValue {
        ForeignValue::Text(text.as_bytes().to_vec())
    }

    #[test]
    fn parses_inserts() {
        let statement = b"INSERT INTO public.\"Item\" (id, \"a\"\"b\") VALUES (1, 'it''s \\ x'), (-1.5e+3, NULL),\n(X'00ff', \
            replace('a\\nb','\\n',char(10))), (true, unistr('\\u000a\\\\'))";
        let mut insert = ForeignInsert::read(statement).expect("an INSERT");
        assert_eq!(
            (&insert.table[..], &insert.columns[..]),
            (&["public".into(), "Item".into()][..], &["id".into(), "a\"b".into()][..])
        );
        let mut rows = Vec::new();
        while let Some(row) = insert.row().expect("a row") {
            rows.push(row);
        }
        let expected = [
            vec![text("1"), text("it's \\ x")],
            vec![text("-1.5e+3"), ForeignValue::Null],
            vec![ForeignValue::Text(vec![0, 255]), text("a\nb")],
            vec![text("true"), text("\n\\")],
        ];
        assert_eq!(rows, expected);
        assert!(ForeignInsert::read(b"INSERT INTO t SELECT 1").is_none());
        assert!(ForeignInsert::read(b"INSERT INTO t VALUES (f(1))").expect("an INSERT").row().is_err());
    }

    #[test]
    fn converts_values_to_mysql() {
        let convert = |kind: ValueConversion, text: &str| {
            String::from_utf8(kind.convert(text.as_bytes().to_vec())).expect("text")
        };
        assert_eq!(convert(ValueConversion::Bool, "t"), "1");
        assert_eq!(
            convert(ValueConversion::Timestamp, "2024-02-29 10:00:00+00"),
            "2024-02-29 10:00:00+00:00"
        );
        assert_eq!(
            convert(ValueConversion::Timestamp, "2024-02-29 10:00:00+05:30"),
            "2024-02-29 10:00:00+05:30"
        );
        assert_eq!(convert(ValueConversion::Timestamp, "2024-02-29"), "2024-02-29");
        let texts = ValueConversion::Array { has_strings: true };
        assert_eq!(
            convert(texts, r#"{a,"b \"c\"",NULL,"NULL",{x}}"#),
            r#"["a","b \"c\"",null,"NULL",["x"]]"#
        );
        assert_eq!(convert(ValueConversion::Array { has_strings: false }, "{1,-2.5,t}"), "[1,-2.5,true]");
        assert_eq!(ValueConversion::Bytes.convert(b"\\x41ff".to_vec()), [0x41, 0xff]);
        assert_eq!(
            parse_copy_row(b"a\\tb\t\\N\t\t\\\\N"),
            [text("a\tb"), ForeignValue::Null, text(""), text("\\N")]
        );
    }
}
