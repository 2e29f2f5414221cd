//! Statement dispatch, and the rules for small statements such as transaction control, PREPARE, LOCK TABLES
//! and FLUSH.

use rutile_error::Result;

use super::cursor::{Parser, Secret};
use crate::ast::{
    Analyze, Begin, BinlogStatement, EndTransaction, FlushTarget, HistogramClause, Kill, MaintenanceOp,
    PrepareSource, Query, ReplicaStatement, Statement, TableLockType,
};
use crate::lexer::Tok;

/// Default number of histogram buckets.
const HISTOGRAM_BUCKETS: u32 = 100;
const HISTOGRAM_BUCKETS_MAX: u64 = 1024;
/// The largest number of a binary log file that RESET accepts.
const BINLOG_NUMBER_MAX: u64 = 2_000_000_000;

impl Parser<'_> {
    /// Parses one statement, excluding its semicolon.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for statements such as CLONE.
    pub fn statement(&mut self) -> Result<Statement> {
        if self.is(Tok::LParen) {
            return Ok(Statement::Query(Box::new(self.query()?)));
        }
        if !self.is(Tok::Word) {
            return Err(self.error());
        }
        let word = self.bytes(self.tok);
        let mut upper = [0u8; 12];
        if word.len() > upper.len() {
            return Err(self.error());
        }
        let upper = &mut upper[..word.len()];
        upper.copy_from_slice(word);
        upper.make_ascii_uppercase();
        match &*upper {
            b"SELECT" | b"VALUES" | b"TABLE" => self.query_statement(None),
            b"INSERT" | b"REPLACE" => self.insert(),
            b"UPDATE" => self.update(None),
            b"DELETE" => self.delete(None),
            b"WITH" => self.with_statement(),
            b"SET" => self.set(),
            b"BEGIN" | b"START" => self.begin(),
            b"COMMIT" | b"ROLLBACK" | b"SAVEPOINT" | b"RELEASE" => self.transaction_end(),
            b"SHOW" if self.next_is("TRANSACTIONS") => self.show_transactions(),
            b"SHOW" => self.show(),
            b"EXPLAIN" | b"DESCRIBE" | b"DESC" => self.explain(),
            b"USE" => {
                self.bump();
                Ok(Statement::Use(self.stored_name()?))
            }
            b"CREATE" => self.create(),
            b"ALTER" => self.alter(),
            b"DROP" => self.drop(),
            b"RENAME" => self.rename(),
            b"TRUNCATE" => {
                self.bump();
                self.eat_kw("TABLE");
                Ok(Statement::TruncateTable(self.object_name()?))
            }
            b"LOAD" if self.next_is("INDEX") => self.key_cache(MaintenanceOp::PreloadKeys),
            b"CACHE" => self.key_cache(MaintenanceOp::AssignToKeyCache),
            b"LOAD" => self.load_data(),
            b"GRANT" => self.grant(),
            b"REVOKE" => self.revoke(),
            _ => self.other_statement(&String::from_utf8_lossy(upper)),
        }
    }

    fn query_statement(&mut self, with: Option<crate::ast::With>) -> Result<Statement> {
        let query: Query = self.query_after_with(with)?;
        Ok(Statement::Query(Box::new(query)))
    }

    /// `WITH … SELECT | UPDATE | DELETE`
    fn with_statement(&mut self) -> Result<Statement> {
        let with = Some(self.with_clause()?);
        if self.is_kw("UPDATE") {
            self.update(with)
        } else if self.is_kw("DELETE") {
            self.delete(with)
        } else {
            self.query_statement(with)
        }
    }

    fn other_statement(&mut self, word: &str) -> Result<Statement> {
        match word {
            "PREPARE" | "EXECUTE" | "DEALLOCATE" => self.prepared(word),
            "DO" => {
                self.bump();
                Ok(Statement::Do(self.comma_list(|p| {
                    let expr = p.expr()?;
                    if p.eat_kw("AS") {
                        p.ident_or_string()?;
                    }
                    Ok(expr)
                })?))
            }
            "ADMIN" => self.admin(),
            "FLASHBACK" if self.next_is("TRANSACTION") => self.flashback_transaction(),
            "SPLIT" => self.split_table(),
            "BACKUP" | "RESTORE" | "EXPORT" => self.backup(word),
            "RECOVER" | "FLASHBACK" => self.recover_table(word == "FLASHBACK"),
            "KILL" => {
                self.bump();
                let query = self.eat_any(&["CONNECTION", "QUERY"]) == Some("QUERY");
                Ok(Statement::Kill(Kill { query, id: self.expr()? }))
            }
            "LOCK" | "UNLOCK" => self.lock_tables(word == "LOCK"),
            "FLUSH" => self.flush(),
            "ANALYZE" | "CHECK" | "CHECKSUM" | "OPTIMIZE" | "REPAIR" => self.maintenance(word),
            "HELP" => {
                self.bump();
                Ok(Statement::Help(self.ident_or_string()?))
            }
            "SHUTDOWN" => {
                self.bump();
                Ok(Statement::Shutdown)
            }
            "XA" => self.xa(),
            "CALL" => self.call_statement(),
            "SIGNAL" | "RESIGNAL" => self.signal(word == "RESIGNAL"),
            "GET" => self.get_diagnostics(),
            "PURGE" if self.next_is("BINARY") || self.next_is("MASTER") => self.purge_binary_logs(),
            "PURGE" => self.purge_recycle_bin(),
            "RESET" if self.next_is("PERSIST") => self.reset_persist(),
            "RESET" => self.reset_binary_logs(),
            "HANDLER" => self.table_handler(),
            "CHANGE" => self.change_replication(),
            "STOP" => {
                self.bump();
                self.start_or_stop_replica(ReplicaStatement::Stop)
            }
            "INSTALL" | "UNINSTALL" | "BINLOG" | "CLONE" | "IMPORT" | "RESTART" => self.unsupported(word),
            _ => Err(self.error()),
        }
    }

    fn begin(&mut self) -> Result<Statement> {
        let mut begin = Begin::default();
        if self.eat_kw("BEGIN") {
            self.eat_kw("WORK");
            return Ok(Statement::Begin(begin));
        }
        self.bump();
        if self.is_any(&["REPLICA", "SLAVE", "GROUP_REPLICATION"]) {
            return self.start_or_stop_replica(ReplicaStatement::Start);
        }
        self.expect_kw("TRANSACTION")?;
        while self.is_any(&["READ", "WITH"]) {
            if self.eat_kw("READ") {
                begin.read_only =
                    Some(self.eat_any(&["ONLY", "WRITE"]).ok_or_else(|| self.error())? == "ONLY");
                if begin.read_only == Some(true) && self.eat_kw("AS") {
                    self.expect_kws(&["OF", "TIMESTAMP"])?;
                    begin.as_of = Some(self.expr()?);
                }
            } else {
                self.expect_kws(&["WITH", "CONSISTENT", "SNAPSHOT"])?;
                begin.consistent_snapshot = true;
            }
            if !self.eat(Tok::Comma) {
                break;
            }
        }
        Ok(Statement::Begin(begin))
    }

    fn transaction_end(&mut self) -> Result<Statement> {
        if self.eat_kw("SAVEPOINT") {
            return Ok(Statement::Savepoint(self.ident()?));
        }
        if self.eat_kw("RELEASE") {
            self.expect_kw("SAVEPOINT")?;
            return Ok(Statement::ReleaseSavepoint(self.ident()?));
        }
        let commit = self.upper_word()? == "COMMIT";
        self.eat_kw("WORK");
        if !commit && self.eat_kw("TO") {
            self.eat_kw("SAVEPOINT");
            return Ok(Statement::RollbackTo(self.ident()?));
        }
        let mut end = EndTransaction::default();
        if self.eat_kw("AND") {
            let no = self.eat_kw("NO");
            self.expect_kw("CHAIN")?;
            end.chain = Some(!no);
        }
        if self.is_kw("NO") || self.is_kw("RELEASE") {
            let no = self.eat_kw("NO");
            self.expect_kw("RELEASE")?;
            end.release = Some(!no);
        }
        Ok(if commit { Statement::Commit(end) } else { Statement::Rollback(end) })
    }

    fn prepared(&mut self, word: &str) -> Result<Statement> {
        self.bump();
        if word == "DEALLOCATE" {
            self.expect_kw("PREPARE")?;
            return Ok(Statement::Deallocate { name: self.ident()? });
        }
        let name = self.ident()?;
        if word == "PREPARE" {
            self.expect_kw("FROM")?;
            let source = match self.tok.kind {
                Tok::UserVar => {
                    let token = self.bump();
                    PrepareSource::UserVar(self.user_var_name(token)?)
                }
                Tok::Str => {
                    self.record_secret(Secret::Statement);
                    PrepareSource::Text(self.string_bytes()?)
                }
                _ => return Err(self.error()),
            };
            return Ok(Statement::Prepare { name, source });
        }
        let using = if self.eat_kw("USING") {
            self.comma_list(|p| {
                let token = p.expect(Tok::UserVar)?;
                p.user_var_name(token)
            })?
        } else {
            Vec::new()
        };
        Ok(Statement::Execute { name, using })
    }

    fn lock_tables(&mut self, lock: bool) -> Result<Statement> {
        self.bump();
        if self.eat_kw("INSTANCE") {
            if lock {
                self.expect_kws(&["FOR", "BACKUP"])?;
            }
            return Ok(Statement::LockInstance { lock });
        }
        if self.eat_any(&["TABLES", "TABLE"]).is_none() {
            return Err(self.error());
        }
        if !lock {
            return Ok(Statement::UnlockTables);
        }
        Ok(Statement::LockTables(self.comma_list(|p| {
            let name = p.object_name()?;
            let alias = if p.is_kw("LOW_PRIORITY") { None } else { p.table_alias()? };
            p.eat_kw("LOW_PRIORITY");
            let lock = match p.eat_any(&["READ", "WRITE"]) {
                Some("READ") if p.eat_kw("LOCAL") => TableLockType::ReadLocal,
                Some("READ") => TableLockType::Read,
                Some(_) => TableLockType::Write,
                None => return Err(p.error()),
            };
            Ok((name, alias, lock))
        })?))
    }

    fn flush(&mut self) -> Result<Statement> {
        self.bump();
        let local = self.eat_any(&["NO_WRITE_TO_BINLOG", "LOCAL"]).is_some();
        if self.eat_any(&["TABLES", "TABLE"]).is_some() {
            let at_name = self.is_ident();
            let names = if at_name { self.object_names()? } else { Vec::new() };
            let read_lock = self.eat_kws(&["WITH", "READ", "LOCK"]) || self.eat_kws(&["FOR", "EXPORT"]);
            return Ok(Statement::Flush { local, targets: vec![FlushTarget::Tables { names, read_lock }] });
        }
        let targets = self.comma_list(|p| {
            let mut text = p.upper_word()?;
            while p.is(Tok::Word) {
                text.push(' ');
                text.push_str(&p.upper_word()?);
            }
            Ok(match text.as_str() {
                "PRIVILEGES" => FlushTarget::Privileges,
                "STATUS" => FlushTarget::Status,
                _ => FlushTarget::Other(text),
            })
        })?;
        Ok(Statement::Flush { local, targets })
    }

    /// `PURGE {BINARY | MASTER} LOGS {TO 'file' | BEFORE datetime}`
    fn purge_binary_logs(&mut self) -> Result<Statement> {
        self.bump();
        if self.eat_any(&["BINARY", "MASTER"]).is_none() {
            return Err(self.error());
        }
        self.expect_kw("LOGS")?;
        let purge = match self.eat_any(&["TO", "BEFORE"]) {
            Some("TO") => BinlogStatement::PurgeTo(self.string()?),
            Some(_) => BinlogStatement::PurgeBefore(self.expr()?),
            None => return Err(self.error()),
        };
        Ok(Statement::Binlog(Box::new(purge)))
    }

    /// `RESET PERSIST [[IF EXISTS] name]`
    fn reset_persist(&mut self) -> Result<Statement> {
        self.expect_kws(&["RESET", "PERSIST"])?;
        let if_exists = self.eat_if_exists()?;
        let name = if if_exists || self.is_ident() { Some(self.ident()?) } else { None };
        Ok(Statement::ResetPersist { if_exists, name })
    }

    /// `RESET [REPLICA,] {BINARY LOGS AND GTIDS | MASTER} [TO number]`, `RESET REPLICA ALL`
    fn reset_binary_logs(&mut self) -> Result<Statement> {
        self.bump();
        // `mysqladmin refresh` also resets the relay log, which Rutile does not have.
        if self.eat_any(&["REPLICA", "SLAVE"]).is_some() && !self.eat(Tok::Comma) {
            return if self.eat_kw("ALL") {
                self.for_channel(ReplicaStatement::Reset)
            } else {
                self.unsupported("RESET REPLICA without ALL")
            };
        }
        match self.eat_any(&["BINARY", "MASTER"]) {
            Some("BINARY") => self.expect_kws(&["LOGS", "AND", "GTIDS"])?,
            Some(_) => {}
            None => return self.unsupported("RESET"),
        }
        let number = if self.eat_kw("TO") { self.unsigned()? } else { 1 };
        if !(1..=BINLOG_NUMBER_MAX).contains(&number) {
            return Err(rutile_error::Error::BinlogNumberOutOfRange { number, max: BINLOG_NUMBER_MAX });
        }
        Ok(Statement::Binlog(Box::new(BinlogStatement::Reset { first_number: number as u32 })))
    }

    /// `UPDATE HISTOGRAM ON columns [WITH n BUCKETS] [AUTO | MANUAL UPDATE] | DROP HISTOGRAM ON columns`
    fn histogram_clause(&mut self) -> Result<Option<HistogramClause>> {
        let Some(action) = self.eat_any(&["UPDATE", "DROP"]) else { return Ok(None) };
        self.expect_kws(&["HISTOGRAM", "ON"])?;
        let columns = self.comma_list(Self::ident)?;
        if action == "DROP" {
            return Ok(Some(HistogramClause { columns, buckets: None }));
        }
        if self.is_kw("USING") {
            return self.unsupported("UPDATE HISTOGRAM … USING DATA");
        }
        let mut buckets = HISTOGRAM_BUCKETS;
        if self.eat_kw("WITH") {
            let number = self.unsigned()?;
            self.expect_kw("BUCKETS")?;
            if !(1..=HISTOGRAM_BUCKETS_MAX).contains(&number) {
                return Err(rutile_error::Error::ValueOutOfRange {
                    kind: "Number of buckets",
                    expression: "ANALYZE TABLE".to_owned(),
                });
            }
            buckets = number as u32;
        }
        if self.eat_any(&["AUTO", "MANUAL"]).is_some() {
            self.expect_kw("UPDATE")?;
        }
        Ok(Some(HistogramClause { columns, buckets: Some(buckets) }))
    }

    /// `CACHE INDEX tables IN DEFAULT | LOAD INDEX INTO CACHE tables`. Only MyISAM has key caches, so the
    /// lists of partitions and indexes are not kept.
    fn key_cache(&mut self, verb: MaintenanceOp) -> Result<Statement> {
        self.bump();
        let is_preload = verb == MaintenanceOp::PreloadKeys;
        self.expect_kw("INDEX")?;
        if is_preload {
            self.expect_kws(&["INTO", "CACHE"])?;
        }
        let tables = self.comma_list(|p| {
            let name = p.object_name()?;
            if p.eat_kw("PARTITION") {
                p.paren_list(Self::ident_any)?;
            }
            if p.eat_any(&["INDEX", "KEY"]).is_some() {
                p.paren_list(Self::ident_any)?;
            }
            if is_preload {
                p.eat_kws(&["IGNORE", "LEAVES"]);
            }
            Ok(name)
        })?;
        if !is_preload {
            self.expect_kw("IN")?;
            let name = self.ident_any()?;
            if !name.eq_ignore_ascii_case("default") {
                return Err(rutile_error::Error::UnknownKeyCache { name });
            }
        }
        Ok(Statement::TableMaintenance { verb, tables })
    }

    fn maintenance(&mut self, word: &str) -> Result<Statement> {
        self.bump();
        let local = self.eat_any(&["NO_WRITE_TO_BINLOG", "LOCAL"]).is_some();
        if self.eat_any(&["TABLE", "TABLES"]).is_none() {
            return Err(self.error());
        }
        let tables = self.object_names()?;
        if word == "ANALYZE" {
            let histogram = self.histogram_clause()?;
            return Ok(Statement::Analyze(Analyze { local, tables, histogram }));
        }
        while self.eat_any(&["QUICK", "FAST", "MEDIUM", "EXTENDED", "CHANGED", "USE_FRM"]).is_some()
            || self.eat_kws(&["FOR", "UPGRADE"])
        {}
        let op = match word {
            "CHECK" => MaintenanceOp::Check,
            "CHECKSUM" => MaintenanceOp::Checksum,
            "OPTIMIZE" => MaintenanceOp::Optimize,
            _ => MaintenanceOp::Repair,
        };
        Ok(Statement::TableMaintenance { verb: op, tables })
    }
}
