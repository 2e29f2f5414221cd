//! A node's heartbeats. They report its store and its SQL server to the PD leader, and tell the SQL server
//! whether the node is the [preferred one](rutile_pd::schedule::preferred_node).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rutile_engine::instance::Instance;
use rutile_engine::instance::usage::BUSY_STATEMENTS_MIN;
use rutile_pd::schedule::demand::Usage;
use rutile_pd::schedule::locality::DatabaseUsage;
use rutile_pd::schedule::preferred_node::{Gathering, NodeReport};
use rutile_pd::{NodeStatus, PdService};
use rutile_proto::ids::StoreId;
use tokio::sync::Notify;

use super::homes;

const INTERVAL: Duration = Duration::from_secs(1);

/// The part of a node that starts after its heartbeats, and stops before them.
#[derive(Default)]
pub(super) struct SqlState {
    instance: OnceLock<Arc<Instance>>,
    is_stopping: AtomicBool,
    changed: Notify,
}

impl SqlState {
    /// Reports the SQL server from now on, and lets it answer `/preferred`.
    pub fn attach(&self, instance: &Arc<Instance>, pd: Arc<PdService>, store: StoreId) {
        instance.catalog.attach_homes(homes::directory(Arc::clone(&pd), store));
        instance.routing.attach(move || pd.preference().is_some_and(|preference| preference.store == store));
        self.instance.get_or_init(|| Arc::clone(instance));
    }

    /// Tells PD at once that the node is stopping, so that another one is preferred before the clients must
    /// leave.
    pub fn announce_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }
}

/// Sends the heartbeats of a node.
pub(super) struct HeartbeatSender {
    pub pd: Arc<PdService>,
    pub others: Vec<String>,
    pub store_id: StoreId,
    pub sql_address: String,
    pub sql: Arc<SqlState>,
}

impl HeartbeatSender {
    /// Sends one heartbeat. The outer error is temporary. The inner one means that the node has been removed.
    pub async fn send(
        &self,
        Usage { statement_rate, busy_connections }: Usage,
        databases: Vec<DatabaseUsage>,
    ) -> rutile_pd::Result<rutile_pd::Result<()>> {
        let instance = self.sql.instance.get();
        let report = NodeReport {
            is_ready: instance.is_some()
                && rutile_health::local_findings().iter().all(|finding| !finding.fails_ready),
            is_stopping: self.sql.is_stopping.load(Ordering::Relaxed),
            is_watched: instance.is_some_and(|instance| instance.routing.is_watched()),
            statement_rate,
            busy_connections,
        };
        let status =
            NodeStatus { store_id: self.store_id, sql_address: self.sql_address.clone(), report, databases };
        match self.pd.send_node_heartbeat(status, &self.others).await {
            removed @ Err(rutile_pd::Error::Rejected(_)) => Ok(removed),
            result => result.map(Ok),
        }
    }

    /// Sends heartbeats until the node is removed, and returns the reason.
    pub async fn run(self) -> rutile_pd::Error {
        tokio::select! {
            removed = self.send_until_removed() => removed,
            never = homes::publish_groups(&self.pd, || self.sql.instance.get().cloned()) => match never {},
        }
    }

    async fn send_until_removed(&self) -> rutile_pd::Error {
        let mut last_total = 0;
        let mut last_counts = HashMap::<u64, u64>::new();
        let mut counted_at = Instant::now();
        loop {
            let (total, counts) =
                self.sql.instance.get().map(|instance| instance.statement_counts()).unwrap_or_default();
            let elapsed_ms = (counted_at.elapsed().as_millis() as u64).max(1);
            let statement_rate = total.saturating_sub(last_total) * 1000 / elapsed_ms;
            let busy_connections = counts
                .iter()
                .filter(|&(id, count)| {
                    *count >= last_counts.get(id).copied().unwrap_or(0) + BUSY_STATEMENTS_MIN
                })
                .count();
            last_total = total;
            last_counts = counts;
            counted_at = Instant::now();
            let uses = self.sql.instance.get().map(|instance| instance.take_use_counts()).unwrap_or_default();
            let usage = Usage { statement_rate, busy_connections: busy_connections as u64 };
            match self.send(usage, homes::report(&uses, elapsed_ms)).await {
                Ok(Ok(())) => {}
                Ok(Err(removed)) => return removed,
                Err(error) => tracing::debug!(%error, "node heartbeat failed"),
            }
            self.apply_preference();
            let _ = tokio::time::timeout(INTERVAL, self.sql.changed.notified()).await;
        }
    }

    /// Lets the connections and the AUTO_INCREMENT counters follow the preferred node.
    fn apply_preference(&self) {
        let Some(instance) = self.sql.instance.get() else { return };
        let mut gathers_leaders = false;
        if let Some(preference) = self.pd.preference() {
            let is_preferred = preference.store == self.store_id;
            instance.routing.update(is_preferred, instance.config.shutdown_delay.0);
            gathers_leaders = is_preferred && preference.gathering != Gathering::Off;
        }
        instance.catalog.claim_counters(gathers_leaders);
    }
}
