//! Random splits, merges and leader transfers of the regions that the workloads use. They continue during
//! faults.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rutile_proto::codec;
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::holds_within;
use serde_json::json;

const INTERVAL: Duration = Duration::from_millis(200);
/// Time after which the next change begins even if the previous one has not completed.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Split,
    Merge,
    LeaderTransfer,
}

/// A source of region changes.
pub struct RegionChanges {
    /// The keys at which regions are split and merged, memcomparable and in hexadecimal.
    keys: Vec<String>,
    completed: Mutex<BTreeMap<Change, u64>>,
}

impl RegionChanges {
    pub fn new(split_keys: &[Vec<u8>]) -> Self {
        let encode = |key: &Vec<u8>| codec::encoded_bytes(key).iter().map(|b| format!("{b:02X}")).collect();
        let completed = [Change::Split, Change::Merge, Change::LeaderTransfer].map(|change| (change, 0));
        RegionChanges {
            keys: split_keys.iter().map(encode).collect(),
            completed: Mutex::new(completed.into()),
        }
    }

    /// Changes regions until the future is dropped.
    pub async fn run(&self, cluster: &Cluster, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Some(change) = self.change_one(cluster, &mut rng).await {
                *self.completed.lock().entry(change).or_default() += 1;
            }
        }
    }

    /// Returns whether every kind of change has completed at least once.
    pub fn has_made_all(&self) -> bool {
        self.completed.lock().values().all(|count| *count > 0)
    }

    /// Starts a random change, and returns it if it completes. Any change may fail because of a fault.
    async fn change_one(&self, cluster: &Cluster, rng: &mut StdRng) -> Option<Change> {
        let key = self.keys.choose(rng)?;
        let regions = cluster.region_infos().await;
        let index = regions.iter().rposition(|region| region.start_key <= *key)?;
        let region = &regions[index];
        let store = *region
            .voters
            .iter()
            .filter(|store| region.leader != Some(**store))
            .collect::<Vec<_>>()
            .choose(rng)?;
        let (change, operator) = if rng.random_bool(0.4) {
            (
                Change::LeaderTransfer,
                json!({ "name": "transfer-leader", "region_id": region.id, "to_store_id": store }),
            )
        } else if region.start_key == *key {
            let pair = [regions[index.checked_sub(1)?].id, region.id];
            let source = rng.random_range(0..2);
            let operator = json!({ "name": "merge-region", "source_region_id": pair[source], "target_region_id": pair[1 - source] });
            (Change::Merge, operator)
        } else {
            (Change::Split, json!({ "name": "split-region", "region_id": region.id, "keys": [key] }))
        };
        let has_completed = || async {
            let regions = cluster.region_infos().await;
            let Some(now) = regions.iter().rfind(|region| region.start_key <= *key) else {
                return false;
            };
            match change {
                Change::Split => now.start_key == *key,
                Change::Merge => now.start_key != *key,
                Change::LeaderTransfer => now.leader == Some(*store),
            }
        };
        (cluster.add_operator(&operator).await && holds_within(COMPLETION_TIMEOUT, has_completed).await)
            .then_some(change)
    }
}

impl std::fmt::Display for RegionChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.completed.lock())
    }
}
