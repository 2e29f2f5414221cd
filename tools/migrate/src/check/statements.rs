//! Tries the sampled statements on the temporary server.
//!
//! They are prepared, not run, except for plain assignments to session variables. A statement that fails is
//! prepared on the source too, in a read-only session, to tell a difference from a statement that fails
//! anywhere. A statement's `sql_mode` is unknown, so the likely modes are tried in turn.

use std::cmp::Reverse;
use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::{Expr, SetItem, Statement, VarScope, quote_name as quoted};
use rutile_parser::lexer::Tok;
use rutile_parser::{ParseOptions, parse_one};
use rutile_replication::scope::Scope;
use rutile_replication::source::Source;
use rutile_schema::model::replica::is_system_database;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::output::counted;
use rutile_transfer::remote::{RemoteServer, client_error, error_code, literal};
use rutile_types::SqlMode;

use super::findings::Findings;
use super::findings::Level::{self, Note, Problem, Warning};
use super::findings::Topic::Statements;
use super::samples::{Sample, Samples, qualifiers, tokens};
use super::settings::split_modes;

const PREPARE_TIMEOUT: Duration = Duration::from_secs(20);
const SYNTAX_ERROR: u16 = 1064;
const UNKNOWN_VARIABLE: u16 = 1193;
const WRONG_VALUE: u16 = 1231;
/// The statement is valid, but of a kind that cannot be prepared.
const NOT_PREPARABLE: u16 = 1295;
const UNKNOWN_ROUTINE: u16 = 1305;
const EXECUTE_DENIED: u16 = 1370;
/// The errors with which the source gives no verdict: privileges, locks, and the read-only session.
const UNDECIDED_ERRORS: [u16; 10] = [0, 1044, 1142, 1143, 1205, 1227, 1290, 1345, 1370, 1792];
/// The errors for a statement that does not fit the present tables, such as one on a temporary table.
const SCHEMA_ERRORS: [u16; 8] = [1046, 1049, 1052, 1054, 1109, 1136, 1146, 1176];
/// The modes that decide how a statement is read.
const SYNTAX_MODES: [&str; 5] =
    ["ANSI_QUOTES", "PIPES_AS_CONCAT", "NO_BACKSLASH_ESCAPES", "IGNORE_SPACE", "HIGH_NOT_PRECEDENCE"];

enum Outcome {
    Accepted,
    /// The sample is incomplete.
    Untried,
    /// The statement fails on the source too, or uses tables that are not migrated.
    Irrelevant,
    Refused(Level, String),
}

/// Tries all samples, and reports the failures, the most frequent first.
pub async fn try_all(
    source: &Source,
    scope: &Scope,
    samples: &Samples,
    temporary: &RemoteServer,
    findings: &mut Findings,
) -> Result<()> {
    let mut others: Vec<String> = source.connect().await?.query("SHOW DATABASES").await?;
    others.retain(|name| !scope.follows(name) && !is_system_database(name));
    let created = scope.copy_databases(&mut temporary.connect("").await?).await?;
    let global = split_modes(source.variable("sql_mode")).0;
    let lenient: Vec<&str> = global.iter().copied().filter(|mode| SYNTAX_MODES.contains(mode)).collect();
    let mut modes =
        vec![global.join(","), lenient.join(","), "ANSI_QUOTES,PIPES_AS_CONCAT,IGNORE_SPACE".to_owned()];
    if samples.by_digest.values().any(Sample::sets_sql_mode) {
        modes.remove(0);
    }
    let mut trial = Trial { source, scope, temporary, others, modes, session: None };
    let mut tried = 0;
    let mut untried = 0;
    let mut irrelevant = 0;
    let mut total = 0;
    let mut failures = Vec::new();
    for ((database, _), sample) in &samples.by_digest {
        total += sample.runs();
        let exists = database.is_empty() || created.iter().any(|name| scope.fold(name) == *database);
        match if exists { trial.run(database, sample).await? } else { Outcome::Irrelevant } {
            Outcome::Accepted => tried += 1,
            Outcome::Untried => untried += 1,
            Outcome::Irrelevant => irrelevant += 1,
            Outcome::Refused(level, reason) => {
                tried += 1;
                failures.push((database, sample, level, reason));
            }
        }
    }
    failures.sort_by_key(|failure| Reverse(failure.1.runs()));
    for (database, sample, level, reason) in failures {
        let place = if database.is_empty() { String::new() } else { format!(" in {database}") };
        let runs = counted(sample.runs() as usize, "time");
        let share = sample.runs() as f64 * 100.0 / total as f64;
        findings.add(
            Statements,
            level,
            format!("run {runs} ({share:.1} %){place}: {}\n{reason}", sample.digest),
        );
    }
    findings.add(Statements, Note, format!("tried {}", counted(tried, "distinct statement")));
    if irrelevant > 0 {
        let line = format!(
            "left out {irrelevant} that the source refuses too, or that use temporary or other tables"
        );
        findings.add(Statements, Note, line);
    }
    if untried > 0 || tried == 0 {
        let subject = if untried > 0 { counted(untried, "statement") } else { "these databases".to_owned() };
        let line =
            format!("the source has no complete samples of {subject}; give a slow or general log with --log");
        findings.add(Statements, Warning, line);
    }
    if samples.dropped > 0 {
        let line = format!(
            "too many distinct statements: {} executions were left out; split the log",
            samples.dropped
        );
        findings.add(Statements, Warning, line);
    }
    Ok(())
}

struct Trial<'a> {
    source: &'a Source,
    scope: &'a Scope,
    temporary: &'a RemoteServer,
    /// The source's databases that are not migrated.
    others: Vec<String>,
    modes: Vec<String>,
    /// A connection to the temporary server, and its database.
    session: Option<(String, Conn)>,
}

impl Trial<'_> {
    async fn run(&mut self, database: &str, sample: &Sample) -> Result<Outcome> {
        let words = tokens(&sample.sql);
        if matches!(words[..], [(_, xa), (_, verb), ..] if xa.eq_ignore_ascii_case("XA") && verb.eq_ignore_ascii_case("PREPARE"))
        {
            let reason =
                "the job cannot follow two-phase XA transactions; commit in one phase until the cutover";
            return Ok(Outcome::Refused(Problem, reason.to_owned()));
        }
        let mut undecided = None;
        for mode in self.modes.clone() {
            let Some((code, reason)) = self.try_on_copy(database, &mode, sample).await? else {
                return Ok(if sample.is_approximate { Outcome::Untried } else { Outcome::Accepted });
            };
            if sample.is_approximate && ![UNKNOWN_ROUTINE, UNKNOWN_VARIABLE].contains(&code) {
                return Ok(Outcome::Untried);
            }
            let lacks_object = SCHEMA_ERRORS.contains(&code);
            let is_other =
                |name: &&str| self.others.iter().any(|other| self.scope.fold(other) == self.scope.fold(name));
            if (lacks_object || code == UNKNOWN_ROUTINE) && qualifiers(&sample.sql).iter().any(is_other) {
                return Ok(Outcome::Irrelevant);
            }
            if missing_table(&reason).is_some_and(|name| !self.scope.selects(&name)) {
                return Ok(Outcome::Irrelevant);
            }
            // WordPress, for one, sets the modes that it has read from the server, without the modes that it
            // dislikes.
            let inherited = split_modes(self.source.variable("sql_mode")).1;
            if code == WRONG_VALUE && inherited.iter().any(|mode| reason.contains(*mode)) {
                let reason = format!(
                    "{reason}; this is harmless if the application derives the value from @@sql_mode"
                );
                return Ok(Outcome::Refused(Warning, reason));
            }
            match self.try_on_source(database, &mode, &sample.sql).await? {
                None => return Ok(Outcome::Refused(Problem, reason)),
                Some((code, _)) if !UNDECIDED_ERRORS.contains(&code) => {}
                // A procedure is missing on both sides, or its definition has been reported.
                Some(_) if lacks_object || reason.contains(": PROCEDURE ") => {}
                // The function is not built into the source either. Only an account that may run a stored
                // function learns whether it exists.
                Some((EXECUTE_DENIED, denial)) if names_same_function(&reason, &denial) => {
                    let reason = format!(
                        "{reason}; it is not built into the source either, and may be missing there too"
                    );
                    return Ok(Outcome::Refused(Warning, reason));
                }
                Some(_) => undecided = undecided.or(Some(reason)),
            }
        }
        Ok(match undecided {
            _ if sample.is_approximate => Outcome::Untried,
            Some(reason) => Outcome::Refused(Problem, reason),
            None => Outcome::Irrelevant,
        })
    }

    /// Returns the number and the text of the temporary server's error.
    async fn try_on_copy(
        &mut self,
        database: &str,
        mode: &str,
        sample: &Sample,
    ) -> Result<Option<(u16, String)>> {
        let mut conn = match self.session.take().filter(|session| session.0 == database) {
            Some((_, conn)) => conn,
            None => self.temporary.connect(database).await?,
        };
        let version = self.source.parser_version();
        conn.query_drop(format!("SET sql_mode = {}, rutile_source_version = {version}", literal(mode)))
            .await?;
        let options = ParseOptions::from_sql_mode(SqlMode::parse(mode).unwrap_or_default())
            .with_source_version(version);
        let sql = sample.sql.as_str();
        let runs = !sample.is_approximate && is_plain_assignment(sql, options);
        let attempt = async { if runs { conn.query_drop(sql).await } else { prepare(&mut conn, sql).await } };
        let Ok(result) = tokio::time::timeout(PREPARE_TIMEOUT, attempt).await else {
            return Ok(Some((0, "Rutile takes too long to prepare it".to_owned())));
        };
        let failure = result
            .err()
            .map(|error| (error_code(&error), describe(&client_error(&error), error_code(&error))));
        if !runs && !matches!(failure, Some((0, _))) {
            self.session = Some((database.to_owned(), conn));
        }
        // The user variables that the session had set are unknown.
        let uses_variable = runs && tokens(sql).iter().any(|token| token.0 == Tok::UserVar);
        Ok(failure.filter(|(code, _)| !uses_variable || *code == UNKNOWN_VARIABLE))
    }

    /// Returns the number and the text of the error with which the source refuses to prepare a statement.
    async fn try_on_source(&self, database: &str, mode: &str, sql: &str) -> Result<Option<(u16, String)>> {
        // These come before USE, so that a later check does not take them for the application's.
        let mut conn = self.source.connect().await?;
        conn.query_drop(format!("SET sql_mode = {}, lock_wait_timeout = 1", literal(mode))).await?;
        conn.query_drop("SET SESSION TRANSACTION READ ONLY").await?;
        if !database.is_empty() && conn.query_drop(format!("USE {}", quoted(database))).await.is_err() {
            return Ok(Some((0, String::new())));
        }
        let result = prepare(&mut conn, sql).await;
        let _ = conn.disconnect().await;
        Ok(result.err().map(|error| (error_code(&error), client_error(&error).to_string())))
    }
}

/// Returns the table that an error reports as missing.
fn missing_table(reason: &str) -> Option<TableName> {
    let name = reason.split_once(": Table '")?.1.strip_suffix("' doesn't exist")?;
    let (database, table) = name.split_once('.')?;
    Some(TableName { database: database.to_owned(), table: table.to_owned() })
}

/// Returns whether Rutile's error for an `unknown` function names the same function as the source's `denial`.
fn names_same_function(unknown: &str, denial: &str) -> bool {
    let name = unknown.split_once(": FUNCTION ").and_then(|(_, rest)| rest.strip_suffix(" does not exist"));
    let denial = denial.replace('`', "").to_lowercase();
    name.is_some_and(|name| denial.ends_with(&format!("'{}'", name.to_lowercase())))
}

async fn prepare(conn: &mut Conn, sql: &str) -> mysql_async::Result<()> {
    match conn.prep(sql).await {
        Ok(statement) => conn.close(statement).await,
        Err(error) if error_code(&error) == NOT_PREPARABLE => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns an error's text. Of the statement that a syntax error quotes, it keeps only a leading word.
fn describe(error: &Error, code: u16) -> String {
    let message = error.to_string();
    if code != SYNTAX_ERROR {
        return message;
    }
    let rest = message.split_once("near '").map_or("", |(_, rest)| rest);
    match rest.split(|c: char| !c.is_ascii_alphabetic() && c != '_').next().unwrap_or_default() {
        "" => "ERROR 1064: unsupported syntax".to_owned(),
        word => format!("ERROR 1064: unsupported syntax at {word}"),
    }
}

/// Returns whether a statement only sets variables of its session, without a subquery or a function that
/// could do harm.
fn is_plain_assignment(sql: &str, options: ParseOptions) -> bool {
    let Ok(parsed) = parse_one(sql.as_bytes(), options) else { return false };
    let Statement::Set(items) = &parsed.statement else { return false };
    let mut may_do_harm = |expr: &Expr| match expr {
        Expr::Function(function) => {
            function.schema.is_some()
                || !["CONCAT", "REPLACE"].iter().any(|known| known.eq_ignore_ascii_case(&function.name))
        }
        _ => expr.is_subquery(),
    };
    let is_plain = |item: &SetItem| match item {
        SetItem::System { scope: Some(scope), .. } if *scope != VarScope::Session => false,
        SetItem::System { value: Some(value), .. } | SetItem::User { value, .. } => {
            !value.any(&mut may_do_harm)
        }
        _ => true,
    };
    parsed.params == 0 && items.iter().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_assignments_run() {
        for sql in
            ["SET NAMES utf8mb4", "SET SESSION sql_mode = CONCAT(REPLACE(@@sql_mode, 'A', ''), ',B'), @a = 1"]
        {
            assert!(is_plain_assignment(sql, ParseOptions::default()), "{sql}");
        }
        for sql in [
            "SET GLOBAL read_only = ON",
            "SET @a = 1, @@persist.wait_timeout = 1",
            "SET @a = CONCAT(SLEEP(9))",
            "SET @a = (SELECT 1)",
            "SET @a = 1; SHUTDOWN",
            "SET PASSWORD = 'a'",
        ] {
            assert!(!is_plain_assignment(sql, ParseOptions::default()), "{sql}");
        }
    }

    #[test]
    fn denial_excuses_only_the_function_that_it_names() {
        let denial = "ERROR 1370 (42000): execute command denied to user 'u'@'%' for routine 'd.Stored'";
        assert!(names_same_function("ERROR 1305 (42000): FUNCTION d.stored does not exist", denial));
        assert!(!names_same_function("ERROR 1305 (42000): FUNCTION d.nvl does not exist", denial));
    }

    #[test]
    fn syntax_errors_quote_no_values() {
        let error = Error::Import("ERROR 1064 (42000): … near 'RETURNING 'secret'' at line 1".to_owned());
        assert_eq!(describe(&error, SYNTAX_ERROR), "ERROR 1064: unsupported syntax at RETURNING");
    }
}
