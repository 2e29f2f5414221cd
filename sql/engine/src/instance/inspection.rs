//! Connection details that `performance_schema` shows in addition to the process list row.

use std::sync::{Arc, Weak};

use rutile_executor::context::ThreadInfo;
use rutile_monitor::activity::Activity;
use rutile_monitor::events::{Characteristics, PreparedUse, StatementEvent, TransactionEvent};

use super::connection::{ConnectionHandle, InspectedSession};

/// Maximum memory of the attributes of a connection. Further ones are dropped.
const ATTRIBUTES_BYTES_MAX: usize = 4 << 10;
const ATTRIBUTE_NAME_CHARS_MAX: usize = 32;
const ATTRIBUTE_VALUE_CHARS_MAX: usize = 1024;

/// Shortens connection attributes to the limits. As in MySQL, the attribute `_truncated` counts the bytes
/// that are lost.
fn limit_attributes(sent: &[(String, String)]) -> Vec<(String, String)> {
    let mut kept = Vec::new();
    let mut kept_bytes = 0;
    let mut lost_bytes = 0;
    for (name, value) in sent {
        let short_name: String = name.chars().take(ATTRIBUTE_NAME_CHARS_MAX).collect();
        let short_value: String = value.chars().take(ATTRIBUTE_VALUE_CHARS_MAX).collect();
        let text_bytes = short_name.len() + short_value.len();
        kept_bytes += text_bytes + size_of::<(String, String)>();
        lost_bytes += name.len() + value.len();
        if kept_bytes <= ATTRIBUTES_BYTES_MAX {
            lost_bytes -= text_bytes;
            kept.push((short_name, short_value));
        }
    }
    if lost_bytes > 0 {
        kept.push(("_truncated".to_owned(), lost_bytes.to_string()));
    }
    kept
}

impl ConnectionHandle {
    /// Records the connection attributes of a client that has been authenticated.
    pub fn set_attributes(&self, attributes: &[(String, String)]) {
        let attributes = limit_attributes(attributes);
        self.activity.lock().attributes = attributes;
    }

    fn inspected_session(&self) -> Option<Arc<dyn InspectedSession>> {
        self.activity.lock().session.as_ref().and_then(Weak::upgrade)
    }

    fn memory_bytes(&self) -> u64 {
        let session_bytes = self.inspected_session().map_or(0, |session| session.memory_bytes());
        (session_bytes + self.statement_memory().bytes) as u64
    }

    pub(super) fn thread(&self) -> ThreadInfo {
        let attributes = self.activity.lock().attributes.clone();
        let resource_group = self.group.lock().name();
        let tls = self.inspected_session().and_then(|session| session.tls());
        ThreadInfo {
            process: self.process(),
            attributes,
            tls,
            memory_bytes: self.memory_bytes(),
            resource_group,
        }
    }

    /// Adds what the session has done and holds to `activity`.
    pub(super) fn add_to(&self, activity: &mut Activity) {
        activity.current_connections += 1;
        activity.memory_bytes += self.memory_bytes();
        let status = self.status.lock();
        activity.add_status(&status.counters);
        activity.events.merge(&status.events.totals());
    }

    pub(super) fn session_variables(&self) -> Vec<(String, String)> {
        self.inspected_session().map(|session| session.session_variables()).unwrap_or_default()
    }

    pub(super) fn prepared_statements(&self) -> Vec<PreparedUse> {
        self.status.lock().prepared.values().cloned().collect()
    }

    /// With `history`, returns the last finished statements. Otherwise returns only the running statement, or
    /// the last statement if none is running.
    pub(super) fn statement_events(&self, history: bool) -> Vec<StatementEvent> {
        if history {
            return self.status.lock().events.statements().collect();
        }
        let start = self.activity.lock().since;
        let process = self.process();
        let digest = self.digest();
        let events = &self.status.lock().events;
        match process.info {
            Some(text) => vec![events.running_statement(start, text, digest, process.database)],
            None => events.statements().next_back().into_iter().collect(),
        }
    }

    /// With `history`, returns the last finished transactions. Otherwise returns only the active transaction,
    /// with its start timestamp if it has taken one, or the last transaction if none is active.
    pub(super) fn transaction_events(&self, history: bool) -> Vec<(Option<u64>, TransactionEvent)> {
        if history {
            let finished = self.status.lock().events.transactions();
            return finished.into_iter().map(|event| (None, event)).collect();
        }
        let start_ts = self.transaction().and_then(|txn| Some(txn.try_start_ts()?.0));
        let activity = self.activity.lock();
        let characteristics = Characteristics {
            isolation: activity.properties.isolation.name().into(),
            is_read_only: activity.properties.is_read_only,
            is_autocommit: !activity.properties.is_explicit,
        };
        let running =
            (start_ts.is_some() && activity.statement.is_some()).then_some((characteristics, activity.since));
        drop(activity);
        let current = self.status.lock().events.current_transaction(running);
        current.into_iter().map(|event| (start_ts.filter(|_| event.end.is_none()), event)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_bounded() {
        let short = vec![("_pid".to_owned(), "7".to_owned())];
        assert_eq!(limit_attributes(&short), short);
        let kept = limit_attributes(&vec![("name".to_owned(), "x".repeat(2000)); 10]);
        assert_eq!(kept.iter().map(|(_, value)| value.len()).collect::<Vec<_>>(), [1024, 1024, 1024, 5]);
        assert_eq!(kept[3], ("_truncated".to_owned(), (10 * 2004 - 3 * 1028).to_string()));
    }
}
