//! Client transactions against a store, over both transports, with concurrent region splits.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::support::*;
use bytes::Bytes;
use rutile_client::{AbsentKey, Client, CommitGate, Error, LockOptions, LockWait, ScanOptions, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

fn txn_modes() -> [(&'static str, TxnOptions); 3] {
    let autocommit = TxnOptions { autocommit: true, waits_for_locks: true, ..optimistic() };
    [("optimistic", optimistic()), ("pessimistic", pessimistic()), ("autocommit", autocommit)]
}

/// Covers 1PC (one key, one region), async commit (several regions) and 2PC (too many keys for async commit).
#[tokio::test(flavor = "multi_thread")]
async fn commits_of_every_size_are_visible_to_all_clients() {
    let playground = playground(|_| ()).await;
    let clients = clients(&playground).await;
    for (n, (transport, client)) in clients.iter().enumerate() {
        for (kind, options) in txn_modes() {
            let name = format!("{kind}{n}");
            for split_at in [10, 20, 250] {
                client.split_region(&key(&name, split_at)).await.unwrap();
            }
            for (step, count) in [1, 30, 300].into_iter().enumerate() {
                let keys: Vec<Bytes> = (0..count).map(|i| key(&name, i)).collect();
                let value = format!("value {step}");
                write(client, options.clone(), &keys, &value).await.unwrap();
                for (_, reader) in &clients {
                    let view = reader.snapshot(reader.timestamp().await.unwrap());
                    let found = view.batch_get(keys.clone()).await.unwrap();
                    assert_eq!(found.len(), count, "{transport} {kind}");
                    assert!(found.values().all(|v| *v == value), "{transport} {kind}");
                }
            }
        }
        assert!(regions(&playground, &format!("optimistic{n}")).await >= 4);
    }
    playground.shutdown().await;
}

/// Each commit may prewrite some of the keys first; none may block until its lock wait times out.
/// `COMMIT_ROUNDS` sets the number of commits per writer.
/// A gate that cancels the commit after it has been asked a number of times.
pub struct CancelAfter(pub AtomicUsize);

#[async_trait::async_trait]
impl CommitGate for CancelAfter {
    fn max_commit_ts(&self) -> Timestamp {
        Timestamp::MAX
    }

    async fn allows_commit(&self, _: Timestamp) -> bool {
        true
    }

    fn is_cancelled(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_is_cancelled_between_prewrite_requests() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..300).map(|i| key("cancel", i)).collect();
    // The regions need two rounds of requests.
    for k in keys.iter().step_by(25).skip(1) {
        client.split_region(k).await.unwrap();
    }
    write(&client, optimistic(), &keys, "old").await.unwrap();
    for (options, rounds) in [(optimistic(), 1), (pessimistic(), 0), (pessimistic(), 1)] {
        let txn = client.begin(options).await.unwrap();
        txn.locker().lock_keys(keys.clone(), LockOptions::default()).await.unwrap();
        keys.iter().for_each(|k| txn.put(k.clone(), "new").unwrap());
        let result = txn.commit_with_gate(Some(Arc::new(CancelAfter(AtomicUsize::new(rounds))))).await;
        assert!(matches!(result, Err(Error::Cancelled)), "{result:?}");
        let values =
            client.snapshot(client.timestamp().await.unwrap()).batch_get(keys.clone()).await.unwrap();
        assert!(values.len() == keys.len() && values.values().all(|value| value == "old"));
        write(&client, pessimistic(), &keys, "old").await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_region_commits_do_not_deadlock() {
    let playground = playground(|_| ()).await;
    let [(_, one), (_, other)] = clients(&playground).await;
    let keys: Vec<Bytes> = (0..8).map(|i| key("both", i)).collect();
    for split_key in &keys {
        one.split_region(split_key).await.unwrap();
    }
    let rounds: u32 = std::env::var("COMMIT_ROUNDS").map_or(30, |rounds| rounds.parse().unwrap());
    let writers = [&one, &other, &one, &other].map(|client| {
        let client = client.clone();
        let keys = keys.clone();
        tokio::spawn(async move {
            for _ in 0..rounds {
                let written = write(&client, optimistic(), &keys, "v").await;
                assert!(matches!(written, Ok(_) | Err(Error::WriteConflict { .. })), "{written:?}");
            }
        })
    });
    futures::future::try_join_all(writers).await.unwrap();
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_are_detected() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let k = key(transport, 0);
        // First committer wins.
        let first = client.begin(optimistic()).await.unwrap();
        let second = client.begin(optimistic()).await.unwrap();
        first.put(k.clone(), "first").unwrap();
        second.put(k.clone(), "second").unwrap();
        second.commit().await.unwrap();
        assert!(matches!(first.commit().await, Err(Error::WriteConflict { .. })), "{transport}");
        assert_eq!(read(&client, &k).await.as_deref(), Some("second"));

        // A key that an optimistic transaction only locked is also checked for conflicts.
        let first = client.begin(optimistic()).await.unwrap();
        first.locker().lock_keys(vec![k.clone()], LockOptions::default()).await.unwrap();
        first.put(key(transport, 1), "skewed").unwrap();
        write(&client, optimistic(), std::slice::from_ref(&k), "third").await.unwrap();
        assert!(matches!(first.commit().await, Err(Error::WriteConflict { .. })), "{transport}");
        assert_eq!(read(&client, &key(transport, 1)).await, None);

        // A pessimistic lock sees commits made after its transaction began.
        let txn = client.begin(pessimistic()).await.unwrap();
        write(&client, optimistic(), std::slice::from_ref(&k), "fourth").await.unwrap();
        let current = LockOptions { return_values: true, ..LockOptions::default() };
        let locked = txn.locker().lock_keys(vec![k.clone()], current).await.unwrap();
        assert_eq!(locked[0].value.as_deref(), Some(&b"fourth"[..]), "{transport}");
        assert_eq!(txn.get(&k).await.unwrap().as_deref(), Some(&b"third"[..]), "{transport}: its snapshot");
        txn.put(k.clone(), "fifth").unwrap();
        txn.commit().await.unwrap();
        assert_eq!(read(&client, &k).await.as_deref(), Some("fifth"));

        // Inserting an existing key fails in both modes.
        let txn = client.begin(optimistic()).await.unwrap();
        txn.insert(k.clone(), "again").unwrap();
        assert!(matches!(txn.commit().await, Err(Error::AlreadyExists { .. })), "{transport}");
        let txn = client.begin(pessimistic()).await.unwrap();
        txn.locker().lock_keys(vec![k.clone()], LockOptions::default()).await.unwrap();
        assert!(matches!(txn.insert(k.clone(), "again"), Err(Error::AlreadyExists { .. })), "{transport}");
        txn.rollback().await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_wait_ends_on_timeout_or_release() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let k = key(transport, 0);
        let holder = client.begin(pessimistic()).await.unwrap();
        holder.locker().lock_keys(vec![k.clone()], LockOptions::default()).await.unwrap();
        let other = client.begin(pessimistic()).await.unwrap();
        let wait = |wait| LockOptions { wait, ..LockOptions::default() };
        let result = other.locker().lock_keys(vec![k.clone()], wait(LockWait::NoWait)).await;
        assert!(matches!(result, Err(Error::LockNoWait { .. })), "{transport}: {result:?}");
        // The timeout is longer than a single wait in the store.
        let start = std::time::Instant::now();
        let result = other.locker().lock_keys(vec![k.clone()], wait(LockWait::TimeoutMs(1300))).await;
        assert!(matches!(result, Err(Error::LockWaitTimeout { .. })), "{transport}: {result:?}");
        assert!((1300..5000).contains(&start.elapsed().as_millis()), "{transport}: {:?}", start.elapsed());
        // The waiter wakes when the holder finishes. Readers never wait for a pessimistic lock.
        assert_eq!(read(&client, &k).await, None);
        let waiting = tokio::spawn({
            let other = other.clone();
            let k = k.clone();
            async move { other.locker().lock_keys(vec![k], LockOptions::default()).await }
        });
        holder.put(k.clone(), "held").unwrap();
        holder.commit().await.unwrap();
        waiting.await.unwrap().unwrap();
        other.rollback().await.unwrap();
    }
    playground.shutdown().await;
}

/// Child rows of one parent can be inserted concurrently; a transaction that updates the parent waits for all
/// of them.
#[tokio::test(flavor = "multi_thread")]
async fn shared_locks_block_writers() {
    let playground = playground(|_| ()).await;
    let shared =
        LockOptions { shared: true, absent: AbsentKey::Gap, return_values: true, ..LockOptions::default() };
    for (transport, client) in clients(&playground).await {
        let parent = key(transport, 0);
        client.split_region(&key(transport, 1)).await.unwrap();
        write(&client, optimistic(), std::slice::from_ref(&parent), "parent").await.unwrap();
        let mut children = Vec::new();
        for (i, options) in [pessimistic(), pessimistic(), optimistic()].into_iter().enumerate() {
            let child = client.begin(options).await.unwrap();
            let found = child.locker().lock_keys(vec![parent.clone()], shared).await.unwrap();
            assert_eq!(found[0].value.as_deref(), Some(&b"parent"[..]), "{transport}");
            child.put(key(transport, i + 1), "child").unwrap();
            children.push(child);
        }
        let no_wait = LockOptions { wait: LockWait::NoWait, ..LockOptions::default() };
        let change = client.begin(pessimistic()).await.unwrap();
        let result = change.locker().lock_keys(vec![parent.clone()], no_wait).await;
        assert!(matches!(result, Err(Error::LockNoWait { .. })), "{transport}: {result:?}");
        let waiting = tokio::spawn({
            let change = change.clone();
            let parent = parent.clone();
            async move { change.locker().lock_keys(vec![parent], LockOptions::default()).await }
        });
        let last = children.pop().unwrap();
        for child in children {
            assert!(!waiting.is_finished(), "{transport}");
            child.commit().await.unwrap();
        }
        waiting.await.unwrap().unwrap();
        change.put(parent.clone(), "changed").unwrap();
        change.commit().await.unwrap();
        assert!(matches!(last.commit().await, Err(Error::WriteConflict { .. })), "{transport}");
        assert_eq!(read(&client, &parent).await.as_deref(), Some("changed"));
        assert_eq!(read(&client, &key(transport, 2)).await.as_deref(), Some("child"));

        // The only holder of a shared lock can upgrade it to an exclusive lock.
        let holder = client.begin(pessimistic()).await.unwrap();
        holder.locker().lock_keys(vec![parent.clone()], shared).await.unwrap();
        holder.locker().lock_keys(vec![parent.clone()], LockOptions::default()).await.unwrap();
        let result = client
            .begin(pessimistic())
            .await
            .unwrap()
            .locker()
            .lock_keys(vec![parent.clone()], no_wait)
            .await;
        assert!(matches!(result, Err(Error::LockNoWait { .. })), "{transport}: {result:?}");
        holder.put(parent.clone(), "again").unwrap();
        holder.commit().await.unwrap();
        assert_eq!(read(&client, &parent).await.as_deref(), Some("again"));
    }
    playground.shutdown().await;
}

/// `SKIP LOCKED`, as used by workers that take jobs from a queue table.
#[tokio::test(flavor = "multi_thread")]
async fn locked_keys_are_skipped() {
    let playground = playground(|_| ()).await;
    let skip = LockOptions { wait: LockWait::SkipLocked, return_values: true, ..LockOptions::default() };
    for (transport, client) in clients(&playground).await {
        let keys: Vec<Bytes> = (0..6).map(|i| key(transport, i)).collect();
        write(&client, optimistic(), &keys, "job").await.unwrap();
        client.split_region(&keys[2]).await.unwrap();
        let first = client.begin(pessimistic()).await.unwrap();
        first
            .locker()
            .lock_keys(vec![keys[0].clone(), keys[1].clone(), keys[3].clone()], skip)
            .await
            .unwrap();
        let start = std::time::Instant::now();
        let second = client.begin(pessimistic()).await.unwrap();
        let found = second.locker().lock_keys(keys.clone(), skip).await.unwrap();
        let skipped: Vec<bool> = found.iter().map(|value| value.skipped).collect();
        assert_eq!(skipped, [true, true, false, true, false, false], "{transport}");
        assert!(
            found
                .iter()
                .all(|value| value.acquired != value.skipped && value.value.as_deref() == Some(&b"job"[..])),
            "{transport}"
        );
        assert!(start.elapsed().as_millis() < 500, "{transport}: {:?}", start.elapsed());
        let third = client.begin(pessimistic()).await.unwrap();
        assert!(
            third.locker().lock_keys(keys.clone(), skip).await.unwrap().iter().all(|value| value.skipped)
        );
        first.rollback().await.unwrap();
        for key in [&keys[2], &keys[4]] {
            second.put(key.clone(), "done").unwrap();
        }
        second.commit().await.unwrap();
        assert!(
            third.locker().lock_keys(keys.clone(), skip).await.unwrap().iter().all(|value| !value.skipped)
        );
        third.rollback().await.unwrap();
    }
    playground.shutdown().await;
}

/// A gate that meets the test twice between the prewrite and the commit.
struct Pause(tokio::sync::Barrier);

#[async_trait::async_trait]
impl CommitGate for Pause {
    fn max_commit_ts(&self) -> Timestamp {
        Timestamp::ZERO
    }

    async fn allows_commit(&self, _: Timestamp) -> bool {
        self.0.wait().await;
        self.0.wait().await;
        true
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

/// The commit takes longer than its lock TTL, so it depends on heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_commit_is_not_rolled_back() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let a = key("long", 0);
    let b = key("long", 1);
    client.split_region(&b).await.unwrap();
    let slow = client.begin(optimistic()).await.unwrap();
    slow.put(a.clone(), "late").unwrap();
    slow.put(b, "late").unwrap();
    let pause = Arc::new(Pause(tokio::sync::Barrier::new(2)));
    // These transactions hit the prewritten lock and would roll it back if it expired.
    let contend = async {
        pause.0.wait().await;
        for _ in 0..50 {
            // The attempts together outlast the TTL of the lock.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            let no_wait = LockOptions { wait: LockWait::NoWait, ..LockOptions::default() };
            let txn = client.begin(pessimistic()).await.unwrap();
            assert!(txn.locker().lock_keys(vec![a.clone()], no_wait).await.is_err());
        }
        pause.0.wait().await;
    };
    let (committed, ()) = tokio::join!(slow.commit_with_gate(Some(Arc::clone(&pause) as _)), contend);
    committed.unwrap();
    assert_eq!(read(&client, &a).await.as_deref(), Some("late"));
    playground.shutdown().await;
}

/// Runs with both keys in one region, then in two regions.
#[tokio::test(flavor = "multi_thread")]
async fn deadlock_aborts_exactly_one_transaction() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        for split in [false, true] {
            let a = key(transport, 0);
            let b = key(transport, 1);
            if split {
                client.split_region(&b).await.unwrap();
                assert_eq!(regions(&playground, transport).await, 2);
            }
            let first = client.begin(pessimistic()).await.unwrap();
            let second = client.begin(pessimistic()).await.unwrap();
            first.locker().lock_keys(vec![a.clone()], LockOptions::default()).await.unwrap();
            second.locker().lock_keys(vec![b.clone()], LockOptions::default()).await.unwrap();
            let cross = |txn: rutile_client::Transaction, target: Bytes| async move {
                match txn.locker().lock_keys(vec![target.clone()], LockOptions::default()).await {
                    Ok(_) => {
                        txn.put(target, "mine").unwrap();
                        txn.commit().await.unwrap();
                        true
                    }
                    Err(Error::Deadlock { .. }) => {
                        txn.rollback().await.unwrap();
                        false
                    }
                    Err(other) => panic!("{other}"),
                }
            };
            let (one, two) = tokio::join!(cross(first, b), cross(second, a));
            assert!(one != two, "{transport}, split {split}: {one} {two}");
        }
    }
    playground.shutdown().await;
}

/// Splits at the keys of `name`, in random order, until `stop` is set or no keys remain.
async fn split_all(client: Client, name: String, count: usize, stop: Arc<AtomicBool>) {
    let mut random = Random(7);
    let mut split_points: Vec<usize> = (1..count).collect();
    while !split_points.is_empty() && !stop.load(Ordering::Relaxed) {
        let at = split_points.swap_remove(random.below(split_points.len()));
        client.split_region(&key(&name, at)).await.unwrap();
        tokio::task::yield_now().await;
    }
}

/// A scan during splits returns every key exactly once, merged with the transaction's own writes.
#[tokio::test(flavor = "multi_thread")]
async fn scans_are_complete_during_splits() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let keys: Vec<Bytes> = (0..600).map(|i| key(transport, i)).collect();
        write(&client, optimistic(), &keys, "v").await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let splitting = tokio::spawn(split_all(client.clone(), transport.to_owned(), 40, stop.clone()));
        let mut rounds = 0;
        while !splitting.is_finished() || rounds < 3 {
            rounds += 1;
            let txn = client.begin(optimistic()).await.unwrap();
            txn.delete(keys[17].clone()).unwrap();
            txn.put(key(transport, 700), "own").unwrap();
            for reverse in [false, true] {
                let options = ScanOptions { reverse, ..ScanOptions::default() };
                let found = txn.scan(KeyRange::prefix(transport.as_bytes()), options).await.unwrap();
                let mut found: Vec<Bytes> =
                    found.collect().await.unwrap().into_iter().map(|p| p.key).collect();
                if reverse {
                    found.reverse();
                }
                let expected: Vec<Bytes> =
                    (0..600).filter(|i| *i != 17).chain([700]).map(|i| key(transport, i)).collect();
                assert!(found == expected, "{transport}, reverse {reverse}: {} pairs", found.len());
            }
            txn.rollback().await.unwrap();
        }
        splitting.await.unwrap();
        assert_eq!(regions(&playground, transport).await, 40);
    }
    playground.shutdown().await;
}

/// A transaction begins before the splits and commits during or after them.
#[tokio::test(flavor = "multi_thread")]
async fn transactions_survive_splits() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        for (kind, options) in txn_modes() {
            let name = format!("{transport} {kind}");
            let keys: Vec<Bytes> = (0..60).map(|i| key(&name, i)).collect();
            let txn = client.begin(options.clone()).await.unwrap();
            if txn.mode() == rutile_client::TxnMode::Pessimistic {
                txn.locker().lock_keys(keys.clone(), LockOptions::default()).await.unwrap();
            }
            for k in &keys {
                txn.put(k.clone(), "0").unwrap();
            }
            let stop = Arc::new(AtomicBool::new(false));
            // Split through another client, so that this client's region cache is stale.
            let other = grpc_client(&playground).await;
            other.split_region(&keys[30]).await.unwrap();
            let splitting = tokio::spawn(split_all(other, name.clone(), 60, stop.clone()));
            txn.commit().await.unwrap();
            for round in 1..20 {
                // A split may lose pessimistic locks. If they cannot be reacquired, the transaction aborts
                // atomically.
                let mut aborted = 0;
                while let Err(error) = write(&client, options.clone(), &keys, &round.to_string()).await {
                    aborted += 1;
                    let lost = matches!(error, Error::LockLost { .. });
                    assert!(lost && aborted < 10, "{name} {round}: {error}");
                }
                let view = client.snapshot(client.timestamp().await.unwrap());
                let found = view.batch_get(keys.clone()).await.unwrap();
                assert!(
                    found.len() == 60 && found.values().all(|v| *v == round.to_string()),
                    "{name} {round}"
                );
            }
            stop.store(true, Ordering::Relaxed);
            splitting.await.unwrap();
        }
    }
    playground.shutdown().await;
}

/// Each transaction holds a key that the other needs, but the deadlock detector sees only one of the two
/// waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_yields_to_older_waiting_transaction() {
    let playground = playground(|_| ()).await;
    let client = clients(&playground).await[0].1.clone();
    let keys = vec![key("cycle", 1), key("cycle", 2)];
    client.split_region(&keys[1]).await.unwrap();
    let older = client.begin(pessimistic()).await.unwrap();
    older.locker().lock_keys(vec![keys[1].clone()], LockOptions::default()).await.unwrap();
    let younger = tokio::spawn({
        let client = client.clone();
        let keys = keys.clone();
        async move { write(&client, optimistic(), &keys, "younger").await }
    });
    // Give the prewrite a head start. Probing for its lock would take the lock or wait for it.
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    older.locker().lock_keys(vec![keys[0].clone()], LockOptions::default()).await.unwrap();
    let result = younger.await.unwrap();
    assert!(matches!(result, Err(Error::WriteConflict { .. })), "{result:?}");
    older.commit().await.unwrap();
    playground.shutdown().await;
}

const ACCOUNTS: usize = 24;
const DEPOSIT: i64 = 100;
const TELLERS: usize = 8;
const TRANSFERS: usize = 30;

fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Runs one transfer, and rolls it back on error.
async fn transfer(
    client: &Client,
    options: TxnOptions,
    from: &Bytes,
    to: &Bytes,
    amount: i64,
) -> Result<(), Error> {
    let txn = client.begin(options).await?;
    let result = async {
        let pessimistic = txn.mode() == rutile_client::TxnMode::Pessimistic;
        let (before_from, before_to) = if pessimistic {
            let options = LockOptions { return_values: true, ..LockOptions::default() };
            let values = txn.locker().lock_keys(vec![from.clone(), to.clone()], options).await?;
            (balance(values[0].value.as_ref().unwrap()), balance(values[1].value.as_ref().unwrap()))
        } else {
            (balance(&txn.get(from).await?.unwrap()), balance(&txn.get(to).await?.unwrap()))
        };
        txn.put(from.clone(), (before_from - amount).to_string())?;
        txn.put(to.clone(), (before_to + amount).to_string())?;
        txn.commit().await.map(drop)
    }
    .await;
    if result.is_err() {
        txn.rollback().await?;
    }
    result
}

/// The total balance is constant in every snapshot, and each successful transfer is applied exactly once.
#[tokio::test(flavor = "multi_thread")]
async fn bank_transfers_preserve_total_balance() {
    let playground = playground(|_| ()).await;
    let both = clients(&playground).await;
    let accounts: Arc<Vec<Bytes>> = Arc::new((0..ACCOUNTS).map(|i| key("account", i)).collect());
    write(&both[0].1, optimistic(), &accounts, &DEPOSIT.to_string()).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let splitting = tokio::spawn(split_all(both[1].1.clone(), "account".into(), ACCOUNTS, stop.clone()));
    let tellers: Vec<_> = (0..TELLERS)
        .map(|teller| {
            let client = both[teller % 2].1.clone();
            let accounts = accounts.clone();
            tokio::spawn(async move {
                let mut random = Random(teller as u64);
                let mut moved: HashMap<usize, i64> = HashMap::new();
                let mut done = 0;
                while done < TRANSFERS {
                    let from = random.below(ACCOUNTS);
                    let to = random.below(ACCOUNTS);
                    if from == to {
                        continue;
                    }
                    let amount = 1 + random.below(10) as i64;
                    let options = if random.below(2) == 0 { optimistic() } else { pessimistic() };
                    match transfer(&client, options, &accounts[from], &accounts[to], amount).await {
                        Ok(()) => {
                            *moved.entry(from).or_default() -= amount;
                            *moved.entry(to).or_default() += amount;
                            done += 1;
                        }
                        Err(e) if e.is_retryable_transaction() => {}
                        Err(Error::Deadlock { .. }) => {}
                        Err(e) => panic!("{e}"),
                    }
                }
                moved
            })
        })
        .collect();
    let total = ACCOUNTS as i64 * DEPOSIT;
    let mut audits = 0;
    while audits < 5 || tellers.iter().any(|t| !t.is_finished()) {
        for (transport, client) in &both {
            let options = ScanOptions { reverse: audits % 2 == 1, ..ScanOptions::default() };
            let view = client.snapshot(client.timestamp().await.unwrap());
            let pairs = view.scan(KeyRange::prefix(b"account"), options).collect().await.unwrap();
            assert_eq!(pairs.len(), ACCOUNTS, "{transport}");
            assert_eq!(pairs.iter().map(|p| balance(&p.value)).sum::<i64>(), total, "{transport}");
        }
        audits += 1;
    }
    let mut expected = [DEPOSIT; ACCOUNTS];
    for teller in tellers {
        for (account, change) in teller.await.unwrap() {
            expected[account] += change;
        }
    }
    stop.store(true, Ordering::Relaxed);
    splitting.await.unwrap();
    for (i, account) in accounts.iter().enumerate() {
        assert_eq!(read(&both[1].1, account).await, Some(expected[i].to_string()), "account {i}");
    }
    assert!(regions(&playground, "account").await > 1);
    playground.shutdown().await;
}
