//! The options and events of a change feed.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

/// Options of [`Client::change_feed`](crate::Client::change_feed).
#[derive(Clone, Debug)]
pub struct FeedOptions {
    /// Whether to fill in [`KeyChange::old_value`].
    pub old_values: bool,
    /// Whether to leave out the index entries of SQL tables.
    pub skip_index_entries: bool,
    /// Whether to leave out [`FeedEvent::Ingested`], which saves a scan of the region after each ingestion.
    pub ignore_ingestions: bool,
    /// The start timestamp of the only transaction whose changes are wanted.
    pub only_start_ts: Option<Timestamp>,
    /// The last commit timestamp whose changes are wanted. The resolved timestamps continue beyond it.
    pub until: Option<Timestamp>,
    /// Whether the keys of SQL tables have empty values and old values. A write that keeps the value is then
    /// left out.
    pub omit_row_values: bool,
    /// Memory for changes that have been received but not yet returned. The rest go to spill files, and
    /// earlier if the process is short of memory.
    pub memory_bytes_max: usize,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self {
            old_values: false,
            skip_index_entries: false,
            ignore_ingestions: false,
            only_start_ts: None,
            until: None,
            omit_row_values: false,
            memory_bytes_max: (rutile_base::memory::limit_bytes() / 64).clamp(4 << 20, 64 << 20),
        }
    }
}

/// A committed put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    /// The previous value, or `None` if the key did not exist or old values were not requested.
    pub old_value: Option<Bytes>,
    /// Start timestamp of the transaction.
    pub start_ts: Timestamp,
    /// Commit timestamp of the transaction.
    pub commit_ts: Timestamp,
}

/// An event of a [`ChangeFeed`](crate::ChangeFeed).
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// The next changes in `(commit_ts, start_ts, key)` order; never empty. A transaction may span batches,
    /// but never a `Resolved` event.
    Changes(Vec<KeyChange>),
    /// SST files may have been ingested in a range. Their versions with a timestamp that was already resolved
    /// are not delivered as changes. The event precedes every `Resolved` timestamp that was allocated after
    /// the ingestion. An ingestion is not reported if its region's subscription is not established yet, or
    /// breaks at the same time.
    Ingested {
        /// A range that includes the ingested keys.
        range: KeyRange,
    },
    /// All changes up to and including this commit timestamp have been returned, and no later ones.
    Resolved(Timestamp),
}
