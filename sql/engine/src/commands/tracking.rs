//! Session state tracking: reports the transaction state and other session changes to the client in OK
//! packets. MySQL Router uses them to restore a session on another connection, so no change may go
//! unreported: changes accumulate, across errors and stored programs, until a response can carry them.
//!
//! No GTIDs are reported, because the binary log assigns them after the commit has returned.

use super::outcome::StateChange;
use crate::runner::Frame;
use crate::runner::state::SessionChanges;
use crate::transaction::{OpenTransaction, TransactionActivity, TransactionState};
use crate::variables::{TrackTransaction, lookup};
use rutile_executor::context::IsolationLevel;
use rutile_parser::ast::{Begin, SetItem, Statement, VarScope, Xid};

/// The variables that SET NAMES and SET CHARACTER SET report.
const CHARSET_VARIABLES: [&str; 3] =
    ["character_set_client", "character_set_connection", "character_set_results"];

/// The transaction state that was last reported to the client.
#[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionTracker {
    state: Option<String>,
    characteristics: Option<String>,
}

/// Records the changes of a successful statement that has no plan.
pub(super) fn track_statement(frame: &Frame, statement: &Statement) {
    let mut changes = frame.state.changes.lock();
    match statement {
        Statement::Set(items) => items.iter().for_each(|item| track_assignment(&mut changes, item)),
        Statement::SetTransaction(set) if set.scope == Some(VarScope::Session) => {
            let isolation = set.isolation.map(|_| "transaction_isolation");
            let read_only = set.read_only.map(|_| "transaction_read_only");
            isolation.into_iter().chain(read_only).for_each(|name| changes.add_variable(name));
        }
        Statement::Prepare { .. } | Statement::Deallocate { .. } => changes.has_changed = true,
        Statement::Bind(bind) => changes.has_changed |= !bind.global,
        _ => {}
    }
}

impl SessionTracker {
    /// Returns the changes since the last call that the client tracks.
    pub(crate) fn take_changes(&mut self, frame: &Frame, txn: &TransactionState) -> Vec<StateChange> {
        let settings = frame.settings();
        let changes = std::mem::take(&mut *frame.state.changes.lock());
        let mut reports = Vec::new();
        for name in changes.variables {
            let names = |tracked: &str| tracked == "*" || tracked.eq_ignore_ascii_case(name);
            if settings.track_variables.split(',').map(str::trim).any(names) {
                let value = frame.state.variables.read().get_by_name(name).show();
                reports.push(StateChange::Variable { name, value });
            }
        }
        reports.extend(changes.database.filter(|_| settings.track_schema).map(StateChange::Schema));
        if changes.has_changed && settings.track_state_change {
            reports.push(StateChange::Session);
        }
        let state = (settings.track_transaction != TrackTransaction::Off).then(|| transaction_state(txn));
        if self.state.is_some() && self.state != state {
            reports.extend(state.clone().map(StateChange::Transaction));
        }
        let characteristics = (settings.track_transaction == TrackTransaction::Characteristics)
            .then(|| transaction_characteristics(txn));
        if self.characteristics != characteristics {
            reports.extend(characteristics.clone().map(StateChange::Characteristics));
        }
        *self = SessionTracker { state, characteristics };
        reports
    }
}

/// Returns the statements that restore the characteristics of the open or the next transaction.
fn transaction_characteristics(txn: &TransactionState) -> String {
    match (&txn.xa, &txn.open) {
        (Some(branch), _) => xa_start(&branch.xid),
        (None, Some(open)) => open.characteristics().to_owned(),
        (None, None) => next_transaction(txn.next),
    }
}

/// Returns the eight-character transaction state. The positions are: transaction, non-transactional read,
/// transactional read, non-transactional write, transactional write, unsafe statement, result set sent,
/// locked tables. An unset position is `_`.
fn transaction_state(txn: &TransactionState) -> String {
    let open = txn.open.as_ref().filter(|open| open.is_visible());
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
    let locked = letter(txn.has_locked_tables(), 'L');
    [kind, '_', read, '_', wrote, '_', result_set, locked].iter().collect()
}

/// Records the variable that an assignment names, but like MySQL, not those that change with it.
fn track_assignment(changes: &mut SessionChanges, item: &SetItem) {
    match item {
        SetItem::User { .. } => changes.has_changed = true,
        SetItem::System { scope: None | Some(VarScope::Session), name, .. } => {
            if let Ok(variable) = lookup(name) {
                changes.add_variable(variable.name);
            }
        }
        SetItem::System { .. } => {}
        SetItem::Names { .. } | SetItem::CharacterSet(_) => {
            CHARSET_VARIABLES.into_iter().for_each(|name| changes.add_variable(name));
        }
    }
}

fn xa_start(xid: &Xid) -> String {
    let quoted = |part: &[u8]| match std::str::from_utf8(part) {
        Ok(text) if !text.contains(['\'', '\\']) => format!("'{text}'"),
        _ => format!("X'{}'", hex::encode(part)),
    };
    let gtrid = quoted(&xid.gtrid);
    let bqual = quoted(&xid.bqual);
    match xid.format_id {
        1 if xid.bqual.is_empty() => format!("XA START {gtrid};"),
        1 => format!("XA START {gtrid},{bqual};"),
        format_id => format!("XA START {gtrid},{bqual},{format_id};"),
    }
}

fn set_isolation(isolation: Option<IsolationLevel>) -> String {
    isolation.map_or_else(String::new, |isolation| {
        format!("SET TRANSACTION ISOLATION LEVEL {};", isolation.name())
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
