//! Split checker: splits regions that have grown too large.
//!
//! The bytes written since the last check are an upper bound on a region's growth. Only when that bound
//! exceeds the maximum is the region scanned to measure it and find split keys. The bound counts a
//! transactional write two or three times, so a region that turns out to be close to the maximum is split at
//! once instead of being scanned again and again. PD places regions by the bound, so a region is also measured
//! when a large bound has doubled.
//!
//! The scan of a large region reads only samples. After each sample it skips a part that takes several times
//! as much space in the files, and assumes the same compression there. An error only affects the sizes of the
//! resulting regions.
//!
//! Splits go by *weight*: the size, in which deleted keys count for a fraction. A scan skips those keys but
//! not their regions, so the retained history of a queue table would otherwise cost each of its readers a
//! growing number of requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
use bytes::Bytes;
use rutile_base::background;
use rutile_kv_engine::{Cf, Engine, IterOptions, Result, TS_SIZE_BYTES, WriteRecordKind, in_unit_tests};
use rutile_proto::ids::RegionId;
use rutile_proto::{key, metapb};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::admin::split;
use crate::context::StoreContext;
use crate::pd_client::PdClient;
use crate::registry::data_range;
use crate::{RegionSnapshot, metrics};

/// Number of bytes that a scan reads between two checks for its turn.
const THROTTLE_BYTES: u64 = 256 << 10;
/// Larger scans run at background priority, so that they yield to client requests.
const FOREGROUND_SCAN_BYTES_MAX: u64 = 16 << 20;
/// Size up to which a bound is not checked merely because it has doubled.
const UNMEASURED_BYTES_MAX: u64 = 256 << 20;
/// The ratio of the split size to the size of a sample.
const SAMPLE_DIVISOR: u64 = 256;

/// The smallest sample, which spans enough blocks to tell its size in the files. Smaller regions are read in
/// full.
fn sample_bytes_min() -> u64 {
    if in_unit_tests!() { 64 << 10 } else { 256 << 10 }
}

/// The largest ratio of a skipped part to the preceding sample.
const SKIP_FACTOR: u64 = 15;
/// The ratio of a deleted key's size to its weight, and thus of the largest region to the usual maximum.
const DELETED_DIVISOR: u64 = 8;
/// Maximum number of bisections in the search for the end of a skipped part.
const BISECTIONS_MAX: usize = 48;

/// Checks the regions that the apply threads report.
pub(super) async fn run(
    ctx: Arc<StoreContext>,
    pd: Arc<dyn PdClient>,
    mut checks: UnboundedReceiver<RegionId>,
) {
    // The size of each region at its last scan.
    let mut measured = AHashMap::new();
    while let Some(region_id) = checks.recv().await {
        let worker_ctx = Arc::clone(&ctx);
        let last = measured.get(&region_id).copied().unwrap_or(0);
        let check = tokio::task::spawn_blocking(move || snapshot_if_oversized(&worker_ctx, region_id, last));
        let Ok(Some(snapshot)) = check.await else { continue };
        let max = ctx.config.region_size_max.bytes();
        let split_size = ctx.config.region_split_size.bytes();
        let engine = ctx.engine.clone();
        let read = move || measure(&engine, &snapshot, split_size);
        let read = if max > FOREGROUND_SCAN_BYTES_MAX {
            background::run(read).await.ok()
        } else {
            tokio::task::spawn_blocking(read).await.ok()
        };
        let Some(Ok(Measurement { size_bytes, weight, keys })) = read else { continue };
        measured.insert(region_id, size_bytes);
        metrics::SPLIT_SCANS.inc();
        let Some(handle) = ctx.registry.get(region_id) else { continue };
        handle.approximate_size.store(size_bytes, Ordering::Relaxed);
        if weight <= split_size.midpoint(max) || keys.is_empty() {
            continue;
        }
        let delegate = handle.delegate();
        match split::split(&ctx, &*pd, &delegate, keys).await {
            Ok(_) => {
                measured.remove(&region_id);
            }
            Err(error) => tracing::info!(%region_id, ?error, "size-based split postponed"),
        }
    }
}

/// Returns the key that splits a region into roughly equal halves, or `None` if it has too few keys.
pub(super) fn midpoint(ctx: &StoreContext, region: &Arc<metapb::Region>) -> Result<Option<Bytes>> {
    let snapshot = RegionSnapshot::new(Arc::new(ctx.engine.snapshot()), Arc::clone(region), 0);
    let weight = measure(&ctx.engine, &snapshot, u64::MAX)?.weight;
    Ok(measure(&ctx.engine, &snapshot, (weight / 2).max(1))?.keys.into_iter().next())
}

/// Returns a snapshot of the region if it may be too large.
fn snapshot_if_oversized(
    ctx: &StoreContext,
    region_id: RegionId,
    last_measured: u64,
) -> Option<RegionSnapshot> {
    let handle = ctx.registry.get(region_id)?;
    let written = handle.unchecked_bytes.swap(0, Ordering::Relaxed);
    handle.split_check_pending.store(false, Ordering::Release);
    let delegate = handle.delegate();
    let (start, end) = data_range(&delegate.region);
    let grown = handle.approximate_size.fetch_add(written, Ordering::Relaxed) + written;
    let bound = grown.max(ctx.engine.approximate_size_bytes(&start, &end));
    handle.approximate_size.store(bound, Ordering::Relaxed);
    let limit = ctx.config.region_size_max.bytes().min(UNMEASURED_BYTES_MAX.max(2 * last_measured));
    // Do not rescan a region that was not split until it could have grown by an eighth.
    if !delegate.is_leader || bound <= limit || bound < last_measured + limit.max(last_measured) / 8 {
        return None;
    }
    Some(RegionSnapshot::new(Arc::new(ctx.engine.snapshot()), Arc::clone(&delegate.region), delegate.term))
}

struct Measurement {
    size_bytes: u64,
    weight: u64,
    /// The keys that split the region into parts of the requested weight.
    keys: Vec<Bytes>,
}

/// Weighs the entries of all column families, which must be passed in key order.
struct Scale {
    classify: fn(&[u8]) -> Option<WriteRecordKind>,
    /// The key of the last version, without its timestamp.
    key: Vec<u8>,
    /// Whether the newest version of that key is a deletion.
    is_deleted: bool,
}

impl Scale {
    fn weigh(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> u64 {
        let bytes = (key.len() + value.len()) as u64;
        let Some((key, _)) = key.split_last_chunk::<TS_SIZE_BYTES>() else { return bytes };
        if self.key != key {
            let kind = (cf == Cf::Write).then(|| (self.classify)(value)).flatten();
            if kind.is_none_or(|kind| kind == WriteRecordKind::LockOrRollback) {
                return bytes;
            }
            key.clone_into(&mut self.key);
            self.is_deleted = kind == Some(WriteRecordKind::Deletion);
        }
        if self.is_deleted { bytes.div_ceil(DELETED_DIVISOR) } else { bytes }
    }
}

fn measure(engine: &Engine, snapshot: &RegionSnapshot, split_size: u64) -> Result<Measurement> {
    let region = snapshot.region();
    let mut sample_start = key::data_key(&region.start_key);
    let end = key::data_end_key(&region.end_key);
    let sample_size_max = split_size / SAMPLE_DIVISOR;
    let mut sample_size = 0;
    let mut sample_weight = 0;
    let mut scale = Scale { classify: engine.gc_rule().classify, key: Vec::new(), is_deleted: false };
    let options = || IterOptions { skip_cache: true, ..Default::default() };
    // Until a large transaction commits, most of its data is in its locks.
    let mut iters = Cf::DATA.map(|cf| (cf, snapshot.iter(cf, options())));
    for (_, iter) in &mut iters {
        iter.seek_to_first()?;
    }
    let mut size = 0_u64;
    let mut weight = 0;
    let mut part_weight = 0;
    let mut keys: Vec<Bytes> = Vec::new();
    while let Some((cf, iter)) =
        iters.iter_mut().filter(|(_, iter)| iter.valid()).min_by(|a, b| a.1.key().cmp(b.1.key()))
    {
        if part_weight >= split_size {
            let bound = split::split_bound(iter.key());
            let after = keys.last().unwrap_or(&region.start_key);
            if bound > *after && (region.end_key.is_empty() || bound < region.end_key) {
                keys.push(bound);
                part_weight = 0;
            }
        }
        let bytes = (iter.key().len() + iter.value().len()) as u64;
        if (size + bytes) / THROTTLE_BYTES > size / THROTTLE_BYTES {
            background::throttle();
        }
        let added = scale.weigh(*cf, iter.key(), iter.value());
        size += bytes;
        sample_size += bytes;
        weight += added;
        part_weight += added;
        sample_weight += added;
        if sample_size_max < sample_bytes_min() || sample_size < sample_size_max {
            iter.next()?;
            continue;
        }
        let mut position = key::data_key(iter.key());
        iter.next()?;
        let stored = engine.approximate_size_bytes(&sample_start, &position);
        // A sample takes more space than its size if it lies among deleted data, which may end anywhere.
        let skip_max = SKIP_FACTOR * stored.min(sample_size);
        if let Some((target, skipped)) = skip_target(engine, &position, &end, skip_max) {
            size += skipped.saturating_mul(sample_size) / stored;
            let added = skipped.saturating_mul(sample_weight) / stored;
            weight += added;
            part_weight += added;
            // An iterator that is further ahead would step over the same tombstones again.
            for (_, iter) in iters.iter_mut().filter(|(_, iter)| iter.valid() && iter.key() < &target[1..]) {
                iter.seek(&target[1..])?;
            }
            position = target;
        }
        sample_start = position;
        sample_size = 0;
        sample_weight = 0;
    }
    // Avoid a small final region.
    if part_weight < split_size / 2 && keys.len() > 1 {
        keys.pop();
    }
    Ok(Measurement { size_bytes: size, weight, keys })
}

/// Returns a data key between `start` and `end`, and the size of the files from `start` to it, which is close
/// to `bytes_max` but not larger. The last part of a range is never skipped, because appended data is in no
/// file yet.
fn skip_target(engine: &Engine, start: &[u8], end: &[u8], bytes_max: u64) -> Option<(Vec<u8>, u64)> {
    if bytes_max == 0 || engine.approximate_size_bytes(start, end) <= bytes_max {
        return None;
    }
    let candidate =
        |prefix_len: usize, suffix: u128| [&start[..prefix_len], &suffix.to_be_bytes()[..]].concat();
    let distance = |key: &[u8]| match (key <= start, key >= end) {
        (true, _) => 0,
        (_, true) => u64::MAX,
        _ => engine.approximate_size_bytes(start, key),
    };
    // Find the longest prefix that the target shares with `start`, and then the bytes that follow it.
    let lengths: Vec<usize> = (1..=start.len()).collect();
    let prefix_len = lengths.partition_point(|len| distance(&candidate(*len, u128::MAX)) > bytes_max);
    let mut low = 0;
    let mut high = u128::MAX;
    let mut best = None;
    for _ in 0..BISECTIONS_MAX {
        let middle = u128::midpoint(low, high);
        let key = candidate(prefix_len, middle);
        let bytes = distance(&key);
        if bytes > bytes_max {
            high = middle;
            continue;
        }
        low = middle;
        if bytes > 0 {
            best = Some((key, bytes));
        }
        if bytes > bytes_max / 4 * 3 {
            break;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use rutile_kv_engine::GcRule;
    use rutile_kv_engine::config::EngineConfig;
    use rutile_proto::codec;

    use super::*;

    #[test]
    fn deleted_keys_count_for_a_fraction() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let classify = |value: &[u8]| {
            Some(if value[0] == b'D' { WriteRecordKind::Deletion } else { WriteRecordKind::LongVersion })
        };
        engine.set_gc_rule(GcRule { classify, ..GcRule::default() });
        let encoded = |row: u64| codec::encoded_bytes(&row.to_be_bytes());
        let mut batch = engine.batch();
        for row in 0..1000 {
            let at = |ts: u64| key::data_key(&[&encoded(row)[..], &(!ts).to_be_bytes()].concat());
            batch.put(Cf::Default, &at(1), &[0; 1000]);
            batch.put(Cf::Write, &at(2), b"P");
            // The last 200 rows have been deleted too, but were inserted again.
            batch.put(Cf::Write, &at(3), b"D");
            if row >= 800 {
                batch.put(Cf::Write, &at(4), b"P");
            }
        }
        engine.write(batch).unwrap();
        let snapshot = RegionSnapshot::new(Arc::new(engine.snapshot()), Arc::default(), 0);
        let Measurement { size_bytes, weight, keys } = measure(&engine, &snapshot, 200_000).unwrap();
        assert!(size_bytes > 1_000_000 && (300_000..350_000).contains(&weight), "{size_bytes}, {weight}");
        assert!(keys.len() == 1 && (encoded(850)..encoded(900)).contains(&keys[0].to_vec()), "{keys:?}");
    }

    #[test]
    fn samples_give_the_size_and_the_split_key() {
        const ROWS: u64 = 32 << 10;
        const ROW_BYTES: u64 = 1 << 10;
        let dir = tempfile::tempdir().unwrap();
        let config = EngineConfig { background_jobs: 0, ..EngineConfig::default() };
        let engine = Engine::open(dir.path(), &config).unwrap();
        let encoded = |row: u64| codec::encoded_bytes(format!("row{row:08}").as_bytes());
        let write = |cf: Cf, rows: std::ops::Range<u64>, random_words: usize| {
            let mut batch = engine.batch();
            for row in rows {
                let key = [encoded(row), vec![0xff; 8]].concat();
                let mut value: Vec<u8> = (0..random_words).flat_map(|_| rand::random::<[u8; 8]>()).collect();
                value.resize(ROW_BYTES as usize - key.len(), 0);
                batch.put(cf, &key::data_key(&key), &value);
            }
            engine.write(batch).unwrap();
        };
        // The parts differ in their compression, and the last one is in no file.
        write(Cf::Write, 0..ROWS / 2, 20);
        write(Cf::Default, ROWS / 2..ROWS / 4 * 3, 40);
        engine.flush().unwrap();
        write(Cf::Write, ROWS / 4 * 3..ROWS, 1);

        let snapshot = RegionSnapshot::new(Arc::new(engine.snapshot()), Arc::default(), 0);
        let Measurement { size_bytes: size, keys, .. } =
            measure(&engine, &snapshot, ROWS * ROW_BYTES / 8 * 5).unwrap();
        assert!(size.abs_diff(ROWS * ROW_BYTES) < ROWS * ROW_BYTES / 5, "{size} bytes");
        assert_eq!(keys.len(), 1);
        assert!((encoded(ROWS / 2)..encoded(ROWS / 4 * 3)).contains(&keys[0].to_vec()), "{keys:?}");

        let start = key::data_key(&encoded(999));
        let end = key::data_end_key(&[]);
        let (_, skipped) = skip_target(&engine, &start, &end, 1 << 20).unwrap();
        assert!((1 << 19..=1 << 20).contains(&skipped), "{skipped} bytes");
    }
}
