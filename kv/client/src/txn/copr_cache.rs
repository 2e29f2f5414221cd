//! The coprocessor cache: per-region plan results, valid while the region is unchanged. Its counterpart is
//! TiDB's coprocessor cache.
//!
//! Every request still goes to the store, with the applied index of the cached result. The store checks its
//! lease and locks as for any read, and reports whether it is still at that index. A result is cacheable only
//! if the scan saw no lock and no newer version, so that every later snapshot sees the same rows. An earlier
//! snapshot may not.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use rutile_base::memory;
use rutile_proto::coprocessor::{Request, Response};
use rutile_proto::ids::{RegionId, Timestamp};

const BYTES_MAX: usize = 64 << 20;
const REQUEST_BYTES_MAX: usize = 64 << 10;
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Memory overhead of an entry beyond its data.
const ENTRY_BYTES: usize = 512;
/// Minimum response time for a result to be worth caching.
const ADMISSION_TIME_MIN: Duration = Duration::from_micros(500);

/// A region id and the encoded request, without its timestamp.
pub(super) type CoprCacheKey = (RegionId, Vec<u8>);
type CacheEntry = Arc<(Timestamp, Response)>;

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<CoprCacheKey, CacheEntry> for EntryWeighter {
    fn weight(&self, key: &CoprCacheKey, entry: &CacheEntry) -> u64 {
        (ENTRY_BYTES + key.1.len() + entry.1.data.len()) as u64
    }
}

/// The coprocessor cache of a client.
pub(crate) struct CoprCache(Cache<CoprCacheKey, CacheEntry, EntryWeighter>);

fn capacity_bytes() -> u64 {
    memory::cache_bytes(BYTES_MAX.min(memory::limit_bytes() / 64)) as u64
}

impl memory::Cache for CoprCache {
    fn trim(&self) {
        self.0.set_capacity(capacity_bytes());
    }
}

/// Returns the cache key of a request without a timestamp, or `None` if the request is too large.
pub(super) fn build_key(region: RegionId, request: &Request) -> Option<CoprCacheKey> {
    (request.encoded_len() <= REQUEST_BYTES_MAX).then(|| (region, request.encode_to_vec()))
}

impl CoprCache {
    /// Creates an empty cache, which shrinks under memory pressure.
    pub(super) fn new() -> Arc<CoprCache> {
        let cache = Arc::new(CoprCache(Cache::with_weighter(1024, capacity_bytes(), EntryWeighter)));
        memory::register_cache(Arc::<CoprCache>::downgrade(&cache));
        cache
    }

    /// Returns a cached response that is valid at `ts`, provided that the region has not changed.
    pub(super) fn get(&self, key: &CoprCacheKey, ts: Timestamp) -> Option<Response> {
        self.0.get(key).filter(|entry| entry.0 <= ts).map(|entry| entry.1.clone())
    }

    /// Caches a response if it is cacheable, small and was slow enough to compute.
    pub(super) fn offer(&self, key: CoprCacheKey, ts: Timestamp, response: &Response, elapsed: Duration) {
        if !response.can_be_cached || elapsed < ADMISSION_TIME_MIN || response.data.len() > RESPONSE_BYTES_MAX
        {
            return;
        }
        // Copy the response, because it may share a large receive buffer.
        if let Ok(copy) = Response::decode(Bytes::from(response.encode_to_vec())) {
            self.0.insert(key, Arc::new((ts, copy)));
        }
    }
}
