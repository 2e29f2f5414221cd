//! The client: one per process and cluster.

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::codec;
use rutile_proto::coprocessor;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{
    KeySample, MvccGetByKeyRequest, MvccInfo, MvccWrite, Op, SplitRegionRequest, UnsafeDestroyRangeRequest,
};
use rutile_proto::release::{Feature, Release};

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::grpc::GrpcTransport;
use crate::pd_client::PdClient;
use crate::raw::{RawClient, RawOptions};
use crate::region_cache::Region;
use crate::sender::{Cluster, Sent};
use crate::transport::{StoreRequest, StoreResponse, Transport};
use crate::txn::{KeyRange, PrivateKeys, Snapshot, Transaction, TxnCore, TxnOptions, gc};

/// A client of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) core: Arc<TxnCore>,
}

impl Client {
    /// A client over a transport.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Client { core: Arc::new(TxnCore::new(Arc::new(Cluster::new(transport)))) }
    }

    /// Connects over gRPC, given addresses of placement drivers (`host:port`).
    pub async fn connect(endpoints: &[String]) -> Result<Self> {
        Ok(Client::new(GrpcTransport::connect(endpoints).await?))
    }

    /// A client of the same cluster with connections of its own: nothing that others do stands before it.
    #[must_use]
    pub fn apart(&self) -> Client {
        self.core.cluster.transport().apart().map_or_else(|| self.clone(), Client::new)
    }

    /// A client of the same cluster, except that keys of this range are its own: see [`PrivateKeys`].
    #[must_use]
    pub fn with_private_range(&self, range: KeyRange) -> (Client, Arc<PrivateKeys>) {
        let private = Arc::new(PrivateKeys::new(range));
        let core = TxnCore {
            results: Arc::clone(&self.core.results),
            cluster: Arc::clone(&self.core.cluster),
            resolver: Arc::clone(&self.core.resolver),
            open: Arc::clone(&self.core.open),
            release: Arc::clone(&self.core.release),
            private: Some(Arc::clone(&private)),
        };
        (Client { core: Arc::new(core) }, private)
    }

    /// The cluster.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.core.cluster.id()
    }

    /// The placement driver.
    #[must_use]
    pub fn pd(&self) -> &PdClient {
        self.core.cluster.pd()
    }

    /// Finds out which release all members have. Until then they are taken for Rutile's first.
    pub async fn learn_release(&self) -> Result<Release> {
        let stores = self.pd().all_stores().await?;
        // PD keeps none, and its stores may be of any make.
        let kept = Release::parse(&self.pd().members().await?.cluster_release);
        let oldest = stores.iter().map(|store| Release::of_store(&store.version)).chain(kept).min();
        let oldest = oldest.unwrap_or(Release::FOREIGN);
        *self.core.release.write() = oldest;
        Ok(oldest)
    }

    /// Whether all members know something, as of the last [`Client::learn_release`].
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.core.has(feature)
    }

    /// Which keys of a store were used since somebody asked last.
    pub async fn take_key_samples(&self, store: StoreId) -> Result<Vec<KeySample>> {
        match self
            .core
            .cluster
            .transport()
            .store(store, StoreRequest::TakeKeySamples(Default::default()))
            .await
        {
            Ok(StoreResponse::TakeKeySamples(answer)) => Ok(answer.samples),
            Ok(_) => Err(Error::Protocol(format!("store {store} answered another request"))),
            Err(error) => Err(Error::Store { store, message: error.message }),
        }
    }

    /// A fresh timestamp, larger than any given out before.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.core.cluster.timestamp().await
    }

    /// The committed data as of `ts`; `Timestamp::MAX` reads the newest version of single keys.
    #[must_use]
    pub fn snapshot(&self, ts: Timestamp) -> Snapshot {
        Snapshot::open(self.core.clone(), ts)
    }

    /// The oldest timestamp that a transaction or snapshot of this client reads at.
    #[must_use]
    pub fn oldest_open_ts(&self) -> Option<Timestamp> {
        self.core.open.oldest()
    }

    /// Finishes all transactions that began at or before `safe_point` and are gone: the first half of garbage
    /// collection. Answers the safe point that this makes possible: `safe_point`, or a timestamp below the oldest of
    /// them that still lives.
    pub async fn finish_transactions(&self, safe_point: Timestamp) -> Result<Timestamp> {
        gc::finish_transactions(&self.core, safe_point).await
    }

    /// Begins a transaction.
    pub async fn begin(&self, options: TxnOptions) -> Result<Transaction> {
        Transaction::begin(self.core.clone(), options).await
    }

    /// Raw access.
    #[must_use]
    pub fn raw(&self, options: RawOptions) -> RawClient {
        RawClient::new(self.core.cluster.clone(), options)
    }

    /// The regions of a range, in key order, and the part of the range in each.
    pub async fn regions(&self, range: &KeyRange) -> Result<Vec<(Arc<Region>, KeyRange)>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let mut parts = Vec::new();
        let mut rest = range.clone();
        while !rest.is_empty() {
            let region = self.core.cluster.locate(&txn_pd_key(&rest.start), &mut backoff).await?;
            let bound = match region.end_key() {
                end if end.is_empty() => Bytes::new(),
                end => codec::decode_bytes_exact(end).map(Bytes::from).map_err(|_| {
                    Error::Protocol(format!("region {} has a bound that is no key", region.id()))
                })?,
            };
            if bound.is_empty() || (!rest.end.is_empty() && rest.end <= bound) {
                parts.push((region, rest));
                break;
            }
            parts.push((region, KeyRange::new(rest.start, bound.clone())));
            rest.start = bound;
        }
        Ok(parts)
    }

    /// One call of pushed-down computation to a region. `None`: the region moved, look the ranges up again. Locks
    /// in the answer are the caller's business (see [`Snapshot`]).
    pub async fn coprocessor(
        &self,
        region: &Arc<Region>,
        request: coprocessor::Request,
        backoff: &mut Backoff,
    ) -> Result<Option<coprocessor::Response>> {
        match self.core.cluster.send(region, request, |_| (), backoff).await? {
            Sent::Answer(answer) => Ok(Some(answer)),
            Sent::Relocate => Ok(None),
        }
    }

    /// All values that a key has had since `since`, as far as they are kept, newest first.
    pub async fn values_since(&self, key: &[u8], since: Timestamp) -> Result<Vec<Bytes>> {
        let request = MvccGetByKeyRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let answer = self.core.cluster.call(&txn_pd_key(key), &request, |_| (), &mut backoff).await?;
        if !answer.error.is_empty() {
            return Err(Error::Protocol(answer.error));
        }
        let MvccInfo { writes, values, .. } = answer.info.unwrap_or_default();
        let puts = writes.into_iter().filter(|write| write.r#type() == Op::Put && write.commit_ts >= since.0);
        let value = |write: MvccWrite| {
            let long = values.iter().find(|value| value.start_ts == write.start_ts);
            long.map_or(write.short_value, |long| long.value.clone())
        };
        Ok(puts.map(value).collect())
    }

    /// Makes `key` the first key of a region.
    pub async fn split_region(&self, key: &[u8]) -> Result<()> {
        let request =
            SplitRegionRequest { split_keys: vec![Bytes::copy_from_slice(key)], ..Default::default() };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        self.core.cluster.call(&txn_pd_key(key), &request, |_| (), &mut backoff).await.map(drop)
    }

    /// Deletes every version of a range's keys on every store, at once and without transactions: for data that
    /// nobody reads any more.
    pub async fn unsafe_destroy_range(&self, range: &KeyRange) -> Result<()> {
        for store in self.pd().all_stores().await? {
            let Some(id) = store.id().if_set() else { continue };
            let request = UnsafeDestroyRangeRequest {
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                ..Default::default()
            };
            let call =
                self.core.cluster.transport().store(id, StoreRequest::UnsafeDestroyRange(request)).await;
            let message = match call {
                Ok(StoreResponse::UnsafeDestroyRange(answer)) if answer.error.is_empty() => continue,
                Ok(StoreResponse::UnsafeDestroyRange(answer)) => answer.error,
                Ok(_) => "answered another request".to_owned(),
                Err(error) => error.message,
            };
            return Err(Error::Store { store: id, message });
        }
        Ok(())
    }
}
