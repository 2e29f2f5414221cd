//! Randomized simulation tests, and tests that the simulation detects injected bugs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::RngExt;
use rutile_kv_raftstore::sim_hooks::{Bug, crash_points_passed};

use super::world::{ENCRYPTED, MS, World};

/// Number of stores. Three of them host the first region.
const STORES: usize = 4;
/// Simulated time during which faults are injected.
const FAULT_DURATION_MS: u64 = 2_500;

/// Statistics of a run.
struct Report {
    trace: u64,
    crash_points: u64,
    ops: usize,
    crashes: u64,
    snapshots: u64,
}

/// Injects random faults, then runs the checks.
fn run(seed: u64, bug: Option<Bug>) -> Report {
    let mut world = World::new(seed, STORES, bug);
    world.run_until("the first region has a leader", |w| w.leader(b"").is_some());
    let end = world.now + FAULT_DURATION_MS * MS;
    let mut check_logs_at = end / 2;
    while world.now < end {
        world.step();
        if world.rng.random_bool(0.04) {
            world.random_fault();
        }
        if world.now > check_logs_at {
            world.check_logs();
            check_logs_at = u64::MAX;
        }
    }
    world.finish_and_check();
    report(&world)
}

fn report(world: &World) -> Report {
    let ops = world.histories.values().map(Vec::len).sum();
    Report {
        trace: world.trace(),
        crash_points: crash_points_passed(),
        ops,
        crashes: world.crashes,
        snapshots: world.snapshots,
    }
}

/// Runs a seeded test and prints the replay command if it fails.
pub(super) fn replayable<T>(seed: u64, run: impl FnOnce() -> T) -> T {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(result) => result,
        Err(panic) => {
            print_replay_command(seed);
            std::panic::resume_unwind(panic);
        }
    }
}

pub(super) fn print_replay_command(seed: u64) {
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    eprintln!("seed {seed} failed; replay: SIM_SEEDS={seed} scripts/test.sh -p rutile-kv-sim --lib {test}");
}

/// Returns the seeds from `SIM_SEEDS` (such as `17,42` or `1-1000`), or the default ones.
pub(super) fn seeds(default: &str) -> Vec<u64> {
    let spec = std::env::var("SIM_SEEDS").unwrap_or_else(|_| default.to_owned());
    let range = |part: &str| {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u64>().unwrap_or_else(|_| panic!("SIM_SEEDS={spec}"));
        number(from)..=number(to)
    };
    spec.split(',').flat_map(range).collect()
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn seeds_satisfy_all_invariants() {
    // The seeds after the first ten are regression cases.
    let seeds = seeds("1-10,20,78,118,188,243,290,811,1439,1556,1810,2528,2594");
    let mut total = 0;
    for seed in seeds.iter().copied() {
        let Report { crash_points, ops, crashes, snapshots, .. } = replayable(seed, || run(seed, None));
        println!(
            "seed {seed}: {ops} operations, {crashes} crashes, {snapshots} snapshots, {crash_points} crash points"
        );
        total += ops;
    }
    assert!(seeds.len() < 10 || total > 100 * seeds.len(), "only {total} operations");
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn same_seed_gives_same_trace() {
    let seed = seeds("11")[0];
    let first = run(seed, None).trace;
    let second = run(seed, None).trace;
    assert_eq!(first, second, "seed {seed} runs differently each time");
    assert_ne!(first, run(seed + 1, None).trace);
}

/// Crashes at every N-th crash point of a fixed scenario. `SIM_EDGES=1` tests all of them, and `SIM_EDGE=17`
/// a single one.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn crash_at_any_point_loses_no_data() {
    crash_at_points(5);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn crash_at_any_point_loses_no_encrypted_data() {
    crash_at_points(5 | ENCRYPTED);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn encrypted_stores_survive_faults_and_ingest_files() {
    for seed in seeds("1,2").into_iter().map(|seed| seed | ENCRYPTED) {
        replayable(seed, || run(seed, None));
        replayable(seed, || run_under_load(seed, None, INGESTS));
    }
}

fn crash_at_points(seed: u64) {
    let number = |name: &str| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    if let Some(point) = number("SIM_EDGE") {
        super::scenarios::mixed_scenario(seed, Some(point));
        return;
    }
    let point_count = super::scenarios::mixed_scenario(seed, None).1;
    let step = number("SIM_EDGES").unwrap_or((point_count / 20).max(1));
    let mut crashed = 0;
    for point in (1..=point_count).step_by(step as usize) {
        let run = || super::scenarios::mixed_scenario(seed, Some(point)).0.crashes;
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(crashes) => crashed += crashes,
            Err(panic) => {
                eprintln!(
                    "failed with a crash at point {point} of {point_count}; SIM_EDGE={point} replays it"
                );
                std::panic::resume_unwind(panic);
            }
        }
    }
    assert!(
        crashed == point_count.div_ceil(step),
        "{crashed} crashes at every {step}th of {point_count} crash points"
    );
}

/// Fault mixes: the probability per step, and the action.
const REGION_CHANGES: (f64, fn(&mut World)) = (0.1, World::random_region_change);
const INGESTS: (f64, fn(&mut World)) = (0.1, World::random_ingest_step);
const CRASHES: (f64, fn(&mut World)) = (0.03, World::random_truncate_or_crash);

/// Runs many clients under one fault mix, then runs the checks.
fn run_under_load(seed: u64, bug: Option<Bug>, (probability, inject): (f64, fn(&mut World))) -> Report {
    let mut world = World::new(seed, STORES, bug);
    world.run_until("the first region has a leader", |w| w.leader(b"").is_some());
    world.clients = 12;
    let end = world.now + FAULT_DURATION_MS / 2 * MS;
    while world.now < end {
        world.step();
        if world.rng.random_bool(probability) {
            inject(&mut world);
        }
    }
    world.finish_and_check();
    report(&world)
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn regions_change_under_load() {
    for seed in seeds("1-6,13,55,110,154") {
        let ops = replayable(seed, || run_under_load(seed, None, REGION_CHANGES)).ops;
        assert!(ops > 100, "seed {seed}: only {ops} operations");
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn peers_missing_sst_files_catch_up() {
    for seed in seeds("1-6,181,206,227,343,818") {
        replayable(seed, || run_under_load(seed, None, INGESTS));
    }
}

/// Returns whether one of about twenty seeds detects the bug and passes without it.
fn is_detected(bug: Bug, fault_mix: (f64, fn(&mut World))) -> bool {
    (2..=20).any(|seed| {
        let detected = catch_unwind(AssertUnwindSafe(|| run_under_load(seed, Some(bug), fault_mix))).is_err();
        if detected {
            println!("{bug:?} is detected with seed {seed}");
            replayable(seed, || run_under_load(seed, None, fault_mix));
        }
        detected
    })
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_acknowledgement_before_sync() {
    assert!(is_detected(Bug::AckBeforeSync, CRASHES));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_applying_stale_epochs() {
    assert!(is_detected(Bug::SkipEpochCheck, REGION_CHANGES));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn detects_stuck_merge() {
    assert!(is_detected(Bug::MergeUnapplied, INGESTS));
}
