//! XML parser that produces a flat list of nodes in document order. It is as lenient as MySQL's: a closing
//! tag only needs the same length as its opening tag.

/// The type of an XML node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XmlNodeKind {
    Element,
    Attribute,
    Text,
}

/// An XML node. `start..end` is the byte range of its name or text.
#[derive(Debug, Clone, Copy)]
pub struct XmlNode {
    pub kind: XmlNodeKind,
    /// Index of the parent. The root is its own parent.
    pub parent: usize,
    pub level: usize,
    pub start: usize,
    pub end: usize,
    /// End offset of the closing tag (excluding `>`) or of the attribute value.
    pub close_offset: usize,
}

/// A parsed XML document.
#[derive(Debug)]
pub struct Document<'a> {
    pub text: &'a str,
    pub nodes: Vec<XmlNode>,
}

/// An XML syntax error with its line and position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XmlError {
    pub line: usize,
    pub position: usize,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum XmlToken {
    End,
    Comment,
    CharacterData,
    String,
    Name,
    /// One of `? = / < > !`.
    Punct(u8),
    Unknown,
}

impl XmlToken {
    fn display_name(self) -> String {
        match self {
            XmlToken::End => "END-OF-INPUT".to_owned(),
            XmlToken::Comment => "COMMENT".to_owned(),
            XmlToken::CharacterData => "CDATA".to_owned(),
            XmlToken::String => "STRING".to_owned(),
            XmlToken::Name => "IDENT".to_owned(),
            XmlToken::Punct(sign) => format!("'{}'", char::from(sign)),
            XmlToken::Unknown => "unknown token".to_owned(),
        }
    }
}

struct XmlParser<'a> {
    text: &'a str,
    pos: usize,
    nodes: Vec<XmlNode>,
    /// The innermost open node.
    open: usize,
}

type Result<T> = std::result::Result<T, XmlError>;

fn starts_name(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || byte == b':' || byte >= 0x80
}

impl<'a> Document<'a> {
    /// Parses an XML document.
    ///
    /// # Errors
    ///
    /// Fails if the text is not well-formed.
    pub fn parse(text: &'a str) -> Result<Document<'a>> {
        let root = XmlNode {
            kind: XmlNodeKind::Element,
            parent: 0,
            level: 0,
            start: 0,
            end: 0,
            close_offset: text.len(),
        };
        let mut reader = XmlParser { text, pos: 0, nodes: vec![root], open: 0 };
        while reader.pos < text.len() {
            if reader.rest().starts_with('<') {
                reader.markup()?;
            } else {
                let start = reader.pos;
                reader.pos += reader.rest().find('<').unwrap_or(reader.rest().len());
                reader.value(start, reader.pos);
            }
        }
        match reader.open {
            0 => Ok(Document { text, nodes: reader.nodes }),
            _ => reader.syntax_error("unexpected END-OF-INPUT".to_owned()),
        }
    }

    /// Returns the name of an element or attribute, or the content of a text node.
    #[must_use]
    pub fn content(&self, node: usize) -> &'a str {
        &self.text[self.nodes[node].start..self.nodes[node].end]
    }
}

impl XmlParser<'_> {
    fn rest(&self) -> &str {
        &self.text[self.pos..]
    }

    fn syntax_error<T>(&self, message: String) -> Result<T> {
        let before = &self.text[..self.pos];
        let position = self.pos - before.rfind('\n').unwrap_or(0) + 1;
        Err(XmlError { line: before.matches('\n').count() + 1, position, message })
    }

    /// Returns the next token and the byte range of its text without delimiters.
    fn token(&mut self) -> (XmlToken, usize, usize) {
        self.pos += self.rest().len() - self.rest().trim_start_matches([' ', '\t', '\r', '\n']).len();
        let start = self.pos;
        let Some(first) = self.rest().bytes().next() else { return (XmlToken::End, start, start) };
        let enclosed = [("<!--", "-->", XmlToken::Comment), ("<![CDATA[", "]]>", XmlToken::CharacterData)];
        for (open, close, kind) in enclosed {
            if self.rest().starts_with(open) {
                let length = self.rest().find(close);
                self.pos += length.map_or(self.rest().len(), |length| length + close.len());
                return (kind, start + open.len(), length.map_or(self.pos, |length| start + length));
            }
        }
        match first {
            b'?' | b'=' | b'/' | b'<' | b'>' | b'!' => {
                self.pos += 1;
                (XmlToken::Punct(first), start, self.pos)
            }
            b'"' | b'\'' => {
                let length = self.rest()[1..].find(char::from(first));
                let end = length.map_or(self.text.len(), |length| start + 1 + length);
                self.pos = (end + 1).min(self.text.len());
                (XmlToken::String, start + 1, end)
            }
            first if starts_name(first) => {
                let is_part = |byte: &u8| starts_name(*byte) || byte.is_ascii_digit() || b"-.".contains(byte);
                self.pos += self.rest().bytes().take_while(is_part).count();
                (XmlToken::Name, start, self.pos)
            }
            _ => (XmlToken::Unknown, start, start),
        }
    }

    fn enter(&mut self, kind: XmlNodeKind, start: usize, end: usize) {
        let level = self.nodes[self.open].level + 1;
        self.nodes.push(XmlNode { kind, parent: self.open, level, start, end, close_offset: end });
        self.open = self.nodes.len() - 1;
    }

    fn value(&mut self, start: usize, end: usize) {
        let level = self.nodes[self.open].level + 1;
        self.nodes.push(XmlNode {
            kind: XmlNodeKind::Text,
            parent: self.open,
            level,
            start,
            end,
            close_offset: end,
        });
    }

    fn leave(&mut self) {
        self.nodes[self.open].close_offset = self.pos;
        self.open = self.nodes[self.open].parent;
    }

    fn markup(&mut self) -> Result<()> {
        let (first, start, end) = self.token();
        match first {
            XmlToken::Comment => return Ok(()),
            XmlToken::CharacterData => {
                self.value(start, end);
                return Ok(());
            }
            _ => {}
        }
        let (mut tok, mut start, mut end) = self.token();
        if tok == XmlToken::Punct(b'/') {
            (tok, start, end) = self.token();
            if tok != XmlToken::Name {
                return self.syntax_error(format!("{} unexpected (ident wanted)", tok.display_name()));
            }
            self.close(start, end)?;
            let next = self.token().0;
            return self.expect(next, b'>');
        }
        let opening = tok;
        if matches!(opening, XmlToken::Punct(b'!' | b'?')) {
            (tok, start, end) = self.token();
        }
        if tok != XmlToken::Name {
            return self.syntax_error(format!("{} unexpected (ident or '/' wanted)", tok.display_name()));
        }
        self.enter(XmlNodeKind::Element, start, end);
        let mut next = self.attributes(opening == XmlToken::Punct(b'!'))?;
        if next == XmlToken::Punct(b'/') {
            self.leave();
            next = self.token().0;
        }
        if opening == XmlToken::Punct(b'?') {
            self.expect(next, b'?')?;
            self.leave();
            next = self.token().0;
        }
        if opening == XmlToken::Punct(b'!') {
            self.leave();
        }
        self.expect(next, b'>')
    }

    fn expect(&self, tok: XmlToken, expected: u8) -> Result<()> {
        if tok == XmlToken::Punct(expected) {
            Ok(())
        } else {
            self.syntax_error(format!(
                "{} unexpected ('{}' wanted)",
                tok.display_name(),
                char::from(expected)
            ))
        }
    }

    fn close(&mut self, start: usize, end: usize) -> Result<()> {
        let node = self.nodes[self.open];
        if self.open == 0 || node.end - node.start != end - start {
            let expected = match self.open {
                0 => "END-OF-INPUT".to_owned(),
                _ => format!("'</{}>'", &self.text[node.start..node.end]),
            };
            return self
                .syntax_error(format!("'</{}>' unexpected ({expected} wanted)", &self.text[start..end]));
        }
        self.leave();
        Ok(())
    }

    /// Parses the attributes after a tag name and returns the next token. A declaration may also contain
    /// strings.
    fn attributes(&mut self, in_declaration: bool) -> Result<XmlToken> {
        loop {
            let (tok, start, end) = self.token();
            if tok != XmlToken::Name && !(tok == XmlToken::String && in_declaration) {
                return Ok(tok);
            }
            let (next, ..) = self.token();
            match next {
                XmlToken::Punct(b'=') => {
                    let (value, from, to) = self.token();
                    if !matches!(value, XmlToken::Name | XmlToken::String) {
                        return self.syntax_error(format!(
                            "{} unexpected (ident or string wanted)",
                            value.display_name()
                        ));
                    }
                    self.enter(XmlNodeKind::Attribute, start, end);
                    self.value(from, to);
                    self.leave();
                }
                XmlToken::Name => {
                    self.enter(XmlNodeKind::Attribute, start, end);
                    self.leave();
                }
                XmlToken::String if in_declaration => {}
                other => return Ok(other),
            }
        }
    }
}
