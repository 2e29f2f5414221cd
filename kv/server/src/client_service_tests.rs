//! Tests of the restrictions on client certificates.

use std::sync::Arc;

use bytes::Bytes;
use rutile_kv_txn::scheduler::test_kv::{TestClock, TestKv};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::*;
use rutile_proto::reserved::PREFIXES;

use super::client_service::ClientService;
use super::service::Service;

/// Keys of a client, between and around the reserved prefixes.
const OWN_KEYS: [&str; 6] = ["a", "m", "m0", "mykey", "table", "z"];
const READ_TS: u64 = 100;

fn own_keys() -> Vec<Bytes> {
    OWN_KEYS.map(Bytes::from).into()
}

fn sql_keys() -> Vec<Bytes> {
    PREFIXES.map(|prefix| Bytes::from([prefix, b"key"].concat())).into()
}

fn prewrite(keys: &[Bytes], start_version: u64) -> PrewriteRequest {
    // Long values are stored in the `default` column family.
    let put = |key: &Bytes| Mutation { key: key.clone(), value: vec![7; 5000].into(), ..Default::default() };
    let mutations = keys.iter().map(put).collect();
    let primary_lock = keys[0].clone();
    PrewriteRequest { mutations, primary_lock, start_version, lock_ttl: 1000, ..Default::default() }
}

fn lock(keys: &[Bytes], start_version: u64) -> PessimisticLockRequest {
    let lock =
        |key: &Bytes| Mutation { op: Op::PessimisticLock.into(), key: key.clone(), ..Default::default() };
    PessimisticLockRequest {
        mutations: keys.iter().map(lock).collect(),
        primary_lock: keys[0].clone(),
        start_version,
        for_update_ts: start_version,
        lock_ttl: 1000,
        ..Default::default()
    }
}

/// Returns a store in which both kinds of keys are committed.
async fn store() -> Service {
    let service = Service::with_timestamps(TestKv::new(), Arc::new(TestClock::default()), 1);
    let keys = [own_keys(), sql_keys()].concat();
    assert!(service.kv_prewrite(prewrite(&keys, 10)).await.errors.is_empty());
    let commit = CommitRequest { keys, start_version: 10, commit_version: 11, ..Default::default() };
    assert_eq!(service.kv_commit(commit).await.error, None);
    service
}

fn scan(limit: u32, reverse: bool) -> ScanRequest {
    ScanRequest { limit, reverse, version: READ_TS, ..Default::default() }
}

fn keys_of(pairs: Vec<KvPair>) -> Vec<Bytes> {
    pairs.into_iter().inspect(|pair| assert_eq!(pair.error, None)).map(|pair| pair.key).collect()
}

fn scan_lock(limit: u32) -> ScanLockRequest {
    ScanLockRequest { max_version: READ_TS, limit, ..Default::default() }
}

fn locked_keys(response: ScanLockResponse) -> Vec<Bytes> {
    response.locks.into_iter().map(|lock| lock.key).collect()
}

/// Sends each request and asserts that the response contains the message.
macro_rules! assert_refused {
    ($client:ident, $message:literal: $($method:ident($request:ident { $($field:ident: $value:expr),* });)*) => {$(
        let response = $client.$method($request { $($field: $value,)* ..Default::default() }).await;
        assert!(format!("{response:?}").contains($message), "{}: {response:?}", stringify!($method));
    )*};
}

#[tokio::test]
async fn read_indexes_are_refused() {
    let service = store().await;
    let client = ClientService(&service);
    let context = || Some(Context { read_index: Some(RegionReadIndex::default()), ..Default::default() });
    assert_refused! { client, "only nodes of the cluster":
        kv_get(GetRequest { context: context() });
        kv_batch_get(BatchGetRequest { context: context() });
        kv_scan(ScanRequest { context: context() });
    }
}

#[tokio::test]
async fn scans_that_could_reach_reserved_keys_indirectly_are_refused() {
    let service = store().await;
    let client = ClientService(&service);
    assert_refused! { client, "only nodes of the cluster":
        kv_scan(ScanRequest { more_ranges: vec![Default::default()] });
        kv_scan(ScanRequest { row_lookup: Some(Default::default()) });
        kv_batch_get(BatchGetRequest { follows_entries: true });
    }
}

#[tokio::test]
async fn transactional_requests_for_reserved_keys_are_refused() {
    let service = store().await;
    let client = ClientService(&service);
    for key in sql_keys() {
        let keys = vec![Bytes::from("mykey"), key.clone()];
        let mutations = prewrite(&keys, 20).mutations;
        let locked = vec![lock_read_request::Key { key: key.clone(), ..Default::default() }];
        let scan =
            lock_read_request::Scan { end_key: [&key[..], &[0]].concat().into(), ..Default::default() };
        let ranges = vec![RangeLock { id: 1, start_key: key.clone(), ..Default::default() }];
        assert_refused! { client, "reserved for SQL":
            kv_lock_read(LockReadRequest { keys: locked });
            kv_lock_read(LockReadRequest { primary_lock: key.clone() });
            kv_lock_read(LockReadRequest { scan: Some(scan) });
            kv_update_locks(UpdateLocksRequest { keys: keys.clone() });
            kv_update_locks(UpdateLocksRequest { range_locks: ranges.clone() });
            kv_prewrite(PrewriteRequest { range_locks: ranges });
            kv_get(GetRequest { key: key.clone() });
            kv_batch_get(BatchGetRequest { keys: keys.clone() });
            kv_prewrite(PrewriteRequest { mutations: mutations.clone() });
            kv_prewrite(PrewriteRequest { primary_lock: key.clone() });
            kv_prewrite(PrewriteRequest { secondaries: keys.clone() });
            kv_pessimistic_lock(PessimisticLockRequest { mutations: mutations.clone() });
            kv_pessimistic_lock(PessimisticLockRequest { primary_lock: key.clone() });
            kv_pessimistic_rollback(PessimisticRollbackRequest { keys: keys.clone() });
            kv_commit(CommitRequest { keys: keys.clone() });
            kv_cleanup(CleanupRequest { key: key.clone() });
            kv_batch_rollback(BatchRollbackRequest { keys: keys.clone() });
            kv_txn_heart_beat(TxnHeartBeatRequest { primary_lock: key.clone() });
            kv_check_txn_status(CheckTxnStatusRequest { primary_key: key.clone() });
            kv_check_secondary_locks(CheckSecondaryLocksRequest { keys: keys.clone() });
            kv_resolve_lock(ResolveLockRequest { keys: keys.clone() });
        }
    }
}

#[tokio::test]
async fn raw_requests_for_reserved_keys_are_refused_in_every_column_family() {
    let service = store().await;
    let client = ClientService(&service);
    for key in sql_keys().iter().flat_map(|key| [key.clone(), codec::encoded_bytes(key).into()]) {
        let pair = KvPair { key: key.clone(), ..Default::default() };
        for cf in ["default", "lock", "write"].map(String::from) {
            assert_refused! { client, "reserved for SQL":
                raw_get(RawGetRequest { key: key.clone(), cf: cf.clone() });
                raw_batch_get(RawBatchGetRequest { keys: vec![key.clone()], cf: cf.clone() });
                raw_get_key_ttl(RawGetKeyTtlRequest { key: key.clone(), cf: cf.clone() });
                raw_put(RawPutRequest { key: key.clone(), cf: cf.clone() });
                raw_batch_put(RawBatchPutRequest { pairs: vec![pair.clone()], cf: cf.clone() });
                raw_compare_and_swap(RawCasRequest { key: key.clone(), cf: cf.clone() });
                raw_delete(RawDeleteRequest { key: key.clone(), cf: cf.clone() });
                raw_batch_delete(RawBatchDeleteRequest { keys: vec![key.clone()], cf: cf.clone() });
            }
        }
    }
    assert_refused! { client, "reserved for transactions":
        raw_put(RawPutRequest { key: "mykey".into(), cf: "lock".into() });
        raw_batch_put(RawBatchPutRequest { cf: "write".into() });
        raw_compare_and_swap(RawCasRequest { key: "mykey".into(), cf: "lock".into() });
    }
}

#[tokio::test]
async fn scans_skip_reserved_keys_and_fill_their_limit() {
    let service = store().await;
    let client = ClientService(&service);
    for limit in 0..=OWN_KEYS.len() + 1 {
        let first: Vec<_> = own_keys().into_iter().take(limit).collect();
        let last: Vec<_> = own_keys().into_iter().rev().take(limit).collect();
        assert_eq!(keys_of(client.kv_scan(scan(limit as u32, false)).await.pairs), first);
        assert_eq!(keys_of(client.kv_scan(scan(limit as u32, true)).await.pairs), last);
    }
    let inside = ScanRequest { start_key: "m/a".into(), end_key: "m/z".into(), ..scan(10, false) };
    assert_eq!(client.kv_scan(inside).await, ScanResponse::default());
}

#[tokio::test]
async fn raw_scans_skip_reserved_keys_in_every_column_family() {
    let service = store().await;
    let client = ClientService(&service);
    assert!(service.kv_prewrite(prewrite(&[own_keys(), sql_keys()].concat(), 20)).await.errors.is_empty());
    let decoded = |pairs: Vec<KvPair>| {
        let decode = |key: &Bytes| Bytes::from(codec::decode_bytes(&mut &key[..]).unwrap());
        let mut keys: Vec<Bytes> = keys_of(pairs).iter().map(decode).collect();
        keys.sort();
        keys.dedup();
        keys
    };
    for cf in ["default", "lock", "write"] {
        for reverse in [false, true] {
            let scan = RawScanRequest { cf: cf.into(), limit: 100, reverse, ..Default::default() };
            assert_eq!(decoded(client.raw_scan(scan).await.kvs), own_keys(), "{cf}");
            let ranges = vec![KeyRange::default()];
            let scan =
                RawBatchScanRequest { cf: cf.into(), ranges, each_limit: 100, reverse, ..Default::default() };
            assert_eq!(decoded(client.raw_batch_scan(scan).await.kvs), own_keys(), "{cf}");
        }
    }
    let checksum = RawChecksumRequest { ranges: vec![KeyRange::default()], ..Default::default() };
    let before = client.raw_checksum(checksum.clone()).await;
    service.raw_put(RawPutRequest { key: "m/raw".into(), value: "v".into(), ..Default::default() }).await;
    assert_eq!(client.raw_checksum(checksum).await, before);
}

#[tokio::test]
async fn range_deletes_skip_reserved_keys() {
    let service = store().await;
    let deleted = ClientService(&service).kv_delete_range(DeleteRangeRequest::default()).await;
    assert_eq!(deleted, DeleteRangeResponse::default());
    assert_eq!(keys_of(service.kv_scan(scan(100, false)).await.pairs), sql_keys());

    let service = store().await;
    let keys = [own_keys(), sql_keys()].concat();
    assert!(service.kv_prewrite(prewrite(&keys, READ_TS + 1)).await.errors.is_empty());
    for cf in ["default", "lock", "write"] {
        let delete = RawDeleteRangeRequest { cf: cf.into(), ..Default::default() };
        assert_eq!(ClientService(&service).raw_delete_range(delete).await, RawDeleteRangeResponse::default());
    }
    assert_eq!(keys_of(service.kv_scan(scan(100, false)).await.pairs), sql_keys());
    let locks = ScanLockRequest { max_version: READ_TS + 1, ..Default::default() };
    assert_eq!(locked_keys(service.kv_scan_lock(locks).await), sql_keys());
}

#[tokio::test]
async fn requests_for_all_locks_of_a_region_skip_reserved_keys() {
    let service = store().await;
    let client = ClientService(&service);
    let keys = [own_keys(), sql_keys()].concat();
    assert!(service.kv_pessimistic_lock(lock(&keys, 20)).await.errors.is_empty());
    assert_eq!(locked_keys(client.kv_scan_lock(scan_lock(0)).await), own_keys());
    assert_eq!(locked_keys(client.kv_scan_lock(scan_lock(2)).await), own_keys()[..2]);
    let rollback = PessimisticRollbackRequest { start_version: 20, for_update_ts: 20, ..Default::default() };
    assert!(client.kv_pessimistic_rollback(rollback.clone()).await.errors.is_empty());
    assert_eq!(locked_keys(service.kv_scan_lock(scan_lock(0)).await), sql_keys());
    assert!(service.kv_pessimistic_rollback(rollback).await.errors.is_empty());

    assert!(service.kv_prewrite(prewrite(&keys, 30)).await.errors.is_empty());
    // The keys of a request with `txn_infos` are ignored, so it covers the whole region.
    let txn_infos = vec![TxnInfo { txn: 30, status: 31 }];
    let resolve = ResolveLockRequest { txn_infos, keys: own_keys(), ..Default::default() };
    assert_eq!(client.kv_resolve_lock(resolve).await.error, None);
    assert_eq!(locked_keys(service.kv_scan_lock(scan_lock(0)).await), sql_keys());
    let page = ResolveLockRequest { start_version: 30, page_start: Some(Bytes::new()), ..Default::default() };
    assert_eq!(client.kv_resolve_lock(page).await.next_page_start, None, "it would reveal a reserved key");
    assert_eq!(locked_keys(service.kv_scan_lock(scan_lock(0)).await), sql_keys());
}

#[tokio::test]
async fn timestamps_that_pd_has_not_issued_do_not_raise_max_ts() {
    let service = store().await;
    let client = ClientService(&service);
    // This is within the tolerance for cluster nodes.
    let future =
        Timestamp::compose(service.scheduler().timestamps().allocate().await.unwrap().physical_ms() + 20, 0)
            .0;
    assert_refused! { client, "in the future":
        kv_get(GetRequest { version: future });
        kv_batch_get(BatchGetRequest { version: future });
        kv_scan(ScanRequest { version: future });
        kv_scan_lock(ScanLockRequest { max_version: future });
        kv_prewrite(PrewriteRequest { start_version: future });
        kv_pessimistic_lock(PessimisticLockRequest { for_update_ts: future, return_values: true });
        kv_cleanup(CleanupRequest { start_version: future });
        kv_batch_rollback(BatchRollbackRequest { start_version: future });
        kv_check_txn_status(CheckTxnStatusRequest { lock_ts: future });
        kv_check_txn_status(CheckTxnStatusRequest { caller_start_ts: future });
        kv_check_txn_status(CheckTxnStatusRequest { current_ts: future });
        kv_check_secondary_locks(CheckSecondaryLocksRequest { start_version: future });
        kv_resolve_lock(ResolveLockRequest { start_version: future });
        kv_resolve_lock(ResolveLockRequest { txn_infos: vec![TxnInfo { txn: future, status: 0 }] });
    }
    assert!(service.scheduler().concurrency().max_ts() < Timestamp(future));
    let latest = GetRequest { key: "mykey".into(), version: u64::MAX, ..Default::default() };
    assert_eq!(client.kv_get(latest).await.value.len(), 5000);
}

#[tokio::test]
async fn client_cannot_defer_a_commit() {
    let service = store().await;
    let keys = vec![Bytes::from("a")];
    let prewritten =
        service.kv_prewrite(PrewriteRequest { use_async_commit: true, ..prewrite(&keys, 20) }).await;
    let commit_version = prewritten.min_commit_ts;
    let request =
        CommitRequest { keys, start_version: 20, commit_version, may_defer: true, ..Default::default() };
    let client = ClientService(&service);
    let mut commit = Box::pin(client.kv_commit(request));
    assert!(futures::poll!(&mut commit).is_pending());
    let read =
        service.kv_get(GetRequest { key: "a".into(), version: commit_version, ..Default::default() }).await;
    assert!(read.error.is_some_and(|error| error.locked.is_some()), "the store has noted the decision");
    assert_eq!(commit.await.error, None);
}
