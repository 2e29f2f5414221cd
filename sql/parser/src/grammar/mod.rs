//! Recursive-descent parser for MySQL's grammar: the entry points, and one module per family of rules.

pub(crate) mod admin;
pub(crate) mod cursor;
pub mod ddl;
pub(crate) mod dml;
pub(crate) mod expr;
pub(crate) mod from;
pub(crate) mod hints;
pub(crate) mod query;
pub(crate) mod set;
pub(crate) mod show;
pub(crate) mod statement;
pub(crate) mod types;
pub mod warnings;

use std::sync::Arc;

use rutile_expr::context::Warning;

use self::cursor::Parser;
use super::ast::Expr;
use super::ast::Statement;
use super::lexer::Tok;
use crate::ast;
use crate::options::ParseOptions;
use rutile_error::Error;
use rutile_error::Result;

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
