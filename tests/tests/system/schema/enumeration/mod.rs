//! Enumerations of the schedules in which a schema change can meet clients and faults.
//!
//! - [`held`]: each change is held before each of its catalog commits, beside each kind of open transaction and write. It
//!   then finishes, times out or is cancelled.
//! - [`interrupted`]: the server of each change is killed or stalled after each of its commits.
//!
//! A [model](model) of the rows checks every case. By default a fixed sample of the cases runs:
//!
//! ```sh
//! SCHEMA_ENUMERATION_SECONDS=3600 SCHEMA_ENUMERATION_FILTER='DROP COLUMN' SCHEMA_ENUMERATION_SEED=7 \
//!     scripts/test.sh -p rutile-tests --test system schema::enumeration::held::all -- --nocapture
//! ```

mod changes;
mod clients;
mod held;
mod interrupted;
mod model;
mod servers;
mod tables;

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rutile_tests::commit_gate::KeyMatcher;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::tools::env_number;

use changes::Change;
use servers::{Rehearsal, Servers};

/// One schedule for a schema change.
trait Case: Debug + Sized {
    /// The number of clusters that run cases at the same time.
    const CLUSTERS: usize;
    /// The default sample has one case of every change whose position is a multiple of this number.
    const SAMPLE_STEP: usize;
    /// Selects the commits at which the change can be stopped.
    const COMMITS: KeyMatcher;

    /// Returns all cases for a change that makes this many of those commits.
    fn all(commits: usize) -> Vec<Self>;

    /// Runs the case, and returns the violations that the model has found.
    async fn run(&self, change: &Change, rehearsal: &Rehearsal, servers: &mut Servers)
    -> Result<Vec<String>>;
}

/// The result of one cluster's share of an enumeration.
#[derive(Default)]
struct Report {
    cases: usize,
    cases_run: usize,
    violations: Vec<String>,
}

/// Runs the sample of an enumeration, or as many of its cases as fit into `SCHEMA_ENUMERATION_SECONDS`.
async fn enumerate<C: Case>() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let seconds = env_number("SCHEMA_ENUMERATION_SECONDS", 0);
    let deadline = (seconds > 0).then(|| Instant::now() + Duration::from_secs(seconds));
    let filter = std::env::var("SCHEMA_ENUMERATION_FILTER").unwrap_or_default();
    let mut changes = changes::all();
    changes.retain(|change| change.to_string().contains(&filter));
    let step = if deadline.is_some() { 1 } else { C::SAMPLE_STEP };
    let changes: Vec<&Change> = changes.iter().step_by(step).collect();
    let shares = (0..C::CLUSTERS.min(changes.len())).map(|cluster| {
        let share = changes.iter().copied().skip(cluster).step_by(C::CLUSTERS).collect();
        let seed = env_number("SCHEMA_ENUMERATION_SEED", 1) * 100 + cluster as u64;
        run_share::<C>(share, StdRng::seed_from_u64(seed), deadline)
    });
    let reports = try_join_all(shares).await?;
    let cases: usize = reports.iter().map(|report| report.cases).sum();
    let cases_run: usize = reports.iter().map(|report| report.cases_run).sum();
    println!("ran {cases_run} of {cases} cases for {} changes", changes.len());
    ensure!(cases_run > 0, "no change matches the filter");
    let violations: Vec<&String> = reports.iter().flat_map(|report| &report.violations).collect();
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

/// Runs rounds of one random case for each change: a single round, or as many as fit before `deadline`.
async fn run_share<C: Case>(
    changes: Vec<&Change>,
    mut rng: StdRng,
    deadline: Option<Instant>,
) -> Result<Report> {
    let mut servers = Servers::start()?;
    let mut report = Report::default();
    let mut remaining = Vec::new();
    for change in changes {
        let rehearsal = servers.rehearse(change, C::COMMITS).await.with_context(|| change.to_string())?;
        let mut cases = C::all(rehearsal.commits);
        cases.shuffle(&mut rng);
        report.cases += cases.len();
        remaining.push((change, rehearsal, cases));
    }
    while !remaining.is_empty() {
        for (change, rehearsal, cases) in &mut remaining {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(report);
            }
            let Some(case) = cases.pop() else { continue };
            let name = format!("{change}; {case:?}");
            for violation in case.run(change, rehearsal, &mut servers).await.with_context(|| name.clone())? {
                println!("VIOLATION: {name}: {violation}");
                report.violations.push(format!("{name}: {violation}"));
            }
            report.cases_run += 1;
        }
        remaining.retain(|(.., cases)| deadline.is_some() && !cases.is_empty());
    }
    Ok(report)
}

/// Runs the cases that `select` accepts, for the first change whose description contains `name`.
async fn replay<C: Case>(name: &str, select: impl Fn(&C) -> bool) -> Result<()> {
    let changes = changes::all();
    let change = changes.iter().find(|change| change.to_string().contains(name)).context("no such change")?;
    let mut servers = Servers::start()?;
    let rehearsal = servers.rehearse(change, C::COMMITS).await?;
    let cases: Vec<C> = C::all(rehearsal.commits).into_iter().filter(select).collect();
    ensure!(!cases.is_empty(), "no such case");
    for case in cases {
        let violations = case.run(change, &rehearsal, &mut servers).await?;
        ensure!(violations.is_empty(), "{change}; {case:?}: {violations:#?}");
    }
    Ok(())
}
