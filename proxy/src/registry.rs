//! The proxy's sessions as its background task sees them, and that task, which tells them when to move.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rutile_net::logins::{self, PendingLogin};
use tokio_util::sync::CancellationToken;

use crate::balance::{self, Placement, ServerLoad};
use crate::protocol::{Availability, Mobility};
use crate::servers::{Server, Servers};

/// Interval between the rounds in which sessions get their orders.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a server must be cut off while another is not, before its sessions leave it in mid-statement. All
/// servers are cut off during some failovers, and recover at slightly different times.
const DESERTION_DELAY: Duration = Duration::from_secs(2);

/// An instruction from the background task to a session.
#[derive(Clone)]
pub enum Order {
    /// Move to this server as soon as that loses nothing.
    Move(Arc<Server>),
    /// The session's server has lost contact with the cluster: leave it as soon as the session can be resumed.
    Desert,
    /// The lease on its server has ended: leave it now.
    Abandon,
    /// The proxy is stopping: close as soon as no command or transaction is interrupted.
    Stop,
}

/// The current server of a session, its home and its pending order.
#[derive(Default)]
pub struct Whereabouts {
    /// `None` between two links.
    pub server: Option<Arc<Server>>,
    pub home: Option<u64>,
    /// The time before which it does not move voluntarily, because a move has failed.
    pub stays_until: Option<Instant>,
    pub order: Option<Order>,
}

/// The part of a session that the background task shares.
pub struct SessionHandle {
    number: u64,
    pub client: SocketAddr,
    accepted_at: Instant,
    pub has_answered: AtomicBool,
    pub is_logged_in: AtomicBool,
    mobility: AtomicU8,
    pub whereabouts: Mutex<Whereabouts>,
    /// Whether `whereabouts` may have an order.
    pub has_order: AtomicBool,
    pub waker: AtomicWaker,
    /// Cancelled to close the client's connection at once.
    pub evicted: CancellationToken,
}

impl SessionHandle {
    pub fn set_mobility(&self, mobility: Mobility) {
        self.mobility.store(mobility as u8, Ordering::Relaxed);
    }

    fn mobility(&self) -> Mobility {
        Mobility::try_from(i32::from(self.mobility.load(Ordering::Relaxed))).unwrap_or(Mobility::Pinned)
    }

    /// Replaces the order, unless the session has left `server` meanwhile.
    pub fn order(&self, server: &Arc<Server>, order: Option<Order>) {
        let mut whereabouts = self.whereabouts.lock();
        if whereabouts.server.as_ref().is_some_and(|current| Arc::ptr_eq(current, server)) {
            let has_order = order.is_some();
            whereabouts.order = order;
            self.has_order.store(has_order, Ordering::Release);
            if has_order {
                self.waker.wake();
            }
        }
    }
}

/// All sessions of the proxy.
#[derive(Default)]
pub struct Registry {
    sessions: Mutex<HashMap<u64, Arc<SessionHandle>>>,
    is_stopping: AtomicBool,
}

impl Registry {
    /// Adds the session of a new client. If the proxy is full, an [unfinished login](logins) makes room for it. Returns
    /// `None` if there is none.
    pub fn add(&self, number: u64, client: SocketAddr, sessions_max: usize) -> Option<Arc<SessionHandle>> {
        let mut sessions = self.sessions.lock();
        if sessions.len() >= sessions_max {
            let pending = sessions.values().filter(|session| !session.is_logged_in.load(Ordering::Relaxed));
            let pending = pending.map(|session| PendingLogin {
                connection: session.number,
                start: session.accepted_at,
                source: logins::source_of(&session.client.ip().to_canonical().to_string()),
                has_answered: session.has_answered.load(Ordering::Relaxed),
            });
            let victim = logins::victim(pending.collect())?;
            sessions.remove(&victim)?.evicted.cancel();
        }
        let session = Arc::new(SessionHandle {
            number,
            client,
            accepted_at: Instant::now(),
            has_answered: AtomicBool::new(false),
            is_logged_in: AtomicBool::new(false),
            mobility: AtomicU8::new(Mobility::Pinned as u8),
            whereabouts: Mutex::default(),
            has_order: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            evicted: CancellationToken::new(),
        });
        sessions.insert(number, Arc::clone(&session));
        Some(session)
    }

    pub fn remove(&self, session: &SessionHandle) {
        self.sessions.lock().remove(&session.number);
    }

    pub fn count(&self) -> usize {
        self.sessions.lock().len()
    }

    pub fn begin_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Gives the sessions their orders, until the future is dropped.
    pub async fn direct(&self, servers: &Servers) -> std::convert::Infallible {
        // Since when each server has been cut off while another has not.
        let mut cut_off_since: HashMap<u64, Instant> = HashMap::new();
        loop {
            let changed = servers.changed.notified();
            let leased = servers.leased();
            let has_alternative = leased.iter().any(|server| server.availability() >= Availability::Unready);
            let cut_off = leased
                .iter()
                .filter(|server| has_alternative && server.availability() == Availability::CutOff);
            let since =
                |server: &Arc<Server>| cut_off_since.get(&server.id).copied().unwrap_or_else(Instant::now);
            cut_off_since = cut_off.map(|server| (server.id, since(server))).collect();
            self.give_orders(&leased, |server| {
                cut_off_since.get(&server.id).is_some_and(|since| since.elapsed() >= DESERTION_DELAY)
            });
            let _ = tokio::time::timeout(ROUND_INTERVAL, changed).await;
        }
    }

    fn give_orders(&self, leased: &[Arc<Server>], is_deserted: impl Fn(&Server) -> bool) {
        let routes_home = Servers::routes_home(leased);
        let now = Instant::now();
        let handles: Vec<Arc<SessionHandle>> = self.sessions.lock().values().cloned().collect();
        let mut loads: Vec<ServerLoad> = leased.iter().map(|server| load_of(server)).collect();
        let mut candidates = Vec::new();
        let mut placements = Vec::new();
        for session in handles {
            let (server, home, must_stay) = {
                let whereabouts = session.whereabouts.lock();
                let Some(server) = whereabouts.server.clone() else { continue };
                (server, whereabouts.home, whereabouts.stays_until.is_some_and(|until| now < until))
            };
            if server.lost.is_cancelled() {
                session.order(&server, Some(Order::Abandon));
            } else if self.is_stopping() {
                session.order(&server, Some(Order::Stop));
            } else if is_deserted(&server) {
                session.order(&server, Some(Order::Desert));
            } else {
                // The session may have reached its server at another address.
                if !leased.iter().any(|other| Arc::ptr_eq(other, &server))
                    && let Some(load) = loads.iter_mut().find(|load| load.id == server.id)
                {
                    load.sessions += 1;
                }
                let mobility = if must_stay { Mobility::Pinned } else { session.mobility() };
                placements.push(Placement {
                    server: server.id,
                    home: home.filter(|_| routes_home),
                    mobility,
                });
                candidates.push((session, server));
            }
        }
        for ((session, server), target) in
            candidates.into_iter().zip(balance::plan_moves(&loads, &placements))
        {
            session.order(&server, target.map(|target| Order::Move(Arc::clone(&leased[target]))));
        }
    }
}

pub fn load_of(server: &Server) -> ServerLoad {
    ServerLoad { id: server.id, availability: server.availability(), sessions: server.session_count() }
}
