//! Splits an XML file into rows for LOAD XML (MySQL manual, "LOAD XML Statement").
//!
//! A field is written in one of three ways:
//!
//! ```xml
//! <row a="1"/>    <row><a>1</a></row>    <row><field name="a">1</field></row>
//! ```
//!
//! A row also has the fields of the elements around it. As in MySQL, the file need not be well-formed, an
//! empty field counts as missing, and only the five predefined entities are decoded. The parser of
//! `ExtractValue` does not serve here, because it needs a whole, well-formed document in UTF-8.

use super::load_lines::{Field, ParsedLine};

const CDATA_START: &[u8] = b"<![CDATA[";
const CDATA_END: &[u8] = b"]]>";
const ENTITIES: [(&[u8], u8); 5] =
    [(b"&lt;", b'<'), (b"&gt;", b'>'), (b"&amp;", b'&'), (b"&quot;", b'"'), (b"&apos;", b'\'')];

/// Splits a stream of bytes into rows.
pub struct XmlRowReader {
    rows: RowBuilder,
    buffer: Vec<u8>,
    /// Offset of the next token in the buffer.
    position: usize,
    /// The number of unparsed bytes at which an incomplete token is parsed again.
    retry_bytes: usize,
}

impl XmlRowReader {
    /// Creates a reader of the fields with these names. `row_tag` is the row element's start tag, such as
    /// `<row>`.
    pub fn new(row_tag: &[u8], names: Vec<Vec<u8>>) -> XmlRowReader {
        let row_name = row_tag.get(1..row_tag.len().saturating_sub(1)).unwrap_or_default().to_vec();
        let fields = names.into_iter().map(|name| ScopedField { name, values: Vec::new() }).collect();
        let rows = RowBuilder { row_name, fields, ..RowBuilder::default() };
        XmlRowReader { rows, buffer: Vec::new(), position: 0, retry_bytes: 0 }
    }

    /// Appends more of the file.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.position);
        self.position = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the size of the unparsed input and of the values that are in scope.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len() + self.rows.content.len() + self.rows.value_bytes
    }

    /// Returns the next row, or `None` if more input is needed or the file has ended. A missing field is
    /// NULL.
    pub fn next_row(&mut self, at_end: bool) -> Option<ParsedLine> {
        loop {
            let rest = &self.buffer[self.position..];
            if !at_end && rest.len() < self.retry_bytes {
                return None;
            }
            let Some((token, length)) = next_token(rest) else {
                self.retry_bytes = rest.len() * 2;
                return None;
            };
            self.position += length;
            self.retry_bytes = 0;
            if let Some(fields) = self.rows.add(token) {
                return Some(ParsedLine { fields, truncated: false });
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Token<'a> {
    Text(&'a [u8]),
    CharacterData(&'a [u8]),
    /// The bytes between `<` and `>`.
    Tag(&'a [u8]),
    /// A comment, declaration or processing instruction.
    Ignored,
}

/// Returns the first token and its length, or `None` if it is incomplete.
fn next_token(input: &[u8]) -> Option<(Token<'_>, usize)> {
    let find =
        |from: usize, end: &[u8]| Some(from + input[from..].windows(end.len()).position(|w| w == end)?);
    if *input.first()? != b'<' {
        return find(0, b"<").map(|end| (Token::Text(&input[..end]), end));
    }
    if input.starts_with(CDATA_START) {
        let end = find(CDATA_START.len(), CDATA_END)?;
        return Some((Token::CharacterData(&input[CDATA_START.len()..end]), end + CDATA_END.len()));
    }
    if input.starts_with(b"<!--") {
        return find(4, b"-->").map(|end| (Token::Ignored, end + 3));
    }
    if matches!(*input.get(1)?, b'!' | b'?') {
        return find(2, b">").map(|end| (Token::Ignored, end + 1));
    }
    let mut end = 1;
    loop {
        match *input.get(end)? {
            b'>' => return Some((Token::Tag(&input[1..end]), end + 1)),
            quote @ (b'"' | b'\'') => end = find(end + 1, &[quote])? + 1,
            _ => end += 1,
        }
    }
}

/// Splits off the bytes before the first byte for which `is_end` returns true.
fn split_until(bytes: &[u8], is_end: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    bytes.split_at(bytes.iter().position(|byte| is_end(*byte)).unwrap_or(bytes.len()))
}

/// Returns the names and values of the attributes that follow a tag's name. Quotes are optional.
fn attributes(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (name, tail) = split_until(rest, |byte| byte == b'=');
        let tail = tail.get(1..)?.trim_ascii_start();
        let (value, tail) = match tail.split_first() {
            Some((quote @ (b'"' | b'\''), quoted)) => split_until(quoted, |byte| byte == *quote),
            _ => split_until(tail, |byte| byte.is_ascii_whitespace()),
        };
        rest = tail.get(1..).unwrap_or_default();
        Some((name.trim_ascii(), value))
    })
}

fn decode_entities(mut text: &[u8], out: &mut Vec<u8>) {
    while let Some(first) = text.first() {
        let entity = ENTITIES.iter().find(|(name, _)| *first == b'&' && text.starts_with(name));
        let (length, byte) = entity.map_or((1, *first), |(name, byte)| (name.len(), *byte));
        out.push(byte);
        text = &text[length..];
    }
}

/// A field to load, with its values from the outermost element inwards.
struct ScopedField {
    name: Vec<u8>,
    /// Each value with the depth of the element at whose end it goes out of scope.
    values: Vec<(usize, Vec<u8>)>,
}

/// Collects the fields of rows from tokens.
#[derive(Default)]
struct RowBuilder {
    row_name: Vec<u8>,
    fields: Vec<ScopedField>,
    /// The memory that the values of `fields` take.
    value_bytes: usize,
    /// The number of open elements.
    depth: usize,
    /// The number of open row elements.
    open_rows: usize,
    /// The field that `content` belongs to. Only the text that directly follows a start tag is a value.
    content_name: Option<Vec<u8>>,
    content: Vec<u8>,
}

impl RowBuilder {
    /// Processes a token, and returns the row that it completes.
    fn add(&mut self, token: Token<'_>) -> Option<Vec<Field>> {
        match token {
            Token::Text(_) | Token::CharacterData(_) if self.content_name.is_none() => {}
            Token::Text(text) => {
                let text = if self.content.is_empty() { text.trim_ascii_start() } else { text };
                decode_entities(text, &mut self.content);
            }
            Token::CharacterData(data) => self.content.extend_from_slice(data),
            Token::Ignored => self.end_content(),
            Token::Tag(tag) => {
                self.end_content();
                if let Some(name) = tag.strip_prefix(b"/") {
                    return self.close(name.trim_ascii());
                }
                let empty_tag = tag.strip_suffix(b"/");
                let (name, rest) = split_until(empty_tag.unwrap_or(tag), |byte| byte.is_ascii_whitespace());
                self.open(name, rest);
                if empty_tag.is_some() {
                    self.content_name = None;
                    return self.close(name);
                }
            }
        }
        None
    }

    fn open(&mut self, name: &[u8], rest: &[u8]) {
        self.depth += 1;
        self.open_rows += usize::from(name == self.row_name);
        let is_field = name == b"field";
        let mut field_name = None;
        for (attribute, text) in attributes(rest) {
            let mut value = Vec::new();
            decode_entities(text, &mut value);
            if is_field && attribute == b"name" {
                field_name = Some(value);
            } else {
                self.set(attribute, &value, self.depth)
            }
        }
        self.content_name = Some(field_name.unwrap_or_else(|| name.to_vec()));
    }

    fn close(&mut self, name: &[u8]) -> Option<Vec<Field>> {
        let is_row = name == self.row_name;
        let value =
            |field: &ScopedField| field.values.last().map_or(Field::Null, |(_, v)| Field::Value(v.clone()));
        let row = is_row.then(|| self.fields.iter().map(value).collect());
        self.open_rows = self.open_rows.saturating_sub(usize::from(is_row));
        let parent = self.depth.saturating_sub(1);
        for ScopedField { values, .. } in &mut self.fields {
            match values.as_mut_slice() {
                // A row has the fields of its descendants, unless they would hide another value.
                [(depth, _)] if !is_row && self.open_rows > 0 => *depth = parent.min(*depth),
                _ => self.value_bytes -= drop_values(values, self.depth),
            }
        }
        self.depth = parent;
        row
    }

    fn end_content(&mut self) {
        if let Some(name) = self.content_name.take() {
            let content = std::mem::take(&mut self.content);
            self.set(&name, &content, self.depth.saturating_sub(1));
        }
    }

    fn set(&mut self, name: &[u8], value: &[u8], depth: usize) {
        for field in self.fields.iter_mut().filter(|field| !value.is_empty() && field.name == name) {
            self.value_bytes -= drop_values(&mut field.values, depth);
            self.value_bytes += VALUE_OVERHEAD_BYTES + value.len();
            field.values.push((depth, value.to_vec()));
        }
    }
}

const VALUE_OVERHEAD_BYTES: usize = size_of::<(usize, Vec<u8>)>();

/// Removes the values from `depth` inwards, and returns the bytes that they took.
fn drop_values(values: &mut Vec<(usize, Vec<u8>)>, depth: usize) -> usize {
    let kept = values.partition_point(|(other, _)| *other < depth);
    values.drain(kept..).map(|(_, value)| VALUE_OVERHEAD_BYTES + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hash, Hasher};
    use std::time::{Duration, Instant};

    use super::*;

    /// Returns the fields `a` and `b` of all rows, checking that they do not depend on the chunk size.
    fn rows(xml: &[u8]) -> Vec<String> {
        let show = |field: &Field| match field {
            Field::Null => "NULL".into(),
            Field::Value(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        };
        let [whole, bytewise, chunked] = [xml.len().max(1), 1, 7].map(|chunk_size| {
            let mut reader = XmlRowReader::new(b"<row>", vec![b"a".to_vec(), b"b".to_vec()]);
            let mut rows = Vec::new();
            for chunk in xml.chunks(chunk_size).chain([&b""[..]]) {
                reader.push(chunk);
                while let Some(row) = reader.next_row(chunk.is_empty()) {
                    rows.push(format!("{}|{}", show(&row.fields[0]), show(&row.fields[1])));
                }
            }
            rows
        });
        assert!(whole == bytewise && whole == chunked, "{}", xml.escape_ascii());
        whole
    }

    #[test]
    fn all_row_formats() {
        let xml = br#"<?xml version="1.0"?><!-- <row a="0"/> --><t><row a=1 b='x>y'/>
            <row><a>2</a><b>&lt;&nbsp;<![CDATA[&lt;]]></b></row>
            <row><field name="a">3</field><field name="b" xsi:nil="true" /></row><row><a>4"#;
        assert_eq!(rows(xml), ["1|x>y", "2|<&nbsp;&lt;", "3|NULL"]);
    }

    #[test]
    fn fields_are_inherited_while_in_scope() {
        let xml = b"<p a='1'><row b='2'/><row a='3'/></p><p><a>4</a><row><c><b>5</b></c></row></p><row/>";
        assert_eq!(rows(xml), ["1|2", "3|NULL", "4|5", "NULL|NULL"]);
    }

    /// `XML_FUZZ_SECONDS` prolongs the test.
    #[test]
    fn fuzz() {
        let pieces = "<row>|</row>|<row |<a>|</a>|<b>|</b>|<field name=|a=|b=|\"|'|/|>|<|<!--|-->|<![CDATA[|]]>|<?|\
                      &amp;|&| |a|\u{e9}";
        let pieces: Vec<&str> = pieces.split('|').collect();
        let seconds = std::env::var("XML_FUZZ_SECONDS").map_or(0, |text| text.parse().unwrap());
        let deadline = Instant::now() + Duration::from_secs(seconds);
        for seed in (0u64..).take_while(|seed| *seed < 2000 || Instant::now() < deadline) {
            let piece = |position: u64| {
                let mut hasher = DefaultHasher::new();
                (seed, position).hash(&mut hasher);
                pieces[hasher.finish() as usize % pieces.len()]
            };
            rows((0..seed % 64).map(piece).collect::<String>().as_bytes());
        }
    }
}
