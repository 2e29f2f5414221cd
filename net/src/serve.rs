//! A server for gRPC and HTTP/1.1 on one port.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tower::ServiceExt;

use crate::dial::Stream;
use crate::tls::{self, Certificates, Role};

/// Time allowed for in-flight requests when a connection is shut down. It is bounded because streams never
/// finish on their own.
const GRACE: Duration = Duration::from_millis(300);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum lifetime of a connection without a client certificate.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(300);
/// First byte of a TLS handshake record.
const HANDSHAKE: u8 = 22;
const NOT_TLS: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nThis port speaks TLS: ask for https://\n";

/// Access policy of a port. It applies only if TLS is enabled.
#[derive(Clone, Copy)]
pub struct Door {
    /// Whether clients must present a certificate.
    pub certificates: Certificates,
    /// Returns the minimum role required for a request path.
    pub role_for: fn(&str) -> Role,
}

impl Door {
    /// Policy for endpoints that are public or do their own authentication.
    pub const OPEN: Door = Door { certificates: Certificates::NotAsked, role_for: |_| Role::Anybody };
}

/// Request extension that holds the client's address.
#[derive(Clone, Copy, Debug)]
pub struct Caller(pub SocketAddr);

/// Serves until `stop` completes. Dropping the future closes all connections immediately.
/// `on_connection_count` is called with the number of open connections.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    door: Door,
    stop: impl Future<Output = ()>,
    count: impl Fn(usize),
) {
    let (mut connections, mut stop) = (JoinSet::new(), pin!(stop));
    let (running, stopped) = watch::channel(());
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(converse(stream, from, router.clone(), door, stopped.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
        }
        count(connections.len());
    }
    drop((listener, running));
    let _ = timeout(GRACE, async { while connections.join_next().await.is_some() {} }).await;
    connections.shutdown().await;
}

async fn admit(
    mut stream: TcpStream,
    certificates: Certificates,
) -> std::io::Result<(Box<dyn Stream>, Role)> {
    stream.set_nodelay(true)?;
    let Some(identity) = tls::identity() else { return Ok((Box::new(stream), Role::Node)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        // Read the request first; unread data would reset the connection before the response arrives.
        stream.read_buf(&mut Vec::with_capacity(8192)).await?;
        stream.write_all(NOT_TLS).await?;
        return Err(std::io::Error::other("no TLS"));
    }
    let stream = TlsAcceptor::from(identity.doors[certificates as usize].clone()).accept(stream).await?;
    let role = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).map_or(Role::Anybody, Role::of);
    Ok((Box::new(stream), role))
}

async fn converse(
    stream: TcpStream,
    from: SocketAddr,
    router: Router,
    door: Door,
    mut stopped: watch::Receiver<()>,
) {
    let (stream, role) = match timeout(HANDSHAKE_TIMEOUT, admit(stream, door.certificates)).await {
        Ok(Ok(admitted)) => admitted,
        Ok(Err(error)) => return tracing::debug!(%from, %error, "connection rejected"),
        Err(_) => return,
    };
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (router, needed) = (router.clone(), (door.role_for)(request.uri().path()));
        request.extensions_mut().insert(Caller(from));
        async move {
            if role >= needed { router.oneshot(request).await } else { Ok(refusal(&request, role, needed)) }
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if role > Role::Anybody {
        builder
            .http2()
            .max_concurrent_streams(None)
            .initial_stream_window_size(2 << 20)
            .initial_connection_window_size(16 << 20)
            // Clients cancel requests frequently, so never respond to stream resets with GOAWAY.
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(usize::MAX);
    }
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = connection.as_mut() => return,
        _ = stopped.changed() => {}
        () = tokio::time::sleep(STRANGER_TIMEOUT), if role == Role::Anybody => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = timeout(GRACE, connection).await;
}

fn refusal(request: &Request<Incoming>, role: Role, needed: Role) -> Response {
    let text = match needed {
        Role::Node => "this needs a node's certificate",
        Role::Admin => "this needs a node's or an administrator's certificate",
        Role::Client | Role::Anybody => "this needs a certificate",
    };
    let kind = request.headers().get(header::CONTENT_TYPE);
    match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        true if role == Role::Anybody => Status::unauthenticated(text).into_http(),
        true => Status::permission_denied(text).into_http(),
        false => (StatusCode::FORBIDDEN, text).into_response(),
    }
}
