//! A minimal client for the HTTP APIs of other processes.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use serde_json::Value;

use crate::dial::{connect, root_cause, strip_scheme};
use crate::serve::NOT_TLS_MESSAGE;

/// The time for which [`call`] waits for a response.
pub const TIMEOUT: Duration = Duration::from_secs(10);
const TLS_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Failure of an HTTP call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No response was received. The request may or may not have been processed.
    #[error("{address}: {reason}")]
    Unreachable { address: String, reason: String },
    /// The server returned an error status, with this message.
    #[error("{0}")]
    Rejected(String),
}

/// Sends one request on a new connection. A response body that is not JSON is returned as a string.
///
/// # Errors
///
/// Returns `Error::Unreachable` on a connection failure or timeout, and `Error::Rejected` on a non-2xx
/// status.
pub fn call<'a>(
    address: &'a str,
    method: &'a str,
    path: &'a str,
    body: Option<&'a Value>,
) -> BoxFuture<'a, Result<Value, Error>> {
    call_within(TIMEOUT, address, method, path, body)
}

/// Like [`call`], for a request that may take another time than usual.
///
/// # Errors
///
/// Fails like [`call`].
pub fn call_within<'a>(
    timeout: Duration,
    address: &'a str,
    method: &'a str,
    path: &'a str,
    body: Option<&'a Value>,
) -> BoxFuture<'a, Result<Value, Error>> {
    Box::pin(async move { Ok(decode(&send(timeout, address, method, path, body).await?)) })
}

/// Gets a response body as it is.
///
/// # Errors
///
/// Fails like [`call`].
pub fn download<'a>(
    timeout: Duration,
    address: &'a str,
    path: &'a str,
) -> BoxFuture<'a, Result<Vec<u8>, Error>> {
    Box::pin(send(timeout, address, "GET", path, None))
}

/// Returns whether the server at `address` refuses this process because the process does not use TLS. A gRPC
/// client sees only a broken connection in that case.
pub async fn is_refused_without_tls(address: &str) -> bool {
    if crate::tls::is_enabled() {
        return false;
    }
    let response = call_within(TLS_PROBE_TIMEOUT, address, "GET", "/status", None).await;
    matches!(response, Err(Error::Rejected(message)) if message == NOT_TLS_MESSAGE)
}

fn decode(body: &[u8]) -> Value {
    let text = String::from_utf8_lossy(body);
    serde_json::from_str(&text).unwrap_or_else(|_| Value::from(&*text))
}

async fn send(
    timeout: Duration,
    address: &str,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Vec<u8>, Error> {
    let address = strip_scheme(address);
    let exchange = async {
        let stream = TokioIo::new(connect(address, b"http/1.1").await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, address)
            .header(header::CONTENT_TYPE, "application/json");
        let (head, body) = sender
            .send_request(request.body(body.map(Value::to_string).unwrap_or_default())?)
            .await?
            .into_parts();
        Ok::<_, axum::BoxError>((head.status, to_bytes(Body::new(body), RESPONSE_BYTES_MAX).await?))
    };
    let response = tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| Err("no answer".into()));
    let (status, body) = response
        .map_err(|error| Error::Unreachable { address: address.to_owned(), reason: root_cause(&*error) })?;
    if status.is_success() {
        return Ok(body.into());
    }
    let text = String::from_utf8_lossy(&body);
    Err(Error::Rejected(decode(&body)["error"].as_str().unwrap_or(text.trim_end()).to_owned()))
}
