//! Splits statements into tokens, so that they can be examined even if the parser does not accept them.

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, Tok, Token};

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
