//! Parses BACKUP and RESTORE, following TiDB's syntax where the features overlap.

use crate::ast::{Backup, BackupKind, BackupOf, BackupOptions, BackupVerb, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;
use rutile_error::Result;

impl Parser<'_> {
    /// Parses a BACKUP or RESTORE statement, starting at its first keyword.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the input does not match this rule.
    pub fn backup(&mut self, restores: bool) -> Result<Statement> {
        self.bump();
        let mut options = BackupOptions::default();
        if !restores && self.eat_kw("STOP") {
            return Ok(Statement::Backup(Box::new(Backup {
                verb: BackupVerb::Stop,
                of: BackupOf::Everything,
                url: self.string()?,
                options,
            })));
        }
        let of = match self.eat_any(&["DATABASE", "SCHEMA", "TABLE"]) {
            Some("TABLE") => BackupOf::Tables(self.object_names()?),
            Some(_) if self.eat(Tok::Star) => BackupOf::Everything,
            Some(_) => BackupOf::Databases(self.comma_list(Self::ident)?),
            None => return Err(self.error()),
        };
        let renamed = if restores && self.eat_kw("AS") { Some(self.object_name()?) } else { None };
        self.expect_kw(if restores { "FROM" } else { "TO" })?;
        let (url, mut kind, mut as_of) = (self.string()?, BackupKind::Full, None);
        let own: &[_] =
            if restores { &["AS", "WITHOUT"] } else { &["INCREMENTAL", "CONTINUOUS", "KEEP_VERSIONS"] };
        while let Some(option) =
            self.eat_any(own).or_else(|| self.eat_any(&["RATE_LIMIT", "CONCURRENCY", "ENCRYPTION_PASSWORD"]))
        {
            self.eat(Tok::Eq);
            match option {
                "INCREMENTAL" => kind = BackupKind::Incremental,
                "CONTINUOUS" => kind = BackupKind::Continuous,
                "CONCURRENCY" => options.concurrency = Some(self.unsigned()?),
                "ENCRYPTION_PASSWORD" => options.password = Some(self.string()?),
                "KEEP_VERSIONS" => {
                    options.keep_hours = Some(self.unsigned()?);
                    self.expect_kw("HOUR")?;
                }
                "RATE_LIMIT" => {
                    options.mb_per_s = Some(self.unsigned()?);
                    self.expect_kw("MB")?;
                    self.expect(Tok::Slash)?;
                    self.expect_kw("SECOND")?;
                }
                "WITHOUT" => {
                    self.expect_kw("LOG")?;
                    options.without_log = true;
                }
                _ => {
                    self.expect_kws(&["OF", "TIMESTAMP"])?;
                    as_of = Some(Box::new(self.expr()?));
                }
            }
        }
        let verb = if restores { BackupVerb::Restore { renamed, as_of } } else { BackupVerb::Take(kind) };
        Ok(Statement::Backup(Box::new(Backup { verb, of, url, options })))
    }
}
