//! Reads a change feed in consecutive time intervals, for continuous backup and online table rebuilds. Both
//! fall back to scans for an interval that the feed does not deliver, but not after `LateCommit`: that
//! concerns an earlier interval, which no scan repeats.

use std::time::Duration;

use rutile_client::{ChangeFeed, Client, FeedEvent, FeedOptions, KeyChange};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use rutile_error::{Error, Result};

/// A change feed, and the changes that it has delivered beyond the current interval.
pub struct ChangeCursor {
    feed: ChangeFeed,
    ranges: Vec<KeyRange>,
    /// The end of the last interval that was read completely.
    position: Timestamp,
    resolved: Timestamp,
    pending: Vec<KeyChange>,
}

impl ChangeCursor {
    /// Returns a cursor for the changes in `ranges` after `since`, which is `previous` if that has stopped
    /// there. Returns `None` if there are no ranges or the cluster has no change feed.
    ///
    /// Ingested files are not reported, so the changes are complete only for the catalog and for tables and
    /// indexes that are in use.
    pub fn resume(
        previous: Option<ChangeCursor>,
        client: &Client,
        ranges: Vec<KeyRange>,
        since: Timestamp,
    ) -> Option<ChangeCursor> {
        if ranges.is_empty() || client.is_on_tikv() {
            return None;
        }
        previous.filter(|cursor| cursor.position == since && cursor.ranges == ranges).or_else(|| {
            // Ingested files belong to a neighboring range in the same region.
            let options = FeedOptions { ignore_ingestions: true, ..FeedOptions::default() };
            let feed = client.change_feed(ranges.clone(), since, options);
            Some(ChangeCursor { feed, ranges, position: since, resolved: since, pending: Vec::new() })
        })
    }

    /// Returns the next changes up to and including `until` in commit order, or `None` at the end of the
    /// interval. A cursor that has not reached that end must not be resumed.
    ///
    /// # Errors
    ///
    /// Fails if the feed fails, or delivers neither within `timeout`.
    pub async fn next(&mut self, until: Timestamp, timeout: Duration) -> Result<Option<Vec<KeyChange>>> {
        let deadline = tokio::time::Instant::now() + timeout;
        while self.pending.is_empty() && self.resolved < until {
            let event = tokio::time::timeout_at(deadline, self.feed.next()).await;
            match event.map_err(|_| Error::internal("the change feed is not advancing"))?? {
                FeedEvent::Changes(changes) => self.pending = changes,
                FeedEvent::Resolved(ts) => self.resolved = ts,
                FeedEvent::Ingested { .. } => {}
            }
        }
        let len = self.pending.partition_point(|change| change.commit_ts <= until);
        if len == 0 {
            self.position = until;
            return Ok(None);
        }
        Ok(Some(self.pending.drain(..len).collect()))
    }
}
