//! The wait-for graph of transactions blocked on pessimistic locks.
//!
//! An edge means that one transaction waits for another on a key. An edge that would close a cycle is
//! refused, and the lightest waiter of the cycle is the victim. The graph is pure: it reads no clock and
//! takes no locks.
//!
//! Every store keeps a graph of its own waiters, which detects local deadlocks immediately. The store that
//! leads the first region also keeps a cluster-wide graph; see `server::deadlock`.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb;

/// Edges older than this are ignored. A longer wait spans several requests, each of which adds its edges
/// again, so their removal must have been lost.
const EDGE_TTL: Duration = Duration::from_secs(10);

/// One transaction waiting for another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    pub holder: Timestamp,
    /// The raw key being waited on.
    pub key: Bytes,
    /// The reporter of the edge: 0 for this store, otherwise a detector session ID.
    pub session_id: u64,
    /// Time at which the edge was reported.
    pub reported_at: Instant,
}

/// All edges, by waiting transaction.
#[derive(Debug, Default)]
pub struct WaitForGraph {
    edges: HashMap<Timestamp, Vec<Edge>>,
    /// The number of edges that lead to each transaction.
    incoming: HashMap<Timestamp, usize>,
}

/// Returns the 64-bit key hash used in deadlock reports.
#[must_use]
pub fn key_hash(key: &[u8]) -> u64 {
    let mut digest = crc64fast::Digest::new();
    digest.write(key);
    digest.sum64()
}

impl WaitForGraph {
    /// Adds an edge. Its `reported_at` is used as the current time.
    ///
    /// # Errors
    ///
    /// Returns the deadlock, without adding the edge, if the edge would close a cycle.
    pub fn add(&mut self, waiter: Timestamp, edge: Edge) -> Result<(), kvrpcpb::Deadlock> {
        if let Some(path) = self.path(edge.holder, waiter, edge.reported_at) {
            return Err(deadlock(waiter, edge.holder, &edge.key, &path));
        }
        *self.incoming.entry(edge.holder).or_default() += 1;
        self.edges.entry(waiter).or_default().push(edge);
        Ok(())
    }

    /// Removes one matching edge reported by `session_id`.
    pub fn remove(&mut self, session_id: u64, waiter: Timestamp, holder: Timestamp, key: &[u8]) {
        if let Some(edges) = self.edges.get_mut(&waiter) {
            let same = |e: &Edge| e.session_id == session_id && e.holder == holder && e.key == key;
            if let Some(index) = edges.iter().position(same) {
                edges.swap_remove(index);
                remove_incoming(&mut self.incoming, holder);
            }
            if edges.is_empty() {
                self.edges.remove(&waiter);
            }
        }
    }

    /// Removes all edges of a waiting transaction.
    pub fn remove_waiter(&mut self, waiter: Timestamp) {
        for edge in self.edges.remove(&waiter).unwrap_or_default() {
            remove_incoming(&mut self.incoming, edge.holder);
        }
    }

    /// Removes all edges reported by `session_id`, and all expired edges.
    pub fn remove_session(&mut self, session_id: u64, now: Instant) {
        self.edges.retain(|_, edges| {
            for edge in edges.extract_if(.., |e| e.session_id == session_id || is_expired(e, now)) {
                remove_incoming(&mut self.incoming, edge.holder);
            }
            !edges.is_empty()
        });
    }

    /// Returns a path from `from` to `to`, if there is one.
    fn path(&self, from: Timestamp, to: Timestamp, now: Instant) -> Option<Vec<(Timestamp, Edge)>> {
        if from == to {
            return Some(Vec::new());
        }
        // This spares the last waiter of a long queue the walk along it.
        if !self.incoming.contains_key(&to) {
            return None;
        }
        let mut visited = HashSet::from([from]);
        let mut predecessors: HashMap<Timestamp, (Timestamp, Edge)> = HashMap::new();
        let mut stack = vec![from];
        while let Some(current) = stack.pop() {
            for edge in self.edges.get(&current).into_iter().flatten() {
                if is_expired(edge, now) || !visited.insert(edge.holder) {
                    continue;
                }
                predecessors.insert(edge.holder, (current, edge.clone()));
                if edge.holder == to {
                    return Some(walk_back(&mut predecessors, from, to));
                }
                stack.push(edge.holder);
            }
        }
        None
    }

    /// Returns the number of waiting transactions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.edges.len()
    }

    /// Returns whether no transaction is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.edges.is_empty()
    }
}

fn remove_incoming(incoming: &mut HashMap<Timestamp, usize>, holder: Timestamp) {
    match incoming.get_mut(&holder) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(incoming.remove(&holder)),
    }
}

fn is_expired(edge: &Edge, now: Instant) -> bool {
    now.saturating_duration_since(edge.reported_at) > EDGE_TTL
}

fn walk_back(
    predecessors: &mut HashMap<Timestamp, (Timestamp, Edge)>,
    from: Timestamp,
    mut current: Timestamp,
) -> Vec<(Timestamp, Edge)> {
    let mut path = Vec::new();
    while current != from {
        let (previous, edge) =
            predecessors.remove(&current).expect("every visited transaction was reached by an edge");
        current = previous;
        path.push((previous, edge));
    }
    path.reverse();
    path
}

pub(super) fn wait_entry(waiter: Timestamp, holder: Timestamp, key: &Bytes) -> kvrpcpb::WaitForEntry {
    kvrpcpb::WaitForEntry {
        txn: waiter.0,
        wait_for_txn: holder.0,
        key_hash: key_hash(key),
        key: key.clone(),
        ..Default::default()
    }
}

fn deadlock(
    waiter: Timestamp,
    holder: Timestamp,
    key: &Bytes,
    path: &[(Timestamp, Edge)],
) -> kvrpcpb::Deadlock {
    let mut wait_chain: Vec<_> = path.iter().map(|(w, e)| wait_entry(*w, e.holder, &e.key)).collect();
    wait_chain.push(wait_entry(waiter, holder, key));
    describe(wait_chain)
}

/// Returns the position of the victim in a cycle of waits, the last of which has closed it.
///
/// The victim has the smallest weight, as in InnoDB. Among equals it is the last, or else preferably one that
/// holds what its predecessor waits for: without one that is only ahead in the same queue, the cycle would
/// remain.
#[must_use]
pub fn victim_position(cycle: &[kvrpcpb::WaitForEntry]) -> usize {
    let last = cycle.len().saturating_sub(1);
    let rank = |position: &usize| {
        let wait = &cycle[*position];
        let predecessor = &cycle[position.checked_sub(1).unwrap_or(last)];
        (wait.weight, *position != last, wait.key == predecessor.key)
    };
    (0..cycle.len()).min_by_key(rank).unwrap_or(last)
}

/// Describes a cycle of waits from the viewpoint of the transaction that waits at `position`.
///
/// # Panics
///
/// Panics if the cycle has no such wait.
#[must_use]
pub fn for_waiter(mut cycle: Vec<kvrpcpb::WaitForEntry>, position: usize) -> kvrpcpb::Deadlock {
    cycle.rotate_left(position + 1);
    describe(cycle)
}

/// Describes a cycle of waits from the viewpoint of the transaction of the last wait.
fn describe(wait_chain: Vec<kvrpcpb::WaitForEntry>) -> kvrpcpb::Deadlock {
    let last = &wait_chain[wait_chain.len() - 1];
    let closing = wait_chain[wait_chain.len().saturating_sub(2)].key.clone();
    kvrpcpb::Deadlock {
        lock_ts: last.wait_for_txn,
        lock_key: last.key.clone(),
        deadlock_key_hash: key_hash(&closing),
        deadlock_key: closing,
        wait_chain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Bytes = Bytes::from_static(b"a");
    const B: Bytes = Bytes::from_static(b"b");
    const C: Bytes = Bytes::from_static(b"c");

    fn ts(n: u64) -> Timestamp {
        Timestamp(n)
    }

    fn add(
        graph: &mut WaitForGraph,
        waiter: u64,
        holder: u64,
        key: &Bytes,
        reported_at: Instant,
    ) -> Result<(), kvrpcpb::Deadlock> {
        graph.add(ts(waiter), Edge { holder: ts(holder), key: key.clone(), session_id: 0, reported_at })
    }

    #[test]
    fn edge_that_closes_a_cycle_is_rejected() {
        let mut graph = WaitForGraph::default();
        let now = Instant::now();
        add(&mut graph, 1, 2, &A, now).unwrap();
        add(&mut graph, 2, 3, &B, now).unwrap();
        let deadlock = add(&mut graph, 3, 1, &C, now).unwrap_err();
        assert_eq!((deadlock.lock_ts, &deadlock.lock_key[..]), (1, &b"c"[..]));
        assert_eq!(&deadlock.deadlock_key[..], b"b");
        assert_eq!(deadlock.deadlock_key_hash, key_hash(b"b"));
        let chain: Vec<_> = deadlock.wait_chain.iter().map(|e| (e.txn, e.wait_for_txn)).collect();
        assert_eq!(chain, [(1, 2), (2, 3), (3, 1)]);
        graph.remove(0, ts(2), ts(3), &B);
        add(&mut graph, 3, 1, &C, now).unwrap();
    }

    #[test]
    fn victim_is_the_lightest_waiter() {
        let victim = |waits: [(Bytes, u64); 3]| {
            let wait = |(key, weight)| kvrpcpb::WaitForEntry { key, weight, ..Default::default() };
            victim_position(&waits.map(wait))
        };
        assert_eq!(victim([(A, 0), (B, 0), (C, 0)]), 2);
        assert_eq!(victim([(A, 7), (B, 9), (C, 8)]), 0);
        // The first waiter is only queued ahead of the last.
        assert_eq!(victim([(A, 0), (B, 0), (A, 9)]), 1);
    }

    #[test]
    fn duplicate_edges_are_not_a_cycle() {
        let mut graph = WaitForGraph::default();
        let now = Instant::now();
        add(&mut graph, 1, 2, &A, now).unwrap();
        add(&mut graph, 1, 2, &A, now).unwrap();
        add(&mut graph, 3, 2, &A, now).unwrap();
        graph.remove(0, ts(1), ts(2), &A);
        assert_eq!(graph.len(), 2);
        graph.remove(0, ts(1), ts(2), &A);
        graph.remove(0, ts(3), ts(2), &A);
        assert!(graph.is_empty());
    }

    #[test]
    fn edges_are_removed_with_their_session_or_on_expiry() {
        let mut graph = WaitForGraph::default();
        let now = Instant::now();
        let edge = |session_id| Edge { holder: ts(2), key: A, session_id, reported_at: now };
        graph.add(ts(1), edge(7)).unwrap();
        graph.remove(8, ts(1), ts(2), &A);
        assert!(add(&mut graph, 2, 1, &B, now).is_err(), "another session's edge must not be removed");
        graph.remove_session(7, now);
        assert!(graph.is_empty());
        graph.add(ts(1), edge(7)).unwrap();
        let later = now + EDGE_TTL + Duration::from_millis(1);
        add(&mut graph, 2, 1, &B, later).unwrap();
        graph.remove_session(0, later);
        assert!(graph.is_empty(), "expired edges are removed too");
    }
}
