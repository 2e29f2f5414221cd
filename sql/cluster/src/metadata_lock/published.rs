//! The part of a server's lock state that it writes into its registry entry, and the view of all entries.

use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::Timestamp;
use rutile_schema::model::lock::LockRequest;
use rutile_schema::model::{TableChange, TableId};
use serde::{Deserialize, Serialize};

/// The locks and waits of one server that concern the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerLocks {
    /// Increases whenever the server needs the others to acknowledge its entry.
    pub(super) sequence: u64,
    /// Whether the server has seen no other server, and therefore does not list its locks.
    pub(super) is_alone: bool,
    /// For each other server, the `sequence` of the last entry that has taken effect on this server.
    pub(super) acknowledged: BTreeMap<u64, u64>,
    /// All strong locks, all waiting requests, and the weak locks for which a strong request waits.
    pub(super) tickets: Vec<Ticket>,
    pub(super) waits: Vec<Wait>,
}

/// The servers that have to act on a new registry entry.
#[derive(Debug, PartialEq, Eq)]
pub enum Audience {
    /// All other servers, or the entry's own if there are none.
    All,
    Servers(Vec<u64>),
}

impl Audience {
    /// Returns whether no server has to act.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Audience::Servers(servers) if servers.is_empty())
    }
}

impl ServerLocks {
    /// Returns the servers that the change from `before` concerns. An acknowledgement concerns only the
    /// server that gets it. A grant concerns none, because a claim excludes the same locks, and the
    /// acknowledgement of a rival reports it.
    pub(crate) fn audience(&self, before: &ServerLocks) -> Audience {
        let ServerLocks { sequence, is_alone, acknowledged, tickets: _, waits: _ } = self;
        if (sequence, is_alone) != (&before.sequence, &before.is_alone) || !self.has_only_granted(before) {
            return Audience::All;
        }
        let new = acknowledged.iter().filter(|&(server, seen)| before.acknowledged.get(server) != Some(seen));
        Audience::Servers(new.map(|(server, _)| *server).collect())
    }

    /// Returns whether the tickets and waits are those of `before`, apart from claims whose grant has ended a
    /// wait.
    fn has_only_granted(&self, before: &ServerLocks) -> bool {
        let mut owners = BTreeSet::new();
        for (old, new) in before.tickets.iter().zip(&self.tickets).filter(|(old, new)| old != new) {
            let granted = Ticket { state: TicketState::Granted, ..old.clone() };
            if !matches!(old.state, TicketState::Claimed(_)) || *new != granted {
                return false;
            }
            owners.insert(new.owner);
        }
        self.tickets.len() == before.tickets.len()
            && self.waits.iter().eq(before.waits.iter().filter(|wait| !owners.contains(&wait.owner)))
    }
}

/// A lock that is held or requested.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Ticket {
    pub owner: u64,
    /// Tells successive tickets of one owner apart.
    pub serial: u64,
    pub request: LockRequest,
    pub state: TicketState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum TicketState {
    /// The request waits for other locks.
    Pending,
    /// Like `Pending`, for a request whose earlier locks are still only claimed.
    Provisional(Turn),
    /// The strong request waits for the acknowledgements of all servers.
    Claimed(Turn),
    Granted,
}

/// The place of a request among the requests of equal priority. Requests are ordered by the timestamp at
/// which their owner began to wait for this lock, and then by the unique timestamp at which the whole wait
/// began. One wait can cover several locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Turn(pub u64, pub u64);

/// The state of a waiting owner that deadlock detection needs besides its tickets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Wait {
    pub owner: u64,
    /// The timestamp at which the owner began to wait for its next lock.
    pub since: u64,
    /// Whether the owner is a preferred deadlock victim whatever it waits for.
    pub gives_way: bool,
    /// Whether the owner waits with [`Precedence::Lowest`](super::Precedence::Lowest). Release 0.5.0 ignores
    /// this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lowest_precedence: bool,
    /// The schema change that the owner waits for, if it does not wait for a lock.
    pub change: Option<ChangeId>,
    /// The schema change on whose behalf the owner waits.
    pub runs: Option<ChangeId>,
    /// The schema changes that cannot continue while the owner waits.
    pub delays: Vec<ChangeId>,
}

/// The identity of a [`TableChange`], which stays the same when another server takes over its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ChangeId(Option<u64>, u64);

impl From<TableChange> for ChangeId {
    fn from(change: TableChange) -> ChangeId {
        ChangeId((!change.recorded).then_some(change.server), change.job)
    }
}

/// The registry as of one timestamp.
#[derive(Debug, Default)]
pub struct ClusterView {
    pub ts: Timestamp,
    /// This server's sequence number before the read.
    pub sequence: u64,
    /// The servers whose locks are valid, including this server.
    pub servers: Vec<RegisteredServer>,
    /// The tables of prepared XA transactions. They must be no older than the registry, because a session
    /// releases its locks after it has stored its branch. They are needed only while this server has a strong
    /// request.
    pub prepared: Vec<TableId>,
}

/// One server in a [`ClusterView`].
#[derive(Debug)]
pub struct RegisteredServer {
    pub id: u64,
    /// Whether the server's schema lease is valid.
    pub is_live: bool,
    pub locks: ServerLocks,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgement_concerns_only_its_recipient() {
        let before = ServerLocks { acknowledged: [(1, 5), (2, 5)].into(), ..ServerLocks::default() };
        assert_eq!(before.audience(&before), Audience::Servers(Vec::new()));
        let after = ServerLocks { acknowledged: [(1, 5), (2, 6), (3, 0)].into(), ..ServerLocks::default() };
        assert_eq!(after.audience(&before), Audience::Servers(vec![2, 3]));
        assert_eq!(ServerLocks { sequence: 1, ..after }.audience(&before), Audience::All);
    }
}
