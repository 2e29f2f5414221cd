//! Schedules with their expected outcomes, and their text format.
//!
//! ```text
//! # Comments precede a title.
//! == title
//! CREATE TABLE t (id INT PRIMARY KEY, v INT)      no prefix: a separate session
//! INSERT INTO t VALUES (1, 10)
//! > affected 1                                    no outcome: success, no rows affected
//! a: BEGIN                                        sessions a to d
//! a: SELECT * FROM t FOR SHARE
//! > (1, 10)                                       rows, sorted as text, or `no rows`
//! b: DELETE FROM t
//! > waits
//! c: DELETE FROM t
//! > waits
//! c: CANCEL                                       KILL QUERY for the waiting statement
//! > error 1317
//! a: COMMIT
//! b> affected 1                                   a waiting statement ends during this step
//! c: AWAIT DROP TABLE t                           runs to its end even if it waits, as for a timeout
//! ```

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result};

/// The names of the concurrent sessions. A session is an index into this list, or [`SETUP`].
pub const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// The session of the statements without a prefix.
pub const SETUP: usize = NAMES.len();
/// The pseudo-statement that interrupts the session's waiting statement.
pub const CANCEL: &str = "CANCEL";
/// The prefix of a statement whose step lasts until it has ended.
pub const AWAIT: &str = "AWAIT ";

/// The outcome of a statement that succeeds without a result set or affected rows.
pub const OK: &str = "ok";
/// The outcome of a statement that is blocked by a lock.
pub const WAITS: &str = "waits";
/// The outcome of a statement that neither ends nor is blocked, or whose deadlock is not resolved.
pub const HANGS: &str = "hangs";
/// The outcome of a deadlock victim's statement.
pub const DEADLOCK: &str = "error 1213";

/// The outcomes of one step, by session. They cover the step's own statement, and the waiting statements that
/// end during the step.
pub type Outcomes = BTreeMap<usize, String>;

/// One statement of a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub session: usize,
    pub sql: String,
    pub outcomes: Outcomes,
}

/// A schedule that starts in an empty database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Case {
    /// The comment lines before the title, each with its `#` and line break.
    pub comment: String,
    pub title: String,
    pub steps: Vec<Step>,
}

impl Step {
    /// Returns whether some session gets further than in `other`, where it waits or is a deadlock victim.
    pub(super) fn waits_less_than(&self, other: &Step) -> bool {
        let is_held_up = |step: &Step, session: &usize| {
            step.outcomes.get(session).is_none_or(|outcome| [WAITS, DEADLOCK].contains(&outcome.as_str()))
        };
        let is_victim = |step: &Step, session: &usize| {
            step.outcomes.get(session).is_some_and(|outcome| outcome == DEADLOCK)
        };
        self.outcomes.keys().any(|session| !is_held_up(self, session) && is_held_up(other, session))
            || other.outcomes.keys().any(|session| is_victim(other, session) && !is_victim(self, session))
    }

    /// Creates a step that expects success without affected rows.
    #[must_use]
    pub fn new(session: usize, sql: &str) -> Step {
        Step { session, sql: sql.to_owned(), outcomes: Outcomes::from([(session, OK.to_owned())]) }
    }
}

impl Case {
    /// Parses the cases of a file.
    ///
    /// # Errors
    ///
    /// Fails if a statement has no title before it, or an outcome no statement.
    pub fn parse_all(text: &str) -> Result<Vec<Case>> {
        let mut cases = Vec::new();
        let mut comment = String::new();
        for line in text.lines().filter(|line| !line.is_empty()) {
            if line.starts_with('#') {
                comment.extend([line, "\n"]);
                continue;
            }
            if let Some(title) = line.strip_prefix("== ") {
                let comment = std::mem::take(&mut comment);
                cases.push(Case { comment, title: title.to_owned(), steps: Vec::new() });
                continue;
            }
            let steps = &mut cases.last_mut().with_context(|| format!("no title before: {line}"))?.steps;
            let own = line.strip_prefix("> ").map(|outcome| (None, outcome));
            let other = split_session(line, "> ").map(|(session, outcome)| (Some(session), outcome));
            if let Some((session, outcome)) = own.or(other) {
                let step = steps.last_mut().with_context(|| format!("no statement before: {line}"))?;
                step.outcomes.insert(session.unwrap_or(step.session), outcome.to_owned());
            } else {
                let (session, sql) = split_session(line, ": ").unwrap_or((SETUP, line));
                steps.push(Step::new(session, sql));
            }
        }
        Ok(cases)
    }

    /// Returns the leading `CREATE TABLE` statements.
    #[must_use]
    pub fn schema(&self) -> Vec<String> {
        let creates = self.steps.iter().take_while(|step| step.sql.starts_with("CREATE TABLE "));
        creates.map(|step| step.sql.clone()).collect()
    }

    /// Returns whether deleting all rows restores the tables of [`Case::schema`] after the case.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        let schema = self.schema();
        let is_ddl = |step: &Step| {
            ["CREATE", "ALTER", "DROP", "RENAME", AWAIT].iter().any(|verb| step.sql.starts_with(verb))
        };
        !schema.iter().any(|sql| sql.contains("AUTO_INCREMENT"))
            && !self.steps[schema.len()..].iter().any(is_ddl)
    }
}

fn split_session<'a>(line: &'a str, separator: &str) -> Option<(usize, &'a str)> {
    let (name, rest) = line.split_once(separator)?;
    Some((NAMES.iter().position(|known| *known == name)?, rest))
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = NAMES.get(self.session) {
            write!(f, "{name}: ")?;
        }
        writeln!(f, "{}", self.sql)?;
        if let Some(outcome) = self.outcomes.get(&self.session).filter(|outcome| *outcome != OK) {
            writeln!(f, "> {outcome}")?;
        }
        for (session, outcome) in self.outcomes.iter().filter(|(session, _)| **session != self.session) {
            writeln!(f, "{}> {outcome}", NAMES.get(*session).unwrap_or(&""))?;
        }
        Ok(())
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}== {}", self.comment, self.title)?;
        self.steps.iter().try_for_each(|step| write!(f, "{step}"))
    }
}
