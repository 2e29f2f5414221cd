//! Parses TiDB's plan binding statements: `CREATE | DROP [GLOBAL | SESSION] BINDING` and `SET BINDING ENABLED
//! | DISABLED`.

use crate::ast::{BindingAction, BindingStatement, Statement};
use crate::grammar::cursor::Parser;
use rutile_error::Result;

impl Parser<'_> {
    /// Consumes `[GLOBAL | SESSION] BINDING` and returns whether it is global. Consumes nothing if there is
    /// no match.
    pub fn eat_binding(&mut self) -> Option<bool> {
        if self.eat_kw("BINDING") {
            return Some(false);
        }
        let global = self.is_kw("GLOBAL");
        if !global && !self.is_kw("SESSION") || !self.next_is("BINDING") {
            return None;
        }
        self.bump();
        self.bump();
        Some(global)
    }

    /// `[FOR statement] USING statement`
    pub fn create_binding(&mut self, global: bool) -> Result<Statement> {
        let original = if self.eat_kw("FOR") { Some(self.statement_text()?) } else { None };
        self.expect_kw("USING")?;
        let hinted = Some(self.statement_text()?);
        Ok(Statement::Bind(BindingStatement {
            global,
            action: BindingAction::Create,
            original,
            hinted,
            digest: None,
        }))
    }

    /// Parses the target of a binding statement: `FOR statement [USING statement]` or `FOR SQL DIGEST
    /// 'digest'`.
    pub fn binding_target(&mut self, global: bool, action: BindingAction) -> Result<Statement> {
        self.expect_kw("FOR")?;
        if self.eat_kws(&["SQL", "DIGEST"]) {
            let digest = Some(self.string()?);
            return Ok(Statement::Bind(BindingStatement {
                global,
                action,
                original: None,
                hinted: None,
                digest,
            }));
        }
        let original = Some(self.statement_text()?);
        if self.eat_kw("USING") {
            self.statement_text()?;
        }
        Ok(Statement::Bind(BindingStatement { global, action, original, hinted: None, digest: None }))
    }

    /// Parses an explainable statement and returns its text.
    fn statement_text(&mut self) -> Result<String> {
        let start = self.tok.start;
        let explainable = self.at_query() || self.is_any(&["INSERT", "REPLACE", "UPDATE", "DELETE"]);
        if !explainable {
            return Err(self.error());
        }
        self.nested(Self::statement)?;
        Ok(self.text(start..self.tok.start).trim_ascii().to_owned())
    }
}
