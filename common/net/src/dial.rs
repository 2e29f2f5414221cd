//! Outgoing connections to other processes.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::tls::{self, CertRole};

/// A plain or TLS connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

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

pub(crate) async fn open_tcp(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects directly, with TLS if this process has an identity.
pub(crate) async fn connect(address: &str, protocol: &[u8]) -> io::Result<Box<dyn Stream>> {
    let stream = open_tcp(address).await?;
    secure(stream, address, protocol).await
}

/// Starts TLS on a stream that leads to `address`, if this process has an identity.
///
/// # Errors
///
/// Fails if the handshake does, or if a proxy answers. Its certificate is valid only for its MySQL clients.
pub async fn secure<S: Stream + 'static>(
    stream: S,
    address: &str,
    protocol: &[u8],
) -> io::Result<Box<dyn Stream>> {
    let Some(identity) = tls::identity() else { return Ok(Box::new(stream)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(identity.client.clone());
    let stream = connector.with_alpn(vec![protocol.to_vec()]).connect(name, stream).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if certificate.map(CertRole::from_certificate) == Some(CertRole::Proxy) {
        return Err(io::Error::other("the server has the certificate of a proxy"));
    }
    Ok(Box::new(stream))
}

/// Returns the message of the innermost error source. tonic's own message is only "transport error". A
/// message that indicates a protocol mismatch gets a hint.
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
