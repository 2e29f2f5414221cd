//! Statement execution for a connection: streams result rows to the output buffer, receives LOAD DATA LOCAL
//! files and serves cursors. A client disconnect cancels the running statement.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use mysql_common::constants::{CapabilityFlags, StatusFlags};
use rutile_base::future::boxed;
use rutile_engine::session::{OkInfo, QueryResult, ResultSet, StatementRequest};
use rutile_engine::session::{ProcedureResult, ResultSink};
use rutile_engine::variables::SessionSettings;
use rutile_error::{Error, Result};
use rutile_executor::context::{LocalFileRequest, LocalFiles, ResultRows, RowBuffer, StatementContext};
use rutile_parser::ast::Statement;
use rutile_planner::plan::{Schema, SchemaRef};
use rutile_types::Datum;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::codec::PayloadReader;
use super::packet::PacketIo;
use super::response::{write_columns, write_end, write_eof, write_ok};
use super::resultset::{BatchWriter, RowFormat, localize, normalize, write_single_row};
use crate::connection_state::{Conn, Cursor};
use crate::error::ConnectionError;

type ConnResult<T> = std::result::Result<T, ConnectionError>;

impl Conn {
    /// Runs one statement and appends its response. `more` signals to the client that another result follows.
    /// Returns whether the statement succeeded.
    pub(super) async fn run_statement(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
        format: RowFormat,
        more: bool,
    ) -> ConnResult<bool> {
        let started = match *statement {
            Statement::Call(_) | Statement::Execute { .. } => {
                boxed(|| self.start_call(statement, request, format)).await?
            }
            _ => self.start_statement(statement, request).await?,
        };
        match started {
            Ok(QueryResult::Ok(ok)) => {
                write_ok(&mut self.io, self.capabilities, 0, &Conn::with_more(ok, more));
                Ok(true)
            }
            Ok(QueryResult::Rows(result)) => self.send_rows(result, format, more).await,
            Err(error) => {
                self.error(&error);
                Ok(false)
            }
        }
    }

    /// Runs a statement up to the point where it produces rows, watching for a client disconnect.
    async fn start_statement(
        &mut self,
        statement: Arc<Statement>,
        mut request: StatementRequest,
    ) -> ConnResult<Result<QueryResult>> {
        if matches!(&*statement, Statement::LoadData(load) if load.local) {
            return Box::pin(self.load_local(statement, request)).await;
        }
        request.local_files = None;
        let connection = Arc::clone(self.session.connection());
        let execution = self.session.execute(statement, request);
        tokio::pin!(execution);
        tokio::select! {
            biased;
            result = &mut execution => return Ok(result),
            () = self.io.closed() => connection.mark_disconnected(),
        }
        // The client disconnected. Let the statement clean up and discard its result.
        let _ = execution.await;
        Err(client_disconnected())
    }

    /// Like [`Conn::start_statement`], for a statement that may run a procedure. Sends its result sets
    /// meanwhile.
    async fn start_call(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
        format: RowFormat,
    ) -> ConnResult<Result<QueryResult>> {
        let connection = Arc::clone(self.session.connection());
        let capabilities = self.capabilities;
        if !capabilities
            .intersects(CapabilityFlags::CLIENT_MULTI_RESULTS | CapabilityFlags::CLIENT_MULTI_STATEMENTS)
        {
            return self.start_statement(statement, request).await;
        }
        let (sender, results) = mpsc::channel(1);
        let execution = async {
            self.session.set_result_sink(ResultSink::Client(sender));
            let result = self.session.execute(statement, request).await;
            self.session.set_result_sink(ResultSink::Refused);
            result
        };
        let transfer = async {
            let sent = connection
                .ended
                .run_until_cancelled(send_results(&mut self.io, results, format, capabilities))
                .await;
            sent.unwrap_or_else(|| Err(client_disconnected())).inspect_err(|_| connection.mark_disconnected())
        };
        let (result, transferred) = tokio::join!(execution, transfer);
        transferred.map(|()| result)
    }

    /// Runs LOAD DATA LOCAL while receiving its file.
    async fn load_local(
        &mut self,
        statement: Arc<Statement>,
        mut request: StatementRequest,
    ) -> ConnResult<Result<QueryResult>> {
        let is_enabled = self.shared.instance.globals().get("local_infile").is_none_or(|value| value.is_on())
            || self.session.connection().is_applier();
        if !is_enabled || !self.capabilities.contains(CapabilityFlags::CLIENT_LOCAL_FILES) {
            return Ok(Err(Error::LocalInfileDisabled));
        }
        let (files, requested) = LocalFiles::channel();
        request.local_files = Some(files);
        let connection = Arc::clone(self.session.connection());
        let settings = self.session.settings();
        let finished = CancellationToken::new();
        let execution = async {
            let result = self.session.execute(statement, request).await;
            finished.cancel();
            result
        };
        let transfer = async {
            let received = tokio::select! {
                biased;
                () = connection.ended.cancelled() => Err(client_disconnected()),
                received = receive_file(&mut self.io, requested, &finished, &settings) => received,
            };
            let outcome = match received {
                Ok(()) => tokio::select! {
                    biased;
                    () = finished.cancelled() => Ok(()),
                    () = self.io.closed() => Err(client_disconnected()),
                },
                failure => failure,
            };
            outcome.inspect_err(|_| connection.mark_disconnected())
        };
        let (result, transferred) = tokio::join!(execution, transfer);
        transferred.map(|()| result)
    }

    /// Sends a result set.
    async fn send_rows(&mut self, result: ResultSet, format: RowFormat, more: bool) -> ConnResult<bool> {
        let ResultSet { schema, rows, context } = result;
        let connection = Arc::clone(self.session.connection());
        let charset = self.session.settings().results;
        let mut sender = RowSender { schema, format, charset, sent: 0, capabilities: self.capabilities };
        let mut status = self.session.status();
        status.set(StatusFlags::SERVER_MORE_RESULTS_EXISTS, more);
        let streamed = {
            let streaming = sender.stream(&mut self.io, rows, status, &context);
            tokio::pin!(streaming);
            tokio::select! {
                biased;
                streamed = &mut streaming => streamed,
                () = context.cancel.cancelled() => Ok(Err(Error::QueryInterrupted)),
            }
        };
        let (outcome, io_error) = match streamed {
            Ok(outcome) => (outcome, None),
            Err(error) => {
                connection.kill_query();
                (Err(Error::QueryInterrupted), Some(error))
            }
        };
        let finished = self.session.finish_rows(context, sender.sent, outcome).await;
        if let Some(error) = io_error {
            return Err(error.into());
        }
        match finished {
            Ok(ok) => {
                write_end(&mut self.io, self.capabilities, &Conn::with_more(ok, more));
                Ok(true)
            }
            Err(error) => {
                self.error(&error);
                Ok(false)
            }
        }
    }

    /// Executes a SELECT and buffers its rows for COM_STMT_FETCH.
    pub(super) async fn open_cursor(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
    ) -> ConnResult<()> {
        if matches!(*statement, Statement::Call(_)) {
            return self.run_statement(statement, request, RowFormat::Binary, false).await.map(drop);
        }
        let id = request.prepared.unwrap_or_default();
        let ResultSet { schema, rows, context } = match self.start_statement(statement, request).await? {
            Ok(QueryResult::Rows(result)) => result,
            Ok(QueryResult::Ok(ok)) => {
                write_ok(&mut self.io, self.capabilities, 0, &ok);
                return Ok(());
            }
            Err(error) => {
                self.error(&error);
                return Ok(());
            }
        };
        let buffered = tokio::select! {
            biased;
            buffered = rows.buffer(&context.memory) => buffered,
            () = context.cancel.cancelled() => Err(Error::QueryInterrupted),
            () = self.io.closed() => Err(Error::QueryInterrupted),
        };
        let (buffer, outcome) = match buffered {
            Ok(buffer) => (buffer, Ok(())),
            Err(error) => (RowBuffer::new(&context.memory), Err(error)),
        };
        let mut ok = match self.session.finish_rows(context, buffer.rows(), outcome).await {
            Ok(ok) => ok,
            Err(error) => {
                self.error(&error);
                return Ok(());
            }
        };
        let charset = self.session.settings().results;
        write_columns(&mut self.io, &schema, charset);
        ok.status.insert(StatusFlags::SERVER_STATUS_CURSOR_EXISTS);
        write_end(&mut self.io, self.capabilities, &ok);
        if let Some(state) = self.statements.get_mut(&id) {
            state.cursor = Some(Cursor { schema, rows: buffer.into_cursor() });
        }
        Ok(())
    }

    /// Handles COM_STMT_FETCH: sends the next rows of a cursor.
    pub(super) async fn fetch(&mut self, body: &Bytes) -> ConnResult<()> {
        let mut reader = PayloadReader::new(body);
        let (Ok(id), Ok(count)) = (reader.u32(), reader.u32()) else {
            self.error(&Error::MalformedPacket);
            return Ok(());
        };
        if let Err(error) = self.session.prepared().get(id, "mysqld_stmt_fetch") {
            self.error(&error);
            return Ok(());
        }
        let charset = self.session.settings().results;
        let zone = self.session.settings().time_zone.clone();
        let capabilities = self.capabilities;
        let open_cursor = self.statements.get_mut(&id).and_then(|state| state.cursor.take());
        let Some(mut cursor) = open_cursor else {
            self.error(&Error::NoOpenCursor { id });
            return Ok(());
        };
        let schema = Arc::clone(&cursor.schema);
        let mut sender = RowSender { schema, format: RowFormat::Binary, charset, sent: 0, capabilities };
        let mut remaining = count as usize;
        while remaining > 0 {
            let sent = match cursor.rows.next_rows(remaining) {
                Ok(Some((batch, rows))) => {
                    remaining -= rows.len();
                    sender.send(&mut self.io, batch, rows, &zone).await?
                }
                Ok(None) => break,
                Err(error) => Err(error),
            };
            if let Err(error) = sent {
                self.error(&error);
                return Ok(());
            }
        }
        let mut ok = self.session.command_ok();
        // SERVER_STATUS_LAST_ROW_SENT is set only when a fetch runs past the last row.
        let exhausted = remaining > 0;
        ok.status.insert(if exhausted {
            StatusFlags::SERVER_STATUS_LAST_ROW_SENT
        } else {
            StatusFlags::SERVER_STATUS_CURSOR_EXISTS
        });
        write_end(&mut self.io, self.capabilities, &ok);
        if !exhausted && let Some(state) = self.statements.get_mut(&id) {
            state.cursor = Some(cursor);
        }
        Ok(())
    }
}

/// Sends the result sets of a procedure until it ends. Each announces a further result, at least the status
/// of CALL.
async fn send_results(
    io: &mut PacketIo,
    mut results: mpsc::Receiver<ProcedureResult>,
    format: RowFormat,
    capabilities: CapabilityFlags,
) -> ConnResult<()> {
    loop {
        let next = tokio::select! {
            biased;
            next = results.recv() => next,
            () = io.closed() => return Err(client_disconnected()),
        };
        let Some(ProcedureResult { result, status, warnings, charset, reservation }) = next else {
            return Ok(());
        };
        // The sender accounts for the rows from here on.
        drop(reservation);
        let ResultSet { schema, rows, context } = result;
        let status = status | StatusFlags::SERVER_MORE_RESULTS_EXISTS;
        let mut sender = RowSender { schema, format, charset, sent: 0, capabilities };
        if let Err(error) = sender.stream(io, rows, status, &context).await? {
            return Err(std::io::Error::other(error).into());
        }
        write_end(io, capabilities, &OkInfo { status, warnings, ..OkInfo::default() });
        io.flush().await?;
    }
}

fn client_disconnected() -> ConnectionError {
    ConnectionError::Io(std::io::ErrorKind::ConnectionAborted.into())
}

/// Returns the next batch, or an I/O error if the client disconnects while it is being computed.
async fn next_batch(
    io: &PacketIo,
    stream: &mut BoxStream<'static, Result<RecordBatch>>,
) -> std::io::Result<Result<Option<RecordBatch>>> {
    tokio::select! {
        biased;
        next = stream.next() => Ok(next.transpose()),
        () = io.closed() => Err(std::io::ErrorKind::ConnectionAborted.into()),
    }
}

/// Writes the rows of one result set to the client.
struct RowSender {
    schema: SchemaRef,
    format: RowFormat,
    charset: Option<(rutile_types::Charset, u16)>,
    sent: u64,
    capabilities: CapabilityFlags,
}

impl RowSender {
    /// Sends the column definitions and the rows. The first batch is computed before anything is written, so
    /// most errors are sent without a partial result set.
    async fn stream(
        &mut self,
        io: &mut PacketIo,
        rows: ResultRows,
        status: StatusFlags,
        context: &StatementContext,
    ) -> std::io::Result<Result<()>> {
        // Accounts for the memory of batches waiting on a slow client.
        let mut reservation = context.memory.reserve();
        match rows {
            ResultRows::Single(row) => {
                let mut values = row.into_values();
                reservation.force_resize(values.iter().filter_map(Datum::as_bytes).map(<[u8]>::len).sum());
                self.begin(io, status);
                let charset = self.charset.map(|(charset, _)| charset);
                let columns = &self.schema.columns;
                localize(&mut values, columns, &context.eval.time_zone);
                write_single_row(&values, columns, self.format, charset, io.begin_packet());
                io.end_packet();
                self.sent += 1;
                io.flush_if_large().await?;
            }
            ResultRows::Batches(batches) => {
                reservation.force_resize(batches.iter().map(RecordBatch::get_array_memory_size).sum());
                self.begin(io, status);
                for batch in &batches {
                    if let Err(error) =
                        self.send(io, batch, 0..batch.num_rows(), &context.eval.time_zone).await?
                    {
                        return Ok(Err(error));
                    }
                }
            }
            ResultRows::Stream(mut stream) => {
                let mut next = next_batch(io, &mut stream).await?;
                if let Err(error) = next {
                    return Ok(Err(error));
                }
                self.begin(io, status);
                loop {
                    let batch = match next {
                        Ok(Some(batch)) => batch,
                        Ok(None) => break,
                        Err(error) => return Ok(Err(error)),
                    };
                    reservation.force_resize(batch.get_array_memory_size());
                    if let Err(error) =
                        self.send(io, &batch, 0..batch.num_rows(), &context.eval.time_zone).await?
                    {
                        return Ok(Err(error));
                    }
                    next = next_batch(io, &mut stream).await?;
                }
            }
        }
        Ok(Ok(()))
    }

    fn begin(&self, io: &mut PacketIo, status: StatusFlags) {
        write_columns(io, &self.schema, self.charset);
        if !self.capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF) {
            write_eof(io, status, 0);
        }
    }

    async fn send(
        &mut self,
        io: &mut PacketIo,
        batch: &RecordBatch,
        rows: std::ops::Range<usize>,
        zone: &rutile_types::TimeZone,
    ) -> std::io::Result<Result<()>> {
        let schema: &Schema = &self.schema;
        let normalized = match normalize(batch, &schema.columns, zone) {
            Ok(normal) => normal,
            Err(error) => return Ok(Err(error)),
        };
        let arrays = normalized.as_deref().unwrap_or(batch.columns());
        let charset = self.charset.map(|(charset, _)| charset);
        let writer = match BatchWriter::new(arrays, &schema.columns, self.format, charset) {
            Ok(writer) => writer,
            Err(error) => return Ok(Err(error)),
        };
        for row in rows {
            writer.write_row(row, io.begin_packet());
            io.end_packet();
            self.sent += 1;
            io.flush_if_large().await?;
        }
        Ok(Ok(()))
    }
}

/// Waits for the statement to request its file, asks the client for it and forwards the chunks up to the
/// terminating empty packet. The client cannot be stopped, so chunks are discarded once the statement has
/// `finished`.
async fn receive_file(
    io: &mut PacketIo,
    requested: oneshot::Receiver<LocalFileRequest>,
    finished: &CancellationToken,
    settings: &SessionSettings,
) -> ConnResult<()> {
    let Some(Ok(request)) = finished.run_until_cancelled(requested).await else { return Ok(()) };
    let out = io.begin_packet();
    out.push(0xfb);
    out.extend_from_slice(&settings.client_charset.encode(&request.path));
    io.end_packet();
    io.flush().await?;
    loop {
        let chunk = io.read().await?;
        let is_last = chunk.is_empty();
        let _ = finished.run_until_cancelled(request.chunks.send(chunk)).await;
        if is_last {
            return Ok(());
        }
    }
}
