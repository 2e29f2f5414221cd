//! Transactions whose writes and locks spill to disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use rutile_base::MemoryBudget;
use rutile_client::{
    AbsentKey, Client, CommitGate, Error, LockOptions, LockWait, PreparedTransaction, ScanOptions,
    SpillConfig, Transaction, TxnOptions, TxnPhase,
};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::Barrier;

use crate::support::{key, optimistic, pessimistic, playground, write};
use crate::transactions::CancelAfter;

const KEYS: usize = 1500;

fn spilling(options: TxnOptions) -> TxnOptions {
    let config = SpillConfig {
        threshold_bytes: 16 << 10,
        block_bytes: 512,
        fan_in: 4,
        chunk_keys: 100,
        range_locks_max: 16,
        on_disk: true,
    };
    TxnOptions { spill: Some(config), ..options }
}

fn all_modes() -> [TxnOptions; 3] {
    let deferred = TxnOptions { autocommit: true, defers_write_locks: true, ..pessimistic() };
    [optimistic(), pessimistic(), deferred].map(spilling)
}

/// Commits the value "old" under keys in three regions.
async fn old_keys(client: &Client) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..KEYS).map(|i| key("large", i)).collect();
    for split_key in [&keys[450], &keys[1000]] {
        client.split_region(split_key).await.unwrap();
    }
    write(client, optimistic(), &keys, "old").await.unwrap();
    keys
}

/// Writes and locks keys in batches, as a statement does.
async fn put_all(txn: &Transaction, keys: &[Bytes], value: &str) {
    for batch in keys.chunks(100) {
        for key in batch {
            txn.put(key.clone(), value.to_owned()).unwrap();
        }
        txn.locker().lock_writes(LockWait::default()).await.unwrap();
        assert!(txn.memory_bytes() < 256 << 10, "{} bytes", txn.memory_bytes());
    }
}

async fn count_with_value(client: &Client, keys: &[Bytes], expected: &str) -> usize {
    let values = client.snapshot(client.timestamp().await.unwrap()).batch_get(keys.to_vec()).await.unwrap();
    values.values().filter(|value| value[..] == *expected.as_bytes()).count()
}

/// Returns whether another transaction can lock all of `keys` without waiting.
async fn are_free(client: &Client, keys: &[Bytes]) -> bool {
    let txn = client.begin(pessimistic()).await.unwrap();
    let locked = txn
        .locker()
        .lock_keys(keys.to_vec(), LockOptions { wait: LockWait::NoWait, ..LockOptions::default() })
        .await;
    txn.rollback().await.unwrap();
    assert!(matches!(locked, Ok(_) | Err(Error::LockNoWait { .. })), "{locked:?}");
    locked.is_ok()
}

/// A gate that meets the test twice before the first attempt to commit the primary key.
struct PauseOnce(Barrier, AtomicBool);

#[async_trait::async_trait]
impl CommitGate for PauseOnce {
    fn max_commit_ts(&self) -> Timestamp {
        Timestamp::ZERO
    }

    async fn allows_commit(&self, _: Timestamp) -> bool {
        if !self.1.swap(true, Ordering::Relaxed) {
            self.0.wait().await;
            self.0.wait().await;
        }
        true
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_is_atomic_and_does_not_block_readers() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    for options in all_modes() {
        let txn = client.begin(options).await.unwrap();
        put_all(&txn, &keys, "first").await;
        txn.begin_statement();
        put_all(&txn, &keys, "new").await;
        let earlier = txn.view(txn.start_ts().await.unwrap()).before_statement();
        let pairs = earlier.scan(KeyRange::prefix(b"large"), ScanOptions::default()).collect().await.unwrap();
        assert!(txn.is_large() && pairs.len() == KEYS && pairs.iter().all(|pair| pair.value == "first"));
        let pause = Arc::new(PauseOnce(Barrier::new(2), AtomicBool::new(false)));
        let commit = async { txn.commit_with_gate(Some(Arc::clone(&pause) as _)).await.unwrap() };
        let read = async {
            pause.0.wait().await;
            assert_eq!(
                (txn.progress().phase, txn.progress().keys_written),
                (TxnPhase::Committing, 2 * KEYS as u64)
            );
            assert_eq!(count_with_value(&client, &keys, "old").await, KEYS);
            pause.0.wait().await;
        };
        tokio::join!(commit, read);
        assert_eq!(count_with_value(&client, &keys, "new").await, KEYS);
        write(&client, pessimistic(), &keys, "old").await.unwrap();
        // This resolves the locks of that commit, which the next one must not wait for.
        assert!(are_free(&client, &keys).await);
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_commit_leaves_nothing() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    let txn = client.begin(spilling(optimistic())).await.unwrap();
    put_all(&txn, &keys[..1200], "new").await;
    txn.insert(keys[1200].clone(), "new").unwrap();
    put_all(&txn, &keys[1201..], "new").await;
    let result = txn.commit().await;
    assert!(matches!(&result, Err(Error::AlreadyExists { key }) if *key == keys[1200]), "{result:?}");
    assert_eq!(txn.buffered_write(&keys[1200]), Some(Some(Bytes::from("new"))));
    assert!(are_free(&client, &keys).await);
    for (options, checks) in [(optimistic(), 6), (pessimistic(), 0), (pessimistic(), 6)] {
        let txn = client.begin(spilling(options)).await.unwrap();
        put_all(&txn, &keys, "new").await;
        let result = txn.commit_with_gate(Some(Arc::new(CancelAfter(AtomicUsize::new(checks))))).await;
        assert!(matches!(result, Err(Error::Cancelled)), "{result:?}");
        assert_eq!(count_with_value(&client, &keys, "old").await, KEYS);
        write(&client, pessimistic(), &keys, "old").await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_releases_spilled_locks() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..KEYS).map(|i| key("undone", i)).collect();
    let (kept, undone) = keys.split_at(550);
    let budget = MemoryBudget::new(16 << 20);
    let options = TxnOptions { memory_budget: Some(Arc::clone(&budget)), ..pessimistic() };
    let txn = client.begin(spilling(options)).await.unwrap();
    put_all(&txn, kept, "kept").await;
    assert!(budget.used_bytes() > 0);
    let savepoint = txn.savepoint();
    put_all(&txn, &keys[500..], "undone").await;
    txn.rollback_to(savepoint);
    txn.locker().release_undone_locks().await.unwrap();
    assert_eq!(txn.locker().lock_count(), kept.len());
    assert_eq!(txn.buffered_write(&kept[549]), Some(Some(Bytes::from("kept"))));
    assert!(are_free(&client, undone).await && !are_free(&client, &kept[549..]).await);
    txn.rollback().await.unwrap();
    assert!(are_free(&client, &keys).await && budget.used_bytes() == 0);
    // A transaction that has only locked keys validates and releases them.
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    for batch in keys.chunks(100) {
        txn.locker().lock_keys(batch.to_vec(), LockOptions::default()).await.unwrap();
    }
    assert_eq!(txn.commit().await.unwrap(), None);
    assert!(txn.is_large() && are_free(&client, &keys).await);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn escalation_keeps_every_gap_locked() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let gaps: Vec<Bytes> = (0..100).map(|i| key("gap", 2 * i)).collect();
    // No lock may be merged across this key.
    let other = client.begin(pessimistic()).await.unwrap();
    other.locker().lock_keys(vec![key("gap", 23)], LockOptions::default()).await.unwrap();
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    let options = LockOptions { absent: AbsentKey::Gap, ..LockOptions::default() };
    for gap in &gaps {
        txn.locker().lock_keys(vec![gap.clone()], options).await.unwrap();
    }
    assert!(txn.locker().lock_count() < 60, "{} locks", txn.locker().lock_count());
    for gap in gaps.chunks(1) {
        assert!(!are_free(&client, gap).await, "{gap:?}");
    }
    other.put(key("gap", 23), "other").unwrap();
    other.commit().await.unwrap();
    txn.commit().await.unwrap();
    assert!(are_free(&client, &gaps).await);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_range_lock_replaces_the_key_locks_of_stored_keys() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    assert!(are_free(&client, &keys).await);
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(b"large")], false).await.unwrap());
    for batch in keys.chunks(100) {
        for key in batch {
            txn.overwrite(key.clone(), Some(Bytes::from("new"))).unwrap();
        }
        txn.locker().lock_writes(LockWait::default()).await.unwrap();
    }
    let count = txn.locker().lock_count();
    assert!(count < KEYS / 4, "{count} locks");
    assert!(!are_free(&client, &keys[KEYS - 1..]).await);
    // A range lock does not keep others from locking a gap, so a new key needs its write intent.
    txn.put(key("large", KEYS), "first").unwrap();
    txn.overwrite(key("large", KEYS), None).unwrap();
    txn.locker().lock_writes(LockWait::default()).await.unwrap();
    assert_eq!(txn.locker().lock_count(), count + 1);
    txn.commit().await.unwrap();
    assert_eq!(count_with_value(&client, &keys, "new").await, KEYS);
    playground.shutdown().await;
}

/// Overwrites rows and adds their index entries in batches, as an UPDATE does.
async fn update_with_entries(txn: &Transaction, rows: &[Bytes], entries: &[Bytes]) {
    for (rows, entries) in rows.chunks(100).zip(entries.chunks(100)) {
        for (row, entry) in rows.iter().zip(entries) {
            txn.write_dependent(entry.clone(), Some(Bytes::from("new"))).unwrap();
            txn.overwrite(row.clone(), Some(Bytes::from("new"))).unwrap();
        }
        txn.locker()
            .lock_writes_or_postpone(LockWait::NoWait, &|key| key.starts_with(b"index"))
            .await
            .unwrap();
        assert!(txn.memory_bytes() < 256 << 10, "{} bytes", txn.memory_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postponed_locks_are_taken_in_key_order_for_the_writes_that_remain() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let rows = old_keys(&client).await;
    assert!(are_free(&client, &rows).await);
    // The rows are written in the reverse order of their entries.
    let mut entries: Vec<Bytes> = (0..KEYS).map(|i| key("index", i)).collect();
    entries.sort_unstable_by(|a, b| b.cmp(a));
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    update_with_entries(&txn, &rows[..200], &entries[..200]).await;
    assert!(txn.is_large() && !txn.locker().has_postponed_locks(), "the rows are not locked ahead");
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(b"large")], false).await.unwrap());

    update_with_entries(&txn, &rows[200..500], &entries[200..500]).await;
    let savepoint = txn.savepoint();
    update_with_entries(&txn, &rows[500..], &entries[500..]).await;
    assert!(txn.locker().has_unlocked_writes() && are_free(&client, &entries[200..]).await);
    txn.rollback_to(savepoint);
    txn.locker().lock_writes(LockWait::NoWait).await.unwrap();
    assert!(!are_free(&client, &entries[200..201]).await && !are_free(&client, &entries[499..500]).await);
    assert!(are_free(&client, &entries[500..]).await);

    update_with_entries(&txn, &rows[500..], &entries[500..]).await;
    let other = client.begin(pessimistic()).await.unwrap();
    let gap = LockOptions { absent: AbsentKey::Gap, ..LockOptions::default() };
    other.locker().lock_keys(vec![entries[1000].clone()], gap).await.unwrap();
    let blocked = txn.locker().lock_writes(LockWait::NoWait).await;
    assert!(matches!(blocked, Err(Error::LockNoWait { .. })), "{blocked:?}");
    assert!(!are_free(&client, &entries[1001..1002]).await && are_free(&client, &entries[500..1000]).await);
    other.rollback().await.unwrap();
    txn.locker().lock_writes(LockWait::default()).await.unwrap();
    assert!(!txn.locker().has_unlocked_writes() && !are_free(&client, &entries[500..501]).await);
    txn.commit().await.unwrap();
    assert_eq!(count_with_value(&client, &entries, "new").await, KEYS);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_takes_the_locks_that_are_still_postponed() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let rows = old_keys(&client).await;
    assert!(are_free(&client, &rows).await);
    let entries: Vec<Bytes> = (0..KEYS).map(|i| key("index", i)).collect();
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(b"large")], false).await.unwrap());
    update_with_entries(&txn, &rows[..500], &entries[..500]).await;
    let reader = client.begin(pessimistic()).await.unwrap();
    let gap = LockOptions { absent: AbsentKey::Gap, ..LockOptions::default() };
    reader.locker().lock_keys(vec![entries[499].clone()], gap).await.unwrap();
    let result = txn.commit().await;
    assert!(matches!(result, Err(Error::LockNoWait { .. })), "{result:?}");
    reader.commit().await.unwrap();
    assert_eq!(count_with_value(&client, &rows, "old").await, KEYS);
    playground.shutdown().await;
}

async fn scan_all(txn: &Transaction, prefix: &[u8]) -> BTreeMap<Bytes, Bytes> {
    let scanner = txn.scan(KeyRange::prefix(prefix), ScanOptions::default()).await.unwrap();
    scanner.collect().await.unwrap().into_iter().map(|pair| (pair.key, pair.value)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_has_exactly_the_writes_that_were_not_undone() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    for (prefix, options) in ["model0", "model1", "model2"].into_iter().zip(all_modes()) {
        let txn = client.begin(options).await.unwrap();
        let mut model = BTreeMap::<Bytes, Bytes>::new();
        let mut savepoints = Vec::new();
        for round in 0..12usize {
            savepoints.push((txn.savepoint(), model.clone()));
            for i in 0..150usize {
                let key = key(prefix, (round * 61 + i * 7) % 400);
                if (round + i).is_multiple_of(5) {
                    model.remove(&key);
                    txn.delete(key).unwrap();
                } else {
                    let value = Bytes::from(format!("{round} {i}"));
                    model.insert(key.clone(), value.clone());
                    txn.put(key, value).unwrap();
                }
                // The rest of the round may share a run with the next savepoint.
                if i == 100 {
                    txn.spill().await.unwrap();
                }
            }
            txn.locker().lock_writes(LockWait::default()).await.unwrap();
            if round % 4 == 2 {
                let savepoint;
                (savepoint, model) = savepoints.split_off(savepoints.len() - 2).swap_remove(0);
                txn.rollback_to(savepoint);
                txn.locker().release_undone_locks().await.unwrap();
            }
            assert_eq!(scan_all(&txn, prefix.as_bytes()).await, model, "{prefix}, round {round}");
        }
        assert!(txn.is_large());
        txn.commit().await.unwrap();
        let reader = client.begin(optimistic()).await.unwrap();
        assert_eq!(scan_all(&reader, prefix.as_bytes()).await, model, "{prefix}");
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_with_range_locks_outruns_readers() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    put_all(&txn, &keys, "new").await;
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(b"other")], true).await.unwrap());
    let sample: Vec<Bytes> = keys.iter().step_by(100).cloned().collect();
    let read = || async {
        loop {
            let new = count_with_value(&client, &sample, "new").await;
            if new > 0 {
                assert_eq!(new, sample.len());
                break;
            }
            tokio::task::yield_now().await;
        }
    };
    let commit = async { txn.commit().await.unwrap() };
    tokio::join!(commit, read(), read(), read(), read());
    assert_eq!(count_with_value(&client, &keys, "new").await, KEYS);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_transaction_releases_spilled_locks() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..500).map(|i| key("dropped", i)).collect();
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    put_all(&txn, &keys, "dropped").await;
    assert!(txn.is_large());
    drop(txn);
    assert_eq!(count_with_value(&client, &keys, "dropped").await, 0);
    write(&client, pessimistic(), &keys, "next").await.unwrap();
    assert_eq!(count_with_value(&client, &keys, "next").await, keys.len());
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overlay_spills_with_the_write_buffer() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    let txn = client.begin(spilling(pessimistic())).await.unwrap();
    txn.put(key("other", 0), "new").unwrap();
    for batch in keys.chunks(100) {
        let entry = |(index, key): (usize, &Bytes)| {
            (key.clone(), (index % 2 == 0).then(|| Bytes::from(vec![7; 200])))
        };
        txn.overlay().update(batch.iter().enumerate().map(entry).collect());
        txn.spill_if_needed().await.unwrap();
    }
    assert!(txn.memory_bytes() < 128 << 10, "{}", txn.memory_bytes());
    assert_eq!(txn.overlay().entry(&keys[1]), Some(None));
    assert_eq!(txn.overlay().entry(&keys[2]), Some(Some(Bytes::from(vec![7; 200]))));
    txn.rollback().await.unwrap();
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_transaction_is_finished_from_its_stored_parts() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys = old_keys(&client).await;
    for (commits, expected) in [(false, "old"), (true, "new")] {
        let txn = client.begin(spilling(pessimistic())).await.unwrap();
        for key in &keys {
            txn.put(key.clone(), "new").unwrap();
        }
        txn.spill().await.unwrap();
        let prepared = txn.prepare(b"primary").await.unwrap().0.unwrap();
        let part_keys: Vec<Bytes> = (0..prepared.part_count()).map(|index| key("part", index)).collect();
        assert!(part_keys.len() >= KEYS / 100);
        let store = client.begin(optimistic()).await.unwrap();
        for (index, key) in part_keys.iter().enumerate() {
            store.put(key.clone(), prepared.part(index).await.unwrap()).unwrap();
        }
        store.commit().await.unwrap();
        prepared.make_permanent().await.unwrap();

        let now = client.timestamp().await.unwrap();
        let loaded = PreparedTransaction::load(client.snapshot(now), part_keys).await.unwrap().unwrap();
        let finished = if commits { loaded.commit(now).await } else { loaded.rollback().await };
        finished.unwrap();
        let values =
            client.snapshot(client.timestamp().await.unwrap()).batch_get(keys.clone()).await.unwrap();
        assert_eq!(values.values().filter(|value| value[..] == *expected.as_bytes()).count(), KEYS);
    }
    playground.shutdown().await;
}
