//! The RPC service of a store, with one method per RPC. The methods never fail; errors are returned inside
//! the responses.
//!
//! In-process callers use these methods directly, and the `grpc` module exposes them over the network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::background;
use rutile_base::future::{MaybeReady, boxed};
use rutile_kv_copr::Endpoint;
use rutile_kv_copr::row_keys::row_keys;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_txn::import::Importer;
use rutile_kv_txn::raw::{self, RawStore};
use rutile_kv_txn::read::replica::{batch_read_index, read_index};
use rutile_kv_txn::{PdTimestamps, Scheduler, TimestampSource, commands};
use rutile_proto::ids::Timestamp;
use rutile_proto::import_sstpb::{
    self, IngestResponse, MultiIngestRequest, SstMeta, WriteBatch, WriteResponse,
};
use rutile_proto::kvrpcpb::*;
use rutile_proto::{coprocessor, errorpb, key};

use super::key_samples::{KeyAccess, KeySamples, SampledRequest};

/// Interval at which an upload checks whether the store has stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
struct Inner {
    cluster_id: u64,
    scheduler: Scheduler,
    raw: RawStore,
    coprocessor: Option<Arc<Endpoint>>,
    importer: Option<Importer>,
    /// The samples of all requests, for the console.
    samples: Arc<KeySamples>,
    /// The samples of transactional requests, for load-based splitting.
    load_samples: Arc<KeySamples>,
}

/// The RPCs of a store. Cheap to clone.
#[derive(Clone)]
pub struct Service(Arc<Inner>);

/// Implements transactional RPCs whose response has one `error` field.
macro_rules! transactional {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ident = $verb:ident;)*) => {$(
        $(#[$doc])*
        pub fn $name(&self, req: $request) -> BoxFuture<'_, $response> {
            boxed(|| async move {
                match commands::$verb(&self.0.scheduler, &req).await {
                    Ok(response) => response,
                    Err(e) => match e.split() {
                        Ok(error) => $response { error: Some(error), ..Default::default() },
                        Err(error) => $response { region_error: Some(error), ..Default::default() },
                    },
                }
            })
        }
    )*};
}

/// Implements RPCs by the functions that in-process callers use with a borrowed request.
macro_rules! reads {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty = $function:ident;)*) => {$(
        $(#[$doc])*
        pub async fn $name(&self, req: $request) -> $response {
            self.$function(&req).await
        }
    )*};
}

/// Builds the error response of a transactional command that has an `errors` list.
macro_rules! with_errors {
    ($response:ident, $error:expr) => {
        match $error.split() {
            Ok(error) => $response { errors: vec![error], ..Default::default() },
            Err(error) => $response { region_error: Some(error), ..Default::default() },
        }
    };
}

/// Builds the error response of a command that has a string `error` field.
macro_rules! with_text {
    ($response:ident, $error:expr) => {
        match $error {
            raw::Error::Region(error) => $response { region_error: Some(error), ..Default::default() },
            error => $response { error: error.to_string(), ..Default::default() },
        }
    };
}

fn raw_error_pair(error: &raw::Error) -> KvPair {
    let error = KeyError { abort: error.to_string(), ..KeyError::default() };
    KvPair { error: Some(Box::new(error)), ..KvPair::default() }
}

fn import_error(message: impl Into<String>) -> WriteResponse {
    WriteResponse { error: Some(import_sstpb::Error { message: message.into() }), ..Default::default() }
}

fn error_message(error: rutile_kv_txn::Error) -> Result<String, Box<errorpb::Error>> {
    match error {
        rutile_kv_txn::Error::Region(e) => Err(e),
        e => Ok(e.to_string()),
    }
}

impl Service {
    /// Creates the service on top of `raft`, with timestamps from PD. Raw TTLs are measured in those
    /// timestamps, on which all stores agree, so the scheduler must have fetched one before the first raw
    /// request.
    #[must_use]
    pub fn new(raft: Arc<dyn RaftKv>, pd: Arc<dyn PdClient>, cluster_id: u64) -> Self {
        let mut inner =
            Arc::unwrap_or_clone(Self::with_timestamps(raft, Arc::new(PdTimestamps(pd)), cluster_id).0);
        let scheduler = inner.scheduler.clone();
        inner.raw = inner.raw.with_clock(Arc::new(move || scheduler.timestamps().pd_now_ms() / 1000));
        Service(Arc::new(inner))
    }

    /// Creates the service with a custom timestamp source.
    #[must_use]
    pub fn with_timestamps(
        raft: Arc<dyn RaftKv>,
        timestamps: Arc<dyn TimestampSource>,
        cluster_id: u64,
    ) -> Self {
        let scheduler = Scheduler::new(raft.clone(), timestamps);
        Service(Arc::new(Inner {
            cluster_id,
            scheduler,
            raw: RawStore::new(raft),
            coprocessor: None,
            importer: None,
            samples: Arc::default(),
            load_samples: Arc::default(),
        }))
    }

    /// Samples the keys of a transactional request.
    fn sample<'a>(
        &self,
        access: KeyAccess,
        keys: impl IntoIterator<Item = &'a Bytes, IntoIter: ExactSizeIterator + Clone>,
    ) {
        let keys = keys.into_iter();
        self.0.load_samples.record(access, keys.clone());
        self.0.samples.record(access, keys);
    }

    /// Returns the weighted samples of the transactional requests since the previous call.
    pub(super) fn take_load_samples(&self) -> Vec<SampledRequest> {
        self.0.load_samples.take_requests()
    }

    /// Adds a coprocessor; call before the service is cloned.
    #[must_use]
    pub fn with_coprocessor(mut self, endpoint: Arc<Endpoint>) -> Self {
        Arc::make_mut(&mut self.0).coprocessor = Some(endpoint);
        self
    }

    /// Adds the SST importer; call before the service is cloned.
    #[must_use]
    pub fn with_importer(mut self, importer: Importer) -> Self {
        Arc::make_mut(&mut self.0).importer = Some(importer);
        self
    }

    /// Returns the store's cluster ID, or 0 if it is unknown.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.0.cluster_id
    }

    /// Returns the transaction scheduler.
    #[must_use]
    pub fn scheduler(&self) -> &Scheduler {
        &self.0.scheduler
    }

    fn raft(&self) -> &Arc<dyn RaftKv> {
        self.0.scheduler.raft()
    }

    /// Returns for how long the store has been waiting for its disk.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.raft().stalled_for()
    }

    /// Waits until the store is stalled.
    pub(super) async fn until_stalled(&self) {
        while !self.raft().is_stalled() {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    transactional! {
        /// Exports a key range as a sorted file.
        export(ExportRequest) -> ExportResponse = export;
        /// Samples the rows of a key range.
        sample_rows(SampleRowsRequest) -> SampleRowsResponse = sample_rows;
        /// Commits prewritten keys (the second phase of two-phase commit).
        kv_commit(CommitRequest) -> CommitResponse = commit;
        /// Rolls back keys of a transaction.
        kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse = batch_rollback;
        /// Rolls back one key if its lock has expired.
        kv_cleanup(CleanupRequest) -> CleanupResponse = cleanup;
        /// Returns the status of a transaction, determined from its primary key.
        kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse = check_txn_status;
        /// Checks whether an async-commit transaction prewrote these keys.
        kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse = check_secondary_locks;
        /// Extends the TTL of a transaction's primary lock.
        kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse = txn_heart_beat;
        /// Releases, validates or renews a transaction's locks.
        kv_update_locks(UpdateLocksRequest) -> UpdateLocksResponse = update_locks;
        /// Scans the locks of old transactions.
        kv_scan_lock(ScanLockRequest) -> ScanLockResponse = scan_lock;
        /// Commits or rolls back the locks of transactions whose status is known.
        kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse = resolve_lock;
    }

    reads! {
        /// Reads one key at a timestamp.
        kv_get(GetRequest) -> GetResponse = get;
        /// Reads several keys at one timestamp.
        kv_batch_get(BatchGetRequest) -> BatchGetResponse = batch_get;
        /// Scans a range at a timestamp.
        kv_scan(ScanRequest) -> ScanResponse = scan;
        /// Locks keys or a range and returns the newest committed values.
        kv_lock_read(LockReadRequest) -> LockReadResponse = lock_read;
    }

    /// Serves [`Service::kv_get`], at once if possible.
    pub fn get<'a>(&'a self, req: &'a GetRequest) -> MaybeReady<'a, GetResponse> {
        self.sample(KeyAccess::Read, [&req.key]);
        commands::get(&self.0.scheduler, req).map(|result| {
            result.unwrap_or_else(|e| match e.split() {
                Ok(error) => GetResponse { error: Some(Box::new(error)), ..Default::default() },
                Err(error) => GetResponse { region_error: Some(error), ..Default::default() },
            })
        })
    }

    /// Serves [`Service::kv_batch_get`], at once if possible.
    pub fn batch_get<'a>(&'a self, req: &'a BatchGetRequest) -> MaybeReady<'a, BatchGetResponse> {
        self.sample(KeyAccess::Read, &req.keys);
        commands::batch_get(&self.0.scheduler, req, row_keys).map(|result| {
            result.unwrap_or_else(|e| match e.split().map(Box::new) {
                Err(error) => BatchGetResponse { region_error: Some(error), ..Default::default() },
                Ok(error) => {
                    let pair = KvPair { error: Some(error.clone()), ..KvPair::default() };
                    BatchGetResponse { error: Some(error), pairs: vec![pair], ..Default::default() }
                }
            })
        })
    }

    /// Serves [`Service::kv_scan`], at once if possible.
    pub fn scan<'a>(&'a self, req: &'a ScanRequest) -> MaybeReady<'a, ScanResponse> {
        self.sample(KeyAccess::Read, [&req.start_key]);
        commands::scan(&self.0.scheduler, req, row_keys).map(|result| {
            result.unwrap_or_else(|e| match e.split().map(Box::new) {
                Err(error) => ScanResponse { region_error: Some(error), ..Default::default() },
                Ok(error) => {
                    let pair = KvPair { error: Some(error.clone()), ..KvPair::default() };
                    ScanResponse { error: Some(error), pairs: vec![pair], ..Default::default() }
                }
            })
        })
    }

    /// Serves [`Service::kv_lock_read`], at once if possible.
    pub fn lock_read<'a>(&'a self, req: &'a LockReadRequest) -> MaybeReady<'a, LockReadResponse> {
        // A request that must wait is sampled only once it has, because its caller may drop and repeat it.
        commands::lock_read(&self.0.scheduler, req).map(move |result| {
            match &req.scan {
                Some(scan) => self.sample(KeyAccess::Read, [&scan.start_key]),
                None if req.key_only => {}
                None => self.sample(KeyAccess::Read, req.keys.iter().map(|key| &key.key)),
            }
            result.unwrap_or_else(|e| match e.split() {
                Ok(error) => LockReadResponse { error: Some(Box::new(error)), ..Default::default() },
                Err(error) => LockReadResponse { region_error: Some(error), ..Default::default() },
            })
        })
    }

    /// Prewrites keys (the first phase of two-phase commit), or commits them with 1PC.
    pub fn kv_prewrite(&self, req: PrewriteRequest) -> BoxFuture<'_, PrewriteResponse> {
        boxed(|| async move {
            self.sample(KeyAccess::Write, req.mutations.iter().map(|mutation| &mutation.key));
            match commands::prewrite(&self.0.scheduler, req).await {
                Ok(response) => response,
                Err(e) => with_errors!(PrewriteResponse, e),
            }
        })
    }

    /// Acquires pessimistic locks.
    pub fn kv_pessimistic_lock(&self, req: PessimisticLockRequest) -> BoxFuture<'_, PessimisticLockResponse> {
        boxed(|| async move {
            match commands::pessimistic_lock(&self.0.scheduler, req).await {
                Ok(response) => response,
                Err(e) => with_errors!(PessimisticLockResponse, e),
            }
        })
    }

    /// Releases pessimistic locks.
    pub async fn kv_pessimistic_rollback(
        &self,
        req: PessimisticRollbackRequest,
    ) -> PessimisticRollbackResponse {
        match commands::pessimistic_rollback(&self.0.scheduler, &req).await {
            Ok(response) => response,
            Err(e) => with_errors!(PessimisticRollbackResponse, e),
        }
    }

    /// Removes all versions and locks of a range within a region.
    pub async fn kv_delete_range(&self, req: DeleteRangeRequest) -> DeleteRangeResponse {
        match commands::delete_range(&self.0.scheduler, &req).await {
            Ok(response) => response,
            Err(e) => match error_message(e) {
                Ok(error) => DeleteRangeResponse { error, ..Default::default() },
                Err(error) => DeleteRangeResponse { region_error: Some(error), ..Default::default() },
            },
        }
    }

    /// Returns all MVCC records of one key.
    pub async fn mvcc_get_by_key(&self, req: MvccGetByKeyRequest) -> MvccGetByKeyResponse {
        match commands::mvcc_get_by_key(&self.0.scheduler, &req).await {
            Ok(response) => response,
            Err(e) => match error_message(e) {
                Ok(error) => MvccGetByKeyResponse { error, ..Default::default() },
                Err(error) => MvccGetByKeyResponse { region_error: Some(error), ..Default::default() },
            },
        }
    }

    /// Removes a range of transactional keys from this store, in all regions, without replication.
    pub async fn unsafe_destroy_range(&self, req: UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse {
        let bound = |raw: &[u8]| if raw.is_empty() { Vec::new() } else { key::txn_pd_key(raw) };
        let start = bound(&req.start_key);
        let end = bound(&req.end_key);
        self.0.scheduler.memory_locks().remove_range(&start, &end);
        let raft = self.raft().clone();
        let range = (start.clone(), end.clone());
        let result = tokio::task::spawn_blocking(move || raft.unsafe_destroy_range(&range.0, &range.1)).await;
        self.0.scheduler.resolved_ts().remove_locks(&start, &end);
        let error = match result {
            Ok(Ok(())) => String::new(),
            Ok(Err(e)) => e.to_string(),
            Err(e) => e.to_string(),
        };
        UnsafeDestroyRangeResponse { error, ..Default::default() }
    }

    /// Splits a region.
    #[allow(deprecated)]
    pub async fn split_region(&self, req: SplitRegionRequest) -> SplitRegionResponse {
        let ctx = req.context.unwrap_or_default();
        let mut keys = req.split_keys;
        if keys.is_empty() && !req.split_key.is_empty() {
            keys.push(req.split_key);
        }
        if !req.is_raw_kv {
            keys = keys.iter().map(|k| Bytes::from(key::txn_pd_key(k))).collect();
        }
        match self.raft().split(&ctx, keys).await {
            Ok(regions) => SplitRegionResponse {
                left: regions.first().cloned(),
                right: regions.get(1).cloned(),
                regions,
                ..Default::default()
            },
            Err(error) => SplitRegionResponse { region_error: Some(Box::new(error)), ..Default::default() },
        }
    }

    /// Runs a pushed-down plan.
    pub fn coprocessor(&self, req: coprocessor::Request) -> BoxFuture<'_, coprocessor::Response> {
        boxed(|| async move {
            self.sample(KeyAccess::Read, req.ranges.iter().map(|range| &range.start));
            let tp = req.tp;
            let response = match &self.0.coprocessor {
                Some(endpoint) => endpoint.handle(req).await,
                None => None,
            };
            response.unwrap_or_else(|| coprocessor::Response {
                other_error: format!("unknown coprocessor request type {tp}"),
                ..Default::default()
            })
        })
    }

    /// Writes committed pairs of a region to SST files on this store. Low-priority requests run on a
    /// background thread. `batches` may block.
    pub async fn write_files(
        &self,
        priority: CommandPri,
        meta: SstMeta,
        batches: impl Iterator<Item = WriteBatch> + Send + 'static,
    ) -> WriteResponse {
        let Some(importer) = self.0.importer.clone() else {
            return import_error("SST import is not enabled on this store");
        };
        let writing = async move {
            let writer = importer.clone();
            let started_at = tokio::time::Instant::now();
            let written = match priority {
                CommandPri::Low => {
                    let write = move || writer.write(&meta, batches.inspect(|_| background::throttle()));
                    background::run(write).await.map_err(|error| error.to_string())
                }
                _ => tokio::task::spawn_blocking(move || writer.write(&meta, batches))
                    .await
                    .map_err(|error| error.to_string()),
            };
            // Waiting before the upload is read would hold up the other requests on its connection.
            importer.prepare(written??, started_at.elapsed()).await
        };
        // The client waits for the answers of all replicas, but needs the files on a majority only.
        let written = tokio::select! {
            biased;
            () = self.until_stalled() => Err("the store's disk does not respond".to_owned()),
            written = writing => written,
        };
        match written {
            Ok(metas) => WriteResponse { metas, error: None },
            Err(error) => import_error(error),
        }
    }

    /// Makes all peers of a region ingest the SST files that were written to their stores.
    pub async fn ingest(&self, req: MultiIngestRequest) -> IngestResponse {
        // Below the safe point, GC may already have removed deletions that are newer than these pairs.
        let earliest = req.ssts.iter().map(|file| file.commit_ts).filter(|ts| *ts > 0).min();
        if let Some(ts) = earliest
            && let Err(error) = self.0.scheduler.timestamps().check_safe_point(Timestamp(ts))
        {
            let refusal = error.to_string();
            let error = Some(errorpb::Error { message: refusal.clone(), ..Default::default() });
            return IngestResponse { error, refusal };
        }
        let result = match &self.0.importer {
            Some(importer) => importer.ingest(&req.context.unwrap_or_default(), req.ssts).await,
            None => Err(errorpb::Error {
                message: "SST import is not enabled on this store".into(),
                ..Default::default()
            }),
        };
        IngestResponse { error: result.err(), ..Default::default() }
    }

    /// Returns an error, because coprocessor plugins are not supported.
    pub async fn raw_coprocessor(&self, req: RawCoprocessorRequest) -> RawCoprocessorResponse {
        let error = format!("coprocessor plugin \"{}\" not found", req.copr_name);
        RawCoprocessorResponse { error, ..Default::default() }
    }

    /// Returns the timestamp up to which all regions in a range can serve stale reads.
    pub async fn get_store_safe_ts(&self, req: StoreSafeTsRequest) -> StoreSafeTsResponse {
        StoreSafeTsResponse { safe_ts: self.0.scheduler.resolver().store_safe_ts(&req) }
    }

    /// Returns the read index that a follower must apply before serving a read.
    pub async fn read_index(&self, req: ReadIndexRequest) -> ReadIndexResponse {
        match read_index(&self.0.scheduler, &req).await {
            Ok(response) => response,
            Err(e) => match e.split() {
                Err(error) => ReadIndexResponse { region_error: Some(error), ..Default::default() },
                Ok(error) => {
                    let error = errorpb::Error { message: error.abort, ..Default::default() };
                    ReadIndexResponse { region_error: Some(Box::new(error)), ..Default::default() }
                }
            },
        }
    }

    /// Returns the read indexes with which any replica can serve the reads of a snapshot.
    pub async fn batch_read_index(&self, req: BatchReadIndexRequest) -> BatchReadIndexResponse {
        batch_read_index(&self.0.scheduler, &req).await
    }

    /// Confirms the leaders of regions and receives their resolved timestamps.
    pub async fn check_leader(&self, req: CheckLeaderRequest) -> CheckLeaderResponse {
        self.0.scheduler.resolver().check_leader(&req)
    }

    /// Returns the keys sampled since the last call.
    pub async fn take_key_samples(&self, _: TakeKeySamplesRequest) -> TakeKeySamplesResponse {
        TakeKeySamplesResponse { samples: self.0.samples.take(), region_error: None }
    }

    /// Returns the lock waits on this store.
    pub async fn get_lock_wait_info(&self, _: GetLockWaitInfoRequest) -> GetLockWaitInfoResponse {
        GetLockWaitInfoResponse { entries: self.0.scheduler.lock_wait().all_waits(), ..Default::default() }
    }

    /// Reports TiKV's best slow score, or its worst while the store is stalled.
    pub async fn get_health_feedback(&self, _: GetHealthFeedbackRequest) -> GetHealthFeedbackResponse {
        let store_id = self.raft().store_id();
        let slow_score = if self.raft().is_stalled() { 100 } else { 1 };
        let feedback = HealthFeedback { store_id: store_id.get(), feedback_seq_no: 1, slow_score };
        GetHealthFeedbackResponse { health_feedback: Some(feedback), ..Default::default() }
    }

    /// Reads a raw key.
    pub async fn raw_get(&self, req: RawGetRequest) -> RawGetResponse {
        self.0.samples.record(KeyAccess::Read, [&req.key]);
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.get(&ctx, &req.cf, &req.key).await {
            Ok(Some(raw_value)) => RawGetResponse { value: raw_value.value, ..Default::default() },
            Ok(None) => RawGetResponse { not_found: true, ..Default::default() },
            Err(e) => with_text!(RawGetResponse, e),
        }
    }

    /// Reads several raw keys.
    pub async fn raw_batch_get(&self, req: RawBatchGetRequest) -> RawBatchGetResponse {
        self.0.samples.record(KeyAccess::Read, &req.keys);
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.batch_get(&ctx, &req.cf, &req.keys).await {
            Ok(pairs) => RawBatchGetResponse { pairs, ..Default::default() },
            Err(raw::Error::Region(e)) => RawBatchGetResponse { region_error: Some(e), ..Default::default() },
            Err(e) => RawBatchGetResponse { pairs: vec![raw_error_pair(&e)], ..Default::default() },
        }
    }

    /// Sets a raw key.
    pub async fn raw_put(&self, req: RawPutRequest) -> RawPutResponse {
        self.0.samples.record(KeyAccess::Write, [&req.key]);
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.put(&ctx, &req.cf, [(req.key, req.value, req.ttl)], req.for_cas).await {
            Ok(()) => RawPutResponse::default(),
            Err(e) => with_text!(RawPutResponse, e),
        }
    }

    /// Sets several raw keys atomically.
    #[allow(deprecated)]
    pub async fn raw_batch_put(&self, req: RawBatchPutRequest) -> RawBatchPutResponse {
        self.0.samples.record(KeyAccess::Write, req.pairs.iter().map(|pair| &pair.key));
        let ctx = req.context.unwrap_or_default();
        let count = req.pairs.len();
        let ttls = req.ttls;
        let ttl = req.ttl;
        if ttls.len() > 1 && ttls.len() != count {
            let error = format!("{} ttls for {count} pairs", ttls.len());
            return RawBatchPutResponse { error, ..Default::default() };
        }
        let ttl_of = |i: usize| match ttls.len() {
            0 => ttl,
            1 => ttls[0],
            _ => ttls[i],
        };
        let pairs = req.pairs.into_iter().enumerate().map(|(i, p)| (p.key, p.value, ttl_of(i)));
        let pairs: Vec<_> = pairs.collect();
        match self.0.raw.put(&ctx, &req.cf, pairs, req.for_cas).await {
            Ok(()) => RawBatchPutResponse::default(),
            Err(e) => with_text!(RawBatchPutResponse, e),
        }
    }

    /// Removes a raw key.
    pub async fn raw_delete(&self, req: RawDeleteRequest) -> RawDeleteResponse {
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.delete(&ctx, &req.cf, &[req.key], req.for_cas).await {
            Ok(()) => RawDeleteResponse::default(),
            Err(e) => with_text!(RawDeleteResponse, e),
        }
    }

    /// Removes several raw keys atomically.
    pub async fn raw_batch_delete(&self, req: RawBatchDeleteRequest) -> RawBatchDeleteResponse {
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.delete(&ctx, &req.cf, &req.keys, req.for_cas).await {
            Ok(()) => RawBatchDeleteResponse::default(),
            Err(e) => with_text!(RawBatchDeleteResponse, e),
        }
    }

    /// Removes a range of raw keys.
    pub async fn raw_delete_range(&self, req: RawDeleteRangeRequest) -> RawDeleteRangeResponse {
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.delete_range(&ctx, &req.cf, &req.start_key, &req.end_key).await {
            Ok(()) => RawDeleteRangeResponse::default(),
            Err(e) => with_text!(RawDeleteRangeResponse, e),
        }
    }

    /// Scans a range of raw keys.
    pub async fn raw_scan(&self, req: RawScanRequest) -> RawScanResponse {
        self.0.samples.record(KeyAccess::Read, [&req.start_key]);
        match self.0.raw.scan(&req).await {
            Ok(kvs) => RawScanResponse { kvs, ..Default::default() },
            Err(raw::Error::Region(e)) => RawScanResponse { region_error: Some(e), ..Default::default() },
            Err(e) => RawScanResponse { kvs: vec![raw_error_pair(&e)], ..Default::default() },
        }
    }

    /// Scans several ranges of raw keys.
    pub async fn raw_batch_scan(&self, req: RawBatchScanRequest) -> RawBatchScanResponse {
        match self.0.raw.batch_scan(&req).await {
            Ok(kvs) => RawBatchScanResponse { kvs, ..Default::default() },
            Err(raw::Error::Region(e)) => {
                RawBatchScanResponse { region_error: Some(e), ..Default::default() }
            }
            Err(e) => RawBatchScanResponse { kvs: vec![raw_error_pair(&e)], ..Default::default() },
        }
    }

    /// Returns the remaining TTL of a raw key in seconds, or 0 if it has none.
    pub async fn raw_get_key_ttl(&self, req: RawGetKeyTtlRequest) -> RawGetKeyTtlResponse {
        let ctx = req.context.unwrap_or_default();
        match self.0.raw.get(&ctx, &req.cf, &req.key).await {
            Ok(Some(raw_value)) => {
                let now = self.0.raw.now_secs();
                let ttl = raw_value.expires_at.map_or(0, |at| at.saturating_sub(now).max(1));
                RawGetKeyTtlResponse { ttl, ..Default::default() }
            }
            Ok(None) => RawGetKeyTtlResponse { not_found: true, ..Default::default() },
            Err(e) => with_text!(RawGetKeyTtlResponse, e),
        }
    }

    /// Atomically compares and swaps the value of a raw key.
    pub async fn raw_compare_and_swap(&self, req: RawCasRequest) -> RawCasResponse {
        self.0.samples.record(KeyAccess::Write, [&req.key]);
        match self.0.raw.compare_and_swap(&req).await {
            Ok((succeed, previous)) => RawCasResponse {
                succeed,
                previous_not_exist: previous.is_none(),
                previous_value: previous.unwrap_or_default(),
                ..Default::default()
            },
            Err(e) => with_text!(RawCasResponse, e),
        }
    }

    /// Computes a checksum over ranges of raw keys.
    pub async fn raw_checksum(&self, req: RawChecksumRequest) -> RawChecksumResponse {
        match self.0.raw.checksum(&req).await {
            Ok((checksum, total_kvs, total_bytes)) => {
                RawChecksumResponse { checksum, total_kvs, total_bytes, ..Default::default() }
            }
            Err(e) => with_text!(RawChecksumResponse, e),
        }
    }
}
