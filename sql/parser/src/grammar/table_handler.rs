//! The rules for HANDLER statements.

use rutile_error::Result;

use super::cursor::Parser;
use crate::ast::{BinaryOp, Expr, HandlerRead, HandlerStart, Statement, TableHandler};
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses a HANDLER statement.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, also for a subquery, or a not-supported error for a stored function.
    pub fn table_handler(&mut self) -> Result<Statement> {
        self.bump();
        let table = self.object_name()?;
        let handler = if self.eat_kw("OPEN") {
            TableHandler::Open { table, alias: self.table_alias()? }
        } else if table.schema.is_some() {
            return Err(self.error());
        } else if self.eat_kw("CLOSE") {
            TableHandler::Close(table.name)
        } else {
            self.expect_kw("READ")?;
            let has_index = !self.is_any(&["FIRST", "NEXT"])
                || key_operator(self.peek().kind).is_some()
                || ["FIRST", "NEXT", "PREV", "LAST"].iter().any(|word| self.next_is(word));
            let index = if has_index { Some(self.ident()?) } else { None };
            let start = self.handler_start()?;
            let where_ = if self.eat_kw("WHERE") { Some(self.handler_expr()?) } else { None };
            TableHandler::Read(HandlerRead { name: table.name, index, start, where_, limit: self.limit()? })
        };
        Ok(Statement::Handler(Box::new(handler)))
    }

    fn handler_start(&mut self) -> Result<HandlerStart> {
        Ok(match self.eat_any(&["FIRST", "NEXT", "PREV", "LAST"]) {
            Some("FIRST") => HandlerStart::First,
            Some("NEXT") => HandlerStart::Next,
            Some("PREV") => HandlerStart::Prev,
            Some(_) => HandlerStart::Last,
            None => {
                let op = key_operator(self.tok.kind).ok_or_else(|| self.error())?;
                self.bump();
                HandlerStart::Key(op, self.paren_list(Self::handler_expr)?)
            }
        })
    }

    /// Parses an expression that cannot read other tables.
    fn handler_expr(&mut self) -> Result<Expr> {
        let start = self.tok.start;
        let expr = self.expr()?;
        if expr.any(&mut |part| part.is_subquery()) {
            return Err(self.error_at(start));
        }
        if expr.any(&mut |part| matches!(part, Expr::Function(call) if call.stored_name().is_some())) {
            return self.unsupported("stored functions in HANDLER ... READ");
        }
        Ok(expr)
    }
}

fn key_operator(token: Tok) -> Option<BinaryOp> {
    Some(match token {
        Tok::Eq => BinaryOp::Eq,
        Tok::Lt => BinaryOp::Lt,
        Tok::Le => BinaryOp::Le,
        Tok::Gt => BinaryOp::Gt,
        Tok::Ge => BinaryOp::Ge,
        _ => return None,
    })
}
