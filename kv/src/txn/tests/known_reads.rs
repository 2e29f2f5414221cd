//! Tests that the version cache and the engine return the same results under any interleaving of writes.

use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rutile_proto::ids::RegionId;
use rutile_proto::kvrpcpb::*;

use super::{Script, b, mutation, prewrite_request};

const KEYS: usize = 40;

fn key(at: usize) -> String {
    format!("key {at:03}")
}

/// A prewritten transaction.
struct Open {
    start_ts: u64,
    keys: Vec<String>,
}

struct History {
    script: Script,
    random: StdRng,
    ts: u64,
    open: Vec<Open>,
    /// Number of transactions whose commit or rollback failed.
    failed: usize,
}

impl History {
    fn new(seed: u64) -> History {
        History {
            script: Script::new(),
            random: StdRng::seed_from_u64(seed),
            ts: 100,
            open: Vec::new(),
            failed: 0,
        }
    }

    fn next_ts(&mut self) -> u64 {
        self.ts += 1;
        self.ts
    }

    async fn prewrite(&mut self) {
        let start_ts = self.next_ts();
        let mut keys: Vec<usize> =
            (0..self.random.random_range(1..4)).map(|_| self.random.random_range(0..KEYS)).collect();
        keys.sort_unstable();
        keys.dedup();
        let mutations = keys.iter().map(|at| {
            let length = [3, 200, 300, 5000][self.random.random_range(0..4)];
            match self.random.random_range(0..8) {
                0..=1 => mutation(Op::Del, &key(*at), ""),
                2 => mutation(Op::Lock, &key(*at), ""),
                _ => mutation(Op::Put, &key(*at), &format!("{start_ts} {}", "x".repeat(length))),
            }
        });
        let mutations = mutations.collect();
        if self.script.prewrite(prewrite_request(start_ts, mutations)).await.is_ok() {
            self.open.push(Open { start_ts, keys: keys.into_iter().map(key).collect() });
        } else {
            let keys: Vec<String> = keys.into_iter().map(key).collect();
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            let _ = self.script.rollback(start_ts, &keys).await;
        }
    }

    async fn end_one(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let open = self.open.swap_remove(self.random.random_range(0..self.open.len()));
        let keys: Vec<&str> = open.keys.iter().map(String::as_str).collect();
        let commit_ts = self.next_ts();
        let ended = match self.random.random_bool(0.8) {
            true => self.script.commit(open.start_ts, commit_ts, &keys).await,
            false => self.script.rollback(open.start_ts, &keys).await,
        };
        self.failed += usize::from(ended.is_err());
    }

    /// Performs a random read both through the cache and directly from the engine, and returns whether the
    /// results match.
    async fn agrees(&mut self) -> bool {
        let ts = match self.random.random_range(0..6) {
            0 => u64::MAX,
            1 => self.ts - self.random.random_range(0..30),
            _ => self.ts,
        };
        let from = self.random.random_range(0..KEYS);
        let to = self.random.random_range(from..=KEYS);
        let txns = &self.script.txns;
        let engine = Context { not_fill_cache: true, ..Context::default() };
        let [mut known, mut read] = [String::new(), String::new()];
        for (context, said) in [(Context::default(), &mut known), (engine, &mut read)] {
            let context = Some(context);
            let (start, end) = (b(&key(from)), b(&key(to)));
            *said = match ts % 3 {
                0 => format!(
                    "{:?}",
                    txns.get(&GetRequest { context, key: start, version: ts, ..Default::default() }).await
                ),
                1 => {
                    let keys = vec![start, b("no key"), end];
                    format!(
                        "{:?}",
                        txns.batch_get(&BatchGetRequest { context, keys, version: ts, ..Default::default() })
                            .await
                    )
                }
                _ => {
                    let limit = if from % 2 == 0 { 100 } else { 3 };
                    let (start_key, end_key, version) = (start, end, ts);
                    let request =
                        ScanRequest { context, start_key, end_key, limit, version, ..Default::default() };
                    format!("{:?}", txns.scan(&request).await)
                }
            };
        }
        known == read
    }

    /// Returns the number of mismatches and the number of keys read from the cache.
    async fn run(mut self) -> (usize, u64) {
        let mut differ = 0;
        for step in 0..600 {
            match self.random.random_range(0..6) {
                0 if self.open.len() < 3 => self.prewrite().await,
                0..=1 => self.end_one().await,
                2 if step % 20 == 0 => {
                    let cache = self.script.txns.versions().get(RegionId::UNSET);
                    *self.script.kv.fills.lock() = cache.filter(|_| self.random.random_bool(0.5));
                }
                3 if step % 10 == 0 => {
                    // Write between the snapshot and the end of a slow fill.
                    if let Some(cache) = self.script.txns.versions().get(RegionId::UNSET)
                        && let Some(filling) = cache.fill(Vec::new())
                    {
                        let snapshot = self.script.kv.snapshot_now();
                        self.prewrite().await;
                        self.end_one().await;
                        filling.read(&snapshot).expect("the fill succeeds");
                    }
                }
                _ => differ += usize::from(!self.agrees().await),
            }
        }
        (differ + self.failed, self.script.kv.known.total().1)
    }
}

#[tokio::test]
async fn memory_and_engine_agree() {
    let mut known = 0;
    for seed in 0..100 {
        let (differ, keys) = History::new(seed).run().await;
        assert_eq!(differ, 0, "seed {seed}");
        known += keys;
    }
    assert!(known > 100 * 150, "{known} keys were read from memory");
}

#[tokio::test]
async fn a_change_that_is_not_told_is_found() {
    let mut differ = 0;
    for seed in 0..10 {
        let history = History::new(seed);
        history.script.kv.forgets.store(true, Ordering::SeqCst);
        differ += history.run().await.0;
    }
    assert!(differ > 0);
}

#[tokio::test]
async fn a_region_that_has_grown_does_not_end_where_it_did() {
    let script = Script::new();
    script.write(10, 11, ["a", "m", "x"].map(|key| mutation(Op::Put, key, "v")).into()).await;
    let found = async |version, keys: &[&str]| {
        let region_epoch = Some(rutile_proto::metapb::RegionEpoch { conf_ver: 1, version });
        let context = Some(Context { region_epoch, ..Context::default() });
        let keys = keys.iter().map(|key| b(key)).collect();
        let request = BatchGetRequest { context, keys, version: 20, ..BatchGetRequest::default() };
        script.txns.batch_get(&request).await.unwrap().pairs.len()
    };
    script.kv.set_end(b"m");
    for _ in 0..5 {
        assert_eq!(found(2, &["a"]).await, 1);
    }
    assert!(script.kv.known.total().1 > 0, "it is read from memory");
    script.kv.set_end(b"z");
    assert_eq!(found(3, &["a", "m"]).await, 2);
}
