//! Splits a text file into lines and fields according to the FIELDS and LINES clauses of LOAD DATA.
//!
//! Only the needed fields of a line are parsed, honoring terminators and quotes. The rest is skipped up to
//! the next line terminator, even if that is inside quotes. MySQL does the same, and existing files rely on
//! it.

use rutile_types::Charset;

use rutile_parser::ast::LoadFormat;

/// One field of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Field {
    /// `\N`, or the bare word NULL where fields are enclosed.
    Null,
    /// The field's unescaped bytes.
    Value(Vec<u8>),
}

/// A line of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedLine {
    /// The fields, up to the number requested.
    pub fields: Vec<Field>,
    /// Whether the line had extra data, which was discarded.
    pub truncated: bool,
}

/// The fields to read from each line.
pub enum FieldLayout {
    /// This number of fields, separated by terminators.
    Fields(usize),
    /// Fixed-size fields with these widths in bytes.
    Widths(Vec<usize>),
}

/// Splits a stream of bytes into lines of fields.
pub struct LineReader<'a> {
    format: &'a LoadFormat,
    layout: FieldLayout,
    /// The file's character set, if a byte of a multi-byte character can look like a terminator.
    charset: Option<Charset>,
    lines_terminated: &'a [u8],
    /// The bytes that never have a special meaning inside a field.
    plain: [bool; 256],
    buffer: Vec<u8>,
    /// Offset of the next line in the buffer.
    position: usize,
    /// The buffer length at which an incomplete line is parsed again.
    retry_bytes: usize,
}

/// The field or line continues beyond the buffer.
struct Incomplete;

type ScanResult<T> = Result<T, Incomplete>;

/// A position in the buffer that only moves forwards.
struct Cursor<'a> {
    bytes: &'a [u8],
    position: usize,
    /// Whether `bytes` extends to the end of the file.
    at_end: bool,
}

impl Cursor<'_> {
    /// Returns the next byte, or `None` at the end of the file.
    fn next(&mut self) -> ScanResult<Option<u8>> {
        match self.bytes.get(self.position) {
            Some(byte) => {
                self.position += 1;
                Ok(Some(*byte))
            }
            None if self.at_end => Ok(None),
            None => Err(Incomplete),
        }
    }

    /// Consumes `text` if it comes next.
    fn eat(&mut self, text: &[u8]) -> ScanResult<bool> {
        let rest = &self.bytes[self.position..];
        let begins = rest.first().is_none_or(|byte| Some(byte) == text.first());
        if text.is_empty() || !begins || !rest.starts_with(&text[..text.len().min(rest.len())]) {
            return Ok(false);
        }
        if rest.len() >= text.len() {
            self.position += text.len();
            Ok(true)
        } else if self.at_end {
            Ok(false)
        } else {
            Err(Incomplete)
        }
    }

    /// Returns whether `byte` comes next, without consuming it.
    fn peek_is(&self, byte: u8) -> ScanResult<bool> {
        match self.bytes.get(self.position) {
            Some(next) => Ok(*next == byte),
            None if self.at_end => Ok(false),
            None => Err(Incomplete),
        }
    }
}

impl<'a> LineReader<'a> {
    /// Creates a reader for this format.
    pub fn new(format: &'a LoadFormat, layout: FieldLayout, charset: Charset) -> Self {
        // If both terminators are equal, a line ends with the last requested field.
        let same = format.lines_terminated == format.fields_terminated;
        let has_ascii_trail_bytes =
            charset.char_bytes_max() > 1 && charset.char_bytes_min() == 1 && !charset.is_utf8();
        let charset = has_ascii_trail_bytes.then_some(charset);
        let delimiters =
            [&format.lines_terminated, &format.fields_terminated, &format.escaped, &format.enclosed];
        let mut plain = [true; 256];
        delimiters.iter().filter_map(|text| text.first()).for_each(|byte| plain[usize::from(*byte)] = false);
        if charset.is_some() {
            plain[128..].fill(false);
        }
        LineReader {
            format,
            layout,
            charset,
            lines_terminated: if same { &[] } else { &format.lines_terminated },
            plain,
            buffer: Vec::new(),
            position: 0,
            retry_bytes: 0,
        }
    }

    /// Appends more of the file.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.position);
        self.position = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the size of the buffer, which grows until a line is complete.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next line, or `None` if more input is needed or the file has ended.
    pub fn next_line(&mut self, at_end: bool) -> Option<ParsedLine> {
        self.step(at_end, |reader, cursor| reader.line(cursor))
    }

    /// Skips a line and returns whether there was one.
    pub fn skip_line(&mut self, at_end: bool) -> bool {
        let skip = |reader: &Self, cursor: &mut Cursor<'_>| {
            if reader.lines_terminated.is_empty() {
                Ok(reader.line(cursor)?.is_some())
            } else {
                Ok(reader.rest_of_line(cursor)?.is_some())
            }
        };
        self.step(at_end, |reader, cursor| Ok(skip(reader, cursor)?.then_some(()))).is_some()
    }

    fn step<T>(
        &mut self,
        at_end: bool,
        read: impl FnOnce(&Self, &mut Cursor<'_>) -> ScanResult<Option<T>>,
    ) -> Option<T> {
        if !at_end && self.buffer.len() < self.retry_bytes {
            return None;
        }
        let mut cursor = Cursor { bytes: &self.buffer, position: self.position, at_end };
        match read(self, &mut cursor) {
            Ok(parsed) => {
                self.position = cursor.position;
                self.retry_bytes = 0;
                parsed
            }
            Err(Incomplete) => {
                self.retry_bytes = (self.buffer.len() - self.position) * 2;
                None
            }
        }
    }

    fn line(&self, cursor: &mut Cursor<'_>) -> ScanResult<Option<ParsedLine>> {
        let prefix = &self.format.lines_starting;
        while !prefix.is_empty() && !cursor.eat(prefix)? {
            if cursor.next()?.is_none() {
                return Ok(None);
            }
        }
        let (fields, mut truncated, ended) = match &self.layout {
            FieldLayout::Fields(count) => self.separated(*count, cursor)?,
            FieldLayout::Widths(widths) => self.fixed(widths, cursor)?,
        };
        if fields.is_empty() {
            return Ok(None);
        }
        if !ended && !self.lines_terminated.is_empty() {
            truncated |= self.rest_of_line(cursor)? == Some(true);
        }
        Ok(Some(ParsedLine { fields, truncated }))
    }

    /// Skips past the next line terminator. Returns whether any data preceded it, or `None` if there is no
    /// terminator.
    fn rest_of_line(&self, cursor: &mut Cursor<'_>) -> ScanResult<Option<bool>> {
        let mut truncated = false;
        while !cursor.eat(self.lines_terminated)? {
            match cursor.next()? {
                None => return Ok(None),
                Some(byte) if self.escape() == Some(byte) => {
                    cursor.next()?;
                }
                Some(byte) => cursor.position += self.char_rest(byte, cursor)?,
            }
            truncated = true;
        }
        Ok(Some(truncated))
    }

    fn escape(&self) -> Option<u8> {
        self.format.escaped.first().copied()
    }

    /// Returns the number of remaining bytes in the character that starts with `byte`, the last byte read.
    fn char_rest(&self, byte: u8, cursor: &Cursor<'_>) -> ScanResult<usize> {
        let Some(charset) = self.charset.filter(|_| !byte.is_ascii()) else { return Ok(0) };
        match cursor.bytes.get(cursor.position) {
            None if !cursor.at_end => Err(Incomplete),
            _ => Ok(charset.scan_unit_len(&cursor.bytes[cursor.position - 1..]) - 1),
        }
    }

    /// Reads terminator-separated fields. Returns the fields, whether extra data was seen (always false), and
    /// whether the line has ended.
    fn separated(&self, count: usize, cursor: &mut Cursor<'_>) -> ScanResult<(Vec<Field>, bool, bool)> {
        let mut fields = Vec::with_capacity(count);
        let mut ended = false;
        while fields.len() < count && !ended {
            if cursor.at_end && cursor.position == cursor.bytes.len() {
                return Ok((fields, false, true));
            }
            let (field, ends_line) = self.field(cursor)?;
            fields.push(field);
            ended = ends_line;
        }
        Ok((fields, false, ended))
    }

    /// Reads one field. Also returns whether it ended the line.
    fn field(&self, cursor: &mut Cursor<'_>) -> ScanResult<(Field, bool)> {
        let quote = self.format.enclosed.first().copied();
        let escape = self.escape();
        let mut value = Vec::new();
        let mut has_null = false;
        let mut quoted = false;
        if let Some(quote) = quote
            && cursor.peek_is(quote)?
        {
            cursor.position += 1;
            quoted = true;
        }
        let finish = |value: Vec<u8>, quoted: bool, has_null: bool| {
            let word = quote.is_some() && !quoted && value == b"NULL";
            if word || has_null && value.len() == 1 { Field::Null } else { Field::Value(value) }
        };
        loop {
            let rest = &cursor.bytes[cursor.position..];
            let run = rest.iter().position(|byte| !self.plain[usize::from(*byte)]).unwrap_or(rest.len());
            value.extend_from_slice(&rest[..run]);
            cursor.position += run;
            if !quoted {
                if cursor.eat(self.lines_terminated)? {
                    return Ok((finish(value, false, has_null), true));
                }
                if cursor.eat(&self.format.fields_terminated)? {
                    return Ok((finish(value, false, has_null), false));
                }
            }
            let Some(byte) = cursor.next()? else {
                // There is no closing quote, so the opening one is part of the value.
                if quoted {
                    value.splice(..0, quote);
                }
                return Ok((finish(value, false, has_null), true));
            };
            // If the escape character is also the quote, it escapes only itself.
            if Some(byte) == escape && (escape != quote || cursor.peek_is(byte)?) {
                match cursor.next()? {
                    None => value.push(byte),
                    Some(escaped) => {
                        has_null |= escaped == b'N';
                        value.push(unescaped(escaped));
                        self.put_rest(escaped, cursor, &mut value)?;
                    }
                }
                continue;
            }
            if quoted && Some(byte) == quote {
                if cursor.peek_is(byte)? {
                    cursor.position += 1;
                } else if cursor.at_end && cursor.position == cursor.bytes.len()
                    || cursor.eat(self.lines_terminated)?
                {
                    return Ok((finish(value, true, has_null), true));
                } else if cursor.eat(&self.format.fields_terminated)? {
                    return Ok((finish(value, true, has_null), false));
                }
            }
            value.push(byte);
            self.put_rest(byte, cursor, &mut value)?;
        }
    }

    fn put_rest(&self, byte: u8, cursor: &mut Cursor<'_>, value: &mut Vec<u8>) -> ScanResult<()> {
        let rest = self.char_rest(byte, cursor)?;
        value.extend_from_slice(&cursor.bytes[cursor.position..cursor.position + rest]);
        cursor.position += rest;
        Ok(())
    }

    /// Reads fixed-size fields; a short line has fewer. Returns the fields, whether there was extra data, and
    /// whether the line has ended.
    fn fixed(&self, widths: &[usize], cursor: &mut Cursor<'_>) -> ScanResult<(Vec<Field>, bool, bool)> {
        let total: usize = widths.iter().sum();
        let mut row = Vec::with_capacity(total);
        let mut ended = false;
        while row.len() < total && !ended {
            ended = cursor.eat(self.lines_terminated)?;
            if ended {
                break;
            }
            match cursor.next()? {
                None if row.is_empty() => return Ok((Vec::new(), false, true)),
                None => ended = true,
                Some(byte) if self.escape() == Some(byte) => {
                    row.push(cursor.next()?.map_or(byte, unescaped));
                }
                Some(byte) => row.push(byte),
            }
        }
        let mut rest = &row[..];
        let mut fields = Vec::with_capacity(widths.len());
        for width in widths {
            if rest.is_empty() && !fields.is_empty() {
                break;
            }
            let (field, tail) = rest.split_at((*width).min(rest.len()));
            fields.push(Field::Value(field.to_vec()));
            rest = tail;
        }
        Ok((fields, !rest.is_empty(), ended))
    }
}

fn unescaped(byte: u8) -> u8 {
    match byte {
        b'0' => 0,
        b'b' => 8,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'Z' => 26,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Field {
        Field::Value(text.as_bytes().to_vec())
    }

    /// Parses all lines, checking that the result does not depend on the chunk size.
    fn lines(format: &LoadFormat, text: &[u8]) -> Vec<Vec<Field>> {
        parse_lines(format, 9, text).into_iter().map(|line| line.fields).collect()
    }

    fn parse_lines(format: &LoadFormat, field_count: usize, text: &[u8]) -> Vec<ParsedLine> {
        let mut results: Vec<Vec<ParsedLine>> = Vec::new();
        for chunk_size in [1, 2, 3, text.len().max(1)] {
            let mut reader = LineReader::new(format, FieldLayout::Fields(field_count), Charset::Utf8mb4);
            let mut parsed = Vec::new();
            for bytes in text.chunks(chunk_size) {
                reader.push(bytes);
                while let Some(line) = reader.next_line(false) {
                    parsed.push(line);
                }
            }
            reader.push(b"");
            while let Some(line) = reader.next_line(true) {
                parsed.push(line);
            }
            results.push(parsed);
        }
        assert!(results.windows(2).all(|w| w[0] == w[1]), "{results:?}");
        results.remove(0)
    }

    #[test]
    fn default_format() {
        let actual = lines(&LoadFormat::default(), b"1\ta\\tb\t\\N\n2\t\tc\\\nd");
        assert_eq!(
            actual,
            [vec![value("1"), value("a\tb"), Field::Null], vec![value("2"), value(""), value("c\nd")]]
        );
    }

    #[test]
    fn comma_separated_values() {
        let format = LoadFormat {
            fields_terminated: b",".to_vec(),
            enclosed: b"\"".to_vec(),
            optionally_enclosed: true,
            lines_terminated: b"\r\n".to_vec(),
            ..LoadFormat::default()
        };
        let actual = lines(&format, b"1,\"a,\"\"b\"\"\",NULL\r\n\"NULL\",x\"y,\r\n");
        assert_eq!(
            actual,
            [vec![value("1"), value("a,\"b\""), Field::Null], vec![value("NULL"), value("x\"y"), value("")]]
        );
    }

    #[test]
    fn lines_starting_by_prefix() {
        let format = LoadFormat { lines_starting: b"xx".to_vec(), ..LoadFormat::default() };
        assert_eq!(lines(&format, b"junk xx1\t2\nnone\nxx3\t4\n")[0], [value("1"), value("2")]);
    }

    #[test]
    fn extra_fields_are_skipped_ignoring_quotes() {
        let format = LoadFormat { enclosed: b"\"".to_vec(), ..LoadFormat::default() };
        let actual = parse_lines(&format, 1, b"1\t\"a\nb\"\n2\t\n3");
        let fields: Vec<_> = actual.iter().map(|line| (line.fields.clone(), line.truncated)).collect();
        let expected = [
            (vec![value("1")], true),
            (vec![value("b\"")], false),
            (vec![value("2")], false),
            (vec![value("3")], false),
        ];
        assert_eq!(fields, expected);
    }

    #[test]
    fn multibyte_characters_do_not_end_fields() {
        // 表 is 0x95 0x5C in Shift JIS.
        let format = LoadFormat::default();
        let mut reader = LineReader::new(&format, FieldLayout::Fields(2), Charset::Sjis);
        reader.push(b"\x95\x5c\t\x95\x5c\n");
        let field = Field::Value(b"\x95\x5c".to_vec());
        assert_eq!(reader.next_line(true).unwrap().fields, [field.clone(), field]);
    }

    #[test]
    fn fields_of_fixed_size() {
        let format = LoadFormat { fields_terminated: vec![], ..LoadFormat::default() };
        let mut reader = LineReader::new(&format, FieldLayout::Widths(vec![2, 3]), Charset::Utf8mb4);
        reader.push(b"1 abcd\n2 a\n\n3");
        let lines: Vec<_> =
            std::iter::from_fn(|| reader.next_line(true)).map(|line| (line.fields, line.truncated)).collect();
        let expected = [
            (vec![value("1 "), value("abc")], true),
            (vec![value("2 "), value("a")], false),
            (vec![value("")], false),
            (vec![value("3")], false),
        ];
        assert_eq!(lines, expected);
    }
}
