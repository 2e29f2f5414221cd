//! The SQL lexer, which produces one token at a time.
//!
//! The lexer's only mutable state is a position and whether it is inside `/*! … */`, so the parser can look
//! ahead and backtrack by copying it. It operates on bytes, which supports any ASCII-compatible character
//! set and arbitrary bytes inside string literals.

use std::num::NonZeroU32;
use std::ops::Range;

use rutile_types::Charset;

use crate::extension;
use crate::options::ParseOptions;

/// Highest MySQL version whose `/*!NNNNN … */` comments are executed.
pub const VERSION_NUMBER: u32 = 80_400;

/// The kind of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tok {
    Eof,
    /// An unquoted word: keyword or identifier.
    Word,
    /// `` `name` `` (or `"name"` under ANSI_QUOTES).
    QuotedIdent,
    /// `'text'` or `"text"`.
    Str,
    /// `N'text'`
    NationalStr,
    /// An integer literal. A `_charset` introducer before a literal is a `Word`, which the parser recognizes.
    Int,
    Decimal,
    Float,
    /// `x'4D'`
    HexStr,
    /// `0x4D`
    HexNum,
    /// `b'01'`
    BitStr,
    /// `0b01`
    BitNum,
    /// `?`
    Param,
    /// `@name` as a single token, or a lone `@`.
    UserVar,
    /// `@@`
    AtAt,
    /// `:=`
    Assign,
    Eq,
    /// `<=>`
    NullSafeEq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
    ShiftLeft,
    ShiftRight,
    Plus,
    Minus,
    Star,
    Slash,
    Percent,
    Caret,
    Tilde,
    Bang,
    Amp,
    AmpAmp,
    Pipe,
    PipePipe,
    /// `->`
    Arrow,
    /// `->>`
    LongArrow,
    LParen,
    RParen,
    Comma,
    Dot,
    Semicolon,
    Colon,
    LBrace,
    RBrace,
    /// An invalid character, or an unterminated literal or comment.
    Error,
}

/// A token: its kind and its byte range in the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    pub kind: Tok,
    pub start: usize,
    pub end: usize,
}

/// Text between tokens that some server could take for something other than a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Markup {
    pub kind: MarkupKind,
    pub span: Range<usize>,
}

/// The kind of a [`Markup`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkupKind {
    /// `/*!NNNNN` of a version comment whose contents are tokens.
    VersionOpening,
    /// `/*M!NNNNNN` or `/*!NNNNNN`, which only a lexer [for MariaDB](Lexer::with_mariadb_comments) reports.
    MariadbOpening,
    /// `/*T![name]` of an extension comment whose contents are tokens.
    ExtensionOpening,
    /// The `*/` of any of these.
    Closing,
    /// A whole comment that is skipped here, but that another server or the `mysql` client would run or end
    /// elsewhere.
    Skipped,
    /// An empty span that needs a space. One is between the token `*` and a comment, because `*/` would end
    /// an enclosing version comment. Another is between `--` and a character outside ASCII, which is a space
    /// in some character sets.
    Separator,
}

/// The lexer state. Copying it saves a position.
#[derive(Debug, Clone, Copy)]
pub struct Lexer<'a> {
    src: &'a [u8],
    pos: usize,
    in_version_comment: bool,
    ansi_quotes: bool,
    backslash_escapes: bool,
    source_version: Option<NonZeroU32>,
    charset: Option<Charset>,
    mariadb_comments: bool,
}

/// Returns whether MySQL takes a byte outside ASCII for a space.
pub(crate) fn is_space(charset: Charset, byte: u8) -> bool {
    use Charset as C;
    match charset {
        C::Armscii8 | C::Cp1250 | C::Dec8 | C::Geostd8 | C::Greek | C::Hebrew => byte == 0xa0,
        C::Latin1 | C::Latin2 | C::Latin5 | C::Latin7 => byte == 0xa0,
        C::Cp852 | C::Cp866 | C::Keybcs2 => byte == 0xff,
        _ => false,
    }
}

/// Returns whether the first two bytes have the form of one character, in a character set where a character
/// can be mistaken for a backslash. Clients escape by this rule, whether or not the character is assigned.
pub(crate) fn is_double_byte(charset: Charset, text: &[u8]) -> bool {
    let [lead, trail, ..] = *text else { return false };
    match charset {
        Charset::Big5 => matches!((lead, trail), (0xa1..=0xf9, 0x40..=0x7e | 0xa1..=0xfe)),
        Charset::Gbk | Charset::Gb18030 => matches!((lead, trail), (0x81..=0xfe, 0x40..=0x7e | 0x80..=0xfe)),
        Charset::Sjis | Charset::Cp932 => {
            matches!((lead, trail), (0x81..=0x9f | 0xe0..=0xfc, 0x40..=0x7e | 0x80..=0xfc))
        }
        Charset::Ujis => matches!((lead, trail), (0x8e | 0xa1..=0xfe, 0xa1..=0xfe)),
        _ => false,
    }
}

/// Returns true if a byte can be part of an unquoted identifier.
pub const fn is_ident_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || byte >= 0x80
}

/// Whether each byte is part of an unquoted identifier in every character set.
static IS_ASCII_IDENT: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < 0x80 {
        table[byte as usize] = is_ident_byte(byte);
        byte += 1;
    }
    table
};

/// Returns the number of ASCII identifier characters at the start of `text`.
#[inline]
fn ascii_name_len(text: &[u8]) -> usize {
    text.iter().position(|byte| !IS_ASCII_IDENT[usize::from(*byte)]).unwrap_or(text.len())
}

impl<'a> Lexer<'a> {
    /// Creates a lexer at the start of `src`.
    pub fn new(src: &'a [u8], options: ParseOptions) -> Self {
        Self {
            src,
            pos: 0,
            in_version_comment: false,
            ansi_quotes: options.ansi_quotes,
            backslash_escapes: !options.no_backslash_escapes,
            source_version: options.source_version,
            charset: options.charset,
            mariadb_comments: false,
        }
    }

    /// Returns this lexer positioned at `pos`.
    pub fn starting_at(self, pos: usize) -> Self {
        Self { pos, ..self }
    }

    /// Returns a lexer that also enters the comments that only MariaDB runs. It suits text that MariaDB has
    /// printed or written to its binary log, where that server disables the comments that it has skipped.
    pub fn with_mariadb_comments(self) -> Self {
        Self { mariadb_comments: true, ..self }
    }

    fn byte_at(&self, offset: usize) -> u8 {
        self.src.get(self.pos + offset).copied().unwrap_or(0)
    }

    /// Skips whitespace and comments, and passes their markup to `found`. Returns false for an unterminated
    /// comment.
    fn skip_trivia(&mut self, mut found: impl FnMut(Markup)) -> bool {
        loop {
            let start = self.pos;
            let kind = match self.byte_at(0) {
                b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c => {
                    self.pos += 1;
                    None
                }
                b'#' => self.skip_line(),
                b'-' if self.byte_at(1) == b'-' && self.is_dash_comment() => self.skip_line(),
                b'/' if self.byte_at(1) == b'*' => {
                    if self.src[..start].ends_with(b"*") {
                        found(Markup { kind: MarkupKind::Separator, span: start..start });
                    }
                    match self.enter_comment() {
                        None if !self.skip_comment() => return false,
                        None => is_unsafe_comment(&self.src[start..self.pos]).then_some(MarkupKind::Skipped),
                        opening => opening,
                    }
                }
                b'*' if self.in_version_comment && self.byte_at(1) == b'/' => {
                    self.in_version_comment = false;
                    self.pos += 2;
                    Some(MarkupKind::Closing)
                }
                byte @ 0x80.. if self.is_space(byte) => {
                    self.pos += 1;
                    None
                }
                0x80.. if self.src[..start].ends_with(b"--") => {
                    found(Markup { kind: MarkupKind::Separator, span: start..start });
                    return true;
                }
                _ => return true,
            };
            if let Some(kind) = kind {
                found(Markup { kind, span: start..self.pos });
            }
        }
    }

    /// `--` starts a comment only if followed by a space, a control character or the end of input.
    fn is_dash_comment(&self) -> bool {
        self.src.get(self.pos + 2).is_none_or(|&byte| byte <= b' ' || byte == 0x7f || self.is_space(byte))
    }

    /// Returns whether a byte outside ASCII is a space.
    fn is_space(&self, byte: u8) -> bool {
        self.charset.is_some_and(|charset| is_space(charset, byte))
    }

    /// Returns whether the current byte is the second of a character. Some character begins at the offset
    /// `from`.
    fn is_second_byte(&self, mut from: usize) -> bool {
        let Some(charset) = self.charset else { return false };
        while from < self.pos {
            from += 1 + usize::from(is_double_byte(charset, &self.src[from..]));
        }
        from > self.pos
    }

    /// Skips a comment that ends with its line. It counts as markup if it has a zero byte, at which MySQL
    /// would end it, or if it begins with `--` and a control character, which is no comment to the `mysql`
    /// client.
    fn skip_line(&mut self) -> Option<MarkupKind> {
        let rest = &self.src[self.pos..];
        let comment = &rest[..memchr::memchr(b'\n', rest).map_or(rest.len(), |at| at + 1)];
        self.pos += comment.len();
        let has_odd_start = matches!(comment, [b'-', b'-', next, ..] if !next.is_ascii_whitespace());
        (has_odd_start || comment.contains(&0)).then_some(MarkupKind::Skipped)
    }

    /// Skips the opening of the comment at `/*`, if its contents are tokens. As in MySQL, such comments do
    /// not nest: the first `*/` ends all of them.
    fn enter_comment(&mut self) -> Option<MarkupKind> {
        let rest = &self.src[self.pos..];
        let (len, kind) = if self.mariadb_comments
            && let Some(len) = mariadb_opening_len(rest)
        {
            (len, MarkupKind::MariadbOpening)
        } else if let Some(after) = rest.strip_prefix(b"/*!") {
            let (digits, version) = comment_version(after);
            if version > self.source_version.map_or(VERSION_NUMBER, NonZeroU32::get) {
                return None;
            }
            (3 + digits, MarkupKind::VersionOpening)
        } else if self.source_version.is_none() && !self.in_version_comment {
            (extension::opening_len(rest)?, MarkupKind::ExtensionOpening)
        } else {
            return None;
        };
        self.pos += len;
        self.in_version_comment = true;
        Some(kind)
    }

    /// Skips the whole comment at `/*`. Returns false if it does not end.
    fn skip_comment(&mut self) -> bool {
        // A version comment may contain other comments, one level deep.
        let may_nest = self.byte_at(2) == b'!';
        let mut from = self.pos + 2;
        loop {
            let Some(len) = memchr::memmem::find(&self.src[from..], b"*/") else { return false };
            let closing = from + len;
            let inner = may_nest.then(|| memchr::memmem::find(&self.src[from..=closing], b"/*")).flatten();
            let Some(inner) = inner else {
                self.pos = closing + 2;
                return true;
            };
            from += inner + 2;
            let Some(len) = memchr::memmem::find(&self.src[from..], b"*/") else { return false };
            from += len + 2;
        }
    }

    /// Returns the next token.
    pub fn next_token(&mut self) -> Token {
        self.next_token_with(|_| ())
    }

    /// Returns the next token, and passes the markup before it to `found`.
    pub fn next_token_with(&mut self, found: impl FnMut(Markup)) -> Token {
        let previous_end = self.pos;
        if !self.skip_trivia(found) {
            let start = self.pos;
            return Token { kind: Tok::Error, start, end: self.src.len() };
        }
        let start = self.pos;
        if start >= self.src.len() {
            // A version comment that was never closed.
            let kind = if self.in_version_comment { Tok::Error } else { Tok::Eof };
            return Token { kind, start: self.src.len(), end: self.src.len() };
        }
        let kind = self.scan(start == previous_end);
        Token { kind, start, end: self.pos }
    }

    /// Skips the plain tokens that follow, without building them, and returns the end of the last token so far.
    ///
    /// A token is plain if it means the same under all options and next to any other token, and follows nothing
    /// but whitespace: a name in ASCII, in backticks or not, or one of `(),=`. A word for which `stops_at`
    /// returns true is not skipped. The function may stop early, but always at the end of a token, so it only
    /// saves calls of [`Lexer::next_token`].
    pub fn skip_plain_tokens(&mut self, stops_at: impl Fn(&[u8]) -> bool) -> usize {
        loop {
            let rest = self.src[self.pos..].trim_ascii_start();
            let len = match rest {
                [b'(' | b')' | b',' | b'=', ..] => 1,
                [b'a'..=b'z' | b'A'..=b'Z', ..] => {
                    let (word, after) = rest.split_at(ascii_name_len(rest));
                    // A quote makes some letters the prefix of a literal.
                    if matches!(after, [b'\'' | 0x80.., ..]) || stops_at(word) {
                        return self.pos;
                    }
                    word.len()
                }
                [b'`', name @ ..] => match name.split_at(ascii_name_len(name)) {
                    (_, [b'`', b'`', ..]) => return self.pos,
                    (name, [b'`', ..]) => name.len() + 2,
                    _ => return self.pos,
                },
                // Before a digit, a dot may begin a number.
                [b'.', b'a'..=b'z' | b'A'..=b'Z' | b'`', ..] => 1,
                _ => return self.pos,
            };
            self.pos = self.src.len() - rest.len() + len;
        }
    }

    /// Returns all the markup up to the end or the first invalid token.
    pub fn markup(mut self) -> Vec<Markup> {
        let mut markup = Vec::new();
        while !matches!(self.next_token_with(|found| markup.push(found)).kind, Tok::Eof | Tok::Error) {}
        markup
    }

    fn op(&mut self, length: usize, kind: Tok) -> Tok {
        self.pos += length;
        kind
    }

    /// Scans a token. `is_adjacent` says whether it directly follows the previous one.
    fn scan(&mut self, is_adjacent: bool) -> Tok {
        match self.byte_at(0) {
            b'a'..=b'z' | b'A'..=b'Z' | b'_' | b'$' | 0x80.. => self.scan_word(),
            b'0'..=b'9' => self.scan_number(),
            b'\'' => self.scan_string(b'\'', Tok::Str),
            b'"' if self.ansi_quotes => self.scan_quoted(b'"'),
            b'"' => self.scan_string(b'"', Tok::Str),
            b'`' => self.scan_quoted(b'`'),
            b'.' if self.byte_at(1).is_ascii_digit() && !(is_adjacent && self.follows_ident()) => {
                self.scan_number()
            }
            b'.' => self.op(1, Tok::Dot),
            b'@' if self.byte_at(1) == b'@' => self.op(2, Tok::AtAt),
            b'@' => self.scan_user_var(),
            _ => self.scan_operator(),
        }
    }

    fn scan_operator(&mut self) -> Tok {
        match (self.byte_at(0), self.byte_at(1), self.byte_at(2)) {
            (b'<', b'=', b'>') => self.op(3, Tok::NullSafeEq),
            (b'<', b'=', _) => self.op(2, Tok::Le),
            (b'<', b'>', _) | (b'!', b'=', _) => self.op(2, Tok::Ne),
            (b'<', b'<', _) => self.op(2, Tok::ShiftLeft),
            (b'<', ..) => self.op(1, Tok::Lt),
            (b'>', b'=', _) => self.op(2, Tok::Ge),
            (b'>', b'>', _) => self.op(2, Tok::ShiftRight),
            (b'>', ..) => self.op(1, Tok::Gt),
            (b'-', b'>', b'>') => self.op(3, Tok::LongArrow),
            (b'-', b'>', _) => self.op(2, Tok::Arrow),
            // Whether MySQL begins a comment here depends on the control characters of the client's
            // collation.
            (b'-', b'-', 0x80..) if self.charset.is_some_and(|charset| charset.char_bytes_max() == 1) => {
                self.op(2, Tok::Error)
            }
            (b':', b'=', _) => self.op(2, Tok::Assign),
            (b'&', b'&', _) => self.op(2, Tok::AmpAmp),
            (b'|', b'|', _) => self.op(2, Tok::PipePipe),
            (first, ..) => {
                let kind = match first {
                    b'=' => Tok::Eq,
                    b'+' => Tok::Plus,
                    b'-' => Tok::Minus,
                    b'*' => Tok::Star,
                    b'/' => Tok::Slash,
                    b'%' => Tok::Percent,
                    b'^' => Tok::Caret,
                    b'~' => Tok::Tilde,
                    b'!' => Tok::Bang,
                    b'&' => Tok::Amp,
                    b'|' => Tok::Pipe,
                    b'(' => Tok::LParen,
                    b')' => Tok::RParen,
                    b',' => Tok::Comma,
                    b';' => Tok::Semicolon,
                    b':' => Tok::Colon,
                    b'?' => Tok::Param,
                    b'{' => Tok::LBrace,
                    b'}' => Tok::RBrace,
                    _ => Tok::Error,
                };
                self.op(1, kind)
            }
        }
    }

    /// Returns true if this dot directly follows an identifier, in which case an identifier follows it too.
    fn follows_ident(&self) -> bool {
        self.pos > 0 && {
            let before = self.src[self.pos - 1];
            is_ident_byte(before) || before == b'`' || (before == b'"' && self.ansi_quotes)
        }
    }

    fn scan_word(&mut self) -> Tok {
        let first = self.byte_at(0);
        if self.byte_at(1) == b'\'' {
            match first {
                b'x' | b'X' => return self.scan_prefixed(u8::is_ascii_hexdigit, Tok::HexStr),
                b'b' | b'B' => return self.scan_prefixed(|byte| matches!(byte, b'0' | b'1'), Tok::BitStr),
                b'n' | b'N' => {
                    self.pos += 1;
                    return self.scan_string(b'\'', Tok::NationalStr);
                }
                _ => {}
            }
        }
        self.skip_name();
        Tok::Word
    }

    /// Returns whether the current byte can continue an unquoted identifier.
    fn is_in_name(&self) -> bool {
        is_ident_byte(self.byte_at(0)) && !self.is_space(self.byte_at(0))
    }

    /// Skips the rest of an unquoted identifier.
    fn skip_name(&mut self) {
        self.pos += ascii_name_len(&self.src[self.pos..]);
        if self.byte_at(0).is_ascii() {
            return;
        }
        let Some(charset) = self.charset else { return self.skip_while(is_ident_byte) };
        while self.is_in_name() {
            self.pos += 1 + usize::from(is_double_byte(charset, &self.src[self.pos..]));
        }
    }

    fn skip_while(&mut self, predicate: impl Fn(u8) -> bool) {
        while self.pos < self.src.len() && predicate(self.src[self.pos]) {
            self.pos += 1;
        }
    }

    /// `x'…'` and `b'…'`.
    fn scan_prefixed(&mut self, digit: impl Fn(&u8) -> bool, kind: Tok) -> Tok {
        self.pos += 2;
        let start = self.pos;
        self.skip_while(|byte| digit(&byte));
        if self.byte_at(0) != b'\'' || (kind == Tok::HexStr && !(self.pos - start).is_multiple_of(2)) {
            return Tok::Error;
        }
        self.op(1, kind)
    }

    /// Scans a number, or an identifier that starts with digits.
    fn scan_number(&mut self) -> Tok {
        let start = self.pos;
        // As in `t.1a`, whatever follows an identifier and a dot is an identifier.
        if start > 1 && self.src[start] != b'.' && self.src[start - 1] == b'.' && {
            let before = self.src[start - 2];
            is_ident_byte(before) || before == b'`'
        } {
            self.skip_name();
            return Tok::Word;
        }
        if self.byte_at(0) == b'0' {
            let (digit, kind): (fn(&u8) -> bool, Tok) = match self.byte_at(1) {
                b'x' => (u8::is_ascii_hexdigit, Tok::HexNum),
                b'b' => (|byte| matches!(byte, b'0' | b'1'), Tok::BitNum),
                _ => (|_| false, Tok::Int),
            };
            if kind != Tok::Int && digit(&self.byte_at(2)) {
                self.pos += 2;
                self.skip_while(|byte| digit(&byte));
                if !self.is_in_name() {
                    return kind;
                }
                self.skip_name();
                return Tok::Word;
            }
        }
        self.skip_while(|byte| byte.is_ascii_digit());
        let mut kind = Tok::Int;
        if self.byte_at(0) == b'.' {
            self.pos += 1;
            self.skip_while(|byte| byte.is_ascii_digit());
            kind = Tok::Decimal;
        }
        if matches!(self.byte_at(0), b'e' | b'E') {
            let sign = usize::from(matches!(self.byte_at(1), b'+' | b'-'));
            if self.byte_at(1 + sign).is_ascii_digit() {
                self.pos += 1 + sign;
                self.skip_while(|byte| byte.is_ascii_digit());
                kind = Tok::Float;
            }
        }
        if kind == Tok::Int && self.is_in_name() {
            self.skip_name();
            return Tok::Word;
        }
        kind
    }

    /// Scans a string whose opening quote is at the current position. A doubled quote does not end it.
    fn scan_string(&mut self, quote: u8, kind: Tok) -> Tok {
        self.pos += 1;
        loop {
            let rest = &self.src[self.pos.min(self.src.len())..];
            let next_special = if self.backslash_escapes {
                memchr::memchr2(quote, b'\\', rest)
            } else {
                memchr::memchr(quote, rest)
            };
            let Some(offset) = next_special else {
                self.pos = self.src.len();
                return Tok::Error;
            };
            self.pos += offset;
            let escaped = self.byte_at(0) == b'\\' && self.backslash_escapes;
            if escaped && self.is_second_byte(self.pos - offset) {
                self.pos += 1;
            } else if escaped || self.byte_at(1) == quote {
                self.pos += 2;
            } else {
                return self.op(1, kind);
            }
        }
    }

    /// Scans a quoted identifier.
    fn scan_quoted(&mut self, quote: u8) -> Tok {
        self.pos += 1;
        loop {
            let Some(offset) = memchr::memchr(quote, &self.src[self.pos..]) else {
                self.pos = self.src.len();
                return Tok::Error;
            };
            self.pos += offset;
            if self.is_second_byte(self.pos - offset) {
                self.pos += 1;
            } else if self.byte_at(1) == quote {
                self.pos += 2;
            } else {
                return self.op(1, Tok::QuotedIdent);
            }
        }
    }

    fn scan_user_var(&mut self) -> Tok {
        self.pos += 1;
        let inner = match self.byte_at(0) {
            b'\'' => self.scan_string(b'\'', Tok::UserVar),
            b'"' if self.ansi_quotes => self.scan_quoted(b'"'),
            b'"' => self.scan_string(b'"', Tok::UserVar),
            b'`' => self.scan_quoted(b'`'),
            _ => {
                self.skip_name();
                while self.byte_at(0) == b'.' {
                    self.pos += 1;
                    self.skip_name();
                }
                Tok::UserVar
            }
        };
        if inner == Tok::Error { Tok::Error } else { Tok::UserVar }
    }
}

/// Returns the tokens of a statement, without `Eof`. They end after the first `Error`.
pub fn tokenize(sql: &[u8], options: ParseOptions) -> impl Iterator<Item = Token> {
    let mut lexer = Lexer::new(sql, options);
    let mut has_failed = false;
    std::iter::from_fn(move || {
        let token = lexer.next_token();
        let is_end = has_failed || token.kind == Tok::Eof;
        has_failed |= token.kind == Tok::Error;
        (!is_end).then_some(token)
    })
}

/// Returns the span of the `/*+ … */` that directly follows the token which ends at the offset `end`, if
/// there is one.
pub(crate) fn hint_after(sql: &[u8], end: usize) -> Option<Range<usize>> {
    let comment = sql[end..].trim_ascii_start();
    let len = memchr::memmem::find(comment.strip_prefix(b"/*+")?, b"*/")? + b"/*+*/".len();
    let start = sql.len() - comment.len();
    Some(start..start + len)
}

/// Unescapes the contents of a string literal. `text` excludes the outer quotes.
pub fn unescape(text: &[u8], quote: u8, backslash_escapes: bool) -> Vec<u8> {
    let plain = if backslash_escapes {
        memchr::memchr2(quote, b'\\', text).is_none()
    } else {
        memchr::memchr(quote, text).is_none()
    };
    if plain {
        return text.to_vec();
    }
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        if byte == quote {
            bytes.next();
            out.push(quote);
        } else if byte == b'\\' && backslash_escapes {
            match bytes.next() {
                Some(b'0') => out.push(0),
                Some(b'b') => out.push(8),
                Some(b'n') => out.push(b'\n'),
                Some(b'r') => out.push(b'\r'),
                Some(b't') => out.push(b'\t'),
                Some(b'Z') => out.push(26),
                Some(wildcard @ (b'%' | b'_')) => out.extend([b'\\', wildcard]),
                Some(other) => out.push(other),
                None => out.push(b'\\'),
            }
        } else {
            out.push(byte);
        }
    }
    out
}

/// Returns the length and the value of the version number that follows `/*!`, or zeros if there is none. It
/// has five digits, or six if whitespace follows them (MySQL manual, "Comments").
fn comment_version(text: &[u8]) -> (usize, u32) {
    let digits = match text.iter().take(6).take_while(|byte| byte.is_ascii_digit()).count() {
        0..=4 => 0,
        6 if text.get(6).is_some_and(u8::is_ascii_whitespace) => 6,
        _ => 5,
    };
    (digits, text[..digits].iter().fold(0, |number, digit| number * 10 + u32::from(digit - b'0')))
}

/// Returns the length of the opening at the start of `text`, if only MariaDB runs that comment.
fn mariadb_opening_len(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(b"/*M!").or_else(|| text.strip_prefix(b"/*!"))?;
    let digits = rest.iter().take(6).take_while(|byte| byte.is_ascii_digit()).count();
    let version_len = if digits < 5 { 0 } else { digits };
    // Version 999999 marks the command that puts the client into its sandbox mode.
    let is_run = (text[2] == b'M' || digits == 6) && !rest.starts_with(b"999999");
    is_run.then_some(text.len() - rest.len() + version_len)
}

/// Returns whether some release of MySQL, MariaDB, TiDB or Rutile may run a whole `/* … */` comment, or
/// whether the `mysql` client may miss its end, and then split a dump in the wrong place.
fn is_unsafe_comment(comment: &[u8]) -> bool {
    match &comment[2..comment.len() - 2] {
        [b'!', ..] | [b'M' | b'T', b'!', ..] | [.., b'/'] => true,
        [b'+', hints @ ..] => !is_plain_hint(hints),
        text => text.windows(3).any(|part| matches!(part, b"/*!" | b"/*+" | b"/*M")),
    }
}

/// Returns whether the contents of a hint have no open quote, comment, delimiter or command. The client reads
/// them as SQL.
fn is_plain_hint(hints: &[u8]) -> bool {
    let mut end = 0;
    for token in tokenize(hints, ParseOptions::default()) {
        if matches!(token.kind, Tok::Error | Tok::Semicolon)
            || !hints[end..token.start].trim_ascii().is_empty()
        {
            return false;
        }
        end = token.end;
    }
    hints[end..].trim_ascii().is_empty() && memchr::memchr2(0, b'\\', hints).is_none()
}

#[cfg(test)]
mod tests {
    use super::{Lexer, Tok};

    /// A token without text would make every loop over the tokens endless.
    #[test]
    fn every_token_consumes_input() {
        const ALPHABET: &[u8] = b"10.aex`@' -/*!";
        for mut number in 0..ALPHABET.len().pow(5) {
            let text: [u8; 5] = std::array::from_fn(|_| {
                let byte = ALPHABET[number % ALPHABET.len()];
                number /= ALPHABET.len();
                byte
            });
            let mut lexer = Lexer::new(&text, crate::ParseOptions::default());
            let ends = (0..=text.len()).any(|_| matches!(lexer.next_token().kind, Tok::Eof | Tok::Error));
            assert!(ends, "{}", text.escape_ascii());
        }
    }
}
