//! Seeded runs of the transaction simulation, and tests that it detects planted bugs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use rutile_client::LockWait;
use rutile_kv_engine::unit_tests::EngineBug;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::sim_hooks;
use rutile_proto::key::{data_key, txn_pd_key};

use super::checker::{Anomaly, AnomalyKind};
use super::cluster::{ClientOptions, ClientProcess, Cluster, FaultMix, Report, STORES, run, run_workload};
use super::outcomes::read_records;
use super::paths::Action::{Insert, Write};
use super::paths::{Action, Kind, Program};
use super::recovery::RecoveryBranch;
use super::schedule::{Runner, Schedule};
use super::table::{KeySpace, ROWS, Row};
use super::transport::Bug;
use crate::raft_tests::{print_replay_command, replayable, seeds};
use crate::world::MS;

fn fault_mix(seed: u64) -> FaultMix {
    match seed % 4 {
        0 => FaultMix::RegionChanges,
        1 => FaultMix::LeaderChanges,
        2 => FaultMix::Messages,
        _ => FaultMix::All,
    }
}

/// Returns the first problems of a run, or an empty string.
fn problems(report: &Report) -> String {
    let anomalies = report.anomalies.iter().map(|anomaly| format!("{:?}: {}", anomaly.kind, anomaly.message));
    anomalies.take(2).collect::<Vec<_>>().join("\n")
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn histories_have_no_anomalies() {
    let seeds = seeds("1-12");
    let mut failed = Vec::new();
    let mut counts = BTreeMap::<String, u64>::new();
    for seed in seeds.iter().copied() {
        let report = replayable(seed, || run(seed, fault_mix(seed), None));
        let problems = problems(&report);
        if !problems.is_empty() {
            let kinds: BTreeSet<_> = report.anomalies.iter().map(|anomaly| anomaly.kind).collect();
            println!("seed {seed} ({:?}) finds {kinds:?}\n{problems}", fault_mix(seed));
            print_replay_command(seed);
            failed.push(seed);
        }
        for (event, count) in report.counts {
            *counts.entry(event).or_default() += count;
        }
    }
    println!("{counts:?}");
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    if seeds.len() >= 12 {
        let outcomes = ["ReadCommitted Committed", "RepeatableRead Committed", "Serializable Committed"];
        let mechanisms = [
            "kv_lock_read",
            "kv_resolve_lock",
            "safe point",
            "late copy",
            "large commit",
            "feed change",
            "kv_get with a read index",
            "kv_batch_get with a read index",
            "kv_scan with a read index",
            RecoveryBranch::PendingVersionRead.name(),
            "request with a version cache",
        ];
        for event in outcomes.into_iter().chain(mechanisms) {
            assert!(counts.get(event).is_some_and(|count| *count >= seeds.len() as u64), "{event} is rare");
        }
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn same_seed_gives_same_history() {
    for seed in seeds("13-15") {
        let first = run(seed, fault_mix(seed), None);
        let second = run(seed, fault_mix(seed), None);
        for (first, second) in first.history.iter().zip(&second.history) {
            assert!(first == second, "seed {seed} runs differently each time:\n{first}\n{second}");
        }
        assert_eq!((first.counts, first.trace), (second.counts, second.trace), "seed {seed}");
    }
}

/// Runs until a store has a write record of a row. The raftstores run ahead of the processes, so the request
/// that has written the record is still unanswered.
fn run_until_stored(cluster: &mut Cluster, row: Row) {
    let key = data_key(&txn_pd_key(&KeySpace::Rows.key(row)));
    cluster.run_until("the row is stored", |cluster| {
        cluster.world.run_for(100);
        cluster.world.nodes.iter().filter_map(|node| node.live.as_ref()).any(|live| {
            let mut iter = Arc::new(live.engine.snapshot()).iter(Cf::Write, IterOptions::default());
            iter.seek(&key).unwrap() && iter.key().starts_with(&key)
        })
    });
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn records_include_a_commit_that_no_store_has_answered() {
    let mut cluster = Cluster::new(1, FaultMix::All, None);
    cluster.network.remove_latency();
    let client = cluster.spawn(ClientOptions::default(), |mut session| async move {
        session.run_program(Program::new(Kind::OptimisticAutocommit, &[Insert(0)]), LockWait::NoWait).await;
        session.run_program(Program::new(Kind::OptimisticAutocommit, &[Insert(3)]), LockWait::NoWait).await;
    });
    cluster.clients.push(client);
    // The first commit finds the leader, so that the second needs no retry.
    run_until_stored(&mut cluster, 0);
    let prewrites = cluster.network.counts()["kv_prewrite"];
    run_until_stored(&mut cluster, 3);
    assert_eq!(cluster.network.counts()["kv_prewrite"], prewrites + 1);

    cluster.clients.clear();
    (0..STORES).for_each(|store| cluster.world.crash(store, 20 * MS));
    cluster.run_until("the region has a leader", |cluster| cluster.world.leader(b"").is_some());
    let records = cluster.with_session(|session| async move { read_records(&session.network).await });
    let keys: Vec<_> = records.unwrap().into_iter().map(|record| record.key).collect();
    assert_eq!(keys, [KeySpace::Rows.key(0), KeySpace::Rows.key(3)]);
}

/// Random runs seldom have a full table and two large transactions in a row.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn range_locks_pass_the_locks_of_large_commits() {
    static INSERTS: LazyLock<Vec<Action>> = LazyLock::new(|| (0..ROWS).map(Insert).collect());
    const LARGE_SESSIONS: [usize; 3] = [2, 5, 8];
    let seeds = seeds("1-8");
    let mut passes = 0;
    for seed in seeds.iter().copied() {
        let mut cluster = Cluster::new(seed, FaultMix::RegionChanges, None);
        cluster.with_session(|mut session| async move {
            session.run_program(Program::new(Kind::Pessimistic, &INSERTS), LockWait::NoWait).await;
        });
        let start = |id| {
            cluster.spawn(ClientOptions { id, ..Default::default() }, |mut session| async move {
                for _ in 0..6 {
                    Box::pin(session.update_range_twice()).await;
                }
            })
        };
        let clients = LARGE_SESSIONS.map(start);
        cluster.clients.extend(clients);
        cluster.run_until("the updates have ended", |cluster| {
            !cluster.clients.iter().any(ClientProcess::is_running)
        });
        passes += cluster.network.counts().get("range lock over committed locks").copied().unwrap_or(0);
        let (_, anomalies) = cluster.check();
        assert!(anomalies.is_empty(), "seed {seed}: {anomalies:?}");
    }
    println!("{passes} range locks have passed committed locks");
    assert!(passes >= seeds.len() as u64, "only {passes} range locks have passed committed locks");
}

/// Asserts that some seed finds one of the `expected` anomalies with the bug, and nothing without it.
fn assert_detected(bug: Bug, expected: &[AnomalyKind]) {
    let detect = |seed: u64| {
        let anomalies = run(seed, FaultMix::LeaderChanges, Some(bug)).anomalies;
        anomalies.into_iter().find(|anomaly| expected.contains(&anomaly.kind)).map(|anomaly| (seed, anomaly))
    };
    // The rarest bug shows in about one of twenty seeds.
    let (seed, anomaly) = seeds("1-400").into_iter().find_map(detect).expect("the bug is detected");
    println!("{bug:?} is detected with seed {seed}: {}", anomaly.message);
    assert_eq!(problems(&run(seed, FaultMix::LeaderChanges, None)), "");
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_lost_update_after_retaking_a_lost_lock() {
    assert_detected(Bug::RetakeLostLock, &[AnomalyKind::LostUpdate]);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_commit_despite_lost_range_locks() {
    assert_detected(Bug::IgnoreFailedValidation, &[AnomalyKind::Phantom, AnomalyKind::Cycle]);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_snapshot_reads_that_ignore_locks() {
    assert_detected(Bug::ReadThroughLocks, &[AnomalyKind::Phantom, AnomalyKind::Cycle]);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_follower_reads_ahead_of_the_read_index() {
    assert_detected(Bug::IgnoreReadIndex, &[AnomalyKind::Phantom, AnomalyKind::Cycle]);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_rollback_of_committed_secondary_keys() {
    assert_detected(Bug::RollBackCommitted, &[AnomalyKind::LostUpdate]);
}

/// Asserts that `run` finds an anomaly within some attempts if the stores have the bug, and none without it.
fn assert_store_bug_is_detected(bug: sim_hooks::Bug, run: impl Fn(&mut Runner) -> Vec<Anomaly>) {
    const ATTEMPTS: usize = 10;
    let find_anomaly = |bug| {
        let mut runner = Runner::new(None);
        sim_hooks::inject(bug);
        (0..ATTEMPTS).find_map(|_| run(&mut runner).into_iter().next())
    };
    let anomaly = find_anomaly(Some(bug)).expect("the bug is detected");
    println!("{bug:?} is detected as {:?}: {}", anomaly.kind, anomaly.message);
    let anomaly = find_anomaly(None);
    assert!(anomaly.is_none(), "{anomaly:?}");
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_write_that_replaces_a_decided_lock() {
    // The rivals follow the last step.
    let schedule: Schedule = "async:99=writers".parse().unwrap();
    assert_store_bug_is_detected(sim_hooks::Bug::OverwriteDecidedLock, |runner| {
        runner.run(&schedule).anomalies
    });
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_buffered_locks_that_a_restart_loses() {
    // The commit has been acknowledged, and none of its records is written.
    let steps = Runner::new(None).run(&"async:".parse().unwrap()).steps;
    let commit = steps.iter().position(|step| step.request == Some("kv_commit")).unwrap();
    let schedule: Schedule = format!("async:{commit}=blackout,{commit}=kill").parse().unwrap();
    assert_store_bug_is_detected(sim_hooks::Bug::Engine(EngineBug::IgnoreLockJournal), |runner| {
        // The bug must also show in what the clients have seen.
        let mut anomalies = runner.run(&schedule).anomalies;
        anomalies.retain(|anomaly| anomaly.kind != AnomalyKind::DifferentLocks);
        anomalies
    });
}

/// A lock must be rewritten after it has left the buffer, which needs other writes in between.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_buffered_lock_that_covers_a_stored_one() {
    let anomalies = |seed, bug| {
        let mut cluster = Cluster::new(seed, FaultMix::RegionChanges, None);
        sim_hooks::inject(bug);
        run_workload(&mut cluster, FaultMix::RegionChanges).anomalies
    };
    let bug = sim_hooks::Bug::Engine(EngineBug::BufferOverStoredLock);
    let detect = |seed: u64| Some((seed, anomalies(seed, Some(bug)).into_iter().next()?));
    let (seed, anomaly) = seeds("1-100").into_iter().find_map(detect).expect("the bug is detected");
    println!("{bug:?} is detected with seed {seed} as {:?}: {}", anomaly.kind, anomaly.message);
    assert!(anomalies(seed, None).is_empty());
}

/// The entry that carries the record must be built while the next prewrite of the key is being replicated. Two
/// sessions therefore take turns on the same rows, while others write to the same regions.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_commit_record_that_is_carried_without_its_latch() {
    const ACTIONS: [&[Action]; 4] = [&[Write(1), Write(2)], &[Write(1), Write(2)], &[Write(0)], &[Write(3)]];
    let two_regions: Schedule = "async:".parse().unwrap();
    assert_store_bug_is_detected(sim_hooks::Bug::CarryWithoutLatch, |runner| {
        runner.set_up(&two_regions);
        let cluster = &mut runner.cluster;
        for (id, actions) in ACTIONS.into_iter().enumerate() {
            let client =
                cluster.spawn(ClientOptions { id, ..Default::default() }, move |mut session| async move {
                    for _ in 0..8 {
                        session
                            .run_program(Program::new(Kind::Pessimistic, actions), LockWait::TimeoutMs(5_000))
                            .await;
                    }
                });
            cluster.clients.push(client);
        }
        cluster.run_until("the sessions have ended", |cluster| {
            !cluster.clients.iter().any(ClientProcess::is_running)
        });
        cluster.check().1
    });
}

/// A new leader would not know the successor's lock, so only a split makes the first commit fail alone. The
/// commit and the successor's read must come before the split suspends the lease, which random faults almost
/// never achieve.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_commit_on_top_of_a_failed_pipelined_commit() {
    // The order in which the processes run is still random, and lets most attempts hit that interval.
    const ATTEMPTS: usize = 20;
    let parse = |text: &str| text.parse::<Schedule>().unwrap();
    let steps = Runner::new(None).run(&parse("pipelined:")).steps;
    let commit = steps.iter().position(|step| step.request == Some("kv_prewrite")).unwrap();
    let schedule = parse(&format!("pipelined:{commit}=racing-split2"));

    let mut runner = Runner::new(Some(Bug::TrustPendingVersions));
    let is_detected = (0..ATTEMPTS)
        .flat_map(|_| runner.run(&schedule).anomalies)
        .any(|anomaly| anomaly.kind == AnomalyKind::AbortedRead);
    assert!(is_detected, "the bug is not detected");
    drop(runner);

    let mut runner = Runner::new(None);
    for _ in 0..ATTEMPTS {
        let anomalies = runner.run(&schedule).anomalies;
        assert!(anomalies.is_empty(), "{anomalies:?}");
    }
    assert!(runner.cluster.network.counts().contains_key(RecoveryBranch::PendingVersionFailed.name()));
}
