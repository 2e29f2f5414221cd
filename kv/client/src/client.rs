//! The client entry point. A process normally has one per cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::MemoryBudget;
use rutile_proto::ids::{ClusterId, LeaseId, StoreId, Timestamp};
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::{
    DeleteRangeRequest, KeySample, MvccGetByKeyRequest, MvccInfo, MvccWrite, Op, UnsafeDestroyRangeRequest,
    WaitForEntry,
};
use rutile_proto::liveness::STALL_SUSPECTED;
use rutile_proto::release::Release;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::grpc::GrpcTransport;
use crate::liveness::Lease;
use crate::pd_client::PdClient;
use crate::raw::{RawClient, RawOptions};
use crate::region_cache::Region;
use crate::sender::{ClusterHandle, SendOutcome};
use crate::transport::{StoreRequest, StoreResponse, Transport};
use crate::txn::{PreparedTransaction, PrivateKeys, Snapshot, Transaction, TxnCore, TxnOptions, gc};

/// Interval at which [`Client::timeout`] checks whether the cluster waits for its disks.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A client of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) core: Arc<TxnCore>,
}

impl Client {
    /// Creates a client on top of a transport.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Client { core: Arc::new(TxnCore::new(Arc::new(ClusterHandle::new(transport)))) }
    }

    /// Restores a prepared transaction from all its [parts](PreparedTransaction::part).
    ///
    /// # Errors
    ///
    /// Returns `Error::Protocol` if the parts are damaged.
    pub fn restore_prepared(&self, parts: Vec<Bytes>) -> Result<PreparedTransaction> {
        PreparedTransaction::decode(&self.core, parts)
    }

    /// Connects over gRPC, given PD addresses as `host:port`.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if no PD member responds with a cluster id.
    pub async fn connect(endpoints: &[String]) -> Result<Self> {
        Ok(Client::new(GrpcTransport::connect(endpoints).await?))
    }

    /// Returns a client for the same cluster with its own connections, so that its requests never queue
    /// behind others.
    #[must_use]
    pub fn with_dedicated_connections(&self) -> Client {
        let Some(transport) = self.core.cluster.transport().with_dedicated_connections() else {
            return self.clone();
        };
        let mut core = TxnCore::new(Arc::new(ClusterHandle::new(transport)));
        core.release = Arc::clone(&self.core.release);
        core.safe_point_lease = Arc::clone(&self.core.safe_point_lease);
        Client { core: Arc::new(core) }
    }

    /// Returns a client for the same cluster that stores the keys of `range` locally, charged to `budget`.
    /// See [`PrivateKeys`].
    #[must_use]
    pub fn with_private_range(
        &self,
        range: KeyRange,
        budget: Arc<MemoryBudget>,
    ) -> (Client, Arc<PrivateKeys>) {
        let private = Arc::new(PrivateKeys::new(range, budget));
        let core = TxnCore {
            copr_cache: Arc::clone(&self.core.copr_cache),
            cluster: Arc::clone(&self.core.cluster),
            resolver: Arc::clone(&self.core.resolver),
            active_ts: Arc::clone(&self.core.active_ts),
            safe_point_lease: Arc::clone(&self.core.safe_point_lease),
            page_limits: Arc::clone(&self.core.page_limits),
            lock_waits: Arc::clone(&self.core.lock_waits),
            release: Arc::clone(&self.core.release),
            private: Some(Arc::clone(&private)),
        };
        (Client { core: Arc::new(core) }, private)
    }

    /// Returns the cluster id.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.core.cluster.id()
    }

    /// Returns whether this process has a [local store](Transport::local_store).
    #[must_use]
    pub fn has_local_store(&self) -> bool {
        self.core.cluster.transport().local_store().is_some()
    }

    /// Returns the PD client.
    #[must_use]
    pub fn pd(&self) -> &PdClient {
        self.core.cluster.pd()
    }

    /// Fetches and caches the release that PD has enabled. Before the first call, the client assumes Rutile's
    /// stores of the [oldest compatible release](Release::OLDEST_COMPATIBLE), so on TiKV this must come
    /// first.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects the request.
    pub async fn refresh_release(&self) -> Result<Release> {
        let oldest = match Release::parse(&self.pd().members().await?.cluster_release) {
            Some(recorded) => recorded,
            // TiKV's PD stores no cluster release, and the stores may be Rutile or TiKV. It cannot refuse a
            // store that goes back, so no later release is enabled.
            None => {
                let stores = self.pd().all_stores().await?;
                let releases = stores.iter().map(|store| Release::from_store_version(&store.version));
                releases.min().unwrap_or(Release::FOREIGN).min(Release::OLDEST_COMPATIBLE)
            }
        };
        *self.core.release.write() = oldest;
        self.core.cluster.transport().set_release(oldest);
        Ok(oldest)
    }

    /// Returns the release whose requests PD and all stores accept, as of the last
    /// [`Client::refresh_release`].
    #[must_use]
    pub fn release(&self) -> Release {
        *self.core.release.read()
    }

    /// Takes a liveness lease, which the caller must [keep alive](Lease::keep_alive). Other clients with a
    /// lease then remove this client's locks soon after it fails, without waiting for their TTL.
    /// `predecessor` is the lease of a process that is known to be dead, and ends at once.
    ///
    /// Returns `None` on TiKV, which has no leases. It must follow [`Client::refresh_release`].
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects the request.
    ///
    /// # Panics
    ///
    /// Panics if the client already has a lease.
    pub async fn take_lease(&self, predecessor: Option<LeaseId>) -> Result<Option<Lease>> {
        if self.is_on_tikv() || !self.pd().members().await?.keeps_leases {
            return Ok(None);
        }
        let cluster = &self.core.cluster;
        let id = LeaseId(self.timestamp().await?.0);
        Lease::take(Arc::clone(&cluster.liveness), Arc::clone(cluster.transport()), id, predecessor)
            .await
            .map(Some)
    }

    /// Returns the client's liveness lease, if it has taken one.
    #[must_use]
    pub fn lease_id(&self) -> Option<LeaseId> {
        self.core.cluster.liveness.own().if_set()
    }

    /// Returns whether another client's liveness lease has ended, as of this client's last renewal.
    #[must_use]
    pub fn has_lease_ended(&self, lease: LeaseId) -> bool {
        self.core.cluster.liveness.has_ended(lease)
    }

    /// Returns whether this node's disk seems to hang. It should then renew no lease, so that other nodes can
    /// take over its work by the time that they have taken over its regions.
    #[must_use]
    pub fn suspects_local_stall(&self) -> bool {
        self.core.cluster.transport().local_stall() >= STALL_SUSPECTED
    }

    /// Makes this client and those derived from it wait for as long as the cluster's disks are stalled,
    /// instead of giving up as in an outage.
    pub fn wait_out_stalls(&self) {
        self.core.cluster.transport().wait_out_stalls();
    }

    /// Sets whether this client and those derived from it wait for as long as PD has no leader, instead of
    /// giving up.
    pub fn set_waits_for_pd_leader(&self, waits: bool) {
        self.core.cluster.transport().set_waits_for_pd_leader(waits);
    }

    /// Returns whether the cluster seems to be unavailable because of stalled disks.
    #[must_use]
    pub fn is_waiting_for_disks(&self) -> bool {
        self.core.cluster.transport().is_waiting_for_disks()
    }

    /// Awaits `work`, or returns `None` after `limit`. The limit starts again while the cluster waits for its
    /// disks.
    pub async fn timeout<F: Future>(&self, limit: Duration, work: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.sleep_outside_stalls(limit) => None,
        }
    }

    fn sleep_outside_stalls(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut deadline = Instant::now() + duration;
            while Instant::now() < deadline {
                tokio::time::sleep_until(deadline.min(Instant::now() + STALL_POLL_INTERVAL)).await;
                if self.is_waiting_for_disks() {
                    deadline = Instant::now() + duration;
                }
            }
        })
    }

    /// Returns whether some store is not a Rutile store, as of the last [`Client::refresh_release`]. None of
    /// Rutile's extensions to the protocol may be used then.
    #[must_use]
    pub fn is_on_tikv(&self) -> bool {
        self.core.is_on_tikv()
    }

    /// Takes the samples of keys accessed on a store since the previous call.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or returns an unexpected response.
    pub async fn take_key_samples(&self, store: StoreId) -> Result<Vec<KeySample>> {
        match self
            .core
            .cluster
            .transport()
            .store(store, StoreRequest::TakeKeySamples(Default::default()))
            .await
        {
            Ok(StoreResponse::TakeKeySamples(response)) => Ok(response.samples),
            Ok(_) => Err(Error::Protocol(format!("store {store} returned a mismatched response"))),
            Err(error) => Err(Error::Store { store: store.get(), message: error.message }),
        }
    }

    /// Returns a new timestamp, larger than any allocated before.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.core.cluster.timestamp().await
    }

    /// Returns a snapshot of the committed data at `ts`. With `Timestamp::MAX`, point gets read the latest
    /// version.
    #[must_use]
    pub fn snapshot(&self, ts: Timestamp) -> Snapshot {
        Snapshot::open(self.core.clone(), ts)
    }

    /// Keeps GC from passing `ts` and this client's open transactions and snapshots for `ttl_s` seconds, with
    /// a service safe point. A client has only one `service`. Without it, every read from TiKV costs a
    /// request to PD.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects a request.
    pub async fn hold_safe_point(&self, service: &str, ttl_s: u32, ts: Timestamp) -> Result<()> {
        let ts = self.core.active_ts.oldest().map_or(ts, |oldest| oldest.min(ts));
        self.core.safe_point_lease.hold(self.core.cluster.pd(), service, ttl_s, ts).await
    }

    /// Returns the lowest timestamp at which [`Client::hold_safe_point`] still protects a new snapshot.
    #[must_use]
    pub fn lowest_protected_timestamp(&self) -> Timestamp {
        self.core.safe_point_lease.floor()
    }

    /// Returns the oldest timestamp of this client's open transactions and snapshots.
    #[must_use]
    pub fn oldest_open_timestamp(&self) -> Option<Timestamp> {
        self.core.active_ts.oldest()
    }

    /// Removes the service safe point of [`Client::hold_safe_point`].
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects the request.
    pub async fn release_safe_point(&self, service: &str) -> Result<()> {
        self.core.safe_point_lease.release(self.core.cluster.pd(), service).await
    }

    /// Resolves the locks of all abandoned transactions that started at or before `safe_point`. This is the
    /// first phase of garbage collection. Returns the highest usable safe point: `safe_point`, or a timestamp
    /// just below the oldest live transaction.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable or a lock cannot be resolved.
    pub fn resolve_locks_for_gc(&self, safe_point: Timestamp) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(gc::resolve_locks_for_gc(&self.core, safe_point))
    }

    /// Begins a transaction.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the start timestamp cannot be obtained.
    pub async fn begin(&self, options: TxnOptions) -> Result<Transaction> {
        Transaction::begin(self.core.clone(), options).await
    }

    /// Returns a client for the raw (non-transactional) API.
    #[must_use]
    pub fn raw(&self, options: RawOptions) -> RawClient {
        RawClient::new(self.core.cluster.clone(), options)
    }

    /// Returns the regions that cover a range, in key order, each with its part of the range.
    ///
    /// # Errors
    ///
    /// Fails if a region cannot be located or has an invalid boundary.
    pub async fn regions(&self, range: &KeyRange) -> Result<Vec<(Arc<Region>, KeyRange)>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let mut parts = Vec::new();
        let mut rest = range.clone();
        while !rest.is_empty() {
            let region = self.core.cluster.locate(&txn_pd_key(&rest.start), &mut backoff).await?;
            let part = region.clip(&rest)?;
            let is_last = part.end == rest.end;
            rest.start = part.end.clone();
            parts.push((region, part));
            if is_last {
                break;
            }
        }
        Ok(parts)
    }

    /// Ends the transaction of another client, whose commit has chosen this `primary` key. Returns its commit
    /// timestamp, or `None` if it is rolled back. No request that is still on its way can change the outcome.
    ///
    /// # Errors
    ///
    /// Fails if the outcome is unknown, because a region stays unavailable or the commit record may have been
    /// garbage collected.
    pub async fn decide(&self, start_ts: Timestamp, primary: &Bytes) -> Result<Option<Timestamp>> {
        self.core.resolver.decide_in_doubt(start_ts, primary).await
    }

    /// Returns all values committed for a key since `since` that have not been garbage collected, newest
    /// first.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn values_since(&self, key: &[u8], since: Timestamp) -> Result<Vec<Bytes>> {
        let request = MvccGetByKeyRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let response = self.core.cluster.call(&txn_pd_key(key), &request, |_| (), &mut backoff).await?;
        if !response.error.is_empty() {
            return Err(Error::Protocol(response.error));
        }
        let MvccInfo { writes, values, .. } = response.info.unwrap_or_default();
        let puts = writes.into_iter().filter(|write| write.r#type() == Op::Put && write.commit_ts >= since.0);
        let value = |write: MvccWrite| {
            let long = values.iter().find(|value| value.start_ts == write.start_ts);
            long.map_or(write.short_value, |long| long.value.clone())
        };
        Ok(puts.map(value).collect())
    }

    /// Returns the lock waits on all stores, one entry per waiter and blocker. Stores that do not respond are
    /// skipped.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub fn lock_waits(&self) -> BoxFuture<'_, Result<Vec<WaitForEntry>>> {
        Box::pin(async move {
            let stores = self.pd().all_stores().await?;
            let ids = stores.iter().filter_map(|store| store.id().if_set()).collect();
            Ok(self.core.cluster.lock_waits(ids).await)
        })
    }

    /// Returns the statistics of the lock waits of this client's transactions.
    #[must_use]
    pub fn lock_wait_stats(&self) -> &crate::txn::LockWaitStats {
        &self.core.lock_waits
    }

    /// Deletes all versions and locks in a range, bypassing transactions and the GC safe point. Unlike
    /// [`Client::unsafe_destroy_range`], it goes through Raft, so it suits data that replicas may still be
    /// receiving.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable beyond the backoff budget or a store reports an error.
    pub async fn delete_range(&self, range: &KeyRange) -> Result<()> {
        let cluster = &self.core.cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut rest = range.clone();
        while !rest.is_empty() {
            let region = cluster.locate(&txn_pd_key(&rest.start), &mut backoff).await?;
            let part = region.clip(&rest)?;
            let request =
                DeleteRangeRequest { start_key: part.start, end_key: part.end.clone(), ..Default::default() };
            match cluster.send(&region, request, |_| (), &mut backoff).await? {
                SendOutcome::Relocate => {}
                SendOutcome::Response(response) if !response.error.is_empty() => {
                    return Err(Error::Protocol(response.error));
                }
                SendOutcome::Response(_) if part.end == rest.end => break,
                SendOutcome::Response(_) => rest.start = part.end,
            }
        }
        Ok(())
    }

    /// Deletes all versions in a range on every store, bypassing transactions. Use it only for data that is
    /// no longer read.
    ///
    /// # Errors
    ///
    /// Fails if PD or any store is unreachable, or a store reports an error. The other stores then still
    /// delete the range.
    pub fn unsafe_destroy_range<'a>(&'a self, range: &'a KeyRange) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut calls = Vec::new();
            for store in self.pd().all_stores().await? {
                calls.extend(store.id().if_set().map(|id| self.destroy_range_on(id, range)));
            }
            futures::future::join_all(calls).await.into_iter().collect::<Result<()>>()
        })
    }

    async fn destroy_range_on(&self, store: StoreId, range: &KeyRange) -> Result<()> {
        let request = UnsafeDestroyRangeRequest {
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            ..Default::default()
        };
        let call =
            self.core.cluster.transport().store(store, StoreRequest::UnsafeDestroyRange(request)).await;
        let message = match call {
            Ok(StoreResponse::UnsafeDestroyRange(response)) if response.error.is_empty() => return Ok(()),
            Ok(StoreResponse::UnsafeDestroyRange(response)) => response.error,
            Ok(_) => "mismatched response".to_owned(),
            Err(error) => error.message,
        };
        Err(Error::Store { store: store.get(), message })
    }
}
