//! The recent statements and transactions of a session, as in MySQL's `events_statements_history` and
//! `events_transactions_history`, and its prepared statements.
//!
//! Only the statements of the client are events. Those of a stored program count for the statement that runs
//! it. Recording reuses the buffers of the oldest event, and leaves names and the redaction of short texts to
//! the readers.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_parser::ParseOptions;
use rutile_parser::text::secrets::redact_start;
use serde::{Deserialize, Serialize};

use crate::Execution;
use crate::activity::{EventTotals, StatementTotals, picos};
use crate::lock_waits::StatementText;
use crate::origins::Origin;
use crate::statements::Summary;
use crate::status::{Counter, StatusCounters, statement_kind};

/// Number of statements, and of transactions, that a session remembers.
const HISTORY_EVENTS_MAX: usize = 10;
/// Number of commits that a session remembers. One statement can make several.
const COMMITS_MAX: usize = 16;
/// Maximum length of the text of a finished or prepared statement.
const TEXT_BYTES_MAX: usize = 1024;
/// Approximate maximum size of the history of a session.
pub const HISTORY_BYTES_MAX: usize = HISTORY_EVENTS_MAX
    * (size_of::<PastStatement>() + TEXT_BYTES_MAX + size_of::<TransactionEvent>())
    + COMMITS_MAX * size_of::<Commit>();

/// A running or finished statement.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StatementEvent {
    pub id: u64,
    /// The [kind](crate::status::statement_kind), once the statement has finished.
    pub kind: Option<Cow<'static, str>>,
    /// Picoseconds from the start of the server to that of the statement.
    pub start: u64,
    pub execution: Execution,
    pub text: String,
    /// The digest hash and text. A server of release 0.5.0 has them only once the statement has finished.
    pub digest: Option<([u8; 32], String)>,
    pub database: Option<String>,
    /// The event id of the transaction that was open when the statement started.
    pub transaction: Option<u64>,
}

/// The characteristics of a transaction.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Characteristics {
    pub isolation: Cow<'static, str>,
    pub is_read_only: bool,
    pub is_autocommit: bool,
}

/// An active or finished transaction.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransactionEvent {
    pub id: u64,
    /// The id of the session's last event when the transaction ended, and whether it committed.
    pub end: Option<(u64, bool)>,
    /// Picoseconds from the start of the server to that of the transaction.
    pub start: u64,
    pub elapsed: Duration,
    pub characteristics: Characteristics,
}

struct PastStatement {
    id: u64,
    command: Option<Counter>,
    start: Instant,
    execution: Execution,
    text: Vec<u8>,
    /// The options with which `text` is still to be redacted. `None` if it was too long to keep, and is
    /// redacted already.
    options: Option<ParseOptions>,
    summary: Arc<Summary>,
    transaction: Option<u64>,
}

impl PastStatement {
    fn redacted_text(&self) -> String {
        match self.options {
            Some(options) => display_text(&self.text, options),
            None => String::from_utf8_lossy(&self.text).into_owned(),
        }
    }

    fn describe(&self) -> StatementText {
        StatementText::new(&self.redacted_text(), self.summary.digest.as_ref().map(|(_, text)| text.as_str()))
    }
}

/// A transaction that has committed changes.
struct Commit {
    start_ts: u64,
    /// The event ids of the statements that began it and that committed it.
    first_id: u64,
    last_id: u64,
}

impl Commit {
    /// Returns whether a statement may have done some of the transaction's work.
    fn includes(&self, statement: &PastStatement) -> bool {
        use Counter::{ComBegin, ComCallProcedure, ComCommit, ComRollback, ComXaEnd, ComXaStart};
        if !(self.first_id..=self.last_id).contains(&statement.id) {
            return false;
        }
        match statement.command {
            _ if self.first_id == self.last_id => true,
            Some(ComCallProcedure) => true,
            Some(ComBegin | ComCommit | ComRollback | ComXaStart | ComXaEnd) => false,
            // The last statement has committed implicitly, before it ran.
            _ => statement.execution.error == 0 && statement.id != self.last_id,
        }
    }
}

/// All that a session records of its statements. It is under one lock, which a statement takes once when it
/// ends.
pub struct SessionStatus {
    pub counters: StatusCounters,
    pub events: SessionEvents,
    /// The prepared statements by id.
    pub prepared: BTreeMap<u32, PreparedUse>,
}

impl SessionStatus {
    /// Creates the status of a new session. `epoch` is the start of the server.
    pub fn new(epoch: Instant) -> SessionStatus {
        SessionStatus {
            counters: StatusCounters::default(),
            events: SessionEvents::new(epoch),
            prepared: BTreeMap::new(),
        }
    }
}

/// The events of one session. Their ids ascend.
pub struct SessionEvents {
    /// The start of the server.
    epoch: Instant,
    last_id: u64,
    statements: VecDeque<PastStatement>,
    transactions: VecDeque<TransactionEvent>,
    commits: VecDeque<Commit>,
    /// The open transaction and its start.
    open: Option<(TransactionEvent, Instant)>,
    /// The sums of the statements, in the order in which their kinds first occurred.
    by_command: Vec<(Option<Counter>, StatementTotals)>,
    /// The other sums.
    totals: EventTotals,
}

impl SessionEvents {
    fn new(epoch: Instant) -> SessionEvents {
        SessionEvents {
            epoch,
            last_id: 0,
            statements: VecDeque::new(),
            transactions: VecDeque::new(),
            commits: VecDeque::new(),
            open: None,
            by_command: Vec::new(),
            totals: EventTotals::default(),
        }
    }

    fn timer(&self, instant: Instant) -> u64 {
        picos(instant.saturating_duration_since(self.epoch))
    }

    fn open_id(&self) -> Option<u64> {
        self.open.as_ref().map(|(transaction, _)| transaction.id)
    }

    /// Records a statement that has finished.
    pub fn add_statement(
        &mut self,
        command: Option<Counter>,
        start: Instant,
        execution: &Execution,
        text: &[u8],
        options: ParseOptions,
        summary: Arc<Summary>,
    ) {
        let position = self.by_command.iter().position(|(other, _)| *other == command);
        let position = position.unwrap_or_else(|| {
            self.by_command.push((command, StatementTotals::default()));
            self.by_command.len() - 1
        });
        self.by_command[position].1.add(execution);
        let is_full = self.statements.len() == HISTORY_EVENTS_MAX;
        let oldest = if is_full { self.statements.pop_front() } else { None };
        let mut buffer = oldest.map(|statement| statement.text).unwrap_or_default();
        let is_short = text.len() <= TEXT_BYTES_MAX;
        let text = if is_short { Cow::Borrowed(text) } else { redact_start(text, options, TEXT_BYTES_MAX) };
        buffer.clear();
        buffer.reserve_exact(text.len());
        buffer.extend_from_slice(&text);
        self.last_id += 1;
        let id = self.last_id;
        let execution = *execution;
        let transaction = self.open_id();
        self.statements.push_back(PastStatement {
            id,
            command,
            start,
            execution,
            text: buffer,
            options: is_short.then_some(options),
            summary,
            transaction,
        });
    }

    /// Counts a failure with this error number.
    pub fn add_error(&mut self, error: u16) {
        *self.totals.errors.entry(error).or_default() += 1;
    }

    /// Returns the sums of all events of the session.
    pub fn totals(&self) -> EventTotals {
        let statements = self
            .by_command
            .iter()
            .map(|(command, totals)| (Cow::Borrowed(statement_kind(*command)), *totals));
        EventTotals { statements: statements.collect(), ..self.totals.clone() }
    }

    /// Returns whether a transaction has begun and not ended.
    pub fn is_in_transaction(&self) -> bool {
        self.open.is_some()
    }

    /// Records the start of a transaction.
    pub fn begin_transaction(&mut self, start: Instant, characteristics: Characteristics) {
        self.last_id += 1;
        let id = self.last_id;
        let elapsed = Duration::ZERO;
        let transaction =
            TransactionEvent { id, end: None, start: self.timer(start), elapsed, characteristics };
        self.open = Some((transaction, start));
    }

    /// Records the end of the open transaction, if any.
    pub fn end_transaction(&mut self, now: Instant, is_committed: bool) {
        let Some((mut transaction, start)) = self.open.take() else { return };
        transaction.end = Some((self.last_id, is_committed));
        transaction.elapsed = now.saturating_duration_since(start);
        if transaction.characteristics.is_read_only {
            self.totals.read_only_transactions.add(transaction.elapsed)
        } else {
            self.totals.read_write_transactions.add(transaction.elapsed)
        }
        if self.transactions.len() == HISTORY_EVENTS_MAX {
            self.transactions.pop_front();
        }
        self.transactions.push_back(transaction);
    }

    /// Forgets the open transaction, which has left the session without an outcome, as by XA PREPARE.
    pub fn detach_transaction(&mut self) {
        self.open = None;
    }

    /// Records that the running statement has committed the changes of a transaction: the session's open one
    /// if `is_open`, and otherwise its own.
    pub fn add_commit(&mut self, start_ts: u64, is_open: bool) {
        let last_id = self.last_id + 1;
        let is_first_of_statement = self.commits.back().is_none_or(|previous| previous.last_id != last_id);
        // The statement that has begun the transaction is the event before it.
        let first_id =
            self.open_id().filter(|_| is_open && is_first_of_statement).map_or(last_id, |id| id - 1);
        if self.commits.len() == COMMITS_MAX {
            self.commits.pop_front();
        }
        self.commits.push_back(Commit { start_ts, first_id, last_id });
    }

    /// Returns whether the session remembers any commit.
    pub fn has_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Forgets the commits, because another account takes over the connection.
    pub fn clear_commits(&mut self) {
        self.commits.clear();
    }

    /// Describes the remembered commits whose start timestamps `is_wanted` accepts.
    pub fn origins(&self, account: &str, is_wanted: impl Fn(u64) -> bool) -> Vec<Origin> {
        let oldest_id = self.statements.front().map_or(0, |statement| statement.id);
        let origin = |commit: &Commit| {
            let own = self.statements.iter().filter(|statement| commit.includes(statement));
            Origin {
                transaction: commit.start_ts,
                account: account.to_owned(),
                statements: own.map(PastStatement::describe).collect(),
                is_truncated: commit.first_id < oldest_id,
            }
        };
        self.commits.iter().filter(|commit| is_wanted(commit.start_ts)).map(origin).collect()
    }

    /// Returns the finished statements, oldest first.
    pub fn statements(&self) -> impl DoubleEndedIterator<Item = StatementEvent> {
        self.statements.iter().map(|statement| StatementEvent {
            id: statement.id,
            kind: Some(Cow::Borrowed(statement_kind(statement.command))),
            start: self.timer(statement.start),
            execution: statement.execution,
            text: statement.redacted_text(),
            digest: statement.summary.digest.clone(),
            database: statement.summary.database.as_deref().map(str::to_owned),
            transaction: statement.transaction,
        })
    }

    /// Returns the remembered statements of the open transaction, oldest first.
    pub fn transaction_statements(&self) -> Vec<StatementText> {
        let Some((transaction, _)) = &self.open else { return Vec::new() };
        // The statement that has begun the transaction is the event before it.
        let own = self.statements.iter().filter(|statement| statement.id + 1 >= transaction.id);
        own.map(PastStatement::describe).collect()
    }

    /// Describes the statement that has been running since `start`.
    pub fn running_statement(
        &self,
        start: Instant,
        text: String,
        digest: Option<([u8; 32], String)>,
        database: Option<String>,
    ) -> StatementEvent {
        StatementEvent {
            id: self.last_id + 1,
            start: self.timer(start),
            execution: Execution { elapsed: start.elapsed(), ..Execution::default() },
            text,
            digest,
            database,
            transaction: self.open_id(),
            ..StatementEvent::default()
        }
    }

    /// Returns the finished transactions, oldest first.
    pub fn transactions(&self) -> Vec<TransactionEvent> {
        self.transactions.iter().cloned().collect()
    }

    /// Returns the active transaction, or else the last one. `running` describes the transaction that the
    /// running statement uses, if any, and the start of that statement.
    pub fn current_transaction(
        &self,
        running: Option<(Characteristics, Instant)>,
    ) -> Option<TransactionEvent> {
        match (&self.open, running) {
            (Some((transaction, start)), _) => {
                Some(TransactionEvent { elapsed: start.elapsed(), ..transaction.clone() })
            }
            (None, Some((characteristics, start))) => Some(TransactionEvent {
                id: self.last_id + 2,
                end: None,
                start: self.timer(start),
                elapsed: start.elapsed(),
                characteristics,
            }),
            (None, None) => self.transactions.back().cloned(),
        }
    }
}

/// Returns the start of a statement without its secrets.
fn display_text(text: &[u8], options: ParseOptions) -> String {
    String::from_utf8_lossy(&redact_start(text, options, TEXT_BYTES_MAX)).into_owned()
}

/// A prepared statement and its executions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PreparedUse {
    pub id: u32,
    /// The name that PREPARE has given it.
    pub name: Option<String>,
    pub text: String,
    pub totals: StatementTotals,
}

impl PreparedUse {
    /// Describes a statement that has no name and no executions.
    pub fn new(id: u32, text: &[u8], options: ParseOptions) -> PreparedUse {
        PreparedUse { id, name: None, text: display_text(text, options), totals: StatementTotals::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(events: &mut SessionEvents, text: &str) {
        events.add_statement(
            Some(Counter::ComDo),
            Instant::now(),
            &Execution::default(),
            text.as_bytes(),
            ParseOptions::default(),
            Arc::default(),
        );
    }

    #[test]
    fn history_keeps_the_last_statements_and_totals_count_all() {
        let mut events = SessionEvents::new(Instant::now());
        (1..=25).for_each(|number| run(&mut events, &format!("DO {number}")));
        let texts: Vec<String> = events.statements().map(|statement| statement.text).collect();
        assert_eq!(texts, (16..=25).map(|number| format!("DO {number}")).collect::<Vec<_>>());
        assert_eq!(events.totals().statements["do"].timer.count, 25);
    }

    #[test]
    fn history_shows_no_secrets() {
        let mut events = SessionEvents::new(Instant::now());
        run(&mut events, "CREATE USER u IDENTIFIED BY 'hunter2'");
        // The text is cut before the `@` that marks the credentials as such.
        run(
            &mut events,
            &format!("BACKUP DATABASE * TO 's3://key:hunter2{}@bucket'", "x".repeat(TEXT_BYTES_MAX)),
        );
        assert!(events.statements().all(|statement| !statement.text.contains("hunter2")));
    }

    #[test]
    fn statements_belong_to_the_open_transaction() {
        let now = Instant::now();
        let mut events = SessionEvents::new(Instant::now());
        run(&mut events, "BEGIN");
        let isolation = "SERIALIZABLE".into();
        events
            .begin_transaction(now, Characteristics { isolation, is_read_only: true, is_autocommit: false });
        run(&mut events, "ROLLBACK");
        assert_eq!(events.current_transaction(None).map(|transaction| transaction.end), Some(None));
        events.end_transaction(now, false);
        assert_eq!(events.transactions()[0].end, Some((3, false)));
        let owners: Vec<_> = events.statements().map(|statement| statement.transaction).collect();
        assert_eq!(owners, [None, Some(2)]);
        assert_eq!(events.totals.read_only_transactions.count, 1);
    }
}
