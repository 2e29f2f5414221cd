//! Region registry: the regions of a store, readable from any thread.
//!
//! Store threads publish state. A reader looks up a region, validates the request, takes a snapshot and then
//! checks that the state has not changed. The published state is replaced as a whole, so a pointer comparison
//! detects changes.
//!
//! Lock order: range index, then reserved ranges, then any region's state. No lock is held while blocking.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::{Mutex, RwLock};
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::{errorpb, key, kvrpcpb, metapb};

use super::api::{AppliedRegions, LockObserver, RecordObserver, RegionResult};
use super::clock::MonotonicClock;
use super::follower_health::FollowerHealth;
use super::lease::LeaderLease;
use super::region::dirty_keys::RegionChanges;
use super::region::snapshot::FlowCounter;
use super::region_error;

/// The immutable peer state that readers need. Counterpart of TiKV's `ReadDelegate`.
#[derive(Debug)]
pub struct ReadDelegate {
    pub region: Arc<metapb::Region>,
    pub term: u64,
    pub is_leader: bool,
    /// The region is waiting to be merged into another and serves no requests.
    pub merging: bool,
    /// The leader, if known.
    pub leader: Option<metapb::Peer>,
}

/// A peer of this store, shared by all threads.
pub struct RegionHandle {
    pub region_id: RegionId,
    pub(crate) peer: metapb::Peer,
    delegate: RwLock<Arc<ReadDelegate>>,
    applied_index: AtomicU64,
    applied_term: AtomicU64,
    replicated_index: AtomicU64,
    /// The store thread is notified when this index is applied; `u64::MAX` for none.
    notify_index: AtomicU64,
    /// The list to which the region is added when it next applies entries.
    watcher: Mutex<Option<Arc<AppliedRegions>>>,
    /// Readers use [`Registry::has_valid_lease`].
    pub(crate) lease: LeaderLease,
    /// A follower may have served the entries up to this index, so the lease is usable only once they are
    /// applied.
    lease_floor: AtomicU64,
    /// The last term in which this peer gave up a write whose outcome was unknown.
    abandoned_term: AtomicU64,
    /// A replica read or a stale read has arrived since the store thread last looked.
    has_replica_read: AtomicBool,
    /// Bytes written since the last split check.
    pub(crate) unchecked_bytes: AtomicU64,
    /// A split check is pending.
    pub(crate) split_check_pending: AtomicBool,
    pub(crate) approximate_size: AtomicU64,
    pub(crate) flow: PeerFlow,
    pub(crate) changes: Arc<RegionChanges>,
    /// The peer is hibernating: it does not tick and must be woken to handle requests.
    pub hibernating: AtomicBool,
    /// The peer is [fenced](rutile_kv_engine::RaftLog::is_fenced). Set before the handle is registered.
    pub(crate) is_fenced: AtomicBool,
    /// Set if other stores have merged the region.
    pub merged: Mutex<Option<Box<RemoteMerge>>>,
    /// Lagging or unresponsive followers, as seen by the leader.
    pub(crate) followers: Mutex<FollowerHealth>,
    /// The state of the applied handover entry while that is in effect, otherwise empty.
    pub(crate) handover: Mutex<bytes::Bytes>,
    /// Observer of lock changes.
    pub(crate) lock_observer: RwLock<Option<Arc<dyn LockObserver>>>,
    /// Observer of record changes.
    pub(crate) record_observer: RwLock<Option<Arc<dyn RecordObserver>>>,
}

/// A merge that other stores completed while this store was unreachable.
#[derive(Clone, Debug)]
pub struct RemoteMerge {
    /// The target region immediately after the merge.
    pub target: metapb::Region,
    /// Epoch of the source region's tombstone.
    pub(crate) epoch: metapb::RegionEpoch,
    /// Time at which this store learned of the merge, by its own clock.
    pub(crate) since: Duration,
}

impl RemoteMerge {
    /// Returns the target's epoch version immediately after the merge.
    pub(crate) fn version(&self) -> u64 {
        self.target.region_epoch.unwrap_or_default().version
    }
}

/// Read and write traffic of a peer.
#[derive(Default)]
pub(crate) struct PeerFlow {
    pub(crate) written: FlowCounter,
    pub(crate) read: Arc<FlowCounter>,
    /// The load for the next heartbeat, and the epoch version at which it was measured. Boxed, because few
    /// regions have one.
    pub(crate) unreported_load: Mutex<Option<(u64, Box<rutile_proto::pdpb::RegionLoad>)>>,
}

impl RegionHandle {
    pub(crate) fn new(region: Arc<metapb::Region>, peer: metapb::Peer, applied: (u64, u64)) -> Self {
        let delegate = ReadDelegate {
            term: 0,
            is_leader: false,
            merging: false,
            leader: None,
            region: Arc::clone(&region),
        };
        Self {
            region_id: region.id(),
            peer,
            delegate: RwLock::new(Arc::new(delegate)),
            applied_index: AtomicU64::new(applied.0),
            applied_term: AtomicU64::new(applied.1),
            replicated_index: AtomicU64::new(0),
            notify_index: AtomicU64::new(u64::MAX),
            watcher: Mutex::default(),
            lease: LeaderLease::default(),
            abandoned_term: AtomicU64::new(0),
            lease_floor: AtomicU64::new(0),
            has_replica_read: AtomicBool::new(false),
            unchecked_bytes: AtomicU64::new(0),
            split_check_pending: AtomicBool::new(false),
            approximate_size: AtomicU64::new(0),
            flow: PeerFlow::default(),
            changes: Arc::default(),
            hibernating: AtomicBool::new(false),
            is_fenced: AtomicBool::new(false),
            merged: Mutex::default(),
            followers: Mutex::default(),
            handover: Mutex::default(),
            lock_observer: RwLock::default(),
            record_observer: RwLock::default(),
        }
    }

    pub(crate) fn peer_id(&self) -> PeerId {
        self.peer.id()
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::Relaxed)
    }

    pub fn delegate(&self) -> Arc<ReadDelegate> {
        Arc::clone(&self.delegate.read())
    }

    pub(crate) fn is_current(&self, delegate: &Arc<ReadDelegate>) -> bool {
        Arc::ptr_eq(&self.delegate.read(), delegate)
    }

    /// Returns whether `delegate` claims the leadership of a term that this peer has abandoned.
    pub(crate) fn has_abandoned(&self, delegate: &ReadDelegate) -> bool {
        let abandoned = self.abandoned_term.load(Ordering::SeqCst);
        delegate.is_leader && abandoned != 0 && delegate.term <= abandoned
    }

    /// Returns whether a replica read or a stale read has arrived since the last call.
    pub(crate) fn take_replica_read(&self) -> bool {
        self.has_replica_read.swap(false, Ordering::Relaxed)
    }

    /// Keeps the leader from reading under its lease until it has applied the committed entry at `index`.
    pub(crate) fn raise_lease_floor(&self, index: u64) {
        self.lease_floor.fetch_max(index, Ordering::AcqRel);
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }

    pub fn applied_term(&self) -> u64 {
        self.applied_term.load(Ordering::Acquire)
    }

    /// Returns the last index that all members are known to have. It is 0 until the leader has reported one.
    pub(crate) fn replicated_index(&self) -> u64 {
        self.replicated_index.load(Ordering::Relaxed)
    }

    /// Records that all members have an index. A lower one is ignored, because a new leader starts without
    /// knowledge.
    pub(crate) fn raise_replicated_index(&self, index: u64) {
        self.replicated_index.fetch_max(index, Ordering::Relaxed);
    }

    /// Asks the apply thread for a notification once `index` is applied. Returns false if it already is.
    pub(crate) fn request_apply_notification(&self, index: u64) -> bool {
        self.notify_index.fetch_min(index, Ordering::SeqCst);
        self.applied_index.load(Ordering::SeqCst) < index
    }

    /// Returns whether a notification is due now that `index` is applied, and clears the request if so.
    pub(crate) fn take_apply_notification(&self, index: u64) -> bool {
        let due = |notify_index: u64| (notify_index <= index).then_some(u64::MAX);
        self.notify_index.try_update(Ordering::SeqCst, Ordering::SeqCst, due).is_ok()
    }

    /// Implements [`RaftKv::watch_applied`](super::RaftKv::watch_applied).
    pub(crate) fn watch_applied(&self, applied_index: u64, applied: &Arc<AppliedRegions>) -> bool {
        // Either `set_applied` finds the watcher, or this finds its index.
        *self.watcher.lock() = Some(Arc::clone(applied));
        self.applied_index.load(Ordering::SeqCst) == applied_index
    }

    /// Called by the apply thread after the effects are visible.
    pub(crate) fn set_applied(&self, index: u64, term: u64) {
        let previous = self.applied_index.swap(index, Ordering::SeqCst);
        assert!(
            previous <= index,
            "the applied index of region {} goes back from {previous} to {index}",
            self.region_id
        );
        self.applied_term.store(term, Ordering::Release);
        let watcher = self.watcher.lock().take();
        if let Some(applied) = watcher {
            applied.lock().push(self.region_id);
        }
    }
}

/// All regions of a store.
pub struct Registry {
    store_id: StoreId,
    clock: MonotonicClock,
    regions: DashMap<RegionId, Arc<RegionHandle>, ahash::RandomState>,
    /// Region IDs by end key, in data key form.
    ranges: RwLock<BTreeMap<Vec<u8>, RegionId>>,
    /// Data ranges whose contents are being replaced or removed, by region.
    reserved: Mutex<Vec<(RegionId, Bytes, Bytes)>>,
    /// Incremented after each change of `regions` or of a published state.
    peers_version: AtomicU64,
}

impl Registry {
    /// Creates an empty registry. `peers_version` must be random, so that a restart changes it.
    pub(crate) fn new(store_id: StoreId, clock: MonotonicClock, peers_version: u64) -> Self {
        Self {
            store_id,
            clock,
            regions: DashMap::default(),
            ranges: RwLock::default(),
            reserved: Mutex::default(),
            peers_version: AtomicU64::new(peers_version),
        }
    }

    /// Implements [`RaftKv::peers_version`](super::RaftKv::peers_version).
    pub(crate) fn peers_version(&self) -> u64 {
        self.peers_version.load(Ordering::SeqCst)
    }

    /// Records that a write of `term` may take effect without the peer applying it.
    pub(crate) fn abandon_term(&self, handle: &RegionHandle, term: u64) {
        handle.abandoned_term.fetch_max(term, Ordering::SeqCst);
        self.on_peers_changed();
    }

    fn on_peers_changed(&self) {
        self.peers_version.fetch_add(1, Ordering::SeqCst);
    }

    pub fn get(&self, region_id: RegionId) -> Option<Arc<RegionHandle>> {
        self.regions.get(&region_id).map(|h| Arc::clone(&h))
    }

    pub(crate) fn insert(&self, handle: Arc<RegionHandle>) {
        let end = key::data_end_key(&handle.delegate().region.end_key);
        let region_id = handle.region_id;
        self.regions.insert(region_id, handle);
        self.ranges.write().insert(end, region_id);
        self.on_peers_changed();
    }

    /// Removes a region that is no longer served here.
    pub(crate) fn remove(&self, handle: &RegionHandle) {
        let end = key::data_end_key(&handle.delegate().region.end_key);
        let mut ranges = self.ranges.write();
        if ranges.get(&end) == Some(&handle.region_id) {
            ranges.remove(&end);
        }
        self.regions.remove(&handle.region_id);
        self.on_peers_changed();
    }

    /// Returns whether a range overlaps a local region or a reserved range. Ignores the region `except` and
    /// regions that were merged into it.
    pub(crate) fn overlaps(&self, start: &[u8], end: &[u8], except: RegionId) -> bool {
        let ranges = self.ranges.read();
        let is_relevant = |handle: &RegionHandle| {
            handle.region_id != except && self.final_merge(handle).is_none_or(|m| m.target.id() != except)
        };
        self.overlaps_locked(&ranges, &self.reserved.lock(), (start, end), except, is_relevant)
    }

    fn overlaps_locked(
        &self,
        ranges: &BTreeMap<Vec<u8>, RegionId>,
        reserved: &[(RegionId, Bytes, Bytes)],
        (start, end): (&[u8], &[u8]),
        except: RegionId,
        is_relevant: impl Fn(&RegionHandle) -> bool,
    ) -> bool {
        let from = key::data_key(start);
        let to = key::data_end_key(end);
        if reserved.iter().any(|(id, s, e)| *id != except && s[..] < to[..] && from[..] < e[..]) {
            return true;
        }
        let after = (std::ops::Bound::Excluded(from), std::ops::Bound::Unbounded);
        for (_, id) in ranges.range::<Vec<u8>, _>(after) {
            let Some(handle) = self.get(*id) else { continue };
            if key::data_key(&handle.delegate().region.start_key) >= to {
                return false;
            }
            if is_relevant(&handle) {
                return true;
            }
        }
        false
    }

    /// Reserves a range for a region until `unreserve` is called. Returns false if it overlaps another
    /// region.
    pub(crate) fn reserve(&self, region_id: RegionId, start: &[u8], end: &[u8]) -> bool {
        let ranges = self.ranges.write();
        let mut reserved = self.reserved.lock();
        let is_other_region = |handle: &RegionHandle| handle.region_id != region_id;
        if self.overlaps_locked(&ranges, &reserved, (start, end), region_id, is_other_region) {
            return false;
        }
        reserved.push((region_id, key::data_key(start).into(), key::data_end_key(end).into()));
        true
    }

    /// Follows the chain of known remote merges from a region and returns the last one.
    fn final_merge(&self, handle: &RegionHandle) -> Option<RemoteMerge> {
        const STEPS_MAX: usize = 64;
        let remote_merge = |handle: &RegionHandle| handle.merged.lock().as_deref().cloned();
        let mut last = remote_merge(handle)?;
        for _ in 0..STEPS_MAX {
            let next = self.get(last.target.id()).and_then(|target| remote_merge(&target));
            match next.filter(|next| next.version() > last.version()) {
                Some(next) => last = next,
                None => break,
            }
        }
        Some(last)
    }

    /// Returns the regions in a range that other stores have merged, each with its final merge.
    pub(crate) fn merged_in(&self, start: &[u8], end: &[u8]) -> Vec<(RegionId, RemoteMerge)> {
        let overlaps = |h: &RegionHandle| {
            let region = Arc::clone(&h.delegate().region);
            let (from, to) = data_range(&region);
            from[..] < key::data_end_key(end)[..] && key::data_key(start)[..] < to[..]
        };
        let merged = |h: Arc<RegionHandle>| {
            let merged = self.final_merge(&h)?;
            overlaps(&h).then_some((h.region_id, merged))
        };
        self.all().into_iter().filter_map(merged).collect()
    }

    /// Returns the reserved ranges.
    pub fn reserved(&self) -> Vec<(RegionId, Bytes, Bytes)> {
        self.reserved.lock().clone()
    }

    /// Releases a region's reserved ranges.
    pub(crate) fn unreserve(&self, region_id: RegionId) {
        self.reserved.lock().retain(|(id, ..)| *id != region_id);
    }

    /// Publishes a peer's new state, and updates the range index if its range changed.
    pub(crate) fn publish(&self, handle: &RegionHandle, state: ReadDelegate) {
        let previous = handle.delegate();
        let old_epoch = previous.region.region_epoch.unwrap_or_default();
        let new_epoch = state.region.region_epoch.unwrap_or_default();
        assert!(
            previous.term <= state.term
                && old_epoch.version <= new_epoch.version
                && old_epoch.conf_ver <= new_epoch.conf_ver,
            "region {} goes back from term {} and {old_epoch:?} to term {} and {new_epoch:?}",
            handle.region_id,
            previous.term,
            state.term
        );
        let old_end = previous.region.end_key.clone();
        let new_end = state.region.end_key.clone();
        if old_end == new_end {
            *handle.delegate.write() = Arc::new(state);
        } else {
            let mut ranges = self.ranges.write();
            let old = key::data_end_key(&old_end);
            if ranges.get(&old) == Some(&handle.region_id) {
                ranges.remove(&old);
            }
            ranges.insert(key::data_end_key(&new_end), handle.region_id);
            *handle.delegate.write() = Arc::new(state);
        }
        self.on_peers_changed();
    }

    /// Returns all regions in key order.
    pub fn all(&self) -> Vec<Arc<RegionHandle>> {
        let ids: Vec<RegionId> = self.ranges.read().values().copied().collect();
        ids.into_iter().filter_map(|id| self.get(id)).collect()
    }

    pub fn by_key(&self, pd_key: &[u8]) -> Option<Arc<RegionHandle>> {
        let data_key = key::data_key(pd_key);
        let after = (std::ops::Bound::Excluded(data_key), std::ops::Bound::Unbounded);
        let id = self.ranges.read().range::<Vec<u8>, _>(after).next().map(|(_, id)| *id)?;
        let handle = self.get(id)?;
        let contains = pd_key >= &handle.delegate().region.start_key[..];
        contains.then_some(handle)
    }

    /// Returns the region, followed by its left neighbors that may have been split off since `version`.
    fn current_regions(&self, region: &metapb::Region, version: u64) -> Vec<metapb::Region> {
        const SIBLINGS_MAX: u64 = 16;
        let mut regions = vec![region.clone()];
        let version_gap = region.region_epoch.unwrap_or_default().version.saturating_sub(version);
        let ids: Vec<RegionId> = {
            let ranges = self.ranges.read();
            let before = ranges.range(..key::data_end_key(&region.end_key)).rev();
            before.take(version_gap.min(SIBLINGS_MAX) as usize).map(|(_, id)| *id).collect()
        };
        regions.extend(ids.into_iter().filter_map(|id| self.get(id)).map(|h| (*h.delegate().region).clone()));
        regions
    }

    /// Looks up the addressed region and validates the request, in the same order as TiKV.
    ///
    /// # Errors
    ///
    /// Fails with a region error if this store cannot serve the request as it is addressed.
    pub fn check(&self, ctx: &kvrpcpb::Context) -> RegionResult<(Arc<RegionHandle>, Arc<ReadDelegate>)> {
        let handle =
            self.get(ctx.region_id()).ok_or_else(|| region_error::region_not_found(ctx.region_id()))?;
        let delegate = handle.delegate();
        self.check_request(ctx, &handle, &delegate)?;
        // A read with the read index zero accepts any state, so it gives a follower no reason to apply
        // sooner.
        let needs_recent = ctx.read_index.as_ref().is_none_or(|read_index| read_index.index > 0);
        if (ctx.replica_read || ctx.stale_read)
            && needs_recent
            && !handle.has_replica_read.load(Ordering::Relaxed)
        {
            handle.has_replica_read.store(true, Ordering::Relaxed);
        }
        Ok((handle, delegate))
    }

    fn check_request(
        &self,
        ctx: &kvrpcpb::Context,
        handle: &RegionHandle,
        delegate: &ReadDelegate,
    ) -> Result<(), errorpb::Error> {
        if let Some(peer) = &ctx.peer {
            if peer.store_id() != self.store_id {
                return Err(region_error::store_not_match(peer.store_id(), self.store_id));
            }
            if peer.id() != handle.peer.id() {
                return Err(region_error::mismatch_peer_id(peer.id(), handle.peer.id()));
            }
        }
        if handle.has_abandoned(delegate) {
            return Err(region_error::not_leader(ctx.region_id(), None));
        }
        let needs_leader = !ctx.replica_read && !ctx.stale_read;
        if !delegate.is_leader && (needs_leader || handle.is_fenced()) {
            return Err(region_error::not_leader(ctx.region_id(), delegate.leader));
        }
        if ctx.term != 0 && delegate.term > ctx.term + 1 {
            return Err(region_error::stale_command());
        }
        self.check_version(ctx.region_epoch.unwrap_or_default().version, &delegate.region)?;
        if delegate.merging { Err(region_error::merging(ctx.region_id())) } else { Ok(()) }
    }

    /// Checks that a request's epoch version matches the region's.
    pub(crate) fn check_version(&self, version: u64, region: &metapb::Region) -> Result<(), errorpb::Error> {
        if version == region.region_epoch.unwrap_or_default().version {
            return Ok(());
        }
        Err(region_error::epoch_not_match(region.id(), self.current_regions(region, version)))
    }

    /// Returns whether the peer may serve reads under its leader lease.
    pub fn has_valid_lease(&self, handle: &RegionHandle, delegate: &Arc<ReadDelegate>) -> bool {
        if !delegate.is_leader || delegate.merging || handle.applied_term() != delegate.term {
            return false;
        }
        if handle.lease_floor.load(Ordering::Acquire) > handle.applied_index() {
            return false;
        }
        // The lease may belong to a later term, whose entries are not applied yet, or to a smaller range.
        handle.lease.is_held(&self.clock) && handle.is_current(delegate)
    }
}

/// Returns a region's boundaries as data keys.
pub(crate) fn data_range(region: &metapb::Region) -> (Bytes, Bytes) {
    (key::data_key(&region.start_key).into(), key::data_end_key(&region.end_key).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LEASE_MAX, StoreLeases};

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Arc<metapb::Region> {
        Arc::new(metapb::Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            peers: vec![metapb::Peer { id: id + 100, store_id: 1, ..Default::default() }],
            ..Default::default()
        })
    }

    fn insert_leader(registry: &Registry, region: Arc<metapb::Region>) -> Arc<RegionHandle> {
        let peer = region.peers[0];
        let handle = Arc::new(RegionHandle::new(Arc::clone(&region), peer, (5, 6)));
        registry.insert(Arc::clone(&handle));
        registry.publish(
            &handle,
            ReadDelegate { region, term: 6, is_leader: true, merging: false, leader: Some(peer) },
        );
        handle
    }

    fn grant_lease(handle: &RegionHandle) {
        let leases = StoreLeases::new(StoreId(1), LEASE_MAX, MonotonicClock::system(), 0);
        handle.lease.set_voters(&leases, &handle.delegate().region);
        handle.lease.set_enabled(true);
    }

    fn ctx(region: &metapb::Region) -> kvrpcpb::Context {
        kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(region.peers[0]),
            ..Default::default()
        }
    }

    #[test]
    fn read_that_accepts_any_state_is_not_noted() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let r = region(1, "", "", 3);
        let handle = insert_leader(&registry, Arc::clone(&r));
        for (index, is_noted) in [(None, true), (Some(0), false), (Some(5), true)] {
            let read_index = index.map(|index| kvrpcpb::RegionReadIndex { index, ..Default::default() });
            assert!(registry.check(&kvrpcpb::Context { replica_read: true, read_index, ..ctx(&r) }).is_ok());
            assert_eq!(handle.take_replica_read(), is_noted, "{index:?}");
        }
    }

    #[test]
    fn request_checks_run_in_order() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let r = region(1, "", "", 3);
        let handle = insert_leader(&registry, Arc::clone(&r));
        let valid_ctx = ctx(&r);
        assert!(registry.check(&valid_ctx).is_ok());
        let error_with = |change: fn(&mut kvrpcpb::Context)| {
            let mut ctx = valid_ctx.clone();
            change(&mut ctx);
            registry.check(&ctx).err().unwrap()
        };
        assert!(error_with(|c| c.region_id = 9).region_not_found.is_some());
        assert!(
            error_with(|c| c.peer = Some(metapb::Peer { id: 7, store_id: 2, ..Default::default() }))
                .store_not_match
                .is_some()
        );
        assert!(
            error_with(|c| c.peer = Some(metapb::Peer { id: 7, store_id: 1, ..Default::default() }))
                .mismatch_peer_id
                .is_some()
        );
        assert!(error_with(|c| c.term = 4).stale_command.is_some());
        for version in [2, 4] {
            let mut ctx = valid_ctx.clone();
            ctx.region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version });
            assert!(registry.check(&ctx).err().unwrap().epoch_not_match.is_some());
        }
        registry.publish(
            &handle,
            ReadDelegate { region: r, term: 7, is_leader: false, merging: false, leader: None },
        );
        assert!(
            error_with(|c| c.region_epoch = None).not_leader.is_some(),
            "leadership comes before the epoch"
        );
    }

    #[test]
    fn split_updates_ranges_and_epoch_error_lists_siblings() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let parent = insert_leader(&registry, region(1, "", "", 1));
        let new = ReadDelegate {
            region: region(1, "m", "", 2),
            term: 6,
            is_leader: true,
            merging: false,
            leader: None,
        };
        registry.publish(&parent, new);
        insert_leader(&registry, region(2, "", "m", 2));
        assert_eq!(registry.by_key(b"a").unwrap().region_id, RegionId(2));
        assert_eq!(registry.by_key(b"m").unwrap().region_id, RegionId(1));
        assert_eq!(registry.by_key(b"").unwrap().region_id, RegionId(2));
        let error = registry.check_version(1, &parent.delegate().region).unwrap_err();
        let ids: Vec<u64> = error.epoch_not_match.unwrap().current_regions.iter().map(|r| r.id).collect();
        assert_eq!(ids, [1, 2]);
        assert_eq!(registry.all().len(), 2);
    }

    #[test]
    fn watched_region_reports_its_next_entries_once() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let handle = insert_leader(&registry, region(1, "", "", 1));
        let version = registry.peers_version();
        let applied = Arc::<AppliedRegions>::default();
        assert!(!handle.watch_applied(4, &applied) && handle.watch_applied(5, &applied));
        handle.set_applied(6, 6);
        handle.set_applied(7, 6);
        assert_eq!(*applied.lock(), [RegionId(1)]);
        assert_eq!(registry.peers_version(), version);
        registry.remove(&handle);
        assert_ne!(registry.peers_version(), version);
    }

    #[test]
    fn lease_of_a_later_term_does_not_confirm_an_earlier_state() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let handle = insert_leader(&registry, region(1, "", "", 1));
        let earlier = handle.delegate();
        let region = Arc::clone(&earlier.region);
        registry.publish(
            &handle,
            ReadDelegate { region, term: 8, is_leader: true, merging: false, leader: None },
        );
        grant_lease(&handle);
        assert!(!registry.has_valid_lease(&handle, &earlier));
    }

    #[test]
    fn lease_requires_applied_entry_of_current_term() {
        let registry = Registry::new(StoreId(1), MonotonicClock::system(), 0);
        let handle = insert_leader(&registry, region(1, "", "", 1));
        assert!(!registry.has_valid_lease(&handle, &handle.delegate()));
        grant_lease(&handle);
        assert!(registry.has_valid_lease(&handle, &handle.delegate()));
        handle.set_applied(9, 5);
        assert!(!registry.has_valid_lease(&handle, &handle.delegate()), "not applied in this term yet");
        handle.set_applied(9, 6);
        assert!(registry.has_valid_lease(&handle, &handle.delegate()));
        handle.lease.set_enabled(false);
        assert!(!registry.has_valid_lease(&handle, &handle.delegate()));
    }
}
