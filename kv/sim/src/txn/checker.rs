//! A checker for list-append histories, after Elle (Kingsbury and Alvaro, VLDB 2020) and Adya's phenomena.
//!
//! The final list of a row is the order of its versions, and each element names its writer. That gives the
//! write-write, write-read and read-write dependencies, and real time adds more. The dependencies must have
//! no cycle.
//!
//! The isolation levels differ in the nodes that a transaction contributes. Its appends and locking reads
//! form one node, as under two-phase locking, and each of its snapshots forms another:
//!
//! | Level | Snapshots | Locked gaps | Result |
//! |---|---|---|---|
//! | READ COMMITTED | One per statement | No | No statement sees part of a transaction, and no update is lost |
//! | REPEATABLE READ | One | Yes | Locking reads see no phantoms; plain reads allow write skew |
//! | SERIALIZABLE | None | Yes | Strict serializability |
//!
//! Commit timestamps must not decrease along the dependencies, or a snapshot between them could see a cycle.
//! An unlocked read of the newest version has no timestamp, so it is checked against the commits, but not
//! against the snapshots or the commit timestamps.
//!
//! A lock may protect other rows than its own, as a mutex does, which no dependency shows. So the checker
//! also requires that committed transactions did not hold conflicting locks at the same time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use rutile_proto::ids::Timestamp;

use super::history::{Interval, LockKind, Observed, Op, Outcome, ReadKind, RowLock, Txn};
use super::table::{Element, List, Row, bucket};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AnomalyKind {
    /// A committed append is not in the final list, or is there twice.
    LostUpdate,
    /// G1a: a read saw an element of an aborted transaction or statement.
    AbortedRead,
    /// G1b: a read saw some, but not all, of a transaction's appends to a row.
    IntermediateRead,
    /// A read saw a list that is not a prefix of the final one.
    IncompatibleOrder,
    /// A read did not see the earlier appends of its own transaction.
    OwnWriteMissed,
    /// An index scan missed a row, although every version that it could have seen is in its range.
    Phantom,
    /// G0, G1c, G-single or G2, possibly with real-time edges.
    Cycle,
    /// A transaction has a smaller commit timestamp than one that precedes it in lock order or in real time.
    CommitOrder,
    /// Two committed transactions held conflicting locks at the same time.
    Exclusion,
    /// The client, the stores' responses and the records disagree about the outcome of a transaction.
    TwoOutcomes,
    /// The change feed differs from the MVCC history.
    Feed,
    /// A commit was reported as undetermined, although the cluster was reachable.
    Undetermined,
    /// A prepared transaction could not be committed or rolled back.
    StuckBranch,
    /// Two replicas have different locks after applying the same entries.
    DifferentLocks,
    /// An error or a panic that the faults do not explain.
    UnexpectedError,
}

#[derive(Debug)]
pub(super) struct Anomaly {
    pub(super) kind: AnomalyKind,
    /// An explanation, with the transactions involved.
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependency {
    WriteWrite(Row),
    WriteRead(Row),
    ReadWrite(Row),
    RealTime,
}

/// A part of a transaction that takes effect at one instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    txn: usize,
    /// `Locked` stands for the commit.
    kind: ReadKind,
}

impl Node {
    fn commit(txn: usize) -> Self {
        Node { txn, kind: ReadKind::Locked }
    }
}

/// Nodes, and for each the indexes of those that depend on it.
struct Graph {
    nodes: Vec<Node>,
    successors: Vec<Vec<(usize, Dependency)>>,
}

/// Checks a history, given the final list of each row. Returns the anomalies.
pub(super) fn check(history: &[Txn], rows: &[List]) -> Vec<Anomaly> {
    let appends = |(id, txn): (usize, &Txn)| txn.appends().map(|append| (append, id)).collect::<Vec<_>>();
    let writers: BTreeMap<(Row, Element), usize> = history.iter().enumerate().flat_map(appends).collect();
    let took_effect = |txn: &Txn| match txn.outcome {
        Outcome::Committed => true,
        Outcome::Aborted => false,
        Outcome::Undetermined => txn.appends().any(|(row, element)| rows[row].contains(&element)),
    };
    let committed = history.iter().map(took_effect).collect();
    let mut checker = Checker { history, rows, writers, committed, edges: Vec::new(), anomalies: Vec::new() };
    checker.check_writes();
    // Dependencies are only defined if the final lists hold exactly the committed appends.
    if checker.anomalies.is_empty() {
        (0..history.len()).for_each(|txn| checker.check_reads(txn));
        let timestamped = checker.graph(|node| !matches!(node.kind, ReadKind::Latest(_)));
        checker.check_cycles(&timestamped);
        checker.check_commit_order(&timestamped);
        checker.check_cycles(&checker.graph(|node| !matches!(node.kind, ReadKind::Snapshot(_))));
    }
    checker.check_exclusion();
    checker.anomalies
}

struct Checker<'a> {
    history: &'a [Txn],
    rows: &'a [List],
    writers: BTreeMap<(Row, Element), usize>,
    /// Whether each transaction took effect.
    committed: Vec<bool>,
    edges: Vec<(Node, Node, Dependency)>,
    anomalies: Vec<Anomaly>,
}

impl Checker<'_> {
    fn report(&mut self, kind: AnomalyKind, mut message: String, txns: impl IntoIterator<Item = usize>) {
        for txn in txns.into_iter().collect::<BTreeSet<_>>() {
            let _ = write!(message, "\n  T{txn}: {}", self.history[txn]);
        }
        self.anomalies.push(Anomaly { kind, message });
    }

    fn interval(&self, node: Node) -> Interval {
        match node.kind {
            ReadKind::Locked => self.history[node.txn].commit,
            ReadKind::Snapshot(interval) | ReadKind::Latest(interval) => interval,
        }
    }

    /// Returns the transaction that appended the element at `index` of a row's final list.
    fn writer_at(&self, row: Row, index: usize) -> Option<usize> {
        self.writers.get(&(row, *self.rows[row].get(index)?)).copied()
    }

    /// Returns the writers of the version of a row that has `len` elements, and of the next version.
    fn writers_around(&self, row: Row, len: usize) -> (Option<usize>, Option<usize>) {
        (len.checked_sub(1).and_then(|index| self.writer_at(row, index)), self.writer_at(row, len))
    }

    fn add_edge(&mut self, from: Node, to: Node, dependency: Dependency) {
        if from != to {
            self.edges.push((from, to, dependency));
        }
    }

    fn check_writes(&mut self) {
        let history = self.history;
        let rows = self.rows;
        for (txn, record) in history.iter().enumerate() {
            for (row, element) in record.appends() {
                if self.committed[txn] && rows[row].iter().filter(|e| **e == element).count() != 1 {
                    let message = format!("T{txn} appended {element} to row {row}, now {:?}", rows[row]);
                    // The transactions that built on the same version are likely to have overwritten it.
                    let is_base = |op: &&Op| matches!(op, Op::Read(r, Observed::List(_), ReadKind::Locked) if *r == row);
                    let base = record.ops.iter().find(is_base);
                    let rivals = (0..rows[row].len()).filter_map(|index| self.writer_at(row, index));
                    let rivals: Vec<usize> = rivals
                        .filter(|rival| base.is_some_and(|op| history[*rival].ops.contains(op)))
                        .collect();
                    self.report(AnomalyKind::LostUpdate, message, rivals.into_iter().chain([txn]));
                }
            }
        }
        for (row, list) in rows.iter().enumerate() {
            self.check_committed(None, row, list);
            for len in 1..list.len() {
                if let (Some(before), Some(after)) = self.writers_around(row, len) {
                    self.add_edge(Node::commit(before), Node::commit(after), Dependency::WriteWrite(row));
                }
            }
        }
    }

    /// Checks that all elements of a list were committed. `reader` is `None` for a final list.
    fn check_committed(&mut self, reader: Option<usize>, row: Row, list: &[Element]) -> bool {
        let writer = |element: Element| self.writers.get(&(row, element)).copied();
        let is_aborted = |element: &Element| writer(*element).is_none_or(|txn| !self.committed[txn]);
        let Some(element) = list.iter().copied().find(is_aborted) else { return true };
        let txns = [reader, writer(element)];
        let message = format!("row {row} was {list:?}, but {element} was rolled back");
        self.report(AnomalyKind::AbortedRead, message, txns.into_iter().flatten());
        false
    }

    fn check_reads(&mut self, txn: usize) {
        let history = self.history;
        let mut own_appends: BTreeMap<Row, List> = BTreeMap::new();
        for op in &history[txn].ops {
            let (row, observed, kind) = match op {
                Op::Append(row, element) => {
                    own_appends.entry(*row).or_default().push(*element);
                    continue;
                }
                Op::Lock(_) => continue,
                Op::Read(row, observed, kind) => (*row, observed, *kind),
            };
            // A transaction may abort because it lost a lock. Its locking reads are then committed data, but
            // need not be consistent.
            let reader = (self.committed[txn] || kind != ReadKind::Locked).then_some(Node { txn, kind });
            match (observed, own_appends.get(&row)) {
                (Observed::List(list), None) => {
                    if self.check_version(txn, row, list)
                        && let Some(reader) = reader
                    {
                        self.add_read(reader, row, list.len(), list.len());
                    }
                }
                (Observed::NotInBuckets(buckets), None) => {
                    if let Some(reader) = reader {
                        self.add_predicate_read(reader, row, buckets);
                    }
                }
                (_, Some(own)) => {
                    let sees_own = match observed {
                        Observed::List(list) => list.ends_with(own),
                        Observed::NotInBuckets(buckets) => !buckets.contains(&bucket(own[own.len() - 1])),
                    };
                    if !sees_own && reader.is_some() {
                        let message = format!("T{txn} appended {own:?} to row {row}, then read {observed:?}");
                        self.report(AnomalyKind::OwnWriteMissed, message, [txn]);
                    }
                }
            }
        }
    }

    /// Checks that a list is a version that some transaction committed.
    fn check_version(&mut self, txn: usize, row: Row, list: &[Element]) -> bool {
        let rows = self.rows;
        if !rows[row].starts_with(list) {
            if self.check_committed(Some(txn), row, list) {
                let message = format!("T{txn} read row {row} as {list:?}, which became {:?}", rows[row]);
                self.report(AnomalyKind::IncompatibleOrder, message, [txn]);
            }
            return false;
        }
        match self.writers_around(row, list.len()) {
            (Some(before), Some(after)) if before == after => {
                let message = format!("T{txn} read row {row} as {list:?}, between two appends of T{before}");
                self.report(AnomalyKind::IntermediateRead, message, [txn, before]);
                false
            }
            _ => true,
        }
    }

    /// Adds the dependencies of a read that saw a version with `len_min` to `len_max` elements.
    fn add_read(&mut self, reader: Node, row: Row, len_min: usize, len_max: usize) {
        if let (Some(writer), _) = self.writers_around(row, len_min) {
            self.add_edge(Node::commit(writer), reader, Dependency::WriteRead(row));
        }
        if let (_, Some(overwriter)) = self.writers_around(row, len_max) {
            self.add_edge(reader, Node::commit(overwriter), Dependency::ReadWrite(row));
        }
    }

    /// Adds the dependencies of an index scan that did not return a row. The scan saw one of the versions
    /// that lie outside `buckets` and may have been current in its interval, so only the dependencies that
    /// hold for all of them are certain.
    fn add_predicate_read(&mut self, reader: Node, row: Row, buckets: &[usize]) {
        let list = &self.rows[row];
        let interval = self.interval(reader);
        let own_index = (0..list.len()).find(|index| self.writer_at(row, *index) == Some(reader.txn));
        let may_be_current = |len: &usize| {
            let (before, after) = self.writers_around(row, *len);
            (before.is_none() || before != after)
                && before.is_none_or(|txn| self.history[txn].commit.start <= interval.end)
                && after.is_none_or(|txn| self.history[txn].commit.end >= interval.start)
        };
        let current: Vec<usize> = (0..=own_index.unwrap_or(list.len())).filter(may_be_current).collect();
        let is_outside = |len: &&usize| **len == 0 || !buckets.contains(&bucket(list[**len - 1]));
        if let (Some(min), Some(max)) = (current.iter().find(is_outside), current.iter().rfind(is_outside)) {
            return self.add_read(reader, row, *min, *max);
        }
        let message = format!("{reader:?} did not find row {row}, now {list:?}, in buckets {buckets:?}");
        let writers: Vec<usize> = current.iter().filter_map(|len| self.writers_around(row, *len).0).collect();
        self.report(AnomalyKind::Phantom, message, writers.into_iter().chain([reader.txn]));
    }

    /// Reports conflicting locks that two committed transactions held at the same time. A foreign lock
    /// excludes only by records, which the exclusive key locks of writers leave.
    fn check_exclusion(&mut self) {
        let history = self.history;
        let committed = (0..history.len()).filter(|txn| self.committed[*txn]);
        let locks: Vec<(usize, RowLock)> =
            committed.flat_map(|txn| history[txn].locks().map(move |lock| (txn, lock))).collect();
        let leaves_record = |txn: usize, lock: &RowLock| {
            history[txn].is_writer() && !lock.is_shared && lock.kind != LockKind::Range
        };
        for (a, first) in &locks {
            let conflicts = |(b, second): &&(usize, RowLock)| {
                a != b
                    && first.row == second.row
                    && !(first.is_shared && second.is_shared)
                    && (first.granted..history[*a].locks_held_until).contains(&second.granted)
                    && (![first.kind, second.kind].contains(&LockKind::Foreign)
                        || (leaves_record(*a, first) && leaves_record(*b, second)))
            };
            if let Some((b, second)) = locks.iter().find(conflicts) {
                let message = format!("T{a} held {first:?} when T{b} got {second:?}, and both committed");
                self.report(AnomalyKind::Exclusion, message, [*a, *b]);
            }
        }
    }

    /// Reports a path of dependencies along which the commit timestamp decreases.
    fn check_commit_order(&mut self, Graph { nodes, successors }: &Graph) {
        // For each node, the largest commit timestamp that precedes it, and the last edge of the path from
        // there.
        let mut bounds: Vec<Option<(Timestamp, usize, Dependency)>> = vec![None; nodes.len()];
        let history = self.history;
        let commit_ts =
            |i: usize| history[nodes[i].txn].commit_ts.filter(|_| nodes[i].kind == ReadKind::Locked);
        for node in topological_order(successors) {
            let bound = bounds[node].map(|(ts, ..)| ts);
            if commit_ts(node).is_some() && commit_ts(node) < bound {
                let mut path = format!("T{}", nodes[node].txn);
                let mut txns = vec![nodes[node].txn];
                let mut at = node;
                while let Some((_, from, dependency)) = bounds[at].filter(|_| commit_ts(at) != bound) {
                    path = format!("T{} {:?} -{dependency:?}-> {path}", nodes[from].txn, nodes[from].kind);
                    txns.push(nodes[from].txn);
                    at = from;
                }
                return self.report(
                    AnomalyKind::CommitOrder,
                    format!("the commit timestamp decreases: {path}"),
                    txns,
                );
            }
            let Some(ts) = commit_ts(node).max(bound) else { continue };
            for (to, dependency) in &successors[node] {
                if bounds[*to].is_none_or(|(known, ..)| known < ts) {
                    bounds[*to] = Some((ts, node, *dependency));
                }
            }
        }
    }

    /// Returns the dependencies, including those of real time, among the nodes that `includes` selects.
    fn graph(&self, includes: impl Fn(Node) -> bool) -> Graph {
        let ends = self.edges.iter().flat_map(|(from, to, _)| [*from, *to]);
        let mut nodes: Vec<Node> =
            ends.filter(|node| includes(*node)).collect::<BTreeSet<_>>().into_iter().collect();
        nodes.sort_by_key(|node| self.interval(*node));
        let indexes: BTreeMap<Node, usize> = nodes.iter().copied().zip(0..).collect();
        let mut successors = vec![Vec::new(); nodes.len()];
        for (from, to, dependency) in &self.edges {
            if let (Some(from), Some(to)) = (indexes.get(from), indexes.get(to)) {
                successors[*from].push((*to, *dependency));
            }
        }
        let intervals: Vec<Interval> = nodes.iter().map(|node| self.interval(*node)).collect();
        for (from, interval) in intervals.iter().enumerate() {
            // Nodes that start after the first of the successors has ended are reached through that one.
            let mut first_end = u64::MAX;
            for (to, later) in
                intervals.iter().enumerate().skip(intervals.partition_point(|i| i.start <= interval.end))
            {
                if later.start > first_end {
                    break;
                }
                first_end = first_end.min(later.end);
                successors[from].push((to, Dependency::RealTime));
            }
        }
        Graph { nodes, successors }
    }

    fn check_cycles(&mut self, Graph { nodes, successors }: &Graph) {
        let Some(cycle) = shortest_cycle(successors) else { return };
        let mut message = format!("{} cycle:", cycle_name(&cycle));
        for (node, dependency) in &cycle {
            let _ = write!(message, " T{} {:?} -{dependency:?}->", nodes[*node].txn, nodes[*node].kind);
        }
        self.report(AnomalyKind::Cycle, message, cycle.iter().map(|(node, _)| nodes[*node].txn));
    }
}

/// Returns Adya's name for a cycle.
fn cycle_name(cycle: &[(usize, Dependency)]) -> &'static str {
    let count = |is_kind: fn(&Dependency) -> bool| cycle.iter().filter(|(_, edge)| is_kind(edge)).count();
    match count(|edge| matches!(edge, Dependency::ReadWrite(_))) {
        0 if count(|edge| matches!(edge, Dependency::WriteRead(_))) == 0 => "G0",
        0 => "G1c",
        1 => "G-single",
        _ => "G2",
    }
}

/// Sorts the nodes of a graph topologically. Those in or behind a cycle are missing.
fn topological_order(successors: &[Vec<(usize, Dependency)>]) -> Vec<usize> {
    let mut order = Vec::new();
    let mut in_degrees = vec![0usize; successors.len()];
    for (to, _) in successors.iter().flatten() {
        in_degrees[*to] += 1;
    }
    let mut removable: Vec<usize> = (0..successors.len()).filter(|node| in_degrees[*node] == 0).collect();
    while let Some(node) = removable.pop() {
        order.push(node);
        for (to, _) in &successors[node] {
            in_degrees[*to] -= 1;
            removable.extend((in_degrees[*to] == 0).then_some(*to));
        }
    }
    order
}

/// Returns a shortest cycle of a graph: its nodes, each with the edge to the next.
fn shortest_cycle(successors: &[Vec<(usize, Dependency)>]) -> Option<Vec<(usize, Dependency)>> {
    let acyclic: BTreeSet<usize> = topological_order(successors).into_iter().collect();
    let cycle_through = |start: usize| {
        let mut reached_by: Vec<Option<(usize, Dependency)>> = vec![None; successors.len()];
        let mut queue = VecDeque::from([start]);
        while reached_by[start].is_none() {
            let node = queue.pop_front()?;
            for (to, dependency) in &successors[node] {
                if reached_by[*to].is_none() {
                    reached_by[*to] = Some((node, *dependency));
                    queue.push_back(*to);
                }
            }
        }
        let previous = |(node, _): &(usize, Dependency)| reached_by[*node].filter(|_| *node != start);
        let mut cycle: Vec<_> = std::iter::successors(reached_by[start], previous).collect();
        cycle.reverse();
        Some(cycle)
    };
    (0..successors.len())
        .filter(|node| !acyclic.contains(node))
        .filter_map(cycle_through)
        .min_by_key(Vec::len)
}
