//! A server for gRPC and HTTP/1.1 on one port.
//!
//! A port that has used up its [share of the file descriptors](crate::descriptors) makes room for a new
//! connection by closing the oldest one with the lowest [`Standing`]. Idle sockets therefore cannot keep
//! callers out.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tower::ServiceExt;

use crate::client_certificate::TlsSession;
use crate::descriptors;
use crate::dial::Stream;
use crate::rebinding::Rebinding;
use crate::tls::{self, CertRole, ClientAuth};

/// Time allowed for in-flight requests when a connection is shut down. It is bounded because streams never
/// finish on their own.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(300);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a silent HTTP/2 caller is pinged, and within which it must answer.
const PING_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 60_000 });
/// Maximum lifetime of a connection without a client certificate.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(300);
/// First byte of a TLS handshake record.
const TLS_HANDSHAKE_BYTE: u8 = 22;
/// The answer of a port with TLS to a request without it. Clients recognize it, so it must not change.
pub(crate) const NOT_TLS_MESSAGE: &str = "this port requires TLS: pass --certs to rutile, or use https://";
const UNKNOWN_HOST_MESSAGE: &str = "this request may come from a web page, and names an unknown host; use the \
                                    server's IP address, localhost, or the name that it advertises\n";

/// Access policy of a port. Without TLS, every caller counts as a node, except that a request that may result
/// from [DNS rebinding](crate::rebinding) gets only the paths that require no role.
#[derive(Clone, Copy)]
pub struct AccessPolicy {
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
    /// Returns the minimum role required for a request path.
    pub required_role: fn(&str) -> CertRole,
}

impl AccessPolicy {
    /// Policy for endpoints that are public or do their own authentication.
    pub const OPEN: AccessPolicy =
        AccessPolicy { client_auth: ClientAuth::Deferred, required_role: |_| CertRole::Anonymous };
}

/// Request extension that holds the client's address.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAddr(pub SocketAddr);

/// The state of an unauthenticated connection, in the order of eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// The caller has not sent a request.
    Silent,
    /// The caller has not been authenticated.
    Anonymous,
}

/// The connections that may be closed to make room, by standing and number.
type Evictable = Arc<Mutex<BTreeMap<(Standing, u64), AbortHandle>>>;

/// Removes the oldest silent connection. If that is still young, and so may be in its handshake, the oldest
/// anonymous one goes first. `newest` is the number of the last connection.
fn take_victim(
    evictable: &mut BTreeMap<(Standing, u64), AbortHandle>,
    newest: u64,
    connections_max: usize,
) -> Option<AbortHandle> {
    let first = *evictable.keys().next()?;
    let is_young = newest - first.1 < connections_max as u64 / 2;
    let anonymous = evictable.range((Standing::Anonymous, 0)..).next().filter(|_| is_young);
    let victim = anonymous.map_or(first, |(key, _)| *key);
    evictable.remove(&victim)
}

/// A connection's place among the [`Evictable`] ones.
struct Admission {
    evictable: Evictable,
    number: u64,
}

impl Admission {
    /// Records a request. The connection of an authenticated caller is never closed to make room.
    fn promote(&self, is_authenticated: bool) {
        let mut evictable = self.evictable.lock();
        if let Some(task) = evictable.remove(&(Standing::Silent, self.number)).filter(|_| !is_authenticated) {
            evictable.insert((Standing::Anonymous, self.number), task);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut evictable = self.evictable.lock();
        for standing in [Standing::Silent, Standing::Anonymous] {
            evictable.remove(&(standing, self.number));
        }
    }
}

/// Serves until `stop` completes. Dropping the future closes all connections immediately.
/// `on_connection_count` is called with the number of open connections. Each request carries the caller's
/// [`RemoteAddr`] and [`CertRole`] as extensions, and with [`ClientAuth::Deferred`] also a [`Rebinding`] and an
/// `Option<Arc<TlsSession>>`.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    policy: AccessPolicy,
    stop: impl Future<Output = ()>,
    on_connection_count: impl Fn(usize),
) {
    serve_all(vec![listener], router, policy, stop, on_connection_count).await;
}

/// Like [`serve`], on several listeners, which share the file descriptors of one port.
pub async fn serve_all(
    mut listeners: Vec<TcpListener>,
    router: Router,
    policy: AccessPolicy,
    stop: impl Future<Output = ()>,
    on_connection_count: impl Fn(usize),
) {
    let mut connections = JoinSet::new();
    let mut stop = pin!(stop);
    let (running, stopped) = watch::channel(());
    let evictable = Evictable::default();
    let mut number = 0;
    let connections_max = descriptors::for_port();
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => {}
            accepted = accept(&mut listeners), if connections.len() <= connections_max => match accepted {
                Ok((stream, from)) => {
                    if connections.len() == connections_max {
                        let Some(task) = take_victim(&mut evictable.lock(), number, connections_max) else {
                            tracing::warn!(%from, connections_max, "connection rejected: raise the limit on open files");
                            continue;
                        };
                        task.abort();
                    }
                    number += 1;
                    let admission = Admission { evictable: Arc::clone(&evictable), number };
                    let served = serve_connection(stream, from, router.clone(), policy, admission, stopped.clone());
                    // The task must find its entry.
                    let mut entries = evictable.lock();
                    entries.insert((Standing::Silent, number), connections.spawn(served));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
        }
        on_connection_count(connections.len());
    }
    drop((listeners, running));
    let _ = timeout(SHUTDOWN_GRACE_PERIOD, async { while connections.join_next().await.is_some() {} }).await;
    connections.shutdown().await;
}

/// Accepts a connection from any of the listeners. The listeners take turns, so that a busy listener cannot
/// starve the others.
async fn accept(listeners: &mut [TcpListener]) -> std::io::Result<(TcpStream, SocketAddr)> {
    std::future::poll_fn(|context| {
        for _ in 0..listeners.len() {
            listeners.rotate_left(1);
            if let Poll::Ready(accepted) = listeners[0].poll_accept(context) {
                return Poll::Ready(accepted);
            }
        }
        Poll::Pending
    })
    .await
}

async fn handshake(
    mut stream: TcpStream,
    client_auth: ClientAuth,
) -> std::io::Result<(Box<dyn Stream>, CertRole, Option<Arc<TlsSession>>)> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    stream.peek(&mut first).await?;
    let Some(identity) = tls::identity() else { return Ok((Box::new(stream), CertRole::Node, None)) };
    if first != [TLS_HANDSHAKE_BYTE] {
        // Read the request first; unread data would reset the connection before the response arrives.
        stream.read_buf(&mut Vec::with_capacity(8192)).await?;
        let response = format!("HTTP/1.0 400 Bad Request\r\n\r\n{NOT_TLS_MESSAGE}\n");
        stream.write_all(response.as_bytes()).await?;
        return Err(std::io::Error::other("no TLS"));
    }
    let stream =
        TlsAcceptor::from(identity.http_servers[client_auth as usize].clone()).accept(stream).await?;
    if client_auth == ClientAuth::Deferred {
        // The certificate has not been verified.
        let session = TlsSession::of(stream.get_ref().1).map(Arc::new);
        return Ok((Box::new(stream), CertRole::Anonymous, session));
    }
    let role = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first)
        .map(CertRole::from_certificate)
        .filter(|role| *role != CertRole::Proxy)
        .unwrap_or(CertRole::Anonymous);
    Ok((Box::new(stream), role, None))
}

fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    router: Router,
    policy: AccessPolicy,
    admission: Admission,
    mut stopped: watch::Receiver<()>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (stream, role, session) =
            match timeout(HANDSHAKE_TIMEOUT, handshake(stream, policy.client_auth)).await {
                Ok(Ok(admitted)) => admitted,
                Ok(Err(error)) => return tracing::debug!(%from, %error, "connection rejected"),
                Err(_) => return,
            };
        let is_for_browsers = policy.client_auth == ClientAuth::Deferred;
        let has_tls = tls::is_enabled();
        let first_request = std::sync::Once::new();
        let service = service_fn(move |mut request: Request<Incoming>| {
            first_request.call_once(|| admission.promote(role > CertRole::Anonymous && !is_for_browsers));
            let router = router.clone();
            let required = (policy.required_role)(request.uri().path());
            let rebinding = Rebinding::of(&request, has_tls);
            request.extensions_mut().insert(RemoteAddr(from));
            request.extensions_mut().insert(role);
            if is_for_browsers {
                request.extensions_mut().insert(rebinding);
                request.extensions_mut().insert(session.clone());
            }
            async move {
                if role < required {
                    Ok(denied_response(&request, role, required))
                } else if rebinding == Rebinding::Possible && !has_tls && required > CertRole::Anonymous {
                    Ok((StatusCode::FORBIDDEN, UNKNOWN_HOST_MESSAGE).into_response())
                } else if !is_for_browsers && request.headers().contains_key(header::ORIGIN) {
                    // Without certificates, any web page that an administrator opens could otherwise post to
                    // this port.
                    Ok((StatusCode::FORBIDDEN, "this port does not serve web pages' requests")
                        .into_response())
                } else {
                    router.oneshot(request).await
                }
            }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        if role > CertRole::Anonymous {
            builder
                .http2()
                // These connections are never evicted, so the connections of vanished machines would fill the
                // port.
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_TIMEOUT)
                .keep_alive_timeout(PING_TIMEOUT)
                .max_concurrent_streams(None)
                .initial_stream_window_size(2 << 20)
                .initial_connection_window_size(16 << 20)
                // Clients cancel requests frequently, so never respond to stream resets with GOAWAY.
                .max_pending_accept_reset_streams(usize::MAX)
                .max_local_error_reset_streams(usize::MAX);
        }
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            _ = connection.as_mut() => return,
            _ = stopped.changed() => {}
            () = tokio::time::sleep(ANONYMOUS_TIMEOUT), if role == CertRole::Anonymous => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = timeout(SHUTDOWN_GRACE_PERIOD, connection).await;
    })
}

fn denied_response(request: &Request<Incoming>, role: CertRole, required: CertRole) -> Response {
    let text = match required {
        CertRole::Node => "this needs a node's certificate",
        CertRole::Admin => "this needs a node's or an administrator's certificate",
        CertRole::Client | CertRole::Proxy | CertRole::Anonymous => "this needs a certificate",
    };
    let kind = request.headers().get(header::CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        (StatusCode::FORBIDDEN, text).into_response()
    } else if role == CertRole::Anonymous {
        Status::unauthenticated(text).into_http()
    } else {
        Status::permission_denied(text).into_http()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn caller_that_ignores_pings_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // The HTTP/2 preface and an empty SETTINGS frame.
        caller.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let mut received = Vec::new();
        let closed = async {
            timeout(Duration::from_secs(60), caller.read_to_end(&mut received)).await.unwrap().unwrap();
        };
        serve(listener, Router::new(), AccessPolicy::OPEN, closed, |_| {}).await;
        let ping_header = [0, 0, 8, 6, 0, 0, 0, 0, 0];
        assert!(received.windows(ping_header.len()).any(|bytes| bytes == ping_header));
    }
}
