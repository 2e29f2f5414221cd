//! Execution of a single committed entry.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use rutile_kv_engine::{Cf, Error};
use rutile_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use rutile_proto::{key, metapb};

use super::{Applier, ApplyDelegate};
use crate::command::{self, MalformedEntry, ModifyIter, ModifyRef, RaftCommand, SplitCommand};
use crate::messages::{Callback, ExecResult};
use crate::registry::data_range;
use crate::storage::peer_storage::{INIT_LOG_INDEX, INIT_LOG_TERM};
use crate::{keys, region_error};

impl Applier {
    /// Adds the entry's effect to the batch and queues its callback to run after the batch is written.
    pub(super) fn exec(&mut self, delegate: &mut ApplyDelegate, entry: &Entry, callback: Option<Callback>) {
        match entry.get_entry_type() {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChangeV2 => {
                if self.exec_conf_change(delegate, entry, callback).is_err() {
                    self.fail_malformed(delegate, entry);
                }
                return;
            }
            EntryType::EntryConfChange => return self.fail_malformed(delegate, entry),
        }
        let command = command::decode(&entry.data);
        if !matches!(
            command,
            Ok(RaftCommand::Write { .. }
                | RaftCommand::Noop
                | RaftCommand::Handover { .. }
                | RaftCommand::GcProgress { .. }
                | RaftCommand::ComputeHash { .. }
                | RaftCommand::VerifyHash { .. })
        ) {
            delegate.handle.changes.invalidate_all(entry.index);
            delegate.records.invalidate(&delegate.handle);
        }
        match command {
            // Raft substitutes an empty entry for a configuration change that it rejects.
            Ok(RaftCommand::Noop) => callback.into_iter().for_each(|c| c.fail(region_error::stale_command())),
            Ok(RaftCommand::Write { version, changes }) => {
                if let Some(callback) = self.check_epoch(delegate, version, callback) {
                    match self.exec_write(delegate, entry.index, changes) {
                        Ok(()) => self.pending_callbacks.extend(callback.and_then(into_write)),
                        Err(MalformedEntry) => self.fail_malformed(delegate, entry),
                    }
                }
            }
            Ok(RaftCommand::Split { version, split }) => {
                match self.check_epoch(delegate, version, callback) {
                    Some(callback) => self.exec_split(delegate, &split, callback),
                    None => delegate.results.push(ExecResult::SplitRejected),
                }
            }
            Ok(RaftCommand::PrepareMerge { version, prepare }) => {
                match self.check_epoch(delegate, version, callback) {
                    Some(callback) => self.exec_prepare_merge(delegate, entry.index, prepare, callback),
                    None => delegate.results.push(ExecResult::MergeAborted { region: None }),
                }
            }
            Ok(RaftCommand::CommitMerge { commit, .. }) => {
                self.exec_commit_merge(delegate, entry.term, &commit, callback)
            }
            Ok(RaftCommand::RollbackMerge { version }) => {
                if self.check_epoch(delegate, version, callback).is_some() {
                    self.exec_rollback_merge(delegate);
                }
            }
            Ok(RaftCommand::Ingest { version, ingest }) => {
                if let Some(callback) = self.check_epoch(delegate, version, callback) {
                    self.exec_ingest(delegate, entry.index, &ingest, callback);
                }
            }
            Ok(RaftCommand::Handover { version, state }) => {
                if let Some(callback) = self.check_epoch(delegate, version, callback) {
                    delegate.set_handover(state);
                    self.pending_callbacks.extend(callback.and_then(into_write));
                }
            }
            Ok(RaftCommand::GcProgress { version, report }) => {
                if let Some(callback) = self.check_epoch(delegate, version, callback) {
                    self.exec_gc_progress(delegate, report);
                    self.pending_callbacks.extend(callback.and_then(into_write));
                }
            }
            // The batch must be written first; see `Applier::schedule_hash`.
            Ok(RaftCommand::ComputeHash { .. }) => {}
            Ok(RaftCommand::VerifyHash { index, hash }) => {
                delegate.results.push(ExecResult::VerifyHash { index, hash });
            }
            Err(MalformedEntry) => self.fail_malformed(delegate, entry),
        }
    }

    /// Checks an entry's epoch version. Returns `None` and fails the callback if the epoch changed after the
    /// proposal, in which case the entry has no effect.
    #[allow(clippy::option_option)]
    fn check_epoch(
        &self,
        delegate: &ApplyDelegate,
        version: u64,
        callback: Option<Callback>,
    ) -> Option<Option<Callback>> {
        let current = delegate.region.region_epoch.unwrap_or_default().version;
        if version == current || injected_bug!(SkipEpochCheck) {
            return Some(callback);
        }
        assert!(version < current, "region {} applied an entry from a future epoch", delegate.region.id());
        if let Some(callback) = callback {
            callback
                .fail(region_error::epoch_not_match(delegate.region.id(), vec![(*delegate.region).clone()]));
        }
        None
    }

    fn exec_write(
        &mut self,
        delegate: &mut ApplyDelegate,
        index: u64,
        changes: ModifyIter<'_>,
    ) -> Result<(), MalformedEntry> {
        delegate.assert_not_merging();
        let recorder = delegate.handle.changes.begin(index);
        let mut deletes_data = false;
        let mut written = 0;
        let mut version_cursor = None;
        for change in changes {
            delegate.keys += 1;
            let change = change?;
            delegate.locks.record(&delegate.handle, &change);
            match change {
                ModifyRef::Put(cf, key, value) => {
                    written += u64::from(cf == Cf::Write);
                    recorder.put(cf, key);
                    delegate.records.record(&delegate.handle, cf, key, Some(value));
                    delegate.bytes += (key.len() + value.len()) as u64;
                    self.set_data_key(key);
                    if cf == Cf::Write && recorder.checks_commits() {
                        // A record at a resolved timestamp is in the engine, not in the batch.
                        let stored = || match self.engine.get(cf, &self.key_buffer) {
                            Ok(stored) => stored,
                            Err(error) => {
                                self.failed = true;
                                self.engine.fail(error);
                                // A failing engine proves nothing.
                                Some(value.to_vec().into())
                            }
                        };
                        delegate.handle.changes.check_commit(&delegate.region, key, value, stored);
                    }
                    self.batch.put(cf, &self.key_buffer, value);
                }
                ModifyRef::Delete(cf, key) => {
                    deletes_data |= cf != Cf::Lock;
                    recorder.delete(cf, key);
                    delegate.records.record(&delegate.handle, cf, key, None);
                    delegate.bytes += key.len() as u64;
                    self.set_data_key(key);
                    self.batch.delete(cf, &self.key_buffer);
                }
                ModifyRef::DeleteVersions(key) => {
                    deletes_data = true;
                    let cursor = version_cursor.get_or_insert_with(|| self.engine.versions());
                    let versions = cursor.at_or_before(&key::data_key(key));
                    if let Err(error) = &versions {
                        self.failed = true;
                        self.engine.fail(error.clone());
                    }
                    for version in versions.unwrap_or_default() {
                        delegate.records.record(&delegate.handle, Cf::Write, &version[1..], None);
                        self.batch.delete(Cf::Write, &version);
                    }
                }
                ModifyRef::DeleteRange(cf, start, end) => {
                    recorder.record_range(start, end);
                    delegate.records.invalidate(&delegate.handle);
                    let end = if end.is_empty() { &delegate.region.end_key[..] } else { end };
                    self.set_data_key(start);
                    self.batch.delete_range(cf, &self.key_buffer, &key::data_end_key(end));
                }
            }
        }
        self.count_written(delegate, written);
        if deletes_data {
            self.batch.note_deleted(data_range(&delegate.region));
        }
        Ok(())
    }

    fn set_data_key(&mut self, pd_key: &[u8]) {
        self.key_buffer.clear();
        self.key_buffer.push(key::DATA_PREFIX);
        self.key_buffer.extend_from_slice(pd_key);
    }

    fn exec_split(&mut self, delegate: &mut ApplyDelegate, split: &SplitCommand, callback: Option<Callback>) {
        delegate.assert_not_merging();
        let Some(regions) = split_region(&delegate.region, split) else {
            if let Some(callback) = callback {
                callback.fail(region_error::other("the split keys are invalid for this region"));
            }
            delegate.results.push(ExecResult::SplitRejected);
            return;
        };
        for region in &regions {
            let state = RegionLocalState {
                state: PeerState::Normal.into(),
                region: Some(region.clone()),
                ..Default::default()
            };
            self.batch.put(Cf::Raft, &keys::region_state(region.id()), &state.encode_to_vec());
            if region.id() != delegate.region.id() {
                let state = RaftApplyState {
                    applied_index: INIT_LOG_INDEX,
                    commit_term: INIT_LOG_TERM,
                    ..Default::default()
                };
                self.batch.put(Cf::Raft, &keys::apply_state(region.id()), &state.encode_to_vec());
            }
        }
        self.split_gc_progress(delegate, &regions);
        delegate.set_handover(&[]);
        let regions: Vec<_> = regions.into_iter().map(Arc::new).collect();
        delegate.region = Arc::clone(regions.last().expect("a split has at least the original region"));
        let callback = match callback {
            Some(Callback::Admin(callback)) => Some(callback),
            _ => None,
        };
        delegate.results.push(ExecResult::Split { regions, callback });
    }

    /// Stops the store: a committed entry that cannot be decoded means that the log is corrupt.
    pub(super) fn fail_malformed(&mut self, delegate: &ApplyDelegate, entry: &Entry) {
        self.failed = true;
        self.engine.fail(Error::Corruption(format!(
            "raft log entry {} of region {} cannot be decoded",
            entry.index,
            delegate.region.id()
        )));
    }
}

fn into_write(callback: Callback) -> Option<super::WriteCallback> {
    match callback {
        Callback::Write(callback) => Some(callback),
        Callback::Admin(_) | Callback::Ingest(_) => None,
    }
}

/// Returns the regions after a split in key order, with the original last. Returns `None` unless the keys are
/// ascending and inside the region.
fn split_region(region: &metapb::Region, split: &SplitCommand) -> Option<Vec<metapb::Region>> {
    let mut epoch = region.region_epoch.unwrap_or_default();
    epoch.version += split.new_regions.len() as u64;
    let mut start = region.start_key.clone();
    let mut regions = Vec::with_capacity(split.new_regions.len() + 1);
    for new_region in &split.new_regions {
        let inside =
            new_region.end_key > start && (region.end_key.is_empty() || new_region.end_key < region.end_key);
        if !inside || new_region.peer_ids.len() != region.peers.len() {
            return None;
        }
        let with_id = |(peer, id): (&metapb::Peer, &u64)| metapb::Peer { id: *id, ..*peer };
        regions.push(metapb::Region {
            id: new_region.region_id,
            start_key: start,
            end_key: new_region.end_key.clone(),
            region_epoch: Some(epoch),
            peers: region.peers.iter().zip(&new_region.peer_ids).map(with_id).collect(),
            ..Default::default()
        });
        start = new_region.end_key.clone();
    }
    regions.push(metapb::Region { start_key: start, region_epoch: Some(epoch), ..region.clone() });
    Some(regions)
}

#[cfg(test)]
mod tests {
    use rutile_proto::ids::PeerId;

    use super::*;
    use crate::command::NewRegion;

    #[test]
    fn split_regions_cover_the_original_range() {
        let region = metapb::Region {
            id: 1,
            start_key: "b".into(),
            end_key: "y".into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 3, version: 7 }),
            peers: vec![metapb::Peer { id: 2, store_id: 1, ..Default::default() }],
            ..Default::default()
        };
        let new_region =
            |id, end: &'static str| NewRegion { end_key: end.into(), region_id: id, peer_ids: vec![id + 1] };
        let split = |new_regions| split_region(&region, &SplitCommand { new_regions });
        let regions = split(vec![new_region(10, "d"), new_region(20, "m")]).unwrap();
        let ranges: Vec<_> = regions.iter().map(|r| (r.id, &r.start_key[..], &r.end_key[..])).collect();
        assert_eq!(ranges, [(10, &b"b"[..], &b"d"[..]), (20, b"d", b"m"), (1, b"m", b"y")]);
        assert!(regions.iter().all(|r| r.region_epoch.unwrap().version == 9));
        assert_eq!(regions[1].peers[0].id(), PeerId(21));
        assert!(split(vec![new_region(10, "m"), new_region(20, "d")]).is_none());
        assert!(split(vec![new_region(10, "b")]).is_none());
        assert!(split(vec![new_region(10, "y")]).is_none());
    }
}
