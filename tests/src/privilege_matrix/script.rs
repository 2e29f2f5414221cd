//! The file format of a privilege matrix. Each line starts with a keyword, and `#` starts a comment line.
//!
//! | Line | Meaning |
//! |---|---|
//! | `setup SQL`, `teardown SQL` | Root runs these before and after the matrix |
//! | `reset SQL` | Root runs these before each change of grants |
//! | `object NAME TABLE` | Defines an object. `TABLE` replaces `$t` in statements, its first word `$name` |
//! | `vary ACCOUNT DB.TABLE` | The object's grantee and grant target |
//! | `fixed SQL` | A grant that the object always needs |
//! | `session SQL` | The invoker runs this after connecting, for the object |
//! | `grant NAME [SQL]` | Defines a grant, in terms of `$account`, `$table` and `$database` |
//! | `objects NAME…`, `grants NAME…` | Starts a section, and selects its objects and grants |
//! | `statement SQL` | A statement that runs on every execution path |
//! | `command SQL` | A statement that is neither prepared nor cached |
//! | `undo SQL` | Runs after the preceding statement, on the same connection |
//! | `accept ERROR for OUTCOME` | A deliberate difference from MySQL in the preceding statement |
//! | Indented | Recorded outcomes: `ok` or an error number per grant, then the objects that they apply to |

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};

/// The outcome of a statement that succeeds.
pub const OK: &str = "ok";

/// A table or view that statements operate on, and the account whose grants vary.
#[derive(Default)]
pub struct Object {
    pub name: String,
    reference: String,
    account: String,
    table: String,
    pub fixed_grants: Vec<String>,
    pub session_setup: Vec<String>,
}

impl Object {
    /// Replaces the placeholders in a statement or grant.
    pub fn substitute(&self, template: &str) -> String {
        template
            .replace("$account", &self.account)
            .replace("$database", self.table.split('.').next().unwrap_or_default())
            .replace("$table", &self.table)
            .replace("$name", self.reference.split(' ').next().unwrap_or_default())
            .replace("$t", &self.reference)
    }
}

/// A statement template with its recorded outcomes.
#[derive(Default)]
pub struct Statement {
    pub template: String,
    pub is_cacheable: bool,
    pub undo: Option<String>,
    /// Pairs of an error number and the recorded outcome that it may replace.
    accepted: Vec<(String, String)>,
    /// The outcome under each grant of the section, by object name.
    pub outcomes: BTreeMap<String, Vec<String>>,
    /// Index of the statement's last line in `Script::lines`.
    last_line: usize,
}

impl Statement {
    /// Returns whether `actual` is a deliberate difference from MySQL's outcome `recorded`.
    pub fn accepts(&self, recorded: &str, actual: &str) -> bool {
        self.accepted.iter().any(|pair| pair.0 == actual && pair.1 == recorded)
    }
}

/// Statements that run for each combination of some objects and grants.
#[derive(Default)]
pub struct Section {
    pub objects: Vec<String>,
    pub grants: Vec<String>,
    pub statements: Vec<Statement>,
}

/// A parsed matrix file.
#[derive(Default)]
pub struct Script {
    pub setup: Vec<String>,
    pub teardown: Vec<String>,
    pub reset: Vec<String>,
    pub objects: Vec<Object>,
    pub grants: BTreeMap<String, String>,
    pub sections: Vec<Section>,
    /// The text without the recorded outcomes.
    lines: Vec<String>,
}

impl Script {
    /// Parses the text of a matrix file.
    ///
    /// # Errors
    ///
    /// Fails with the first line that is malformed or misplaced.
    pub fn parse(text: &str) -> Result<Script> {
        let mut script = Script::default();
        for line in text.lines() {
            let parsed =
                if line.starts_with(' ') { script.add_outcomes(line) } else { script.add_line(line) };
            parsed.with_context(|| format!("invalid line: {line}"))?;
        }
        Ok(script)
    }

    fn add_line(&mut self, line: &str) -> Result<()> {
        let last_line = self.lines.len();
        self.lines.push(line.to_owned());
        let (keyword, rest) = split_word(line);
        match keyword.as_str() {
            "" | "#" => {}
            "setup" => self.setup.push(rest),
            "teardown" => self.teardown.push(rest),
            "reset" => self.reset.push(rest),
            "object" => {
                let (name, reference) = split_word(&rest);
                self.objects.push(Object { name, reference, ..Object::default() });
            }
            "vary" => {
                let object = self.last_object()?;
                (object.account, object.table) = split_word(&rest);
            }
            "fixed" => self.last_object()?.fixed_grants.push(rest),
            "session" => self.last_object()?.session_setup.push(rest),
            "grant" => self.grants.extend([split_word(&rest)]),
            "objects" => self.sections.push(Section { objects: words(&rest), ..Section::default() }),
            "grants" => self.last_section()?.grants = words(&rest),
            "statement" | "command" => {
                let is_cacheable = keyword == "statement";
                let statement = Statement { template: rest, is_cacheable, last_line, ..Statement::default() };
                self.last_section()?.statements.push(statement);
            }
            "undo" => {
                let statement = self.last_statement()?;
                statement.undo = Some(rest);
                statement.last_line = last_line;
            }
            "accept" => {
                let (actual, recorded) = rest.split_once(" for ").context("`for` is missing")?;
                ensure!(actual != OK, "a statement that MySQL rejects must not succeed");
                let statement = self.last_statement()?;
                statement.accepted.push((actual.to_owned(), recorded.to_owned()));
                statement.last_line = last_line;
            }
            _ => bail!("unknown keyword"),
        }
        Ok(())
    }

    fn add_outcomes(&mut self, line: &str) -> Result<()> {
        let words = words(line);
        let (outcomes, objects) =
            words.split_at_checked(self.last_section()?.grants.len()).context("too few outcomes")?;
        let rows = objects.iter().map(|object| (object.clone(), outcomes.to_vec()));
        self.last_statement()?.outcomes.extend(rows);
        Ok(())
    }

    fn last_object(&mut self) -> Result<&mut Object> {
        self.objects.last_mut().context("no object precedes it")
    }

    fn last_section(&mut self) -> Result<&mut Section> {
        self.sections.last_mut().context("no section precedes it")
    }

    fn last_statement(&mut self) -> Result<&mut Statement> {
        self.last_section()?.statements.last_mut().context("no statement precedes it")
    }

    /// Formats the script with its current outcomes. Objects with equal outcomes share a line.
    pub fn format(&self) -> String {
        let mut lines = self.lines.clone();
        for section in &self.sections {
            for statement in &section.statements {
                let mut rows: Vec<(&Vec<String>, String)> = Vec::new();
                for object in &section.objects {
                    let Some(outcomes) = statement.outcomes.get(object) else { continue };
                    match rows.iter_mut().find(|row| row.0 == outcomes) {
                        Some(row) => row.1 = format!("{} {object}", row.1),
                        None => rows.push((outcomes, object.clone())),
                    }
                }
                for (outcomes, objects) in rows {
                    let cells: Vec<String> = outcomes.iter().map(|outcome| format!("{outcome:4}")).collect();
                    // The cells line up with the names of the `grants` line.
                    lines[statement.last_line] += &format!("\n       {}  {objects}", cells.join(" "));
                }
            }
        }
        lines.join("\n") + "\n"
    }
}

fn split_word(text: &str) -> (String, String) {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    (word.to_owned(), rest.trim().to_owned())
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
