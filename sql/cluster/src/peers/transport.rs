//! The HTTP/2 client and server of the RPC service between SQL servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use parking_lot::Mutex;
use ring::hmac;
use rutile_net::Dial;
use tonic::transport::Channel;
use tower::ServiceExt;

use super::{PeerError, Peers};
use crate::registry::endpoint::PeerEndpoint;

const PATH: &str = "/rpc";
const METHOD_HEADER: &str = "rutile-method";
/// Holds the ticket of a request, and the tag of a response.
const AUTH_HEADER: &str = "rutile-auth";
const BODY_BYTES_MAX: usize = 256 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Age at which a connection takes no more calls. With TLS, the status port closes it after five minutes.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(120);

/// The client for one other server.
pub(super) struct Peer {
    address: String,
    pub sql_address: Option<String>,
    number: u32,
    key: hmac::Key,
    /// The connection, which is restored after a failure, and the time of its creation.
    channel: Mutex<Option<(Channel, Instant)>>,
}

impl Peer {
    pub(super) fn new(endpoint: &PeerEndpoint) -> Peer {
        Peer {
            address: endpoint.address.clone(),
            sql_address: endpoint.sql_address.clone(),
            number: endpoint.number,
            key: endpoint.secret.key(),
            channel: Mutex::new(None),
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    fn channel(&self, peers: &Peers) -> Result<Channel, PeerError> {
        let mut cached = self.channel.lock();
        if let Some((channel, created)) = &*cached
            && created.elapsed() < CONNECTION_AGE_MAX
        {
            return Ok(channel.clone());
        }
        let _runtime = peers.runtime.enter();
        let channel = rutile_net::endpoint(&self.address)
            .map_err(PeerError::failed)?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .dial_lazy();
        *cached = Some((channel.clone(), Instant::now()));
        Ok(channel)
    }

    /// Sends one request and returns the body of the response.
    pub(super) async fn send(&self, peers: &Peers, method: &str, body: Vec<u8>) -> Result<Bytes, PeerError> {
        let ticket = peers.credentials.issue(&self.key, method, &body);
        let request = axum::http::Request::post(PATH)
            .header(METHOD_HEADER, method)
            .header(AUTH_HEADER, ticket.encode())
            .body(tonic::body::Body::new(Body::from(body)))
            .map_err(PeerError::failed)?;
        let channel = self.channel(peers)?;
        let (head, body) = channel.oneshot(request).await.map_err(PeerError::failed)?.into_parts();
        let body = to_bytes(Body::new(body), BODY_BYTES_MAX).await.map_err(PeerError::failed)?;
        let tag = head.headers.get(AUTH_HEADER).map_or(&[][..], |tag| tag.as_bytes());
        if !ticket.is_answered_by(&self.key, head.status.as_u16(), &body, tag) {
            return Err(PeerError::Failed(format!("another process answers there ({})", head.status)));
        }
        match head.status {
            StatusCode::OK => Ok(body),
            StatusCode::SERVICE_UNAVAILABLE => Err(PeerError::NotServing),
            _ => Err(PeerError::Failed(String::from_utf8_lossy(&body).into_owned())),
        }
    }
}

impl Peers {
    /// Returns the route on which this server receives calls.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new().route(PATH, post(receive)).with_state(Arc::clone(self))
    }
}

async fn receive(State(peers): State<Arc<Peers>>, request: Request) -> Response {
    answer(&peers, request).await.unwrap_or_else(|| StatusCode::FORBIDDEN.into_response())
}

/// Handles a request. Returns `None` if it is not authentic.
async fn answer(peers: &Peers, request: Request) -> Option<Response> {
    let (head, body) = request.into_parts();
    let method = head.headers.get(METHOD_HEADER)?.to_str().ok()?;
    let ticket = peers.credentials.redeem(head.headers.get(AUTH_HEADER)?.as_bytes(), method)?;
    let body = to_bytes(body, BODY_BYTES_MAX).await.ok().filter(|body| ticket.covers(body))?;
    let response = async { peers.run_to_completion(peers.handler(method)?.call_encoded(&body)).await? };
    let (status, body) = match response.await {
        Ok(body) => (StatusCode::OK, body),
        Err(PeerError::NotServing) => (StatusCode::SERVICE_UNAVAILABLE, Vec::new()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string().into_bytes()),
    };
    let tag = peers.credentials.sign_response(&ticket, status.as_u16(), &body);
    Some((status, [(AUTH_HEADER, tag)], Body::from(body)).into_response())
}
