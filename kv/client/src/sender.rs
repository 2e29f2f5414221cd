//! Region request sender: routes requests to region leaders and handles region errors by updating the cache,
//! backing off and retrying.
//!
//! A store whose disk hangs keeps its connections, but does not respond. A slow request is therefore given up
//! if PD reports that another store has taken over, and only then: it may just be long, or all disks may
//! hang.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use rutile_base::future::{MaybeReady, boxed};
use rutile_proto::ids::{ClusterId, PeerId, RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{Context, GetLockWaitInfoRequest, WaitForEntry};
use rutile_proto::{errorpb, metapb, pdpb};

use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result, TransportError};
use crate::liveness::Liveness;
use crate::pd_client::PdClient;
use crate::random;
use crate::read_from::{AvoidedStores, ReadFrom};
use crate::region_cache::{Region, RegionCache};
use crate::transport::{StoreRequest, StoreResponse, StoreRpc, Transport};
use crate::tso::TsoBatcher;

/// Time that a store has to report its lock waits.
const LOCK_WAITS_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a slow request asks PD whether its store has been replaced.
const REPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of times that the limit of a slow request doubles at most.
const LIMIT_DOUBLINGS_MAX: u32 = 6;
/// Time for which a replaced store is skipped. Each region that is still cached with it would cost another
/// slow request.
const REPLACED_AVOID_DURATION: Duration = Duration::from_secs(30);

/// Access to the cluster for the upper layers: timestamps, the region cache and requests to regions.
pub struct ClusterHandle {
    transport: Arc<dyn Transport>,
    pd: PdClient,
    tso: TsoBatcher,
    regions: RegionCache,
    avoided: AvoidedStores,
    pub(crate) liveness: Arc<Liveness>,
}

/// Outcome of a request to a region.
pub enum SendOutcome<T> {
    /// The region responded.
    Response(T),
    /// The region moved or changed its leader. The backoff has already elapsed; locate the keys again and
    /// retry.
    Relocate,
}

impl<T> SendOutcome<T> {
    /// Maps the response.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> SendOutcome<U> {
        match self {
            SendOutcome::Response(response) => SendOutcome::Response(f(response)),
            SendOutcome::Relocate => SendOutcome::Relocate,
        }
    }
}

/// The outcome of one of several concurrent requests, and its backoff afterwards.
pub(crate) type Sent<R> = (Result<SendOutcome<<R as StoreRpc>::Response>>, Backoff);

/// The requests that go to a store as one.
struct StoreCall<'a> {
    store: StoreId,
    /// The region of each request, with its position among the requests for all stores.
    regions: Vec<(usize, &'a Arc<Region>)>,
    requests: Vec<StoreRequest>,
}

/// The action to take for a region error.
#[derive(Debug, PartialEq)]
enum RegionErrorAction {
    /// Switch to the given leader.
    SwitchLeader(metapb::Peer),
    /// Cache the given current regions.
    UpdateRegions(Vec<metapb::Region>),
    /// Evict the stale region from the cache.
    Invalidate,
    /// The leader is unknown; try another peer.
    NextPeer,
    /// The region is correct but temporarily unavailable; back off.
    Wait { kind: BackoffKind, hint_ms: u64 },
    /// The store does not know whether it executed the request.
    Undetermined,
    /// The error is not retryable.
    Fail,
}

/// The reason why a request produced no response.
enum SendFailure {
    Region(Box<errorpb::Error>),
    Transport(TransportError),
}

/// Returns a response, or the region error in it.
fn check_region<R: StoreRpc>(mut response: R::Response) -> std::result::Result<R::Response, SendFailure> {
    match R::take_region_error(&mut response) {
        Some(error) => Err(SendFailure::Region(error)),
        None => Ok(response),
    }
}

/// Returns the response in the result of a call to `store`, or why there is none. Fails if it is of another kind.
fn check_response<R: StoreRpc>(
    store: StoreId,
    result: std::result::Result<StoreResponse, TransportError>,
) -> Result<std::result::Result<R::Response, SendFailure>> {
    match result.map(R::from_response) {
        Ok(Some(response)) => Ok(check_region::<R>(response)),
        Ok(None) => Err(Error::Protocol(format!("store {store} returned a mismatched response"))),
        Err(error) => Ok(Err(SendFailure::Transport(error))),
    }
}

/// Chooses the action for a region error, without I/O.
fn classify_region_error(error: &mut errorpb::Error) -> RegionErrorAction {
    if let Some(not_leader) = error.not_leader.as_mut() {
        return match not_leader.leader.take().filter(|p| p.id() != PeerId::UNSET) {
            Some(peer) => RegionErrorAction::SwitchLeader(peer),
            None => RegionErrorAction::NextPeer,
        };
    }
    if let Some(e) = error.epoch_not_match.as_mut() {
        return if e.current_regions.is_empty() {
            RegionErrorAction::Invalidate
        } else {
            RegionErrorAction::UpdateRegions(std::mem::take(&mut e.current_regions))
        };
    }
    if let Some(busy) = error.server_is_busy.as_ref() {
        return RegionErrorAction::Wait { kind: BackoffKind::ServerBusy, hint_ms: busy.backoff_ms };
    }
    if error.undetermined_result.is_some() {
        return RegionErrorAction::Undetermined;
    }
    if error.raft_entry_too_large.is_some()
        || error.disk_full.is_some()
        || error.data_lost
        || error.flashback_in_progress.is_some()
        || error.flashback_not_prepared.is_some()
    {
        return RegionErrorAction::Fail;
    }
    if error.max_timestamp_not_synced.is_some()
        || error.read_index_not_ready.is_some()
        || error.proposal_in_merging_mode.is_some()
        || error.data_is_not_ready.is_some()
        || error.recovery_in_progress.is_some()
    {
        return RegionErrorAction::Wait { kind: BackoffKind::RegionMiss, hint_ms: 0 };
    }
    RegionErrorAction::Invalidate
}

/// The role in which a replica receives a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplicaRole {
    Leader,
    /// Any replica, for a follower read or a stale read.
    Reader,
}

/// Returns whether PD reports that the replica on `store` can no longer play `role`.
fn is_replaced(report: &pdpb::GetRegionResponse, store: StoreId, role: ReplicaRole) -> bool {
    match role {
        ReplicaRole::Leader => {
            report.leader.is_some_and(|leader| leader.id() != PeerId::UNSET && leader.store_id() != store)
        }
        ReplicaRole::Reader => {
            report.down_peers.iter().any(|down| down.peer.is_some_and(|peer| peer.store_id() == store))
        }
    }
}

impl ClusterHandle {
    /// Creates a handle on top of a transport.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        let pd = PdClient::new(transport.clone());
        ClusterHandle {
            tso: TsoBatcher::new(transport.clone()),
            regions: RegionCache::new(pd.clone()),
            avoided: AvoidedStores::default(),
            liveness: Arc::default(),
            pd,
            transport,
        }
    }

    /// Returns the cluster id.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.transport.cluster_id()
    }

    /// Returns the transport.
    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Returns the lock waits on the `stores` that respond, one entry per waiter and blocker.
    pub async fn lock_waits(&self, stores: Vec<StoreId>) -> Vec<WaitForEntry> {
        let mut calls = Vec::with_capacity(stores.len());
        for store in stores {
            let request = StoreRequest::GetLockWaitInfo(GetLockWaitInfoRequest::default());
            calls.push(tokio::time::timeout(LOCK_WAITS_TIMEOUT, self.transport.store(store, request)));
        }
        let mut waits = Vec::new();
        for response in futures::future::join_all(calls).await {
            if let Ok(Ok(StoreResponse::GetLockWaitInfo(response))) = response {
                waits.extend(response.entries);
            }
        }
        waits
    }

    /// Returns the PD client.
    #[must_use]
    pub fn pd(&self) -> &PdClient {
        &self.pd
    }

    /// Returns the region cache.
    #[must_use]
    pub fn regions(&self) -> &RegionCache {
        &self.regions
    }

    /// Returns a new timestamp.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.tso.get().await
    }

    /// Returns a unique and recent timestamp without waiting, and the time of its request. It may precede
    /// earlier commits.
    pub(crate) fn try_recent_timestamp(&self) -> Option<(Timestamp, std::time::Instant)> {
        self.tso.try_get_recent()
    }

    /// Returns a new timestamp that exceeds the timestamps of all earlier commits. A store may have derived a
    /// commit timestamp that equals PD's next timestamp, so PD's next timestamp is skipped. For example,
    /// after a read at 100 a store can commit at 101, and this method returns at least 102.
    pub(crate) async fn commit_timestamp(&self) -> Result<Timestamp> {
        self.tso.get_largest(2).await
    }

    /// Returns the region that contains `pd_key`, retrying while PD knows none.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable or the backoff budget is exhausted.
    pub async fn locate(&self, pd_key: &[u8], backoff: &mut Backoff) -> Result<Arc<Region>> {
        loop {
            match self.regions.locate(pd_key).await {
                Err(error @ Error::RegionUnavailable { .. }) => {
                    backoff.wait(BackoffKind::RegionMiss, error).await?;
                }
                result => return result,
            }
        }
    }

    /// Returns the region that contains the keys just below `pd_end`, retrying while PD knows none.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable or the backoff budget is exhausted.
    pub async fn locate_before(&self, pd_end: &[u8], backoff: &mut Backoff) -> Result<Arc<Region>> {
        loop {
            match self.regions.locate_before(pd_end).await {
                Err(error @ Error::RegionUnavailable { .. }) => {
                    backoff.wait(BackoffKind::RegionMiss, error).await?;
                }
                result => return result,
            }
        }
    }

    /// Groups items by the region of their keys, preserving their order within each region.
    ///
    /// # Errors
    ///
    /// Fails if a region cannot be located.
    pub async fn group_by_region<T>(
        &self,
        items: Vec<T>,
        pd_key: impl Fn(&T, &mut Vec<u8>),
        backoff: &mut Backoff,
    ) -> Result<Vec<(Arc<Region>, Vec<T>)>> {
        let mut groups: Vec<(Arc<Region>, Vec<T>)> = Vec::new();
        let mut key = Vec::new();
        let mut items_left = items.len();
        for item in items {
            key.clear();
            pd_key(&item, &mut key);
            let group_index = match groups.iter().rposition(|(region, _)| region.contains(&key)) {
                Some(index) => index,
                None => {
                    groups.push((self.locate(&key, backoff).await?, Vec::with_capacity(items_left)));
                    groups.len() - 1
                }
            };
            groups[group_index].1.push(item);
            items_left -= 1;
        }
        Ok(groups)
    }

    /// Sends one request to a region's leader. On a region or transport error, it updates the cache, backs
    /// off and returns `Relocate`.
    ///
    /// The error path is boxed, because this future's size adds to that of all its callers.
    ///
    /// # Errors
    ///
    /// Fails if the backoff budget is exhausted, the region error is not retryable or the response is
    /// mismatched.
    pub async fn send<R: StoreRpc>(
        &self,
        region: &Arc<Region>,
        mut request: R,
        adjust: impl FnOnce(&mut Context),
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<R::Response>> {
        let store = self.leader_store(region, backoff)?;
        let mut context = self.leader_context(region);
        adjust(&mut context);
        request.set_context(context);
        match self.call_store(region, store, ReplicaRole::Leader, request, backoff).await? {
            Ok(response) => {
                self.avoided.remove(store);
                Ok(SendOutcome::Response(response))
            }
            Err(failure) => Box::pin(self.on_failure(region, store, failure, backoff)).await,
        }
    }

    /// Like [`ClusterHandle::send`], for the prewrites or the commits of one transaction to several regions. If
    /// they `are_small`, each store gets [one request](Transport::store_together). Returns the outcomes in order,
    /// each with its own copy of `backoff`.
    pub(crate) async fn send_all<R: StoreRpc>(
        &self,
        requests: Vec<(&Arc<Region>, R)>,
        are_small: bool,
        adjust: impl Fn(&mut Context),
        backoff: &Backoff,
    ) -> Vec<Sent<R>> {
        let mut outcomes = Vec::with_capacity(requests.len());
        let mut calls: Vec<StoreCall<'_>> = Vec::new();
        for (position, (region, mut request)) in requests.into_iter().enumerate() {
            let store = match self.leader_store(region, backoff) {
                Ok(store) => store,
                Err(error) => {
                    outcomes.push((position, (Err(error), backoff.clone())));
                    continue;
                }
            };
            let mut context = self.leader_context(region);
            adjust(&mut context);
            request.set_context(context);
            let shared = calls.iter().position(|call| are_small && call.store == store);
            let at = shared.unwrap_or_else(|| {
                calls.push(StoreCall { store, regions: Vec::new(), requests: Vec::new() });
                calls.len() - 1
            });
            calls[at].regions.push((position, region));
            calls[at].requests.push(request.into_request());
        }
        let calls = calls.into_iter().map(|call| self.send_to_store::<R>(call, backoff.clone()));
        outcomes.extend(join_all(calls).await.into_iter().flatten());
        outcomes.sort_unstable_by_key(|(position, _)| *position);
        outcomes.into_iter().map(|(_, sent)| sent).collect()
    }

    /// Makes one call of [`ClusterHandle::send_all`]. The regions that fail back off concurrently.
    async fn send_to_store<R: StoreRpc>(
        &self,
        call: StoreCall<'_>,
        mut backoff: Backoff,
    ) -> Vec<(usize, Sent<R>)> {
        let StoreCall { store, regions, requests } = call;
        // A store that hangs loses all of its leaders, so it is enough to watch one.
        let call = self.transport.store_together(store, requests).map(Ok).boxed();
        let results =
            self.unless_replaced(regions[0].1, store, ReplicaRole::Leader, &mut backoff, call).await;
        let results = results.unwrap_or_else(|error| vec![Err(error); regions.len()]);
        assert_eq!(results.len(), regions.len(), "each request has a result");
        let conclude = |((position, region), result): ((usize, _), std::result::Result<_, _>)| {
            let mut backoff = backoff.clone();
            async move {
                let outcome = match check_response::<R>(store, result) {
                    Ok(Ok(response)) => {
                        self.avoided.remove(store);
                        Ok(SendOutcome::Response(response))
                    }
                    Ok(Err(failure)) => Box::pin(self.on_failure(region, store, failure, &mut backoff)).await,
                    Err(error) => Err(error),
                };
                (position, (outcome, backoff))
            }
        };
        join_all(regions.into_iter().zip(results).map(conclude)).await
    }

    /// Returns the store to which a request for a region's leader goes.
    fn leader_store(&self, region: &Arc<Region>, backoff: &Backoff) -> Result<StoreId> {
        // A store that is cut off takes seconds to fail again, while another replica names the leader at
        // once.
        if let Some(store) = region.leader_store().filter(|store| self.avoided.contains(*store))
            && !backoff.was_redirected()
        {
            region.switch_from_store(store);
        }
        region.leader_store().ok_or_else(|| {
            self.regions.invalidate(region);
            Error::Protocol(format!("region {} has a peer without a store", region.id()))
        })
    }

    /// Updates the cache and backs off after a request to a leader has failed.
    async fn on_failure<T>(
        &self,
        region: &Arc<Region>,
        store: StoreId,
        failure: SendFailure,
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<T>> {
        match failure {
            SendFailure::Region(error) => self.on_region_error(region, *error, backoff).await?,
            SendFailure::Transport(error) => self.on_transport_error(region, store, error, backoff).await?,
        }
        Ok(SendOutcome::Relocate)
    }

    fn leader_context(&self, region: &Region) -> Context {
        Context { lease_id: self.liveness.own().get(), ..region.context() }
    }

    /// Returns the response of a region's leader, if that runs in this process and serves the request without
    /// waiting. Otherwise the request has left no lock, and is still to be [sent](ClusterHandle::send).
    pub(crate) fn call_local_leader<R: StoreRpc>(
        &self,
        region: &Region,
        request: &mut R,
    ) -> Option<R::Response> {
        let context = self.leader_context(region);
        let store = self.transport.in_process(context.peer?.store_id())?;
        request.set_context(context);
        check_region::<R>(request.call_local(store)?.ready()?).ok()
    }

    /// Passes a request that has its context to one store, as a function call if possible.
    async fn call_store<R: StoreRpc>(
        &self,
        region: &Region,
        store: StoreId,
        role: ReplicaRole,
        request: R,
        backoff: &mut Backoff,
    ) -> Result<std::result::Result<R::Response, SendFailure>> {
        if let Some(call) = self.transport.in_process(store).and_then(|local| request.call_local(local)) {
            let rest = match call {
                MaybeReady::Ready(response) => return Ok(check_region::<R>(response)),
                MaybeReady::Waiting(rest) => Box::pin(rest.map(Ok)),
            };
            let result = self.unless_replaced(region, store, role, backoff, rest).await;
            return Ok(result.map_err(SendFailure::Transport).and_then(check_region::<R>));
        }
        let call = self.transport.store(store, request.into_request());
        check_response::<R>(store, self.unless_replaced(region, store, role, backoff, call).await)
    }

    /// Awaits `call` to `store`. If it is slow and the store has been replaced, it fails as if its response
    /// were lost.
    pub(crate) async fn unless_replaced<T>(
        &self,
        region: &Region,
        store: StoreId,
        role: ReplicaRole,
        backoff: &mut Backoff,
        call: BoxFuture<'_, std::result::Result<T, TransportError>>,
    ) -> std::result::Result<T, TransportError> {
        let Some(limit) = self.transport.slow_request_limit() else { return call.await };
        // The limit grows, so that a long request completes although PD is out of date.
        let limit = limit * 2u32.pow(backoff.abandoned_requests(region.id()).min(LIMIT_DOUBLINGS_MAX));
        // The block delays the allocation and the timer, which a call that is ready at once does not need.
        let replaced = async { self.until_replaced(region, store, role, limit).await };
        tokio::select! {
            biased;
            result = call => result,
            () = replaced => {
                backoff.count_abandoned_request(region.id());
                self.avoided.add_for(store, REPLACED_AVOID_DURATION);
                Err(TransportError::unknown("the store does not respond, and has been replaced"))
            }
        }
    }

    /// Waits for `delay`, and then until PD reports that `store` has been replaced. Caches the region's new
    /// leader.
    fn until_replaced<'a>(
        &'a self,
        region: &'a Region,
        store: StoreId,
        role: ReplicaRole,
        delay: Duration,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            loop {
                // The region is looked up by key, because it may have been merged into another.
                let report = self.pd.try_region(region.start_key()).await.unwrap_or_default();
                if is_replaced(&report, store, role) {
                    if let Some(leader) = &report.leader {
                        region.set_leader(leader);
                    }
                    return;
                }
                tokio::time::sleep(REPLACEMENT_POLL_INTERVAL).await;
            }
        })
    }

    /// Sends one read to the replica chosen by `from`, and falls back to the leader with `send` if that
    /// replica cannot serve it.
    ///
    /// # Errors
    ///
    /// Fails if the backoff budget is exhausted, the region error is not retryable or the response is
    /// mismatched.
    pub async fn read<R: StoreRpc>(
        &self,
        region: &Arc<Region>,
        request: R,
        from: ReadFrom,
        adjust: impl Fn(&mut Context),
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<R::Response>> {
        if let Some(peer) = from.choose(region, &self.avoided, || self.transport.local_store())
            && let Some(store) = peer.store_id().if_set()
        {
            let mut context = Context { peer: Some(*peer), ..region.context() };
            from.set_flags(&mut context);
            adjust(&mut context);
            let mut for_replica = request.clone();
            for_replica.set_context(context);
            let call = boxed(|| self.call_store(region, store, ReplicaRole::Reader, for_replica, backoff));
            let failure = match call.await? {
                Ok(response) => return Ok(SendOutcome::Response(response)),
                Err(failure) => failure,
            };
            match failure {
                SendFailure::Region(error) if error.epoch_not_match.is_some() => {
                    self.on_region_error(region, *error, backoff).await?;
                    return Ok(SendOutcome::Relocate);
                }
                // The replica is missing or not ready; fall back to the leader.
                SendFailure::Region(_) => {}
                SendFailure::Transport(_) => {
                    self.transport.invalidate_store(store);
                    self.avoided.add(store);
                }
            }
        }
        self.send(region, request, adjust, backoff).await
    }

    /// Sends a single-key request to the leader, retrying until the key's region responds.
    ///
    /// # Errors
    ///
    /// Fails if the backoff budget is exhausted or the error is not retryable.
    pub async fn call<R: StoreRpc>(
        &self,
        pd_key: &[u8],
        request: &R,
        adjust: impl Fn(&mut Context),
        backoff: &mut Backoff,
    ) -> Result<R::Response> {
        loop {
            let region = self.locate(pd_key, backoff).await?;
            if let SendOutcome::Response(response) =
                self.send(&region, request.clone(), &adjust, backoff).await?
            {
                return Ok(response);
            }
        }
    }

    /// Updates the region cache after a region error and backs off accordingly.
    ///
    /// # Errors
    ///
    /// Fails if the backoff budget is exhausted or the region error is not retryable.
    pub fn on_region_error<'a>(
        &'a self,
        region: &'a Arc<Region>,
        mut error: errorpb::Error,
        backoff: &'a mut Backoff,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            backoff.outlast_stall(&*self.transport);
            let failure = to_client_error(region.id(), &error);
            match classify_region_error(&mut error) {
                RegionErrorAction::SwitchLeader(peer) => {
                    if !region.set_leader(&peer) {
                        self.regions.invalidate(region);
                    }
                    backoff.wait(BackoffKind::UpdateLeader, failure).await
                }
                RegionErrorAction::NextPeer => {
                    backoff.wait(BackoffKind::RegionMiss, failure).await?;
                    if !region.try_next_peer() {
                        self.regions.invalidate(region);
                    }
                    Ok(())
                }
                RegionErrorAction::UpdateRegions(current) => {
                    if self.regions.on_epoch_not_match(region, current) {
                        return backoff.wait(BackoffKind::UpdateLeader, failure).await;
                    }
                    backoff.wait(BackoffKind::RegionMiss, failure).await?;
                    self.regions.invalidate(region);
                    Ok(())
                }
                RegionErrorAction::Invalidate => {
                    self.regions.invalidate(region);
                    backoff.wait(BackoffKind::RegionMiss, failure).await
                }
                RegionErrorAction::Wait { kind, hint_ms } => {
                    backoff.wait_at_least(kind, hint_ms, failure).await
                }
                RegionErrorAction::Undetermined => {
                    backoff.set_maybe_executed();
                    backoff.wait(BackoffKind::RegionMiss, failure).await
                }
                RegionErrorAction::Fail => Err(failure),
            }
        })
    }

    /// Drops the connection and routing information for an unresponsive store, and backs off.
    pub(crate) async fn on_transport_error(
        &self,
        region: &Arc<Region>,
        store: StoreId,
        error: TransportError,
        backoff: &mut Backoff,
    ) -> Result<()> {
        if error.maybe_executed {
            backoff.set_maybe_executed();
        }
        self.transport.invalidate_store(store);
        self.avoided.add(store);
        backoff.outlast_stall(&*self.transport);
        backoff.wait(BackoffKind::Rpc, Error::Store { store: store.get(), message: error.message }).await?;
        // Another peer may be the leader by now. Occasionally reload the region, because PD may already know.
        if !region.switch_from_store(store) || random::in_range(0..=3) == 0 {
            self.regions.invalidate(region);
        }
        Ok(())
    }
}

fn to_client_error(region: RegionId, error: &errorpb::Error) -> Error {
    if let Some(e) = error.raft_entry_too_large.as_ref() {
        return Error::EntryTooLarge { region: Some(region.get()), size_bytes: e.entry_size };
    }
    let message = match error {
        e if !e.message.is_empty() => e.message.clone(),
        e if e.not_leader.is_some() => "not leader".to_owned(),
        e if e.epoch_not_match.is_some() => "epoch does not match".to_owned(),
        e if e.disk_full.is_some() => "disk full".to_owned(),
        _ => format!("{error:?}"),
    };
    match error.disk_full {
        Some(_) => Error::DiskFull { region: region.get(), message },
        None => Error::RegionUnavailable { region: Some(region.get()), message },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;
    use rutile_proto::kvrpcpb::{GetRequest, GetResponse};

    use super::*;
    use crate::transport::{PdRequest, PdResponse};

    fn peer_on(store_id: u64) -> metapb::Peer {
        metapb::Peer { id: 10 + store_id, store_id, ..Default::default() }
    }

    /// A cluster in which only store 3 responds. PD names store 1 as the leader twice, and then store 3.
    #[derive(Default)]
    struct HungLeader {
        lookups: AtomicU64,
    }

    #[async_trait]
    impl Transport for HungLeader {
        fn cluster_id(&self) -> ClusterId {
            ClusterId::new(1).unwrap()
        }

        async fn tso(&self, _: u32) -> Result<Timestamp, TransportError> {
            Ok(Timestamp(1))
        }

        async fn pd(&self, _: PdRequest) -> Result<PdResponse, TransportError> {
            let region = metapb::Region {
                id: 1,
                region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
                peers: (1..=3).map(peer_on).collect(),
                ..Default::default()
            };
            let leader = peer_on(if self.lookups.fetch_add(1, Ordering::SeqCst) < 2 { 1 } else { 3 });
            let report =
                pdpb::GetRegionResponse { region: Some(region), leader: Some(leader), ..Default::default() };
            Ok(PdResponse::GetRegion(report))
        }

        async fn store(&self, store: StoreId, _: StoreRequest) -> Result<StoreResponse, TransportError> {
            if store != StoreId(3) {
                std::future::pending::<()>().await;
            }
            Ok(StoreResponse::Get(GetResponse::default()))
        }

        fn slow_request_limit(&self) -> Option<Duration> {
            Some(Duration::from_millis(1))
        }
    }

    #[tokio::test]
    async fn slow_request_moves_to_the_new_leader() {
        let cluster = ClusterHandle::new(Arc::new(HungLeader::default()));
        let mut backoff = Backoff::new(Backoff::READ_MS);
        cluster.call(b"k", &GetRequest::default(), |_| (), &mut backoff).await.unwrap();
        assert!(backoff.maybe_executed());
        assert_eq!(backoff.abandoned_requests(RegionId(1)), 1);
    }

    #[test]
    fn store_is_replaced_only_if_pd_says_so() {
        let check = |leader: Option<metapb::Peer>, down: u64| {
            let down_peers = vec![pdpb::PeerStats { peer: Some(peer_on(down)), down_seconds: 3 }];
            let report = pdpb::GetRegionResponse { leader, down_peers, ..Default::default() };
            [ReplicaRole::Leader, ReplicaRole::Reader].map(|role| is_replaced(&report, StoreId(1), role))
        };
        assert_eq!(check(None, 3), [false, false]);
        assert_eq!(check(Some(metapb::Peer::default()), 3), [false, false]);
        assert_eq!(check(Some(peer_on(1)), 3), [false, false]);
        assert_eq!(check(Some(peer_on(2)), 3), [true, false]);
        assert_eq!(check(Some(peer_on(2)), 1), [true, true]);
    }

    #[test]
    fn region_errors_are_classified() {
        let peer = metapb::Peer { id: 7, store_id: 3, ..Default::default() };
        let not_leader = |leader| errorpb::Error {
            not_leader: Some(errorpb::NotLeader { region_id: 1, leader }),
            ..Default::default()
        };
        assert_eq!(classify_region_error(&mut not_leader(Some(peer))), RegionErrorAction::SwitchLeader(peer));
        assert_eq!(classify_region_error(&mut not_leader(None)), RegionErrorAction::NextPeer);
        assert_eq!(classify_region_error(&mut errorpb::Error::default()), RegionErrorAction::Invalidate);
        let stale = errorpb::Error { epoch_not_match: Some(Default::default()), ..Default::default() };
        assert_eq!(classify_region_error(&mut stale.clone()), RegionErrorAction::Invalidate);
        let busy = errorpb::ServerIsBusy { backoff_ms: 5, ..Default::default() };
        let mut busy = errorpb::Error { server_is_busy: Some(busy), ..Default::default() };
        assert_eq!(
            classify_region_error(&mut busy),
            RegionErrorAction::Wait { kind: BackoffKind::ServerBusy, hint_ms: 5 }
        );
        let mut unknown =
            errorpb::Error { undetermined_result: Some(Default::default()), ..Default::default() };
        assert_eq!(classify_region_error(&mut unknown), RegionErrorAction::Undetermined);
        let mut large =
            errorpb::Error { raft_entry_too_large: Some(Default::default()), ..Default::default() };
        assert_eq!(classify_region_error(&mut large), RegionErrorAction::Fail);
        let mut lost = errorpb::Error { data_lost: true, ..Default::default() };
        assert_eq!(classify_region_error(&mut lost), RegionErrorAction::Fail);
    }
}
