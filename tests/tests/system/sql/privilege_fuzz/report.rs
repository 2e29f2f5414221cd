//! Counts the statements and effects of a run. A run continues after a violation, to find all kinds of them.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use rutile_parser::ast::Statement;
use rutile_parser::{ParseOptions, parse_one};

use super::oracle::Effect;

/// The number of violations of each kind that are printed.
const EXAMPLES_MAX: u64 = 5;
/// A run in which fewer kinds of statement succeed has tested too little.
const STATEMENT_KINDS_MIN: usize = 25;
/// A run in which the oracle notices fewer kinds of allowed effects has tested too little.
const EFFECT_KINDS_MIN: usize = 5;

/// Returns the name of a statement's variant in the syntax tree. For a family such as SHOW, the member's
/// follows.
pub fn statement_kind(sql: &str) -> String {
    let Ok(parsed) = parse_one(sql.as_bytes(), ParseOptions::default()) else {
        return "Invalid".to_owned();
    };
    match &parsed.statement {
        Statement::Show(show) => format!("Show {}", variant(&show.target)),
        Statement::Admin(admin) => format!("Admin {}", variant(admin)),
        Statement::Undo(undo) => format!("Undo {}", variant(undo)),
        Statement::RecycleBin(statement) => format!("RecycleBin {}", variant(statement)),
        other => variant(other),
    }
}

fn variant(value: &dyn std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Counts statements that succeeded and failed, or effects that were allowed and forbidden.
#[derive(Default)]
struct Tally {
    accepted: u64,
    rejected: u64,
}

impl Tally {
    fn add(&mut self, is_accepted: bool) {
        self.accepted += u64::from(is_accepted);
        self.rejected += u64::from(!is_accepted);
    }
}

/// The account's statements and their effects, by kind.
#[derive(Default)]
pub struct Report {
    statements: BTreeMap<String, Tally>,
    effects: BTreeMap<String, Tally>,
}

impl Report {
    pub fn add_statement(&mut self, sql: &str, has_succeeded: bool) {
        let suffix = if sql.contains(" AS OF ") { " (AS OF)" } else { "" };
        self.statements.entry(statement_kind(sql) + suffix).or_default().add(has_succeeded);
    }

    /// Counts each kind of effect once, and prints violations with the statements of their step.
    pub fn add_effects(&mut self, mut effects: Vec<Effect>, seed: u64, step: &[String]) {
        effects.sort_by_key(|effect| (effect.kind.clone(), effect.is_allowed));
        effects.dedup_by_key(|effect| effect.kind.clone());
        for Effect { kind, subject, is_allowed } in effects {
            let tally = self.effects.entry(kind.clone()).or_default();
            tally.add(is_allowed);
            if !is_allowed && tally.rejected <= EXAMPLES_MAX {
                println!("VIOLATION with PRIVILEGE_FUZZ_SEED={seed}: the account {kind} ({subject})");
                println!("    {}", step.join("\n    "));
            }
        }
    }

    pub fn print(&self) {
        print_table(["Statement", "Succeeded", "Failed"], &self.statements);
        print_table(["The account", "Allowed", "Violations"], &self.effects);
    }

    /// Fails if there was a violation, or if the account has done too little.
    pub fn check(&self) -> Result<()> {
        let violations: Vec<&String> =
            self.effects.iter().filter(|(_, tally)| tally.rejected > 0).map(|(kind, _)| kind).collect();
        ensure!(violations.is_empty(), "the account exceeded its privileges: {violations:?}");
        let succeeded = self.statements.values().filter(|tally| tally.accepted > 0).count();
        ensure!(succeeded >= STATEMENT_KINDS_MIN, "only {succeeded} kinds of statement succeeded");
        ensure!(
            self.effects.len() >= EFFECT_KINDS_MIN,
            "only {} kinds of effect occurred",
            self.effects.len()
        );
        Ok(())
    }
}

fn print_table([title, accepted, rejected]: [&str; 3], tallies: &BTreeMap<String, Tally>) {
    println!("\n{title:40}{accepted:>12}{rejected:>12}");
    for (kind, Tally { accepted, rejected }) in tallies {
        println!("{kind:40}{accepted:12}{rejected:12}");
    }
}
