//! Dispatch of the MySQL protocol commands (`COM_*`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use mysql_common::constants::{CapabilityFlags, StatusFlags};
use rutile_base::Reservation;
use rutile_base::future::boxed;
use rutile_engine::session::{OkInfo, StatementRequest};
use rutile_error::{Error, Result};
use rutile_monitor::status::Counter;
use rutile_parser::ast::Statement;
use rutile_parser::lexer::Lexer;
use rutile_parser::text::charset::to_utf8;
use rutile_parser::text::shape::Shape;
use rutile_parser::{ParseOptions, Parsed};
use rutile_planner::plan::{DerivedParam, OutputColumn};
use rutile_types::Datum;

use super::codec::PayloadReader;
use super::handshake::{HandshakeResponse, decode_name};
use super::login::change_user;
use super::params::{Signature, decode_attributes, decode_execute, decode_long_data};
use super::response::{write_column, write_end, write_eof, write_field_list_column, write_ok};
use super::resultset::RowFormat;
use crate::connection_state::{AfterCommand, ClientStatement, Conn};
use crate::error::{ConnectionError, ExchangeError};

const COM_QUIT: u8 = 1;
const COM_INIT_DB: u8 = 2;
const COM_QUERY: u8 = 3;
const COM_FIELD_LIST: u8 = 4;
const COM_STATISTICS: u8 = 9;
const COM_PROCESS_INFO: u8 = 10;
const COM_PROCESS_KILL: u8 = 12;
const COM_DEBUG: u8 = 13;
pub(super) const COM_PING: u8 = 14;
const COM_CHANGE_USER: u8 = 17;
const COM_BINLOG_DUMP: u8 = 18;
const COM_REGISTER_REPLICA: u8 = 21;
const COM_STMT_PREPARE: u8 = 22;
const COM_STMT_EXECUTE: u8 = 23;
const COM_STMT_SEND_LONG_DATA: u8 = 24;
const COM_STMT_CLOSE: u8 = 25;
const COM_STMT_RESET: u8 = 26;
const COM_SET_OPTION: u8 = 27;
const COM_STMT_FETCH: u8 = 28;
const COM_BINLOG_DUMP_GTID: u8 = 30;
const COM_RESET_CONNECTION: u8 = 31;

const VALIDATION_QUERIES: [&str; 4] = ["SELECT 1", "SELECT 1 FROM DUAL", "SELECT 'x'", "DO 1"];

type Attributes = Arc<[(String, Datum)]>;
type CommandResult<T = AfterCommand> = std::result::Result<T, ConnectionError>;

impl Conn {
    /// Handles one command. Client errors are sent as ERR packets; an error returned from here closes the
    /// connection. The futures of the commands are boxed, so that idle connections do not hold their memory.
    pub(super) async fn command(&mut self, payload: Bytes) -> CommandResult {
        let Some(&command) = payload.first() else {
            self.error(&Error::MalformedPacket);
            self.io.end_response().await?;
            return Ok(AfterCommand::Continue);
        };
        let body = payload.slice(1..);
        match command {
            COM_QUIT => return Ok(AfterCommand::Close),
            COM_QUERY => match self.decode_query(body) {
                Ok((text, attributes)) => boxed(|| self.run_text(text, attributes)).await?,
                Err(error) => self.error(&error),
            },
            COM_STMT_EXECUTE => boxed(|| self.execute(body)).await?,
            COM_STMT_SEND_LONG_DATA => {
                self.long_data(&body);
                return Ok(AfterCommand::Continue);
            }
            COM_STMT_CLOSE => {
                if let Ok(id) = PayloadReader::new(&body).u32() {
                    self.statements.remove(&id);
                    self.session.close_prepared(id);
                }
                return Ok(AfterCommand::Continue);
            }
            COM_STMT_PREPARE => Box::pin(self.prepare(body)).await,
            COM_STMT_FETCH => Box::pin(self.fetch(&body)).await?,
            COM_CHANGE_USER => return Box::pin(self.change_user(&body)).await,
            COM_BINLOG_DUMP | COM_BINLOG_DUMP_GTID => {
                match Box::pin(self.session.admit_command()).await {
                    Ok(()) => Box::pin(self.dump(&body, command == COM_BINLOG_DUMP_GTID)).await?,
                    Err(error) => Box::pin(self.send_final_error(&error)).await,
                }
                return Ok(AfterCommand::Close);
            }
            COM_PROCESS_INFO => {
                Box::pin(self.run_text(Bytes::from_static(b"SHOW PROCESSLIST"), Arc::default())).await?
            }
            COM_STATISTICS => self.statistics(),
            _ => {
                let result = Box::pin(self.simple(command, &body)).await;
                self.respond_simple(command, result);
            }
        }
        self.io.end_response().await?;
        Ok(AfterCommand::Continue)
    }

    /// Reads a command that another server has run, and keeps only the parameter types that it binds. Returns
    /// whether it could be read.
    pub(super) async fn skip_command(&mut self) -> bool {
        self.io.set_payload_bytes_max(self.session.settings().max_allowed_packet as usize);
        let Ok(payload) = self.io.read().await else { return false };
        if payload.first() == Some(&COM_STMT_EXECUTE) {
            drop(self.decode_execution(&payload.slice(1..)));
        }
        self.save_statement(statement_of(&payload));
        true
    }

    /// Records the state of a prepared statement for the next checkpoint.
    pub(super) fn save_statement(&mut self, id: Option<u32>) {
        if let Some((proxied, id)) = self.proxied.as_mut().zip(id)
            && let Some(statement) = self.statements.get(&id)
        {
            proxied.on_statement_command(&self.session, id, statement);
        }
    }

    /// Adds a finished command and its traffic to the session's status counters.
    pub(super) fn count_command(&mut self, command: Option<u8>) {
        let (received, sent) = self.io.take_traffic();
        let counters = &mut self.session.connection().status.lock().counters;
        counters[Counter::BytesReceived] += received;
        counters[Counter::BytesSent] += sent;
        let counter = match command {
            None | Some(COM_QUERY | COM_QUIT | COM_PROCESS_INFO) => return,
            Some(COM_STMT_EXECUTE) => Counter::ComStmtExecute,
            Some(COM_STMT_PREPARE) => Counter::ComStmtPrepare,
            Some(COM_STMT_CLOSE) => Counter::ComStmtClose,
            Some(COM_STMT_FETCH) => Counter::ComStmtFetch,
            Some(COM_STMT_RESET) => Counter::ComStmtReset,
            Some(COM_STMT_SEND_LONG_DATA) => Counter::ComStmtSendLongData,
            Some(COM_INIT_DB) => Counter::ComChangeDb,
            Some(COM_FIELD_LIST) => Counter::ComShowFields,
            Some(COM_PROCESS_KILL) => Counter::ComKill,
            Some(COM_SET_OPTION) => Counter::ComSetOption,
            Some(_) => Counter::ComAdminCommands,
        };
        counters[counter] += 1;
    }

    /// Handles the commands whose response is just OK, EOF or an error.
    async fn simple(&mut self, command: u8, body: &Bytes) -> Result<()> {
        match command {
            COM_PING => Ok(()),
            COM_INIT_DB => {
                let name = decode_name(body, self.session.settings().client_charset);
                self.session.admit_command().await?;
                self.session.use_database(&name)
            }
            COM_RESET_CONNECTION => {
                self.statements.clear();
                self.session.reset().await
            }
            COM_STMT_RESET => self.reset_statement(body),
            COM_SET_OPTION => {
                let on = match PayloadReader::new(body).u16()? {
                    0 => true,
                    1 => false,
                    _ => return Err(Error::UnknownCommand),
                };
                self.capabilities.set(CapabilityFlags::CLIENT_MULTI_STATEMENTS, on);
                Ok(())
            }
            COM_PROCESS_KILL => {
                let id = u64::from(PayloadReader::new(body).u32()?);
                self.session.kill_connection(id).await
            }
            COM_FIELD_LIST => self.session.admit_command().await.and_then(|()| self.field_list(body)),
            COM_REGISTER_REPLICA => self.register_replica(body),
            COM_DEBUG => Ok(()),
            _ => Err(Error::UnknownCommand),
        }
    }

    fn respond_simple(&mut self, command: u8, result: Result<()>) {
        match result {
            Err(error) => self.error(&error),
            Ok(()) if matches!(command, COM_SET_OPTION | COM_DEBUG | COM_FIELD_LIST) => {
                let ok = self.session.command_ok();
                write_end(&mut self.io, self.capabilities, &ok);
            }
            Ok(()) => {
                let ok = self.session.command_ok();
                write_ok(&mut self.io, self.capabilities, 0, &ok);
            }
        }
    }

    /// Converts statement text to UTF-8.
    fn client_text(&self, mut text: Bytes) -> Bytes {
        // Some clients, such as mysqlslap, send the terminator of a C string, which MySQL ignores.
        if let Some(last) = text.iter().rposition(|byte| !byte.is_ascii_whitespace() && *byte != b';')
            && text[last] == 0
        {
            text.truncate(last);
        }
        let settings = self.session.settings();
        match to_utf8(&text, settings.parse.with_charset(settings.client_charset)) {
            Cow::Borrowed(_) => text,
            Cow::Owned(converted) => converted.into(),
        }
    }

    /// Splits the body of COM_QUERY into its text and its query attributes.
    fn decode_query(&self, mut text: Bytes) -> Result<(Bytes, Attributes)> {
        let mut attributes = Arc::default();
        if self.capabilities.contains(CapabilityFlags::CLIENT_QUERY_ATTRIBUTES) {
            attributes = decode_attributes(&mut text, self.session.settings().client_charset)?.into();
        }
        Ok((text, attributes))
    }

    /// Runs one statement, or several with `CLIENT_MULTI_STATEMENTS`.
    async fn run_text(&mut self, text: Bytes, attributes: Attributes) -> CommandResult<()> {
        let mut rest = self.client_text(text);
        let mut is_first = true;
        loop {
            let allows_multi = self.capabilities.contains(CapabilityFlags::CLIENT_MULTI_STATEMENTS);
            let shape =
                self.session.shape(&rest, false).filter(|shape| allows_multi || shape.end == rest.len());
            let cache = &self.session.instance().plan_cache;
            let (statement, mut request, _tree_memory) = match shape.map(|shape| cache.get(shape)) {
                Some(Ok(cached)) => {
                    if cached.shape.end == rest.len() && self.try_text_point_read(&cached, &rest) {
                        return Ok(());
                    }
                    let entry = Arc::clone(&cached.entry);
                    let request = StatementRequest {
                        text: rest.slice(..cached.shape.end),
                        parse_options: Some(cached.shape.options),
                        set_vars: Arc::clone(&entry.set_vars),
                        warnings: entry.warnings.clone(),
                        cached: Some(cached),
                        ..StatementRequest::default()
                    };
                    (Arc::clone(&entry.statement), request, None)
                }
                missed => match self.parse(&rest, missed.and_then(|missed| missed.err()), allows_multi) {
                    Ok(parsed) => parsed,
                    Err(error) => {
                        self.session.record_parse_error(&error);
                        self.error(&error);
                        return Ok(());
                    }
                },
            };
            request.attributes = Arc::clone(&attributes);
            let end = request.text.len();
            let more = request.text.len() < rest.len();
            request.is_whole_command = std::mem::take(&mut is_first) && !more;
            // A user of the source could hide a statement in a definition, in what only the source takes for
            // a comment. The replication job would run it with all privileges.
            if more && self.session.connection().is_applier() && !is_batched_by_applier(&statement) {
                self.error(&syntax_error(&rest, end));
                return Ok(());
            }
            let succeeded = self.run_statement(statement, request, RowFormat::Text, more).await?;
            if !more || !succeeded {
                return Ok(());
            }
            rest = rest.slice(end..);
        }
    }

    /// Parses the first statement of `text`, and gives it an entry in the plan cache if it has a `shape`.
    /// Also returns the charge for its syntax tree.
    fn parse(
        &self,
        text: &Bytes,
        shape: Option<Shape>,
        allows_multi: bool,
    ) -> Result<(Arc<Statement>, StatementRequest, Option<Reservation>)> {
        let parsed = self.session.parse_query(text)?;
        let memory = self.session.charge_tree(&parsed)?;
        let Parsed { statement, params, warnings, set_vars, end, .. } = parsed;
        if params > 0 {
            return Err(syntax_error(text, memchr::memchr(b'?', text).unwrap_or(0)));
        }
        if end < text.len() && !allows_multi {
            return Err(syntax_error(text, end));
        }
        let statement = Arc::new(statement);
        if let Some(shape) = shape.filter(|shape| shape.end == end) {
            self.session.instance().plan_cache.add_text(&shape, &statement, &set_vars, &warnings);
        }
        Ok((
            statement,
            StatementRequest {
                text: text.slice(..end),
                parse_options: Some(self.session.settings().parse),
                set_vars,
                warnings,
                ..StatementRequest::default()
            },
            memory,
        ))
    }

    async fn prepare(&mut self, text: Bytes) {
        if let Err(error) = self.session.admit_command().await {
            return self.error(&error);
        }
        // The statement keeps its text, which must not keep the input buffer.
        let text = Bytes::copy_from_slice(&self.client_text(text));
        let id = match self.session.prepare(text).await {
            Ok(id) => id,
            Err(error) => return self.error(&error),
        };
        let Some(prepared) = self.session.prepared().peek(id) else { return };
        let params = prepared.params;
        let columns = Arc::clone(&prepared.columns);
        let warnings = self.session.warning_count();
        let long_data = (0..params).map(|_| None).collect();
        self.statements.insert(id, ClientStatement { long_data, ..ClientStatement::default() });
        let out = self.io.begin_packet();
        out.push(0);
        out.extend_from_slice(&id.to_le_bytes());
        out.extend_from_slice(&(columns.len() as u16).to_le_bytes());
        out.extend_from_slice(&(params as u16).to_le_bytes());
        out.push(0);
        out.extend_from_slice(&warnings.to_le_bytes());
        self.io.end_packet();
        let settings = self.session.settings();
        let eof = !self.capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF);
        let status = self.session.status();
        if params > 0 {
            for index in 0..params {
                let derived = prepared.derived_params.get(index).and_then(Option::as_ref);
                let ty = derived.map_or_else(DerivedParam::default_type, |derived| derived.ty.clone());
                write_column(&mut self.io, &OutputColumn::computed(0, "?", ty), settings.results);
            }
            if eof {
                write_eof(&mut self.io, status, warnings);
            }
        }
        if !columns.is_empty() {
            columns.columns.iter().for_each(|column| write_column(&mut self.io, column, settings.results));
            if eof {
                write_eof(&mut self.io, status, warnings);
            }
        }
    }

    async fn execute(&mut self, body: Bytes) -> CommandResult<()> {
        match self.decode_execution(&body) {
            Ok((statement, request, cursor)) => {
                if cursor {
                    Box::pin(self.open_cursor(statement, request)).await
                } else {
                    self.run_statement(statement, request, RowFormat::Binary, false).await.map(|_| ())
                }
            }
            Err(error) => {
                self.session.record_parse_error(&error);
                self.error(&error);
                Ok(())
            }
        }
    }

    fn decode_execution(&mut self, body: &Bytes) -> Result<(Arc<Statement>, StatementRequest, bool)> {
        let id = PayloadReader::new(body).u32()?;
        let charset = self.session.settings().client_charset;
        let cached = self.session.cached_prepared(id);
        let prepared = self.session.prepared().get(id, "mysqld_stmt_execute")?;
        let state = self.statements.entry(id).or_default();
        state.cursor = None;
        if let Some(error) = state.long_data_error.take() {
            state.clear_long_data();
            return Err(error);
        }
        // Decoding consumes the long data.
        state.long_data_reservation = None;
        let with_attributes = self.capabilities.contains(CapabilityFlags::CLIENT_QUERY_ATTRIBUTES);
        let types = &mut state.types;
        let long_data = &mut state.long_data;
        let signature = Signature { count: prepared.params, derived: &prepared.derived_params };
        let execute = decode_execute(&body[4..], signature, types, long_data, charset, with_attributes)
            .inspect_err(|_| long_data.fill(None))?;
        let request = StatementRequest {
            text: prepared.text.clone(),
            parse_options: Some(prepared.parse_options),
            params: execute.params,
            date_params: execute.dates,
            set_vars: Arc::clone(&prepared.set_vars),
            prepared: Some(id),
            cached,
            attributes: execute.attributes.into(),
            is_whole_command: true,
            ..StatementRequest::default()
        };
        let statement = Arc::clone(&prepared.statement);
        let cursor = execute.cursor && matches!(&*statement, Statement::Query(_));
        Ok((statement, request, cursor))
    }

    /// Handles COM_STMT_SEND_LONG_DATA. It has no response, so errors are reported by the next execution.
    fn long_data(&mut self, body: &Bytes) {
        let Ok((id, parameter, chunk)) = decode_long_data(body) else { return };
        let limit = self.session.settings().max_allowed_packet as usize;
        let Some(state) = self.statements.get_mut(&id) else { return };
        match state.long_data.get_mut(parameter) {
            None => {
                state.long_data_error =
                    Some(Error::WrongArguments { to: "mysql_stmt_send_long_data".to_owned() })
            }
            Some(value) => {
                let value = value.get_or_insert_default();
                let reservation =
                    state.long_data_reservation.get_or_insert_with(|| self.session.reserve_memory());
                let charged = if value.len() + chunk.len() > limit {
                    Err(Error::LongDataTooLarge)
                } else {
                    reservation.grow(chunk.len()).map_err(Error::from)
                };
                match charged {
                    Ok(()) => value.extend_from_slice(chunk),
                    Err(error) => {
                        state.clear_long_data();
                        state.long_data_error = Some(error);
                    }
                }
            }
        }
    }

    fn reset_statement(&mut self, body: &Bytes) -> Result<()> {
        let id = PayloadReader::new(body).u32()?;
        self.session.prepared().get(id, "mysqld_stmt_reset")?;
        if let Some(state) = self.statements.get_mut(&id) {
            state.clear_long_data();
            state.long_data_error = None;
            state.cursor = None;
        }
        Ok(())
    }

    /// Handles COM_CHANGE_USER. The old session ends whether or not the new login succeeds.
    async fn change_user(&mut self, body: &Bytes) -> CommandResult {
        let changed = match HandshakeResponse::decode_change_user(body, self.capabilities) {
            Ok(response) => {
                change_user(&self.shared, &mut self.io, self.session.connection(), response, &self.host).await
            }
            Err(error) => Err(error.into()),
        };
        let result = match changed {
            Ok(logged_in) => {
                self.statements.clear();
                if let Some(proxied) = &mut self.proxied {
                    proxied.change_user(&logged_in);
                }
                self.session.set_exemption(logged_in.exemption);
                match self.session.change_user(logged_in.login).await {
                    Ok(()) => self.session.admit(logged_in.database),
                    failure => failure,
                }
            }
            Err(ExchangeError::Sql(error)) => Err(error),
            Err(ExchangeError::Disconnected) => return Ok(AfterCommand::Close),
        };
        let next = match &result {
            Ok(()) => {
                let ok = self.session.command_ok();
                write_ok(&mut self.io, self.capabilities, 0, &ok);
                AfterCommand::Continue
            }
            Err(error) => {
                self.error(error);
                AfterCommand::Close
            }
        };
        self.io.end_response().await?;
        Ok(next)
    }

    fn statistics(&mut self) {
        let instance = self.session.instance();
        let text = format!(
            "Uptime: {}  Threads: {}  Questions: {}  Slow queries: {}  Opens: 0  Flush tables: 0  Open tables: 0",
            instance.uptime_seconds(),
            instance.connection_count(),
            instance.status_counters()[Counter::Questions],
            instance.slow_log.queries.load(std::sync::atomic::Ordering::Relaxed),
        );
        self.io.write(text.as_bytes());
    }

    /// Handles COM_FIELD_LIST, which clients use for name completion.
    fn field_list(&mut self, body: &Bytes) -> Result<()> {
        let name =
            decode_name(PayloadReader::new(body).nul_or_rest(), self.session.settings().client_charset);
        let database = self.session.database().ok_or(Error::NoDatabase)?.to_owned();
        let table = self.session.table_to_list(name)?;
        let charset = self.session.settings().results;
        for (_, column) in table.visible_columns() {
            let described = OutputColumn {
                table: table.name.clone(),
                db: database.clone(),
                org_table: table.name.clone(),
                org_name: column.name.clone(),
                ..OutputColumn::computed(0, &column.name, column.ty.clone())
            };
            write_field_list_column(&mut self.io, &described, charset);
        }
        Ok(())
    }

    /// Sets `SERVER_MORE_RESULTS_EXISTS` in an OK packet.
    pub(super) fn with_more(mut ok: OkInfo, more: bool) -> OkInfo {
        ok.status.set(StatusFlags::SERVER_MORE_RESULTS_EXISTS, more);
        ok
    }
}

/// Returns the id of the prepared statement to which a command may add state.
pub(super) fn statement_of(payload: &[u8]) -> Option<u32> {
    match payload {
        [COM_STMT_EXECUTE | COM_STMT_SEND_LONG_DATA, body @ ..] => PayloadReader::new(body).u32().ok(),
        _ => None,
    }
}

/// Returns whether a command is a validation, with which pools test a connection before they hand it out.
/// Examples are COM_PING and `SELECT 1`.
pub(super) fn is_validation(payload: &[u8]) -> bool {
    match payload {
        [COM_PING] => true,
        // The optional prefix is an empty list of query attributes.
        [COM_QUERY, 0, 1, text @ ..] | [COM_QUERY, text @ ..] => {
            let first = Lexer::new(text, ParseOptions::default()).next_token();
            let text = text[first.start..].trim_ascii_end();
            let text = text.strip_suffix(b";").unwrap_or(text);
            VALIDATION_QUERIES.iter().any(|query| text.eq_ignore_ascii_case(query.as_bytes()))
        }
        _ => false,
    }
}

/// Returns whether the replication job may send further statements after this one in the same query.
fn is_batched_by_applier(statement: &Statement) -> bool {
    matches!(
        statement,
        Statement::Set(_)
            | Statement::Begin(_)
            | Statement::Savepoint(_)
            | Statement::RollbackTo(_)
            | Statement::Insert(_)
            | Statement::Update(_)
            | Statement::Delete(_)
    )
}

/// Returns a syntax error (1064) at byte `offset`.
fn syntax_error(text: &[u8], offset: usize) -> Error {
    let near = String::from_utf8_lossy(&text[offset..]).trim_start().chars().take(80).collect();
    Error::Parse { near, line: memchr::memchr_iter(b'\n', &text[..offset]).count() + 1 }
}

#[cfg(test)]
mod tests {
    use rutile_base::future::{assert_sizes, size_of_future};

    use super::*;

    #[test]
    fn future_of_a_command_is_small() {
        assert_sizes(&[("command", size_of_future(&|(conn, payload)| Conn::command(conn, payload)), 1200)]);
    }
}
