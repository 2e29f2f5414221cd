//! The heartbeats that a node sends to the leader, and the lease on the [preferred node](super::preference)
//! that they renew.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_net::{http, strip_scheme};

use super::leader::LeaderRole;
use super::nodes::{self, Admission, HEARTBEAT_PATH, Heartbeat, NodeStatus, version};
use super::preference;
use super::roster::Roster;
use crate::error::{Error, Result};
use crate::schedule::preferred_node::{LEASE_MS, Preference};

/// Time after which a heartbeat is sent to another member instead.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader's response to a node's last successful heartbeat.
#[derive(Clone, Copy, Debug)]
struct PreferenceLease {
    /// When the heartbeat was sent.
    since: Instant,
    /// The version of the leader's record.
    version: u64,
}

/// Sends this node's heartbeats.
pub(super) struct HeartbeatSender {
    roster: Arc<Roster>,
    role: Arc<LeaderRole>,
    /// Set by each successful heartbeat.
    preference_lease: Mutex<Option<PreferenceLease>>,
}

impl HeartbeatSender {
    pub fn new(roster: Arc<Roster>, role: Arc<LeaderRole>) -> HeartbeatSender {
        HeartbeatSender { roster, role, preference_lease: Mutex::default() }
    }

    /// Sends one heartbeat. See [`PdService::send_node_heartbeat`](super::PdService::send_node_heartbeat).
    pub async fn send(&self, status: NodeStatus, addresses: &[String]) -> Result<()> {
        let heartbeat = Heartbeat {
            cluster_id: self.roster.cluster_id(),
            id: self.roster.members.raft_id(),
            incarnation: self.roster.members.incarnation,
            address: self.roster.config.name.clone(),
            version: version(),
            status,
        };
        let since = Instant::now();
        let admission = match self.role.state() {
            Ok(leader_state) => nodes::handle_heartbeat(&self.roster, &leader_state, heartbeat).await?,
            Err(_) => self.forward(&heartbeat, addresses).await?,
        };
        match admission {
            Admission::Accepted { acknowledged_index, preference_version, .. } => {
                self.roster.store.check_acknowledged(acknowledged_index).await?;
                *self.preference_lease.lock() = Some(PreferenceLease { since, version: preference_version });
                Ok(())
            }
            Admission::Refused(reason) => Err(Error::Rejected(reason)),
        }
    }

    async fn forward(&self, heartbeat: &Heartbeat, addresses: &[String]) -> Result<Admission> {
        let body = serde_json::to_value(heartbeat).map_err(|error| Error::Invalid(error.to_string()))?;
        let members = self.role.leader_member().into_iter().chain(self.roster.all_members());
        let mut tried = vec![self.roster.config.name.clone()];
        let mut failures = Vec::new();
        for address in members.map(|member| member.name).chain(addresses.iter().cloned()) {
            if tried.contains(&address) {
                continue;
            }
            let call = http::call(strip_scheme(&address), "POST", HEARTBEAT_PATH, Some(&body));
            match tokio::time::timeout(HEARTBEAT_TIMEOUT, call).await {
                Ok(Ok(response)) => {
                    return serde_json::from_value(response).map_err(|e| Error::Invalid(e.to_string()));
                }
                // A node that waits for a cluster does not serve this path.
                Ok(Err(http::Error::Rejected(reason))) if reason.is_empty() => {
                    failures.push(format!("{address}: it has not joined a cluster yet, see its log"));
                }
                Ok(Err(http::Error::Rejected(reason) | http::Error::Unreachable { reason, .. })) => {
                    failures.push(format!("{address}: {reason}"));
                }
                Err(_) => failures.push(format!("{address}: no answer")),
            }
            tried.push(address);
        }
        if failures.is_empty() {
            failures.push("no other node is known yet".into());
        }
        Err(Error::NoLeader(failures.join("; ")))
    }

    /// Returns the choice of the preferred node, or `None` if this node's knowledge of it may be out of date.
    pub fn preference(&self) -> Option<Preference> {
        let lease = (*self.preference_lease.lock())?;
        let preference = preference::stored(&self.roster.store);
        let is_valid = lease.since.elapsed() < Duration::from_millis(LEASE_MS);
        (is_valid && preference.version >= lease.version).then_some(preference)
    }
}
