//! The SQL parser, which turns SQL text into an abstract syntax tree.
//!
//! It consists of a hand-written byte-oriented lexer and a recursive-descent parser that uses precedence
//! climbing for expressions. It parses one statement at a time without building a token list. Like MySQL, it
//! reports a syntax error at the first token that it cannot use.

pub mod ast;
pub mod consumed;
pub mod extension;
pub mod keywords;
pub mod lexer;

pub mod grammar;
mod name_case;
pub mod options;
#[cfg(test)]
mod tests;
pub mod text;

pub use consumed::consumed_text;
pub use grammar::cursor::IDENT_LENGTH_MAX;
pub use grammar::program::database_names::{DatabaseName, database_names};
pub use grammar::program::parse_program;
pub use grammar::{Parsed, extension_spans, parse_accounts, parse_expr, parse_first, parse_one};
pub use name_case::NameCase;
pub use options::ParseOptions;
pub use text::digest::{Digest, digest};
