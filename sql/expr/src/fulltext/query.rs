//! The parser of search strings.
//!
//! ```text
//! query    = { [ "+" | "-" | "~" | "<" | ">" ] operand }
//! operand  = { "*" } word [ "*" ]  |  '"' text '"' [ "@" number ]  |  "(" query ")"
//! ```
//!
//! In natural language mode, only quotes and a separate `*` are special. MyISAM tables and ngram indexes have
//! a more lenient syntax without errors. With an ngram index, each word is a phrase of its n-grams.
//!
//! The result lists the clauses in the order in which InnoDB applies them, because the outcome depends on it.

use std::iter::Peekable;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};

use super::analyzer::{Analyzer, FullTextParser, words};
use super::word_chars::is_word_char;

/// Maximum nesting depth of parentheses.
const DEPTH_MAX: usize = 32;

/// The search modifier of `MATCH … AGAINST`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchMode {
    NaturalLanguage,
    Boolean,
    QueryExpansion,
}

/// The storage engine whose syntax a search string has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchSyntax {
    InnoDb,
    MyIsam,
}

/// The effect of a clause on the set of documents that the preceding clauses have found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    /// No operator: adds the clause's documents.
    Optional,
    /// `+`
    Required,
    /// `-`
    Excluded,
    /// `~`: lowers the relevance of the documents that have already been found.
    Negated,
    /// `<`: adds documents and lowers their relevance.
    Lowered,
    /// `>`: adds documents and raises their relevance.
    Raised,
}

impl Operator {
    fn from_char(c: char) -> Option<Operator> {
        match c {
            '+' => Some(Operator::Required),
            '-' => Some(Operator::Excluded),
            '~' => Some(Operator::Negated),
            '<' => Some(Operator::Lowered),
            '>' => Some(Operator::Raised),
            _ => None,
        }
    }
}

/// The search term of a clause.
#[derive(Debug)]
pub(super) enum Operand<'q> {
    Word {
        token: &'q str,
        is_prefix: bool,
    },
    /// Adjacent tokens or, if `distance` is not 0, tokens within that many words in any order.
    Phrase {
        tokens: Vec<&'q str>,
        distance: usize,
    },
    Group(Vec<(Operator, Operand<'q>)>),
}

/// The clauses of a query or a group. Required and then excluded operands apply after the others.
#[derive(Default)]
struct Clauses<'q> {
    ordered: Vec<(Operator, Operand<'q>)>,
    deferred: Vec<(Operator, Operand<'q>)>,
}

impl<'q> Clauses<'q> {
    fn push(&mut self, operator: Operator, operand: Operand<'q>) {
        match operator {
            Operator::Required | Operator::Excluded => self.deferred.push((operator, operand)),
            _ => self.ordered.push((operator, operand)),
        }
    }

    fn finish(mut self) -> Vec<(Operator, Operand<'q>)> {
        self.deferred.sort_by_key(|(operator, _)| *operator == Operator::Excluded);
        self.ordered.append(&mut self.deferred);
        self.ordered
    }
}

/// Parses a search string into its clauses.
///
/// # Errors
///
/// Fails with error 1064 for bad syntax, and with 209 if parentheses are nested too deeply.
pub(super) fn parse<'q>(
    text: &'q str,
    mode: SearchMode,
    syntax: SearchSyntax,
    analyzer: Analyzer<'_>,
) -> Result<Vec<(Operator, Operand<'q>)>> {
    let is_boolean = mode == SearchMode::Boolean;
    match analyzer.options.parser {
        FullTextParser::BuiltIn if syntax == SearchSyntax::InnoDb => {
            let lexemes = Lexer { rest: text, is_boolean }.peekable();
            Ok(Parser { lexemes, analyzer }.clauses(0)?.unwrap_or_default())
        }
        _ if is_boolean => {
            let mut parser = LenientParser { rest: text, follows_space: true, analyzer };
            Ok(parser.clauses(0)?.unwrap_or_default())
        }
        _ => {
            let mut clauses = Vec::new();
            analyzer.for_each_token(text, |token| {
                clauses.push((Operator::Optional, Operand::Word { token, is_prefix: false }));
            });
            Ok(clauses)
        }
    }
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > DEPTH_MAX { Err(Error::FullTextTooDeep) } else { Ok(()) }
}

/// A lexical unit of a search string.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lexeme<'q> {
    Symbol(char),
    /// Characters up to a space or a symbol. They may hold any number of words.
    Text(&'q str),
    Number(&'q str),
    Quoted(&'q str),
}

struct Lexer<'q> {
    rest: &'q str,
    is_boolean: bool,
}

impl<'q> Iterator for Lexer<'q> {
    type Item = Lexeme<'q>;

    fn next(&mut self) -> Option<Lexeme<'q>> {
        let is_boolean = self.is_boolean;
        let is_symbol = |c: char| is_boolean && "*()+-<>~@".contains(c);
        loop {
            checkpoint(1);
            let mut chars = self.rest.chars();
            let first = chars.next()?;
            let after = chars.as_str();
            if first == '"'
                && let Some(end) = after.find(['"', '\n'])
                && after[end..].starts_with('"')
            {
                self.rest = &after[end + 1..];
                return Some(Lexeme::Quoted(&after[..end]));
            }
            let end = self.rest.find(|c| matches!(c, '"' | ' ' | '\n' | '%') || is_symbol(c));
            let (text, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
            self.rest = if text.is_empty() { after } else { rest };
            if is_symbol(first) || text == "*" {
                return Some(Lexeme::Symbol(first));
            }
            if first == ' ' {
                self.rest = after.trim_start_matches([' ', '\t']);
            } else if text.bytes().any(|byte| byte != b'\t') {
                let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
                return Some(if is_number { Lexeme::Number(text) } else { Lexeme::Text(text) });
            }
        }
    }
}

/// The parser for an index with the built-in parser.
struct Parser<'q, 'a> {
    lexemes: Peekable<Lexer<'q>>,
    analyzer: Analyzer<'a>,
}

impl<'q> Parser<'q, '_> {
    /// Parses the clauses of the query, or those of a group and its closing parenthesis. Returns `None` if
    /// there are no lexemes.
    fn clauses(&mut self, depth: usize) -> Result<Option<Vec<(Operator, Operand<'q>)>>> {
        check_depth(depth)?;
        let mut clauses: Option<Clauses<'q>> = None;
        loop {
            let mut lexeme = self.lexemes.next();
            if lexeme == (depth > 0).then_some(Lexeme::Symbol(')')) {
                return Ok(clauses.map(Clauses::finish));
            }
            let clauses = clauses.get_or_insert_default();
            let prefix = if let Some(Lexeme::Symbol(c)) = lexeme { Operator::from_char(c) } else { None };
            if prefix.is_some() {
                lexeme = self.lexemes.next();
            }
            let operator = prefix.unwrap_or(Operator::Optional);
            match lexeme {
                Some(Lexeme::Symbol('(')) => {
                    if let Some(group) = self.clauses(depth + 1)? {
                        clauses.push(operator, Operand::Group(group));
                    }
                }
                Some(Lexeme::Quoted(text)) => {
                    let distance = self.distance()?;
                    if !text.is_empty() {
                        clauses.push(operator, Operand::Phrase { tokens: words(text).collect(), distance });
                    }
                }
                Some(Lexeme::Symbol('*') | Lexeme::Text(_) | Lexeme::Number(_)) => {
                    let mut operands = self.words(lexeme)?;
                    match operands.len() {
                        1 => clauses.push(operator, operands.remove(0)),
                        // The operator of a compound such as `+don't.stop` applies at once, to each word.
                        _ => clauses.ordered.extend(operands.into_iter().map(|word| (operator, word))),
                    }
                }
                _ => return Err(unexpected(lexeme, (depth == 0 && prefix.is_none()).then_some("$end"))),
            }
        }
    }

    /// Parses the text that starts with `lexeme`, with any asterisks around it.
    fn words(&mut self, mut lexeme: Option<Lexeme<'q>>) -> Result<Vec<Operand<'q>>> {
        while lexeme == Some(Lexeme::Symbol('*')) {
            lexeme = self.lexemes.next();
        }
        let Some(Lexeme::Text(text) | Lexeme::Number(text)) = lexeme else {
            return Err(unexpected(lexeme, Some("FTS_TERM or FTS_NUMB or '*'")));
        };
        let options = self.analyzer.options;
        let mut operands = Vec::new();
        for token in words(text) {
            let chars_min = if operands.is_empty() { 1 } else { options.token_chars_min as usize };
            if (chars_min..=options.token_chars_max as usize).contains(&token.chars().count()) {
                operands.push(Operand::Word { token, is_prefix: false });
            }
        }
        if self.lexemes.next_if_eq(&Lexeme::Symbol('*')).is_some()
            && let Some(Operand::Word { is_prefix, .. }) = operands.last_mut()
        {
            *is_prefix = true;
        }
        Ok(operands)
    }

    /// Parses the optional `@distance` after a phrase.
    fn distance(&mut self) -> Result<usize> {
        if self.lexemes.next_if_eq(&Lexeme::Symbol('@')).is_none() {
            return Ok(0);
        }
        match self.lexemes.next() {
            Some(Lexeme::Number(digits)) => Ok(digits.parse().unwrap_or(0)),
            other => Err(unexpected(other, Some("FTS_NUMB"))),
        }
    }
}

/// Builds a syntax error that names the lexemes as MySQL does.
fn unexpected(lexeme: Option<Lexeme<'_>>, expected: Option<&str>) -> Error {
    let mut detail = match lexeme {
        None => "$end".to_owned(),
        Some(Lexeme::Symbol(symbol)) => format!("'{symbol}'"),
        Some(Lexeme::Text(_)) => "FTS_TERM".to_owned(),
        Some(Lexeme::Number(_)) => "FTS_NUMB".to_owned(),
        Some(Lexeme::Quoted(_)) => "FTS_TEXT".to_owned(),
    };
    detail.extend(expected.into_iter().flat_map(|expected| [", expecting ", expected]));
    Error::FullTextSyntax { detail }
}

/// The parser of boolean queries for a MyISAM table or an ngram index.
struct LenientParser<'q, 'a> {
    rest: &'q str,
    /// Whether the last character, apart from operators and parentheses, was a space. Only then is an
    /// operator recognized.
    follows_space: bool,
    analyzer: Analyzer<'a>,
}

impl<'q> LenientParser<'q, '_> {
    /// Parses the clauses of the query, or those of a group and its closing parenthesis. Returns `None` if
    /// the parentheses are unbalanced, in which case a query of an ngram index finds nothing.
    fn clauses(&mut self, depth: usize) -> Result<Option<Vec<(Operator, Operand<'q>)>>> {
        check_depth(depth)?;
        let is_ngram = matches!(self.analyzer.options.parser, FullTextParser::Ngram);
        let mut clauses = Clauses::default();
        while !self.rest.is_empty() {
            checkpoint(1);
            let operator = self.operator();
            let operand = if self.eat('(') {
                let Some(group) = self.clauses(depth + 1)? else { return Ok(None) };
                Operand::Group(group)
            } else if self.eat(')') {
                if depth == 0 && !is_ngram {
                    continue;
                }
                return Ok((depth > 0).then(|| clauses.finish()));
            } else if self.eat('"') {
                let (text, rest) = self.rest.split_once('"').unwrap_or((self.rest, ""));
                self.rest = rest;
                self.follows_space = text.chars().next_back().map_or(self.follows_space, |c| c == ' ');
                self.phrase(text)
            } else {
                let end = self.rest.find(|c| !is_word_char(c)).unwrap_or(self.rest.len());
                let (token, rest) = self.rest.split_at(end);
                self.rest = rest;
                self.follows_space = false;
                let is_prefix = self.eat('*');
                if is_ngram && !(is_prefix && self.is_short(token)) {
                    self.phrase(token)
                } else if is_prefix || self.analyzer.is_indexed(token) {
                    Operand::Word { token, is_prefix }
                } else {
                    // MyISAM ignores a stopword or a short word, even if it is required.
                    continue;
                }
            };
            clauses.push(operator, operand);
        }
        Ok((depth == 0 || !is_ngram).then(|| clauses.finish()))
    }

    /// Skips to the next operand, and returns the operator that the characters before it amount to.
    fn operator(&mut self) -> Operator {
        let end = self.rest.find(|c| is_word_char(c) || matches!(c, '(' | ')' | '"'));
        let (skipped, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        let mut presence = None;
        let mut weight = 0i64;
        let mut is_negated = false;
        for c in skipped.chars() {
            match Operator::from_char(c).filter(|_| self.follows_space) {
                Some(Operator::Raised) => weight += 1,
                Some(Operator::Lowered) => weight -= 1,
                Some(Operator::Negated) => is_negated = !is_negated,
                Some(operator) => presence = Some(operator),
                None if c == ' ' && self.follows_space => presence = None,
                None => (presence, weight, is_negated, self.follows_space) = (None, 0, false, c == ' '),
            }
        }
        presence.unwrap_or(match weight {
            1.. => Operator::Raised,
            ..0 => Operator::Lowered,
            0 if is_negated => Operator::Negated,
            0 => Operator::Optional,
        })
    }

    fn eat(&mut self, c: char) -> bool {
        self.rest.strip_prefix(c).map(|rest| self.rest = rest).is_some()
    }

    fn is_short(&self, word: &str) -> bool {
        word.chars().count() < self.analyzer.options.token_chars_min as usize
    }

    fn phrase(&self, text: &'q str) -> Operand<'q> {
        let mut tokens = Vec::new();
        for word in words(text) {
            if self.is_short(word) {
                tokens.push(word)
            } else {
                self.analyzer.for_each_token(word, |token| tokens.push(token))
            }
        }
        Operand::Phrase { tokens, distance: 0 }
    }
}
