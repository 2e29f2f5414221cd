//! Systematic enumeration of [schedules](super::schedule) for every commit path.
//!
//! | Round | Schedules |
//! |---|---|
//! | 0 | The path alone |
//! | 1 | Each fault at each step of round 0 |
//! | 2 | A schedule of round 1, and a second fault at each of its steps from the first fault on |
//!
//! A schedule has at most one event with rivals: directly after either fault, or at any step in place of the
//! first. A round runs in a fixed random order, so that a limit leaves a uniform sample.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rutile_client::StoreRequest;

use super::checker::{Anomaly, AnomalyKind};
use super::paths::{PATHS, Path};
use super::recovery::RecoveryBranch;
use super::schedule::{Event, EventKind, RIVALS, Runner, Schedule, Step, Trial, faults_at};

/// Number of schedules that run on the same stores.
const BATCH_LEN: usize = 40;
/// Number of steps of a schedule at which a further fault may occur. Only retries and heartbeats exceed it.
const STEPS_MAX: usize = 40;

/// A schedule that has run, with its steps.
type Parent = (Schedule, Vec<Step>);

/// A schedule of the next round: the index of its parent, an event, and the rivals that follow that.
#[derive(Clone, Copy)]
struct Extension(u32, Event, Option<EventKind>);

impl Extension {
    fn schedule(self, parents: &[Parent]) -> Schedule {
        let Extension(parent, event, rivals) = self;
        let mut schedule = parents[parent as usize].0.clone();
        schedule.events.push(event);
        schedule.events.extend(rivals.map(|kind| Event { step: event.next_step(), kind, argument: None }));
        schedule
    }
}

fn extensions(parents: &[Parent]) -> Vec<Extension> {
    let mut extensions = Vec::new();
    for (parent, (schedule, steps)) in (0..).zip(parents) {
        let has_rivals = schedule.events.iter().any(|event| RIVALS.contains(&event.kind));
        let first_step = schedule.events.last().map_or(0, |event| event.next_step());
        for step in first_step..steps.len().min(STEPS_MAX) as u8 {
            if schedule.events.is_empty() {
                extensions
                    .extend(RIVALS.map(|kind| Extension(parent, Event { step, kind, argument: None }, None)));
            }
            for fault in faults_at(steps, step) {
                extensions.push(Extension(parent, fault, None));
                if !has_rivals {
                    extensions.extend(RIVALS.map(|kind| Extension(parent, fault, Some(kind))));
                }
            }
        }
    }
    extensions.shuffle(&mut StdRng::seed_from_u64(number("SIM_SAMPLE").unwrap_or(0)));
    extensions
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable}={text}")))
}

/// Runs schedules on new stores, up to the first that fails. Returns their results, and the counted events.
fn run_batch(schedules: &[Schedule]) -> (Vec<Trial>, BTreeMap<String, u64>) {
    let mut runner = Runner::new(None);
    let mut trials = Vec::new();
    for schedule in schedules {
        let trial = catch_unwind(AssertUnwindSafe(|| runner.run(schedule))).unwrap_or_else(|panic| {
            let text =
                panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            let message = format!("panic: {}", text.unwrap_or_default());
            let anomalies = vec![Anomaly { kind: AnomalyKind::UnexpectedError, message }];
            Trial { steps: Vec::new(), anomalies, has_committed: false }
        });
        let has_failed = !trial.anomalies.is_empty();
        trials.push(trial);
        if has_failed {
            break;
        }
    }
    (trials, runner.cluster.network.counts())
}

/// Describes the failure of the last of some schedules, with a command that replays it: alone if it also
/// fails alone.
fn describe_failure(schedules: &[Schedule], anomalies: &[Anomaly]) -> String {
    let last = &schedules[schedules.len() - 1..];
    let fails_alone = schedules.len() == 1 || !run_batch(last).0[0].anomalies.is_empty();
    let replayed: Vec<String> =
        (if fails_alone { last } else { schedules }).iter().map(Schedule::to_string).collect();
    let messages = anomalies.iter().take(2).map(|Anomaly { kind, message }| format!("{kind:?}: {message}\n"));
    format!(
        "{}replay: SIM_SCHEDULES={} scripts/test.sh -p rutile-kv-sim --lib txn::enumeration::known",
        messages.collect::<String>(),
        replayed.join("/")
    )
}

#[derive(Default)]
struct Results {
    /// For each path and round, the number of schedules that have run and of all known ones.
    coverage: BTreeMap<&'static str, [(usize, usize); 3]>,
    counts: BTreeMap<String, u64>,
    /// The number of failed schedules, by path and anomalies.
    failures: BTreeMap<(&'static str, BTreeSet<AnomalyKind>), usize>,
}

struct Enumeration {
    threads: usize,
    deadline: Option<Instant>,
    results: Mutex<Results>,
}

impl Enumeration {
    /// Runs up to `schedules_max` schedules in each of the rounds with faults.
    fn run(self, paths: &[&'static Path], schedules_max: [usize; 2]) -> Results {
        let plain = |index: usize| Schedule { path: paths[index], events: Vec::new() };
        let mut parents = self.run_round(0, paths.len(), plain);
        for (round, limit) in (1..).zip(schedules_max) {
            let extensions = extensions(&parents);
            let mut results = self.results.lock();
            for Extension(parent, ..) in &extensions {
                results.coverage.entry(parents[*parent as usize].0.path.name).or_default()[round].1 += 1;
            }
            drop(results);
            parents = self
                .run_round(round, extensions.len().min(limit), |index| extensions[index].schedule(&parents));
        }
        self.results.into_inner()
    }

    /// Runs `len` schedules or until the deadline. Returns those that have passed, unless this is the last
    /// round.
    fn run_round(
        &self,
        round: usize,
        len: usize,
        schedule: impl Fn(usize) -> Schedule + Sync,
    ) -> Vec<Parent> {
        let next = AtomicUsize::new(0);
        let passed = Mutex::new(BTreeMap::new());
        let work = || {
            while self.deadline.is_none_or(|deadline| Instant::now() < deadline) {
                let start = next.fetch_add(BATCH_LEN, Ordering::Relaxed);
                if start >= len {
                    return;
                }
                let mut schedules: Vec<Schedule> =
                    (start..len.min(start + BATCH_LEN)).map(&schedule).collect();
                // Schedules of the same path need fewer changes to the regions between them.
                schedules.sort_by_key(|schedule| (schedule.path.layout, schedule.path.name));
                let parents = self.run_all(round, &schedules);
                if round < 2 {
                    passed.lock().insert(start, parents);
                }
            }
        };
        std::thread::scope(|scope| (0..self.threads).for_each(|_| drop(scope.spawn(work))));
        passed.into_inner().into_values().flatten().collect()
    }

    fn run_all(&self, round: usize, mut schedules: &[Schedule]) -> Vec<Parent> {
        let mut passed = Vec::new();
        while !schedules.is_empty() {
            let (trials, counts) = run_batch(schedules);
            let batch;
            (batch, schedules) = schedules.split_at(trials.len());
            let mut results = self.results.lock();
            counts.into_iter().for_each(|(event, count)| *results.counts.entry(event).or_default() += count);
            for (schedule, Trial { steps, anomalies, .. }) in batch.iter().zip(trials) {
                results.coverage.entry(schedule.path.name).or_default()[round].0 += 1;
                if anomalies.is_empty() {
                    passed.push((schedule.clone(), steps));
                    continue;
                }
                let kinds: BTreeSet<AnomalyKind> = anomalies.iter().map(|anomaly| anomaly.kind).collect();
                println!("{schedule} finds {kinds:?}");
                let failures = results.failures.entry((schedule.path.name, kinds)).or_default();
                *failures += 1;
                if *failures == 1 {
                    println!("{}", describe_failure(batch, &anomalies));
                }
            }
        }
        passed
    }
}

impl Results {
    fn print_and_check(&self) {
        let mut total = [(0, 0); 3];
        let print = |name: &str, [_, (singles, all_singles), (pairs, all_pairs)]: [(usize, usize); 3]| {
            println!("{name:<26} {singles:>6} of {all_singles:>6} {pairs:>8} of {all_pairs:>8}");
        };
        println!("{:<26} {:>16} {:>20}", "path", "single faults", "pairs");
        for (name, rounds) in &self.coverage {
            print(name, *rounds);
            total.iter_mut().zip(rounds).for_each(|(sum, round)| *sum = (sum.0 + round.0, sum.1 + round.1));
        }
        print("total", total);
        for branch in RecoveryBranch::ALL {
            println!("{:<50} {:>8}", branch.name(), self.counts.get(branch.name()).unwrap_or(&0));
        }
        assert!(self.failures.is_empty(), "schedules have failed: {:#?}", self.failures);
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn sample_of_schedules_has_no_anomalies() {
    let paths: Vec<&Path> = PATHS.iter().collect();
    Enumeration { threads: 1, deadline: None, results: Mutex::default() }
        .run(&paths, [600, 280])
        .print_and_check();
}

#[test]
#[ignore = "runs for up to an hour; see `make soak`"]
fn all_schedules_have_no_anomalies() {
    let names = std::env::var("SIM_PATHS").ok();
    let is_selected =
        |path: &&Path| names.as_ref().is_none_or(|names| names.split(',').any(|name| name == path.name));
    let paths: Vec<&Path> = PATHS.iter().filter(is_selected).collect();
    assert!(!paths.is_empty(), "SIM_PATHS names no path");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let enumeration = Enumeration {
        threads: number("SIM_THREADS").map_or(cores, |threads| threads as usize),
        deadline: Some(Instant::now() + Duration::from_secs(number("SIM_SECONDS").unwrap_or(3_500))),
        results: Mutex::default(),
    };
    let singles_max = number("SIM_SINGLES").map_or(usize::MAX, |singles| singles as usize);
    let results = enumeration.run(&paths, [singles_max, usize::MAX]);
    results.print_and_check();
    let missed = RecoveryBranch::ALL.iter().map(|branch| branch.name());
    let missed: Vec<&str> = missed.filter(|name| !results.counts.contains_key(*name)).collect();
    assert!(names.is_some() || missed.is_empty(), "no schedule has reached {missed:?}");
}

/// Without faults, every transaction commits, and by the protocol that its path is named after.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn paths_take_their_protocols() {
    let mut runner = Runner::new(None);
    for path in PATHS {
        let Trial { steps, has_committed, .. } = runner.run(&Schedule { path, events: Vec::new() });
        let requests: Vec<&str> = steps.iter().filter_map(|step| step.request).collect();
        println!("{}: {requests:?}", path.name);
        assert_eq!(has_committed, path.name != "xa-rollback", "{}", path.name);
        for (_, request) in &runner.requests {
            let StoreRequest::Prewrite(prewrite) = request else { continue };
            let is_one_phase =
                ["one-phase", "pipelined", "read-only"].iter().any(|name| path.name.contains(name));
            assert_eq!(prewrite.try_one_pc, is_one_phase, "{}", path.name);
            assert_eq!(prewrite.use_async_commit, path.name.contains("async"), "{}", path.name);
        }
    }
    assert!(runner.cluster.network.counts().contains_key(RecoveryBranch::PendingVersionRead.name()));
}

/// Schedules that have found bugs. `SIM_SCHEDULES` replays others.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn known_schedules_have_no_anomalies() {
    let known = [
        // A late request locks the primary key again after its commit.
        "two-phase-shared-primary:7=late0,7=readers",
        "two-phase-shared-primary:1=stall,8=late0,8=twin",
        "two-phase-shared:10=kill,11=late0",
        // The retry of a one-phase commit cannot recognize its own record of a shared lock.
        "one-phase-shared:3=lose-response,4=writers,5=split2",
        // Two transactions hold the same lock, because the first has lost it.
        "one-phase-range:1=elect0,1=twin",
        "two-phase-range:1=restart2,1=twin",
        // An autocommit write that has waited commits before what the lock's holder has read.
        "read-only:2=writers",
        "read-only:2=elect0,2=writers",
        // A late request takes a lost lock again, on newer data.
        "one-phase-shared:1=stall,1=twin,1=late0",
        // A late prewrite locks a key again after its commit.
        "two-phase-shared-primary:8=late4,8=readers",
        // A late request releases a lock of a prepared transaction.
        "xa-new-primary:7=late1,7=writers",
        // Late requests leave a range lock with an endless TTL.
        "xa-range:15=late0,15=late8",
        // The jump of the timestamps makes a healthy async commit look stalled.
        "async-mutex:4=pd-failover,4=writers",
    ];
    let text = std::env::var("SIM_SCHEDULES").unwrap_or_else(|_| known.join("/"));
    let schedules: Vec<Schedule> = text.split('/').map(|text| text.parse().unwrap()).collect();
    let (trials, _) = run_batch(&schedules);
    let anomalies = &trials[trials.len() - 1].anomalies;
    assert!(anomalies.is_empty(), "{}", describe_failure(&schedules[..trials.len()], anomalies));
}
