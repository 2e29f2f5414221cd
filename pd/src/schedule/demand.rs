//! Detects that one node sends most of the requests, for the whole cluster or for one placement group.

use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};

/// Time for which a load must last before the leaders follow it.
pub(super) const CONFIRM_MS: u64 = 5_000;
/// Statements that it must also have run, because a move pauses all clients, and saves a light load little.
const CONFIRM_STATEMENTS: u64 = 500;
/// Least time between two moves towards clients.
pub(super) const COOLDOWN_MS: u64 = 30_000;
/// Time of load on other nodes, less that of load on the leading node, after which that node's clients no
/// longer hold the leaders.
const CONTESTED_MS_MAX: u64 = 10_000;
/// Time without load after which they no longer do either.
pub(super) const IDLE_MS_MAX: u64 = 60_000;

/// The load of one node's clients in the last second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Statements per second. For a table or a database, a statement counts once for each index that it uses.
    pub statement_rate: u64,
    /// The number of connections that have each run several of them.
    pub busy_connections: u64,
}

/// The least load that is followed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Threshold {
    /// Statements per second, on all nodes together, below which there is a pause.
    pub rate_min: u64,
    /// The length of a pause that ends a [`Dominance`].
    pub pause_ms: u64,
}

/// An uninterrupted period in which one node has had most of the clients.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Dominance {
    pub store: StoreId,
    /// The length of the period without its pauses.
    pub duration_ms: u64,
    statements: u64,
}

impl Dominance {
    /// Returns whether the period is long and busy enough for the leaders to follow.
    pub fn is_confirmed(&self) -> bool {
        self.duration_ms >= CONFIRM_MS && self.statements >= CONFIRM_STATEMENTS
    }
}

/// The recent distribution of some clients over the nodes.
#[derive(Debug)]
pub(super) struct Demand {
    observed_at_ms: u64,
    /// When there was last no pause.
    active_at_ms: u64,
    dominance: Option<Dominance>,
    /// See `CONTESTED_MS_MAX`.
    contested_ms: u64,
}

impl Demand {
    /// Starts to observe at `now_ms`.
    pub fn new(now_ms: u64) -> Demand {
        Demand { observed_at_ms: now_ms, active_at_ms: now_ms, dominance: None, contested_ms: 0 }
    }

    /// Applies the nodes' latest `usages` to the time since the previous call. `leading` has the leaders.
    pub fn observe(
        &mut self,
        usages: &[(StoreId, Usage)],
        leading: StoreId,
        threshold: Threshold,
        now_ms: u64,
    ) {
        let previous_ms = std::mem::replace(&mut self.observed_at_ms, now_ms);
        let elapsed_ms = now_ms.saturating_sub(previous_ms).min(1000);
        let total = usages.iter().map(|(_, usage)| usage.statement_rate).fold(0, u64::saturating_add);
        if total < threshold.rate_min {
            if now_ms >= self.active_at_ms + threshold.pause_ms {
                self.dominance = None;
            }
            return;
        }
        self.active_at_ms = now_ms;
        // A client that waits for each answer is many times faster on the node that has the leaders. Judged
        // by statement rates alone, evenly spread clients would therefore seem to be concentrated on that
        // node.
        let connections = usages.iter().map(|(_, usage)| usage.busy_connections).fold(0, u64::saturating_add);
        let busiest = usages.iter().find(|(_, usage)| {
            usage.statement_rate >= total - total / 4 && usage.busy_connections >= connections.div_ceil(2)
        });
        let previous = self.dominance;
        self.dominance = busiest.map(|&(store, usage)| {
            let earlier = previous.filter(|earlier| earlier.store == store).unwrap_or_default();
            let added = usage.statement_rate.saturating_mul(elapsed_ms) / 1000;
            let statements = earlier.statements.saturating_add(added);
            Dominance { store, duration_ms: earlier.duration_ms + elapsed_ms, statements }
        });
        self.contested_ms = if self.is_dominated_by(leading) {
            self.contested_ms.saturating_sub(elapsed_ms)
        } else {
            (self.contested_ms + elapsed_ms).min(CONTESTED_MS_MAX)
        };
    }

    /// Returns the dominance that the last observation has continued. Past load must not bring the leaders
    /// back to a node that has failed meanwhile.
    pub fn current_dominance(&self) -> Option<Dominance> {
        self.dominance.filter(|_| self.active_at_ms == self.observed_at_ms)
    }

    /// Returns whether a node has had most of the clients, as of the last load.
    pub fn is_dominated_by(&self, store: StoreId) -> bool {
        self.dominance.is_some_and(|dominance| dominance.store == store)
    }

    /// Returns whether the clients of the leading node still hold the leaders there.
    pub fn holds_leaders(&self) -> bool {
        self.contested_ms < CONTESTED_MS_MAX && self.observed_at_ms < self.active_at_ms + IDLE_MS_MAX
    }

    /// Records that the leaders move to another node.
    pub fn on_move(&mut self) {
        self.contested_ms = 0;
    }
}
