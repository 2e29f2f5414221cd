//! Statement digests: the normalized form shared by statements that differ only in their literals. Tokens get
//! a canonical spelling, values become `?` and value lists become `...`.
//!
//! Both the text and the hash match MySQL's. The hash covers MySQL's token numbers, which
//! `codegen/digest_tokens.py` extracts from a server into `digest_tokens.txt`. Reductions are applied as
//! tokens are added, based on the last one or two tokens.
//!
//! Source: the MySQL manual, "Performance Schema Statement Digests and Sampling".

use std::borrow::Cow;
use std::sync::LazyLock;

use ahash::AHashMap;
use sha2::{Digest as _, Sha256};

use crate::grammar::{parse_one, types};
use crate::keywords;
use crate::lexer::{Lexer, Tok, Token, hint_after, unescape};
use crate::options::ParseOptions;
use rutile_error::{Error, Result};

/// Maximum size of the token stream (`max_digest_length`).
const BYTES_MAX: usize = 1024;
/// Maximum length of a keyword. Longer words are identifiers.
const KEYWORD_BYTES_MAX: usize = 40;

/// Keyword synonyms, as (keyword, canonical spelling).
const SYNONYMS: &[(&str, &str)] = &[
    ("ANY", "SOME"),
    ("BIGINT", "INT8"),
    ("CHAR", "CHARACTER"),
    ("COLUMNS", "FIELDS"),
    ("CURRENT_DATE", "CURDATE"),
    ("CURRENT_TIME", "CURTIME"),
    ("CURRENT_TIMESTAMP", "NOW"),
    ("DATABASE", "SCHEMA"),
    ("DATABASES", "SCHEMAS"),
    ("DAY", "SQL_TSI_DAY"),
    ("DEC", "DECIMAL"),
    ("DESCRIBE", "EXPLAIN"),
    ("DISTINCT", "DISTINCTROW"),
    ("DOUBLE", "FLOAT8"),
    ("FLOAT", "FLOAT4"),
    ("GEOMCOLLECTION", "GEOMETRYCOLLECTION"),
    ("HOUR", "SQL_TSI_HOUR"),
    ("INT", "INTEGER"),
    ("INT1", "TINYINT"),
    ("INT2", "SMALLINT"),
    ("INT3", "MIDDLEINT"),
    ("INT4", "INTEGER"),
    ("LOCALTIME", "NOW"),
    ("LOCALTIMESTAMP", "NOW"),
    ("MEDIUMINT", "MIDDLEINT"),
    ("MID", "SUBSTRING"),
    ("MINUTE", "SQL_TSI_MINUTE"),
    ("MONTH", "SQL_TSI_MONTH"),
    ("NDB", "NDBCLUSTER"),
    ("QUARTER", "SQL_TSI_QUARTER"),
    ("REGEXP", "RLIKE"),
    ("SECOND", "SQL_TSI_SECOND"),
    ("SESSION_USER", "SYSTEM_USER"),
    ("SQL_TSI_WEEK", "WEEK"),
    ("SQL_TSI_YEAR", "YEAR"),
    ("STD", "STDDEV_POP"),
    ("STDDEV", "STDDEV_POP"),
    ("SUBSTR", "SUBSTRING"),
    ("USER", "SYSTEM_USER"),
    ("VARCHAR", "VARCHARACTER"),
    ("VARIANCE", "VAR_POP"),
];

/// Function names that are keywords only when directly followed by a parenthesis.
const FUNCTIONS: &[&str] = &[
    "ADDDATE",
    "BIT_AND",
    "BIT_OR",
    "BIT_XOR",
    "CAST",
    "COUNT",
    "CURDATE",
    "CURTIME",
    "DATE_ADD",
    "DATE_SUB",
    "EXTRACT",
    "GROUP_CONCAT",
    "JSON_ARRAYAGG",
    "JSON_OBJECTAGG",
    "MAX",
    "MID",
    "MIN",
    "NOW",
    "POSITION",
    "SESSION_USER",
    "STD",
    "STDDEV",
    "STDDEV_POP",
    "STDDEV_SAMP",
    "SUBDATE",
    "SUBSTR",
    "SUBSTRING",
    "SUM",
    "SYSDATE",
    "SYSTEM_USER",
    "TRIM",
    "VARIANCE",
    "VAR_POP",
    "VAR_SAMP",
];

/// Tokens after which `+` and `-` are kept as operators rather than merged into a number. MySQL treats BY
/// this way too.
const VALUE_END_TOKENS: &[&str] = &[")", "TRUE", "FALSE", "BY", "END", "NULL", "}"];

/// Tokens that can precede a value. After them NULL is a literal; elsewhere it is part of a type or a
/// predicate.
const VALUE_START_TOKENS: &[&str] = &[
    "(",
    ",",
    "=",
    ":=",
    "!=",
    "<=>",
    "<",
    "<=",
    ">",
    ">=",
    "+",
    "-",
    "*",
    "/",
    "%",
    "|",
    "&",
    "^",
    "~",
    "<<",
    ">>",
    "!",
    "||",
    "&&",
    "ALL",
    "AND",
    "BETWEEN",
    "BINARY",
    "BY",
    "CASE",
    "DEFAULT",
    "DISTINCTROW",
    "DIV",
    "DO",
    "ELSE",
    "HAVING",
    "INTERVAL",
    "LIKE",
    "MOD",
    "NOT",
    "ON",
    "OR",
    "RETURN",
    "RLIKE",
    "SELECT",
    "THEN",
    "WHEN",
    "WHERE",
    "XOR",
];

/// A token, as an index into [`TOKENS`].
type TokenId = u16;

struct TokenTable {
    /// MySQL token number and text.
    list: Vec<(u16, &'static str)>,
    /// Tokens by text. Hint tokens have a `+` prefix.
    by_text: AHashMap<&'static str, TokenId>,
    /// Tokens by source keyword, with a flag that is true if it is a keyword only before a parenthesis.
    keywords: AHashMap<&'static str, (TokenId, bool)>,
    ends_value: Vec<bool>,
}

static TOKENS: LazyLock<TokenTable> = LazyLock::new(|| {
    let number = |line: &'static str| {
        let (number, text) = line.split_once(' ').expect("line has a number and a text");
        (number.parse().expect("token number is valid"), text)
    };
    let mut list: Vec<(u16, &str)> = include_str!("digest_tokens.txt").lines().map(number).collect();
    let signs = ["(", ")", ",", ".", "+", "-", "*", "/", "%", "^", "&", "~", ":", "@", "{", "}", ";"];
    list.extend(signs.iter().map(|sign| (u16::from(sign.as_bytes()[0]), *sign)));
    list.push((u16::from(b'='), "+="));
    let canonical = |word: &'static str| {
        SYNONYMS.iter().find(|(name, _)| *name == word).map_or(word, |(_, spelling)| spelling)
    };
    let functions = FUNCTIONS.iter().copied();
    let numbered = list.iter().map(|(_, text)| *text).collect::<std::collections::HashSet<_>>();
    // Keywords without a token number do not occur in supported statements, but still need a text.
    let unnumbered: Vec<&str> = keywords::all()
        .iter()
        .map(|(word, _)| canonical(word))
        .chain(functions.clone().map(canonical))
        .filter(|word| !numbered.contains(word))
        .collect();
    list.extend(unnumbered.into_iter().map(|word| (0, word)));
    let by_text: AHashMap<&str, TokenId> =
        list.iter().enumerate().map(|(index, (_, text))| (*text, index as TokenId)).collect();
    let mut keywords: AHashMap<&str, (TokenId, bool)> =
        functions.map(|word| (word, (by_text[canonical(word)], true))).collect();
    keywords.extend(keywords::all().iter().map(|(word, _)| (*word, (by_text[canonical(word)], false))));
    let ends_value = list.iter().map(|(_, text)| VALUE_END_TOKENS.contains(text)).collect();
    for (_, text) in &mut list {
        *text = text.strip_prefix('+').filter(|word| !word.is_empty()).unwrap_or(text);
    }
    TokenTable { list, by_text, keywords, ends_value }
});

/// The tokens that the reduction rules refer to.
struct SpecialTokens {
    value: TokenId,
    values: TokenId,
    row: TokenId,
    rows: TokenId,
    wide_row: TokenId,
    wide_rows: TokenId,
    in_list: TokenId,
    name: TokenId,
    name_at: TokenId,
    column: TokenId,
    open: TokenId,
    close: TokenId,
    comma: TokenId,
    dot: TokenId,
    minus: TokenId,
    plus: TokenId,
    at: TokenId,
    in_keyword: TokenId,
    by: TokenId,
    null: TokenId,
}

static SPECIAL: LazyLock<SpecialTokens> = LazyLock::new(|| {
    let word = |text: &str| TOKENS.by_text[text];
    SpecialTokens {
        value: word("?"),
        values: word("?, ..."),
        row: word("(?)"),
        rows: word("(?) /* , ... */"),
        wide_row: word("(...)"),
        wide_rows: word("(...) /* , ... */"),
        in_list: word("IN (...)"),
        name: word("name"),
        name_at: word("name@"),
        column: word("column"),
        open: word("("),
        close: word(")"),
        comma: word(","),
        dot: word("."),
        minus: word("-"),
        plus: word("+"),
        at: word("@"),
        in_keyword: word("IN"),
        by: word("BY"),
        null: word("NULL"),
    }
});

enum DigestToken<'a> {
    Word(TokenId),
    Name(Cow<'a, str>),
    /// An identifier followed by `@` in a hint.
    NameAt(Cow<'a, str>),
    /// A positional column reference, as in `ORDER BY 1`.
    Column(u32),
}

/// The normalized token stream of a statement.
pub struct Digest<'a> {
    tokens: Vec<DigestToken<'a>>,
    bytes: usize,
    /// The token stream reached its size limit and was truncated.
    full: bool,
    /// For the statement and each open parenthesis, whether an ORDER BY, GROUP BY or PARTITION BY list is in
    /// progress.
    lists: Vec<bool>,
}

impl<'a> Digest<'a> {
    /// Computes the digest of the first statement in `sql`.
    pub fn new(sql: &'a [u8], options: ParseOptions) -> Digest<'a> {
        let mut digest = Digest { tokens: Vec::with_capacity(32), bytes: 0, full: false, lists: vec![false] };
        let mut lexer = Lexer::new(sql, options);
        let mut token = lexer.next_token();
        while token.kind == Tok::Semicolon {
            token = lexer.next_token();
        }
        while !digest.full && !matches!(token.kind, Tok::Eof | Tok::Semicolon | Tok::Error) {
            let next = lexer.next_token();
            digest.add(sql, token, next, options);
            token = next;
        }
        digest
    }

    /// Returns `DIGEST`: the SHA-256 hash of the token numbers and identifiers.
    pub fn hash(&self) -> [u8; 32] {
        let mut bytes = Vec::with_capacity(self.bytes);
        let name = |bytes: &mut Vec<u8>, word: TokenId, name: &str| {
            bytes.extend_from_slice(&TOKENS.list[usize::from(word)].0.to_le_bytes());
            bytes.extend_from_slice(&(name.len() as u16).to_le_bytes());
            bytes.extend_from_slice(name.as_bytes());
        };
        for token in &self.tokens {
            match token {
                DigestToken::Word(word) => {
                    bytes.extend_from_slice(&TOKENS.list[usize::from(*word)].0.to_le_bytes());
                }
                DigestToken::Name(text) => name(&mut bytes, SPECIAL.name, text),
                DigestToken::NameAt(text) => name(&mut bytes, SPECIAL.name_at, text),
                DigestToken::Column(number) => {
                    bytes.extend_from_slice(&TOKENS.list[usize::from(SPECIAL.column)].0.to_le_bytes());
                    bytes.extend_from_slice(&number.to_le_bytes());
                }
            }
        }
        Sha256::digest(&bytes).into()
    }

    /// Returns `DIGEST_TEXT`.
    pub fn text(&self) -> String {
        let mut out = String::with_capacity(2 * self.bytes);
        for token in &self.tokens {
            match token {
                DigestToken::Word(word) => {
                    out.push_str(TOKENS.list[usize::from(*word)].1);
                    if *word != SPECIAL.at {
                        out.push(' ');
                    }
                }
                DigestToken::Name(name) => out.extend(["`", name, "` "]),
                DigestToken::NameAt(name) => out.extend(["`", name, "`@"]),
                DigestToken::Column(number) => out.extend([&number.to_string(), " "]),
            }
        }
        out.truncate(out.trim_end().len());
        out
    }

    /// Returns the token `back` positions before the last one, or `None` if an identifier is in between.
    fn last(&self, back: usize) -> Option<TokenId> {
        let word = |token: &DigestToken<'_>| match token {
            DigestToken::Word(word) => Some(*word),
            DigestToken::Column(_) => Some(SPECIAL.column),
            DigestToken::Name(_) | DigestToken::NameAt(_) => None,
        };
        self.tokens.iter().rev().map_while(word).nth(back)
    }

    fn pop(&mut self, count: usize) {
        self.tokens.truncate(self.tokens.len() - count);
        self.bytes -= 2 * count;
    }

    fn push(&mut self, token: DigestToken<'a>) {
        let bytes = match &token {
            DigestToken::Word(_) => 2,
            DigestToken::Name(name) | DigestToken::NameAt(name) => 4 + name.len(),
            DigestToken::Column(_) => 6,
        };
        if self.bytes + bytes > BYTES_MAX {
            self.full = true;
            return;
        }
        self.bytes += bytes;
        self.tokens.push(token);
    }

    fn push_text(&mut self, text: &str) {
        if let Some(word) = TOKENS.by_text.get(text) {
            self.push(DigestToken::Word(*word));
        }
    }

    fn add(&mut self, sql: &'a [u8], token: Token, next: Token, options: ParseOptions) {
        let text = &sql[token.start..token.end];
        match token.kind {
            Tok::Int | Tok::Decimal | Tok::Float | Tok::HexNum | Tok::BitNum | Tok::HexStr | Tok::BitStr => {
                if let Some(column) = self.column(token, next, sql) {
                    return self.push(DigestToken::Column(column));
                }
                self.drop_signs();
                self.push_value();
            }
            Tok::Str | Tok::NationalStr | Tok::Param => self.push_value(),
            Tok::UserVar => self.user_variable(text),
            Tok::AtAt => {
                self.push(DigestToken::Word(SPECIAL.at));
                self.push(DigestToken::Word(SPECIAL.at));
            }
            Tok::LParen => {
                self.lists.push(false);
                self.push(DigestToken::Word(SPECIAL.open));
            }
            Tok::RParen => {
                if self.lists.len() > 1 {
                    self.lists.pop();
                }
                self.close();
            }
            Tok::QuotedIdent => self.push(DigestToken::Name(unquote(text))),
            Tok::Word => {
                self.word(text, sql.get(token.end..).unwrap_or_default(), options);
                self.hint(&sql[token.end..next.start], options);
            }
            Tok::Ne => self.push_text("!="),
            _ => self.push_text(&String::from_utf8_lossy(text)),
        }
    }

    /// Returns the number if the token is a positional column reference, as in `ORDER BY 1, 2`. Such numbers
    /// are not normalized.
    fn column(&self, token: Token, next: Token, sql: &[u8]) -> Option<u32> {
        let starts_item = self.last(0) == Some(SPECIAL.by) || self.last(0) == Some(SPECIAL.comma);
        let follows_value = self.last(0) == Some(SPECIAL.comma)
            && self.last(1).is_some_and(|word| word == SPECIAL.value || word == SPECIAL.values);
        if token.kind != Tok::Int || !starts_item || follows_value || self.lists.last() != Some(&true) {
            return None;
        }
        let infix_keywords: &[&[u8]] = &[
            b"COLLATE", b"IS", b"AND", b"OR", b"XOR", b"BETWEEN", b"LIKE", b"DIV", b"MOD", b"REGEXP",
            b"RLIKE", b"NOT", b"IN", b"MEMBER", b"SOUNDS",
        ];
        let word = &sql[next.start..next.end];
        let ends_item = match next.kind {
            Tok::Eof | Tok::Semicolon | Tok::Comma | Tok::RParen => true,
            Tok::Word => !infix_keywords.iter().any(|other| other.eq_ignore_ascii_case(word)),
            _ => false,
        };
        ends_item.then(|| std::str::from_utf8(&sql[token.start..token.end]).ok()?.parse().ok()).flatten()
    }

    /// Removes the unary signs that precede a numeric literal.
    fn drop_signs(&mut self) {
        while let (Some(sign), Some(before)) = (self.last(0), self.last(1)) {
            let is_sign = sign == SPECIAL.minus || sign == SPECIAL.plus;
            let is_value = before == SPECIAL.value || before == SPECIAL.values || before == SPECIAL.column;
            if !is_sign || is_value || self.ends_value(before) {
                return;
            }
            self.pop(1);
        }
    }

    fn ends_value(&self, word: TokenId) -> bool {
        let rows = [SPECIAL.row, SPECIAL.rows, SPECIAL.wide_row, SPECIAL.wide_rows, SPECIAL.in_list];
        rows.contains(&word) || TOKENS.ends_value[usize::from(word)]
    }

    fn push_value(&mut self) {
        let before = self.last(1).filter(|_| self.last(0) == Some(SPECIAL.comma));
        if before.is_some_and(|word| word == SPECIAL.value || word == SPECIAL.values) {
            self.pop(2);
            return self.push(DigestToken::Word(SPECIAL.values));
        }
        self.push(DigestToken::Word(SPECIAL.value));
    }

    fn close(&mut self) {
        let inner = self.last(0).filter(|_| self.last(1) == Some(SPECIAL.open));
        let (single_row, multiple_rows) = match inner {
            Some(word) if word == SPECIAL.value => (SPECIAL.row, SPECIAL.rows),
            Some(word) if word == SPECIAL.values => (SPECIAL.wide_row, SPECIAL.wide_rows),
            _ => return self.push(DigestToken::Word(SPECIAL.close)),
        };
        self.pop(2);
        if self.last(0) == Some(SPECIAL.comma)
            && self.last(1).is_some_and(|word| word == single_row || word == multiple_rows)
        {
            self.pop(2);
            return self.push(DigestToken::Word(multiple_rows));
        }
        if self.last(0) == Some(SPECIAL.in_keyword) {
            self.pop(1);
            return self.push(DigestToken::Word(SPECIAL.in_list));
        }
        self.push(DigestToken::Word(single_row));
    }

    /// Adds a user variable. Only a backquoted name is preserved.
    fn user_variable(&mut self, text: &'a [u8]) {
        self.push(DigestToken::Word(SPECIAL.at));
        match text.get(1) {
            None => {}
            Some(b'`') => self.push(DigestToken::Name(unquote(&text[1..]))),
            Some(_) => self.push_value(),
        }
    }

    fn word(&mut self, text: &'a [u8], following: &[u8], options: ParseOptions) {
        let mut upper = [0u8; KEYWORD_BYTES_MAX];
        let keyword = upper.get_mut(..text.len()).and_then(|upper| {
            upper.copy_from_slice(text);
            upper.make_ascii_uppercase();
            TOKENS.keywords.get(std::str::from_utf8(upper).ok()?).copied()
        });
        let before_paren = if options.ignore_space {
            following.trim_ascii_start().first() == Some(&b'(')
        } else {
            following.first() == Some(&b'(')
        };
        let keyword = keyword.filter(|(_, is_function)| before_paren || !is_function);
        let name = String::from_utf8_lossy(text);
        // A word next to a dot is always an identifier, except in `@@global.x`.
        let has_dot = following.first() == Some(&b'.') && self.last(0) != Some(SPECIAL.at);
        if self.last(0) == Some(SPECIAL.dot) || has_dot {
            return self.push(DigestToken::Name(name));
        }
        if name.strip_prefix('_').is_some_and(|name| types::is_charset(&name.to_ascii_lowercase())) {
            return self.push_text("(_charset)");
        }
        let Some((word, _)) = keyword else { return self.push(DigestToken::Name(name)) };
        let text_of = |word: Option<TokenId>| word.map_or("", |word| TOKENS.list[usize::from(word)].1);
        // In `NOT NULL`, NULL is a value if a value could start before the NOT.
        let before = match text_of(self.last(0)) {
            "NOT" => text_of(self.last(1)),
            before => before,
        };
        if word == SPECIAL.null && VALUE_START_TOKENS.contains(&before) {
            return self.push_value();
        }
        match TOKENS.list[usize::from(word)].1 {
            "ROLLUP" if text_of(self.last(0)) == "WITH" => {
                self.pop(1);
                return self.push_text("WITH ROLLUP");
            }
            "BY" => self.set_list(true),
            "SELECT" | "SET" | "VALUES" | "LIMIT" => self.set_list(false),
            _ => {}
        }
        self.push(DigestToken::Word(word));
    }

    fn set_list(&mut self, in_list: bool) {
        if let Some(list) = self.lists.last_mut() {
            *list = in_list;
        }
    }

    /// Adds the `/*+ … */` hint comment that follows a keyword, if any.
    fn hint(&mut self, between: &'a [u8], options: ParseOptions) {
        let Some(comment) = hint_after(between, 0) else { return };
        let inner = &between[comment.start + b"/*+".len()..comment.end - b"*/".len()];
        if inner.trim_ascii().is_empty() {
            return;
        }
        self.push_text("/*+");
        let mut lexer = Lexer::new(inner, ParseOptions { ansi_quotes: true, ..ParseOptions::default() });
        loop {
            let token = lexer.next_token();
            let text = &inner[token.start..token.end];
            match token.kind {
                Tok::Eof | Tok::Error => break,
                // `16M`
                Tok::Word if text[0].is_ascii_digit() => self.push_value(),
                Tok::Word => {
                    let name = String::from_utf8_lossy(text);
                    match TOKENS.by_text.get(format!("+{}", name.to_ascii_uppercase()).as_str()) {
                        Some(word) => self.push(DigestToken::Word(*word)),
                        None => self.push(DigestToken::Name(name)),
                    }
                }
                Tok::UserVar if text.len() > 1 => {
                    let name = match text[1] {
                        b'`' | b'"' => unquote(&text[1..]),
                        _ => String::from_utf8_lossy(&text[1..]),
                    };
                    match self.tokens.pop() {
                        Some(DigestToken::Name(table)) => self.tokens.push(DigestToken::NameAt(table)),
                        other => {
                            self.tokens.extend(other);
                            self.push(DigestToken::Word(SPECIAL.at));
                        }
                    }
                    self.push(DigestToken::Name(name));
                }
                Tok::Eq => self.push_text("+="),
                _ => self.add(inner, token, token, options),
            }
        }
        self.push_text("*/");
    }
}

/// Removes the quotes from a quoted identifier.
fn unquote(text: &[u8]) -> Cow<'_, str> {
    let inner = &text[1..text.len() - 1];
    match memchr::memchr(text[0], inner) {
        None => String::from_utf8_lossy(inner),
        Some(_) => Cow::Owned(String::from_utf8_lossy(&unescape(inner, text[0], false)).into_owned()),
    }
}

/// Returns the digest hash and text of a single statement.
///
/// # Errors
///
/// Returns error 3676 if `sql` is not exactly one valid statement.
pub fn digest(sql: &[u8], options: ParseOptions) -> Result<([u8; 32], String)> {
    let parsed =
        parse_one(sql, options).map_err(|error| Error::ParseErrorInDigestFn { reason: error.to_string() })?;
    let digest = Digest::new(&sql[..parsed.end], options);
    Ok((digest.hash(), digest.text()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_mysql() {
        let cases = [
            (
                "select a, t.b, 'x', 1 + 2, -1, a -1, null, true, @a from t as q where a in (1,2) and b in (1) limit 1;",
                "SELECT `a` , `t` . `b` , ?, ... + ?, ... , `a` - ?, ... , TRUE , @? FROM `t` AS `q` WHERE `a` IN (...) AND `b` IN (...) LIMIT ?",
            ),
            ("insert into t values (1),(2),(3,4)", "INSERT INTO `t` VALUES (?) /* , ... */ , (...)"),
            (
                "select max(a), max (a), t.max from t where a is null order by 1 desc, 2",
                "SELECT MAX ( `a` ) , `max` ( `a` ) , `t` . `max` FROM `t` WHERE `a` IS NULL ORDER BY 1 DESC , 2",
            ),
            (
                "select distinct _utf8'x', a->'$.x' from `t`",
                "SELECT DISTINCTROW (_charset) ? , `a` -> ? FROM `t`",
            ),
        ];
        for (sql, text) in cases {
            assert_eq!(digest(sql.as_bytes(), ParseOptions::default()).unwrap().1, text);
        }
        let (hash, _) = digest(b"select 1", ParseOptions::default()).unwrap();
        assert_eq!(hex::encode(hash), "d1b44b0c19af710b5a679907e284acd2ddc285201794bc69a2389d77baedddae");
    }
}
