//! Concurrent differential testing: schedules of several sessions must block, resume and end as on MySQL.
//!
//! 1. A seed determines a plan: tables, rows, sessions and an order of statements.
//! 2. The [`Recorder`] runs the plan on MySQL, which yields a [`Case`]. It marks each statement that meets a lock
//!    that only InnoDB takes, with an [`Exemption`].
//! 3. The case is [replayed](replay) on Rutile.
//! 4. If the outcomes differ at or after a mark, the marked statement is left out and the plan runs again. Any
//!    other difference is a finding, and is shrunk.

mod case;
mod gaps;
mod generate;
mod plan;
mod record;
mod server;

pub use self::case::{Case, Step};
pub use self::gaps::Exemption;
pub use self::record::Recorder;
pub use self::server::{Engine, Server};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

use anyhow::Result;

use self::case::{DEADLOCK, WAITS};
use self::plan::Plan;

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
    let schema = case.schema();
    server.begin(&schema).await?;
    let (mut verdict, mut waiters) = (Verdict::Agrees, BTreeSet::new());
    for (position, step) in case.steps.iter().enumerate().skip(schema.len()) {
        waiters.insert(step.session);
        waiters.retain(|session| step.outcomes.get(session).is_none_or(|outcome| outcome == WAITS));
        let outcomes = server.run(step.session, &step.sql, waiters.len()).await?;
        if outcomes == step.outcomes {
            continue;
        }
        let actual = Step { outcomes, ..step.clone() };
        let victims = |step: &Step| -> Vec<usize> {
            step.outcomes
                .iter()
                .filter(|(_, outcome)| *outcome == DEADLOCK)
                .map(|(session, _)| *session)
                .collect()
        };
        let (expected, chosen) = (victims(step), victims(&actual));
        let is_other_victim = !expected.is_empty() && !chosen.is_empty() && expected != chosen;
        verdict = if is_other_victim { Verdict::OtherVictim } else { Verdict::Differs { position, actual } };
        break;
    }
    server.end(case.is_repeatable()).await?;
    Ok(verdict)
}

/// Counts what the generated schedules have covered.
#[derive(Debug, Default)]
pub struct Tally {
    /// Schedules that agree to the end, including the final tables.
    pub agreed: usize,
    /// Schedules that were cut short by another deadlock victim.
    pub other_victims: usize,
    pub findings: usize,
    /// Steps, blocked statements and deadlocks in the schedules that agree.
    pub steps: usize,
    pub waits: usize,
    pub deadlocks: usize,
    /// Statements that were left out of their schedules, by reason.
    pub left_out: BTreeMap<Exemption, usize>,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { agreed, other_victims, findings, steps, waits, deadlocks, left_out } = self;
        writeln!(f, "{agreed} schedules agree, with {steps} steps, {waits} waits and {deadlocks} deadlocks")?;
        writeln!(f, "statements left out: {left_out:?}")?;
        write!(f, "{other_victims} schedules cut short by another deadlock victim, {findings} findings")
    }
}

/// Compares Rutile with MySQL on generated schedules.
pub struct Checker {
    pub subject: Server,
    pub peer: Recorder,
    pub tally: Tally,
}

/// A plan without the statements that had to be left out, and how it ran.
struct Comparison {
    plan: Plan,
    case: Case,
    verdict: Verdict,
    left_out: Vec<Exemption>,
}

impl Checker {
    /// Runs the schedule of a seed. If it differs, returns it shrunk, with Rutile's outcomes in the comment.
    ///
    /// # Errors
    ///
    /// Fails if a connection to either server fails.
    pub async fn check(&mut self, seed: u64) -> Result<Option<Case>> {
        let comparison = self.compare(generate::generate(seed)).await?;
        for exemption in &comparison.left_out {
            *self.tally.left_out.entry(*exemption).or_default() += 1;
        }
        match comparison.verdict {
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
            Verdict::Differs { .. } => self.tally.findings += 1,
        }
        let Comparison { mut case, verdict, .. } = self.shrink(comparison).await?;
        case.title = format!("seed {seed}");
        if let Verdict::Differs { position, actual } = verdict {
            let text = format!("Statement {} on Rutile:\n{actual}", position + 1);
            case.comment = text.lines().flat_map(|line| ["# ", line, "\n"]).collect();
        }
        Ok(Some(case))
    }

    async fn compare(&mut self, mut plan: Plan) -> Result<Comparison> {
        let mut left_out = Vec::new();
        loop {
            let (case, marks) = self.peer.record(&plan).await?;
            let verdict = replay(&mut self.subject, &case).await?;
            let mark = match &verdict {
                Verdict::Differs { position, .. } => marks.iter().rfind(|mark| mark.step <= *position),
                Verdict::Agrees | Verdict::OtherVictim => None,
            };
            let Some(mark) = mark else { return Ok(Comparison { plan, case, verdict, left_out }) };
            plan.statements.remove(mark.statement);
            left_out.push(mark.exemption);
        }
    }

    /// Simplifies a plan for as long as it differs.
    async fn shrink(&mut self, mut smallest: Comparison) -> Result<Comparison> {
        if let Verdict::Differs { position, .. } = smallest.verdict {
            let (mut plan, steps) = (smallest.plan.clone(), &smallest.case.steps[..=position]);
            plan.statements.retain(|statement| {
                steps.iter().any(|step| step.session == statement.session && step.sql == statement.sql)
            });
            let candidate = self.compare(plan).await?;
            if matches!(candidate.verdict, Verdict::Differs { .. }) {
                smallest = candidate;
            }
        }
        let (mut next, mut has_shrunk) = (0, false);
        loop {
            let Some(plan) = smallest.plan.simplifications().into_iter().nth(next) else {
                if !has_shrunk {
                    return Ok(smallest);
                }
                (next, has_shrunk) = (0, false);
                continue;
            };
            let candidate = self.compare(plan).await?;
            if matches!(candidate.verdict, Verdict::Differs { .. }) {
                (smallest, has_shrunk) = (candidate, true);
            } else {
                next += 1;
            }
        }
    }
}
