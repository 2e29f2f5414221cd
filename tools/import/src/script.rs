//! Runs the statements of a MySQL dump in order. Rows are loaded concurrently on separate connections.

use std::path::Path;
use std::sync::Arc;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_mariadb::{DumpTranslator, SESSION_SETUP};
use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, Tok, VERSION_NUMBER};
use rutile_parser::text::editor::TokenEditor;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{
    CHUNK_BYTES, PendingLoads, TRIGGERS_OFF, TableLoad, TableName, column_encodings, connect_like,
    disable_triggers, statement,
};
use rutile_transfer::remote::client_error;
use rutile_types::{Charset, SqlMode};

use super::Import;
use super::sql_reader::{DumpItem, SqlReader};
use super::values::{ParsedRow, row};

const ER_TRG_ALREADY_EXISTS: u16 = 1359;
const ER_CANNOT_USER: u16 = 1396;
/// The number of tokens that are read to classify a statement, and to find the `sql_mode` that it sets.
const HEAD_TOKENS_MAX: usize = 256;

/// Runs a dump on one control connection.
pub struct DumpRunner {
    import: Arc<Import>,
    control: Conn,
    load: Option<TableLoad>,
    /// Loads whose input has been read completely.
    pending: PendingLoads,
    /// The `rutile_source_version` of the control connection.
    source_version: u32,
}

/// The class of a statement, which determines how the import treats it.
enum StatementKind {
    /// Creates or drops a table, a view or a database.
    Definition {
        object: ObjectKind,
        name: Vec<String>,
        creates: bool,
    },
    /// Does not depend on any table that is being loaded.
    Setting,
    /// Locks tables or toggles keys, which bulk loads do not need.
    Ignored,
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectKind {
    Database,
    Table,
    View,
}

impl DumpRunner {
    /// Opens the control connection with `database` selected.
    ///
    /// # Errors
    ///
    /// Fails if the control connection cannot be opened.
    pub async fn new(import: &Arc<Import>, database: &str) -> Result<DumpRunner> {
        let mut control = import.server.connect(database).await?;
        // This needs a privilege, whose absence matters only when a table with triggers is loaded.
        let _ = control.query_drop(TRIGGERS_OFF).await;
        if import.plan.needs_setup {
            control.query_drop(SESSION_SETUP).await?;
        }
        Ok(DumpRunner {
            import: Arc::clone(import),
            control,
            load: None,
            pending: PendingLoads::default(),
            source_version: 0,
        })
    }

    /// Runs a file whose default database is `database`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed, or a statement fails.
    pub async fn run(&mut self, path: &Path, database: &str) -> Result<()> {
        let mut text = SqlReader::open(path, &self.import.progress)?;
        let mut translator = self.import.plan.translator(path, database, &mut text)?;
        // The version comments of a dump are addressed to the server that loads it.
        let is_foreign =
            text.server_version()?.is_some_and(|line| !line.contains("rutile") && !line.contains("TiDB"));
        let version = if is_foreign || translator.is_some() { VERSION_NUMBER } else { 0 };
        if std::mem::replace(&mut self.source_version, version) != version {
            self.control.query_drop(format!("SET rutile_source_version = {version}")).await?;
        }
        loop {
            let result = match text.next()? {
                DumpItem::End => return Ok(()),
                DumpItem::Statement(statement) => {
                    let executed = match &mut translator {
                        Some(translator) => self.execute_translated(&statement, translator, &mut text).await,
                        None => self.execute(&statement, text.options).await,
                    };
                    executed.map_err(|error| text.add_location(error))?;
                    self.follow_settings(&statement, &mut text).await
                }
                DumpItem::Rows { table, .. }
                    if translator.as_ref().is_some_and(|it| it.skips_rows(&table)) =>
                {
                    text.skip_rows()
                }
                DumpItem::Rows { table, columns, replaces } => {
                    self.rows(&mut text, table, columns, replaces).await
                }
            };
            result.map_err(|error| text.add_location(error))?;
        }
    }

    /// Waits for all loads to finish.
    ///
    /// # Errors
    ///
    /// Returns the error of the first load that failed.
    pub async fn finish(mut self) -> Result<()> {
        self.finish_loads().await?;
        let _ = self.control.disconnect().await;
        Ok(())
    }

    /// Lets `text` split the next statements as the server will parse them, if `statement` may have changed
    /// `sql_mode` or the character set. A statement could otherwise seem to end within a string or comment,
    /// whose rest would run as statements.
    async fn follow_settings(&mut self, statement: &[u8], text: &mut SqlReader) -> Result<()> {
        let first = Lexer::new(statement, text.options).next_token();
        let verb = &statement[first.start..first.end];
        if verb.eq_ignore_ascii_case(b"SET") || verb.eq_ignore_ascii_case(b"EXECUTE") {
            let query =
                "SELECT CAST(@@session.sql_mode AS BINARY), CAST(@@character_set_client AS BINARY) LIMIT 1";
            let (modes, charset): (String, String) =
                self.control.query_first(query).await?.unwrap_or_default();
            text.options = ParseOptions::from_sql_mode(SqlMode::parse(&modes).unwrap_or_default())
                .with_source_version(VERSION_NUMBER)
                .with_charset(Charset::from_name(&charset).unwrap_or(Charset::Utf8mb4));
        }
        Ok(())
    }

    async fn finish_loads(&mut self) -> Result<()> {
        self.end_load().await?;
        self.pending.wait_until(0).await
    }

    async fn execute_translated(
        &mut self,
        statement: &[u8],
        translator: &mut DumpTranslator,
        text: &mut SqlReader,
    ) -> Result<()> {
        let translation = translator
            .translate(statement, &mut text.options)
            .map_err(|error| Error::Import(error.to_string()))?;
        for statement in &translation.statements {
            self.execute(statement, text.options).await?;
        }
        Ok(())
    }

    async fn execute(&mut self, statement: &[u8], options: ParseOptions) -> Result<()> {
        let mut head = TokenEditor::with_limit(statement.to_vec(), options, HEAD_TOKENS_MAX);
        match classify(&head) {
            StatementKind::Ignored => return Ok(()),
            StatementKind::Definition { object, name, creates } => {
                let name = match object {
                    ObjectKind::Database => name.concat(),
                    ObjectKind::Table | ObjectKind::View => self.name(name).await?.to_string(),
                };
                if creates {
                    self.import.names.add(&name)?
                } else {
                    self.import.names.check(&name)?
                }
                self.import.claim(&name)?;
                match object {
                    ObjectKind::Table if self.import.checkpoint.contains(&name) => return Ok(()),
                    ObjectKind::Table => self.end_load().await?,
                    ObjectKind::Database if creates => {}
                    ObjectKind::Database | ObjectKind::View => self.finish_loads().await?,
                }
            }
            StatementKind::Setting => {
                if let Some(name) = head.name(1).filter(|_| head.is(0, "USE")) {
                    self.import.used_names.add(name)?;
                }
                remove_obsolete_mode(&mut head);
                return Ok(self.control.query_drop(head.statement()).await?);
            }
            StatementKind::Other => self.finish_loads().await?,
        }
        match self.control.query_drop(statement).await {
            // The triggers of the tables that an earlier run imported still exist, and so do the accounts.
            Err(mysql_async::Error::Server(error))
                if matches!(error.code, ER_TRG_ALREADY_EXISTS | ER_CANNOT_USER) && self.import.is_resumed =>
            {
                Ok(())
            }
            result => Ok(result?),
        }
    }

    async fn name(&mut self, mut name: Vec<String>) -> Result<TableName> {
        let table = name.pop().unwrap_or_default();
        let database = match name.pop() {
            Some(database) => database,
            None => {
                let current = self.control.query_first::<Option<String>, _>("SELECT DATABASE()").await;
                let current = current.map_err(|error| client_error(&error))?.flatten();
                current
                    .ok_or_else(|| Error::Import("no database selected; choose one with --database".into()))?
            }
        };
        Ok(TableName { database, table })
    }

    /// Loads the rows of an INSERT or REPLACE statement.
    async fn rows(
        &mut self,
        text: &mut SqlReader,
        table: Vec<String>,
        columns: Vec<String>,
        replaces: bool,
    ) -> Result<()> {
        let name = self.name(table).await?;
        self.import.used_names.add(&name)?;
        if self.import.checkpoint.contains(&name.to_string()) {
            return text.take_statement().map(drop);
        }
        // Only the session that has defined the grant tables sees them, and its FLUSH PRIVILEGES makes the
        // accounts.
        if self.import.names.case.same_database(&name.database, "mysql") {
            let verb = if replaces { "REPLACE" } else { "INSERT" };
            let list: Vec<_> = columns.iter().map(|name| rutile_parser::ast::quote_name(name)).collect();
            let mut statement =
                format!("{verb} INTO {} ({}) VALUES ", name.quoted(), list.join(", ")).into_bytes();
            statement.extend(text.take_statement()?);
            return self.control.query_drop(&statement[..]).await.map_err(|error| client_error(&error));
        }
        let is_same_load =
            |load: &TableLoad| load.name == name && (columns.is_empty() || columns == load.columns);
        if !self.load.as_ref().is_some_and(is_same_load) {
            self.end_load().await?;
            self.begin_load(name, columns, replaces).await?;
        }
        let Some(load) = &mut self.load else { return Ok(()) };
        load.mark(text.location());
        loop {
            let mut consumed = 0;
            let mut parsed = ParsedRow::Incomplete;
            let mut tokens = text.tokens(0);
            while load.lines.len() < CHUNK_BYTES {
                parsed = row(&mut tokens, &load.encodings, &mut load.lines);
                let (ParsedRow::Row(end) | ParsedRow::LastRow(end)) = parsed else { break };
                consumed = end;
                load.rows += 1;
                if parsed == ParsedRow::LastRow(end) {
                    break;
                }
            }
            text.advance(consumed);
            if load.lines.len() >= CHUNK_BYTES && !load.send().await {
                // Finishing the load reports the actual error.
                return self.end_load().await.and(Err(Error::Import("the server aborted the load".into())));
            }
            match parsed {
                ParsedRow::Row(_) => {}
                ParsedRow::LastRow(_) => return Ok(()),
                ParsedRow::Incomplete if text.is_eof() => {
                    return Err(text.error("unexpected end of file in an INSERT statement"));
                }
                ParsedRow::Incomplete => text.fill()?,
                ParsedRow::Unsupported => {
                    let columns: Vec<_> =
                        load.columns.iter().map(|name| rutile_parser::ast::quote_name(name)).collect();
                    let mut rest =
                        format!("INSERT INTO {} ({}) VALUES ", load.name.quoted(), columns.join(", "))
                            .into_bytes();
                    rest.extend(text.take_statement()?);
                    load.deferred.push(rest);
                    return Ok(());
                }
            }
        }
    }

    async fn begin_load(&mut self, name: TableName, mut columns: Vec<String>, replaces: bool) -> Result<()> {
        // Wait for a free job slot.
        self.pending.wait_until(self.import.jobs.saturating_sub(1)).await?;
        let (mut conn, charset) =
            connect_like(&mut self.control, &self.import.server, &name.database).await?;
        disable_triggers(&mut conn, &name).await?;
        let encodings = column_encodings(&mut conn, &name, &mut columns).await?;
        let statement = statement(&name, &columns, &encodings, &charset, replaces);
        self.load = Some(TableLoad::begin(conn, statement, name, columns, encodings, false));
        Ok(())
    }

    /// Ends the current table's input. Its load finishes in the background.
    async fn end_load(&mut self) -> Result<()> {
        let Some(load) = self.load.take() else { return Ok(()) };
        let import = Arc::clone(&self.import);
        self.pending.add(async move { import.finish(load).await });
        Ok(())
    }
}

/// Removes a mode with which MariaDB and MySQL 5.7 dump stored programs, and which no longer exists.
fn remove_obsolete_mode(sql: &mut TokenEditor) {
    const OBSOLETE: &str = "NO_AUTO_CREATE_USER";
    for at in 0..sql.end() {
        let Some(modes) = sql.name(at).filter(|_| sql.has_kind(at, Tok::Str)) else { continue };
        let kept = modes.split(',').filter(|mode| *mode != OBSOLETE).collect::<Vec<_>>().join(",");
        if kept != modes && SqlMode::parse(&kept).is_ok() {
            sql.replace(at..at + 1, &format!("'{kept}'"));
        }
    }
}

fn classify(sql: &TokenEditor) -> StatementKind {
    let toggles_keys = |at: usize| sql.is_any(at, &["DISABLE", "ENABLE"]) && sql.is(at + 1, "KEYS");
    let object = match (sql.word(0).as_str(), sql.word(1).as_str()) {
        ("lock" | "unlock", _) => return StatementKind::Ignored,
        ("alter", "table") if toggles_keys(sql.name_span(2).end) => return StatementKind::Ignored,
        // MariaDB 11 writes COMMIT after each table. The loads commit on their own connections.
        ("set" | "use" | "commit", _) => return StatementKind::Setting,
        ("create" | "drop", "database" | "schema") => ObjectKind::Database,
        ("create" | "drop", "table") => ObjectKind::Table,
        ("create" | "drop", "view") => ObjectKind::View,
        _ => return StatementKind::Other,
    };
    let name: Vec<String> = sql.name_span(2 + sql.condition_len(2)).filter_map(|at| sql.name(at)).collect();
    if name.is_empty() {
        return StatementKind::Other;
    }
    StatementKind::Definition { object, name, creates: sql.is(0, "CREATE") }
}
