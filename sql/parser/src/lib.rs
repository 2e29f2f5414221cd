//! SQL text to our own syntax tree.
//!
//! A hand-written lexer over bytes and a recursive-descent parser with a precedence climber for expressions. It reads one
//! statement at a time, keeps no token list, and reports errors as MySQL does, from the first token it could not use.

pub mod ast;
pub mod keywords;
pub mod lexer;

pub mod grammar;
pub mod options;
pub mod stack;
#[cfg(test)]
mod tests;
pub mod text;

pub use grammar::cursor::IDENT_LENGTH_MAX;
pub use grammar::{Parsed, parse_accounts, parse_expr, parse_first, parse_one};
pub use options::ParseOptions;
pub use text::digest::{Digest, digest};
