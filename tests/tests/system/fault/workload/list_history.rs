//! A checker for list-append histories, after Elle (Kingsbury and Alvaro, VLDB 2020).
//!
//! A final list is the order of its versions, and each element names its writer. That gives the write-write,
//! write-read and read-write dependencies between the transactions that took effect, and real time adds more.
//! The history is strictly serializable if they have no cycle.
//!
//! An autocommit read of one row takes no timestamp, so it is not ordered against snapshots. Each of the two
//! is checked together with all other transactions.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt::Write as _;

/// The elements of a list. An element is appended by one transaction, to one list.
pub type List = Vec<i64>;

/// A statement, with the id of its list.
#[derive(Debug)]
pub enum Op {
    Append(i64, i64),
    Read(i64, List),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnKind {
    /// Locks all that it reads or writes.
    Locking,
    /// Reads one snapshot.
    Snapshot,
    /// Reads one list in autocommit mode.
    PointRead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed {
        end: u64,
    },
    Aborted,
    /// It may take effect at any later time, or never.
    Undetermined,
}

/// A transaction as its client saw it. All times come from one clock.
#[derive(Debug)]
pub struct Txn {
    pub kind: TxnKind,
    pub start: u64,
    pub outcome: Outcome,
    pub ops: Vec<Op>,
}

impl Txn {
    fn appends(&self) -> impl Iterator<Item = (i64, i64)> {
        self.ops.iter().filter_map(|op| match op {
            Op::Append(id, element) => Some((*id, *element)),
            Op::Read(..) => None,
        })
    }

    fn end(&self) -> u64 {
        match self.outcome {
            Outcome::Committed { end } => end,
            Outcome::Aborted | Outcome::Undetermined => u64::MAX,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Dependency {
    WriteWrite,
    WriteRead,
    ReadWrite,
    RealTime,
}

/// An edge between two transactions, by their indexes in the history.
type Edge = (usize, usize, Dependency);

/// Checks a history against the final lists, and returns the anomalies.
pub fn check(history: &[Txn], lists: &BTreeMap<i64, List>) -> Vec<String> {
    let final_list = |id: i64| lists.get(&id).map_or(&[][..], Vec::as_slice);
    let took_effect = |txn: &Txn| match txn.outcome {
        Outcome::Committed { .. } => true,
        Outcome::Aborted => false,
        Outcome::Undetermined => txn.appends().any(|(id, element)| final_list(id).contains(&element)),
    };
    let history: Vec<&Txn> = history.iter().filter(|txn| took_effect(txn)).collect();
    let mut anomalies = vec![];

    let mut writers = HashMap::new();
    for (index, txn) in history.iter().enumerate() {
        for (id, element) in txn.appends() {
            writers.insert((id, element), index);
            let count = final_list(id).iter().filter(|other| **other == element).count();
            if count != 1 {
                anomalies
                    .push(format!("list {id} has the committed element {element} {count} times: {txn:?}"));
            }
        }
    }
    let writer_at = |id: i64, position: usize| writers.get(&(id, *final_list(id).get(position)?)).copied();

    let mut edges: Vec<Edge> = vec![];
    for (id, list) in lists {
        for (position, element) in list.iter().enumerate() {
            match writer_at(*id, position) {
                Some(writer) => edges
                    .extend(writer_at(*id, position + 1).map(|next| (writer, next, Dependency::WriteWrite))),
                None => anomalies.push(format!("list {id} has the aborted element {element}")),
            }
        }
    }
    for (reader, txn) in history.iter().enumerate() {
        let mut own: BTreeMap<i64, List> = BTreeMap::new();
        for op in &txn.ops {
            match op {
                Op::Append(id, element) => own.entry(*id).or_default().push(*element),
                Op::Read(id, list) if !final_list(*id).starts_with(list) => {
                    anomalies
                        .push(format!("a read is no prefix of list {id}, {:?}: {txn:?}", final_list(*id)));
                }
                Op::Read(id, list) if own.get(id).is_some_and(|own| !list.ends_with(own)) => {
                    anomalies.push(format!("a read of list {id} misses its own appends: {txn:?}"));
                }
                Op::Read(id, list) => {
                    let writer = list.len().checked_sub(1).and_then(|position| writer_at(*id, position));
                    edges.extend(writer.map(|writer| (writer, reader, Dependency::WriteRead)));
                    edges
                        .extend(writer_at(*id, list.len()).map(|next| (reader, next, Dependency::ReadWrite)));
                }
            }
        }
    }

    let cycle = [TxnKind::PointRead, TxnKind::Snapshot].into_iter().find_map(|excluded| {
        let is_included = |index: &usize| history[*index].kind != excluded;
        let real_time = real_time_edges(&history, (0..history.len()).filter(is_included).collect());
        let data = edges.iter().filter(|(from, to, _)| from != to && is_included(from) && is_included(to));
        find_cycle(history.len(), data.chain(&real_time))
    });
    if let Some(cycle) = cycle {
        let mut text = "dependency cycle:".to_owned();
        for (from, _, dependency) in cycle {
            write!(text, " {:?} -{dependency:?}->", history[from]).expect("a string can be written");
        }
        anomalies.push(text);
    }
    anomalies
}

/// Returns edges whose transitive closure is the real-time order of the transactions `nodes`.
fn real_time_edges(history: &[&Txn], mut nodes: Vec<usize>) -> Vec<Edge> {
    nodes.sort_by_key(|node| history[*node].start);
    let mut edges = vec![];
    for from in &nodes {
        let later = nodes.partition_point(|node| history[*node].start <= history[*from].end());
        // Those that start after the first of the later ones has ended are reached through that one.
        let mut first_end = u64::MAX;
        for to in &nodes[later..] {
            if history[*to].start > first_end {
                break;
            }
            first_end = first_end.min(history[*to].end());
            edges.push((*from, *to, Dependency::RealTime));
        }
    }
    edges
}

/// Returns a cycle of a graph, if it has one.
fn find_cycle<'a>(nodes: usize, edges: impl Iterator<Item = &'a Edge>) -> Option<Vec<Edge>> {
    let mut incoming = vec![vec![]; nodes];
    let mut outgoing = vec![vec![]; nodes];
    for edge in edges {
        outgoing[edge.0].push(*edge);
        incoming[edge.1].push(edge.0);
    }
    // A topological sort removes all nodes that no cycle leads to.
    let mut degrees: Vec<usize> = incoming.iter().map(Vec::len).collect();
    let mut sources: Vec<usize> = (0..nodes).filter(|node| degrees[*node] == 0).collect();
    while let Some(node) = sources.pop() {
        for (_, to, _) in &outgoing[node] {
            degrees[*to] -= 1;
            if degrees[*to] == 0 {
                sources.push(*to);
            }
        }
    }
    // Each remaining node has a remaining predecessor, so a walk backwards ends up in a cycle.
    let mut start = (0..nodes).find(|node| degrees[*node] > 0)?;
    let mut visited = HashSet::new();
    while visited.insert(start) {
        start = *incoming[start].iter().find(|from| degrees[**from] > 0)?;
    }
    // A breadth-first search finds the shortest cycle through that node.
    let mut reached_by = HashMap::<usize, Edge>::new();
    let mut queue = VecDeque::from([start]);
    while !reached_by.contains_key(&start) {
        for edge in &outgoing[queue.pop_front()?] {
            reached_by.entry(edge.1).or_insert_with(|| {
                queue.push_back(edge.1);
                *edge
            });
        }
    }
    let previous = |edge: &Edge| (edge.0 != start).then(|| reached_by[&edge.0]);
    let mut cycle: Vec<Edge> = std::iter::successors(Some(reached_by[&start]), previous).collect();
    cycle.reverse();
    Some(cycle)
}

mod tests {
    use super::Op::{Append, Read};
    use super::TxnKind::{Locking, PointRead, Snapshot};
    use super::*;

    const X: i64 = 1;
    const Y: i64 = 2;

    fn committed(kind: TxnKind, start: u64, end: u64, ops: Vec<Op>) -> Txn {
        Txn { kind, start, outcome: Outcome::Committed { end }, ops }
    }

    fn anomalies(history: &[Txn], x: &[i64], y: &[i64]) -> String {
        check(history, &[(X, x.to_vec()), (Y, y.to_vec())].into()).join("\n")
    }

    #[test]
    fn transaction_takes_effect_once_and_as_a_whole() {
        let txn = |outcome| [Txn { kind: Locking, start: 0, outcome, ops: vec![Append(X, 1), Append(Y, 2)] }];
        let acknowledged = txn(Outcome::Committed { end: 1 });
        assert_eq!(anomalies(&acknowledged, &[1], &[2]), "");
        assert!(anomalies(&acknowledged, &[], &[]).contains("element 1 0 times"));
        assert!(anomalies(&acknowledged, &[1, 1], &[2]).contains("element 1 2 times"));
        assert_eq!(anomalies(&txn(Outcome::Undetermined), &[], &[]), "");
        assert_eq!(anomalies(&txn(Outcome::Undetermined), &[1], &[2]), "");
        assert!(anomalies(&txn(Outcome::Undetermined), &[1], &[]).contains("element 2 0 times"));
        assert!(anomalies(&txn(Outcome::Aborted), &[1], &[2]).contains("aborted element 1"));
    }

    #[test]
    fn reads_see_committed_versions_and_their_own_appends() {
        assert!(
            anomalies(&[committed(Snapshot, 0, 1, vec![Read(X, vec![1])])], &[], &[]).contains("no prefix")
        );
        let blind = committed(Locking, 0, 1, vec![Append(X, 1), Read(X, vec![])]);
        assert!(anomalies(&[blind], &[1], &[]).contains("misses its own appends"));
    }

    #[test]
    fn stale_read_is_a_cycle_through_real_time() {
        for kind in [Locking, Snapshot, PointRead] {
            let history = |read_start| {
                [
                    committed(Locking, 0, 2, vec![Append(X, 1)]),
                    committed(Locking, 3, 4, vec![Append(Y, 2)]),
                    committed(kind, read_start, 6, vec![Read(X, vec![])]),
                ]
            };
            assert_eq!(anomalies(&history(1), &[1], &[2]), "");
            assert!(anomalies(&history(5), &[1], &[2]).contains("RealTime"));
        }
    }

    #[test]
    fn locking_reader_and_snapshot_see_writes_in_one_order() {
        let history = [
            committed(Locking, 0, 9, vec![Append(X, 1)]),
            committed(Locking, 0, 9, vec![Append(Y, 2)]),
            committed(Locking, 0, 9, vec![Read(X, vec![]), Read(Y, vec![2])]),
            committed(Snapshot, 0, 9, vec![Read(Y, vec![]), Read(X, vec![1])]),
        ];
        assert_eq!(anomalies(&history[..3], &[1], &[2]), "");
        assert!(anomalies(&history, &[1], &[2]).contains("dependency cycle"));
    }
}
