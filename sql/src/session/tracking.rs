//! Session state tracking: reports the transaction state and other session changes to the client in OK
//! packets.

use crate::session::{Session, StateChange};
use crate::transaction::{OpenTransaction, TransactionActivity};
use crate::variables::TrackTransaction;
use rutile_parser::ast::Begin;
use rutile_planner::context::IsolationLevel;

/// The session state that was last reported to the client.
#[derive(Default)]
pub struct SessionTracker {
    state: Option<String>,
    characteristics: String,
    /// Variables, the current database, prepared statements or temporary tables have changed since the last
    /// response.
    pub changed: bool,
}

impl Session {
    /// Queues the state changes since the last response for the next one.
    pub(crate) fn track(&mut self) {
        let settings = self.settings();
        if std::mem::take(&mut self.tracker.changed) && settings.track_state_change {
            self.state_changes.push(StateChange::Session);
        }
        if settings.track_transaction == TrackTransaction::Off {
            self.tracker.state = None;
            return;
        }
        let state = self.transaction_state();
        if self.tracker.state.as_ref().is_some_and(|reported| *reported != state) {
            self.state_changes.push(StateChange::Transaction(state.clone()));
        }
        self.tracker.state = Some(state);
        if settings.track_transaction == TrackTransaction::Characteristics {
            let text = match &self.txn.open {
                Some(open) => open.characteristics().to_owned(),
                None => next_transaction(self.txn.next),
            };
            if self.tracker.characteristics != text {
                self.state_changes.push(StateChange::Characteristics(text.clone()));
                self.tracker.characteristics = text;
            }
        }
    }

    /// Returns the eight-character transaction state. The positions are: transaction, non-transactional read,
    /// transactional read, non-transactional write, transactional write, unsafe statement, result set sent,
    /// locked tables. An unset position is `_`.
    fn transaction_state(&self) -> String {
        let open = self.txn.open.as_ref().filter(|open| open.is_visible());
        let activity = open.map_or_else(TransactionActivity::default, |open| open.activity);
        let kind = match open {
            Some(open) if open.is_explicit() => 'T',
            Some(_) => 'I',
            None => '_',
        };
        let letter = |is_set, letter| if is_set { letter } else { '_' };
        let read = letter(activity.read, 'R');
        let wrote = letter(activity.wrote, 'W');
        let result_set = letter(activity.sent_result_set, 'S');
        let locked = letter(self.txn.locked_tables.is_some(), 'L');
        [kind, '_', read, '_', wrote, '_', result_set, locked].iter().collect()
    }
}

fn isolation_name(isolation: IsolationLevel) -> &'static str {
    match isolation {
        IsolationLevel::ReadCommitted => "READ COMMITTED",
        IsolationLevel::RepeatableRead => "REPEATABLE READ",
        IsolationLevel::Serializable => "SERIALIZABLE",
    }
}

fn set_isolation(isolation: Option<IsolationLevel>) -> String {
    isolation.map_or_else(String::new, |isolation| {
        format!("SET TRANSACTION ISOLATION LEVEL {};", isolation_name(isolation))
    })
}

/// Returns the SET TRANSACTION statements that apply to the next transaction.
fn next_transaction((isolation, read_only): (Option<IsolationLevel>, Option<bool>)) -> String {
    let access = read_only.map(|read_only| if read_only { "READ ONLY" } else { "READ WRITE" });
    let access = access.map_or_else(String::new, |access| format!("SET TRANSACTION {access};"));
    [set_isolation(isolation), access].join(" ").trim().to_owned()
}

/// Returns the statements that start a transaction with the same characteristics.
pub fn characteristics(begin: &Begin, isolation: Option<IsolationLevel>, open: &OpenTransaction) -> String {
    let mut parts = Vec::new();
    if begin.consistent_snapshot {
        parts.push("WITH CONSISTENT SNAPSHOT");
    }
    match begin.read_only {
        _ if open.is_read_only() => parts.push("READ ONLY"),
        Some(false) => parts.push("READ WRITE"),
        _ => {}
    }
    let start = format!("START TRANSACTION {}", parts.join(", "));
    format!("{} {};", set_isolation(isolation), start.trim_end()).trim_start().to_owned()
}
