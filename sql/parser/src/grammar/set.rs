//! Parses all forms of the SET statement.

use rutile_error::Result;

use super::cursor::Parser;
use crate::ast::{
    AccountRef, BindingAction, Expr, IsolationLevelName, Literal, SetItem, SetPassword, SetRole,
    SetTransaction, SetVar, Statement, VarScope,
};
use crate::lexer::Tok;

impl Parser<'_> {
    /// # Errors
    ///
    /// Returns a syntax error.
    pub fn set(&mut self) -> Result<Statement> {
        self.expect_kw("SET")?;
        if self.is_kw("PASSWORD") && !matches!(self.peek().kind, Tok::Dot) {
            return self.set_password();
        }
        if self.is_kw("ROLE") && !matches!(self.peek().kind, Tok::Eq | Tok::Assign) {
            self.bump();
            return Ok(Statement::SetRole(self.role_set()?));
        }
        if self.is_kw("DEFAULT") && self.next_is("ROLE") {
            self.bump();
            self.bump();
            let roles = self.role_set()?;
            self.expect_kw("TO")?;
            return Ok(Statement::SetDefaultRole { roles, users: self.comma_list(Self::account)? });
        }
        if self.is_kw("BINDING") && (self.next_is("ENABLED") || self.next_is("DISABLED")) {
            self.bump();
            let action = BindingAction::Enable(self.is_kw("ENABLED"));
            self.bump();
            return self.binding_target(true, action);
        }
        if self.is_kw("STATEMENT") && self.peek().kind == Tok::Word && self.peek2().kind == Tok::Eq {
            self.bump();
            return self.statement_with_variables();
        }
        if self.eat_kws(&["RESOURCE", "GROUP"]) {
            return self.set_resource_group();
        }
        let mark = self.mark();
        let scope = self.var_scope();
        if self.is_kw("TRANSACTION") && matches!(self.peek().kind, Tok::Word) {
            self.bump();
            return self.set_transaction(scope);
        }
        self.reset(mark);
        let mut inherited = None;
        Ok(Statement::Set(self.comma_list(|p| p.set_item(&mut inherited))?))
    }

    /// Parses the rest of MariaDB's `SET STATEMENT name = value, … FOR statement`, which means SET_VAR hints.
    fn statement_with_variables(&mut self) -> Result<Statement> {
        let variables = self.comma_list(|p| {
            let name = p.ident()?;
            p.expect(Tok::Eq)?;
            let value = match p.tok.kind {
                Tok::Int => Literal::Int(p.unsigned()?),
                Tok::Word => Literal::str(p.ident_any()?),
                _ => Literal::str(p.string()?),
            };
            Ok(SetVar { name, value })
        })?;
        variables.into_iter().for_each(|variable| self.add_variable(variable));
        self.expect_kw("FOR")?;
        if !self.is_any(&["SELECT", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE", "EXPLAIN"]) {
            return self.unsupported("SET STATEMENT for this kind of statement");
        }
        self.nested(Self::statement)
    }

    /// Consumes an optional `GLOBAL`, `SESSION`, `LOCAL`, `PERSIST` or `PERSIST_ONLY`.
    pub fn var_scope(&mut self) -> Option<VarScope> {
        Some(match self.eat_any(&["GLOBAL", "SESSION", "LOCAL", "PERSIST", "PERSIST_ONLY"])? {
            "GLOBAL" => VarScope::Global,
            "PERSIST" => VarScope::Persist,
            "PERSIST_ONLY" => VarScope::PersistOnly,
            _ => VarScope::Session,
        })
    }

    /// Parses one assignment. `inherited` is the last scope keyword of its SET statement.
    pub(super) fn set_item(&mut self, inherited: &mut Option<VarScope>) -> Result<SetItem> {
        if self.is(Tok::UserVar) {
            let token = self.bump();
            let name = self.user_var_name(token)?;
            self.assign()?;
            return Ok(SetItem::User { name, value: self.expr()? });
        }
        if self.is_kw("NAMES") && !matches!(self.peek().kind, Tok::Eq | Tok::Assign) {
            self.bump();
            return self.set_names();
        }
        if self.is_any(&["CHARACTER", "CHAR", "CHARSET"]) {
            self.eat_charset_keyword();
            self.eat(Tok::Eq);
            let charset = if self.eat_kw("DEFAULT") { None } else { Some(self.charset_word()?) };
            return Ok(SetItem::CharacterSet(charset));
        }
        let scope = if self.eat(Tok::AtAt) {
            let mark = self.mark();
            let scope = self.var_scope();
            if scope.is_some() && !self.eat(Tok::Dot) {
                self.reset(mark);
                None
            } else {
                scope
            }
        } else if matches!(self.peek().kind, Tok::Eq | Tok::Assign | Tok::Dot) {
            *inherited
        } else {
            *inherited = self.var_scope().or(*inherited);
            *inherited
        };
        let mut name = self.ident()?;
        while self.eat(Tok::Dot) {
            name.push('.');
            name.push_str(&self.ident_any()?);
        }
        self.assign()?;
        Ok(SetItem::System { scope, name, value: self.set_value()? })
    }

    pub(super) fn assign(&mut self) -> Result<()> {
        if !self.eat(Tok::Assign) {
            self.expect(Tok::Eq)?;
        }
        Ok(())
    }

    /// Parses a variable value: an expression, DEFAULT (`None`), or a bare word that is treated as a string.
    fn set_value(&mut self) -> Result<Option<Expr>> {
        let next = self.peek().kind;
        if matches!(self.tok.kind, Tok::Word | Tok::QuotedIdent)
            && matches!(next, Tok::Comma | Tok::Semicolon | Tok::Eof)
        {
            if self.eat_kw("DEFAULT") {
                return Ok(None);
            }
            if !self.is_any(&["NULL", "TRUE", "FALSE", "CURRENT_TIMESTAMP", "CURRENT_USER"]) {
                let is_name = self.is_ident() || self.is_any(&["ON", "ALL", "BINARY", "ROW", "SYSTEM"]);
                if !is_name {
                    return Err(self.error());
                }
                let word = self.ident_any()?;
                let slot = self.program.as_ref().and_then(|builder| builder.find_variable(&word));
                return Ok(Some(match slot {
                    Some(slot) => self.variable_reference(slot),
                    None => Expr::literal(Literal::str(word)),
                }));
            }
        }
        Ok(Some(self.expr()?))
    }

    fn set_names(&mut self) -> Result<SetItem> {
        if self.eat_kw("DEFAULT") {
            return Ok(SetItem::Names { charset: None, collate: None });
        }
        let charset = Some(self.charset_name()?);
        let collate = if self.eat_kw("COLLATE") { Some(self.collation_name()?) } else { None };
        Ok(SetItem::Names { charset, collate })
    }

    fn set_transaction(&mut self, scope: Option<VarScope>) -> Result<Statement> {
        let mut set = SetTransaction { scope, isolation: None, read_only: None };
        loop {
            if set.isolation.is_none() && self.eat_kw("ISOLATION") {
                self.expect_kw("LEVEL")?;
                set.isolation = Some(if self.eat_kw("SERIALIZABLE") {
                    IsolationLevelName::Serializable
                } else if self.eat_kws(&["REPEATABLE", "READ"]) {
                    IsolationLevelName::RepeatableRead
                } else if self.eat_kws(&["READ", "COMMITTED"]) {
                    IsolationLevelName::ReadCommitted
                } else if self.eat_kws(&["READ", "UNCOMMITTED"]) {
                    IsolationLevelName::ReadUncommitted
                } else {
                    return Err(self.error());
                });
            } else if set.read_only.is_none() && self.eat_kw("READ") {
                set.read_only = Some(self.eat_any(&["ONLY", "WRITE"]).ok_or_else(|| self.error())? == "ONLY");
            } else {
                return Err(self.error());
            }
            if !self.eat(Tok::Comma) {
                return Ok(Statement::SetTransaction(set));
            }
        }
    }

    /// `PASSWORD [FOR user] = 'p' | TO RANDOM [REPLACE 'old'] [RETAIN CURRENT PASSWORD]`
    fn set_password(&mut self) -> Result<Statement> {
        self.bump();
        let user = if self.eat_kw("FOR") { Some(self.account()?) } else { None };
        let password = if self.eat_kws(&["TO", "RANDOM"]) {
            None
        } else {
            self.assign()?;
            Some(self.password()?)
        };
        let replace = if self.eat_kw("REPLACE") { Some(self.password()?) } else { None };
        let retain_current = self.eat_kws(&["RETAIN", "CURRENT", "PASSWORD"]);
        let user = user.filter(|account: &AccountRef| !account.current);
        Ok(Statement::SetPassword(SetPassword { user, password, replace, retain_current }))
    }

    /// `DEFAULT | NONE | ALL [EXCEPT roles] | roles`
    pub fn role_set(&mut self) -> Result<SetRole> {
        if self.eat_kw("DEFAULT") {
            return Ok(SetRole::Default);
        }
        if self.eat_kw("NONE") {
            return Ok(SetRole::None);
        }
        if self.eat_kw("ALL") {
            return Ok(if self.eat_kw("EXCEPT") {
                SetRole::AllExcept(self.comma_list(Self::account)?)
            } else {
                SetRole::All
            });
        }
        Ok(SetRole::Roles(self.comma_list(Self::account)?))
    }
}
