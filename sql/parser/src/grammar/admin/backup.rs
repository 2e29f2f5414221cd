//! Parses BACKUP, RESTORE and EXPORT, following TiDB's syntax where the features overlap.

use crate::ast::{Backup, BackupAction, BackupKind, BackupObjects, BackupOptions, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;
use rutile_error::Result;

impl Parser<'_> {
    /// Parses a BACKUP, RESTORE or EXPORT statement, starting at its first keyword, `verb`.
    pub fn backup(&mut self, verb: &str) -> Result<Statement> {
        self.bump();
        let is_restore = verb == "RESTORE";
        let mut options = BackupOptions::default();
        if verb == "BACKUP"
            && let Some(word) = self.eat_any(&["STOP", "LIST"])
        {
            let action = if word == "STOP" { BackupAction::Stop } else { BackupAction::List };
            let url = self.url()?;
            if action == BackupAction::List && self.eat_kw("ENCRYPTION_PASSWORD") {
                self.eat(Tok::Eq);
                options.password = Some(self.password()?);
            }
            let objects = BackupObjects::AllDatabases;
            return Ok(Statement::Backup(Box::new(Backup { action, objects, url, options })));
        }
        let objects = match self.eat_any(&["DATABASE", "SCHEMA", "TABLE"]) {
            // A backup may tell apart names that this cluster does not.
            Some("TABLE") => BackupObjects::Tables(self.comma_list(Self::written_name)?),
            Some(_) if self.eat(Tok::Star) => BackupObjects::AllDatabases,
            Some(_) => BackupObjects::Databases(self.comma_list(Self::written_database)?),
            None => return Err(self.error()),
        };
        let renamed = if is_restore && self.eat_kw("AS") { Some(self.object_name()?) } else { None };
        if renamed.is_some() && matches!(objects, BackupObjects::Databases(_)) {
            self.record_database(self.prev_end);
        }
        self.expect_kw(if is_restore { "FROM" } else { "TO" })?;
        let url = self.url()?;
        let mut kind = BackupKind::Full;
        let mut as_of = None;
        let action_options: &[_] = match verb {
            "RESTORE" => &[
                "AS",
                "WITHOUT",
                "ENCRYPTION_PASSWORD",
                "IGNORE_LOWER_CASE_TABLE_NAMES",
                "KEEP_EVENTS_ENABLED",
            ],
            "EXPORT" => &["AS", "FORMAT", "DATES_AS_TEXT"],
            _ => &[
                "INCREMENTAL",
                "CONTINUOUS",
                "EVERY",
                "FULL",
                "RETENTION",
                "KEEP_VERSIONS",
                "ENCRYPTION_PASSWORD",
            ],
        };
        while let Some(option) =
            self.eat_any(action_options).or_else(|| self.eat_any(&["RATE_LIMIT", "CONCURRENCY"]))
        {
            self.eat(Tok::Eq);
            match option {
                "INCREMENTAL" => kind = BackupKind::Incremental,
                "CONTINUOUS" => kind = BackupKind::Continuous,
                "EVERY" => options.every_s = Some(self.backup_period_s()?),
                "FULL" => {
                    self.expect_kw("EVERY")?;
                    options.full_every_s = Some(self.backup_period_s()?);
                }
                "RETENTION" => options.retention_s = Some(self.backup_period_s()?),
                "CONCURRENCY" => options.concurrency = Some(self.unsigned()?),
                "ENCRYPTION_PASSWORD" => options.password = Some(self.password()?),
                "FORMAT" => self.expect_kw("PARQUET")?,
                "DATES_AS_TEXT" => options.dates_as_text = true,
                "IGNORE_LOWER_CASE_TABLE_NAMES" => options.ignores_name_case = true,
                "KEEP_EVENTS_ENABLED" => options.keeps_events_enabled = true,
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
        let action = match verb {
            "RESTORE" => BackupAction::Restore { renamed, as_of },
            "EXPORT" => BackupAction::Export { as_of },
            _ => BackupAction::Create(kind),
        };
        Ok(Statement::Backup(Box::new(Backup { action, objects, url, options })))
    }

    /// Parses a period such as `7 DAY`, and returns it in seconds.
    fn backup_period_s(&mut self) -> Result<u64> {
        let count = self.unsigned()?;
        let unit_s = match self.eat_any(&["SECOND", "MINUTE", "HOUR", "DAY", "WEEK"]) {
            Some("SECOND") => 1,
            Some("MINUTE") => 60,
            Some("HOUR") => 3600,
            Some("DAY") => 86_400,
            Some(_) => 7 * 86_400,
            None => return Err(self.error()),
        };
        Ok(count.saturating_mul(unit_s))
    }
}
