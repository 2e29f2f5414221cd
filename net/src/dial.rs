//! Connections to other processes.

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

/// A connection, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// `host:port` of an address that may have a scheme. Whether TLS is spoken depends on this process alone, never on what it is told.
#[must_use]
pub fn bare(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/')
}

/// An address with the scheme that this process speaks.
#[must_use]
pub fn url(address: &str) -> String {
    format!("{}://{}", if tls::is_on() { "https" } else { "http" }, bare(address))
}

/// Where a gRPC service is; see [`Dial`].
pub fn endpoint(address: &str) -> Result<Endpoint, Error> {
    Endpoint::from_shared(url(address))
}

/// Connects with the identity of this process.
pub trait Dial {
    /// Now.
    fn dial(&self) -> impl Future<Output = Result<Channel, Error>> + Send;
    /// At the first call.
    fn dial_lazy(&self) -> Channel;
}

impl Dial for Endpoint {
    async fn dial(&self) -> Result<Channel, Error> {
        self.connect_with_connector(service_fn(for_grpc)).await
    }

    fn dial_lazy(&self) -> Channel {
        self.connect_with_connector_lazy(service_fn(for_grpc))
    }
}

async fn for_grpc(uri: Uri) -> io::Result<TokioIo<Box<dyn Stream>>> {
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

/// What went wrong in the end: tonic's own text is only "transport error".
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
