//! Parses the statements that control replication, in both of MySQL's spellings.

use rutile_error::Result;

use crate::ast::{ObjectName, ReplicaStatement, ReplicationFilter, SourceOption, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// `CHANGE {REPLICATION SOURCE | MASTER} TO …`, `CHANGE REPLICATION FILTER …`
    pub fn change_replication(&mut self) -> Result<Statement> {
        self.bump();
        if self.eat_kws(&["REPLICATION", "FILTER"]) {
            let filters = self.comma_list(Self::replication_filter)?;
            return self.for_channel(ReplicaStatement::ChangeFilter(filters));
        }
        if !self.eat_kw("MASTER") {
            self.expect_kws(&["REPLICATION", "SOURCE"])?;
        }
        self.expect_kw("TO")?;
        let options = self.comma_list(Self::source_option)?;
        self.for_channel(ReplicaStatement::ChangeSource(options))
    }

    fn replication_filter(&mut self) -> Result<ReplicationFilter> {
        let name = self.upper_word()?;
        Ok(match name.as_str() {
            "REPLICATE_DO_DB" => ReplicationFilter::DoDatabases(self.filter_list(Self::ident)?),
            "REPLICATE_DO_TABLE" => ReplicationFilter::DoTables(self.filter_list(Self::qualified_table)?),
            "REPLICATE_IGNORE_TABLE" => {
                ReplicationFilter::IgnoreTables(self.filter_list(Self::qualified_table)?)
            }
            _ => return self.unsupported(&name),
        })
    }

    /// `= ([item, …])`
    fn filter_list<T>(&mut self, item: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        self.expect(Tok::Eq)?;
        self.expect(Tok::LParen)?;
        let items = if self.is(Tok::RParen) { Vec::new() } else { self.comma_list(item)? };
        self.expect(Tok::RParen)?;
        Ok(items)
    }

    /// `database.table`
    fn qualified_table(&mut self) -> Result<ObjectName> {
        let name = self.object_name()?;
        if name.schema.is_some() { Ok(name) } else { Err(self.error()) }
    }

    fn source_option(&mut self) -> Result<SourceOption> {
        let name = self.upper_word()?;
        self.expect(Tok::Eq)?;
        Ok(match name.replace("MASTER", "SOURCE").as_str() {
            "SOURCE_HOST" => SourceOption::Host(self.string()?),
            "SOURCE_PORT" => SourceOption::Port(self.unsigned()?),
            "SOURCE_USER" => SourceOption::User(self.string()?),
            "SOURCE_PASSWORD" => SourceOption::Password(self.password()?),
            "SOURCE_SSL" => SourceOption::Ssl(self.unsigned()? != 0),
            "SOURCE_SSL_CA" => SourceOption::SslCa(self.string()?),
            "SOURCE_SSL_VERIFY_SERVER_CERT" => SourceOption::SslVerifyServerCert(self.unsigned()? != 0),
            "GET_SOURCE_PUBLIC_KEY" => self.unsigned().map(|_| SourceOption::GetPublicKey)?,
            "SOURCE_LOG_FILE" => SourceOption::LogFile(self.string()?),
            "SOURCE_LOG_POS" => SourceOption::LogPos(self.unsigned()?),
            "SOURCE_AUTO_POSITION" => SourceOption::AutoPosition(self.unsigned()? != 0),
            "SOURCE_GTID_SET" => SourceOption::GtidSet(self.string()?),
            "COPY_THREADS" => SourceOption::CopyThreads(self.unsigned()?),
            "COPY_RANGE_ROWS" => SourceOption::CopyRangeRows(self.unsigned()?),
            "COPY_ROWS_PER_SECOND" => SourceOption::CopyRowsPerSecond(self.unsigned()?),
            "ACCEPT_CHANGED_TEXT" => SourceOption::AcceptChangedText(self.unsigned()? != 0),
            "COPY_ACCOUNTS" => SourceOption::CopyAccounts(self.unsigned()? != 0),
            "IGNORE_LOWER_CASE_TABLE_NAMES" => SourceOption::IgnoreLowerCaseTableNames(self.unsigned()? != 0),
            _ => return self.unsupported(&name),
        })
    }

    /// Parses the rest of `{START | STOP} {REPLICA | SLAVE}` after its first word.
    pub fn start_or_stop_replica(&mut self, statement: ReplicaStatement) -> Result<Statement> {
        if self.is_kw("GROUP_REPLICATION") {
            return self.unsupported("GROUP_REPLICATION");
        }
        self.eat_any(&["REPLICA", "SLAVE"]).ok_or_else(|| self.error())?;
        match self.eat_any(&["IO_THREAD", "RELAY_THREAD", "SQL_THREAD", "UNTIL", "USER", "PASSWORD"]) {
            Some(option) => self.unsupported(option),
            None => self.for_channel(statement),
        }
    }

    /// Parses the rest of `ADMIN verb REPLICA …` after its first word, if it is such a statement.
    pub fn admin_replica(&mut self) -> Result<Option<Statement>> {
        let statement = if self.eat_kws(&["HOLD", "REPLICA"]) {
            ReplicaStatement::Hold { until: if self.eat_kw("UNTIL") { Some(self.string()?) } else { None } }
        } else if self.eat_kws(&["RELEASE", "REPLICA"]) {
            ReplicaStatement::Release
        } else if self.eat_kws(&["CHECK", "REPLICA", "SOURCE"]) {
            ReplicaStatement::CheckSource { identity: self.string()? }
        } else if self.eat_kws(&["ALLOW", "REPLICA", "WRITES"]) {
            ReplicaStatement::AllowWrites
        } else if self.eat_kws(&["RECOPY", "REPLICA", "TABLE"]) {
            ReplicaStatement::Recopy(self.comma_list(Self::qualified_table)?)
        } else if self.eat_kws(&["UNPUBLISH", "REPLICA", "TABLE"]) {
            ReplicaStatement::Unpublish(self.qualified_table()?)
        } else if self.eat_kws(&["PUBLISH", "REPLICA", "TABLE"]) {
            ReplicaStatement::Publish(self.qualified_table()?)
        } else {
            return Ok(None);
        };
        Ok(Some(Statement::Replica(Box::new(statement))))
    }

    /// Ends a statement with `[FOR CHANNEL '']`. Only the default channel exists.
    pub fn for_channel(&mut self, statement: ReplicaStatement) -> Result<Statement> {
        if self.eat_kws(&["FOR", "CHANNEL"]) && !self.string()?.is_empty() {
            return self.unsupported("named replication channels");
        }
        Ok(Statement::Replica(Box::new(statement)))
    }
}
