//! The check that an [extension comment](crate::extension) holds only the clauses that it names.
//!
//! MySQL ignores these comments and keeps them, in its binary log and in the bodies of stored programs. Any
//! account of a MySQL server could otherwise hide SQL in one, which would run when an administrator loads a
//! dump of that server.

use std::ops::Range;

use rutile_error::Result;

use super::cursor::Parser;
use crate::extension::Extension;
use crate::lexer::{Lexer, MarkupKind, Tok};

impl Parser<'_> {
    /// Records that the tokens from offset `start` up to the last consumed one are a clause of `extension`.
    pub(super) fn record_clause(&mut self, extension: Extension, start: usize) {
        self.extensions.clauses.push((extension, start..self.prev_end));
    }

    /// Records MySQL's spelling of the tokens from offset `start` up to the last consumed one. It is empty if
    /// they have no effect.
    pub(super) fn record_respelling(&mut self, start: usize, spelling: &'static str) {
        self.extensions.respellings.push((start..self.prev_end, spelling));
    }

    /// Checks the extension comments before the current token, which ends the statement.
    pub(super) fn check_extension_comments(&mut self) -> Result<()> {
        self.extensions.clauses.sort_unstable_by_key(|(_, span)| span.start);
        for (position, opening) in self.markup.iter().enumerate() {
            if opening.kind != MarkupKind::ExtensionOpening {
                continue;
            }
            // MySQL ends the comment at the first `*/`, even in a string.
            let len = memchr::memmem::find(&self.src[opening.span.end..], b"*/");
            let end = len.map(|len| opening.span.end + len);
            let closing = self
                .markup
                .get(position + 1)
                .filter(|next| next.kind == MarkupKind::Closing && Some(next.span.start) == end)
                .ok_or_else(|| self.error_at(opening.span.start))?;
            self.check_clauses(&self.src[opening.span.clone()], opening.span.end..closing.span.start)?;
        }
        Ok(())
    }

    /// Checks that `contents` has only whole clauses of the extensions that `opening` names, and commas
    /// beside them.
    fn check_clauses(&self, opening: &[u8], contents: Range<usize>) -> Result<()> {
        let text = &self.src[..contents.end];
        let mut lexer = Lexer::new(text, self.options).starting_at(contents.start);
        let mut has_clause = false;
        let mut has_comma = false;
        loop {
            let token = lexer.next_token();
            match token.kind {
                Tok::Eof if has_comma && !has_clause => return Err(self.error_at(contents.start)),
                Tok::Eof => return Ok(()),
                Tok::Comma => has_comma = true,
                _ => {
                    let found =
                        self.extensions.clauses.binary_search_by_key(&token.start, |(_, span)| span.start);
                    let (_, span) = found
                        .map(|position| &self.extensions.clauses[position])
                        .ok()
                        .filter(|(extension, span)| {
                            extension.is_named_by(opening) && span.end <= contents.end
                        })
                        .ok_or_else(|| self.error_at(token.start))?;
                    has_clause = true;
                    lexer = lexer.starting_at(span.end);
                }
            }
        }
    }
}
