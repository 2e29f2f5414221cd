//! gRPC channels to other processes. Those of a node bypass a broken link through a [relay](crate::relay).

use std::io;

use axum::http::Uri;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;

use crate::dial::{Stream, secure, url};
use crate::relay;

/// The product in the user agent of this process's gRPC requests. Release 0.5.0 refuses internal requests
/// without one.
const USER_AGENT: &str = concat!("rutile/", env!("CARGO_PKG_VERSION"));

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
    let address = uri.authority().map_or("", |authority| authority.as_str());
    let stream = relay::open(address).await?;
    secure(stream, address, b"h2").await.map(TokioIo::new)
}
