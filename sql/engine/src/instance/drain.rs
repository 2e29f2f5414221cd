//! Connection draining: how a server that is about to stop moves its clients to other servers.
//!
//! | Phase | New connections | Connections outside a transaction | Lasts at most |
//! |---|---|---|---|
//! | `Unready` | Accepted, but `/ready` fails | Served | `shutdown-delay` |
//! | `Handover` | Refused | Closed when a pool validates them | [`HANDOVER`] |
//! | `Closing` | Refused | Closed | `graceful-shutdown` |
//!
//! Transactions and statements are interrupted only after the last phase. Each phase ends early if no client
//! needs it.
//!
//! The handover exists because a pool uses a connection just after validating it. Every successful validation
//! precedes the handover, so the client has that long to start its transaction.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Duration of [`Phase::Handover`].
pub const HANDOVER: Duration = Duration::from_secs(2);
/// The longest expected interval between the readiness checks of a load balancer.
pub(super) const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// The phases of a server's life, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Serving,
    Unready,
    Handover,
    Closing,
    /// Like `Closing`, but a connection is closed between the statements of a transaction too.
    Aborting,
}

/// The progress of a server's drain.
#[derive(Default)]
pub struct Drain {
    phase: AtomicU8,
    /// When a load balancer last asked for `/ready` or `/preferred`.
    checked_at: Mutex<Option<Instant>>,
    /// Cancelled from [`Phase::Closing`] on.
    pub closing: CancellationToken,
}

impl Drain {
    /// Returns whether `phase` has begun.
    pub fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Acquire) >= phase as u8
    }

    /// Begins `phase`, unless a later one has begun.
    pub fn advance(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::Release);
        if phase >= Phase::Closing {
            self.closing.cancel();
        }
    }

    /// Records a request for `/ready` or `/preferred`.
    pub fn record_check(&self) {
        *self.checked_at.lock() = Some(Instant::now());
    }

    /// Returns whether a load balancer watches `/ready`, and so may send new connections until it notices the
    /// drain.
    pub fn is_watched(&self) -> bool {
        self.checked_at.lock().is_some_and(|time| time.elapsed() < CHECK_INTERVAL_MAX)
    }
}
