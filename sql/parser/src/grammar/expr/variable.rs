//! User and system variables in expressions.

use rutile_error::{Error, Result};

use crate::ast::Expr;
use crate::grammar::cursor::Parser;
use crate::lexer::{Tok, Token};

impl Parser<'_> {
    /// Returns the name in a user variable token, without the `@` and quotes. A bare `@` has an empty name.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the name is not valid UTF-8.
    pub fn user_var_name(&self, token: Token) -> Result<String> {
        let bytes = &self.bytes(token)[1..];
        let name = match bytes.first() {
            Some(b'"') if self.options.ansi_quotes => {
                crate::lexer::unescape(&bytes[1..bytes.len() - 1], b'"', false)
            }
            Some(quote @ (b'\'' | b'"')) => {
                crate::lexer::unescape(&bytes[1..bytes.len() - 1], *quote, !self.options.no_backslash_escapes)
            }
            Some(b'`') => crate::lexer::unescape(&bytes[1..bytes.len() - 1], b'`', false),
            _ => bytes.to_vec(),
        };
        String::from_utf8(name).map_err(|_| self.error_at(token.start))
    }

    /// Parses `@name` or `@name := expr`.
    ///
    /// # Errors
    ///
    /// Fails if the name is not valid UTF-8 or the assigned expression does not parse.
    #[inline(never)]
    pub fn user_var(&mut self) -> Result<Expr> {
        let token = self.bump();
        let name = self.user_var_name(token)?;
        if self.eat(Tok::Assign) {
            let value = Box::new(self.expr()?);
            self.warn(&Error::DeprecatedUserSetExpr);
            return Ok(Expr::Assign { var: name, value });
        }
        Ok(Expr::UserVar(name))
    }

    /// Parses `@@[scope.]name`.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if an identifier is missing.
    #[inline(never)]
    pub fn system_var(&mut self) -> Result<Expr> {
        self.bump();
        let mut scope = None;
        if self.peek().kind == Tok::Dot {
            scope = self.var_scope();
            if scope.is_some() {
                self.expect(Tok::Dot)?;
            }
        }
        let mut name = self.ident_any()?;
        while self.eat(Tok::Dot) {
            name.push('.');
            name.push_str(&self.ident_any()?);
        }
        Ok(Expr::SystemVar { scope, name })
    }
}
