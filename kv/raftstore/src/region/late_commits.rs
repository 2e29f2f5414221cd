//! Detection of late commits: new puts and deletes at or below a timestamp that a change feed has reported as
//! resolved.
//!
//! The transaction protocol rules out late commits, so each late commit is a bug in a store or a client, and
//! a gap in every consumer that has passed it. These writes at such a timestamp are legitimate:
//!
//! - Lock and rollback records, which change no data.
//! - A record that already exists. A rollback sets a flag in it, or a repeated prewrite is committed again.
//! - Anything after a merge, because the other region's resolved timestamp may have been lower.

use std::collections::VecDeque;

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LateCommit;

use super::commit_buffer::{KeyFilter, split_version};

/// Number of late records that a region remembers for future subscriptions.
const REMEMBERED_MAX: usize = 1024;

/// A resolved timestamp that a change feed reports.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedMark {
    /// The region's epoch version, for which the timestamp holds.
    pub epoch_version: u64,
    /// No new put or delete may commit at or below this timestamp.
    pub ts: Timestamp,
    /// Returns the start timestamp in a write record if it is a put or a delete.
    pub data_start_ts: fn(&[u8]) -> Option<Timestamp>,
}

impl ResolvedMark {
    /// Returns the late commit that a write record is, if any. `stored` returns the record that it replaces,
    /// and is called only for a put or delete at a resolved timestamp.
    pub(super) fn check<V: AsRef<[u8]>>(
        &self,
        version: &[u8],
        record: &[u8],
        stored: impl FnOnce() -> Option<V>,
    ) -> Option<LateCommit> {
        let (_, commit_ts) = split_version(version).filter(|(_, ts)| *ts <= self.ts)?;
        let start_ts = (self.data_start_ts)(record)?;
        let is_new = stored().and_then(|stored| (self.data_start_ts)(stored.as_ref())) != Some(start_ts);
        is_new.then_some(LateCommit { start_ts: start_ts.0, commit_ts: commit_ts.0, resolved_ts: self.ts.0 })
    }
}

/// The latest late commits of a region, with the keys of their write records. They outlast the subscriptions,
/// so that a consumer cannot pass one by subscribing again.
#[derive(Debug, Default)]
pub(super) struct LateCommits(VecDeque<(Vec<u8>, LateCommit)>);

impl LateCommits {
    /// Adds a record. Returns false if the previous one belongs to the same transaction.
    pub(super) fn add(&mut self, version: &[u8], late: LateCommit) -> bool {
        let is_first = self.0.back().is_none_or(|(_, previous)| previous.start_ts != late.start_ts);
        if self.0.len() == REMEMBERED_MAX {
            self.0.pop_front();
        }
        self.0.push_back((version.to_vec(), late));
        is_first
    }

    /// Returns a late commit that a consumer may have missed if it continues at `since`.
    pub(super) fn missed(&self, filter: &KeyFilter, since: Timestamp) -> Option<LateCommit> {
        let mut covered = self.0.iter().filter(|(version, _)| filter.commit_ts(version).is_some());
        covered.find(|(_, late)| since.0 <= late.resolved_ts).map(|(_, late)| *late)
    }
}
