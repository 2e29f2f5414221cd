//! `rutile migrate replay`: runs the reads of a query log on both sides, and compares answers and latency.
//!
//! The log is not trusted. The source only receives text that `statement` has checked, on connections whose
//! transactions are READ ONLY. See `docs/internals/migration-commands.md`.

mod answer;
mod compare;
mod example;
mod report;
mod session;
mod statement;

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use mysql_async::OptsBuilder;
use rutile_parser::ast::{ObjectReference, Statement};
use rutile_parser::lexer::Tok;
use rutile_parser::{Digest, parse_one};
use rutile_replication::zone::SourceZone;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::say;
use rutile_transfer::remote::{RemoteServer, ServerArgs};

use self::compare::{Comparison, copy_failure, source_failure};
use self::report::{Report, Verdict};
use self::session::{Pair, SETTINGS, Session};
use self::statement::{Lexed, SIDE_EFFECTS, SYSTEM_TABLES, Usage, first_word};
use super::args::SourceArgs;
use super::log::{self, LoggedStatement};
use super::paired::Migration;

/// The number of connections whose state is kept. A log does not show the end of each.
const SESSIONS_MAX: usize = 20_000;
const SNAPSHOT_TRIES_MAX: u32 = 5;
/// The pause before a read is repeated in new snapshots. It keeps a log from causing a burst of them.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const NOT_READS: &str = "are not queries";

/// Options of `rutile migrate replay`.
#[derive(Debug, Clone, Args)]
pub struct ReplayArgs {
    /// A slow or general query log of the source. It may be compressed (.gz, .zst).
    #[arg(value_name = "LOG")]
    pub log: PathBuf,
    /// The server that the job follows.
    #[command(flatten)]
    pub from: SourceArgs,
    /// The cluster that runs the job.
    #[command(flatten)]
    pub to: ServerArgs,
    /// The database of connections for which the log names none. Defaults to the only followed one.
    #[arg(long, value_name = "NAME")]
    pub database: Option<String>,
    /// Also write the report as an HTML page.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// The time limit of each statement.
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=120))]
    pub timeout: u64,
    /// For each digest that differs, show a statement with its error, or with the column that differs and both
    /// values. They may hold user data.
    #[arg(long)]
    pub show_data: bool,
}

/// Replays a log, and prints the report. Fails if a read differs, or if none could be compared.
pub async fn run(args: &ReplayArgs) -> Result<()> {
    let statements = log::read(&args.log)?;
    let mut migration = Migration::open(&args.to, &args.from).await?;
    let options = OptsBuilder::from_opts(migration.source.server.0.clone());
    migration.source.server = RemoteServer(options.init(vec!["SET SESSION TRANSACTION READ ONLY"]).into());
    let mut conn = migration.source.connect().await?;
    let databases = migration.scope.source_databases(&mut conn).await?;
    let zone =
        SourceZone::read(&migration.source).await?.name_on(&mut migration.control.connect().await?).await?;
    if let Some(warning) = zone.warning() {
        say(&warning);
    }
    let initial = Session::initial(&mut conn, migration.source.parser_version(), zone.name).await?;
    conn.disconnect().await?;
    let mut replay = Replay {
        migration: &migration,
        time_limit: Duration::from_secs(args.timeout),
        database: args.database.clone().or(databases.first().filter(|_| databases.len() == 1).cloned()),
        pair: None,
        initial,
        sessions: HashMap::new(),
        report: Report::new(args.show_data),
    };
    let outcome = replay.all(statements).await;
    let Replay { report, .. } = replay;
    say(&report.text());
    if let Some(path) = &args.html {
        std::fs::write(path, report.html())
            .map_err(|error| Error::Config(format!("{} cannot be written: {error}", path.display())))?;
    }
    outcome?;
    match (report.different, report.equal) {
        (0, 0) => Err(Error::Import(
            "no read could be compared: use a general log or a slow log with long_query_time = 0, and give \
             --database if it names none"
                .to_owned(),
        )),
        (0, _) => Ok(()),
        (count, _) => Err(Error::Import(format!(
            "{count} reads differ: --show-data gives examples, and `rutile migrate verify` compares the data"
        ))),
    }
}

struct Replay<'a> {
    migration: &'a Migration,
    time_limit: Duration,
    database: Option<String>,
    pair: Option<Pair<'a>>,
    initial: Session,
    /// The state of each logged connection, after the number of its latest statement.
    sessions: HashMap<u64, (usize, Session)>,
    report: Report,
}

/// A statement with what it needs of its connection.
struct Request<'a> {
    lexed: Lexed,
    variables: Vec<String>,
    /// The current database, if it is followed.
    database: Option<&'a str>,
    time_us: i64,
}

/// The result of running a read once.
struct Attempt {
    verdict: Verdict,
    times: Option<[Duration; 2]>,
    /// Whether newer snapshots could give another verdict.
    is_doubtful: bool,
}

impl From<Verdict> for Attempt {
    fn from(verdict: Verdict) -> Attempt {
        Attempt { verdict, times: None, is_doubtful: false }
    }
}

impl<'a> Replay<'a> {
    async fn all(&mut self, statements: impl Iterator<Item = Result<LoggedStatement>>) -> Result<()> {
        for (number, logged) in statements.enumerate() {
            let logged = logged?;
            let known = self.sessions.remove(&logged.connection);
            let mut session = known.map_or_else(|| self.initial.clone(), |(_, session)| session);
            self.one(&logged, &mut session).await?;
            self.sessions.insert(logged.connection, (number, session));
            if self.sessions.len() > SESSIONS_MAX {
                self.sessions.retain(|_, (latest, _)| number - *latest < SESSIONS_MAX / 2);
            }
        }
        Ok(())
    }

    /// Returns the snapshots, after renewing them if necessary.
    async fn pair(&mut self) -> Result<&mut Pair<'a>> {
        let mut pair = self.pair.take().filter(Pair::is_usable);
        let mut tries = 0u32;
        loop {
            if let Some(pair) = pair {
                return Ok(self.pair.insert(pair));
            }
            tokio::time::sleep(Duration::from_secs(tries.into())).await;
            tries += 1;
            pair = match Pair::open(self.migration, self.time_limit).await {
                Ok(pair) => Some(pair),
                // Error 1792: a READ ONLY connection cannot take the locks that would also block readers.
                Err(error)
                    if matches!(error, Error::Connection(_)) || error.to_string().contains("ERROR 1792") =>
                {
                    if tries == SNAPSHOT_TRIES_MAX {
                        return Err(Error::Connection(format!(
                            "cannot take snapshots, try again later: {error}"
                        )));
                    }
                    None
                }
                Err(error) => return Err(error),
            };
        }
    }

    async fn one(&mut self, logged: &LoggedStatement, session: &mut Session) -> Result<()> {
        let options = session.parse_options();
        let scope = &self.migration.scope;
        let word = first_word(&logged.sql, options);
        let lexed = match word.as_slice() {
            _ if session.has_foreign_grammar() => Err("use sql_mode ORACLE or MSSQL"),
            b"select" | b"with" | b"table" | b"values" | b"set" => {
                Lexed::new(&logged.sql, options, session.charset())
            }
            _ => Err(NOT_READS),
        };
        let (variables, lexed) = match lexed.and_then(|lexed| Ok((lexed.variables()?, lexed))) {
            Ok(found) => found,
            Err(reason) => {
                self.report.set_aside(reason);
                return Ok(());
            }
        };
        let database = logged.database.clone().or(self.database.clone()).filter(|name| scope.follows(name));
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as i64;
        let time_us = logged.time_us.filter(|time| (1_000_000..=now).contains(time)).unwrap_or(now);
        let request = Request { lexed, variables, database: database.as_deref(), time_us };
        if word == b"set" {
            self.report.set_aside(NOT_READS);
            return self.set(&request, session).await;
        }
        if request.lexed.sql.eq_ignore_ascii_case(b"SELECT FOUND_ROWS()") {
            self.report.set_aside("are FOUND_ROWS(), which is compared as part of its query");
            return Ok(());
        }
        let digest = Digest::new(&request.lexed.sql, options).text();
        let needs_example = self.report.shows_data && !self.report.has_difference(&digest);
        let mut attempt = self.read(&request, session, needs_example).await?;
        if attempt.is_doubtful && !self.report.has_difference(&digest) {
            self.pair = None;
            tokio::time::sleep(RETRY_DELAY).await;
            attempt = self.read(&request, session, needs_example).await?;
        }
        self.report.add(digest, &logged.sql, attempt.verdict, attempt.times);
        Ok(())
    }

    /// Follows the harmless assignments of a SET. Each is sent as a statement of its own, with an explicit
    /// scope.
    async fn set(&mut self, request: &Request<'_>, session: &mut Session) -> Result<()> {
        let lexed = &request.lexed;
        let mut depth = 0;
        let mut first = 1;
        let mut is_session = true;
        for end in 1..=lexed.tokens.len() {
            depth += i32::from(lexed.is(end, Tok::LParen)) - i32::from(lexed.is(end, Tok::RParen));
            if end < lexed.tokens.len() && (depth != 0 || !lexed.is(end, Tok::Comma)) {
                continue;
            }
            let sql = assignment(lexed, std::mem::replace(&mut first, end + 1), end, &mut is_session);
            let options = session.parse_options();
            let Some(item) = sql.and_then(|sql| Lexed::new(&sql, options, session.charset()).ok()) else {
                continue;
            };
            let is_query = match parse_one(&item.sql, options).map(|parsed| parsed.statement) {
                Ok(Statement::Query(_)) => true,
                // A subquery of SET would lock rows.
                Ok(Statement::Set(items))
                    if items.len() == 1 && !item.has_word("select") && !item.has_word("table") =>
                {
                    false
                }
                _ => continue,
            };
            let pair = self.pair().await?;
            let is_harmless = |usage: Usage| !usage.calls_unknown && (is_query || !usage.calls_stored);
            if pair.objects.check(&item).is_ok_and(is_harmless)
                && pair
                    .source
                    .enter(session, request.database, &request.variables, request.time_us)
                    .await
                    .is_ok()
                && pair.source.run(&item.sql, None, false).await.is_ok()
            {
                if is_query {
                    session.read_variables(&mut pair.source.conn, &request.variables).await?
                } else {
                    session.read_settings(&mut pair.source.conn).await?
                }
            }
        }
        Ok(())
    }

    async fn read(
        &mut self,
        request: &Request<'_>,
        session: &mut Session,
        needs_example: bool,
    ) -> Result<Attempt> {
        let migration = self.migration;
        let lexed = &request.lexed;
        let Pair { source, copy, objects, .. } = self.pair().await?;
        let usage = match objects.check(lexed) {
            Ok(usage) => usage,
            Err(reason) => return Ok(Verdict::SetAside(reason).into()),
        };
        let parsed = parse_one(&lexed.sql, session.parse_options()).map(|parsed| parsed.statement);
        let is_followed = |reference: &ObjectReference| {
            let (ObjectReference::Table { name, .. } | ObjectReference::Routine(_, name)) = reference else {
                return false;
            };
            name.schema.as_ref().map_or(request.database.is_some(), |schema| migration.scope.follows(schema))
        };
        if parsed.as_ref().is_ok_and(|statement| !statement.references().iter().all(is_followed)) {
            return Ok(Verdict::SetAside(SYSTEM_TABLES).into());
        }
        let database = request.database;
        let variables = request.variables.as_slice();
        if let Err(failure) = source.enter(session, database, variables, request.time_us).await {
            return Ok(Attempt {
                is_doubtful: failure.is_transient,
                ..source_failure(&failure, false).into()
            });
        }
        let query = match parsed.map_err(|error| error.to_string()) {
            Ok(Statement::Query(query)) if query.into.is_none() && query.locking.is_empty() => query,
            Ok(_) => return Ok(Verdict::SetAside(SIDE_EFFECTS).into()),
            Err(message) => {
                return Ok(Attempt::from(match source.prepare(&lexed.sql).await {
                    Ok(_) => Verdict::Different("syntax that Rutile refuses".to_owned(), message),
                    Err(failure) => source_failure(&failure, false),
                }));
            }
        };
        let counts_rows = lexed.has_word("sql_calc_found_rows");
        let expected = if usage.calls_unknown {
            source.prepare(&lexed.sql).await
        } else {
            source.run(&lexed.sql, None, counts_rows).await
        };
        let actual = match copy.enter(session, database, variables, request.time_us).await {
            Ok(()) => copy.run(&lexed.sql, expected.as_ref().ok(), counts_rows).await,
            Err(failure) => Err(failure),
        };
        if expected.is_ok() && lexed.tokens.iter().any(|token| token.kind == Tok::Assign) {
            session.read_variables(&mut source.conn, variables).await?;
        }
        let (expected, actual) = match (expected, actual) {
            (Ok(expected), Ok(actual)) => (expected, actual),
            (Err(failure), actual) => {
                // Renewing the snapshots does not help against a lock of the application.
                let is_doubtful = failure.is_transient && failure.code != 1205;
                return Ok(Attempt { is_doubtful, ..source_failure(&failure, actual.is_ok()).into() });
            }
            (_, Err(failure)) => {
                // The table may be newer than the snapshots.
                let is_doubtful = failure.is_transient || [1054, 1146].contains(&failure.code);
                return Ok(Attempt { is_doubtful, ..copy_failure(&failure).into() });
            }
        };
        if usage.calls_unknown {
            return Ok(Verdict::SetAside("call a function whose effects are unknown").into());
        }
        let mut verdict = if usage.is_volatile {
            Verdict::SetAside("depend on chance, the session or the server")
        } else {
            let mut comparison = Comparison { source, lexed, query: &query, expected: &expected };
            comparison.verdict(&actual).await
        };
        if let Verdict::Different(_, detail) = &mut verdict
            && needs_example
        {
            *detail = example::describe([source, copy], &lexed.sql, [&expected, &actual]).await;
        }
        let is_doubtful = usage.is_unversioned && matches!(verdict, Verdict::Different(..));
        Ok(Attempt { verdict, times: Some([expected.elapsed, actual.elapsed]), is_doubtful })
    }
}

/// Returns the statement for the assignment in tokens `first..end` of a SET, if it is of a kind that is
/// followed. `is_session` is the scope of assignments that name none.
fn assignment(lexed: &Lexed, first: usize, end: usize, is_session: &mut bool) -> Option<Vec<u8>> {
    let is_local = |at: usize| matches!(lexed.word(at), "session" | "local");
    let name = match lexed.word(first) {
        _ if end < first + 2 => return None,
        "names" | "charset" | "character" => {
            return Some([b"SET ".as_slice(), lexed.text(first, end - 1)].concat());
        }
        "session" | "local" | "global" | "persist" | "persist_only" | "statement" => {
            *is_session = is_local(first);
            is_session.then_some(first + 1)?
        }
        "" if lexed.is(first, Tok::AtAt) => first + if is_local(first + 1) { 3 } else { 1 },
        "" => first,
        _ => is_session.then_some(first)?,
    };
    if end < name + 3 || !(lexed.is(name + 1, Tok::Eq) || lexed.is(name + 1, Tok::Assign)) {
        return None;
    }
    let target = lexed.text(name, name);
    let value = lexed.text(name + 2, end - 1);
    if lexed.is(name, Tok::UserVar) {
        return Some([b"SELECT ".as_slice(), target, b" := ", value].concat());
    }
    let is_followed = SETTINGS.contains(&lexed.word(name)) || lexed.word(name) == "character_set_connection";
    is_followed.then(|| [b"SET SESSION ".as_slice(), target, b" = ", value].concat())
}
