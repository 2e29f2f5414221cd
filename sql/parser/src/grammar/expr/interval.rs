//! Parses `INTERVAL value unit`, as an argument or as an operand of `+` and `-`, and distinguishes it from
//! the INTERVAL function.

use rutile_error::Result;

use super::prec;
use crate::ast::{BinaryOp, Expr, Function, IntervalUnit};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses the operand after `+` or `-`: `INTERVAL value unit`, or a call of the INTERVAL function.
    #[inline(never)]
    pub(crate) fn interval_operand(&mut self, power: u8) -> Result<Expr> {
        let mark = self.mark();
        self.bump();
        let is_call = self.is(Tok::LParen);
        let value = self.expr();
        if value.is_ok() && self.peek_interval_unit().is_some() {
            let unit = self.interval_unit()?;
            return Ok(Expr::Interval { value: Box::new(value?), unit });
        }
        if !is_call {
            value?;
            return Err(self.error());
        }
        self.reset(mark);
        self.expr_prec(power + 1)
    }

    /// Returns the time unit named by the current token, without consuming it.
    fn peek_interval_unit(&self) -> Option<IntervalUnit> {
        if !self.is(Tok::Word) {
            return None;
        }
        std::str::from_utf8(self.bytes(self.tok)).ok().and_then(IntervalUnit::from_name)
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
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the input does not match this rule.
    pub fn interval(&mut self) -> Result<Expr> {
        self.expect_kw("INTERVAL")?;
        let value = Box::new(self.expr()?);
        let unit = self.interval_unit()?;
        Ok(Expr::Interval { value, unit })
    }

    /// `INTERVAL 1 DAY + date`, or the function `INTERVAL(n, a, b)`.
    #[inline(never)]
    pub(crate) fn leading_interval(&mut self) -> Result<Expr> {
        let mark = self.mark();
        if self.peek().kind == Tok::LParen {
            self.bump();
            let args = self.paren_list(Self::expr)?;
            if args.len() > 1 && self.peek_interval_unit().is_none() {
                return Ok(Function::call("INTERVAL", args));
            }
            self.reset(mark);
        }
        let interval = self.interval()?;
        self.expect(Tok::Plus)?;
        let date = self.expr_prec(prec::MUL)?;
        Ok(Expr::Binary { op: BinaryOp::Add, left: Box::new(interval), right: Box::new(date) })
    }
}
