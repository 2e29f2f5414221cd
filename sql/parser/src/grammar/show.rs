//! Parses SHOW, DESCRIBE and EXPLAIN.

use rutile_error::{Error, Result};

use super::cursor::Parser;
use crate::ast::{
    AssignmentTarget, Explain, ExplainTarget, Ident, IntoClause, ObjectName, ProgramKind, Show, ShowFilter,
    ShowTarget, Statement,
};
use crate::lexer::Tok;

impl Parser<'_> {
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for forms such as SHOW RELAYLOG EVENTS.
    pub fn show(&mut self) -> Result<Statement> {
        self.expect_kw("SHOW")?;
        let target = match self.eat_any(&["BACKUPS", "RESTORES", "IMPORTS", "EXPORTS"]) {
            Some(kinds) => ShowTarget::Tasks { kind: kinds.trim_end_matches('S') },
            None if self.eat_kw("JOBS") => ShowTarget::Jobs,
            None if self.eat_kw("RECYCLEBIN") => ShowTarget::RecycleBin,
            None => self.show_target()?,
        };
        let filter = self.show_filter()?;
        Ok(Statement::Show(Show { target, filter }))
    }

    pub(crate) fn show_filter(&mut self) -> Result<Option<ShowFilter>> {
        if self.eat_kw("LIKE") {
            if !self.is(Tok::Str) {
                return Err(self.error());
            }
            return Ok(Some(ShowFilter::Like(self.string_bytes()?)));
        }
        if self.eat_kw("WHERE") {
            return Ok(Some(ShowFilter::Where(self.expr()?)));
        }
        Ok(None)
    }

    fn show_target(&mut self) -> Result<ShowTarget> {
        let extended = self.eat_kw("EXTENDED");
        let full = self.eat_kw("FULL");
        if full || extended {
            return match self.eat_any(&[
                "TABLES",
                "COLUMNS",
                "FIELDS",
                "PROCESSLIST",
                "TRIGGERS",
                "INDEX",
                "INDEXES",
                "KEYS",
            ]) {
                Some("TABLES") => Ok(ShowTarget::Tables { full, extended, schema: self.from_schema()? }),
                Some("TRIGGERS") if !extended => Ok(ShowTarget::Triggers { schema: self.from_schema()? }),
                Some("PROCESSLIST") if !extended => Ok(ShowTarget::ProcessList { full }),
                Some("INDEX" | "INDEXES" | "KEYS") if !full => {
                    Ok(ShowTarget::Index { extended, table: self.from_table()? })
                }
                Some("COLUMNS" | "FIELDS") => {
                    Ok(ShowTarget::Columns { full, extended, table: self.from_table()? })
                }
                _ => Err(self.error()),
            };
        }
        if let Some(scope) = self.eat_any(&["GLOBAL", "SESSION", "LOCAL"]) {
            let scope = Some(if scope == "GLOBAL" {
                crate::ast::VarScope::Global
            } else {
                crate::ast::VarScope::Session
            });
            return match self.eat_any(&["VARIABLES", "STATUS", "BINDINGS"]) {
                Some("BINDINGS") => {
                    Ok(ShowTarget::Bindings { global: scope == Some(crate::ast::VarScope::Global) })
                }
                Some("VARIABLES") => Ok(ShowTarget::Variables { scope }),
                Some(_) => Ok(ShowTarget::Status { scope }),
                None => Err(self.error()),
            };
        }
        if self.is_kw("COUNT") {
            return self.show_count();
        }
        let offset = self.tok.start;
        let word = self.upper_word()?;
        self.show_target_for_keyword(&word, offset)
    }

    /// `COUNT(*) WARNINGS | ERRORS`
    fn show_count(&mut self) -> Result<ShowTarget> {
        self.bump();
        self.expect(Tok::LParen)?;
        self.expect(Tok::Star)?;
        self.expect(Tok::RParen)?;
        match self.eat_any(&["WARNINGS", "ERRORS"]) {
            Some("WARNINGS") => Ok(ShowTarget::Warnings { count: true, limit: None }),
            Some(_) => Ok(ShowTarget::Errors { count: true, limit: None }),
            None => Err(self.error()),
        }
    }

    fn show_target_for_keyword(&mut self, word: &str, offset: usize) -> Result<ShowTarget> {
        Ok(match word {
            "DATABASES" | "SCHEMAS" => ShowTarget::Databases,
            "TABLES" => ShowTarget::Tables { full: false, extended: false, schema: self.from_schema()? },
            "TABLE" if self.at_table_status() => {
                self.bump();
                ShowTarget::TableStatus { schema: self.from_schema()? }
            }
            "TABLE" => return self.show_regions(),
            "OPEN" => {
                self.expect_kw("TABLES")?;
                ShowTarget::OpenTables { schema: self.from_schema()? }
            }
            "COLUMNS" | "FIELDS" => {
                ShowTarget::Columns { full: false, extended: false, table: self.from_table()? }
            }
            "INDEX" | "INDEXES" | "KEYS" => ShowTarget::Index { extended: false, table: self.from_table()? },
            "CREATE" => return self.show_create(),
            "BINDINGS" => ShowTarget::Bindings { global: false },
            "VARIABLES" => ShowTarget::Variables { scope: None },
            "STATUS" => ShowTarget::Status { scope: None },
            "WARNINGS" => ShowTarget::Warnings { count: false, limit: self.show_limit()? },
            "ERRORS" => ShowTarget::Errors { count: false, limit: self.show_limit()? },
            "PROCESSLIST" => ShowTarget::ProcessList { full: false },
            "ENGINES" => ShowTarget::Engines,
            "STORAGE" => {
                self.expect_kw("ENGINES")?;
                ShowTarget::Engines
            }
            "ENGINE" => {
                let name = if self.eat_kw("ALL") { "ALL".to_owned() } else { self.ident_or_string()? };
                let option = self.eat_any(&["STATUS", "MUTEX", "LOGS"]).ok_or_else(|| self.error())?;
                ShowTarget::Engine { name, option: option.to_owned() }
            }
            "CHARSET" => ShowTarget::CharacterSet,
            "CHARACTER" | "CHAR" => {
                self.expect_kw("SET")?;
                ShowTarget::CharacterSet
            }
            "COLLATION" => ShowTarget::Collation,
            "GRANTS" => self.show_grants()?,
            "PRIVILEGES" => ShowTarget::Privileges,
            "PLUGINS" => ShowTarget::Plugins,
            "TRIGGERS" => ShowTarget::Triggers { schema: self.from_schema()? },
            "EVENTS" => ShowTarget::Events { schema: self.from_schema()? },
            "PROCEDURE" | "FUNCTION" => {
                if self.eat_kw("CODE") {
                    return self.unsupported("SHOW PROCEDURE CODE");
                }
                self.expect_kw("STATUS")?;
                if word == "PROCEDURE" { ShowTarget::ProcedureStatus } else { ShowTarget::FunctionStatus }
            }
            "MASTER" => match self.eat_any(&["STATUS", "LOGS"]) {
                Some("STATUS") => ShowTarget::BinaryLogStatus,
                Some(_) => ShowTarget::BinaryLogs,
                None => return Err(self.error()),
            },
            "BINARY" => {
                if self.eat_kws(&["LOG", "STATUS"]) {
                    ShowTarget::BinaryLogStatus
                } else {
                    self.expect_kw("LOGS")?;
                    ShowTarget::BinaryLogs
                }
            }
            "BINLOG" => {
                self.expect_kw("EVENTS")?;
                let file = if self.eat_kw("IN") { Some(self.string()?) } else { None };
                let position = if self.eat_kw("FROM") { Some(self.unsigned()?) } else { None };
                ShowTarget::BinlogEvents { file, position, limit: self.show_limit()? }
            }
            "REPLICAS" => ShowTarget::Replicas,
            "SLAVE" | "REPLICA" => match self.eat_any(&["STATUS", "HOSTS"]) {
                Some("STATUS") => {
                    self.rest()?;
                    ShowTarget::ReplicaStatus { has_old_names: word == "SLAVE" }
                }
                Some(_) => ShowTarget::Replicas,
                None => return Err(self.error()),
            },
            "PROFILES" => ShowTarget::Profiles,
            "STATS_META" => ShowTarget::StatsMeta,
            "STATS_HISTOGRAMS" => ShowTarget::StatsHistograms,
            "STATS_HEALTHY" => ShowTarget::StatsHealthy,
            "PROFILE" => {
                self.rest()?;
                ShowTarget::Profile
            }
            "RELAYLOG" => return self.unsupported("SHOW RELAYLOG EVENTS"),
            "PARSE_TREE" => return self.unsupported("SHOW PARSE_TREE"),
            _ => return Err(self.error_at(offset)),
        })
    }

    fn show_create(&mut self) -> Result<ShowTarget> {
        let offset = self.tok.start;
        let word = self.upper_word()?;
        Ok(match word.as_str() {
            "TABLE" => ShowTarget::CreateTable(self.object_name()?),
            "VIEW" => ShowTarget::CreateView(self.object_name()?),
            "DATABASE" | "SCHEMA" => {
                let if_not_exists = self.eat_if_not_exists()?;
                ShowTarget::CreateDatabase { if_not_exists, name: self.stored_name()? }
            }
            "USER" => ShowTarget::CreateUser(Some(self.account()?)),
            "RESOURCE" => {
                self.expect_kw("GROUP")?;
                ShowTarget::CreateResourceGroup(self.resource_group_name()?)
            }
            "PROCEDURE" => {
                ShowTarget::CreateRoutine { kind: ProgramKind::Procedure, name: self.program_name()? }
            }
            "FUNCTION" => {
                ShowTarget::CreateRoutine { kind: ProgramKind::Function, name: self.program_name()? }
            }
            "TRIGGER" => ShowTarget::CreateRoutine { kind: ProgramKind::Trigger, name: self.program_name()? },
            "EVENT" => ShowTarget::CreateRoutine { kind: ProgramKind::Event, name: self.program_name()? },
            _ => return Err(self.error_at(offset)),
        })
    }

    fn show_grants(&mut self) -> Result<ShowTarget> {
        if !self.eat_kw("FOR") {
            return Ok(ShowTarget::Grants { user: None, using: Vec::new() });
        }
        let account = self.account()?;
        let using = if self.eat_kw("USING") { self.comma_list(Self::account)? } else { Vec::new() };
        Ok(ShowTarget::Grants { user: (!account.current).then_some(account), using })
    }

    /// `[LIMIT [offset,] count]` as (offset, count).
    fn show_limit(&mut self) -> Result<Option<(u64, u64)>> {
        if !self.eat_kw("LIMIT") {
            return Ok(None);
        }
        let first = self.unsigned()?;
        if self.eat(Tok::Comma) {
            return Ok(Some((first, self.unsigned()?)));
        }
        let offset = if self.eat_kw("OFFSET") { self.unsigned()? } else { 0 };
        Ok(Some((offset, first)))
    }

    /// `[FROM | IN schema]`
    fn from_schema(&mut self) -> Result<Option<Ident>> {
        if self.eat_any(&["FROM", "IN"]).is_some() { Ok(Some(self.stored_name()?)) } else { Ok(None) }
    }

    /// `FROM table [FROM schema]`
    fn from_table(&mut self) -> Result<ObjectName> {
        if self.eat_any(&["FROM", "IN"]).is_none() {
            return Err(self.error());
        }
        let mut table = self.object_name()?;
        if let Some(schema) = self.from_schema()? {
            table.schema = Some(schema);
        }
        Ok(table)
    }

    /// Parses EXPLAIN and DESCRIBE.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or an error for INTO with a format other than JSON.
    pub fn explain(&mut self) -> Result<Statement> {
        self.bump();
        let mut explain = Explain {
            analyze: false,
            format: None,
            into: None,
            statement_offset: 0,
            target: ExplainTarget::Connection(0),
        };
        let start = self.tok.start;
        if self.eat_kw("ANALYZE") {
            explain.analyze = true;
        } else if self.eat_kw("EXTENDED") || self.eat_kw("PARTITIONS") {
            // Obsolete modifiers that have no effect.
            self.record_respelling(start, "");
        }
        if self.is_kw("FORMAT") && self.peek().kind == Tok::Eq {
            self.bump();
            self.bump();
            let format = if self.eat_kw("ROW") { "ROW".to_owned() } else { self.ident_or_string()? };
            explain.format = Some(format.to_ascii_uppercase());
        }
        if self.eat_kw("INTO") {
            let token = self.expect(Tok::UserVar)?;
            explain.into = Some(IntoClause::Vars(vec![AssignmentTarget::User(self.user_var_name(token)?)]));
            match explain.format.as_deref() {
                _ if self.is_kw("FOR") => return Err(Error::ExplainIntoForConnection),
                Some("JSON") => {}
                Some(format) => return Err(Error::ExplainIntoFormat { format: format.to_owned() }),
                None => return Err(Error::ExplainIntoImplicitFormat),
            }
        }
        if self.eat_kws(&["FOR", "CONNECTION"]) {
            explain.target = ExplainTarget::Connection(self.unsigned()?);
            return Ok(Statement::Explain(Box::new(explain)));
        }
        let explainable = self.tok.kind == Tok::LParen
            || self.at_query()
            || self.is_any(&["INSERT", "REPLACE", "UPDATE", "DELETE"]);
        // TABLE starts a query, but `DESC t` names a table.
        if explainable {
            explain.statement_offset = self.tok.start;
            explain.target = ExplainTarget::Statement(self.nested(Self::statement)?);
            return Ok(Statement::Explain(Box::new(explain)));
        }
        if explain.analyze || explain.format.is_some() {
            return Err(self.error());
        }
        let table = self.object_name()?;
        let column = match self.tok.kind {
            Tok::Str => Some(self.string()?),
            _ if self.is_ident() => Some(self.ident_any()?),
            _ => None,
        };
        Ok(Statement::Describe { table, column })
    }
}
