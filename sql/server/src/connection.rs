//! The lifecycle of a connection: login, then the command loop.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ahash::AHashMap;
use bytes::Bytes;
use futures::FutureExt;
use rutile_engine::instance::Counters;
use rutile_engine::instance::connection::ConnectionHandle;
use rutile_engine::instance::drain::Phase;
use rutile_engine::replica::Applier;
use rutile_engine::session::Session;
use rutile_engine::session::checkpoint::Mobility;
use rutile_error::Error;
use rutile_error::panic::panic_error;
use rutile_types::Charset;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::command::{COM_PING, is_validation, statement_of};
use super::compression::Algorithm;
use super::connection_state::proxied::{LoopEnd, Proxied};
use super::connection_state::{AfterCommand, ClientStatement, Conn};
use super::error::{ConnectionError, ExchangeError};
use super::input_memory::InputMemory;
use super::login::{Greeted, connect_timeout, host_name, log_in, log_in_applier, reject};
use super::packet::PacketIo;
use super::proxy;
use super::response::{write_error, write_ok};
use crate::error::PacketError;
use crate::input_memory::LOGIN_PAYLOAD_BYTES_MAX;
use crate::wait_limits::WaitLimits;

/// Serves one client until the connection closes. `applier` is given for the private port of the replication
/// job.
pub(super) async fn serve(
    shared: Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    applier: Option<Arc<Applier>>,
) {
    let _ = stream.set_nodelay(true);
    let timeout = connect_timeout(&shared);
    let limits =
        WaitLimits { read_timeout: timeout, write_timeout: timeout, ended: CancellationToken::new() };
    let mut io = PacketIo::new(stream, LOGIN_PAYLOAD_BYTES_MAX, limits);
    let counters = &shared.instance.counters;
    let connection = match shared.instance.connect(format!("{}:{}", host_name(peer), peer.port())) {
        Ok(connection) => connection,
        Err(error) => {
            Counters::increment(&counters.aborted_connects);
            return reject(&mut io, &error, Charset::Utf8mb4).await;
        }
    };
    io.limits.ended = connection.ended.clone();
    if let Some(conn) = Box::pin(establish(&shared, io, connection, peer, applier)).await {
        conn.serve_commands().await;
    }
}

/// Logs a client in, directly or through a proxy, or resumes a proxy's session. Returns `None` if the connection has
/// ended, or is the lease of a proxy.
async fn establish(
    shared: &Arc<Shared>,
    mut io: PacketIo,
    mut connection: Arc<ConnectionHandle>,
    mut peer: SocketAddr,
    applier: Option<Arc<Applier>>,
) -> Option<Conn> {
    let mut link = None;
    let mut charset = Charset::Utf8mb4;
    // The session of a proxy gets a second greeting, on its link.
    let logged_in = loop {
        let greeted = match &applier {
            Some(applier) => log_in_applier(shared, &mut io, &connection, applier).await.map(Greeted::Client),
            None => log_in(shared, &mut io, &connection, peer, &mut charset).await,
        };
        let caller = match greeted {
            Ok(Greeted::Client(logged_in)) => break logged_in,
            Ok(Greeted::Proxy(caller)) => caller,
            Err(reason) => {
                Counters::increment(&shared.instance.counters.aborted_connects);
                shared.instance.disconnect(connection.id);
                if let ExchangeError::Sql(error) = reason {
                    reject(&mut io, &error, charset).await;
                }
                return None;
            }
        };
        let limits = io.limits.clone();
        let mut opened = Box::pin(proxy::accept(shared, io, &connection, caller)).await?;
        let limits = WaitLimits { ended: opened.connection.ended.clone(), ..limits };
        io = PacketIo::proxied(Arc::clone(&opened.link), LOGIN_PAYLOAD_BYTES_MAX, limits);
        if let Some(login) = opened.login.take() {
            return Box::pin(proxy::resume(shared, io, opened, login)).await;
        }
        // A failure ends the login too.
        let _ = opened.link.accept_login().await;
        (link, connection, peer) = (Some(opened.link), opened.connection, opened.client);
    };
    let proxied = link.map(|link| Proxied::logged_in(link, connection.id, peer, &logged_in));
    let host = logged_in.login.host.clone();
    let mut session = Session::new(Arc::clone(&shared.instance), connection, logged_in.login);
    session.set_exemption(logged_in.exemption);
    let capabilities = logged_in.capabilities;
    let statements = AHashMap::new();
    let mut conn = Conn { shared: Arc::clone(shared), io, session, capabilities, host, statements, proxied };
    let locks = Arc::clone(&conn.session.connection().leased_locks);
    let admitted = async {
        if let Some(applier) = &applier {
            conn.session.become_applier(applier);
            return Ok(());
        }
        conn.session.admit(logged_in.database)?;
        conn.session.run_init_connect().await
    };
    match locks.fence(&shared.instance.catalog, admitted).await {
        Ok(()) => {
            let ok = conn.session.command_ok();
            write_ok(&mut conn.io, capabilities, 0, &ok);
            if conn.finish_login(logged_in.compression).await.is_ok() {
                return Some(conn);
            }
        }
        Err(error) => {
            write_error(&mut conn.io, &error, charset);
            let _ = conn.io.flush().await;
        }
    }
    conn.close(LoopEnd::Closed).await;
    None
}

impl Conn {
    /// Sends the response to the login, which is the last uncompressed packet.
    async fn finish_login(&mut self, compression: Option<Algorithm>) -> std::io::Result<()> {
        self.io.end_response().await?;
        let Some(algorithm) = compression else { return Ok(()) };
        self.session.connection().compression.get_or_init(|| (algorithm.name(), algorithm.level()));
        self.io.start_compression(algorithm)
    }

    async fn serve_commands(mut self) {
        let locks = Arc::clone(&self.session.connection().leased_locks);
        let catalog = Arc::clone(&self.shared.instance.catalog);
        let end = locks.fence(&catalog, self.run()).await;
        Box::pin(self.close(end)).await;
    }

    async fn run(&mut self) -> LoopEnd {
        let ended = self.session.connection().ended.clone();
        let instance = Arc::clone(&self.shared.instance);
        let drain = &instance.drain;
        let connected_at = std::time::Instant::now();
        // These futures outlive the commands, so that a command does not register and deregister them.
        let mut on_end = pin!(ended.cancelled());
        let mut on_closing = pin!(drain.closing.cancelled());
        let mut idle = pin!(tokio::time::sleep(Duration::ZERO));
        // The end of the last command other than a ping, which keeps the connection alive but not its
        // transaction.
        let mut active_at = Instant::now();
        let mut was_ping = false;
        loop {
            let settings = self.session.settings();
            let timeouts = self.session.begin_idle();
            let may_queue = !self.session.may_hold_locks();
            self.io.set_payload_bytes_max(settings.max_allowed_packet as usize);
            self.io.limits.read_timeout = timeouts.read;
            self.io.limits.write_timeout = timeouts.write;
            if self.proxied.is_some() && Box::pin(self.send_checkpoint()).await.is_err() {
                return LoopEnd::Closed;
            }
            self.io.begin_command(InputMemory::new(Arc::clone(self.session.connection()), may_queue));
            let now = Instant::now();
            if !was_ping {
                active_at = now;
            }
            let closes_at = now + timeouts.wait;
            let txn_limit = timeouts.idle_transaction.filter(|limit| active_at + *limit < closes_at);
            idle.as_mut().reset(txn_limit.map_or(closes_at, |limit| active_at + limit));
            let session = &self.session;
            let statements = &self.statements;
            let mobility = self.proxied.as_ref().map(|proxied| proxied.mobility);
            let has_unfinished_work = || {
                mobility != Some(Mobility::Free)
                    && (session.holds_resources() || statements.values().any(ClientStatement::is_pinned))
            };
            let drained = async {
                on_closing.as_mut().await;
                if !drain.has_reached(Phase::Aborting) && has_unfinished_work() {
                    std::future::pending::<()>().await;
                }
            };
            let (io, proxied) = (&mut self.io, &mut self.proxied);
            let next_command = async {
                if let Some(proxied) = proxied {
                    Box::pin(proxied.await_command(session)).await;
                }
                io.read().await
            };
            let payload = tokio::select! {
                biased;
                payload = next_command => Some(payload),
                () = &mut idle => None,
                () = &mut on_end => return LoopEnd::Closed,
                // No error is sent: pools recognize a closed connection, but pass error 1053 on.
                () = drained => return LoopEnd::Drained,
            };
            let payload = match (payload, txn_limit) {
                (Some(payload), _) => payload,
                (None, None) => Err(PacketError::TimedOut),
                (None, Some(limit)) => {
                    Box::pin(self.end_idle_transaction(limit, closes_at)).await;
                    return LoopEnd::Closed;
                }
            };
            let outcome = match payload {
                Ok(payload)
                    if drain.has_reached(Phase::Handover)
                        && (mobility == Some(Mobility::Free) || is_validation(&payload))
                        && !has_unfinished_work() =>
                {
                    return LoopEnd::Drained;
                }
                Ok(payload)
                    if instance.routing.must_move(connected_at, || is_validation(&payload))
                        && !has_unfinished_work()
                        && mobility.is_none()
                        && !session.connection().is_applier() =>
                {
                    return LoopEnd::Closed;
                }
                // After a stall, a command can arrive before the server has noticed the loss.
                Ok(_) if self.session.has_lost_locks().await => return LoopEnd::Closed,
                Ok(payload) => {
                    let command = payload.first().copied();
                    was_ping = command == Some(COM_PING);
                    let statement = mobility.and_then(|_| statement_of(&payload));
                    let result = AssertUnwindSafe(self.dispatch(payload)).catch_unwind().await;
                    self.save_statement(statement);
                    self.count_command(command);
                    result.unwrap_or_else(|panic| {
                        Err(ConnectionError::Panicked(panic_error("command", &*panic)))
                    })
                }
                Err(error) => Err(error.into()),
            };
            match outcome {
                Ok(AfterCommand::Continue) if !self.session.is_released() && !ended.is_cancelled() => {}
                Ok(_) => return LoopEnd::Closed,
                Err(error) => {
                    self.close_with(error).await;
                    return LoopEnd::Closed;
                }
            }
        }
    }

    /// Rolls back an idle transaction, and reports that in answer to the next command, because drivers take
    /// an unsolicited error for a lost connection. The connection must then close, so that nothing runs
    /// outside the transaction.
    async fn end_idle_transaction(&mut self, limit: Duration, closes_at: Instant) {
        let error = self.session.roll_back_idle_transaction(limit).await;
        let instance = Arc::clone(&self.shared.instance);
        let ended = self.session.connection().ended.clone();
        Counters::increment(&instance.counters.aborted_clients);
        tokio::select! {
            biased;
            _ = self.io.read() => {}
            () = tokio::time::sleep_until(closes_at) => {}
            () = ended.cancelled() => return,
            () = instance.drain.closing.cancelled() => return,
        }
        self.send_final_error(&error).await;
    }

    async fn dispatch(&mut self, payload: Bytes) -> Result<AfterCommand, ConnectionError> {
        if self.try_point_read(&payload) {
            self.io.end_response().await?;
            return Ok(AfterCommand::Continue);
        }
        self.command(payload).await
    }

    /// Reports the error that closes the connection to the client, if that is still possible.
    async fn close_with(&mut self, error: ConnectionError) {
        Counters::increment(&self.shared.instance.counters.aborted_clients);
        match error {
            ConnectionError::Packet(PacketError::TooLarge { .. }) => {
                self.send_final_error(&Error::PacketTooLarge).await;
                self.io.drain().await;
            }
            ConnectionError::Packet(PacketError::OutOfMemory) => {
                self.send_final_error(&Error::MemoryQuotaExceeded).await;
                self.io.drain().await;
            }
            ConnectionError::Packet(PacketError::OutOfOrder { .. }) => {
                self.send_final_error(&Error::PacketsOutOfOrder).await
            }
            ConnectionError::Packet(PacketError::CorruptFrame) => {
                self.send_final_error(&Error::UncompressFailed).await
            }
            ConnectionError::Packet(PacketError::TimedOut) => {
                self.send_final_error(&Error::IdleTimeout).await
            }
            ConnectionError::Panicked(error) if self.io.discard_response() => {
                self.send_final_error(&error).await
            }
            ConnectionError::Packet(PacketError::Io(_))
            | ConnectionError::Io(_)
            | ConnectionError::Panicked(_) => {}
        }
    }
}
