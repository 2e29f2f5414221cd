//! System tables that sum connections, status counters, statements, transactions, errors and memory by
//! thread, account, user or host, or globally. They have rows only for the kinds of statements and the errors
//! that have occurred.

use std::collections::BTreeMap;

use rutile_error::Error;
use rutile_monitor::activity::{Activity, Actor, StatementTotals, Timer};
use rutile_types::Datum;

use super::{MEMORY_INSTRUMENT, NamedRow, sessions};
use crate::context::StatementContext;
use crate::system_tables::cluster::{self, ListActivity};
use crate::system_tables::{opt_string, opt_uint, string, uint};

/// The names of the columns for a count and for the total, minimum, average and maximum time.
type TimerColumns = [&'static str; 5];

macro_rules! timer_columns {
    ($count:literal, $time:literal) => {
        [
            concat!("COUNT_", $count),
            concat!("SUM_TIMER_", $time),
            concat!("MIN_TIMER_", $time),
            concat!("AVG_TIMER_", $time),
            concat!("MAX_TIMER_", $time),
        ]
    };
}

const WAIT_TIMERS: TimerColumns = timer_columns!("STAR", "WAIT");
const READ_WRITE_TIMERS: TimerColumns = timer_columns!("READ_WRITE", "READ_WRITE");
const READ_ONLY_TIMERS: TimerColumns = timer_columns!("READ_ONLY", "READ_ONLY");
pub const EXECUTE_TIMERS: TimerColumns = timer_columns!("EXECUTE", "EXECUTE");

/// The kind of data that a summary table aggregates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Connections,
    Status,
    Statements,
    Transactions,
    Errors,
    Memory,
}

/// The sessions that one row of a table covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Grouping {
    Thread,
    Account,
    User,
    Host,
    Global,
}

fn classify(table: &str) -> Option<(Subject, Grouping)> {
    const PREFIXES: [(&str, Subject); 5] = [
        ("status_", Subject::Status),
        ("events_statements_summary_", Subject::Statements),
        ("events_transactions_summary_", Subject::Transactions),
        ("events_errors_summary_", Subject::Errors),
        ("memory_summary_", Subject::Memory),
    ];
    let (subject, rest) = match table {
        "accounts" => (Subject::Connections, "by_account"),
        "users" => (Subject::Connections, "by_user"),
        "hosts" => (Subject::Connections, "by_host"),
        _ => {
            PREFIXES.into_iter().find_map(|(prefix, subject)| Some((subject, table.strip_prefix(prefix)?)))?
        }
    };
    let grouping = match rest.split("_by_").next()? {
        "by_thread" => Grouping::Thread,
        "by_account" => Grouping::Account,
        "by_user" => Grouping::User,
        "by_host" => Grouping::Host,
        "global" => Grouping::Global,
        _ => return None,
    };
    Some((subject, grouping))
}

impl Grouping {
    /// Returns the group to which some sessions belong.
    fn group_of(self, actor: Actor) -> Actor {
        Actor {
            thread: actor.thread,
            user: actor.user.filter(|_| matches!(self, Grouping::Account | Grouping::User)),
            host: actor.host.filter(|_| matches!(self, Grouping::Account | Grouping::Host)),
        }
    }

    /// Returns the columns that name a group.
    fn columns(self, group: Actor) -> NamedRow {
        let user = ("USER", opt_string(group.user));
        let host = ("HOST", opt_string(group.host));
        match self {
            Grouping::Thread => vec![("THREAD_ID", opt_uint(group.thread))],
            Grouping::Account => vec![user, host],
            Grouping::User => vec![user],
            Grouping::Host => vec![host],
            Grouping::Global => Vec::new(),
        }
    }
}

/// Returns the rows of a summary table, or none for any other table.
pub async fn rows(table: &str, ctx: &StatementContext) -> Vec<NamedRow> {
    let Some((subject, grouping)) = classify(table) else { return Vec::new() };
    let by_thread = grouping == Grouping::Thread;
    let mut groups = BTreeMap::<Actor, Activity>::new();
    for (actor, activity) in cluster::list_all(ListActivity { by_thread }, ctx).await {
        groups.entry(grouping.group_of(actor)).or_default().merge(&activity);
    }
    let mut rows = Vec::new();
    for (group, activity) in groups {
        let names = grouping.columns(group);
        for mut row in group_rows(subject, activity) {
            row.extend_from_slice(&names);
            rows.push(row);
        }
    }
    if subject == Subject::Status && by_thread {
        rows.extend(sessions::tls_status(ctx).await);
    }
    rows
}

/// Returns the rows of one group, without the columns that name it.
fn group_rows(subject: Subject, activity: Activity) -> Vec<NamedRow> {
    let Activity { current_connections, ended_connections, memory_bytes, status, events } = activity;
    match subject {
        Subject::Connections => vec![vec![
            ("CURRENT_CONNECTIONS", uint(current_connections)),
            ("TOTAL_CONNECTIONS", uint(current_connections + ended_connections)),
        ]],
        Subject::Status => status
            .into_iter()
            .map(|(name, value)| {
                vec![("VARIABLE_NAME", string(name)), ("VARIABLE_VALUE", string(value.to_string()))]
            })
            .collect(),
        Subject::Statements => {
            let rows = events.statements.iter().map(|(kind, totals)| {
                let mut row = statement_columns(WAIT_TIMERS, totals);
                row.push(("EVENT_NAME", string(format!("statement/sql/{kind}"))));
                row
            });
            rows.collect()
        }
        Subject::Transactions => {
            let mut all = events.read_write_transactions;
            all.merge(&events.read_only_transactions);
            let mut row = vec![("EVENT_NAME", string("transaction"))];
            row.extend(timer_values(WAIT_TIMERS, &all));
            row.extend(timer_values(READ_WRITE_TIMERS, &events.read_write_transactions));
            row.extend(timer_values(READ_ONLY_TIMERS, &events.read_only_transactions));
            vec![row]
        }
        Subject::Errors => {
            let rows = events.errors.into_iter().map(|(error, count)| {
                vec![
                    ("ERROR_NUMBER", Datum::Int(i64::from(error))),
                    ("SQL_STATE", string(Error::sql_state_of(error))),
                    ("SUM_ERROR_RAISED", uint(count)),
                ]
            });
            rows.collect()
        }
        Subject::Memory if current_connections == 0 => Vec::new(),
        Subject::Memory => vec![vec![
            ("EVENT_NAME", string(MEMORY_INSTRUMENT)),
            ("CURRENT_COUNT_USED", uint(current_connections)),
            ("CURRENT_NUMBER_OF_BYTES_USED", uint(memory_bytes)),
        ]],
    }
}

fn timer_values(columns: TimerColumns, timer: &Timer) -> NamedRow {
    let values = [timer.count, timer.sum, timer.min, timer.sum / timer.count.max(1), timer.max];
    columns.into_iter().zip(values.map(uint)).collect()
}

/// Returns the columns that all summaries of statements have.
pub fn statement_columns(timers: TimerColumns, totals: &StatementTotals) -> NamedRow {
    let mut row = timer_values(timers, &totals.timer);
    row.extend([
        ("SUM_ERRORS", uint(totals.errors)),
        ("SUM_WARNINGS", uint(totals.warnings)),
        ("SUM_ROWS_AFFECTED", uint(totals.rows_affected)),
        ("SUM_ROWS_SENT", uint(totals.rows_sent)),
        ("SUM_ROWS_EXAMINED", uint(totals.rows_examined)),
        ("SUM_CREATED_TMP_TABLES", uint(totals.tmp_tables)),
        ("SUM_SELECT_SCAN", uint(totals.scans)),
        ("SUM_SORT_ROWS", uint(totals.rows_sorted)),
        ("SUM_NO_INDEX_USED", uint(totals.scans)),
    ]);
    row
}
