//! Concurrent differential testing: schedules of several sessions must block, resume and end as on MySQL.
//!
//! 1. A seed determines a plan: tables, rows, sessions and an order of statements.
//! 2. The [`Recorder`] runs the plan on MySQL, which yields a [`Case`]. It marks each statement that meets a
//!    lock that only MySQL takes, with an [`Exemption`].
//! 3. The case is [replayed](replay) on Rutile.
//! 4. If the outcomes differ at or after a mark, the marked statement is left out and the plan runs again.
//!    Any other difference is a finding, and is shrunk.
//!
//! A schedule of metadata locks is also checked for lost writes and undetected deadlocks, whether it differs
//! or not.

mod case;
mod gaps;
mod generate;
mod lock_modes;
mod metadata;
mod plan;
mod record;
mod server;

pub use self::case::{Case, Step};
pub use self::gaps::Exemption;
pub use self::plan::Mix;
pub use self::record::Recorder;
pub use self::server::{Engine, Server};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

use anyhow::Result;

use self::case::{DEADLOCK, WAITS};
use self::metadata::audit;
use self::plan::Plan;
use self::record::Livelock;

/// The result of replaying a case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Agrees,
    /// The outcomes agree up to a deadlock, for which the server chose another victim. The rest was not run.
    OtherVictim,
    /// The step at `position` had the outcomes of `actual`.
    Differs {
        position: usize,
        actual: Step,
    },
}

/// Returns the case files, sorted.
///
/// # Errors
///
/// Fails if their directory cannot be read.
pub fn case_files() -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(crate::cases_dir().with_file_name("schedules"))?;
    let mut paths =
        entries.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Runs a case up to its first difference.
///
/// # Errors
///
/// Fails if a connection fails or the tables cannot be created.
pub async fn replay(server: &mut Server, case: &Case) -> Result<Verdict> {
    let verdict = match run_until_difference(server, case).await? {
        None => Verdict::Agrees,
        Some((position, actual)) => {
            let victims = |step: &Step| -> Vec<usize> {
                let victims = step.outcomes.iter().filter(|(_, outcome)| *outcome == DEADLOCK);
                victims.map(|(session, _)| *session).collect()
            };
            let expected = victims(&case.steps[position]);
            let chosen = victims(&actual);
            let is_other_victim = !expected.is_empty() && !chosen.is_empty() && expected != chosen;
            if is_other_victim { Verdict::OtherVictim } else { Verdict::Differs { position, actual } }
        }
    };
    server.end(case.is_repeatable()).await?;
    Ok(verdict)
}

/// Runs a case of metadata locks to its end, and audits the run. Another deadlock victim is a difference.
async fn replay_and_audit(server: &mut Server, case: &Case) -> Result<(Verdict, Option<Violation>)> {
    let mut verdict = Verdict::Agrees;
    let mut steps = case.steps.clone();
    if let Some((position, actual)) = run_until_difference(server, case).await? {
        steps.truncate(position);
        steps.push(actual.clone());
        audit::finish(server, &case.steps[position + 1..], &mut steps).await?;
        verdict = Verdict::Differs { position, actual };
    }
    server.end(case.is_repeatable()).await?;
    Ok((verdict, audit::audit(&steps).err().map(|description| Violation { description, steps })))
}

/// Starts a case, and returns the position and the outcomes of the first step that differs.
async fn run_until_difference(server: &mut Server, case: &Case) -> Result<Option<(usize, Step)>> {
    let schema = case.schema();
    server.begin(&schema).await?;
    let mut waiters = BTreeSet::new();
    for (position, step) in case.steps.iter().enumerate().skip(schema.len()) {
        waiters.insert(step.session);
        waiters.retain(|session| step.outcomes.get(session).is_none_or(|outcome| outcome == WAITS));
        let outcomes = server.run(step.session, &step.sql, waiters.len()).await?;
        if outcomes != step.outcomes {
            return Ok(Some((position, Step { outcomes, ..step.clone() })));
        }
    }
    Ok(None)
}

/// A lost write or an undetected deadlock, and the run on Rutile that shows it.
struct Violation {
    description: String,
    steps: Vec<Step>,
}

/// Counts what the generated schedules have covered.
#[derive(Debug, Default)]
pub struct Tally {
    /// Schedules that agree to the end, including the final tables.
    pub agreed: usize,
    /// Schedules that were cut short by another deadlock victim.
    pub other_victims: usize,
    /// Schedules that were skipped because MySQL hangs in them.
    pub livelocks: usize,
    pub findings: usize,
    /// The findings with a lost write or an undetected deadlock.
    pub violations: usize,
    /// Steps, blocked statements and deadlocks in the schedules that agree.
    pub steps: usize,
    pub waits: usize,
    pub deadlocks: usize,
    /// Statements that were left out of their schedules, by reason.
    pub left_out: BTreeMap<Exemption, usize>,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally {
            agreed,
            other_victims,
            livelocks,
            findings,
            violations,
            steps,
            waits,
            deadlocks,
            left_out,
        } = self;
        writeln!(f, "{agreed} schedules agree, with {steps} steps, {waits} waits and {deadlocks} deadlocks")?;
        writeln!(f, "statements left out: {left_out:?}")?;
        writeln!(
            f,
            "{other_victims} schedules cut short by another deadlock victim, {livelocks} hang on MySQL"
        )?;
        write!(f, "{findings} findings, of which {violations} lose a write or hang")
    }
}

/// Compares Rutile with MySQL on generated schedules.
pub struct Checker {
    pub subject: Server,
    pub peer: Recorder,
    pub tally: Tally,
    /// Whether findings are simplified, which runs each many times.
    pub shrinks: bool,
}

/// A plan without the statements that had to be left out, and how it ran.
struct Comparison {
    plan: Plan,
    case: Case,
    verdict: Verdict,
    violation: Option<Violation>,
    left_out: Vec<Exemption>,
}

impl Comparison {
    /// Returns whether this is a finding, and no less serious than `other`.
    fn reproduces(&self, other: &Comparison) -> bool {
        self.violation.is_some()
            || (other.violation.is_none() && matches!(self.verdict, Verdict::Differs { .. }))
    }
}

impl Checker {
    /// Runs the schedule of a seed. If it differs, returns it shrunk, with Rutile's outcomes in the comment.
    ///
    /// # Errors
    ///
    /// Fails if a connection to either server fails.
    pub async fn check(&mut self, mix: Mix, seed: u64) -> Result<Option<Case>> {
        let plan = match mix {
            Mix::Rows => generate::generate(seed),
            Mix::Metadata => metadata::generate::generate(seed),
        };
        let Some(mut comparison) = self.compare(plan).await? else {
            self.tally.livelocks += 1;
            return Ok(None);
        };
        for exemption in &comparison.left_out {
            *self.tally.left_out.entry(*exemption).or_default() += 1;
        }
        match comparison.verdict {
            _ if comparison.violation.is_some() => self.tally.violations += 1,
            Verdict::Agrees => {
                let steps = &comparison.case.steps;
                let outcomes = || steps.iter().flat_map(|step| step.outcomes.values());
                self.tally.agreed += 1;
                self.tally.steps += steps.len();
                self.tally.waits += outcomes().filter(|outcome| *outcome == WAITS).count();
                self.tally.deadlocks += outcomes().filter(|outcome| *outcome == DEADLOCK).count();
                return Ok(None);
            }
            Verdict::OtherVictim => {
                self.tally.other_victims += 1;
                return Ok(None);
            }
            Verdict::Differs { .. } => {}
        }
        self.tally.findings += 1;
        if self.shrinks {
            comparison = self.shrink(comparison).await?;
        }
        let Comparison { mut case, verdict, violation, .. } = comparison;
        case.title = format!("{mix:?} seed {seed}").to_lowercase();
        let text = match (violation, verdict) {
            (Some(Violation { description, steps }), _) => {
                format!(
                    "On Rutile, {description}:\n{}",
                    steps.iter().map(Step::to_string).collect::<String>()
                )
            }
            (None, Verdict::Differs { position, actual }) => {
                format!("Statement {} on Rutile:\n{actual}", position + 1)
            }
            (None, _) => String::new(),
        };
        case.comment = text.lines().flat_map(|line| ["# ", line, "\n"]).collect();
        Ok(Some(case))
    }

    /// Returns `None` if MySQL hangs.
    async fn compare(&mut self, mut plan: Plan) -> Result<Option<Comparison>> {
        let mut left_out = Vec::new();
        loop {
            let (case, marks) = match self.peer.record(&plan).await {
                Err(error) if error.is::<Livelock>() => return Ok(None),
                recorded => recorded?,
            };
            let (verdict, violation) = match plan.mix {
                Mix::Rows => (replay(&mut self.subject, &case).await?, None),
                Mix::Metadata => replay_and_audit(&mut self.subject, &case).await?,
            };
            let mark = match &verdict {
                Verdict::Differs { position, actual } if violation.is_none() => {
                    marks.iter().rfind(|mark| mark.excuses(*position, &case.steps[*position], actual))
                }
                _ => None,
            };
            let Some(mark) = mark else {
                return Ok(Some(Comparison { plan, case, verdict, violation, left_out }));
            };
            plan.statements.remove(mark.statement);
            left_out.push(mark.exemption);
        }
    }

    /// Simplifies a plan for as long as it differs.
    async fn shrink(&mut self, mut smallest: Comparison) -> Result<Comparison> {
        if let Verdict::Differs { position, .. } = smallest.verdict {
            let mut plan = smallest.plan.clone();
            let steps = &smallest.case.steps[..=position];
            plan.statements.retain(|statement| {
                steps.iter().any(|step| step.session == statement.session && step.sql == statement.sql)
            });
            let candidate = self.compare(plan).await?;
            if let Some(candidate) = candidate.filter(|candidate| candidate.reproduces(&smallest)) {
                smallest = candidate;
            }
        }
        let mut next = 0;
        let mut has_shrunk = false;
        loop {
            let Some(plan) = smallest.plan.simplifications().into_iter().nth(next) else {
                if !has_shrunk {
                    return Ok(smallest);
                }
                next = 0;
                has_shrunk = false;
                continue;
            };
            let candidate = self.compare(plan).await?;
            if let Some(candidate) = candidate.filter(|candidate| candidate.reproduces(&smallest)) {
                smallest = candidate;
                has_shrunk = true;
            } else {
                next += 1;
            }
        }
    }
}
