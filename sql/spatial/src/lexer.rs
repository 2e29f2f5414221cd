//! The tokens of well-known text, for both geometries and reference systems. White space may precede any
//! token.

pub(crate) struct Lexer<'a> {
    rest: &'a [u8],
}

impl<'a> Lexer<'a> {
    pub fn new(text: &'a [u8]) -> Self {
        Self { rest: text }
    }

    /// Returns the first byte of the next token.
    pub fn peek(&mut self) -> Option<u8> {
        self.rest = &self.rest[self.span(0, |byte| matches!(byte, b' ' | b'\t'..=b'\r'))..];
        self.rest.first().copied()
    }

    pub fn is_at_end(&mut self) -> bool {
        self.peek().is_none()
    }

    /// Consumes `symbol` if it is next.
    pub fn eat(&mut self, symbol: u8) -> bool {
        self.peek() == Some(symbol) && self.take(1).is_some()
    }

    pub fn word(&mut self) -> Option<&'a str> {
        self.peek().filter(u8::is_ascii_alphabetic)?;
        self.take(self.span(0, |byte| byte.is_ascii_alphanumeric() || byte == b'_'))
    }

    /// Consumes the longest prefix that is a decimal number, so `1-2` is two numbers. Fails on overflow.
    pub fn number(&mut self) -> Option<f64> {
        self.peek()?;
        let skip =
            |at: usize, bytes: &[u8]| at + usize::from(self.rest.get(at).is_some_and(|b| bytes.contains(b)));
        let digits = |at| self.span(at, |byte| byte.is_ascii_digit());
        let mut end = digits(skip(digits(skip(0, b"+-")), b"."));
        if skip(end, b"eE") > end {
            end = digits(skip(end + 1, b"+-"));
        }
        self.take(end)?.parse().ok().filter(|number: &f64| number.is_finite())
    }

    /// Consumes the text before the next `delimiter`, and the delimiter.
    pub fn until(&mut self, delimiter: u8) -> Option<&'a str> {
        let text = self.take(self.span(0, |byte| byte != delimiter))?;
        self.eat(delimiter).then_some(text)
    }

    /// Consumes one or more items that are separated by commas.
    pub fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.eat(b',') {
            items.push(item(self)?);
        }
        Some(items)
    }

    /// Returns the position of the first byte from `start` on that `accept` rejects.
    fn span(&self, start: usize, accept: impl Fn(u8) -> bool) -> usize {
        start + self.rest[start..].iter().take_while(|&&byte| accept(byte)).count()
    }

    fn take(&mut self, length: usize) -> Option<&'a str> {
        let (token, rest) = self.rest.split_at(length);
        self.rest = rest;
        str::from_utf8(token).ok()
    }
}
