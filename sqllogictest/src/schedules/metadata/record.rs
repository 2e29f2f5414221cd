//! Runs a schedule of metadata locks on MySQL and records its outcomes.
//!
//! Waiters are not cancelled to avoid races, because the order in which they resume is the subject. A step
//! that resumes several is marked instead, unless the priorities of their requests decide the order.

use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;

use super::{Effect, NAMES, tables};
use crate::schedules::case::{CANCEL, DEADLOCK, OK, SETUP, Step};
use crate::schedules::gaps::Exemption;
use crate::schedules::plan::{Kind, Plan, Statement};
use crate::schedules::record::{Mark, Recorder};
use crate::schedules::server::{Awaited, Wait};

/// The outcome of a statement whose snapshot is older than its table's definition.
const DEFINITION_CHANGED: &str = "error 1412";

/// Returns the statements that follow a plan, so that every session ends without locks.
fn endings(plan: &Plan) -> Vec<Statement> {
    let mut endings = Vec::new();
    for (session, settings) in plan.sessions.iter().enumerate() {
        let mut texts = BTreeSet::new();
        for statement in plan.statements.iter().filter(|statement| statement.session == session) {
            texts.extend((!settings.autocommit).then(|| "COMMIT".to_owned()));
            texts.extend(match statement.sql.split(' ').collect::<Vec<_>>()[..] {
                ["BEGIN"] => Some("COMMIT".to_owned()),
                ["HANDLER", table, "OPEN"] => Some(format!("HANDLER {table} CLOSE")),
                ["LOCK", "INSTANCE", ..] => Some("UNLOCK INSTANCE".to_owned()),
                ["LOCK" | "FLUSH", ..] => Some("UNLOCK TABLES".to_owned()),
                _ => None,
            });
        }
        // A handler cannot be closed under `LOCK TABLES`.
        let mut texts: Vec<String> = texts.into_iter().collect();
        texts.sort_by_key(|sql| sql.starts_with("HANDLER"));
        endings.extend(texts.into_iter().map(|sql| Statement::new(session, Kind::Unclassified, sql)));
    }
    endings
}

/// Returns the queries that read the final tables under every name that they may have.
fn final_reads(plan: &Plan) -> Vec<String> {
    let has_index = plan.statements.iter().any(|statement| statement.sql.contains("ADD INDEX"));
    let mut reads = Vec::new();
    for name in NAMES.into_iter().filter(|name| *name == "w" || plan.tables.contains(name)) {
        reads.push(format!("SELECT * FROM {name}"));
        reads.extend(has_index.then(|| format!("SELECT id FROM {name} FORCE INDEX (v) WHERE v >= 0")));
    }
    reads
}

/// Runs a plan in the recorder's current database. Returns its steps, and its marks in the order of their
/// steps.
pub async fn record(recorder: &mut Recorder, plan: &Plan) -> Result<(Vec<Step>, Vec<Mark>)> {
    let statements: Vec<Statement> = plan.statements.iter().cloned().chain(endings(plan)).collect();
    let mut recording = Recording {
        recorder,
        plan,
        latest: vec![None; plan.sessions.len()],
        steps: plan.schema.iter().map(|sql| Step::new(SETUP, sql)).collect(),
        marks: Vec::new(),
        missed_deletes: BTreeSet::new(),
    };
    for sql in plan.inserts() {
        recording.step(SETUP, &sql).await?;
    }
    let mut pending: VecDeque<usize> = (0..statements.len()).collect();
    loop {
        let server = &recording.recorder.server;
        let next = pending.iter().position(|index| !server.is_running(statements[*index].session));
        if let Some(index) = next.and_then(|position| pending.remove(position)) {
            let Statement { session, sql, .. } = &statements[index];
            if recording.latest[*session].replace(index).is_none()
                && let Some(settings) = plan.sessions[*session].sql()
            {
                recording.step(*session, &settings).await?;
            }
            recording.step(*session, sql).await?;
        } else if let Some(session) =
            server.waiters().into_iter().max_by_key(|session| recording.latest[*session])
        {
            // The remaining waits form a cycle through a row lock, which would last until a timeout.
            recording.step(session, CANCEL).await?;
        } else {
            break;
        }
    }
    for sql in final_reads(plan) {
        recording.step(SETUP, &sql).await?;
    }
    Ok((recording.steps, recording.marks))
}

struct Recording<'a> {
    recorder: &'a mut Recorder,
    plan: &'a Plan,
    /// The position of each session's latest statement. A position past the end of the plan refers to the
    /// [`endings`].
    latest: Vec<Option<usize>>,
    steps: Vec<Step>,
    marks: Vec<Mark>,
    /// The sessions that have found their row deleted already.
    missed_deletes: BTreeSet<usize>,
}

impl Recording<'_> {
    /// Runs one statement, resolves the deadlocks of row locks that follow, and records the step with its
    /// marks.
    async fn step(&mut self, session: usize, sql: &str) -> Result<()> {
        let before = self.recorder.server.waits.clone();
        let mut outcomes = self.recorder.run(session, sql).await?;
        let mut known = before.clone();
        while let Some(victim) = self.recorder.deadlock_victim(&known) {
            known.clone_from(&self.recorder.server.waits);
            outcomes.extend(self.recorder.run(victim, CANCEL).await?);
            outcomes.extend(self.recorder.run(victim, "ROLLBACK").await?);
            outcomes.insert(victim, DEADLOCK.to_owned());
        }
        let after = self.recorder.server.waits.clone();
        self.mark_race(session, sql, &before, &after);
        for (session, _) in outcomes.iter().filter(|(_, outcome)| *outcome == OK) {
            if self.is_deleting(*session) {
                self.missed_deletes.insert(*session);
            }
        }
        for wait in &after {
            let has_missed = wait.blocker.is_some_and(|blocker| self.missed_deletes.contains(&blocker));
            if wait.awaited == Awaited::Row && has_missed && self.is_deleting(wait.waiter) {
                self.mark(wait.waiter, Exemption::DeleteMarkedRecord);
            }
            let requested = self.recorder.server.lock(&wait.requested);
            if requested.is_some_and(|lock| lock.mode.contains("INSERT_INTENTION")) {
                self.mark(wait.waiter, Exemption::WiderGap);
            }
        }
        for (session, _) in outcomes.iter().filter(|(_, outcome)| *outcome == DEFINITION_CHANGED) {
            self.mark(*session, Exemption::OlderSnapshot);
        }
        let victims =
            outcomes.iter().filter(|(_, outcome)| *outcome == DEADLOCK).map(|(session, _)| *session);
        for session in before.iter().chain(&after).map(|wait| wait.waiter).chain(victims) {
            if self.latest_sql(session).is_some_and(|sql| Effect::of(sql) == Effect::OnlineChange) {
                self.mark(session, Exemption::OnlineChange);
            }
        }
        for wait in after.iter().filter(|wait| wait.awaited == Awaited::TableFlush) {
            self.mark(wait.waiter, Exemption::TableFlush);
        }
        self.steps.push(Step { session, sql: sql.to_owned(), outcomes });
        Ok(())
    }

    fn latest_sql(&self, session: usize) -> Option<&str> {
        let statement = self.plan.statements.get((*self.latest.get(session)?)?)?;
        Some(&statement.sql)
    }

    fn has_handler(&self, session: usize) -> bool {
        let mut latest = self.steps.iter().rev().filter(|step| step.session == session);
        latest.find(|step| step.sql.starts_with("HANDLER")).is_some_and(|step| !step.sql.ends_with("CLOSE"))
    }

    fn is_deleting(&self, session: usize) -> bool {
        self.latest_sql(session).is_some_and(|sql| sql.starts_with("DELETE"))
    }

    fn mark(&mut self, session: usize, exemption: Exemption) {
        if self.latest_sql(session).is_some()
            && let Some(statement) = self.latest[session]
        {
            self.marks.push(Mark { step: self.steps.len(), statement, exemption });
        }
    }

    /// Marks the statements that have run at the same time in this step.
    fn mark_race(&mut self, session: usize, sql: &str, before: &[Wait], after: &[Wait]) {
        let has_ended = |wait: &&Wait| !after.iter().any(|other| other.requested == wait.requested);
        let resumed: Vec<&Wait> =
            before.iter().filter(has_ended).filter(|wait| wait.waiter != session).collect();
        // Two conflicting requests for one object take turns, so they do not race. An online change is the
        // exception, because it lets other statements in before it ends.
        let take_turns = |first: &Wait, second: &Wait| match (&first.awaited, &second.awaited) {
            (Awaited::Metadata(a), Awaited::Metadata(b)) => {
                let is_online = |wait: &Wait| {
                    self.latest_sql(wait.waiter).is_some_and(|sql| Effect::of(sql) == Effect::OnlineChange)
                };
                a.conflicts_with_granted(b) && !is_online(first) && !is_online(second)
            }
            _ => false,
        };
        // A statement that releases its session's locks and then takes new locks competes with the statements
        // that it resumes.
        let competes = Effect::of(sql).commits_implicitly();
        // A statement that gives up the lock of a handler competes too, if it names a table of the resumed
        // statement.
        let shares_table = |wait: &Wait| {
            let other = self.latest_sql(wait.waiter).unwrap_or_default();
            self.has_handler(session) && tables(sql).any(|table| tables(other).any(|name| name == table))
        };
        let races = |first: &&&Wait| {
            competes
                || !sql.ends_with("CLOSE") && shares_table(first)
                || resumed.iter().any(|second| second.waiter != first.waiter && !take_turns(first, second))
        };
        let mut racers: Vec<usize> = resumed.iter().filter(races).map(|wait| wait.waiter).collect();
        racers.sort_by_key(|session| self.latest[*session]);
        for racer in racers {
            self.mark(racer, Exemption::Race);
        }
    }
}
