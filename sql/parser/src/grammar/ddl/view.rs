//! CREATE VIEW and ALTER VIEW.

use rutile_error::{Error, Result};

use crate::ast::{CheckOption, CreateView, Statement, ViewAction, ViewAlgorithm, ViewOptions};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// `[ALGORITHM = …] [DEFINER = …] [SQL SECURITY …]`
    ///
    /// # Errors
    ///
    /// Returns a syntax error if an option has an invalid value.
    pub fn view_options(&mut self) -> Result<ViewOptions> {
        let mut options = ViewOptions::default();
        if self.eat_kw("ALGORITHM") {
            self.expect(Tok::Eq)?;
            options.algorithm = Some(match self.eat_any(&["UNDEFINED", "MERGE", "TEMPTABLE"]) {
                Some("MERGE") => ViewAlgorithm::Merge,
                Some("TEMPTABLE") => ViewAlgorithm::TempTable,
                Some(_) => ViewAlgorithm::Undefined,
                None => return Err(self.error()),
            });
        }
        if self.eat_kw("DEFINER") {
            self.expect(Tok::Eq)?;
            options.definer = Some(self.account()?);
        }
        if self.eat_kws(&["SQL", "SECURITY"]) {
            let security = self.eat_any(&["DEFINER", "INVOKER"]).ok_or_else(|| self.error())?;
            options.by_invoker = Some(security == "INVOKER");
        }
        Ok(options)
    }

    /// Parses the rest of `CREATE … VIEW`, after the VIEW keyword.
    ///
    /// # Errors
    ///
    /// Fails on a syntax error or if the query has an INTO clause.
    pub fn create_view(&mut self, or_replace: bool, options: ViewOptions) -> Result<Statement> {
        let action = if or_replace {
            ViewAction::CreateOrReplace
        } else if self.eat_if_not_exists()? {
            ViewAction::CreateIfNotExists
        } else {
            ViewAction::Create
        };
        self.view(action, options)
    }

    /// `name [(columns)] AS query [WITH … CHECK OPTION]`
    ///
    /// # Errors
    ///
    /// Fails on a syntax error, or with `ViewSelectClause` if the query has an INTO clause.
    pub fn view(&mut self, action: ViewAction, options: ViewOptions) -> Result<Statement> {
        let name = self.object_name()?;
        let columns = if self.is(Tok::LParen) { self.paren_list(Self::alias)? } else { Vec::new() };
        self.expect_kw("AS")?;
        let query = self.query()?;
        if query.into.is_some() {
            return Err(Error::ViewSelectClause { clause: "INTO" });
        }
        if self.params > 0 {
            return Err(Error::ViewSelectVariable);
        }
        let mut check = None;
        for (words, option) in [
            (&["WITH", "LOCAL", "CHECK", "OPTION"][..], CheckOption::Local),
            (&["WITH", "CASCADED", "CHECK", "OPTION"], CheckOption::Cascaded),
            (&["WITH", "CHECK", "OPTION"], CheckOption::Cascaded),
        ] {
            if check.is_none() && self.eat_kws(words) {
                check = Some(option);
            }
        }
        Ok(Statement::CreateView(Box::new(CreateView { action, options, name, columns, query, check })))
    }
}
