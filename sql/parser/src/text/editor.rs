//! The token editor, which changes parts of a statement and keeps the rest as it was written.
//!
//! The statement need not parse. Positions are indexes of tokens, and positions past the end read as
//! [`Tok::Eof`]. Reads see the tokens as they were before the edits. Comments stay, including the markers of
//! version comments.
//!
//! **Invariant:** an edit changes no other token. Where new text would merge with its neighbour into one
//! token or into the start of a comment, a space separates them.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::ast::quote_name;
use crate::consumed::separate_minus_signs;
use crate::lexer::{Tok, Token, hint_after, is_ident_byte, tokenize, unescape};
use crate::options::ParseOptions;

/// A range of tokens.
pub type Span = Range<usize>;

/// The changes to one token.
#[derive(Clone, Default)]
struct Edit {
    prefix: String,
    /// An empty replacement removes the token and the spaces before it.
    replacement: Option<String>,
    suffix: String,
    /// Whether the hint comment after the token is removed.
    removes_hint: bool,
}

/// A statement as a list of tokens, with pending edits.
#[derive(Clone)]
pub struct TokenEditor {
    source: Vec<u8>,
    options: ParseOptions,
    /// The tokens before the first invalid one, without the final semicolons.
    tokens: Vec<Token>,
    edits: BTreeMap<usize, Edit>,
}

impl TokenEditor {
    /// Splits a statement into tokens. `options` must be those with which the result will be parsed.
    pub fn new(source: impl Into<Vec<u8>>, options: ParseOptions) -> TokenEditor {
        TokenEditor::with_limit(source.into(), options, usize::MAX)
    }

    /// Like [`TokenEditor::new`], but reads only the first tokens. The rest of the text stays as it is.
    pub fn with_limit(source: Vec<u8>, options: ParseOptions, tokens_max: usize) -> TokenEditor {
        let mut tokens: Vec<Token> = tokenize(&source, options).take(tokens_max).collect();
        while tokens.pop_if(|token| matches!(token.kind, Tok::Error | Tok::Semicolon)).is_some() {}
        TokenEditor { source, options, tokens, edits: BTreeMap::new() }
    }

    /// Returns the text before the edits.
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    pub fn options(&self) -> ParseOptions {
        self.options
    }

    /// Returns the number of tokens.
    pub fn end(&self) -> usize {
        self.tokens.len()
    }

    /// Returns the offset in the source at which a token starts.
    pub fn offset(&self, at: usize) -> usize {
        self.tokens.get(at).map_or(self.source.len(), |token| token.start)
    }

    /// Returns the position of the first token that starts at or after an offset in the source.
    pub fn position(&self, offset: usize) -> usize {
        self.tokens.partition_point(|token| token.start < offset)
    }

    /// Returns whether spaces or comments separate a token from the previous one.
    pub fn follows_gap(&self, at: usize) -> bool {
        at > 0 && self.tokens.get(at - 1).is_some_and(|previous| previous.end < self.offset(at))
    }

    pub fn kind(&self, at: usize) -> Tok {
        self.tokens.get(at).map_or(Tok::Eof, |token| token.kind)
    }

    pub fn has_kind(&self, at: usize, kind: Tok) -> bool {
        self.kind(at) == kind
    }

    /// Returns a token as it was written.
    pub fn bytes(&self, at: usize) -> &[u8] {
        self.tokens.get(at).map_or(&[], |token| &self.source[token.start..token.end])
    }

    /// Returns the `/*+ … */` comment that directly follows a token.
    pub fn hint(&self, at: usize) -> Option<&[u8]> {
        Some(&self.source[hint_after(&self.source, self.tokens.get(at)?.end)?])
    }

    /// Returns whether a token is this unquoted word, in any letter case.
    pub fn is(&self, at: usize, word: &str) -> bool {
        self.kind(at) == Tok::Word && self.bytes(at).eq_ignore_ascii_case(word.as_bytes())
    }

    /// Returns whether a token is one of these words.
    pub fn is_any(&self, at: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(at, word))
    }

    /// Returns whether a sequence of words starts at a position.
    pub fn are(&self, at: usize, words: &[&str]) -> bool {
        words.iter().enumerate().all(|(offset, word)| self.is(at + offset, word))
    }

    /// Returns an unquoted word in lower case, or an empty string for any other token.
    pub fn word(&self, at: usize) -> String {
        match self.kind(at) {
            Tok::Word => String::from_utf8_lossy(self.bytes(at)).to_ascii_lowercase(),
            _ => String::new(),
        }
    }

    /// Returns an identifier or a string without its quotes.
    pub fn name(&self, at: usize) -> Option<String> {
        let text = String::from_utf8_lossy(self.bytes(at));
        match self.kind(at) {
            Tok::Word => Some(text.into_owned()),
            Tok::QuotedIdent | Tok::Str => {
                let quote = &text[..1];
                Some(text[1..text.len() - 1].replace(&quote.repeat(2), quote))
            }
            _ => None,
        }
    }

    /// Returns the parts of a quoted identifier, or of a host or user variable that is quoted like one: its
    /// `@` or else the empty string, and the name without quotes.
    pub fn quoted_name(&self, at: usize) -> Option<(&'static str, String)> {
        let prefix = if self.has_kind(at, Tok::UserVar) { "@" } else { "" };
        let [quote, name @ .., _] = &self.bytes(at)[prefix.len()..] else { return None };
        let is_name = *quote == b'`' || (*quote == b'"' && self.options.ansi_quotes);
        is_name.then(|| (prefix, String::from_utf8_lossy(&unescape(name, *quote, false)).into_owned()))
    }

    /// Returns the number in `(number …`.
    pub fn argument(&self, at: usize) -> Option<u64> {
        let digits = std::str::from_utf8(self.bytes(at + 1)).ok().filter(|_| self.kind(at) == Tok::LParen)?;
        digits.parse::<u32>().ok().map(u64::from)
    }

    /// Returns the position of the value in `option [=] value`.
    pub fn value_of(&self, option: usize) -> usize {
        option + 1 + usize::from(matches!(self.kind(option + 1), Tok::Eq | Tok::Assign))
    }

    /// Returns the number of tokens of the `IF [NOT] EXISTS` at a position, or 0.
    pub fn condition_len(&self, at: usize) -> usize {
        let forms: [&[&str]; 2] = [&["IF", "EXISTS"], &["IF", "NOT", "EXISTS"]];
        forms.iter().find(|words| self.are(at, words)).map_or(0, |words| words.len())
    }

    /// Returns the tokens of `name`, `database.name` or `user@host`.
    pub fn name_span(&self, at: usize) -> Span {
        let len = match self.kind(at + 1) {
            Tok::Dot => 3,
            Tok::UserVar => 2,
            _ => 1,
        };
        at.min(self.end())..(at + len).min(self.end())
    }

    /// Returns the parts of `[database.]name`.
    pub fn qualified_name(&self, at: usize) -> (Option<String>, String) {
        match self.kind(at + 1) {
            Tok::Dot => (self.name(at), self.name(at + 2).unwrap_or_default()),
            _ => (None, self.name(at).unwrap_or_default()),
        }
    }

    /// Returns the position after a token. For an opening parenthesis, returns the position after the
    /// matching closing parenthesis.
    pub fn after(&self, at: usize) -> usize {
        let mut depth = 0;
        for next in at..self.end() {
            match self.kind(next) {
                Tok::LParen => depth += 1,
                Tok::RParen => depth -= 1,
                _ => {}
            }
            if depth <= 0 {
                return next + 1;
            }
        }
        self.end().max(at + 1)
    }

    /// Returns the tokens between an opening parenthesis and its closing one.
    pub fn inside(&self, open: usize) -> Span {
        open + 1..self.after(open) - 1
    }

    /// Returns the positions in a span that are not within parentheses.
    pub fn outer(&self, span: Span) -> Vec<usize> {
        let positions = std::iter::successors(Some(span.start), |&at| Some(self.after(at)));
        positions.take_while(|&at| at < span.end).collect()
    }

    /// Finds the first of some words outside parentheses.
    pub fn find(&self, span: Span, words: &[&str]) -> Option<usize> {
        self.outer(span).into_iter().find(|&at| self.is_any(at, words))
    }

    /// Splits a span at the commas outside parentheses.
    pub fn items(&self, span: Span) -> Vec<Span> {
        let commas = self.outer(span.clone()).into_iter().filter(|&at| self.kind(at) == Tok::Comma);
        let mut items = Vec::new();
        let mut start = span.start;
        for end in commas.chain([span.end]) {
            if start < end {
                items.push(start..end);
            }
            start = end + 1;
        }
        items
    }

    fn edit(&mut self, at: usize) -> &mut Edit {
        self.edits.entry(at).or_default()
    }

    /// Replaces tokens with `text`, which must consist of whole tokens and comments. Their comments follow
    /// it.
    pub fn replace(&mut self, span: Span, text: &str) {
        for at in span.start..span.end.min(self.end()) {
            self.edit(at).replacement = Some(if at == span.start { text.to_owned() } else { String::new() });
        }
    }

    pub fn remove(&mut self, span: Span) {
        self.replace(span, "");
    }

    /// Removes the [hint](TokenEditor::hint) after a token.
    pub fn remove_hint(&mut self, at: usize) {
        self.edit(at).removes_hint = true;
    }

    /// Inserts text directly before a token.
    pub fn prepend(&mut self, at: usize, text: &str) {
        self.edit(at).prefix.insert_str(0, text);
    }

    /// Inserts text directly after a token.
    pub fn append(&mut self, at: usize, text: &str) {
        self.edit(at).suffix.push_str(text);
    }

    /// Puts backticks around the names whose end others would miss. MySQL 8.1 and later take `$a$` for the
    /// start of a string, and the `mysql` client takes the backslash in `"a\"` for an escape, even under
    /// `ANSI_QUOTES`.
    pub fn quote_ambiguous_names(&mut self) {
        for at in 0..self.end() {
            let name = match self.bytes(at) {
                [b'$', rest @ ..] if rest.contains(&b'$') => self.name(at).map(|name| ("", name)),
                [rest @ .., b'"'] if rest.contains(&b'\\') => self.quoted_name(at),
                _ => None,
            };
            if let Some((prefix, name)) = name {
                self.replace(at..at + 1, &format!("{prefix}{}", quote_name(&name)));
            }
        }
    }

    /// Returns the text that takes the place of a token, if it has been replaced or removed.
    pub fn replacement(&self, at: usize) -> Option<&str> {
        self.edits.get(&at)?.replacement.as_deref()
    }

    pub fn is_replaced(&self, at: usize) -> bool {
        self.replacement(at).is_some()
    }

    pub fn is_removed(&self, mut span: Span) -> bool {
        span.all(|at| self.replacement(at) == Some(""))
    }

    /// Returns the edited text of a span, with a space in place of its comments, so that it can be used
    /// elsewhere.
    pub fn text(&self, span: Span) -> String {
        let mut output = Output::default();
        for at in span.start..span.end.min(self.end()) {
            let gap = if at > span.start && self.follows_gap(at) { " " } else { "" };
            self.write_token(at, gap.as_bytes(), &mut output);
        }
        String::from_utf8_lossy(&output.text).into_owned()
    }

    /// Returns the edited statement.
    pub fn statement(&self) -> Vec<u8> {
        let mut output = Output::default();
        let mut copied = 0;
        for (at, token) in self.tokens.iter().enumerate() {
            self.write_token(at, &self.source[copied..token.start], &mut output);
            copied = token.end;
            if self.edits.get(&at).is_some_and(|edit| edit.removes_hint) {
                copied = hint_after(&self.source, copied).map_or(copied, |hint| hint.end);
            }
        }
        output.push_source(&self.source[copied..]);
        output.text.trim_ascii_start().to_vec()
    }

    /// Returns the edited statement, whose source must be in UTF-8.
    pub fn statement_string(&self) -> String {
        String::from_utf8_lossy(&self.statement()).into_owned()
    }

    fn write_token(&self, at: usize, gap: &[u8], output: &mut Output) {
        let edit = self.edits.get(&at);
        let is_removed = self.is_removed(at..at + 1) && edit.is_some_and(|edit| edit.prefix.is_empty());
        let is_closing = matches!(self.kind(at), Tok::Comma | Tok::RParen | Tok::Semicolon);
        if !is_removed || !gap.trim_ascii().is_empty() {
            let needs_space = output.follows_removal && gap.is_empty() && !is_closing;
            output.push_source(if needs_space { b" " } else { gap });
        }
        output.follows_removal = is_removed;
        let Some(edit) = edit else { return output.push_source(self.bytes(at)) };
        output.push_edit(edit.prefix.as_bytes());
        output.push_edit(edit.replacement.as_ref().map_or(self.bytes(at), String::as_bytes));
        output.push_edit(edit.suffix.as_bytes());
    }
}

/// Edited text that is being assembled.
#[derive(Default)]
struct Output {
    text: Vec<u8>,
    /// Whether the next part meets another neighbour than in the source.
    follows_edit: bool,
    follows_removal: bool,
}

impl Output {
    fn push_source(&mut self, part: &[u8]) {
        let Some(&first) = part.first() else { return };
        if first.is_ascii_whitespace() {
            separate_minus_signs(&mut self.text);
        }
        if self.follows_edit && self.text.last().is_some_and(|&last| would_merge(last, first)) {
            separate_minus_signs(&mut self.text);
            self.text.push(b' ');
        }
        self.text.extend_from_slice(part);
        self.follows_edit = false;
    }

    fn push_edit(&mut self, part: &[u8]) {
        self.follows_edit = true;
        self.push_source(part);
        self.follows_edit = true;
    }
}

/// Returns whether the last byte of one token and the first of the next would be read differently side by
/// side.
fn would_merge(last: u8, first: u8) -> bool {
    match (last, first) {
        (b'\'' | b'"' | b'`' | b'-', _) => first == last,
        (b'/', b'*') | (b'*', b'/') | (b'b' | b'B' | b'n' | b'N' | b'x' | b'X', b'\'') => true,
        _ => is_ident_byte(last) && is_ident_byte(first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_change_no_other_token() {
        for (sql, at, replacement, expected) in [
            ("BY'a'RETAIN", 1, "0xAB", "BY 0xAB RETAIN"),
            ("`a`b`c`", 1, "`x`", "`a` `x` `c`"),
            ("1--a, '\n'", 3, " b", "1- - b, '\n'"),
            ("1-a- 2", 2, "", "1- - 2"),
            ("a /* kept */ b -- too", 1, "", "a /* kept */  -- too"),
        ] {
            let mut editor = TokenEditor::new(sql, ParseOptions::default());
            editor.replace(at..at + 1, replacement);
            assert_eq!(editor.statement_string(), expected);
        }
    }

    #[test]
    fn copied_text_has_no_comments() {
        let editor = TokenEditor::new("1--/**/2 /*!50000 + 3 */", ParseOptions::default());
        assert_eq!(editor.text(0..editor.end()), "1- - 2 + 3");
    }
}
