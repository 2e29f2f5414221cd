//! The SQL server's part in sending all clients to the cluster's preferred node, which a load balancer finds
//! with the health check `/preferred`.
//!
//! A load balancer only routes new connections. A node that loses the role while it runs therefore closes its
//! existing connections, between their transactions and in the steps of a [drain](super::drain). It accepts
//! new connections as usual.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::drain::{CHECK_INTERVAL_MAX, HANDOVER};

/// Number and duration of the checks that tell a load balancer from a person or a script that asks a few
/// times.
const CHECKS_MIN: usize = 5;
const CHECKS_DURATION_MIN: Duration = Duration::from_secs(3);
/// Time without a check after which the load balancer counts as gone.
const CHECK_TIMEOUT: Duration = CHECK_INTERVAL_MAX.saturating_add(Duration::from_secs(5));

/// An uninterrupted series of checks.
#[derive(Clone, Copy)]
struct Checks {
    first: Instant,
    last: Instant,
    count: usize,
}

impl Checks {
    /// Adds a check at `now` to the series `previous`, or starts a new one.
    fn record(previous: Option<Checks>, now: Instant) -> Checks {
        match previous.filter(|checks| now < checks.last + CHECK_TIMEOUT) {
            Some(checks) => Checks { last: now, count: checks.count + 1, ..checks },
            None => Checks { first: now, last: now, count: 1 },
        }
    }

    fn is_load_balancer(self, now: Instant) -> bool {
        self.count >= CHECKS_MIN
            && self.last >= self.first + CHECKS_DURATION_MIN
            && now < self.last + CHECK_TIMEOUT
    }
}

/// Whether this server's node is the preferred one, and which connections must follow the role to another.
pub struct Routing {
    is_preferred: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    checks: Mutex<Option<Checks>>,
    /// Whether a load balancer was sending its clients here at the last update.
    has_routed_clients: AtomicBool,
    started: Instant,
    /// When the connections that are open by then begin to close, in milliseconds since `started`, or 0 for
    /// never.
    cutoff_ms: AtomicU64,
}

impl Default for Routing {
    fn default() -> Self {
        Routing {
            is_preferred: OnceLock::new(),
            checks: Mutex::default(),
            has_routed_clients: AtomicBool::new(false),
            started: Instant::now(),
            cutoff_ms: AtomicU64::new(0),
        }
    }
}

impl Routing {
    /// Makes this the server of a node. `is_preferred` answers the checks, and must not block.
    pub fn attach(&self, is_preferred: impl Fn() -> bool + Send + Sync + 'static) {
        self.is_preferred.get_or_init(|| Box::new(is_preferred));
    }

    /// Records a request for `/preferred`, and returns the answer, or `None` if the server is not part of a
    /// node.
    pub fn check(&self) -> Option<bool> {
        let is_preferred = self.is_preferred.get()?();
        let mut checks = self.checks.lock();
        *checks = Some(Checks::record(*checks, Instant::now()));
        Some(is_preferred)
    }

    /// Returns whether the server is part of a node.
    pub fn is_attached(&self) -> bool {
        self.is_preferred.get().is_some()
    }

    /// Returns whether a load balancer watches `/preferred`.
    pub fn is_watched(&self) -> bool {
        self.checks.lock().is_some_and(|checks| checks.is_load_balancer(Instant::now()))
    }

    /// Records which node is known to be preferred: this node if `is_preferred`, and otherwise another node.
    /// A load balancer notices a change within `delay`.
    pub fn update(&self, is_preferred: bool, delay: Duration) {
        let had_clients = self.has_routed_clients.swap(is_preferred && self.is_watched(), Ordering::Relaxed);
        if is_preferred {
            self.cutoff_ms.store(0, Ordering::Relaxed);
        } else if had_clients {
            tracing::info!("another node is preferred now: connections close between their transactions");
            self.cutoff_ms.store((self.started.elapsed() + delay).as_millis() as u64 + 1, Ordering::Relaxed);
        }
    }

    /// Returns whether a connection without unfinished work should be closed instead of running its next
    /// command.
    pub fn must_move(&self, connected_at: Instant, is_validation: impl FnOnce() -> bool) -> bool {
        let cutoff_ms = self.cutoff_ms.load(Ordering::Relaxed);
        if cutoff_ms == 0 {
            return false;
        }
        let cutoff = self.started + Duration::from_millis(cutoff_ms);
        let now = Instant::now();
        connected_at < cutoff && now >= cutoff && (now >= cutoff + HANDOVER || is_validation())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives the role to the node and takes it away. Returns whether that closes a connection from before.
    fn closes_connections(routing: &Routing) -> bool {
        let connected_at = Instant::now();
        routing.update(true, Duration::ZERO);
        assert!(!routing.must_move(connected_at, || true));
        routing.update(false, Duration::ZERO);
        std::thread::sleep(Duration::from_millis(2));
        assert!(!routing.must_move(Instant::now(), || true), "a later connection stays");
        routing.must_move(connected_at, || true)
    }

    #[test]
    fn only_regular_checks_are_those_of_a_load_balancer() {
        let start = Instant::now();
        let is_watched = |seconds: &[u64], now_s: u64| {
            let at = |second: u64| start + Duration::from_secs(second);
            let checks =
                seconds.iter().fold(None, |checks, second| Some(Checks::record(checks, at(*second))));
            checks.is_some_and(|checks| checks.is_load_balancer(at(now_s)))
        };
        assert!(is_watched(&[0, 1, 2, 3, 4], 5) && is_watched(&[0, 15, 30, 45, 60], 75));
        assert!(!is_watched(&[0, 10, 20], 20) && !is_watched(&[0; 10], 1));
        assert!(!is_watched(&[0, 1, 2, 3, 4], 30) && !is_watched(&[0, 1, 2, 3, 4, 60], 60));
    }

    #[test]
    fn only_a_node_behind_a_load_balancer_closes_its_connections() {
        let routing = Routing::default();
        assert_eq!(routing.check(), None);
        routing.attach(|| true);
        assert_eq!(routing.check(), Some(true));
        assert!(!routing.is_watched() && !closes_connections(&routing));
        let first = Instant::now();
        *routing.checks.lock() = Some(Checks { first, last: first + CHECKS_DURATION_MIN, count: CHECKS_MIN });
        assert!(routing.is_watched() && closes_connections(&routing));
        assert!(closes_connections(&routing));
    }
}
