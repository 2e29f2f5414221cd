//! One client's session: relays its bytes, keeps its [`Ledger`], and replaces its link when that ends.
//!
//! The proxy understands only one MySQL packet, the client's request for TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rutile_net::client_certificate::TlsSession;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Sleep, timeout};

use crate::Proxy;
use crate::frames::{Outbox, poll_read_with, violation};
use crate::ledger::{Ending, Ledger};
use crate::link::Link;
use crate::protocol::{
    Availability, ClientTls, DATA_BYTES_MAX, FRAME_BYTES_MAX, Mobility, Refusal, ToProxy, ToServer,
};
use crate::registry::{Order, SessionHandle};
use crate::servers::{ConnectError, Server, Servers};

/// Time for the TLS handshake with a client, and `net_write_timeout` during its login.
const LOGIN_STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a client's commands may wait for a move that is not necessary.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after a failed move before the next is tried.
const MOVE_BACKOFF: Duration = Duration::from_secs(5);
const PACKET_HEADER_BYTES: usize = 4;
/// The size of a request for TLS with its header, and the capability that marks it.
const TLS_REQUEST_BYTES: usize = PACKET_HEADER_BYTES + 32;
const CLIENT_SSL: u32 = 0x800;

/// The reason why relaying has stopped.
enum Event {
    /// The client has asked for TLS with this packet.
    StartTls(Vec<u8>),
    /// The session can move without losing anything, and should.
    Move(Arc<Server>),
    LinkEnded(Ending),
    /// The session has ended, and the client gets the rest of the output.
    Closed,
    /// The client's connection has failed, or it reads nothing.
    ClientLost,
}

/// The connection of a client.
struct Client {
    stream: Box<dyn rutile_net::Stream>,
    outbox: Outbox,
    /// The start of the first packet, until it is clear whether that asks for TLS.
    first_packet: Option<Vec<u8>>,
    has_ended: bool,
    write_timeout: Duration,
    /// Runs while the client takes no output.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Client {
    /// Writes the output. Fails once the client has taken nothing for `write_timeout`.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let before = self.outbox.pending_bytes();
        let flushed = self.outbox.poll_flush(&mut self.stream, cx);
        if flushed.is_ready() || self.outbox.pending_bytes() < before {
            self.stall = None;
        }
        if flushed.is_pending() {
            let stall = self.stall.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.write_timeout)));
            return stall.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()));
        }
        flushed
    }

    async fn close(mut self) {
        if std::future::poll_fn(|cx| self.poll_flush(cx)).await.is_ok() {
            let _ = timeout(LOGIN_STEP_TIMEOUT, self.stream.shutdown()).await;
        }
    }
}

struct Session {
    proxy: Arc<Proxy>,
    handle: Arc<SessionHandle>,
    client: Client,
    link: Link,
    ledger: Ledger,
    /// Whether the server knows that the client has closed its side.
    has_sent_end: bool,
    /// Whether a command has ended on this link.
    has_run_command: bool,
}

/// Sends an ERR packet in place of the greeting.
pub async fn refuse(mut stream: TcpStream, refusal: &Refusal) {
    let mut payload = vec![0xff];
    payload.extend_from_slice(&(refusal.code as u16).to_le_bytes());
    payload.extend_from_slice(format!("#{}{}", refusal.sql_state, refusal.message).as_bytes());
    let packet = [&(payload.len() as u32).to_le_bytes()[..], &payload].concat();
    let _ = timeout(LOGIN_STEP_TIMEOUT, stream.write_all(&packet)).await;
}

/// Serves a client until its connection closes.
pub async fn serve(proxy: Arc<Proxy>, handle: Arc<SessionHandle>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let link = match Box::pin(Link::open_anywhere(&proxy.servers, handle.client, None, None, None)).await {
        Ok(link) => link,
        Err(Some(ConnectError::Refused(refusal))) => return refuse(stream, &refusal).await,
        Err(_) => {
            let message = format!("The proxy cannot reach any node: {}", proxy.servers.failures().join("; "));
            return refuse(
                stream,
                &Refusal { is_final: false, code: 1105, sql_state: "HY000".into(), message },
            )
            .await;
        }
    };
    let client = Client {
        stream: Box::new(stream),
        outbox: Outbox::default(),
        first_packet: Some(Vec::new()),
        has_ended: false,
        write_timeout: LOGIN_STEP_TIMEOUT,
        stall: None,
    };
    let ledger = Ledger::default();
    let mut session =
        Session { proxy, handle, client, link, ledger, has_sent_end: false, has_run_command: false };
    session.publish_server(true);
    loop {
        let continues = match std::future::poll_fn(|cx| session.poll_relay(cx)).await {
            Event::StartTls(request) => Box::pin(session.start_tls(&request)).await.is_ok(),
            Event::Move(target) => {
                Box::pin(session.try_move(&target)).await;
                true
            }
            Event::LinkEnded(ending) => Box::pin(session.resume(ending)).await,
            Event::Closed => false,
            Event::ClientLost => return,
        };
        if !continues {
            session.publish_server(false);
            drop(session.link);
            return session.client.close().await;
        }
    }
}

impl Session {
    fn server(&self) -> &Arc<Server> {
        &self.link.seat.0
    }

    /// Tells the registry whether the session is on the server of its link, and discards its order.
    fn publish_server(&self, is_linked: bool) {
        let mut whereabouts = self.handle.whereabouts.lock();
        whereabouts.server = is_linked.then(|| Arc::clone(self.server()));
        whereabouts.order = None;
        self.handle.has_order.store(false, Ordering::Relaxed);
    }

    /// Moves bytes in both directions until something else must be done.
    fn poll_relay(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        self.handle.waker.register(cx.waker());
        loop {
            let mut has_progressed = false;
            while self.client.outbox.pending_bytes() < DATA_BYTES_MAX {
                let frames = &mut self.link.frames;
                let Poll::Ready(frame) = frames.reader.poll_frame(&mut frames.stream, cx, FRAME_BYTES_MAX)
                else {
                    break;
                };
                match frame.and_then(|frame| self.on_frame(frame)) {
                    Ok(None) => {}
                    Ok(Some(event)) => return Poll::Ready(event),
                    Err(_) => return Poll::Ready(Event::LinkEnded(Ending::Broken)),
                }
            }
            let was_full = self.client.outbox.pending_bytes() >= DATA_BYTES_MAX;
            if let Poll::Ready(Err(_)) = self.client.poll_flush(cx) {
                return Poll::Ready(Event::ClientLost);
            }
            has_progressed |= was_full && self.client.outbox.pending_bytes() < DATA_BYTES_MAX;
            if let Some(event) = self.obey() {
                return Poll::Ready(event);
            }
            if let Poll::Ready(event) = self.poll_input(cx) {
                if let Some(event) = event {
                    return Poll::Ready(event);
                }
                has_progressed = true;
            }
            self.send_input();
            // A failure also ends the frames, of which the last ones may still be unread.
            let frames = &mut self.link.frames;
            let _ = frames.outbox.poll_flush(&mut frames.stream, cx);
            if !has_progressed {
                return Poll::Pending;
            }
        }
    }

    fn on_frame(&mut self, frame: ToProxy) -> io::Result<Option<Event>> {
        match frame {
            ToProxy::Output(bytes) => {
                self.ledger.on_output();
                self.client.outbox.push_bytes(&bytes);
            }
            ToProxy::Checkpoint(checkpoint) => {
                self.client.write_timeout = Duration::from_secs(checkpoint.write_timeout_s);
                self.has_run_command |= checkpoint.answered > 0;
                if !self.ledger.is_logged_in() {
                    self.handle.is_logged_in.store(true, Ordering::Relaxed);
                }
                let output = self.ledger.on_checkpoint(checkpoint)?;
                self.client.outbox.push_bytes(&output);
                self.handle.set_mobility(self.ledger.mobility());
            }
            ToProxy::Read(offset) => self.ledger.on_read(offset)?,
            ToProxy::Permit(permit) => {
                self.ledger.on_permit(permit);
                self.proxy.metrics.permits.inc();
                self.link.frames.outbox.push_frame(ToServer::Grant(()));
            }
            ToProxy::Pin(()) => {
                self.ledger.on_pin();
                self.link.frames.outbox.push_frame(ToServer::Grant(()));
            }
            ToProxy::Home(home) => self.set_home(Some(home).filter(|home| *home != 0)),
            ToProxy::Leave(()) => {
                self.server().set_draining();
                return Ok(Some(Event::LinkEnded(Ending::Orderly)));
            }
            ToProxy::Close(()) => return Ok(Some(Event::Closed)),
            ToProxy::Status(_) | ToProxy::Refused(_) | ToProxy::Opened(()) => {
                return Err(violation("a link has got an unexpected frame"));
            }
        }
        Ok(None)
    }

    /// Records the home of the session's database. A session goes there at once, so that also a short one does.
    fn set_home(&mut self, home: Option<u64>) {
        let is_new = std::mem::replace(&mut self.handle.whereabouts.lock().home, home) != home;
        if is_new && home.is_some_and(|home| home != self.server().id) {
            let servers = self.proxy.servers.leased();
            let is_target = |server: &&Arc<Server>| {
                Some(server.id) == home && server.availability() == Availability::Ready
            };
            if let Some(target) = servers.iter().find(is_target).filter(|_| Servers::routes_home(&servers)) {
                self.handle.order(self.server(), Some(Order::Move(Arc::clone(target))));
            }
        }
    }

    /// Returns the event that carries out the session's order, if it can be carried out now.
    fn obey(&self) -> Option<Event> {
        let is_free =
            || self.ledger.is_idle_and_free() && self.client.outbox.is_flushed() && !self.client.has_ended;
        if self.proxy.moves_after_every_command && self.has_run_command && is_free() {
            let servers = self.proxy.servers.leased();
            let next = servers.iter().find(|server| server.id > self.server().id).or(servers.first());
            return next.cloned().map(Event::Move);
        }
        if !self.handle.has_order.load(Ordering::Acquire) {
            return None;
        }
        match self.handle.whereabouts.lock().order.as_ref()? {
            Order::Move(target) => is_free().then(|| Event::Move(Arc::clone(target))),
            Order::Desert => {
                self.ledger.can_resume(Ending::Broken).then_some(Event::LinkEnded(Ending::Broken))
            }
            Order::Abandon => Some(Event::LinkEnded(Ending::Broken)),
            Order::Stop => is_free().then_some(Event::Closed),
        }
    }

    /// Reads from the client, if there is room.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        let Session { client, ledger, .. } = self;
        let room = match &client.first_packet {
            // What follows a request for TLS belongs to the handshake.
            Some(start) if start.len() < PACKET_HEADER_BYTES => PACKET_HEADER_BYTES - start.len(),
            Some(start) => TLS_REQUEST_BYTES - start.len(),
            None => ledger.input_room(),
        };
        if client.has_ended || room == 0 {
            return Poll::Pending;
        }
        let take = |bytes: &[u8]| {
            match &mut client.first_packet {
                Some(start) => start.extend_from_slice(bytes),
                None => ledger.add_input(bytes),
            }
            bytes.len()
        };
        // A client that closes without a TLS alert causes an error.
        if std::task::ready!(poll_read_with(&mut client.stream, cx, room, take)).unwrap_or(0) == 0 {
            client.has_ended = true;
        }
        let Some(start) = client.first_packet.take_if(|start| is_tls_request(start).is_some()) else {
            return Poll::Ready(None);
        };
        self.handle.has_answered.store(true, Ordering::Relaxed);
        if is_tls_request(&start) == Some(true) {
            return Poll::Ready(Some(Event::StartTls(start)));
        }
        ledger.add_input(&start);
        Poll::Ready(None)
    }

    fn send_input(&mut self) {
        let outbox = &mut self.link.frames.outbox;
        while let Some(input) = self.ledger.take_unsent() {
            outbox.push_frame(ToServer::Input(input));
        }
        if self.client.has_ended && !self.has_sent_end && !self.ledger.has_unsent() {
            outbox.push_frame(ToServer::EndOfInput(()));
            self.has_sent_end = true;
        }
    }

    async fn start_tls(&mut self, request: &[u8]) -> io::Result<()> {
        let plain = std::mem::replace(&mut self.client.stream, Box::new(tokio::io::empty()));
        let stream = timeout(LOGIN_STEP_TIMEOUT, (self.proxy.tls)().accept(plain)).await??;
        let TlsSession { version, cipher, chain } =
            TlsSession::of(stream.get_ref().1).ok_or_else(|| violation("the handshake has no outcome"))?;
        let chain = chain.iter().map(|certificate| certificate.to_vec()).collect();
        self.client.stream = Box::new(stream);
        self.link.frames.outbox.push_frame(ToServer::Secured(ClientTls { version, cipher, chain }));
        self.ledger.add_input(request);
        Ok(())
    }

    /// Moves an idle session. Its link stays until the new server has accepted it, so a failure changes nothing.
    async fn try_move(&mut self, target: &Arc<Server>) {
        self.publish_server(false);
        self.has_run_command = false;
        let resumption = self.ledger.resumption(Ending::Orderly);
        assert!(resumption.is_some(), "an idle session that is not pinned can be resumed");
        // During the move, this session must not count towards the load of the old server. Otherwise more
        // sessions would be moved away from that server.
        let vacancy = Vacancy::new(self.server());
        let opened = Link::open(target, self.handle.client, resumption.as_ref(), MOVE_TIMEOUT).await;
        drop(vacancy);
        match opened {
            Ok(link) => {
                self.proxy.metrics.moves.inc();
                self.adopt(link, Ending::Orderly);
            }
            Err(error) => {
                tracing::debug!(client = %self.handle.client, address = target.address, %error, "a session cannot move");
                self.proxy.metrics.failed_moves.inc();
                self.handle.whereabouts.lock().stays_until = Some(Instant::now() + MOVE_BACKOFF);
                self.publish_server(true);
            }
        }
    }

    /// Continues a session whose link has ended. Returns false if the client's connection must close.
    async fn resume(&mut self, ending: Ending) -> bool {
        self.publish_server(false);
        if ending == Ending::Broken {
            // The server may only be slow. Once it notices this, it releases the session's locks.
            self.link.frames.stream = Box::new(tokio::io::empty());
        }
        if self.client.has_ended || !self.ledger.is_logged_in() {
            return false;
        }
        let client = self.handle.client;
        let Some(resumption) = self.ledger.resumption(ending) else {
            let is_pinned = self.ledger.mobility() == Mobility::Pinned;
            tracing::info!(%client, is_pinned, "closing a connection whose session cannot be resumed");
            self.proxy.metrics.lost_sessions.inc();
            return false;
        };
        let home = self.handle.whereabouts.lock().home;
        let suspect = Some(self.server().id);
        let opening = Link::open_anywhere(&self.proxy.servers, client, Some(&resumption), home, suspect);
        // A response that is already here need not wait for the new server.
        let flushing = async {
            let _ = std::future::poll_fn(|cx| self.client.poll_flush(cx)).await;
            std::future::pending().await
        };
        let opened = tokio::select! {
            opened = opening => opened,
            never = flushing => never,
        };
        match opened {
            Ok(link) => {
                self.proxy.metrics.resumptions.inc();
                self.adopt(link, ending);
                true
            }
            Err(error) => {
                let reason =
                    error.map_or_else(|| "no node is available".to_owned(), |error| error.to_string());
                tracing::warn!(%client, reason, "closing a connection whose session no node has resumed");
                self.proxy.metrics.lost_sessions.inc();
                false
            }
        }
    }

    fn adopt(&mut self, link: Link, ending: Ending) {
        self.ledger.on_resumed(ending);
        self.link = link;
        self.has_run_command = false;
        self.publish_server(true);
    }
}

/// Takes a session out of its server's count until it is dropped.
struct Vacancy(Arc<Server>);

impl Vacancy {
    fn new(server: &Arc<Server>) -> Vacancy {
        server.sessions.fetch_sub(1, Ordering::Relaxed);
        Vacancy(Arc::clone(server))
    }
}

impl Drop for Vacancy {
    fn drop(&mut self) {
        self.0.sessions.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns whether a client's first packet asks for TLS, or `None` if too little of it is known.
fn is_tls_request(start: &[u8]) -> Option<bool> {
    let (header, payload) = start.split_first_chunk::<PACKET_HEADER_BYTES>()?;
    if (u32::from_le_bytes(*header) & 0xff_ffff) as usize != TLS_REQUEST_BYTES - PACKET_HEADER_BYTES {
        return Some(false);
    }
    let capabilities = payload.first_chunk().filter(|_| start.len() == TLS_REQUEST_BYTES)?;
    Some(u32::from_le_bytes(*capabilities) & CLIENT_SSL != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_tls_is_recognized_once_it_is_complete() {
        let mut packet = [0; TLS_REQUEST_BYTES];
        packet[..6].copy_from_slice(&[32, 0, 0, 1, 0, 0x0a]);
        assert!((0..packet.len()).all(|length| is_tls_request(&packet[..length]).is_none()));
        assert_eq!(is_tls_request(&packet), Some(true));
        packet[5] = 0x02;
        assert_eq!(is_tls_request(&packet), Some(false));
        assert_eq!(is_tls_request(&[80, 0, 0, 1]), Some(false));
    }
}
