//! The servers of the cluster: how the proxy finds them, holds a lease on each, and connects to them.
//!
//! The addresses from `--nodes` are tried forever, and those that the servers list for as long as one lists them. A
//! server that is reached at two addresses is used at the listed one, because the other may be a load balancer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::frames::{FrameStream, violation};
use crate::protocol::{
    Availability, HEARTBEAT_INTERVAL, Hello, LEASE_TIMEOUT, Refusal, SMALL_FRAME_BYTES_MAX, Status, ToProxy,
    ToServer,
};

/// Pause between the attempts to reach an address.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of the MySQL packets that precede the frames.
const PACKET_BYTES_MAX: usize = 4096;
const ERR_PACKET: u8 = 0xff;
/// MySQL's errors for a client that it does not understand, and for one that Rutile refuses with a reason.
const ER_HANDSHAKE_ERROR: u16 = 1043;
const ER_UNKNOWN_ERROR: u16 = 1105;
const ALPN: &[u8] = b"rutile-proxy";

/// The failure to get a lease or a link.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{}", .0.message)]
    Refused(Refusal),
}

impl ConnectError {
    pub fn is_final(&self) -> bool {
        matches!(self, ConnectError::Refused(refusal) if refusal.is_final)
    }
}

/// Reads a MySQL packet that is not an error.
async fn read_packet(stream: &mut TcpStream) -> Result<(), ConnectError> {
    let length = (stream.read_u32_le().await? & 0xff_ffff) as usize;
    if length > PACKET_BYTES_MAX {
        return Err(violation("this is not a MySQL port").into());
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    let [ERR_PACKET, low, high, rest @ ..] = &payload[..] else { return Ok(()) };
    let code = u16::from_le_bytes([*low, *high]);
    let (sql_state, message) =
        rest.strip_prefix(b"#").and_then(|rest| rest.split_at_checked(5)).unwrap_or((b"HY000", rest));
    let message = match code {
        ER_HANDSHAKE_ERROR => {
            "this is not the MySQL port of a node with Rutile 0.6.0 or later. For a cluster of 0.5, upgrade all nodes, and then run `rutile ctl upgrade finalize`".into()
        }
        _ => String::from_utf8_lossy(message),
    };
    Err(ConnectError::Refused(Refusal {
        is_final: matches!(code, ER_HANDSHAKE_ERROR | ER_UNKNOWN_ERROR),
        code: code.into(),
        sql_state: String::from_utf8_lossy(sql_state).into_owned(),
        message: message.into_owned(),
    }))
}

/// Connects to the MySQL port at `address` as a proxy. Also returns whether that is on the loopback interface.
pub async fn connect(address: &str) -> Result<(FrameStream, bool), ConnectError> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let is_loopback = stream.peer_addr()?.ip().to_canonical().is_loopback();
    let hello = Hello { has_certificate: rutile_net::tls::is_enabled() }.encode();
    // The packet has the sequence number 1, although it need not wait for the greeting.
    stream.write_all(&[&[hello.len() as u8, 0, 0, 1], &hello[..]].concat()).await?;
    read_packet(&mut stream).await?;
    read_packet(&mut stream).await?;
    Ok((FrameStream::new(rutile_net::secure(stream, address, ALPN).await?), is_loopback))
}

/// A server on which the proxy has a lease.
pub struct Server {
    pub id: u64,
    pub address: String,
    pub lease: u64,
    /// Cancelled when the lease ends.
    pub lost: CancellationToken,
    /// The number of sessions that are on the server or on their way to it.
    pub sessions: AtomicUsize,
    status: Mutex<Status>,
}

impl Server {
    pub fn availability(&self) -> Availability {
        self.status.lock().availability()
    }

    /// Records that the server is stopping, before its next heartbeat says so.
    pub fn set_draining(&self) {
        self.status.lock().set_availability(Availability::Draining);
    }

    pub fn session_count(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }
}

/// The state of the connection to an address.
enum Contact {
    /// The first attempt is running.
    Untried,
    Leased(Arc<Server>),
    Failed(Arc<ConnectError>),
}

struct Address {
    contact: Contact,
    watcher: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    addresses: BTreeMap<String, Address>,
    /// The addresses that the servers list.
    listed: BTreeSet<String>,
    has_had_lease: bool,
}

/// The servers that the proxy knows.
pub struct Servers {
    seeds: BTreeSet<String>,
    state: Mutex<State>,
    /// Notified when a lease has begun or ended, or a server's availability has changed.
    pub changed: Notify,
}

impl Servers {
    /// Begins to contact the `seeds`.
    pub fn start(seeds: Vec<String>) -> Arc<Servers> {
        let servers = Arc::new(Servers {
            seeds: seeds.into_iter().collect(),
            state: Mutex::default(),
            changed: Notify::new(),
        });
        servers.update_addresses(&mut servers.state.lock());
        servers
    }

    /// Returns each server that the proxy has a lease on, once.
    pub fn leased(&self) -> Vec<Arc<Server>> {
        let state = self.state.lock();
        let is_trying_listed = state.listed.iter().any(|listed| {
            state.addresses.get(listed).is_some_and(|it| matches!(it.contact, Contact::Untried))
        });
        let mut servers: BTreeMap<u64, Arc<Server>> = BTreeMap::new();
        for (address, Address { contact, .. }) in &state.addresses {
            let Contact::Leased(server) = contact else { continue };
            let is_listed = state.listed.contains(address);
            // The listed address of this server may still answer.
            let is_premature = is_trying_listed && server.session_count() == 0;
            if is_listed || !(is_premature || servers.contains_key(&server.id)) {
                servers.insert(server.id, Arc::clone(server));
            }
        }
        servers.into_values().collect()
    }

    /// Returns whether sessions belong on the homes of their databases.
    pub fn routes_home(servers: &[Arc<Server>]) -> bool {
        let best = servers.iter().max_by_key(|server| server.availability());
        best.is_some_and(|server| server.status.lock().routes_home)
    }

    /// Describes why addresses have no lease.
    pub fn failures(&self) -> Vec<String> {
        let state = self.state.lock();
        let failure = |(address, Address { contact, .. }): (&String, &Address)| match contact {
            Contact::Failed(error) => Some(format!("{address}: {error}")),
            Contact::Untried | Contact::Leased(_) => None,
        };
        state.addresses.iter().filter_map(failure).collect()
    }

    /// Returns the reason if the proxy has never had a lease, and a server has refused one for good.
    pub fn refusal(&self) -> Option<String> {
        let state = self.state.lock();
        if state.has_had_lease || state.addresses.values().any(|it| matches!(it.contact, Contact::Untried)) {
            return None;
        }
        state.addresses.iter().find_map(|(address, Address { contact, .. })| match contact {
            Contact::Failed(error) if error.is_final() => {
                Some(format!("{address} refuses this proxy: {error}"))
            }
            _ => None,
        })
    }

    /// Starts and stops watching addresses, according to the lists of the servers. While no server is in contact
    /// with the cluster, the addresses stay.
    fn update_addresses(self: &Arc<Self>, state: &mut State) {
        let mut listed = BTreeSet::new();
        for Address { contact, .. } in state.addresses.values() {
            if let Contact::Leased(server) = contact {
                listed.extend(server.status.lock().addresses.iter().cloned());
            }
        }
        let is_informed = |it: &Address| matches!(&it.contact, Contact::Leased(server) if server.availability() >= Availability::Unready);
        if !state.addresses.values().any(is_informed) {
            listed.extend(state.listed.iter().cloned());
        }
        state.addresses.retain(|address, Address { contact, watcher }| {
            let is_kept = self.seeds.contains(address)
                || listed.contains(address)
                || matches!(contact, Contact::Leased(_));
            if !is_kept {
                watcher.abort();
            }
            is_kept
        });
        for address in self.seeds.iter().chain(&listed) {
            state.addresses.entry(address.clone()).or_insert_with(|| Address {
                contact: Contact::Untried,
                watcher: tokio::spawn(Arc::clone(self).watch(address.clone())),
            });
        }
        state.listed = listed;
    }

    fn set_contact(self: &Arc<Self>, address: &str, contact: Contact) {
        let mut state = self.state.lock();
        state.has_had_lease |= matches!(contact, Contact::Leased(_));
        if let Some(entry) = state.addresses.get_mut(address) {
            entry.contact = contact;
        }
        self.update_addresses(&mut state);
        self.changed.notify_waiters();
    }

    /// Holds a lease at `address` whenever a server answers there.
    async fn watch(self: Arc<Self>, address: String) {
        let mut logged = String::new();
        loop {
            let Err(error) = self.hold_lease(&address, &mut logged).await;
            if error.to_string() != logged {
                logged = error.to_string();
                tracing::warn!(address, %error, "a node is not available");
            }
            self.set_contact(&address, Contact::Failed(Arc::new(error)));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Clears `logged` once it has the lease.
    async fn hold_lease(
        self: &Arc<Self>,
        address: &str,
        logged: &mut String,
    ) -> Result<std::convert::Infallible, ConnectError> {
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "no answer in time");
        let lease = rand::random();
        let attach = async {
            let (mut frames, is_loopback) = connect(address).await?;
            frames.send(ToServer::Attach(lease)).await?;
            let status = next_status(&mut frames, is_loopback).await?;
            Ok::<_, ConnectError>((frames, is_loopback, status))
        };
        let (mut frames, is_loopback, status) =
            timeout(LEASE_TIMEOUT, attach).await.map_err(|_| silent())??;
        let server = Arc::new(Server {
            id: status.server,
            address: address.to_owned(),
            lease,
            lost: CancellationToken::new(),
            sessions: AtomicUsize::new(0),
            status: Mutex::new(status),
        });
        let _lost = server.lost.clone().drop_guard();
        tracing::info!(address, "a node is available");
        logged.clear();
        self.set_contact(address, Contact::Leased(Arc::clone(&server)));
        let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut deadline = Instant::now() + LEASE_TIMEOUT;
        loop {
            tokio::select! {
                // After a stall of this process, a heartbeat that has arrived counts.
                biased;
                status = next_status(&mut frames, is_loopback) => {
                    let status = status?;
                    deadline = Instant::now() + LEASE_TIMEOUT;
                    if std::mem::replace(&mut *server.status.lock(), status.clone()) != status {
                        self.set_contact(address, Contact::Leased(Arc::clone(&server)));
                    }
                }
                () = tokio::time::sleep_until(deadline) => return Err(silent().into()),
                _ = heartbeats.tick() => {
                    tokio::time::timeout_at(deadline, frames.send(ToServer::Attach(lease))).await.map_err(|_| silent())??;
                }
            }
        }
    }
}

/// Receives a heartbeat. A server on another machine may list loopback addresses, which mean nothing here.
async fn next_status(frames: &mut FrameStream, is_loopback: bool) -> Result<Status, ConnectError> {
    match frames.receive(SMALL_FRAME_BYTES_MAX).await? {
        ToProxy::Status(mut status) => {
            let is_local = |address: &String| {
                address.starts_with("localhost:")
                    || address
                        .parse::<SocketAddr>()
                        .is_ok_and(|address| address.ip().to_canonical().is_loopback())
            };
            status.addresses.retain(|address| is_loopback || !is_local(address));
            status.addresses.sort();
            Ok(status)
        }
        ToProxy::Refused(refusal) => Err(ConnectError::Refused(refusal)),
        _ => Err(violation("a lease has got the frame of a session").into()),
    }
}
