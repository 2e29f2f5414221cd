//! The RPCs of a store as a caller with a client certificate sees them.
//!
//! Such a caller cannot reach the [keys of the SQL layer](rutile_proto::reserved):
//!
//! - A request that names a reserved key is refused. This includes the primary and secondary keys of a lock,
//!   because lock resolution commits or rolls back those keys.
//! - A request for a range, or for all locks of a region, covers only the keys that are not reserved.
//! - A range lock must not include a reserved key. Locking less than was asked for would be unsafe.
//! - A timestamp that PD has not issued is refused, because it would raise the store's `max_ts` and with it
//!   the commit timestamps of SQL transactions.
//! - A read index is refused, because a follower takes it as proof that an entry is committed.
//!
//! A refusal is an error inside the response, so it does not end a `BatchCommands` stream.

use bytes::Bytes;
use rutile_kv_engine::Cf;
use rutile_kv_txn::raw::{self, RawApi};
use rutile_kv_txn::{Error, commands};
use rutile_proto::coprocessor;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::*;
use rutile_proto::reserved::{KeySet, RAW_KEYS, TXN_KEYS};

use super::service::Service;

/// [`Service`] restricted to the keys that are not reserved.
pub(super) struct ClientService<'a>(pub &'a Service);

/// A response that can report an error.
trait ErrorResponse {
    fn from_error(error: Error) -> Self;
}

/// Implements [`ErrorResponse`] with a function that stores a key error in the response.
macro_rules! error_response {
    ($($response:ty),+ => $store:expr) => {$(
        impl ErrorResponse for $response {
            fn from_error(error: Error) -> Self {
                let store: fn(&mut Self, KeyError) = $store;
                let mut response = Self::default();
                match error.split() {
                    Ok(error) => store(&mut response, error),
                    Err(error) => response.region_error = Some(error),
                }
                response
            }
        }
    )+};
}

error_response!(GetResponse, LockReadResponse => |response, error| response.error = Some(Box::new(error)));
error_response!(
    CommitResponse, CleanupResponse, BatchRollbackResponse, TxnHeartBeatResponse, CheckTxnStatusResponse,
    CheckSecondaryLocksResponse, ScanLockResponse, ResolveLockResponse, UpdateLocksResponse
    => |response, error| response.error = Some(error)
);
error_response!(
    PrewriteResponse, PessimisticLockResponse, PessimisticRollbackResponse
    => |response, error| response.errors.push(error)
);
// Older clients look for the error only in the pairs.
error_response!(BatchGetResponse, ScanResponse => |response, error| {
    response.pairs.push(error_pair(error.clone()));
    response.error = Some(Box::new(error));
});
error_response!(RawBatchGetResponse => |response, error| response.pairs.push(error_pair(error)));
error_response!(
    RawGetResponse, RawGetKeyTtlResponse, RawPutResponse, RawBatchPutResponse, RawDeleteResponse,
    RawBatchDeleteResponse, RawCasResponse
    => |response, error| response.error = error.abort
);

fn error_pair(error: KeyError) -> KvPair {
    KvPair { error: Some(Box::new(error)), ..KvPair::default() }
}

/// Returns the error of a failed check as the response.
macro_rules! require {
    ($check:expr) => {
        if let Err(error) = $check {
            return ErrorResponse::from_error(error);
        }
    };
}

fn check_keys<'a>(reserved: &KeySet, keys: impl IntoIterator<Item = &'a Bytes>) -> Result<(), Error> {
    match keys.into_iter().find(|key| reserved.contains(key)) {
        Some(key) => {
            Err(Error::InvalidRequest(format!("key \"{}\" is reserved for SQL", key.escape_ascii())))
        }
        None => Ok(()),
    }
}

fn check_no_read_index(ctx: Option<&Context>) -> Result<(), Error> {
    if ctx.is_some_and(|ctx| ctx.read_index.is_some()) {
        return Err(Error::InvalidRequest("only nodes of the cluster may pass a read index".into()));
    }
    Ok(())
}

/// Refuses a range lock that would cover reserved keys.
fn check_lock_range(start: &Bytes, end: &Bytes) -> Result<(), Error> {
    match &TXN_KEYS.gaps(start, end)[..] {
        [(lower, upper)] if lower == start && upper == end => Ok(()),
        _ => Err(Error::InvalidRequest("the range includes keys that are reserved for SQL".into())),
    }
}

fn check_range_locks(locks: &[RangeLock]) -> Result<(), Error> {
    locks.iter().try_for_each(|lock| check_lock_range(&lock.start_key, &lock.end_key))
}

/// Removes the reserved keys from a deadlock report. A caller that uses the start timestamp of a SQL
/// transaction can close a cycle through its keys.
fn redact_deadlock(error: &mut KeyError) {
    let Some(deadlock) = &mut error.deadlock else { return };
    deadlock.wait_chain.retain(|entry| is_unreserved(&entry.key));
    if TXN_KEYS.contains(&deadlock.deadlock_key) {
        deadlock.deadlock_key = Bytes::new();
        deadlock.deadlock_key_hash = 0;
    }
}

/// Refuses raw values in the column families of lock and commit records. The cluster's garbage collection
/// acts on these records: a forged lock could name a reserved key, and a malformed record would stop it.
fn check_raw_put(cf: &str) -> Result<(), Error> {
    match Cf::from_name(cf) {
        Some(Cf::Lock | Cf::Write) => {
            Err(Error::InvalidRequest(format!("column family \"{cf}\" is reserved for transactions")))
        }
        _ => Ok(()),
    }
}

fn is_unreserved(key: &[u8]) -> bool {
    !TXN_KEYS.contains(key)
}

/// Returns the unreserved parts of a raw range. API V2 confines raw keys to a range without reserved keys.
fn raw_gaps(ctx: Option<&Context>, start: &Bytes, end: &Bytes) -> Vec<(Bytes, Bytes)> {
    match ctx.map(RawApi::from_context) {
        Some(RawApi::V2) => vec![(start.clone(), end.clone())],
        _ => RAW_KEYS.gaps(start, end),
    }
}

/// Splits a scan into the `(start_key, end_key)` of each unreserved part, in scan order. A reverse scan
/// starts at its upper bound.
fn scan_parts(
    start: &Bytes,
    end: &Bytes,
    reverse: bool,
    gaps: impl FnOnce(&Bytes, &Bytes) -> Vec<(Bytes, Bytes)>,
) -> Vec<(Bytes, Bytes)> {
    if reverse {
        gaps(end, start).into_iter().rev().map(|(lower, upper)| (upper, lower)).collect()
    } else {
        gaps(start, end)
    }
}

impl ClientService<'_> {
    async fn check_timestamps(&self, timestamps: &[u64]) -> Result<(), Error> {
        for ts in timestamps {
            self.0.scheduler().timestamps().check_issued(Timestamp(*ts)).await?;
        }
        Ok(())
    }

    pub async fn kv_get(&self, req: GetRequest) -> GetResponse {
        require!(check_no_read_index(req.context.as_ref()));
        require!(check_keys(&TXN_KEYS, [&req.key]));
        require!(self.check_timestamps(&[req.version]).await);
        self.0.kv_get(req).await
    }

    pub async fn kv_batch_get(&self, req: BatchGetRequest) -> BatchGetResponse {
        require!(check_no_read_index(req.context.as_ref()));
        require!(check_keys(&TXN_KEYS, &req.keys));
        require!(self.check_timestamps(&[req.version]).await);
        if req.follows_entries {
            let reason = "only nodes of the cluster may look up rows";
            return BatchGetResponse::from_error(Error::InvalidRequest(reason.to_owned()));
        }
        self.0.kv_batch_get(req).await
    }

    pub async fn kv_scan(&self, req: ScanRequest) -> ScanResponse {
        require!(check_no_read_index(req.context.as_ref()));
        require!(self.check_timestamps(&[req.version]).await);
        if !req.more_ranges.is_empty() || req.row_lookup.is_some() {
            let reason = "only nodes of the cluster may scan several ranges or look up rows";
            return ScanResponse::from_error(Error::InvalidRequest(reason.to_owned()));
        }
        let parts =
            scan_parts(&req.start_key, &req.end_key, req.reverse, |start, end| TXN_KEYS.gaps(start, end));
        let mut all = ScanResponse::default();
        for (start_key, end_key) in parts {
            let limit = req.limit - all.pairs.len() as u32;
            let part = self.0.kv_scan(ScanRequest { start_key, end_key, limit, ..req.clone() }).await;
            if part.region_error.is_some() || part.error.is_some() {
                return part;
            }
            all.pairs.extend(part.pairs);
            all.cut_short = part.cut_short;
            if all.cut_short || all.pairs.len() >= req.limit as usize {
                break;
            }
        }
        all
    }

    pub async fn kv_prewrite(&self, req: PrewriteRequest) -> PrewriteResponse {
        require!(check_keys(&TXN_KEYS, req.mutations.iter().map(|mutation| &mutation.key)));
        require!(check_keys(&TXN_KEYS, req.secondaries.iter().chain([&req.primary_lock])));
        require!(check_range_locks(&req.range_locks));
        if !req.range_locks.is_empty() {
            require!(self.check_timestamps(&[req.min_commit_ts.saturating_sub(1)]).await);
        }
        require!(self.check_timestamps(&[req.start_version, req.for_update_ts]).await);
        self.0.kv_prewrite(req).await
    }

    pub async fn kv_pessimistic_lock(&self, req: PessimisticLockRequest) -> PessimisticLockResponse {
        require!(check_keys(&TXN_KEYS, req.mutations.iter().map(|mutation| &mutation.key)));
        require!(check_keys(&TXN_KEYS, [&req.primary_lock]));
        require!(self.check_timestamps(&[req.start_version, req.for_update_ts]).await);
        let mut response = self.0.kv_pessimistic_lock(req).await;
        response.errors.iter_mut().for_each(redact_deadlock);
        response
    }

    pub async fn kv_lock_read(&self, req: LockReadRequest) -> LockReadResponse {
        require!(check_keys(&TXN_KEYS, req.keys.iter().map(|key| &key.key)));
        require!(check_keys(&TXN_KEYS, [&req.primary_lock]));
        if let Some(scan) = &req.scan {
            require!(check_lock_range(&scan.start_key, &scan.end_key));
        }
        require!(self.check_timestamps(&[req.start_version, req.for_update_ts]).await);
        let mut response = self.0.kv_lock_read(req).await;
        response.error.as_deref_mut().into_iter().for_each(redact_deadlock);
        response
    }

    pub async fn kv_update_locks(&self, req: UpdateLocksRequest) -> UpdateLocksResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        require!(check_range_locks(&req.range_locks));
        require!(self.check_timestamps(&[req.start_version, req.commit_version]).await);
        self.0.kv_update_locks(req).await
    }

    pub async fn kv_pessimistic_rollback(
        &self,
        req: PessimisticRollbackRequest,
    ) -> PessimisticRollbackResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        let result = commands::pessimistic_rollback_where(self.0.scheduler(), &req, is_unreserved).await;
        result.unwrap_or_else(ErrorResponse::from_error)
    }

    pub async fn kv_commit(&self, req: CommitRequest) -> CommitResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        // Only a node is trusted to tell that all prewrites of a transaction have succeeded.
        self.0.kv_commit(CommitRequest { may_defer: false, ..req }).await
    }

    pub async fn kv_cleanup(&self, req: CleanupRequest) -> CleanupResponse {
        require!(check_keys(&TXN_KEYS, [&req.key]));
        require!(self.check_timestamps(&[req.start_version]).await);
        self.0.kv_cleanup(req).await
    }

    pub async fn kv_batch_rollback(&self, req: BatchRollbackRequest) -> BatchRollbackResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        require!(self.check_timestamps(&[req.start_version]).await);
        self.0.kv_batch_rollback(req).await
    }

    pub async fn kv_txn_heart_beat(&self, req: TxnHeartBeatRequest) -> TxnHeartBeatResponse {
        require!(check_keys(&TXN_KEYS, [&req.primary_lock]));
        self.0.kv_txn_heart_beat(req).await
    }

    pub async fn kv_check_txn_status(&self, req: CheckTxnStatusRequest) -> CheckTxnStatusResponse {
        require!(check_keys(&TXN_KEYS, [&req.primary_key]));
        require!(self.check_timestamps(&[req.lock_ts, req.caller_start_ts, req.current_ts]).await);
        self.0.kv_check_txn_status(req).await
    }

    pub async fn kv_check_secondary_locks(
        &self,
        req: CheckSecondaryLocksRequest,
    ) -> CheckSecondaryLocksResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        require!(self.check_timestamps(&[req.start_version]).await);
        self.0.kv_check_secondary_locks(req).await
    }

    pub async fn kv_scan_lock(&self, req: ScanLockRequest) -> ScanLockResponse {
        require!(self.check_timestamps(&[req.max_version]).await);
        let mut all = ScanLockResponse::default();
        for (start_key, end_key) in TXN_KEYS.gaps(&req.start_key, &req.end_key) {
            // A limit of 0 means no limit.
            let limit = req.limit.saturating_sub(all.locks.len() as u32);
            if limit == 0 && req.limit > 0 {
                break;
            }
            let part = ScanLockRequest { start_key, end_key, limit, all_regions: false, ..req.clone() };
            let part = self.0.kv_scan_lock(part).await;
            if part.region_error.is_some() || part.error.is_some() {
                return part;
            }
            all.locks.extend(part.locks);
        }
        all
    }

    pub async fn kv_resolve_lock(&self, req: ResolveLockRequest) -> ResolveLockResponse {
        require!(check_keys(&TXN_KEYS, &req.keys));
        let start_timestamps: Vec<u64> =
            req.txn_infos.iter().map(|info| info.txn).chain([req.start_version]).collect();
        require!(self.check_timestamps(&start_timestamps).await);
        let result = commands::resolve_lock_where(self.0.scheduler(), &req, is_unreserved).await;
        result.unwrap_or_else(ErrorResponse::from_error)
    }

    pub async fn kv_delete_range(&self, req: DeleteRangeRequest) -> DeleteRangeResponse {
        for (start_key, end_key) in TXN_KEYS.gaps(&req.start_key, &req.end_key) {
            let part = self.0.kv_delete_range(DeleteRangeRequest { start_key, end_key, ..req.clone() }).await;
            if part.region_error.is_some() || !part.error.is_empty() {
                return part;
            }
        }
        DeleteRangeResponse::default()
    }

    /// Refuses the request: plans read only SQL tables.
    pub async fn coprocessor(&self, _: coprocessor::Request) -> coprocessor::Response {
        let other_error = "the coprocessor is reserved for SQL".to_owned();
        coprocessor::Response { other_error, ..Default::default() }
    }

    pub async fn batch_read_index(&self, _: BatchReadIndexRequest) -> BatchReadIndexResponse {
        // The caller could not use any.
        BatchReadIndexResponse::default()
    }

    pub async fn raw_coprocessor(&self, req: RawCoprocessorRequest) -> RawCoprocessorResponse {
        // There are no plugins, so this reads no keys.
        self.0.raw_coprocessor(req).await
    }

    pub async fn get_health_feedback(&self, req: GetHealthFeedbackRequest) -> GetHealthFeedbackResponse {
        self.0.get_health_feedback(req).await
    }

    pub async fn raw_get(&self, req: RawGetRequest) -> RawGetResponse {
        require!(check_keys(&RAW_KEYS, [&req.key]));
        self.0.raw_get(req).await
    }

    pub async fn raw_batch_get(&self, req: RawBatchGetRequest) -> RawBatchGetResponse {
        require!(check_keys(&RAW_KEYS, &req.keys));
        self.0.raw_batch_get(req).await
    }

    pub async fn raw_get_key_ttl(&self, req: RawGetKeyTtlRequest) -> RawGetKeyTtlResponse {
        require!(check_keys(&RAW_KEYS, [&req.key]));
        self.0.raw_get_key_ttl(req).await
    }

    pub async fn raw_put(&self, req: RawPutRequest) -> RawPutResponse {
        require!(check_keys(&RAW_KEYS, [&req.key]));
        require!(check_raw_put(&req.cf));
        self.0.raw_put(req).await
    }

    pub async fn raw_batch_put(&self, req: RawBatchPutRequest) -> RawBatchPutResponse {
        require!(check_keys(&RAW_KEYS, req.pairs.iter().map(|pair| &pair.key)));
        require!(check_raw_put(&req.cf));
        self.0.raw_batch_put(req).await
    }

    pub async fn raw_compare_and_swap(&self, req: RawCasRequest) -> RawCasResponse {
        require!(check_keys(&RAW_KEYS, [&req.key]));
        require!(check_raw_put(&req.cf));
        self.0.raw_compare_and_swap(req).await
    }

    pub async fn raw_delete(&self, req: RawDeleteRequest) -> RawDeleteResponse {
        require!(check_keys(&RAW_KEYS, [&req.key]));
        self.0.raw_delete(req).await
    }

    pub async fn raw_batch_delete(&self, req: RawBatchDeleteRequest) -> RawBatchDeleteResponse {
        require!(check_keys(&RAW_KEYS, &req.keys));
        self.0.raw_batch_delete(req).await
    }

    pub async fn raw_delete_range(&self, req: RawDeleteRangeRequest) -> RawDeleteRangeResponse {
        for (start_key, end_key) in raw_gaps(req.context.as_ref(), &req.start_key, &req.end_key) {
            let part = RawDeleteRangeRequest { start_key, end_key, ..req.clone() };
            let part = self.0.raw_delete_range(part).await;
            if part.region_error.is_some() || !part.error.is_empty() {
                return part;
            }
        }
        RawDeleteRangeResponse::default()
    }

    pub async fn raw_scan(&self, req: RawScanRequest) -> RawScanResponse {
        let parts = scan_parts(&req.start_key, &req.end_key, req.reverse, |start, end| {
            raw_gaps(req.context.as_ref(), start, end)
        });
        let mut all = RawScanResponse::default();
        for (start_key, end_key) in parts {
            let limit = req.limit - all.kvs.len() as u32;
            let part = self.0.raw_scan(RawScanRequest { start_key, end_key, limit, ..req.clone() }).await;
            if has_failed(&part) {
                return part;
            }
            all.kvs.extend(part.kvs);
            if all.kvs.len() >= req.limit as usize {
                break;
            }
        }
        all
    }

    pub async fn raw_batch_scan(&self, req: RawBatchScanRequest) -> RawBatchScanResponse {
        let mut all = RawBatchScanResponse::default();
        for (start_key, end_key) in raw::batch_scan_ranges(&req) {
            let scan = RawScanRequest {
                context: req.context.clone(),
                start_key,
                end_key,
                limit: req.each_limit,
                key_only: req.key_only,
                cf: req.cf.clone(),
                reverse: req.reverse,
            };
            let part = self.raw_scan(scan).await;
            if has_failed(&part) {
                return RawBatchScanResponse { region_error: part.region_error, kvs: part.kvs };
            }
            all.kvs.extend(part.kvs);
        }
        all
    }

    pub async fn raw_checksum(&self, req: RawChecksumRequest) -> RawChecksumResponse {
        let mut ranges = Vec::new();
        for range in &req.ranges {
            let gaps = raw_gaps(req.context.as_ref(), &range.start_key, &range.end_key);
            ranges.extend(gaps.into_iter().map(|(start_key, end_key)| KeyRange { start_key, end_key }));
        }
        self.0.raw_checksum(RawChecksumRequest { ranges, ..req }).await
    }
}

fn has_failed(response: &RawScanResponse) -> bool {
    response.region_error.is_some() || response.kvs.iter().any(|pair| pair.error.is_some())
}
