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
use rutile_proto::release::IncompatibleRelease;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tower::ServiceExt;

use crate::dial::Stream;
use crate::release;
use crate::tls::{self, CertRole, ClientAuth};

/// Time allowed for in-flight requests when a connection is shut down. It is bounded because streams never
/// finish on their own.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(300);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum lifetime of a connection without a client certificate.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(300);
/// First byte of a TLS handshake record.
const TLS_HANDSHAKE_BYTE: u8 = 22;
const NOT_TLS_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nthis port requires TLS: pass --certs to rutile, or use https://\n";

/// Access policy of a port. It applies only if TLS is enabled.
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
        AccessPolicy { client_auth: ClientAuth::Disabled, required_role: |_| CertRole::Anonymous };
}

/// Request extension that holds the client's address.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAddr(pub SocketAddr);

/// Serves until `stop` completes. Dropping the future closes all connections immediately.
/// `on_connection_count` is called with the number of open connections. Each request carries the caller's
/// [`RemoteAddr`] and [`CertRole`] as extensions.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    policy: AccessPolicy,
    stop: impl Future<Output = ()>,
    on_connection_count: impl Fn(usize),
) {
    let (mut connections, mut stop) = (JoinSet::new(), pin!(stop));
    let (running, stopped) = watch::channel(());
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(serve_connection(stream, from, router.clone(), policy, stopped.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
        }
        on_connection_count(connections.len());
    }
    drop((listener, running));
    let _ = timeout(SHUTDOWN_GRACE_PERIOD, async { while connections.join_next().await.is_some() {} }).await;
    connections.shutdown().await;
}

async fn handshake(
    mut stream: TcpStream,
    client_auth: ClientAuth,
) -> std::io::Result<(Box<dyn Stream>, CertRole)> {
    stream.set_nodelay(true)?;
    let Some(identity) = tls::identity() else { return Ok((Box::new(stream), CertRole::Node)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [TLS_HANDSHAKE_BYTE] {
        // Read the request first; unread data would reset the connection before the response arrives.
        stream.read_buf(&mut Vec::with_capacity(8192)).await?;
        stream.write_all(NOT_TLS_RESPONSE).await?;
        return Err(std::io::Error::other("no TLS"));
    }
    let stream =
        TlsAcceptor::from(identity.http_servers[client_auth as usize].clone()).accept(stream).await?;
    let role = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first)
        .map_or(CertRole::Anonymous, CertRole::from_certificate);
    Ok((Box::new(stream), role))
}

async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    router: Router,
    policy: AccessPolicy,
    mut stopped: watch::Receiver<()>,
) {
    let (stream, role) = match timeout(HANDSHAKE_TIMEOUT, handshake(stream, policy.client_auth)).await {
        Ok(Ok(admitted)) => admitted,
        Ok(Err(error)) => return tracing::debug!(%from, %error, "connection rejected"),
        Err(_) => return,
    };
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (router, required) = (router.clone(), (policy.required_role)(request.uri().path()));
        request.extensions_mut().insert(RemoteAddr(from));
        request.extensions_mut().insert(role);
        async move {
            if role < required {
                Ok(denied_response(&request, role, required))
            } else if release::is_incompatible(&request, required) {
                let refusal = IncompatibleRelease { process: "this process".to_owned() };
                Ok(Status::failed_precondition(refusal.to_string()).into_http())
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
        () = tokio::time::sleep(ANONYMOUS_TIMEOUT), if role == CertRole::Anonymous => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = timeout(SHUTDOWN_GRACE_PERIOD, connection).await;
}

fn denied_response(request: &Request<Incoming>, role: CertRole, required: CertRole) -> Response {
    let text = match required {
        CertRole::Node => "this needs a node's certificate",
        CertRole::Admin => "this needs a node's or an administrator's certificate",
        CertRole::Client | CertRole::Anonymous => "this needs a certificate",
    };
    let kind = request.headers().get(header::CONTENT_TYPE);
    match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        true if role == CertRole::Anonymous => Status::unauthenticated(text).into_http(),
        true => Status::permission_denied(text).into_http(),
        false => (StatusCode::FORBIDDEN, text).into_response(),
    }
}
