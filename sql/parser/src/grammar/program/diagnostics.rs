//! Conditions, SIGNAL, RESIGNAL and GET DIAGNOSTICS.

use rutile_error::{Error, Result};

use crate::ast::{CONDITION_ITEMS, ConditionValue, Expr, GetDiagnostics, Signal, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// `error_number | SQLSTATE [VALUE] 'state'`
    pub(super) fn condition_value(&mut self) -> Result<ConditionValue> {
        if !self.eat_kw("SQLSTATE") {
            return match self.unsigned()? {
                0 => Err(Error::IncorrectValue { kind: "CONDITION".to_owned(), value: "0".to_owned() }),
                code => Ok(ConditionValue::Code(code)),
            };
        }
        self.eat_kw("VALUE");
        let state = self.string()?;
        let is_valid = state.len() == 5
            && state.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
            && !state.starts_with("00");
        if is_valid { Ok(ConditionValue::SqlState(state)) } else { Err(Error::BadSqlState { state }) }
    }

    /// Parses the name of a declared condition.
    pub(super) fn named_condition(&mut self) -> Result<ConditionValue> {
        let name = self.ident()?;
        let value = self.program.as_ref().and_then(|builder| builder.find_condition(&name));
        value.ok_or(Error::UndefinedCondition { name })
    }

    /// `SIGNAL condition [SET item = value, …]`, or RESIGNAL, whose condition is optional.
    pub(crate) fn signal(&mut self, is_resignal: bool) -> Result<Statement> {
        self.bump();
        let condition = if self.is_kw("SQLSTATE") {
            Some(self.condition_value()?)
        } else if self.is_ident() || !is_resignal {
            Some(self.named_condition()?)
        } else {
            None
        };
        let sql_state = match condition {
            Some(ConditionValue::SqlState(state)) => Some(state),
            Some(_) => return Err(Error::SignalWithoutSqlState),
            None => None,
        };
        let mut items: Vec<(&'static str, Expr)> = Vec::new();
        if self.eat_kw("SET") {
            self.comma_list(|p| {
                let item = p.eat_any(CONDITION_ITEMS).ok_or_else(|| p.error())?;
                p.expect(Tok::Eq)?;
                let value = p.simple_value()?;
                if items.iter().any(|(other, _)| *other == item) {
                    return Err(Error::DuplicateConditionItem { item });
                }
                items.push((item, value));
                Ok(())
            })?;
        }
        Ok(Statement::Signal(Box::new(Signal { is_resignal, sql_state, items })))
    }

    /// Parses a literal or a variable.
    fn simple_value(&mut self) -> Result<Expr> {
        let start = self.tok.start;
        let is_marker = self.is(Tok::Param) || self.is(Tok::LParen);
        match self.primary()? {
            value @ (Expr::Literal(..)
            | Expr::Column(_)
            | Expr::Param(_)
            | Expr::UserVar(_)
            | Expr::SystemVar { .. })
                if !is_marker =>
            {
                Ok(value)
            }
            _ => Err(self.error_at(start)),
        }
    }

    /// `GET [CURRENT | STACKED] DIAGNOSTICS [CONDITION number] target = item, …`
    pub(crate) fn get_diagnostics(&mut self) -> Result<Statement> {
        self.bump();
        let is_stacked = self.eat_any(&["CURRENT", "STACKED"]) == Some("STACKED");
        self.expect_kw("DIAGNOSTICS")?;
        let condition = if self.eat_kw("CONDITION") { Some(self.simple_value()?) } else { None };
        let items = self.comma_list(|p| {
            let target = p.assignment_target()?;
            p.expect(Tok::Eq)?;
            let item = match condition {
                Some(_) => p.eat_any(CONDITION_ITEMS).or_else(|| p.eat_any(&["RETURNED_SQLSTATE"])),
                None => p.eat_any(&["NUMBER", "ROW_COUNT"]),
            };
            Ok((target, item.ok_or_else(|| p.error())?))
        })?;
        Ok(Statement::GetDiagnostics(Box::new(GetDiagnostics { is_stacked, condition, items })))
    }
}
