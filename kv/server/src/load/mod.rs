//! Load measurement: after each window, tells PD the load of the hot regions that this store leads, and where
//! they could be split. PD decides what to split and to move.
//!
//! The amount of load comes from the regions' exact counters, and its distribution within a region from
//! sampled requests.

mod profile;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::AHashMap;
use rutile_kv_raftstore::RaftStore;
use rutile_kv_raftstore::store::traffic::Traffic;
use rutile_proto::ids::RegionId;
use rutile_proto::metapb::Region;
use rutile_proto::pdpb::RegionLoad;
use tokio::sync::watch;

use self::profile::Profile;
use super::service::Service;
use crate::config::LoadSplitConfig;

/// Load from which a region is hot.
const HOT_LOAD_MIN: u64 = 200;
/// Maximum number of regions reported per window.
const REPORTS_MAX: usize = 128;
/// Maximum number of regions whose samples are analyzed per window.
const PROFILES_MAX: usize = 16;
/// Number of consecutive windows for which a store must be busy to offer split keys. That outlasts a burst,
/// and gives PD the time to notice that one node sends most requests.
const BUSY_WINDOWS_MIN: u32 = 3;

/// Reports the hot regions after each window, until `stop` is set.
pub(super) async fn run(
    service: Service,
    raft: Arc<RaftStore>,
    config: LoadSplitConfig,
    mut stop: watch::Receiver<bool>,
) {
    let window = config.window.0;
    let mut meter = Meter::default();
    let mut is_halfway = false;
    let mut busy_windows = 0_u32;
    while tokio::time::timeout(window / 2, stop.wait_for(|stop| *stop)).await.is_err() {
        is_halfway = !is_halfway;
        if is_halfway {
            meter.start_new(raft.leader_traffic(), Instant::now());
            continue;
        }
        let hot = meter.take_hot(raft.leader_traffic(), Instant::now(), window);
        let requests = service.take_load_samples();
        let total: u64 = hot.iter().map(|(_, load)| load.leader_load()).sum();
        let is_busy = config.keys_per_second != 0 && total >= config.keys_per_second;
        busy_windows = if is_busy { busy_windows.saturating_add(1) } else { 0 };
        for (rank, (region, mut load)) in hot.into_iter().enumerate() {
            if rank < PROFILES_MAX
                && let Some(profile) = Profile::of_region(&region, &requests, window)
            {
                load.hot_spots = profile.hot_spots();
                if busy_windows >= BUSY_WINDOWS_MIN {
                    load.split_candidates = profile.split_candidates();
                }
            }
            raft.report_load(&region, load);
        }
    }
}

/// Turns the regions' counters into rates. A rate never includes time before a split, a merge or an election.
#[derive(Default)]
struct Meter {
    /// The counters at the start of each region's measurement, and that time.
    starts: AHashMap<RegionId, (Traffic, Instant)>,
}

impl Meter {
    /// Returns the start of the measurement that `traffic` continues, if any.
    fn start_of(&self, traffic: &Traffic) -> Option<&(Traffic, Instant)> {
        let state =
            |traffic: &Traffic| (traffic.term, traffic.region.region_epoch.map(|epoch| epoch.version));
        self.starts.get(&traffic.region.id()).filter(|(start, _)| state(start) == state(traffic))
    }

    /// Starts to measure the regions that are new or have changed, so that they need not wait for the next
    /// window.
    fn start_new(&mut self, all: Vec<Traffic>, now: Instant) {
        for traffic in all {
            if self.start_of(&traffic).is_none() {
                self.starts.insert(traffic.region.id(), (traffic, now));
            }
        }
    }

    /// Returns the hot regions, hottest first, and starts the next window.
    fn take_hot(
        &mut self,
        all: Vec<Traffic>,
        now: Instant,
        window: Duration,
    ) -> Vec<(Arc<Region>, RegionLoad)> {
        let mut hot = Vec::new();
        for traffic in &all {
            let Some((start, started_at)) = self.start_of(traffic) else { continue };
            let elapsed_ms = (now.duration_since(*started_at).as_millis() as u64).max(1);
            let load = RegionLoad {
                reads: traffic.reads.saturating_sub(start.reads) * 1000 / elapsed_ms,
                writes: traffic.writes.saturating_sub(start.writes) * 1000 / elapsed_ms,
                window_ms: window.as_millis() as u64,
                ..RegionLoad::default()
            };
            if load.leader_load() >= HOT_LOAD_MIN {
                hot.push((Arc::clone(&traffic.region), load));
            }
        }
        self.starts.clear();
        self.start_new(all, now);
        hot.sort_by_key(|(_, load)| Reverse(load.leader_load()));
        hot.truncate(REPORTS_MAX);
        hot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_current_term() {
        let traffic = |id: u64, term: u64, reads: u64| Traffic {
            region: Arc::new(Region { id, ..Region::default() }),
            term,
            reads,
            writes: 0,
        };
        let mut meter = Meter::default();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        meter.start_new((1..=4).map(|id| traffic(id, 1, 0)).collect(), start);
        meter.start_new(vec![traffic(1, 1, 100), traffic(2, 2, 100)], start + second);
        let last = vec![traffic(1, 1, 1000), traffic(2, 2, 1000), traffic(3, 2, 1000), traffic(4, 1, 100)];
        let hot = meter.take_hot(last, start + 2 * second, 2 * second);
        let rates: Vec<(u64, u64)> = hot.iter().map(|(region, load)| (region.id, load.reads)).collect();
        assert_eq!(rates, [(2, 900), (1, 500)]);
    }
}
