//! Tests of the checker with handwritten histories: each anomaly, and similar histories that are correct.

use rutile_proto::ids::Timestamp;

use super::checker::{AnomalyKind, check};
use super::history::{Interval, LockKind, Observed, Op, Outcome, ReadKind, RowLock, Txn};
use super::table::{Element, List, Row};

/// An interval that overlaps all others.
const ANY_TIME: Interval = Interval { start: 0, end: 100 };

fn during(start: u64, end: u64) -> Interval {
    Interval { start, end }
}

fn locked(row: Row, list: &[Element]) -> Op {
    Op::Read(row, Observed::List(list.to_vec()), ReadKind::Locked)
}

fn snapshot(taken: Interval, row: Row, list: &[Element]) -> Op {
    Op::Read(row, Observed::List(list.to_vec()), ReadKind::Snapshot(taken))
}

/// A locking index scan that does not find a row in a bucket. A small element is in the bucket of its number.
fn not_in(row: Row, bucket: usize) -> Op {
    Op::Read(row, Observed::NotInBuckets(vec![bucket]), ReadKind::Locked)
}

fn txn(commit: Interval, ops: &[Op]) -> Txn {
    Txn { ops: ops.to_vec(), outcome: Outcome::Committed, commit, ..Txn::default() }
}

fn concurrent(ops: &[Op]) -> Txn {
    txn(ANY_TIME, ops)
}

fn aborted(ops: &[Op]) -> Txn {
    Txn { outcome: Outcome::Aborted, ..concurrent(ops) }
}

fn undetermined(ops: &[Op]) -> Txn {
    Txn { outcome: Outcome::Undetermined, ..txn(during(0, u64::MAX), ops) }
}

/// Returns the first anomaly: the name of a cycle, or the kind of any other.
fn verdict(history: &[Txn], rows: &[&[Element]]) -> String {
    let rows: Vec<List> = rows.iter().map(|list| list.to_vec()).collect();
    match check(history, &rows).first() {
        None => "ok".to_owned(),
        Some(cycle) if cycle.kind == AnomalyKind::Cycle => {
            cycle.message.split(' ').next().unwrap().to_owned()
        }
        Some(anomaly) => format!("{:?}", anomaly.kind),
    }
}

#[test]
fn lost_and_repeated_updates_are_found() {
    let first = concurrent(&[locked(0, &[]), Op::Append(0, 1)]);
    let second = |base: &[Element]| concurrent(&[locked(0, base), Op::Append(0, 2)]);
    assert_eq!(verdict(&[first.clone(), second(&[1])], &[&[1, 2]]), "ok");
    assert_eq!(verdict(&[first.clone(), second(&[])], &[&[2]]), "LostUpdate");
    assert_eq!(verdict(&[first.clone(), second(&[])], &[&[1, 2]]), "G-single");
    assert_eq!(verdict(&[first], &[&[1, 1]]), "LostUpdate");
}

#[test]
fn reads_must_see_committed_versions() {
    let reader = |list: &[Element]| aborted(&[locked(0, list)]);
    let writer = [Op::Append(0, 1), Op::Append(0, 2)];
    assert_eq!(verdict(&[concurrent(&writer), reader(&[1, 2])], &[&[1, 2]]), "ok");
    assert_eq!(verdict(&[aborted(&writer), reader(&[1, 2])], &[&[]]), "AbortedRead");
    assert_eq!(verdict(&[aborted(&writer)], &[&[1, 2]]), "AbortedRead");
    assert_eq!(verdict(&[reader(&[3])], &[&[]]), "AbortedRead");
    assert_eq!(verdict(&[concurrent(&writer), reader(&[1])], &[&[1, 2]]), "IntermediateRead");
    assert_eq!(verdict(&[concurrent(&writer), reader(&[2, 1])], &[&[1, 2]]), "IncompatibleOrder");
}

#[test]
fn transaction_must_see_its_own_appends() {
    let history = |read: Op| [concurrent(&[Op::Append(0, 1), read])];
    assert_eq!(verdict(&history(locked(0, &[1])), &[&[1]]), "ok");
    assert_eq!(verdict(&history(not_in(0, 2)), &[&[1]]), "ok");
    assert_eq!(verdict(&history(snapshot(ANY_TIME, 0, &[])), &[&[1]]), "OwnWriteMissed");
    assert_eq!(verdict(&history(not_in(0, 1)), &[&[1]]), "OwnWriteMissed");
}

#[test]
fn undetermined_commit_may_end_either_way_but_atomically() {
    let history = [undetermined(&[Op::Append(0, 1), Op::Append(1, 2)])];
    assert_eq!(verdict(&history, &[&[1], &[2]]), "ok");
    assert_eq!(verdict(&history, &[&[], &[]]), "ok");
    assert_eq!(verdict(&history, &[&[1], &[]]), "LostUpdate");
    let reader = |list: &[Element]| concurrent(&[snapshot(during(50, 51), 0, list)]);
    assert_eq!(verdict(&[history[0].clone(), reader(&[])], &[&[1], &[2]]), "ok");
    assert_eq!(verdict(&[history[0].clone(), reader(&[1])], &[&[], &[]]), "AbortedRead");
}

#[test]
fn cycles_without_antidependencies_are_found() {
    let writes = [
        concurrent(&[Op::Append(0, 1), Op::Append(1, 2)]),
        concurrent(&[Op::Append(0, 3), Op::Append(1, 4)]),
    ];
    assert_eq!(verdict(&writes, &[&[1, 3], &[2, 4]]), "ok");
    assert_eq!(verdict(&writes, &[&[1, 3], &[4, 2]]), "G0");
    let reads =
        [concurrent(&[Op::Append(0, 1), locked(1, &[2])]), concurrent(&[Op::Append(1, 2), locked(0, &[1])])];
    assert_eq!(verdict(&reads, &[&[1], &[2]]), "G1c");
}

#[test]
fn read_skew_is_allowed_between_snapshots_only() {
    let writer = concurrent(&[Op::Append(0, 1), Op::Append(1, 2)]);
    let reader = |second: Interval| concurrent(&[snapshot(during(1, 2), 0, &[]), snapshot(second, 1, &[2])]);
    assert_eq!(verdict(&[writer.clone(), reader(during(3, 4))], &[&[1], &[2]]), "ok");
    assert_eq!(verdict(&[writer.clone(), reader(during(1, 2))], &[&[1], &[2]]), "G-single");
    let locking = [locked(0, &[]), locked(1, &[2])];
    assert_eq!(verdict(&[writer.clone(), concurrent(&locking)], &[&[1], &[2]]), "G-single");
    assert_eq!(verdict(&[writer, aborted(&locking)], &[&[1], &[2]]), "ok");
}

#[test]
fn write_skew_is_allowed_for_snapshot_reads_only() {
    let history = |read: fn(Row) -> Op| {
        [concurrent(&[read(0), Op::Append(1, 1)]), concurrent(&[read(1), Op::Append(0, 2)])]
    };
    assert_eq!(verdict(&history(|row| snapshot(ANY_TIME, row, &[])), &[&[2], &[1]]), "ok");
    assert_eq!(verdict(&history(|row| locked(row, &[])), &[&[2], &[1]]), "G2");
}

#[test]
fn reads_must_respect_real_time() {
    let writer = txn(during(10, 20), &[Op::Append(0, 1)]);
    let run = |kind: ReadKind, list: &[Element]| {
        let reader = aborted(&[Op::Read(0, Observed::List(list.to_vec()), kind)]);
        verdict(&[writer.clone(), reader], &[&[1]])
    };
    for kind in [ReadKind::Snapshot, ReadKind::Latest] {
        assert_eq!(run(kind(during(15, 30)), &[]), "ok");
        assert_eq!(run(kind(during(25, 30)), &[]), "G-single");
        assert_eq!(run(kind(during(5, 15)), &[1]), "ok");
        assert_eq!(run(kind(during(5, 6)), &[1]), "G1c");
    }
}

#[test]
fn phantoms_are_found() {
    // Each transaction finds a bucket empty and inserts a row into the bucket that the other one has scanned.
    let skew = [concurrent(&[not_in(0, 2), Op::Append(1, 1)]), concurrent(&[not_in(1, 1), Op::Append(0, 2)])];
    assert_eq!(verdict(&skew, &[&[2], &[1]]), "G2");
    // The row enters bucket 1 and leaves it again.
    let enter = txn(during(10, 11), &[Op::Append(0, 1)]);
    let leave = txn(during(20, 21), &[Op::Append(0, 2)]);
    let run = |commit| verdict(&[enter.clone(), leave.clone(), txn(commit, &[not_in(0, 1)])], &[&[1, 2]]);
    assert_eq!(run(during(1, 2)), "ok");
    assert_eq!(run(during(15, 16)), "Phantom");
    assert_eq!(run(during(15, 25)), "ok");
    assert_eq!(run(ANY_TIME), "ok");
}

#[test]
fn holder_without_writes_orders_the_writers_around_it() {
    let at = |ts, txn| Txn { commit_ts: Some(Timestamp(ts)), ..txn };
    let holder = concurrent(&[locked(0, &[]), locked(1, &[2])]);
    let run = |ts| {
        let writers = [at(ts, concurrent(&[Op::Append(0, 1)])), at(20, concurrent(&[Op::Append(1, 2)]))];
        verdict(&[&writers[..], std::slice::from_ref(&holder)].concat(), &[&[1], &[2]])
    };
    assert_eq!(run(30), "ok");
    assert_eq!(run(10), "CommitOrder");
}

#[test]
fn conflicting_locks_of_committed_transactions_must_not_overlap() {
    let holder = |row: Row, held: Interval, is_shared| {
        let lock = Op::Lock(RowLock { row: 2, is_shared, kind: LockKind::Range, granted: held.start });
        Txn { locks_held_until: held.end, ..concurrent(&[lock, Op::Append(row, 1)]) }
    };
    let run = |second| verdict(&[holder(0, during(10, 20), true), second], &[&[1], &[1], &[]]);
    assert_eq!(run(holder(1, during(15, 16), false)), "Exclusion");
    assert_eq!(run(holder(1, during(5, 15), false)), "Exclusion");
    assert_eq!(run(holder(1, during(15, 16), true)), "ok");
    assert_eq!(run(holder(1, during(21, 30), false)), "ok");
}
