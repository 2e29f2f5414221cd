//! Parses `INTERVAL value unit`, as an argument or as an operand of `+` and `-`, and distinguishes it from
//! the INTERVAL function.

use rutile_error::Result;
use rutile_types::time::interval::IntervalUnit;

use super::prec;
use crate::ast::{BinaryOp, Expr, Function};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses the operand after `+` or `-`: `INTERVAL value unit`, or a call of the INTERVAL function.
    #[inline(never)]
    pub(crate) fn interval_operand(&mut self, power: u8) -> Result<Expr> {
        match self.interval_or_call()? {
            interval @ Expr::Interval { .. } => Ok(interval),
            call => self.expr_after(call, power + 1),
        }
    }

    /// Parses `INTERVAL value unit`, or the function `INTERVAL(n, a, b)`.
    fn interval_or_call(&mut self) -> Result<Expr> {
        if self.peek().kind != Tok::LParen {
            return self.interval();
        }
        self.bump();
        self.nested(|p| match p.paren_primary()? {
            Expr::Row(args) if p.peek_interval_unit().is_none() => Ok(Function::call("INTERVAL", args)),
            first => {
                let value = Box::new(p.expr_after(first, prec::OR)?);
                Ok(Expr::Interval { value, unit: p.interval_unit()? })
            }
        })
    }

    /// Returns the time unit named by the current token, without consuming it.
    fn peek_interval_unit(&self) -> Option<IntervalUnit> {
        if !self.is(Tok::Word) {
            return None;
        }
        let name = std::str::from_utf8(self.bytes(self.tok)).ok()?;
        match name.split_at_checked(8) {
            Some((prefix, rest)) if prefix.eq_ignore_ascii_case("SQL_TSI_") => IntervalUnit::parse(rest),
            _ => IntervalUnit::parse(name),
        }
    }

    /// Parses a time unit.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the current token is not a time unit.
    pub fn interval_unit(&mut self) -> Result<IntervalUnit> {
        let unit = self.peek_interval_unit().ok_or_else(|| self.error())?;
        self.bump();
        Ok(unit)
    }

    /// `INTERVAL value unit` as an argument.
    pub fn interval(&mut self) -> Result<Expr> {
        self.expect_kw("INTERVAL")?;
        let value = Box::new(self.expr()?);
        let unit = self.interval_unit()?;
        Ok(Expr::Interval { value, unit })
    }

    /// `INTERVAL 1 DAY + date`, or the function `INTERVAL(n, a, b)`.
    #[inline(never)]
    pub(crate) fn leading_interval(&mut self) -> Result<Expr> {
        let interval = match self.interval_or_call()? {
            interval @ Expr::Interval { .. } => interval,
            call => return Ok(call),
        };
        self.expect(Tok::Plus)?;
        let date = self.expr_prec(prec::MUL)?;
        Ok(Expr::Binary { op: BinaryOp::Add, left: Box::new(interval), right: Box::new(date) })
    }
}
