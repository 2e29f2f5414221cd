//! Token-level transformations of SQL text. All of them read it with the parser's lexer.

pub mod charset;
pub mod comment_tags;
pub mod digest;
pub mod editor;
pub mod hint_transfer;
pub mod secrets;
pub mod shape;
