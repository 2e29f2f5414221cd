//! Relays, through which a node bypasses a broken link to another node. See "Toward a Generic Fault Tolerance
//! Technique for Partial Network Partitioning" (OSDI 2020).
//!
//! A connection takes the current route to its address without waiting, and starts a check of that address in
//! the background. When the route changes, its connections fail, and their owners reconnect as after any
//! other failure.
//!
//! No timeout alone selects a relay. Requests through it must overtake a direct one, which they cannot do if
//! the target is down or merely slow.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures::channel::oneshot;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rutile_base::supervisor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::dial::{Stream, connect, open_tcp};
use crate::{RemoteAddr, Vitals, http, tls};

const PATH: &str = "/relay";
/// The value of the `Upgrade` header.
const PROTOCOL: &str = "rutile-relay";
/// Holds the address to which a tunnel leads.
const TARGET_HEADER: &str = "rutile-target";
/// Interval between the steps of a check.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a probe through a relay. Two of them must end before a direct HTTP call times out.
const RELAYED_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of nodes that one check tries as relays.
const CANDIDATES_MAX: usize = 3;
/// Number of direct answers in a row after which a link is used again, so that a lossy one does not flap.
const DIRECT_ANSWERS_MIN: u32 = 5;

static ROUTES: OnceLock<Routes> = OnceLock::new();

/// The routes of this process.
struct Routes {
    runtime: Handle,
    relays: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Makes successive checks try different relays.
    searches: AtomicUsize,
    by_address: Mutex<HashMap<String, Route>>,
}

#[derive(Default)]
struct Route {
    /// `None` if the route is direct.
    relay: Option<String>,
    /// Whether a check is running. It lasts for as long as there is a relay.
    is_checked: bool,
    /// Dropping one of these fails its connection.
    connections: Vec<oneshot::Sender<()>>,
}

/// Makes the gRPC connections that this process opens from now on bypass broken links. `relays` returns the
/// addresses that serve [`router`], and the checks run on `runtime`. Only the first call has an effect.
pub fn enable(runtime: Handle, relays: impl Fn() -> Vec<String> + Send + Sync + 'static) {
    let _ = ROUTES.set(Routes {
        runtime,
        relays: Box::new(relays),
        searches: AtomicUsize::new(0),
        by_address: Mutex::default(),
    });
}

/// Opens a stream to `address` on its current route.
pub(crate) fn open(address: &str) -> BoxFuture<'_, io::Result<RoutedStream>> {
    Box::pin(async move {
        let Some(routes) = ROUTES.get() else {
            let stream = open_through(None, address).await?;
            return Ok(RoutedStream { stream, route_end: None });
        };
        let (relay, mut route_end) = routes.add_connection(address);
        let stream = tokio::select! {
            stream = open_through(relay.as_deref(), address) => stream?,
            _ = &mut route_end => return Err(route_changed()),
        };
        Ok(RoutedStream { stream, route_end: Some(route_end) })
    })
}

async fn open_through(relay: Option<&str>, address: &str) -> io::Result<Box<dyn Stream>> {
    let stream: Box<dyn Stream> = match relay {
        Some(relay) => Box::new(tunnel(relay, address).await?),
        None => Box::new(open_tcp(address).await?),
    };
    Ok(stream)
}

fn route_changed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the route to this address has changed")
}

impl Routes {
    /// Returns the relay for a new connection, and a future that completes when the route changes.
    fn add_connection(&'static self, address: &str) -> (Option<String>, oneshot::Receiver<()>) {
        let (connection, route_end) = oneshot::channel();
        let mut routes = self.by_address.lock();
        let route = routes.entry(address.to_owned()).or_default();
        route.connections.retain(|other| !other.is_canceled());
        route.connections.push(connection);
        self.start_check(address, route);
        (route.relay.clone(), route_end)
    }

    fn start_check(&'static self, address: &str, route: &mut Route) {
        if !std::mem::replace(&mut route.is_checked, true) {
            self.runtime.spawn(supervisor::task("link-check", self.check(address.to_owned())));
        }
    }

    /// Routes an address through a relay for as long as it needs one.
    fn check(&'static self, address: String) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(relay) = self.find_relay(&address).await {
                self.use_relay(&address, &relay);
                tracing::warn!(%address, %relay, "a link is broken; connecting through another node");
                while_needed(&relay, &address).await;
                tracing::info!(%address, %relay, "no longer connecting through another node");
            }
            self.end_check(&address);
        })
    }

    /// Returns a relay that reaches `address`, if this process does not.
    async fn find_relay(&self, address: &str) -> Option<String> {
        tokio::select! {
            biased;
            true = answers(address) => return None,
            () = sleep(PROBE_INTERVAL) => {}
        }
        let relay = first_to_reach(self.candidates(), address).await?;
        let overtake = async {
            let has_reached = reaches(&relay, address).await;
            sleep(PROBE_INTERVAL).await;
            has_reached && reaches(&relay, address).await
        };
        // The first request may have been lost in a fault that is over, so this is a new one.
        let is_overtaken = tokio::select! {
            biased;
            true = answers(address) => false,
            is_overtaken = overtake => is_overtaken,
        };
        is_overtaken.then_some(relay)
    }

    fn candidates(&self) -> Vec<String> {
        let mut relays = (self.relays)();
        let first = self.searches.fetch_add(1, Ordering::Relaxed) % relays.len().max(1);
        relays.rotate_left(first);
        relays.truncate(CANDIDATES_MAX);
        relays
    }

    fn use_relay(&'static self, address: &str, relay: &str) {
        let mut routes = self.by_address.lock();
        let route = Route { relay: Some(relay.to_owned()), is_checked: true, connections: Vec::new() };
        routes.insert(address.to_owned(), route);
        // The other ports of that machine are probably cut off too, and their connections may take longer to
        // notice.
        for (other, route) in routes.iter_mut() {
            self.start_check(other, route);
        }
    }

    /// Makes a route direct, and forgets the routes that are unused.
    fn end_check(&self, address: &str) {
        let mut routes = self.by_address.lock();
        if let Some(route) = routes.get_mut(address) {
            route.is_checked = false;
            if route.relay.take().is_some() {
                route.connections.clear();
            }
        }
        routes.retain(|_, route| {
            route.is_checked || !route.connections.iter().all(oneshot::Sender::is_canceled)
        });
    }
}

/// Returns whether a direct request to `address` gets any response.
async fn answers(address: &str) -> bool {
    let response = http::call(address, "GET", Vitals::CLOCK_PATH, None).await;
    !matches!(response, Err(http::Error::Unreachable { .. }))
}

/// Returns whether `address` answers a relay.
async fn reaches(relay: &str, address: &str) -> bool {
    let opened = timeout(RELAYED_PROBE_TIMEOUT, tunnel(relay, address)).await;
    matches!(opened, Ok(Ok(_)))
}

async fn first_to_reach(relays: Vec<String>, address: &str) -> Option<String> {
    let mut attempts = FuturesUnordered::<BoxFuture<'static, Option<String>>>::new();
    for relay in relays {
        let address = address.to_owned();
        attempts.push(Box::pin(async move {
            let has_reached = reaches(&relay, &address).await;
            has_reached.then_some(relay)
        }));
    }
    loop {
        if let Some(relay) = attempts.next().await? {
            return Some(relay);
        }
    }
}

/// Waits until the direct link works again, or the relay does not.
async fn while_needed(relay: &str, address: &str) {
    let mut direct_answers = 0;
    while direct_answers < DIRECT_ANSWERS_MIN && reaches(relay, address).await {
        let has_answered = timeout(PROBE_TIMEOUT, answers(address)).await.unwrap_or(false);
        direct_answers = if has_answered { direct_answers + 1 } else { 0 };
        sleep(PROBE_INTERVAL).await;
    }
}

/// Opens a stream to `address` through a relay, which succeeds only if `address` has just answered the relay.
fn tunnel<'a>(relay: &'a str, address: &'a str) -> BoxFuture<'a, io::Result<TokioIo<Upgraded>>> {
    Box::pin(async move {
        let stream = TokioIo::new(connect(relay, b"http/1.1").await?);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
        tokio::spawn(connection.with_upgrades());
        let request = axum::http::Request::get(PATH)
            .header(header::HOST, relay)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .header(TARGET_HEADER, address)
            .body(String::new())
            .map_err(io::Error::other)?;
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(io::Error::other(format!("the relay {relay} has answered {}", response.status())));
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(io::Error::other)
    })
}

/// Builds the router of a relay. Its port must require the node role for `/relay`.
pub fn router() -> Router {
    Router::new().route(PATH, get(serve_tunnel))
}

async fn serve_tunnel(Extension(RemoteAddr(caller)): Extension<RemoteAddr>, request: Request) -> Response {
    let address = request.headers().get(TARGET_HEADER).and_then(|address| address.to_str().ok());
    let address = address.unwrap_or_default().to_owned();
    let upgrade = hyper::upgrade::on(request);
    let Ok(Some(mut target)) = timeout(PROBE_TIMEOUT, open_target(&address, caller)).await else {
        return StatusCode::BAD_GATEWAY.into_response();
    };
    supervisor::spawn("relay", async move {
        if let Ok(upgraded) = upgrade.await {
            let mut source = TokioIo::new(upgraded);
            let _ = tokio::io::copy_bidirectional(&mut source, &mut target).await;
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Connects to `address` if a Rutile process answers there, so that a relay gives no access to other
/// services.
async fn open_target(address: &str, caller: SocketAddr) -> Option<TcpStream> {
    let stream = open_tcp(address).await.ok()?;
    let target = stream.peer_addr().ok()?;
    // Servers trust their loopback interface.
    if target.ip().to_canonical().is_loopback() && !caller.ip().to_canonical().is_loopback() {
        return None;
    }
    // A name may resolve differently each time. TLS needs the name, but then the caller is a node.
    let probed = if tls::is_enabled() { address.to_owned() } else { target.to_string() };
    let clock = http::call(&probed, "GET", Vitals::CLOCK_PATH, None).await.ok()?;
    clock.is_number().then_some(stream)
}

/// A stream that fails when its route changes.
pub(crate) struct RoutedStream {
    stream: Box<dyn Stream>,
    /// `None` in a process that uses no relays.
    route_end: Option<oneshot::Receiver<()>>,
}

impl AsyncRead for RoutedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending() && self.route_end.as_mut().is_some_and(|end| end.poll_unpin(context).is_ready())
        {
            return Poll::Ready(Err(route_changed()));
        }
        read
    }
}

impl AsyncWrite for RoutedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::{AccessPolicy, serve};

    #[tokio::test]
    async fn tunnel_leads_only_to_rutile_processes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stranger = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [node, other] = [&listener, &stranger].map(|port| port.local_addr().unwrap().to_string());
        let calls = async {
            assert!(!reaches(&node, &other).await);
            assert!(open_target(&node, SocketAddr::from(([10, 0, 0, 1], 1))).await.is_none());
            let mut stream = loop {
                // The relay's probe can time out on a busy machine.
                if let Ok(stream) = tunnel(&node, &node).await {
                    break stream;
                }
            };
            stream.write_all(b"GET /clock HTTP/1.1\r\nhost: node\r\n\r\n").await.unwrap();
            let mut status = [0_u8; 12];
            stream.read_exact(&mut status).await.unwrap();
            assert_eq!(&status, b"HTTP/1.1 200");
        };
        let pages = Router::new().fallback(async || "hello");
        tokio::spawn(serve(stranger, pages, AccessPolicy::OPEN, std::future::pending::<()>(), drop));
        let served = serve(listener, Vitals::router().merge(router()), AccessPolicy::OPEN, calls, drop);
        timeout(Duration::from_secs(60), served).await.unwrap();
    }
}
