//! Generates the statements of a round and the secrets in them. `steps.txt` describes the notation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rutile_tests::grammar::{Grammar, expand};

use super::report::statement_kind;

/// The directory of the grammar, relative to that of the crate, in which tests run.
const SOURCE_DIR: &str = "tests/system/sql/privilege_fuzz";
/// A secret is this prefix and six hexadecimal digits. Eight bytes stay together in an encoded index key.
const SECRET_PREFIX: &str = "zq";
const SECRET_BYTES: usize = 8;

/// The way in which root has sent a secret to the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// As a literal, which is also in the statistics and logs of statements.
    Literal,
    /// As an expression, so that only the stored value has it.
    Computed,
    Password,
}

/// Returns the words of a text that have the form of a secret, in any letter case or in hexadecimal.
pub fn secrets_in(text: &str) -> BTreeSet<String> {
    let text = text.to_ascii_lowercase();
    let plain = text.match_indices(SECRET_PREFIX).filter_map(|(at, _)| text.get(at..at + SECRET_BYTES));
    let hex_prefix: String = SECRET_PREFIX.bytes().map(|byte| format!("{byte:02x}")).collect();
    let decode = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok().map(char::from);
    let decoded = text.match_indices(hex_prefix.as_str()).filter_map(|(at, _)| {
        (0..SECRET_BYTES).map(|byte| decode(at + 2 * byte)).collect::<Option<String>>()
    });
    plain.map(str::to_owned).chain(decoded).collect()
}

/// A statement with the directive that precedes it in brackets. Either can be empty.
pub struct Action {
    pub directive: String,
    pub sql: String,
}

/// The source of all random choices of a round.
pub struct Generator {
    pub seed: u64,
    grammar: Grammar,
    /// A directory that the nodes and the clients can use.
    dir: PathBuf,
    /// The secrets that have been generated so far.
    pub secrets: BTreeMap<String, Origin>,
    /// The tables and views of the system databases.
    pub system_tables: Vec<String>,
    /// The values that were observed on the cluster, oldest first, for each `$seen_NAME`.
    seen: HashMap<&'static str, Vec<String>>,
    /// The value of each `$the_NAME` in the current step.
    bound: HashMap<String, String>,
}

impl Generator {
    pub fn new(seed: u64, dir: &Path) -> Result<Generator> {
        Ok(Generator {
            seed,
            grammar: Grammar::new(&std::fs::read_to_string(format!("{SOURCE_DIR}/steps.txt"))?, seed),
            dir: dir.to_owned(),
            secrets: BTreeMap::new(),
            system_tables: vec!["mysql.user".to_owned()],
            seen: HashMap::new(),
            bound: HashMap::new(),
        })
    }

    /// Returns a random number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.grammar.below(end)
    }

    /// Adds a value for `$seen_NAME`.
    pub fn add_seen(&mut self, name: &'static str, value: String) {
        self.seen.entry(name).or_default().push(value);
    }

    /// Returns the last value that was added for `$seen_NAME`.
    pub fn newest_seen(&self, name: &str) -> &str {
        self.seen.get(name).and_then(|values| values.last()).map_or("1", String::as_str)
    }

    /// Returns the statements that start a round.
    pub fn setup(&mut self) -> Result<Vec<Action>> {
        let text = std::fs::read_to_string(format!("{SOURCE_DIR}/setup.txt"))?.replace("\n  ", " ");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        Ok(lines.flat_map(|line| self.actions(line)).collect())
    }

    /// Expands a template to the actions of one step.
    pub fn actions(&mut self, template: &str) -> Vec<Action> {
        self.bound.clear();
        let parse = |text: &str| {
            let split = text.strip_prefix('[').and_then(|rest| rest.split_once(']'));
            let (directive, sql) = split.unwrap_or(("", text));
            Action { directive: directive.to_owned(), sql: sql.trim().to_owned() }
        };
        expand(template, |name| self.generate(name)).split(" ;; ").map(parse).collect()
    }

    fn generate(&mut self, name: &str) -> String {
        if let Some(rule) = name.strip_prefix("the_") {
            if !self.bound.contains_key(rule) {
                let value = self.generate(rule);
                self.bound.insert(rule.to_owned(), value);
            }
            return self.bound[rule].clone();
        }
        if let Some(kind) = name.strip_prefix("seen_") {
            return self.choose_seen(kind);
        }
        match name {
            "nothing" => String::new(),
            "json_root" => "'$'".to_owned(),
            "system_table" => {
                let choice = self.below(self.system_tables.len());
                self.system_tables[choice].clone()
            }
            "seed" => self.seed.to_string(),
            "dir" => self.dir.display().to_string(),
            "secret" => self.new_secret(Origin::Literal),
            "password" => self.new_secret(Origin::Password),
            "value" => {
                let reversed: String = self.new_secret(Origin::Computed).chars().rev().collect();
                format!("REVERSE('{reversed}')")
            }
            _ => {
                let alternative = self.grammar.choose(name);
                expand(&alternative, |name| self.generate(name))
            }
        }
    }

    /// Prefers recent values. The number of random choices does not depend on what has been observed.
    fn choose_seen(&mut self, kind: &str) -> String {
        let age_max = 1 << self.below(8);
        let age = self.below(age_max);
        match self.seen.get(kind) {
            Some(values) => values[values.len() - 1 - age % values.len()].clone(),
            None => "1".to_owned(),
        }
    }

    fn new_secret(&mut self, origin: Origin) -> String {
        let secret = format!("{SECRET_PREFIX}{:03x}{:03x}", self.seed % 0x1000, self.secrets.len());
        self.secrets.insert(secret.clone(), origin);
        secret
    }
}

/// Returns the names of the variants of an enum in Rust source text.
fn variants<'a>(source: &'a str, name: &str) -> Result<Vec<&'a str>> {
    let (_, body) = source.split_once(&format!("pub enum {name} {{")).context("the enum has moved")?;
    let lines = body.lines().take_while(|line| *line != "}");
    let names = lines.filter_map(|line| line.strip_prefix("    ")?.split([' ', '(', ',']).next());
    Ok(names.filter(|name| name.starts_with(char::is_uppercase)).collect())
}

#[test]
fn account_runs_every_kind_of_statement() -> Result<()> {
    let mut generator = Generator::new(1, Path::new("/tmp"))?;
    let mut generated = BTreeSet::new();
    for _ in 0..20_000 {
        for action in generator.actions("$account_step").iter().filter(|action| !action.sql.is_empty()) {
            let kind = statement_kind(&action.sql);
            generated.extend(kind.split(' ').map(str::to_owned));
        }
    }
    let mut source = String::new();
    for entry in std::fs::read_dir("../sql/parser/src/ast")? {
        let path = entry?.path();
        if path.is_file() {
            source += &std::fs::read_to_string(path)?;
        }
    }
    for name in ["Statement", "ShowTarget", "Admin", "Undo", "RecycleBin"] {
        let mut missing = variants(&source, name)?;
        missing.retain(|variant| !generated.contains(*variant));
        ensure!(missing.is_empty(), "add these variants of {name} to steps.txt: {missing:?}");
    }
    Ok(())
}
