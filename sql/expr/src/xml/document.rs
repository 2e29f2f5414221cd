//! XML parser that produces a flat list of nodes in document order. It is as lenient as MySQL's: a closing
//! tag only needs the same length as its opening tag.

/// The type of an XML node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Element,
    Attribute,
    Text,
}

/// An XML node. `start..end` is the byte range of its name or text.
#[derive(Debug, Clone, Copy)]
pub struct Node {
    pub kind: Kind,
    /// Index of the parent. The root is its own parent.
    pub parent: usize,
    pub level: usize,
    pub start: usize,
    pub end: usize,
    /// End offset of the closing tag (excluding `>`) or of the attribute value.
    pub closed: usize,
}

/// A parsed XML document.
#[derive(Debug)]
pub struct Document<'a> {
    pub text: &'a str,
    pub nodes: Vec<Node>,
}

/// An XML syntax error with its line and position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadXml {
    pub line: usize,
    pub position: usize,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tok {
    End,
    Comment,
    CharacterData,
    String,
    Name,
    /// One of `? = / < > !`.
    Sign(u8),
    Unknown,
}

impl Tok {
    fn shown(self) -> String {
        match self {
            Tok::End => "END-OF-INPUT".to_owned(),
            Tok::Comment => "COMMENT".to_owned(),
            Tok::CharacterData => "CDATA".to_owned(),
            Tok::String => "STRING".to_owned(),
            Tok::Name => "IDENT".to_owned(),
            Tok::Sign(sign) => format!("'{}'", char::from(sign)),
            Tok::Unknown => "unknown token".to_owned(),
        }
    }
}

struct Reader<'a> {
    text: &'a str,
    at: usize,
    nodes: Vec<Node>,
    /// The innermost open node.
    open: usize,
}

type Result<T> = std::result::Result<T, BadXml>;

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
        let root = Node { kind: Kind::Element, parent: 0, level: 0, start: 0, end: 0, closed: text.len() };
        let mut reader = Reader { text, at: 0, nodes: vec![root], open: 0 };
        while reader.at < text.len() {
            if reader.rest().starts_with('<') {
                reader.markup()?;
            } else {
                let start = reader.at;
                reader.at += reader.rest().find('<').unwrap_or(reader.rest().len());
                reader.value(start, reader.at);
            }
        }
        match reader.open {
            0 => Ok(Document { text, nodes: reader.nodes }),
            _ => reader.bad("unexpected END-OF-INPUT".to_owned()),
        }
    }

    /// Returns the name of an element or attribute, or the content of a text node.
    #[must_use]
    pub fn content(&self, node: usize) -> &'a str {
        &self.text[self.nodes[node].start..self.nodes[node].end]
    }
}

impl Reader<'_> {
    fn rest(&self) -> &str {
        &self.text[self.at..]
    }

    fn bad<T>(&self, message: String) -> Result<T> {
        let before = &self.text[..self.at];
        let position = self.at - before.rfind('\n').unwrap_or(0) + 1;
        Err(BadXml { line: before.matches('\n').count() + 1, position, message })
    }

    /// Returns the next token and the byte range of its text without delimiters.
    fn token(&mut self) -> (Tok, usize, usize) {
        self.at += self.rest().len() - self.rest().trim_start_matches([' ', '\t', '\r', '\n']).len();
        let start = self.at;
        let Some(first) = self.rest().bytes().next() else { return (Tok::End, start, start) };
        let enclosed = [("<!--", "-->", Tok::Comment), ("<![CDATA[", "]]>", Tok::CharacterData)];
        for (open, close, kind) in enclosed {
            if self.rest().starts_with(open) {
                let length = self.rest().find(close);
                self.at += length.map_or(self.rest().len(), |length| length + close.len());
                return (kind, start + open.len(), length.map_or(self.at, |length| start + length));
            }
        }
        match first {
            b'?' | b'=' | b'/' | b'<' | b'>' | b'!' => {
                self.at += 1;
                (Tok::Sign(first), start, self.at)
            }
            b'"' | b'\'' => {
                let length = self.rest()[1..].find(char::from(first));
                let end = length.map_or(self.text.len(), |length| start + 1 + length);
                self.at = (end + 1).min(self.text.len());
                (Tok::String, start + 1, end)
            }
            first if starts_name(first) => {
                let is_part = |byte: &u8| starts_name(*byte) || byte.is_ascii_digit() || b"-.".contains(byte);
                self.at += self.rest().bytes().take_while(is_part).count();
                (Tok::Name, start, self.at)
            }
            _ => (Tok::Unknown, start, start),
        }
    }

    fn enter(&mut self, kind: Kind, start: usize, end: usize) {
        let level = self.nodes[self.open].level + 1;
        self.nodes.push(Node { kind, parent: self.open, level, start, end, closed: end });
        self.open = self.nodes.len() - 1;
    }

    fn value(&mut self, start: usize, end: usize) {
        let level = self.nodes[self.open].level + 1;
        self.nodes.push(Node { kind: Kind::Text, parent: self.open, level, start, end, closed: end });
    }

    fn leave(&mut self) {
        self.nodes[self.open].closed = self.at;
        self.open = self.nodes[self.open].parent;
    }

    fn markup(&mut self) -> Result<()> {
        let (first, start, end) = self.token();
        match first {
            Tok::Comment => return Ok(()),
            Tok::CharacterData => {
                self.value(start, end);
                return Ok(());
            }
            _ => {}
        }
        let (mut tok, mut start, mut end) = self.token();
        if tok == Tok::Sign(b'/') {
            (tok, start, end) = self.token();
            if tok != Tok::Name {
                return self.bad(format!("{} unexpected (ident wanted)", tok.shown()));
            }
            self.close(start, end)?;
            let next = self.token().0;
            return self.expect(next, b'>');
        }
        let opening = tok;
        if matches!(opening, Tok::Sign(b'!' | b'?')) {
            (tok, start, end) = self.token();
        }
        if tok != Tok::Name {
            return self.bad(format!("{} unexpected (ident or '/' wanted)", tok.shown()));
        }
        self.enter(Kind::Element, start, end);
        let mut next = self.attributes(opening == Tok::Sign(b'!'))?;
        if next == Tok::Sign(b'/') {
            self.leave();
            next = self.token().0;
        }
        if opening == Tok::Sign(b'?') {
            self.expect(next, b'?')?;
            self.leave();
            next = self.token().0;
        }
        if opening == Tok::Sign(b'!') {
            self.leave();
        }
        self.expect(next, b'>')
    }

    fn expect(&self, tok: Tok, wanted: u8) -> Result<()> {
        match tok == Tok::Sign(wanted) {
            true => Ok(()),
            false => self.bad(format!("{} unexpected ('{}' wanted)", tok.shown(), char::from(wanted))),
        }
    }

    fn close(&mut self, start: usize, end: usize) -> Result<()> {
        let node = self.nodes[self.open];
        if self.open == 0 || node.end - node.start != end - start {
            let wanted = match self.open {
                0 => "END-OF-INPUT".to_owned(),
                _ => format!("'</{}>'", &self.text[node.start..node.end]),
            };
            return self.bad(format!("'</{}>' unexpected ({wanted} wanted)", &self.text[start..end]));
        }
        self.leave();
        Ok(())
    }

    /// Parses the attributes after a tag name and returns the next token. A declaration may also contain
    /// strings.
    fn attributes(&mut self, in_declaration: bool) -> Result<Tok> {
        loop {
            let (tok, start, end) = self.token();
            if tok != Tok::Name && !(tok == Tok::String && in_declaration) {
                return Ok(tok);
            }
            let (next, ..) = self.token();
            match next {
                Tok::Sign(b'=') => {
                    let (value, from, to) = self.token();
                    if !matches!(value, Tok::Name | Tok::String) {
                        return self.bad(format!("{} unexpected (ident or string wanted)", value.shown()));
                    }
                    self.enter(Kind::Attribute, start, end);
                    self.value(from, to);
                    self.leave();
                }
                Tok::Name => {
                    self.enter(Kind::Attribute, start, end);
                    self.leave();
                }
                Tok::String if in_declaration => {}
                other => return Ok(other),
            }
        }
    }
}
