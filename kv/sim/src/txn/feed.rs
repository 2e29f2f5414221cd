//! The reader of the change feed, and the comparison of its changes with the MVCC history.

use std::collections::BTreeMap;

use bytes::Bytes;
use rutile_client::{FeedEvent, FeedOptions, KeyChange};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use super::checker::{Anomaly, AnomalyKind};
use super::outcomes::{Outcomes, Record, Verdict};
use super::session::Session;

/// The output of a change feed. The table was empty when it began.
pub(super) struct FeedLog {
    since: Timestamp,
    pub(super) resolved: Timestamp,
    changes: Vec<KeyChange>,
}

/// Reads the changes of all keys into the workload's log, until the feed fails or returns them out of order.
pub(super) async fn read(Session { client, network, workload, .. }: Session) {
    let since = workload.lock().feed.as_ref().expect("the feed has a log").since;
    let options = FeedOptions { old_values: true, ..FeedOptions::default() };
    let mut feed = client.change_feed(vec![KeyRange::default()], since, options);
    loop {
        let event = feed.next().await;
        network.trace(format_args!("the change feed returns {event:?}"));
        if let Ok(FeedEvent::Changes(_)) = event {
            network.count("feed change");
        }
        let mut workload = workload.lock();
        let log = workload.feed.as_mut().expect("the feed has a log");
        if let Err(message) = event.map_err(|error| error.to_string()).and_then(|event| log.add(event)) {
            return workload.report(AnomalyKind::Feed, message);
        }
    }
}

impl FeedLog {
    pub(super) fn new(since: Timestamp) -> Self {
        FeedLog { since, resolved: since, changes: Vec::new() }
    }

    fn add(&mut self, event: FeedEvent) -> Result<(), String> {
        let order = |change: &KeyChange| (change.commit_ts, change.start_ts, change.key.clone());
        match event {
            FeedEvent::Changes(changes) => {
                for change in changes {
                    if change.commit_ts <= self.resolved
                        || self.changes.last().map(order) >= Some(order(&change))
                    {
                        return Err(format!("{change:?} is out of order"));
                    }
                    self.changes.push(change);
                }
            }
            FeedEvent::Resolved(ts)
                if ts > self.resolved && self.changes.last().is_none_or(|c| c.commit_ts <= ts) =>
            {
                self.resolved = ts;
            }
            event => return Err(format!("{event:?} is unexpected after {}", self.resolved)),
        }
        Ok(())
    }

    /// Returns the first difference from the records. Garbage collection may have removed those up to
    /// `safe_point`, but the old values still reveal a gap there.
    pub(super) fn compare(
        &self,
        records: &[Record],
        safe_point: Timestamp,
        outcomes: &mut Outcomes,
    ) -> Option<Anomaly> {
        let anomaly = |message| Some(Anomaly { kind: AnomalyKind::Feed, message });
        let stored = records.iter().filter(|record| record.is_data() && record.commit_ts > self.since);
        let mut stored: BTreeMap<_, _> =
            stored.map(|record| ((&record.key, record.commit_ts), record)).collect();
        let mut values: BTreeMap<&Bytes, &Option<Bytes>> = BTreeMap::new();
        for change in &self.changes {
            outcomes.add(change.start_ts, Verdict::Committed(change.commit_ts), "the change feed");
            let previous = values.insert(&change.key, &change.value).unwrap_or(&None);
            if change.old_value != *previous {
                return anomaly(format!("{change:?} follows the value {previous:?}"));
            }
            match stored.remove(&(&change.key, change.commit_ts)) {
                Some(record) if record.start_ts == change.start_ts && record.value == change.value => {}
                None if change.commit_ts <= safe_point => {}
                record => return anomaly(format!("{change:?} is stored as {record:?}")),
            }
        }
        anomaly(format!(
            "{:?} is missing",
            stored.into_values().find(|record| record.commit_ts <= self.resolved)?
        ))
    }
}

#[cfg(test)]
mod tests {
    use rutile_proto::kvrpcpb::Op;

    use super::*;

    #[test]
    #[cfg_attr(not(test_build), ignore = "needs the test build")]
    fn missing_and_invented_changes_are_found() {
        let key = Bytes::from("key");
        let value = |ts: u64| (ts > 0).then(|| Bytes::from(ts.to_string()));
        let compare = |returned: &[u64], stored: &[u64], safe_point| {
            let change = |ts: &u64| KeyChange {
                key: key.clone(),
                value: value(*ts),
                old_value: value(ts - 10),
                start_ts: Timestamp(ts - 1),
                commit_ts: Timestamp(*ts),
            };
            let record = |KeyChange { key, value, start_ts, commit_ts, .. }| Record {
                key,
                op: Op::Put,
                start_ts,
                commit_ts,
                value,
            };
            let mut log = FeedLog::new(Timestamp(1));
            log.add(FeedEvent::Changes(returned.iter().map(change).collect())).unwrap();
            log.add(FeedEvent::Resolved(Timestamp(100))).unwrap();
            let records: Vec<Record> = stored.iter().map(change).map(record).collect();
            log.compare(&records, Timestamp(safe_point), &mut Outcomes::default()).is_none()
        };
        assert!(compare(&[10, 20], &[10, 20], 0));
        assert!(!compare(&[10], &[10, 20], 0));
        assert!(!compare(&[10, 20], &[10], 0));
        assert!(compare(&[10, 20], &[20], 50));
        assert!(!compare(&[20], &[20], 50));
    }
}
