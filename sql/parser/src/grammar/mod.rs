//! Recursive-descent parser for MySQL's grammar: the entry points, and one module per family of rules.
//!
//! Every rule returns a syntax error if the input does not match it.
#![allow(clippy::missing_errors_doc)]

pub(crate) mod admin;
pub(crate) mod cursor;
pub mod ddl;
pub(crate) mod dml;
pub(crate) mod expr;
mod extension_comments;
pub(crate) mod from;
pub(crate) mod hints;
pub(crate) mod program;
pub(crate) mod query;
mod regions;
mod resource_group;
pub(crate) mod set;
pub(crate) mod show;
pub(crate) mod statement;
pub(crate) mod table_handler;
pub(crate) mod types;
pub mod warnings;
pub(crate) mod xa;

use std::sync::Arc;

use rutile_error::{Error, Result, Warning};

use self::cursor::Parser;
use super::ast::{Expr, Statement};
use super::lexer::Tok;
use crate::ast;
use crate::extension::ExtensionSpans;
use crate::options::ParseOptions;

/// A parsed statement with its metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct Parsed {
    pub statement: Statement,
    /// Number of `?` parameter markers.
    pub params: usize,
    /// Parse warnings about deprecated syntax and invalid hints.
    pub warnings: Vec<Warning>,
    /// Variables that SET_VAR hints set for the duration of the statement.
    pub set_vars: Arc<[ast::SetVar]>,
    /// Offset of the next statement, just after the semicolon. It is the end of the text if only whitespace
    /// and comments remain.
    pub end: usize,
    /// An estimate of the memory of `statement`.
    pub tree_bytes: usize,
}

/// Parses the first statement of `sql`, which must be in an ASCII-compatible character set such as utf8mb4.
///
/// # Errors
///
/// Returns `EmptyQuery` for blank input, and a parse error for invalid or unsupported syntax.
pub fn parse_first(sql: &[u8], options: ParseOptions) -> Result<Parsed> {
    let mut parser = Parser::new(sql, options);
    while parser.eat(Tok::Semicolon) {}
    if parser.is(Tok::Eof) {
        let is_blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == b';';
        if sql.iter().all(is_blank) {
            return Err(Error::EmptyQuery);
        }
    }
    let (statement, tree_bytes) = rutile_base::memory::measure(|| {
        if parser.is(Tok::Eof) { Ok(Statement::Empty) } else { parser.statement() }
    });
    let statement = statement?;
    if !parser.is(Tok::Eof) && !parser.is(Tok::Semicolon) {
        return Err(parser.error());
    }
    parser.check_extension_comments()?;
    let params = parser.params;
    let mut end = parser.tok.end;
    // Whitespace and comments after the last semicolon are not a statement.
    while parser.eat(Tok::Semicolon) {
        if parser.is(Tok::Eof) {
            end = sql.len();
        }
    }
    let mut warnings = std::mem::take(&mut parser.warnings);
    warnings.append(&mut parser.call_warnings);
    Ok(Parsed { statement, params, warnings, set_vars: parser.set_vars.into(), end, tree_bytes })
}

/// Parses a text that must be a single statement (a trailing semicolon is allowed).
///
/// # Errors
///
/// Fails like [`parse_first`], or with a syntax error if another statement follows.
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

/// Parses a list of accounts or roles, such as the value of `mandatory_roles`.
///
/// # Errors
///
/// Returns a parse error if the list is malformed.
pub fn parse_accounts(text: &str) -> Result<Vec<ast::AccountRef>> {
    let mut parser = Parser::new(text.as_bytes(), ParseOptions::default());
    if parser.is(Tok::Eof) {
        return Ok(Vec::new());
    }
    let accounts = parser.comma_list(Parser::account)?;
    if parser.is(Tok::Eof) { Ok(accounts) } else { Err(parser.error()) }
}

/// Returns the parts of a statement that MySQL cannot parse, or none if the statement is invalid.
pub fn extension_spans(sql: &[u8], options: ParseOptions) -> ExtensionSpans {
    let mut parser = Parser::new(sql, options);
    if parser.statement().is_ok() { parser.extensions } else { ExtensionSpans::default() }
}

/// Parses a stored expression, such as a column default or a generated column expression.
///
/// # Errors
///
/// Returns a parse error unless `text` is exactly one valid expression.
pub fn parse_expr(text: &str) -> Result<Expr> {
    let mut parser = Parser::new(text.as_bytes(), ParseOptions::default());
    let expr = parser.expr()?;
    if parser.is(Tok::Eof) { Ok(expr) } else { Err(parser.error()) }
}
