//! Parser state and primitives: the current token, lookahead, backtracking, and helpers shared by all grammar
//! rules.

use std::collections::BTreeMap;
use std::ops::Range;

use rutile_base::checkpoint::{THREAD_STACK_BYTES, checkpoint};
use rutile_types::Charset;
use rutile_types::text::charset::printable;

use rutile_error::{Error, Result, Warning};

use crate::ast::{Expr, Ident, LiteralPosition, ObjectName, SetVar};
use crate::consumed::without_markup;
use crate::extension::ExtensionSpans;
use crate::keywords::is_reserved;
use crate::lexer::{Lexer, Markup, Tok, Token, unescape};
use crate::options::ParseOptions;

/// Maximum depth of a syntax tree; deeper statements fail with error 1436. An operator chain is left-deep, so
/// its depth equals its length, except for AND and OR, which are balanced.
pub(crate) const DEPTH_MAX: usize = 2500;
/// A thread with a small stack continues on a new stack when fewer than this many bytes remain.
const RED_ZONE_BYTES: usize = 512 << 10;
/// Maximum length of a join chain.
pub(crate) const JOINS_MAX: usize = 500;
/// Number of characters quoted after `near` in a syntax error.
const NEAR_LENGTH_MAX: usize = 80;
/// Maximum length of an identifier in characters.
pub const IDENT_LENGTH_MAX: usize = 64;

fn check_ident_length(name: Ident) -> Result<Ident> {
    if name.len() > IDENT_LENGTH_MAX && name.chars().count() > IDENT_LENGTH_MAX {
        return Err(Error::TooLongIdent { name });
    }
    Ok(name)
}

/// The way in which a literal can be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Secret {
    /// A password or its hash.
    Password,
    /// A URL, whose user information and query may be credentials.
    Url,
    /// The text of a statement.
    Statement,
    /// A string in an expression.
    Value,
}

/// The literals that can be secret, by their offsets.
pub(crate) type Secrets = BTreeMap<usize, Secret>;

/// A parser over one statement's text.
pub(crate) struct Parser<'a> {
    pub src: &'a [u8],
    pub options: ParseOptions,
    lexer: Lexer<'a>,
    /// The current token, which has not been consumed.
    pub tok: Token,
    /// End offset of the last consumed token.
    pub prev_end: usize,
    /// Number of parameter markers seen so far.
    pub params: usize,
    /// Current nesting depth of grammar rules.
    pub depth: usize,
    /// Maximum height of the subtrees built so far by the current rule.
    pub height: usize,
    /// Number of query blocks seen so far.
    pub selects: usize,
    /// Parse warnings.
    pub warnings: Vec<Warning>,
    /// Warnings about function calls, which are reported after the others.
    pub call_warnings: Vec<Warning>,
    /// Variables set by SET_VAR hints.
    pub set_vars: Vec<SetVar>,
    /// True while parsing `ON DUPLICATE KEY UPDATE`.
    pub on_duplicate: bool,
    /// Returns the position of the literal with a given span, if literals are to carry their positions.
    pub positions: Option<&'a dyn Fn(Range<usize>) -> Option<LiteralPosition>>,
    /// The text of each select list item that serves as its column's name. Recorded only with `positions`.
    pub titles: Vec<Range<usize>>,
    /// The stored program whose body is being parsed.
    pub program: Option<Box<super::program::builder::ProgramBuilder>>,
    /// The end offsets of the names of databases, if they are to be recorded. Backtracking repeats some.
    pub database_ends: Option<Vec<usize>>,
    /// The parts of the statement that MySQL cannot parse.
    pub extensions: ExtensionSpans,
    /// The markup before the current token, in order.
    pub markup: Vec<Markup>,
    /// The literals that can be secret, if the text is parsed in order to redact it.
    pub secrets: Option<Secrets>,
}

/// A saved parser position for backtracking. Rules backtrack over a flat sequence of tokens only: parsing a
/// nested rule twice would take exponential time.
#[derive(Clone, Copy)]
pub(crate) struct Mark<'a> {
    lexer: Lexer<'a>,
    tok: Token,
    prev_end: usize,
    params: usize,
    selects: usize,
    warnings: usize,
    call_warnings: usize,
    set_vars: usize,
}

impl<'a> Parser<'a> {
    pub fn new(src: &'a [u8], options: ParseOptions) -> Self {
        let mut lexer = Lexer::new(src, options);
        let mut markup = Vec::new();
        let tok = lexer.next_token_with(|found| markup.push(found));
        Self {
            src,
            options,
            lexer,
            tok,
            prev_end: 0,
            params: 0,
            depth: 0,
            height: 0,
            selects: 0,
            warnings: Vec::new(),
            call_warnings: Vec::new(),
            set_vars: Vec::new(),
            on_duplicate: false,
            positions: None,
            titles: Vec::new(),
            program: None,
            database_ends: None,
            extensions: ExtensionSpans::default(),
            markup,
            secrets: None,
        }
    }

    /// Saves the current position.
    pub fn mark(&self) -> Mark<'a> {
        Mark {
            lexer: self.lexer,
            tok: self.tok,
            prev_end: self.prev_end,
            params: self.params,
            selects: self.selects,
            warnings: self.warnings.len(),
            call_warnings: self.call_warnings.len(),
            set_vars: self.set_vars.len(),
        }
    }

    /// Backtracks to a saved position.
    pub fn reset(&mut self, mark: Mark<'a>) {
        self.lexer = mark.lexer;
        self.tok = mark.tok;
        self.prev_end = mark.prev_end;
        self.params = mark.params;
        self.selects = mark.selects;
        self.warnings.truncate(mark.warnings);
        self.call_warnings.truncate(mark.call_warnings);
        self.set_vars.truncate(mark.set_vars);
        while self.markup.pop_if(|markup| markup.span.start >= mark.tok.end).is_some() {}
    }

    /// Consumes the current token.
    pub fn bump(&mut self) -> Token {
        // A redaction is short, and may run under a lock, where it must neither wait nor unwind.
        if self.secrets.is_none() {
            checkpoint(1);
        }
        let token = self.tok;
        self.prev_end = token.end;
        self.tok = self.lexer.next_token_with(|found| self.markup.push(found));
        token
    }

    /// Returns the token after the current one.
    pub fn peek(&self) -> Token {
        let mut lexer = self.lexer;
        lexer.next_token()
    }

    /// Returns the second token after the current one.
    pub fn peek2(&self) -> Token {
        let mut lexer = self.lexer;
        lexer.next_token();
        lexer.next_token()
    }

    /// Returns the source bytes of a token.
    pub fn bytes(&self, token: Token) -> &'a [u8] {
        &self.src[token.start..token.end]
    }

    /// Returns the [consumed text](crate::consumed) from `start` to the end of the last consumed token.
    pub fn text_from(&self, start: usize) -> String {
        self.text(start.min(self.prev_end)..self.prev_end)
    }

    /// Returns the [consumed text](crate::consumed) between two token boundaries. The span must not extend
    /// past the current token.
    pub fn text(&self, span: Range<usize>) -> String {
        String::from_utf8_lossy(&without_markup(self.src, span, &self.markup)).into_owned()
    }

    /// Gives `expr`, which was just parsed from offset `start`, its position if it is a literal.
    pub fn with_position(&self, mut expr: Expr, start: usize) -> Expr {
        if let (Some(position_of), Expr::Literal(_, position @ None)) = (self.positions, &mut expr) {
            *position = position_of(start..self.prev_end);
        }
        expr
    }

    /// Returns a syntax error at the current token.
    pub fn error(&self) -> Error {
        self.error_at(self.tok.start)
    }

    /// Returns a syntax error at the given offset.
    pub fn error_at(&self, offset: usize) -> Error {
        let near: String =
            String::from_utf8_lossy(&self.src[offset..]).chars().take(NEAR_LENGTH_MAX).collect();
        let line = 1 + memchr::memchr_iter(b'\n', &self.src[..offset]).count();
        Error::Parse { near, line }
    }

    /// Rejects a feature that is recognized but not implemented.
    ///
    /// # Errors
    ///
    /// Always returns a not-supported error that names `feature`.
    pub fn unsupported<T>(&self, feature: &str) -> Result<T> {
        Err(Error::not_supported(feature))
    }

    /// Runs a rule one nesting level deeper, growing the stack if necessary.
    ///
    /// # Errors
    ///
    /// Returns `TooDeep` if the depth limit is exceeded, or the error of `rule`.
    pub fn nested<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        let sibling_height = std::mem::take(&mut self.height);
        let result = stacker::maybe_grow(RED_ZONE_BYTES, THREAD_STACK_BYTES, || rule(self));
        self.depth -= 1;
        self.increase_height()?;
        self.height = self.height.max(sibling_height);
        result
    }

    /// Records that the parsed subtree has gained a parent node.
    ///
    /// # Errors
    ///
    /// Returns `TooDeep` if the tree exceeds the depth limit.
    pub fn increase_height(&mut self) -> Result<()> {
        self.height += 1;
        if self.height > DEPTH_MAX { Err(Error::TooDeep) } else { Ok(()) }
    }

    /// Returns true if the current token is of this kind.
    pub fn is(&self, kind: Tok) -> bool {
        self.tok.kind == kind
    }

    /// Consumes the current token if it is of this kind.
    pub fn eat(&mut self, kind: Tok) -> bool {
        let is_match = self.tok.kind == kind;
        if is_match {
            self.bump();
        }
        is_match
    }

    /// Consumes and returns the current token, which must be of this kind.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is of another kind.
    pub fn expect(&mut self, kind: Tok) -> Result<Token> {
        if self.tok.kind == kind { Ok(self.bump()) } else { Err(self.error()) }
    }

    /// Returns true if `token` is this keyword.
    pub fn token_is(&self, token: Token, keyword: &str) -> bool {
        token.kind == Tok::Word && self.bytes(token).eq_ignore_ascii_case(keyword.as_bytes())
    }

    /// Returns true if the current token is this keyword.
    pub fn is_kw(&self, keyword: &str) -> bool {
        self.token_is(self.tok, keyword)
    }

    /// Returns true if the current token is one of these keywords.
    pub fn is_any(&self, keywords: &[&str]) -> bool {
        self.tok.kind == Tok::Word && keywords.iter().any(|keyword| self.is_kw(keyword))
    }

    /// Returns true if the token after the current one is this keyword.
    pub fn next_is(&self, keyword: &str) -> bool {
        self.token_is(self.peek(), keyword)
    }

    /// Consumes the current token if it is this keyword.
    pub fn eat_kw(&mut self, keyword: &str) -> bool {
        let is_match = self.is_kw(keyword);
        if is_match {
            self.bump();
        }
        is_match
    }

    /// Consumes the current token if it is one of these keywords, and returns that keyword.
    pub fn eat_any(&mut self, keywords: &[&'static str]) -> Option<&'static str> {
        let matched = keywords.iter().copied().find(|keyword| self.is_kw(keyword))?;
        self.bump();
        Some(matched)
    }

    /// Consumes a sequence of keywords, or nothing unless all of them match.
    pub fn eat_kws(&mut self, keywords: &[&str]) -> bool {
        let mark = self.mark();
        for keyword in keywords {
            if !self.eat_kw(keyword) {
                self.reset(mark);
                return false;
            }
        }
        true
    }

    /// Consumes the current token, which must be this keyword.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not this keyword.
    pub fn expect_kw(&mut self, keyword: &str) -> Result<()> {
        if self.eat_kw(keyword) { Ok(()) } else { Err(self.error()) }
    }

    /// Consumes a sequence of required keywords.
    ///
    /// # Errors
    ///
    /// Returns a syntax error at the first keyword that does not match.
    pub fn expect_kws(&mut self, keywords: &[&str]) -> Result<()> {
        keywords.iter().try_for_each(|keyword| self.expect_kw(keyword))
    }

    /// Consumes the current word and returns it in upper case.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not a word.
    pub fn upper_word(&mut self) -> Result<String> {
        let token = self.expect(Tok::Word)?;
        Ok(String::from_utf8_lossy(self.bytes(token)).to_ascii_uppercase())
    }

    /// Returns true if the current token is a quoted identifier or a nonreserved word.
    pub fn is_ident(&self) -> bool {
        self.token_is_ident(self.tok)
    }

    pub fn token_is_ident(&self, token: Token) -> bool {
        match token.kind {
            Tok::QuotedIdent => true,
            Tok::Word => !is_reserved(self.bytes(token)),
            _ => false,
        }
    }

    /// Parses an identifier that is quoted or not reserved.
    ///
    /// # Errors
    ///
    /// Fails if the token is not an identifier, is too long or is not valid UTF-8.
    pub fn ident(&mut self) -> Result<Ident> {
        if self.is_ident() { self.ident_any() } else { Err(self.error()) }
    }

    /// Parses an identifier in a position where reserved words are allowed, such as after a dot.
    ///
    /// # Errors
    ///
    /// Fails if the token is not a word or quoted identifier, is too long or is not valid UTF-8.
    pub fn ident_any(&mut self) -> Result<Ident> {
        self.alias_any().and_then(check_ident_length)
    }

    /// Parses an alias, or a name that may refer to one. Unlike an object name, it may exceed
    /// [`IDENT_LENGTH_MAX`].
    ///
    /// # Errors
    ///
    /// Fails if the token is not an identifier or is not valid UTF-8.
    pub fn alias(&mut self) -> Result<Ident> {
        if self.is_ident() { self.alias_any() } else { Err(self.error()) }
    }

    /// Like [`Self::alias`], in a position where reserved words are allowed.
    ///
    /// # Errors
    ///
    /// Fails if the token is not a word or quoted identifier, or is not valid UTF-8.
    pub fn alias_any(&mut self) -> Result<Ident> {
        match self.tok.kind {
            Tok::Word | Tok::QuotedIdent => {
                let token = self.bump();
                if self.bytes(token).first() == Some(&b'$') {
                    self.deprecated_without_replacement("$ as the first character of an unquoted identifier");
                }
                self.decode_alias(token)
            }
            _ => Err(self.error()),
        }
    }

    /// Returns the name denoted by a word or quoted identifier.
    ///
    /// # Errors
    ///
    /// Returns `InvalidCharacterString` or `TooLongIdent`.
    pub fn decode_ident(&self, token: Token) -> Result<Ident> {
        self.decode_alias(token).and_then(check_ident_length)
    }

    fn decode_alias(&self, token: Token) -> Result<Ident> {
        let bytes = self.bytes(token);
        let name = match token.kind {
            Tok::QuotedIdent => unescape(&bytes[1..bytes.len() - 1], bytes[0], false),
            _ => bytes.to_vec(),
        };
        String::from_utf8(name).map_err(|error| Error::InvalidCharacterString {
            charset: "utf8mb4".into(),
            text: String::from_utf8_lossy(error.as_bytes()).into_owned(),
        })
    }

    /// Records that the token which ends at offset `end` names a database.
    pub fn record_database(&mut self, end: usize) {
        if let Some(ends) = &mut self.database_ends {
            ends.push(end);
        }
    }

    /// Parses the name of a database, as it is stored.
    pub fn stored_name(&mut self) -> Result<String> {
        let name = self.written_database()?;
        Ok(self.options.name_case.stored(name))
    }

    /// Parses the name of a database, as written.
    pub fn written_database(&mut self) -> Result<Ident> {
        let name = self.ident()?;
        self.record_database(self.prev_end);
        Ok(name)
    }

    /// `[schema.]name` of a table or view, as it is stored.
    pub fn object_name(&mut self) -> Result<ObjectName> {
        let ObjectName { schema, name } = self.program_name()?;
        Ok(ObjectName { schema, name: self.options.name_case.stored(name) })
    }

    /// `[schema.]name` of a routine, trigger or event, as it is stored.
    pub fn program_name(&mut self) -> Result<ObjectName> {
        let ObjectName { schema, name } = self.written_name()?;
        let case = self.options.name_case;
        Ok(ObjectName { schema: schema.map(|schema| case.stored(schema)), name })
    }

    /// `[schema.]name` as written.
    pub fn written_name(&mut self) -> Result<ObjectName> {
        if self.is(Tok::Dot) {
            self.bump();
            return Ok(ObjectName { schema: None, name: self.ident_any()? });
        }
        let first = self.ident()?;
        let first_end = self.prev_end;
        if self.eat(Tok::Dot) {
            self.record_database(first_end);
            return Ok(ObjectName { schema: Some(first), name: self.ident_any()? });
        }
        Ok(ObjectName { schema: None, name: first })
    }

    /// Parses one or more comma-separated occurrences of a rule.
    ///
    /// # Errors
    ///
    /// Propagates the error of `rule`.
    pub fn comma_list<T>(&mut self, mut rule: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut list = vec![rule(self)?];
        while self.eat(Tok::Comma) {
            list.push(rule(self)?);
        }
        Ok(list)
    }

    /// `( rule, … )`
    ///
    /// # Errors
    ///
    /// Returns a syntax error if a parenthesis is missing, or the error of `rule`.
    pub fn paren_list<T>(&mut self, rule: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        self.expect(Tok::LParen)?;
        let list = self.comma_list(rule)?;
        self.expect(Tok::RParen)?;
        Ok(list)
    }

    /// Parses a comma-separated list of object names.
    pub fn object_names(&mut self) -> Result<Vec<ObjectName>> {
        self.comma_list(Self::object_name)
    }

    /// Consumes an optional `IF EXISTS` and returns true if it was present.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if IF is not followed by EXISTS.
    pub fn eat_if_exists(&mut self) -> Result<bool> {
        if !self.is_kw("IF") {
            return Ok(false);
        }
        self.bump();
        self.expect_kw("EXISTS")?;
        Ok(true)
    }

    /// Consumes an optional `IF NOT EXISTS` and returns true if it was present.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if IF is not followed by NOT EXISTS.
    pub fn eat_if_not_exists(&mut self) -> Result<bool> {
        if !self.is_kw("IF") {
            return Ok(false);
        }
        self.bump();
        self.expect_kws(&["NOT", "EXISTS"])?;
        Ok(true)
    }

    /// Returns the unescaped bytes of a string token.
    pub fn decode_string(&self, token: Token) -> Vec<u8> {
        let mut bytes = self.bytes(token);
        if token.kind == Tok::NationalStr {
            bytes = &bytes[1..];
        }
        unescape(&bytes[1..bytes.len() - 1], bytes[0], !self.options.no_backslash_escapes)
    }

    /// Parses a string or hexadecimal literal as bytes.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is neither.
    pub fn string_bytes(&mut self) -> Result<Vec<u8>> {
        match self.tok.kind {
            Tok::Str => {
                let token = self.bump();
                Ok(self.decode_string(token))
            }
            Tok::HexStr | Tok::HexNum => {
                let token = self.bump();
                Ok(self.decode_hex(token))
            }
            _ => Err(self.error()),
        }
    }

    /// Parses a string literal as text.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not a string.
    pub fn string(&mut self) -> Result<String> {
        if !self.is(Tok::Str) {
            return Err(self.error());
        }
        Ok(String::from_utf8_lossy(&self.string_bytes()?).into_owned())
    }

    /// Records that the current token is a literal that can be secret.
    pub fn record_secret(&mut self, secret: Secret) {
        if let Some(secrets) = &mut self.secrets {
            secrets.insert(self.tok.start, secret);
        }
    }

    /// Parses a string literal that is a password.
    pub fn password(&mut self) -> Result<String> {
        self.record_secret(Secret::Password);
        self.string()
    }

    /// Parses a string literal that is a URL, which may have credentials.
    pub fn url(&mut self) -> Result<String> {
        self.record_secret(Secret::Url);
        self.string()
    }

    /// Parses a string literal that will be stored in the catalog. Characters outside utf8mb3 become `?`,
    /// with a warning.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not a string.
    pub fn catalog_string(&mut self) -> Result<String> {
        let text = self.string()?;
        let is_encodable = |c: char| Charset::Utf8mb3.can_encode(c);
        if text.chars().all(is_encodable) {
            return Ok(text);
        }
        let escaped = printable(text.as_bytes());
        self.warn(&Error::CannotConvertToUtf8mb3 { text: escaped.to_string() });
        Ok(text.chars().map(|c| if is_encodable(c) { c } else { '?' }).collect())
    }

    /// Parses an identifier or a string, as used for character set, engine and host names.
    pub fn ident_or_string(&mut self) -> Result<String> {
        match self.tok.kind {
            Tok::Str => self.string(),
            _ => self.ident(),
        }
    }

    /// Parses a character set or collation name in lower case. The keyword `BINARY` is accepted as a name.
    pub fn charset_word(&mut self) -> Result<String> {
        if self.eat_kw("BINARY") {
            return Ok("binary".into());
        }
        Ok(self.ident_or_string()?.to_lowercase())
    }

    /// Parses a character set name and warns if it is deprecated.
    pub fn charset_name(&mut self) -> Result<String> {
        let name = self.charset_word()?;
        self.warn_deprecated_charset(&name);
        Ok(name)
    }

    /// Parses a collation name and warns if it is deprecated.
    pub fn collation_name(&mut self) -> Result<String> {
        let name = self.charset_word()?;
        self.warn_deprecated_collation(&name);
        Ok(name)
    }

    /// Returns the bytes of a hexadecimal literal.
    pub fn decode_hex(&self, token: Token) -> Vec<u8> {
        let bytes = self.bytes(token);
        let digits = if token.kind == Tok::HexStr { &bytes[2..bytes.len() - 1] } else { &bytes[2..] };
        let value = |digit: u8| (digit as char).to_digit(16).unwrap_or(0) as u8;
        let (odd, even) = digits.split_at(digits.len() % 2);
        let pairs = even.as_chunks::<2>().0.iter().map(|pair| value(pair[0]) << 4 | value(pair[1]));
        odd.iter().map(|&digit| value(digit)).chain(pairs).collect()
    }

    /// Returns the bytes of a bit literal, most significant first.
    pub fn decode_bits(&self, token: Token) -> Vec<u8> {
        let bytes = self.bytes(token);
        let digits = if token.kind == Tok::BitStr { &bytes[2..bytes.len() - 1] } else { &bytes[2..] };
        let mut out: Vec<u8> = digits
            .rchunks(8)
            .map(|chunk| chunk.iter().fold(0, |byte, digit| byte << 1 | (digit - b'0')))
            .collect();
        out.reverse();
        out
    }

    /// Parses the length of a type. A value that overflows becomes `u64::MAX`, so that it is later rejected
    /// as too large rather than as a syntax error. As in MySQL, a fraction is ignored.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not a number.
    pub fn length(&mut self) -> Result<u64> {
        let digits = self.bytes(self.tok);
        if self.eat(Tok::Decimal) {
            let whole = digits.iter().take_while(|digit| digit.is_ascii_digit());
            return Ok(
                whole.fold(0u64, |sum, digit| sum.saturating_mul(10).saturating_add(u64::from(digit - b'0')))
            );
        }
        if self.tok.kind == Tok::Int && digits.len() > 19 && digits.iter().all(u8::is_ascii_digit) {
            self.bump();
            return Ok(u64::MAX);
        }
        self.unsigned()
    }

    /// Parses an unsigned 64-bit integer.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not such an integer.
    pub fn unsigned(&mut self) -> Result<u64> {
        let start = self.tok.start;
        let value = match self.tok.kind {
            Tok::Int => std::str::from_utf8(self.bytes(self.tok)).ok().and_then(|text| text.parse().ok()),
            Tok::HexNum | Tok::HexStr => {
                let bytes = self.decode_hex(self.tok);
                (bytes.len() <= 8)
                    .then(|| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
            }
            _ => None,
        };
        match value {
            Some(value) => {
                self.bump();
                Ok(value)
            }
            None => Err(self.error_at(start)),
        }
    }

    /// Skips to the end of the statement and returns the skipped text.
    ///
    /// # Errors
    ///
    /// Returns a syntax error at an invalid token.
    pub fn rest(&mut self) -> Result<String> {
        let start = self.tok.start;
        while !matches!(self.tok.kind, Tok::Eof | Tok::Semicolon) {
            if self.is(Tok::Error) {
                return Err(self.error());
            }
            self.bump();
        }
        Ok(if start < self.prev_end { self.text_from(start) } else { String::new() })
    }
}
