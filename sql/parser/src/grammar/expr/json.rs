//! Parses JSON_TABLE and JSON_VALUE, which have special clauses.

use rutile_error::{Error, Result};

use crate::ast::{Expr, JsonColumn, JsonFallback, JsonTable, JsonValue, Literal, TableRef, UnaryOp};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// `JSON_TABLE(document, path COLUMNS (…)) [AS] alias`
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or `TableFunctionMustHaveAlias` if the alias is missing.
    pub fn json_table(&mut self) -> Result<TableRef> {
        self.bump();
        self.expect(Tok::LParen)?;
        let document = self.expr()?;
        self.expect(Tok::Comma)?;
        let path = self.json_path()?;
        let columns = self.json_columns()?;
        self.expect(Tok::RParen)?;
        let Some(alias) = self.table_alias()? else {
            return Err(Error::TableFunctionMustHaveAlias);
        };
        Ok(TableRef::JsonTable(Box::new(JsonTable { document, path, columns, alias })))
    }

    /// Parses a path: a string literal, which may have an introducer.
    fn json_path(&mut self) -> Result<String> {
        let offset = self.tok.start;
        match self.primary()? {
            Expr::Literal(Literal::Str { value, .. }, _) => Ok(String::from_utf8_lossy(&value).into_owned()),
            _ => Err(self.error_at(offset)),
        }
    }

    fn json_columns(&mut self) -> Result<Vec<JsonColumn>> {
        self.expect_kw("COLUMNS")?;
        self.nested(|p| p.paren_list(Self::json_column))
    }

    fn json_column(&mut self) -> Result<JsonColumn> {
        if self.is_kw("NESTED") && self.next_is("PATH") {
            self.bump();
            self.bump();
            let path = self.json_path()?;
            return Ok(JsonColumn::Nested { path, columns: self.json_columns()? });
        }
        let name = self.ident()?;
        if self.eat_kws(&["FOR", "ORDINALITY"]) {
            return Ok(JsonColumn::Ordinality(name));
        }
        let ty = self.data_type()?;
        let exists = self.eat_kw("EXISTS");
        self.expect_kw("PATH")?;
        let path = self.json_path()?;
        if exists {
            return Ok(JsonColumn::Exists { name, ty, path });
        }
        let mut on_empty = None;
        let mut on_error = None;
        while let Some(fallback) = self.json_fallback(&|literal| match literal {
            Literal::Str { .. } => Ok(literal),
            _ => {
                Err(Error::not_supported("non-string DEFAULT value for a column in a JSON_TABLE expression"))
            }
        })? {
            self.expect_kw("ON")?;
            let slot = match self.eat_any(&["EMPTY", "ERROR"]) {
                Some("EMPTY") => &mut on_empty,
                Some(_) => &mut on_error,
                None => return Err(self.error()),
            };
            if slot.replace(fallback).is_some() {
                return Err(self.error());
            }
        }
        let on_empty = on_empty.unwrap_or_default();
        let on_error = on_error.unwrap_or_default();
        Ok(JsonColumn::Value { name, ty, path, on_empty, on_error })
    }

    /// Parses an optional `NULL`, `ERROR` or `DEFAULT literal`.
    fn json_fallback(&mut self, check: &dyn Fn(Literal) -> Result<Literal>) -> Result<Option<JsonFallback>> {
        Ok(Some(match self.eat_any(&["NULL", "ERROR", "DEFAULT"]) {
            Some("NULL") => JsonFallback::Null,
            Some("ERROR") => JsonFallback::Error,
            Some(_) => {
                let offset = self.tok.start;
                let negative = self.eat(Tok::Minus);
                let literal = match self.primary()? {
                    Expr::Literal(literal, _) if literal != Literal::Null => check(literal)?,
                    _ => return Err(self.error_at(offset)),
                };
                let literal = Expr::literal(literal);
                JsonFallback::Default(if negative {
                    Expr::Unary { op: UnaryOp::Neg, expr: Box::new(literal) }
                } else {
                    literal
                })
            }
            None => return Ok(None),
        }))
    }

    /// Parses the arguments of `JSON_VALUE(document, path [RETURNING type] [… ON EMPTY] [… ON ERROR])`.
    pub fn json_value(&mut self) -> Result<Expr> {
        let document = self.expr()?;
        self.expect(Tok::Comma)?;
        let path = self.json_path()?;
        let returning = if self.eat_kw("RETURNING") { Some(self.cast_type()?) } else { None };
        let mut on_empty = None;
        let mut on_error = None;
        while on_error.is_none()
            && let Some(fallback) = self.json_fallback(&Ok)?
        {
            self.expect_kw("ON")?;
            if on_empty.is_none() && self.eat_kw("EMPTY") {
                on_empty = Some(fallback);
            } else {
                self.expect_kw("ERROR")?;
                on_error = Some(fallback);
            }
        }
        let on_empty = on_empty.unwrap_or_default();
        let on_error = on_error.unwrap_or_default();
        Ok(Expr::JsonValue(Box::new(JsonValue { document, path, returning, on_empty, on_error })))
    }
}
