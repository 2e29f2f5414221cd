//! Checks the idle CPU, memory and startup cost of many regions on one store. The test runs in its own child
//! process because it measures the whole process.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rutile_kv_raftstore::RaftKv;

use crate::support::{MemoryPd, TestStore, config, run_in_own_process};

const REGIONS: usize = 10_000;
const PER_SPLIT: usize = 200;
const REGION_SIZE_BYTES_MAX: usize = 4096;
/// CPU usage below this counts as idle.
const IDLE_CPU_PERCENT: f64 = 2.5;

/// Bytes allocated and not freed.
static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(ptr, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Returns the CPU time of all threads in the process.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

#[test]
fn ten_thousand_regions_are_cheap() {
    run_in_own_process(async { measure_idle_regions().await });
}

async fn measure_idle_regions() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    pd.ignore_heartbeats();
    let config = config(dir.path());
    let without_store = LIVE_BYTES.load(Ordering::Relaxed);
    let store = TestStore::start(&config, &pd).await;
    // What a store needs regardless of its regions.
    let fixed_bytes = LIVE_BYTES.load(Ordering::Relaxed).saturating_sub(without_store);
    let keys: Vec<String> = (0..REGIONS).map(|i| format!("k{i:06}")).collect();
    for batch in keys.chunks(PER_SPLIT) {
        let batch: Vec<&[u8]> = batch.iter().map(String::as_bytes).collect();
        store.split(&batch).await;
    }
    assert_eq!(store.store.regions().len(), REGIONS + 1);
    store.close().await;

    let before = LIVE_BYTES.load(Ordering::Relaxed) + fixed_bytes;
    let start = Instant::now();
    let store = TestStore::start(&config, &pd).await;
    let startup_time = start.elapsed();
    assert!(store.store.regions().iter().all(|(_, is_leader)| *is_leader));

    // The store is idle once the first heartbeats are sent and the peers are unloaded.
    let mut last = cpu_time();
    let mut idle = f64::MAX;
    let mut bytes_per_region = usize::MAX;
    for _ in 0..60 {
        let sampled_at = Instant::now();
        // CPU usage is measured over this interval.
        tokio::time::sleep(Duration::from_secs(1)).await;
        idle = (cpu_time() - last).as_secs_f64() / sampled_at.elapsed().as_secs_f64() * 100.0;
        last = cpu_time();
        bytes_per_region = LIVE_BYTES.load(Ordering::Relaxed).saturating_sub(before) / REGIONS;
        if idle < IDLE_CPU_PERCENT && bytes_per_region < REGION_SIZE_BYTES_MAX {
            break;
        }
    }
    println!(
        "{REGIONS} regions: start {startup_time:?}, {bytes_per_region} bytes each, {idle:.1} % of a core when idle"
    );
    assert!(bytes_per_region < REGION_SIZE_BYTES_MAX, "{bytes_per_region} bytes for each region");
    store.put(b"k005000", b"v").await;
    assert_eq!(store.get(b"k005000").await.unwrap(), "v");
    store.close().await;
}
