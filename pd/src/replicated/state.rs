//! PD's replicated state machine: internal records and an etcd-compatible MVCC store.
//!
//! Invariant: `apply` is deterministic, so all members reach the same state. Every etcd command that changes
//! something increments `revision` by one, and all its changes carry that revision.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use rutile_proto::mvccpb::{Event, KeyValue};

use super::command::{ApplyResult, CommandOp, LeaseGrant, LogCommand, Pair, StateImage, SystemBatch};
use super::etcd;

/// Maximum number of retained events; beyond it, the history is compacted automatically.
const EVENTS_MAX: usize = 64 << 10;
/// Maximum total size of the keys and values in retained events.
const EVENTS_SIZE_BYTES_MAX: usize = 64 << 20;

/// A lease and the keys bound to it.
#[derive(Debug, Default)]
pub struct LeaseEntry {
    /// TTL in seconds.
    pub ttl_s: i64,
    /// Keys that are deleted when the lease ends.
    pub keys: BTreeSet<Bytes>,
}

/// The replicated state machine.
#[derive(Debug)]
pub struct StateMachine {
    pub(super) system: BTreeMap<Bytes, Bytes>,
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    pub(super) leases: BTreeMap<i64, LeaseEntry>,
    pub(super) revision: i64,
    /// All changes since the last compaction as `(revision, event)`, oldest first. Each event includes the
    /// previous version.
    pub(super) events: VecDeque<(i64, Event)>,
    events_size_bytes: usize,
    /// Superseded versions, oldest first, of the keys changed since the last compaction. Version 0 marks a
    /// deletion.
    history: BTreeMap<Bytes, Vec<KeyValue>>,
    /// Versions superseded below this revision have been discarded.
    pub(super) compacted_revision: i64,
}

impl Default for StateMachine {
    fn default() -> Self {
        StateMachine {
            system: BTreeMap::new(),
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            revision: 1,
            events: VecDeque::new(),
            events_size_bytes: 0,
            history: BTreeMap::new(),
            compacted_revision: 0,
        }
    }
}

impl StateMachine {
    /// Applies one command.
    pub fn apply(&mut self, command: LogCommand) -> ApplyResult {
        match command.op {
            None => ApplyResult::Rejected("unknown command".into()),
            Some(CommandOp::System(batch)) => ApplyResult::System { applied: self.apply_system(batch) },
            Some(CommandOp::Etcd(txn)) => match etcd::apply_txn(self, txn) {
                Ok(response) => ApplyResult::Etcd(response),
                Err(text) => ApplyResult::Rejected(text),
            },
            Some(CommandOp::LeaseGrant(grant)) => ApplyResult::LeaseGranted(self.grant_lease(&grant)),
            Some(CommandOp::Compact(revision)) => match self.compact(revision) {
                Ok(()) => ApplyResult::Compacted,
                Err(text) => ApplyResult::Rejected(text),
            },
            Some(CommandOp::LeaseRevoke(revoke)) => ApplyResult::LeaseRevoked(self.revoke_lease(revoke.id)),
        }
    }

    fn apply_system(&mut self, batch: SystemBatch) -> bool {
        let holds = batch.conditions.iter().all(|c| self.system.get(&c.key) == c.expected.as_ref());
        if holds {
            for key in batch.deletes {
                self.system.remove(&key);
            }
            for pair in batch.puts {
                self.system.insert(pair.key, pair.value);
            }
            for pair in batch.raises {
                if self.system.get(&pair.key).is_none_or(|current| *current < pair.value) {
                    self.system.insert(pair.key, pair.value);
                }
            }
        }
        holds
    }

    fn grant_lease(&mut self, grant: &LeaseGrant) -> bool {
        if self.leases.contains_key(&grant.id) {
            return false;
        }
        self.leases.insert(grant.id, LeaseEntry { ttl_s: grant.ttl_s, keys: BTreeSet::new() });
        true
    }

    fn revoke_lease(&mut self, id: i64) -> bool {
        let Some(lease) = self.leases.remove(&id) else { return false };
        if !lease.keys.is_empty() {
            self.revision += 1;
            for key in lease.keys {
                etcd::delete_key(self, &key);
            }
            self.limit_history();
        }
        true
    }

    pub(super) fn record_event(&mut self, event: Event) {
        if let Some(old) = &event.prev_kv {
            self.history.entry(old.key.clone()).or_default().push(old.clone());
        }
        if let Some(tombstone) = event.kv.as_ref().filter(|kv| kv.version == 0) {
            self.history.entry(tombstone.key.clone()).or_default().push(tombstone.clone());
        }
        self.events_size_bytes += event_size_bytes(&event);
        self.events.push_back((event.kv.as_ref().map_or(self.revision, |kv| kv.mod_revision), event));
    }

    /// Compacts the older half of the history if it exceeds the limits. Called between commands, so that a
    /// revision is never split.
    pub(super) fn limit_history(&mut self) {
        if self.events.len() > EVENTS_MAX || self.events_size_bytes > EVENTS_SIZE_BYTES_MAX {
            let revision = self.events[self.events.len() / 2].0;
            self.discard_below(revision);
        }
    }

    /// Discards the history needed only by reads below `revision`.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), String> {
        self.check_revision(revision)?;
        if revision == self.compacted_revision {
            return Err("etcdserver: mvcc: required revision has been compacted".into());
        }
        self.discard_below(revision);
        Ok(())
    }

    fn discard_below(&mut self, revision: i64) {
        self.compacted_revision = self.compacted_revision.max(revision);
        while self.events.front().is_some_and(|(at, _)| *at < revision) {
            let Some((_, event)) = self.events.pop_front() else { break };
            self.events_size_bytes -= event_size_bytes(&event);
            let Some(kv) = event.kv else { continue };
            let Some(versions) = self.history.get_mut(&kv.key) else { continue };
            // Keep the newest version at or below `revision`, because reads at `revision` need it.
            let readable = versions.partition_point(|version| version.mod_revision <= revision);
            let current = self.keys.get(&kv.key).is_some_and(|current| current.mod_revision <= revision);
            let drop_to = if current { versions.len() } else { readable.saturating_sub(1) };
            versions.drain(..drop_to);
            if versions.first().is_some_and(|first| first.version == 0 && first.mod_revision <= revision) {
                versions.remove(0);
            }
            if versions.is_empty() {
                self.history.remove(&kv.key);
            }
        }
    }

    /// Rejects compacted and future revisions with etcd's error messages.
    pub(super) fn check_revision(&self, revision: i64) -> Result<(), String> {
        if revision > self.revision {
            return Err("etcdserver: mvcc: required revision is a future revision".into());
        }
        if revision < self.compacted_revision {
            return Err("etcdserver: mvcc: required revision has been compacted".into());
        }
        Ok(())
    }

    /// Returns the keys in a range as of `revision`, in order.
    pub(super) fn keys_at(&self, bounds: (Bound<&[u8]>, Bound<&[u8]>), revision: i64) -> Vec<&KeyValue> {
        let current = self.keys.range::<[u8], _>(bounds);
        if revision >= self.revision {
            return current.map(|(_, kv)| kv).collect();
        }
        let mut visible: BTreeMap<&Bytes, &KeyValue> =
            current.filter(|(_, kv)| kv.mod_revision <= revision).collect();
        for (key, versions) in self.history.range::<[u8], _>(bounds) {
            let end = versions.partition_point(|version| version.mod_revision <= revision);
            if let Some(version) = end.checked_sub(1).map(|at| &versions[at])
                && version.version != 0
                && !visible.contains_key(key)
            {
                visible.insert(key, version);
            }
        }
        visible.into_values().collect()
    }

    /// Returns one of PD's internal records.
    #[must_use]
    pub fn system_get(&self, key: &[u8]) -> Option<Bytes> {
        self.system.get(key).cloned()
    }

    /// Returns the internal records whose key starts with `prefix`, in order.
    #[must_use]
    pub fn system_scan(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        self.system
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the current revision of the etcd service.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision below which superseded versions have been discarded.
    #[must_use]
    pub fn compacted_revision(&self) -> i64 {
        self.compacted_revision
    }

    /// Returns a checksum of the latest version of all keys. It is identical on all members.
    #[must_use]
    pub fn hash(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for (key, kv) in &self.keys {
            hasher.update(key);
            hasher.update(&kv.mod_revision.to_le_bytes());
            hasher.update(&kv.value);
        }
        hasher.finalize()
    }

    /// Returns the lease with the given id.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<&LeaseEntry> {
        self.leases.get(&id)
    }

    /// Returns the id and TTL in seconds of every lease.
    #[must_use]
    pub fn leases(&self) -> Vec<(i64, i64)> {
        self.leases.iter().map(|(id, lease)| (*id, lease.ttl_s)).collect()
    }

    /// Returns the events at or after `start_revision`, or `None` if some of them were compacted.
    #[must_use]
    pub fn events_since(&self, start_revision: i64) -> Option<Vec<(i64, Event)>> {
        if start_revision < self.compacted_revision && start_revision <= self.revision {
            return None;
        }
        let from = self.events.partition_point(|(revision, _)| *revision < start_revision);
        Some(self.events.range(from..).cloned().collect())
    }

    /// Copies the complete state for a snapshot.
    #[must_use]
    pub fn image(&self) -> StateImage {
        StateImage {
            system: self.system.iter().map(|(k, v)| Pair { key: k.clone(), value: v.clone() }).collect(),
            keys: self.keys.values().cloned().collect(),
            leases: self
                .leases
                .iter()
                .map(|(id, lease)| LeaseGrant { id: *id, ttl_s: lease.ttl_s })
                .collect(),
            revision: self.revision,
            events: self.events.iter().map(|(_, event)| event.clone()).collect(),
            compacted_revision: self.compacted_revision,
        }
    }

    /// Restores the state from a snapshot.
    #[must_use]
    pub fn from_image(image: StateImage) -> Self {
        let mut state = StateMachine {
            revision: image.revision.max(1),
            // Without events, no earlier revision can be read.
            compacted_revision: if image.events.is_empty() && image.revision > 1 {
                image.revision
            } else {
                image.compacted_revision
            },
            system: image.system.into_iter().map(|pair| (pair.key, pair.value)).collect(),
            ..StateMachine::default()
        };
        for lease in image.leases {
            state.leases.insert(lease.id, LeaseEntry { ttl_s: lease.ttl_s, keys: BTreeSet::new() });
        }
        for kv in image.keys {
            if let Some(lease) = state.leases.get_mut(&kv.lease) {
                lease.keys.insert(kv.key.clone());
            }
            state.keys.insert(kv.key.clone(), kv);
        }
        for event in image.events {
            // Replaying the events rebuilds the history, because each carries the key's previous version.
            state.record_event(event);
        }
        state
    }
}

fn event_size_bytes(event: &Event) -> usize {
    event.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len()) + 64
}
