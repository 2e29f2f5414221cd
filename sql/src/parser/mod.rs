//! SQL text to our own syntax tree.
//!
//! A hand-written lexer over bytes and a recursive-descent parser with a precedence climber for expressions. It reads one
//! statement at a time, keeps no token list, and reports errors as MySQL does, from the first token it could not use.

mod account;
mod admin;
mod alter;
pub mod ast;
mod backup;
mod binding;
mod create;
mod cursor;
mod digest;
mod dml;
mod expr;
mod from;
mod function;
mod hints;
mod interval;
mod json;
pub mod keywords;
pub mod lexer;
pub mod normalize;
mod partition;
mod query;
pub mod rehint;
mod set;
mod show;
mod statement;
mod table_option;
mod types;
mod variable;
mod view;
pub mod warnings;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use rutile_expr::SqlMode;
use rutile_expr::context::Warning;

use crate::error::{Error, Result};
use ast::{Expr, Statement};
pub use cursor::IDENT_LENGTH_MAX;
use cursor::Parser;
pub use digest::{Digest, digest};
use lexer::Tok;

/// What of `sql_mode` changes how text is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub struct ParseOptions {
    /// `"x"` is an identifier.
    pub ansi_quotes: bool,
    /// `||` joins strings.
    pub pipes_as_concat: bool,
    /// `\` in a string is an ordinary character.
    pub no_backslash_escapes: bool,
    /// `NOT a BETWEEN b AND c` is `(NOT a) BETWEEN b AND c`.
    pub high_not_precedence: bool,
    /// Spaces are allowed between a built-in function's name and its parenthesis.
    pub ignore_space: bool,
}

impl ParseOptions {
    /// Those of a session with this `sql_mode`.
    pub fn of(mode: SqlMode) -> ParseOptions {
        ParseOptions {
            ansi_quotes: mode.contains(SqlMode::ANSI_QUOTES),
            pipes_as_concat: mode.contains(SqlMode::PIPES_AS_CONCAT),
            no_backslash_escapes: mode.contains(SqlMode::NO_BACKSLASH_ESCAPES),
            high_not_precedence: mode.contains(SqlMode::HIGH_NOT_PRECEDENCE),
            ignore_space: mode.contains(SqlMode::IGNORE_SPACE),
        }
    }
}

/// One statement of a text.
#[derive(Debug, Clone, PartialEq)]
pub struct Parsed {
    pub statement: Statement,
    /// How many `?` it has.
    pub params: usize,
    /// Levels of its tree.
    pub depth: usize,
    /// What is said of the text: what is deprecated in it, and hints that are none.
    pub warnings: Vec<Warning>,
    /// Variables that its hints set while it runs.
    pub set_vars: Arc<[ast::SetVar]>,
    /// Where the next statement's text begins: after the semicolon, or the end of the text. When only blanks and comments
    /// are left, the end of the text.
    pub end: usize,
}

/// Parses the first statement of a text in the connection's character set (utf8mb4 or one where ASCII is ASCII).
pub fn parse_first(sql: &[u8], options: ParseOptions) -> Result<Parsed> {
    let mut parser = Parser::new(sql, options);
    while parser.eat(Tok::Semicolon) {}
    if parser.is(Tok::Eof) {
        let is_blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == b';';
        if sql.iter().all(is_blank) {
            return Err(Error::EmptyQuery);
        }
    }
    let statement = if parser.is(Tok::Eof) { Statement::Nothing } else { parser.statement()? };
    if !parser.is(Tok::Eof) && !parser.is(Tok::Semicolon) {
        return Err(parser.error());
    }
    let (params, depth) = (parser.params, parser.height);
    let mut end = parser.tok.end;
    // Blanks and comments after the last semicolon are no statement.
    while parser.eat(Tok::Semicolon) {
        if parser.is(Tok::Eof) {
            end = sql.len();
        }
    }
    let mut warnings = std::mem::take(&mut parser.warnings);
    warnings.append(&mut parser.call_warnings);
    Ok(Parsed { statement, params, depth, warnings, set_vars: parser.set_vars.into(), end })
}

/// Parses a text that must be a single statement (a trailing semicolon is allowed).
pub fn parse_one(sql: &[u8], options: ParseOptions) -> Result<Parsed> {
    let parsed = parse_first(sql, options)?;
    if parsed.end < sql.len() {
        let mut parser = Parser::new(sql, options);
        while parser.tok.start < parsed.end {
            parser.bump();
        }
        return Err(parser.error());
    }
    Ok(parsed)
}

/// Parses a list of accounts or roles, as `mandatory_roles` has one.
pub fn parse_accounts(text: &str) -> Result<Vec<ast::Account>> {
    let mut parser = Parser::new(text.as_bytes(), ParseOptions::default());
    if parser.is(Tok::Eof) {
        return Ok(Vec::new());
    }
    let accounts = parser.comma_list(Parser::account)?;
    if parser.is(Tok::Eof) { Ok(accounts) } else { Err(parser.error()) }
}

/// Parses a stored expression, such as a default or a generated column's.
pub fn parse_expr(text: &str) -> Result<Expr> {
    let mut parser = Parser::new(text.as_bytes(), ParseOptions::default());
    let expr = parser.expr()?;
    if parser.is(Tok::Eof) { Ok(expr) } else { Err(parser.error()) }
}
