//! The report of a check.

use std::collections::BTreeSet;
use std::fmt;

/// Number of objects that a line names.
const NAMES_MAX: usize = 20;

/// The parts of the report, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Prerequisites,
    Definitions,
    Values,
    Accounts,
    Statements,
    Settings,
    WayBack,
}

/// The severity of a finding. Only a problem makes the command fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Something will fail.
    Problem,
    /// Something needs a decision or a manual step.
    Warning,
    Note,
}

#[derive(Debug, Default)]
pub struct Findings(Vec<(Topic, Level, String)>);

impl Findings {
    pub fn add(&mut self, topic: Topic, level: Level, text: impl Into<String>) {
        self.0.push((topic, level, text.into()));
    }

    /// Adds one line for all `names`, unless there are none.
    pub fn add_list(
        &mut self,
        topic: Topic,
        level: Level,
        text: &str,
        names: impl IntoIterator<Item = String>,
    ) {
        let names: BTreeSet<String> = names.into_iter().collect();
        let list = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
        match names.len() {
            0 => {}
            1..=NAMES_MAX => self.add(topic, level, format!("{text}: {list}")),
            count => self.add(topic, level, format!("{text}: {list} and {} more", count - NAMES_MAX)),
        }
    }

    /// Adds a line that the job would print, at the level that its first word implies.
    pub fn add_job_note(&mut self, topic: Topic, line: &str) {
        match line.strip_prefix("warning: ") {
            Some(text) => self.add(topic, Level::Warning, text),
            None if line.starts_with("skipped") => self.add(topic, Level::Warning, line),
            None => self.add(topic, Level::Note, line),
        }
    }

    pub fn count(&self, level: Level) -> usize {
        self.0.iter().filter(|finding| finding.1 == level).count()
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut findings: Vec<_> = self.0.iter().collect();
        findings.sort_by_key(|finding| (finding.0, finding.1));
        for group in findings.chunk_by(|a, b| a.0 == b.0) {
            match group[0].0 {
                Topic::WayBack => writeln!(f, "Replication back to the source")?,
                topic => writeln!(f, "{topic:?}")?,
            }
            for (_, level, text) in group {
                let label = format!("{level:?}").to_lowercase();
                writeln!(f, "  {label}: {}", text.replace('\n', "\n      "))?;
            }
        }
        Ok(())
    }
}
