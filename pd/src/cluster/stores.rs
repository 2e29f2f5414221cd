//! Store metadata (replicated) and heartbeat statistics (in memory only).

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{Store, StoreState};
use rutile_proto::pdpb::StoreStats;

/// Metadata and statistics of a store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreInfo {
    /// Address, labels and state.
    pub meta: Store,
    /// Statistics from the last heartbeat.
    pub stats: Option<StoreStats>,
    /// Time of the last heartbeat, in Unix milliseconds, or 0 if none has arrived since this leader started.
    pub last_heartbeat_ms: u64,
    /// Time of the last heartbeat with a working disk, or of registration or loading if there was none, in
    /// Unix milliseconds.
    pub last_seen_ms: u64,
}

impl StoreInfo {
    /// Returns the store metadata as reported to clients.
    #[must_use]
    pub fn to_meta(&self) -> Store {
        let mut meta = self.meta.clone();
        meta.last_heartbeat = (self.last_heartbeat_ms as i64).saturating_mul(1_000_000);
        meta
    }

    /// Returns the values of the store's labels, by key.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.meta.labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect()
    }

    /// Returns whether the store was permanently removed.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.meta.state() == StoreState::Tombstone
    }
}

/// Reason for rejecting a store registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutStoreError {
    /// The id is 0 or the address is not `host:port`.
    Invalid(String),
    /// The store was permanently removed.
    Tombstone(StoreId),
    /// Another store has this address.
    DuplicateAddress(String),
}

/// All stores.
#[derive(Debug, Default)]
pub struct Stores {
    by_id: BTreeMap<StoreId, Arc<StoreInfo>>,
}

impl Stores {
    /// Returns the store with the given id.
    #[must_use]
    pub fn get(&self, id: StoreId) -> Option<&Arc<StoreInfo>> {
        self.by_id.get(&id)
    }

    /// Iterates over all stores in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<StoreInfo>> {
        self.by_id.values()
    }

    /// Validates a store registration and returns the metadata to persist.
    ///
    /// # Errors
    ///
    /// Fails if the id or address is invalid, the address is in use, or the store is a tombstone.
    pub fn check(&self, mut store: Store) -> Result<Store, PutStoreError> {
        if store.id() == StoreId::UNSET {
            return Err(PutStoreError::Invalid("invalid put store request: store id is 0".into()));
        }
        if store.address.is_empty() || store.address.contains("://") {
            let address = &store.address;
            return Err(PutStoreError::Invalid(format!(
                "store address must be host:port, not \"{address}\""
            )));
        }
        // A lost store can only be emptied once its replacement has joined, which may have the same address.
        let is_up = |other: &StoreInfo| other.meta.state() == StoreState::Up;
        if let Some(other) =
            self.iter().find(|o| o.meta.id() != store.id() && is_up(o) && o.meta.address == store.address)
        {
            let text = format!(
                "duplicated store address: {} is used by store {}; choose another with --addr, or decommission that store",
                store.address,
                other.meta.id()
            );
            return Err(PutStoreError::DuplicateAddress(text));
        }
        if let Some(existing) = self.get(store.id()) {
            if existing.is_tombstone() {
                return Err(PutStoreError::Tombstone(store.id()));
            }
            // PD owns the store's state; ignore what the store reports.
            store.state = existing.meta.state;
            store.node_state = existing.meta.node_state;
        } else {
            store.state = StoreState::Up as i32;
            store.node_state = rutile_proto::metapb::NodeState::Serving as i32;
        }
        store.last_heartbeat = 0;
        Ok(store)
    }

    /// Inserts or updates a store. A new store counts as seen at `now_ms`.
    pub fn put(&mut self, meta: Store, now_ms: u64) {
        let mut info = self.by_id.get(&meta.id()).map(|info| info.as_ref().clone()).unwrap_or_default();
        let id = meta.id();
        info.meta = meta;
        if info.last_seen_ms == 0 {
            info.last_seen_ms = now_ms;
        }
        self.by_id.insert(id, Arc::new(info));
    }

    /// Records a heartbeat. Returns `false` if the store is unknown.
    pub fn heartbeat(&mut self, stats: StoreStats, now_ms: u64) -> bool {
        let Some(info) = self.by_id.get_mut(&stats.store_id()) else { return false };
        let info = Arc::make_mut(info);
        info.last_heartbeat_ms = now_ms;
        if !stats.is_stalled {
            info.last_seen_ms = now_ms;
        }
        info.stats = Some(stats);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_store_counts_as_silent() {
        let mut stores = Stores::default();
        stores.put(Store { id: 1, ..Default::default() }, 1000);
        let mut seen_after = |is_stalled: bool, now_ms: u64| {
            assert!(stores.heartbeat(StoreStats { store_id: 1, is_stalled, ..Default::default() }, now_ms));
            stores.get(StoreId(1)).unwrap().last_seen_ms
        };
        assert_eq!(seen_after(true, 2000), 1000);
        assert_eq!(seen_after(false, 3000), 3000);
    }
}
