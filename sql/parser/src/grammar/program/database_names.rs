//! Finds the names of databases in the text of a stored program or view. Only the grammar can tell them apart
//! from aliases: `a.b` is a table of database `a` in a FROM clause, and a column of table `a` in an
//! expression.

use std::ops::Range;

use rutile_error::Result;

use super::builder::ProgramBuilder;
use crate::ast::{BodyKind, Ident};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;
use crate::options::ParseOptions;

/// An occurrence of the name of a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseName {
    /// The bytes of the name, with its quotes.
    pub span: Range<usize>,
    pub database: Ident,
    /// The table or program that the name qualifies, if any.
    pub object: Option<Ident>,
}

/// Returns the names of databases in the body of a program that has these parameters, in order. A query is a
/// valid body of a procedure.
///
/// # Errors
///
/// Fails if the body cannot be parsed.
pub fn database_names(
    body: &str,
    kind: BodyKind,
    parameters: &[&str],
    options: ParseOptions,
) -> Result<Vec<DatabaseName>> {
    let mut parser = Parser::new(body.as_bytes(), options);
    parser.database_ends = Some(Vec::new());
    parser.body_with(ProgramBuilder::new(kind, parameters))?;
    if !parser.is(Tok::Eof) {
        return Err(parser.error());
    }
    let mut ends = parser.database_ends.take().unwrap_or_default();
    ends.sort_unstable();
    let mut tokens = Parser::new(body.as_bytes(), options);
    let mut names = Vec::new();
    while !tokens.is(Tok::Eof) && !tokens.is(Tok::Error) {
        let token = tokens.bump();
        if ends.binary_search(&token.end).is_ok() {
            let object = if tokens.is(Tok::Dot) { Some(tokens.decode_ident(tokens.peek())?) } else { None };
            let database = tokens.decode_ident(token)?;
            names.push(DatabaseName { span: token.start..token.end, database, object });
        }
    }
    Ok(names)
}
