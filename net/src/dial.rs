//! Outgoing connections to other processes.

use std::io;

use axum::http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;

use crate::tls;

/// The product in the user agent of this process's gRPC requests.
const USER_AGENT: &str = concat!("rutile/", env!("CARGO_PKG_VERSION"));

/// A plain or TLS connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Returns the `host:port` part of an address. The scheme is ignored, because only this process's own
/// configuration decides whether TLS is used.
#[must_use]
pub fn strip_scheme(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/')
}

/// Returns the address as a URL, with `https` if TLS is enabled and `http` otherwise.
#[must_use]
pub fn url(address: &str) -> String {
    format!("{}://{}", if tls::is_enabled() { "https" } else { "http" }, strip_scheme(address))
}

/// Creates a gRPC endpoint, to be connected with [`Dial`]. Its requests name this binary's release.
///
/// # Errors
///
/// Fails if the address is not a valid URI.
pub fn endpoint(address: &str) -> Result<Endpoint, Error> {
    Endpoint::from_shared(url(address))?.user_agent(USER_AGENT)
}

/// Connects a gRPC endpoint using this process's TLS identity, if it has one.
pub trait Dial {
    /// Connects immediately.
    ///
    /// # Errors
    ///
    /// Fails if the TCP connection, the TLS handshake or the HTTP/2 handshake fails.
    fn dial(&self) -> impl Future<Output = Result<Channel, Error>> + Send;
    /// Returns a channel that connects on first use.
    fn dial_lazy(&self) -> Channel;
}

impl Dial for Endpoint {
    async fn dial(&self) -> Result<Channel, Error> {
        self.connect_with_connector(service_fn(connect_grpc)).await
    }

    fn dial_lazy(&self) -> Channel {
        self.connect_with_connector_lazy(service_fn(connect_grpc))
    }
}

async fn connect_grpc(uri: Uri) -> io::Result<TokioIo<Box<dyn Stream>>> {
    connect(uri.authority().map_or("", |authority| authority.as_str()), b"h2").await.map(TokioIo::new)
}

pub(crate) async fn connect(address: &str, protocol: &[u8]) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(identity) = tls::identity() else { return Ok(Box::new(stream)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(identity.client.clone());
    Ok(Box::new(connector.with_alpn(vec![protocol.to_vec()]).connect(name, stream).await?))
}

/// Returns the message of the innermost error source. tonic's own message is only "transport error". A message
/// that indicates a protocol mismatch gets a hint.
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| with_hint(error.to_string()), root_cause)
}

fn with_hint(message: String) -> String {
    if message.contains("InvalidContentType") {
        format!("{message} (this port does not use TLS; omit --certs and RUTILE_CERTS, or correct the port)")
    } else if message.contains("invalid HTTP version") {
        format!("{message} (wrong port, or it requires --certs; --join and --pd take the --pd-port)")
    } else {
        message
    }
}
