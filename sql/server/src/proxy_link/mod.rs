//! The link of one session: the frames between this server and the session's proxy.
//!
//! The connection's task reads input and writes output, while a commit, a stored function on another thread or KILL
//! may wait for a grant. Whoever waits reads the next frame, and wakes the others.

pub(crate) mod login_record;
pub(crate) mod seal;

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_engine::instance::connection::ConnectionHandle;
use rutile_engine::instance::proxied::{Permit, Pinning, ProxyLink};
use rutile_error::Error;
use rutile_net::Stream;
use rutile_net::client_certificate::TlsSession;
use rutile_proxy::frames::{FrameReader, FrameStream, Outbox, shrink_if_empty, violation};
use rutile_proxy::protocol::{
    self, ClientTls, Commit, DATA_BYTES_MAX, FRAME_BYTES_MAX, INPUT_WINDOW_BYTES, Resume,
    SMALL_FRAME_BYTES_MAX, ToProxy, ToServer,
};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Notify;

use self::seal::{COMMIT_KEY, Seal};

/// Time for which a server waits until the proxy has taken its last frame and closed the link.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a commit waits for its permit. A proxy does not answer while its client leaves an earlier result
/// unread.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the error for a proxy, or for one of its sessions, that this server does not accept.
pub(crate) fn refused(reason: &str) -> Error {
    Error::ProxyRefused { reason: reason.to_owned() }
}

/// The data received from the proxy.
#[derive(Default)]
struct Inbox {
    /// The input that has not been read.
    input: BytesMut,
    /// The offset of `input` in the stream.
    read: u64,
    /// The last offset that was reported to the proxy.
    reported: u64,
    has_input_ended: bool,
    grants: u64,
    tls: Option<TlsSession>,
    /// Whether the link has failed, or the proxy has closed it.
    is_closed: bool,
    /// Whether the proxy holds the permit of a commit, from which another server can answer the running command.
    has_recoverable_commit: bool,
}

struct Writer {
    stream: WriteHalf<Box<dyn Stream>>,
    outbox: Outbox,
    /// The number of frames that have asked for a grant.
    requests: u64,
}

/// See the module's documentation.
pub struct Link {
    lease: u64,
    pub(crate) seal: Seal,
    connection: Weak<ConnectionHandle>,
    /// Whether the proxy has proved who it is, so that it may assert client certificates.
    is_authenticated: bool,
    reader: tokio::sync::Mutex<(ReadHalf<Box<dyn Stream>>, FrameReader)>,
    writer: tokio::sync::Mutex<Writer>,
    inbox: Mutex<Inbox>,
    /// Notified after each change of the inbox.
    arrived: Notify,
    /// See [`ProxyLink::refresh`].
    pub(crate) refresh: Notify,
}

impl Link {
    pub(crate) fn new(
        frames: FrameStream,
        lease: u64,
        seal: Seal,
        connection: &Arc<ConnectionHandle>,
        is_authenticated: bool,
    ) -> Arc<Link> {
        let FrameStream { stream, reader, outbox } = frames;
        let (read_half, stream) = tokio::io::split(stream);
        Arc::new(Link {
            lease,
            seal,
            connection: Arc::downgrade(connection),
            is_authenticated,
            reader: tokio::sync::Mutex::new((read_half, reader)),
            writer: tokio::sync::Mutex::new(Writer { stream, outbox, requests: 0 }),
            inbox: Mutex::default(),
            arrived: Notify::new(),
            refresh: Notify::new(),
        })
    }

    /// Receives the frame that follows the login of a resumed session.
    pub(crate) async fn receive_state(&self) -> io::Result<Resume> {
        let (stream, reader) = &mut *self.reader.lock().await;
        match reader.next(stream, FRAME_BYTES_MAX).await? {
            ToServer::Resume(resume) => Ok(resume),
            _ => Err(violation("the state of the session is missing")),
        }
    }

    /// Receives frames until `check` returns something. Cancel-safe.
    async fn wait_for<T>(&self, mut check: impl FnMut(&mut Inbox) -> Option<T>) -> io::Result<T> {
        loop {
            let arrived = self.arrived.notified();
            let outcome = {
                let mut inbox = self.inbox.lock();
                check(&mut inbox)
                    .map(Ok)
                    .or_else(|| inbox.is_closed.then(|| Err(io::ErrorKind::UnexpectedEof.into())))
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
            let receive = async {
                let (stream, reader) = &mut *self.reader.lock().await;
                let frame = reader.next(stream, SMALL_FRAME_BYTES_MAX).await;
                let mut inbox = self.inbox.lock();
                inbox.is_closed |= frame.and_then(|frame| self.on_frame(&mut inbox, frame)).is_err();
                drop(inbox);
                self.arrived.notify_waiters();
            };
            tokio::select! {
                biased;
                () = arrived => {}
                () = receive => {}
            }
        }
    }

    fn on_frame(&self, inbox: &mut Inbox, frame: ToServer) -> io::Result<()> {
        match frame {
            ToServer::Input(bytes) if inbox.input.len() + bytes.len() <= INPUT_WINDOW_BYTES => {
                inbox.input.extend_from_slice(&bytes);
            }
            ToServer::EndOfInput(()) => inbox.has_input_ended = true,
            ToServer::Grant(()) => inbox.grants += 1,
            ToServer::Secured(ClientTls { version, cipher, chain })
                if inbox.read == 0 && inbox.input.is_empty() =>
            {
                let chain = chain.into_iter().filter(|_| self.is_authenticated).map(Into::into).collect();
                inbox.tls = Some(TlsSession { version, cipher, chain });
            }
            _ => return Err(violation("a link has got an unexpected frame")),
        }
        Ok(())
    }

    /// Appends at most `bytes_max` of the client's input to `buffer`, and returns the amount, which is 0 at its end.
    /// Reading no more than a command makes the offset of a checkpoint that of the next command. Cancel-safe.
    pub async fn read(&self, buffer: &mut BytesMut, bytes_max: usize) -> io::Result<usize> {
        let unreported = {
            let inbox = self.inbox.lock();
            Some(inbox.read).filter(|read| read - inbox.reported >= INPUT_WINDOW_BYTES as u64 / 2)
        };
        if let Some(offset) = unreported {
            self.send([ToProxy::Read(offset)]).await?;
            self.inbox.lock().reported = offset;
        }
        self.wait_for(|inbox| {
            let length = inbox.input.len().min(bytes_max);
            buffer.extend_from_slice(&inbox.input[..length]);
            inbox.input.advance(length);
            inbox.read += length as u64;
            shrink_if_empty(&mut inbox.input);
            (length > 0 || inbox.has_input_ended).then_some(length)
        })
        .await
    }

    /// Completes when [`Link::read`] need not wait. Cancel-safe.
    pub(crate) async fn readable(&self) {
        let _ = self.wait_for(|inbox| (!inbox.input.is_empty() || inbox.has_input_ended).then_some(())).await;
    }

    /// Completes when the client has closed its connection without a further command, or the link has ended.
    /// Cancel-safe.
    pub async fn closed(&self) {
        let _ = self.wait_for(|inbox| (inbox.input.is_empty() && inbox.has_input_ended).then_some(())).await;
    }

    /// Returns the outcome of the client's TLS handshake with the proxy, if there was one.
    pub fn client_tls(&self) -> Option<TlsSession> {
        self.inbox.lock().tls.clone()
    }

    /// Records the client's TLS handshake from the login of a resumed session.
    pub(crate) fn set_client_tls(&self, tls: Option<TlsSession>) {
        self.inbox.lock().tls = tls;
    }

    /// Returns the input offset for a checkpoint, with which the proxy also discards the command's permit.
    pub(crate) fn end_command(&self) -> u64 {
        let mut inbox = self.inbox.lock();
        inbox.has_recoverable_commit = false;
        inbox.reported = inbox.read;
        inbox.read
    }

    pub(crate) fn has_recoverable_commit(&self) -> bool {
        self.inbox.lock().has_recoverable_commit
    }

    /// Sends frames. If the future is dropped, it has queued all or none, and the next call sends the queue.
    pub(crate) async fn send(&self, frames: impl IntoIterator<Item = ToProxy>) -> io::Result<()> {
        let Writer { stream, outbox, .. } = &mut *self.writer.lock().await;
        frames.into_iter().for_each(|frame| outbox.push_frame(frame));
        outbox.flush(stream).await
    }

    /// Sends the queued frames, and then queues the start of `output`. Returns its length, which is 0 only once all has
    /// been sent. Cancel-safe.
    pub async fn write(&self, output: &[u8]) -> io::Result<usize> {
        let Writer { stream, outbox, .. } = &mut *self.writer.lock().await;
        outbox.flush(stream).await?;
        let part = &output[..output.len().min(DATA_BYTES_MAX)];
        if !part.is_empty() {
            outbox.push_frame(ToProxy::Output(Bytes::copy_from_slice(part)));
        }
        Ok(part.len())
    }

    /// Sends a frame, and waits for its grant.
    async fn request(&self, frame: ToProxy) -> io::Result<()> {
        let number = {
            let Writer { stream, outbox, requests } = &mut *self.writer.lock().await;
            outbox.push_frame(frame);
            *requests += 1;
            outbox.flush(stream).await?;
            *requests
        };
        self.wait_for(|inbox| (inbox.grants >= number).then_some(())).await
    }

    /// Ends the link without a last frame.
    pub(crate) async fn shut_down(&self) {
        let _ =
            tokio::time::timeout(LINGER_TIMEOUT, async { self.writer.lock().await.stream.shutdown().await })
                .await;
    }

    /// Ends the link of a session that is over.
    pub async fn close(&self) {
        self.end_with(ToProxy::Close(())).await;
    }

    /// Lets the proxy send the input of a login.
    pub async fn accept_login(&self) -> io::Result<()> {
        self.send([ToProxy::Opened(())]).await
    }

    /// Sends the link's last frame, and waits a limited time until the proxy has closed the link. Unread input would
    /// reset the connection, and discard that frame.
    pub(crate) async fn end_with(&self, frame: ToProxy) {
        let exchange = async {
            self.send([frame]).await?;
            self.wait_for(|_| None::<()>).await
        };
        let _ = tokio::time::timeout(LINGER_TIMEOUT, exchange).await;
    }
}

impl ProxyLink for Link {
    fn lease(&self) -> u64 {
        self.lease
    }

    fn session(&self) -> u128 {
        self.seal.session()
    }

    fn request_permit(&self, permit: Permit) -> BoxFuture<'_, bool> {
        let commit = match permit {
            Permit::Unrecoverable => None,
            Permit::Commit { record, changes } => Some(Commit {
                record: self.seal.sign(COMMIT_KEY, record),
                changes: self.seal.sign_entries(changes),
            }),
        };
        Box::pin(async move {
            let Some(connection) = self.connection.upgrade() else { return false };
            let is_recoverable = commit.is_some();
            let request = tokio::time::timeout(
                PERMIT_TIMEOUT,
                self.request(ToProxy::Permit(protocol::Permit { commit })),
            );
            match connection.ended.run_until_cancelled(request).await {
                Some(Ok(Ok(()))) => {
                    self.inbox.lock().has_recoverable_commit = is_recoverable;
                    true
                }
                Some(_) => {
                    connection.abandon();
                    false
                }
                None => false,
            }
        })
    }

    fn pin(&self) -> BoxFuture<'_, Pinning> {
        Box::pin(async {
            self.request(ToProxy::Pin(())).await.map_or(Pinning::Left, |()| Pinning::Acknowledged)
        })
    }

    fn refresh(&self) {
        self.refresh.notify_one();
    }
}
