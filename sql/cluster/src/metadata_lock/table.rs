//! The lock table: the tickets of the whole cluster by key, as one server sees them, and its wait-for graph.

use std::collections::BTreeMap;

use ahash::AHashMap;
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest};
use rutile_schema::model::{InfoSchema, TableAccess, TableChange, TableKey};

use super::published::{ChangeId, Ticket, TicketState, Wait};

/// Something that holds locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Party {
    Owner { server: u64, owner: u64 },
    Change(ChangeId),
    PreparedTransaction,
}

/// A ticket under its key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub party: Party,
    pub serial: u64,
    pub mode: LockMode,
    pub state: TicketState,
}

impl Entry {
    /// Returns whether a request of `party` in `mode` cannot be granted because of this ticket.
    fn blocks(&self, party: Party, mode: LockMode) -> bool {
        self.party != party
            && match self.state {
                TicketState::Pending | TicketState::Provisional(_) => mode.yields_to(self.mode),
                TicketState::Claimed(_) | TicketState::Granted => mode.conflicts_with(self.mode),
            }
    }
}

/// Weak tickets are kept apart, because they are many and do not concern each other.
#[derive(Default)]
struct Entries {
    strong: Vec<Entry>,
    weak: Vec<Entry>,
}

#[derive(Default)]
pub(super) struct LockTable(AHashMap<LockKey, Entries>);

impl LockTable {
    pub fn insert(&mut self, server: u64, ticket: &Ticket) {
        let Ticket { owner, serial, ref request, state } = *ticket;
        self.add(
            &request.key,
            Entry { party: Party::Owner { server, owner }, serial, mode: request.mode, state },
        );
    }

    pub fn add(&mut self, key: &LockKey, entry: Entry) {
        let entries = self.0.entry(key.clone()).or_default();
        if entry.mode.is_strong() { entries.strong.push(entry) } else { entries.weak.push(entry) }
    }

    /// Returns the strong tickets on a key.
    pub fn strong(&self, key: &LockKey) -> &[Entry] {
        if self.0.is_empty() { &[] } else { self.0.get(key).map_or(&[], |entries| &entries.strong) }
    }

    /// Returns whether a strong request that has not been granted conflicts with this lock.
    pub fn is_contested(&self, lock: &LockRequest) -> bool {
        let contests =
            |entry: &Entry| entry.state != TicketState::Granted && entry.mode.conflicts_with(lock.mode);
        self.strong(&lock.key).iter().any(contests)
    }

    /// Returns whether a request for the key is claimed, and so is about to be granted or withdrawn.
    pub fn is_claimed(&self, key: &LockKey) -> bool {
        self.strong(key).iter().any(|entry| matches!(entry.state, TicketState::Claimed(_)))
    }

    /// Returns whether any strong request has not been granted.
    pub fn has_strong_request(&self) -> bool {
        self.0.values().flat_map(|entries| &entries.strong).any(|entry| entry.state != TicketState::Granted)
    }

    /// Returns the tickets because of which a request of `party` cannot be granted.
    pub fn blockers(&self, party: Party, request: &LockRequest) -> impl Iterator<Item = &Entry> {
        let mode = request.mode;
        let weak = mode.is_strong().then(|| self.0.get(&request.key)).flatten();
        let entries =
            self.strong(&request.key).iter().chain(weak.into_iter().flat_map(|entries| &entries.weak));
        entries.filter(move |entry| entry.blocks(party, mode))
    }

    /// Returns the owners that must give up so that no cycle of waits remains. `waits` has each wait with its
    /// server.
    ///
    /// The victim of a cycle is an owner of the lowest precedence if there is one. Otherwise, as in MySQL, it
    /// is a session that only reads or writes rows, and among equals the session that began to wait last.
    /// Servers with the same view find the same victims. A claim is about to be granted or withdrawn, so it
    /// is not part of a cycle.
    pub fn victims(&self, waits: &[(u64, &Wait)], schema: &InfoSchema) -> Vec<Party> {
        let mut graph = WaitGraph::default();
        for (server, wait) in waits {
            let party = Party::Owner { server: *server, owner: wait.owner };
            let node = graph.0.entry(party).or_default();
            node.since = wait.since;
            node.gives_way = wait.gives_way;
            node.has_lowest_precedence = wait.has_lowest_precedence;
            node.awaited.extend(wait.change.map(Party::Change));
            for change in &wait.delays {
                graph.0.entry(Party::Change(*change)).or_default().awaited.push(party);
            }
        }
        let mut claimants = Vec::new();
        for (key, entries) in &self.0 {
            for entry in entries.strong.iter().chain(&entries.weak) {
                match entry.state {
                    TicketState::Granted => {}
                    TicketState::Claimed(_) | TicketState::Provisional(_) => claimants.push(entry.party),
                    TicketState::Pending => {
                        let request = LockRequest { key: key.clone(), mode: entry.mode };
                        let Some(node) = graph.0.get_mut(&entry.party) else { continue };
                        node.is_costly = request.is_costly_victim() && !node.gives_way;
                        node.awaited
                            .extend(self.blockers(entry.party, &request).map(|blocker| blocker.party));
                        node.awaited.extend(blocking_changes(&request, schema).map(Party::Change));
                    }
                }
            }
        }
        // An owner does not wait for the change that it runs.
        for (server, wait) in waits {
            let party = Party::Owner { server: *server, owner: wait.owner };
            if let Some((node, runs)) = graph.0.get_mut(&party).zip(wait.runs) {
                node.awaited.retain(|awaited| *awaited != Party::Change(runs));
            }
        }
        graph.0.retain(|party, _| !claimants.contains(party));
        graph.0.values_mut().for_each(|node| node.awaited.sort_unstable());
        std::iter::from_fn(|| graph.remove_victim()).collect()
    }
}

/// Returns the schema changes because of which a request cannot be granted.
///
/// The marker of a multi-step change in a table's definition is that change's lock, which therefore lasts as
/// long as the change, whichever server runs it. It excludes strong locks on the table. A job also excludes
/// the global read lock and the backup lock; for other changes, the locks of their statements do that. While
/// a job admits readers, it also admits `LOCK TABLES … READ`, for which it waits before the step that shows
/// its change.
pub(super) fn blocking_changes(request: &LockRequest, schema: &InfoSchema) -> impl Iterator<Item = ChangeId> {
    let admits_read_locks = |change: &TableChange| change.recorded && change.access != TableAccess::None;
    let changes = match &request.key {
        _ if !request.mode.is_strong() => Vec::new(),
        LockKey::Global | LockKey::Backup => schema
            .tables_with(TableKey::Changing)
            .filter_map(|(_, table)| table.change)
            .filter(|change| change.recorded)
            .collect(),
        key => Vec::from_iter(
            key.table_name()
                .and_then(|(database, name)| schema.permanent(database, name)?.change)
                .filter(|change| !(request.mode == LockMode::SharedReadOnly && admits_read_locks(change))),
        ),
    };
    changes.into_iter().map(ChangeId::from)
}

#[derive(Default)]
struct WaitGraph(BTreeMap<Party, Node>);

#[derive(Default)]
struct Node {
    awaited: Vec<Party>,
    is_costly: bool,
    gives_way: bool,
    has_lowest_precedence: bool,
    since: u64,
}

impl WaitGraph {
    /// Removes the victim of one cycle.
    fn remove_victim(&mut self) -> Option<Party> {
        let owners = self.cycle()?.into_iter().filter(|party| matches!(party, Party::Owner { .. }));
        let victim = owners.min_by_key(|party| {
            let node = &self.0[party];
            (!node.has_lowest_precedence, node.is_costly, std::cmp::Reverse(node.since))
        })?;
        self.0.remove(&victim);
        Some(victim)
    }

    /// Finds a cycle by depth-first search.
    fn cycle(&self) -> Option<Vec<Party>> {
        // For each visited party, its position on the path, until it is known to lead to no cycle.
        let mut visited: AHashMap<Party, Option<usize>> = AHashMap::new();
        for (start, node) in &self.0 {
            if visited.contains_key(start) {
                continue;
            }
            visited.insert(*start, Some(0));
            let mut path = vec![(*start, node.awaited.iter())];
            while let Some((party, awaited)) = path.last_mut() {
                let Some(next) = awaited.next() else {
                    visited.insert(*party, None);
                    path.pop();
                    continue;
                };
                match (visited.get(next), self.0.get(next)) {
                    (Some(Some(position)), _) => {
                        return Some(path[*position..].iter().map(|(party, _)| *party).collect());
                    }
                    (None, Some(node)) => {
                        visited.insert(*next, Some(path.len()));
                        path.push((*next, node.awaited.iter()));
                    }
                    _ => {}
                }
            }
        }
        None
    }
}
