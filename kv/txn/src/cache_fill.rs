//! Fills the version cache after misses.
//!
//! A fill costs as much as a hundred reads from the engine, so it runs on another thread and no read waits
//! for it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rutile_base::background;
use rutile_kv_engine::in_unit_tests;
use rutile_kv_raftstore::RaftKv;
use rutile_proto::kvrpcpb::{CommandPri, Context};

use crate::mvcc;
use crate::mvcc::version_cache::{CacheView, VersionCache, VersionCaches};

/// Maximum number of reads whose fills are waiting. The misses of further reads are ignored.
const QUEUED_FILLS_MAX: usize = 16;

/// Maximum number of queued read-aheads. The queue holds the misses of a burst of reads, and the pause
/// that follows is used to load their keys.
const QUEUED_READ_AHEADS_MAX: usize = 1024;

/// The source of a miss. Its value is the [cost](VersionCache::earns_fill) that a fill could have saved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MissKind {
    /// A write gains less than a read, because the apply thread then has to maintain its entry.
    Write = 1,
    /// A key of a lock request. Like a write, but it leads to fills at once while memory and CPU time are
    /// plentiful.
    Lock = 2,
    PointRead = 4,
    Scan = 32,
}

/// Decides which misses lead to fills, and runs those fills.
pub struct CacheFiller {
    raft: Arc<dyn RaftKv>,
    caches: Arc<VersionCaches>,
    queue: Arc<FillQueue>,
}

impl CacheFiller {
    pub(crate) fn new(raft: Arc<dyn RaftKv>, caches: Arc<VersionCaches>) -> Self {
        CacheFiller { raft, caches, queue: Arc::default() }
    }

    /// Has the cache filled around the encoded keys that a request has missed, if that is worth its cost.
    pub fn on_misses(&self, ctx: &Context, keys: Vec<Vec<u8>>, kind: MissKind) {
        if keys.is_empty() || ctx.priority() == CommandPri::Low {
            return;
        }
        let caches = &self.caches;
        let region_id = ctx.region_id();
        let Some(cache) = caches.get(region_id).or_else(|| caches.create(region_id)) else { return };
        if !cache.should_fill()
            || (self.raft.check_cached_read(ctx, &*cache).is_none()
                && !self.raft.set_record_observer(region_id, Arc::clone(&cache) as _))
        {
            return;
        }
        let cache = cache.view(ctx);
        let reads_ahead = kind != MissKind::Write && may_read_ahead(&cache);
        let mut request = FillRequest { ctx: ctx.clone(), cache, keys, reads_ahead };
        request.keys.retain(|_| reads_ahead || request.cache.earns_fill(kind as u32));
        // A request without keys only makes room.
        if (request.keys.is_empty() && request.cache.has_capacity()) || !self.queue.push(request) {
            return;
        }
        let queue = Arc::clone(&self.queue);
        let raft = Arc::downgrade(&self.raft);
        let caches = Arc::clone(caches);
        match tokio::runtime::Handle::try_current() {
            // Unit tests and the simulation are deterministic.
            Ok(runtime) if !in_unit_tests!() => {
                drop(runtime.spawn_blocking(move || queue.drain(&raft, &caches)))
            }
            _ => queue.drain(&raft, &caches),
        }
    }
}

/// The misses of one read.
struct FillRequest {
    ctx: Context,
    cache: CacheView,
    keys: Vec<Vec<u8>>,
    /// The misses have not paid for the fills, which therefore run only while memory and CPU time are
    /// plentiful.
    reads_ahead: bool,
}

impl FillRequest {
    /// Fills the cache around the keys. The reference is weak so that this does not keep a stopped store
    /// open.
    fn run(&self, raft: &Weak<dyn RaftKv>) {
        let FillRequest { ctx, cache, keys, reads_ahead } = self;
        let snapshot = || {
            let raft = raft.upgrade()?;
            match ctx.read_index {
                Some(_) => raft.local_snapshot(ctx).ok(),
                None => raft.try_snapshot(ctx)?.ok(),
            }
        };
        for key in keys {
            let fill = || cache.fill_around(key, *reads_ahead, snapshot);
            let filled = if *reads_ahead && may_read_ahead(cache) {
                background::use_idle_cpu(fill)
            } else if !*reads_ahead && cache.has_capacity() {
                fill()
            } else {
                break;
            };
            if let Err(error) = filled {
                // Each read near a gap ends here.
                if !matches!(error, mvcc::Error::Engine(rutile_kv_engine::Error::Lost { .. })) {
                    tracing::warn!(region_id = ctx.region_id, %error, "failed to fill the version cache");
                }
                break;
            }
        }
    }
}

/// Returns whether memory and CPU time are plentiful.
fn may_read_ahead(cache: &VersionCache) -> bool {
    cache.has_spare_memory() && cache.has_capacity() && (in_unit_tests!() || background::has_idle_cpu())
}

/// The fills that a store has yet to run, one at a time.
#[derive(Default)]
struct FillQueue(Mutex<FillQueueState>);

#[derive(Default)]
struct FillQueueState {
    requests: VecDeque<FillRequest>,
    is_draining: bool,
}

impl FillQueue {
    /// Adds a request if there is room. Returns whether the caller must start draining the queue.
    fn push(&self, request: FillRequest) -> bool {
        let len_max = if request.reads_ahead { QUEUED_READ_AHEADS_MAX } else { QUEUED_FILLS_MAX };
        let mut state = self.0.lock();
        if state.requests.len() < len_max {
            state.requests.push_back(request);
        }
        !std::mem::replace(&mut state.is_draining, true)
    }

    fn pop(&self) -> Option<FillRequest> {
        let mut state = self.0.lock();
        state.is_draining = !state.requests.is_empty();
        state.requests.pop_front()
    }

    /// Runs fills until the queue is empty.
    fn drain(&self, raft: &Weak<dyn RaftKv>, caches: &VersionCaches) {
        while let Some(request) = self.pop() {
            caches.evict();
            request.run(raft);
        }
    }
}
