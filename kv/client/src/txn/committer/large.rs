//! The commit of a [large](crate::Transaction::is_large) transaction: a two-phase commit whose mutations are
//! read from the spill files in chunks.
//!
//! The transaction's own [`Committer`] has only the primary key, and decides the outcome as in any two-phase
//! commit. Each chunk gets a committer of its own, which sends its requests.
//!
//! The primary is prewritten before any other key, so readers can always push its `min_commit_ts` instead of
//! waiting. The other keys follow in ascending order. They are committed in the background by key range, for
//! which the spill files are not needed. Locks that the background task fails to commit are left to readers,
//! writers and garbage collection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rutile_base::{background, cpu};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::Op;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinSet;

use super::protocol::Spread;
use super::{Committer, PrewriteResult, TTL_MS_MAX, rank};
use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::region_cache::Region;
use crate::spill::MemoryCharge;
use crate::txn::context::TxnContext;
use crate::txn::gate::CommitGate;
use crate::txn::lock_owner::{LockOwner, LockSet};
use crate::txn::mutations::{LargeWrites, TxnMutation};
use crate::txn::read_set::ReadValidator;
use crate::txn::state::{LockPages, SharedProgress, TxnPhase, TxnState};
use crate::txn::{TxnCore, TxnMode};

/// Maximum number of chunks whose requests are in flight.
const PARALLEL_CHUNKS: usize = 4;
/// Number of keys from which a chunk is worth a thread of its own.
const THREAD_KEYS_MIN: usize = 1024;
/// Maximum number of spans that are committed at the same time.
const PARALLEL_SPANS: usize = 4;
/// Maximum time after a commit during which the resolution of its locks pauses for long statements.
const YIELD_TIME_MAX: Duration = Duration::from_secs(30);

/// The first and the last prewritten key of each region, by the start key that the region had then.
#[derive(Default)]
pub(super) struct PrewrittenSpans(Mutex<BTreeMap<Bytes, (Bytes, Bytes)>>);

impl PrewrittenSpans {
    /// Records keys that a region has prewritten.
    pub fn add<'a>(&self, region: &Region, mut keys: impl Iterator<Item = &'a Bytes>) {
        let Some(key) = keys.next() else { return };
        let (min, max) = keys.fold((key, key), |(min, max), key| (min.min(key), max.max(key)));
        let mut spans = self.0.lock();
        // A key may share the memory of a whole block of a spill file.
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        let (first, last) = spans.entry(region.start_key().clone()).or_insert_with(|| (copy(min), copy(max)));
        if *min < *first {
            *first = copy(min);
        }
        if *max > *last {
            *last = copy(max);
        }
    }

    /// Returns ranges in PD form that contain all recorded keys.
    fn ranges(&self) -> Vec<KeyRange> {
        let range = |(first, last): &(Bytes, Bytes)| {
            KeyRange::new(txn_pd_key(first), KeyRange::point(&txn_pd_key(last)).end)
        };
        self.0.lock().values().map(range).collect()
    }
}

/// The mutations of a large transaction, and how far they have been sent.
pub(super) struct Chunks {
    writes: LargeWrites,
    /// The start of the first chunk that no prewrite has included, or `None` once all chunks have been sent.
    unsent_from: Mutex<Option<Bytes>>,
    progress: SharedProgress,
    /// The time at which the commit began.
    started: Instant,
    _charge: MemoryCharge,
}

/// The operation to apply to each chunk.
#[derive(Clone, Copy)]
enum Step {
    /// Prewrite the chunk with this lower bound on the commit timestamp.
    Prewrite(u64),
    RollBack,
}

impl Committer {
    /// Commits a large transaction, whose `state` has been flushed and has writes.
    ///
    /// # Errors
    ///
    /// Fails as [`Committer::run`] does, or if a spill file cannot be read.
    pub(super) fn run_large<'a>(
        txn: &'a TxnContext,
        owner: LockOwner,
        state: &'a mut TxnState,
        reads: Option<ReadValidator>,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> BoxFuture<'a, Result<Timestamp>> {
        Box::pin(async move {
            let writes = LargeWrites::new(txn, state);
            let primary = match choose_primary(&writes, state.locks.primary().cloned()).await {
                Ok(primary) => primary,
                Err(error) => {
                    if txn.mode() == TxnMode::Pessimistic {
                        drop(std::mem::take(&mut state.locks).release_all(&owner).await);
                    }
                    return Err(error);
                }
            };
            let mut committer = Committer::new(txn, owner, state, vec![primary], reads, gate);
            committer.spans = Some(Arc::default());
            committer.progress.get_mut().spread = Spread::SeveralRequests;
            committer.base_ttl_ms = TTL_MS_MAX;
            committer.chunks = Some(Arc::new(Chunks {
                writes,
                unsent_from: Mutex::new(Some(Bytes::new())),
                progress: state.spill.progress.clone().unwrap_or_default(),
                started: Instant::now(),
                _charge: std::mem::take(&mut state.spill.charge),
            }));
            committer.run().await
        })
    }

    /// Prewrites the primary key, and then the chunks.
    pub(super) async fn prewrite_chunks(&self, chunks: &Chunks) -> Result<PrewriteResult> {
        // This lower bound lets readers with earlier snapshots pass the locks without a push.
        let floor = self.min_commit_ts_floor().await?;
        self.prewrite(vec![0], floor, &mut Backoff::new(Backoff::WRITE_MS)).await?;
        self.for_each_chunk(chunks, Step::Prewrite(floor), None).await?;
        assert!(
            chunks.unsent_from.lock().is_none(),
            "a transaction commits only after all of its chunks were prewritten"
        );
        assert!(!self.progress().may_commit(), "only its primary key commits a large transaction");
        chunks.progress.enter(TxnPhase::Committing);
        Ok(PrewriteResult::default())
    }

    /// Commits the secondary keys in the background, after the primary key has been committed.
    pub(super) fn commit_spans_in_background(&self, spans: &PrewrittenSpans, commit_ts: Timestamp) {
        let core = Arc::clone(&self.core);
        let start_ts = self.start_ts;
        core.resolver.on_committed(start_ts, commit_ts);
        // The locks hold back resolved timestamps, so they are put off for no longer than the commit took.
        let commit_time = self.chunks.as_ref().map_or(Duration::ZERO, |chunks| chunks.started.elapsed());
        let yields_until = Instant::now() + commit_time.min(YIELD_TIME_MAX);
        let mut spans = spans.ranges().into_iter();
        tokio::spawn(async move {
            let mut running = FuturesUnordered::new();
            loop {
                while running.len() < PARALLEL_SPANS
                    && let Some(span) = spans.next()
                {
                    running.push(commit_span(&core, (start_ts, commit_ts), span, yields_until));
                }
                let Some(result) = running.next().await else { return };
                if let Err(error) = result {
                    tracing::warn!(%error, %start_ts, "locks of a committed transaction are left to readers");
                }
            }
        });
    }

    /// Rolls back the chunks that may have been prewritten, and releases the pessimistic locks on the other
    /// keys.
    pub(super) async fn roll_back_chunks(&self, chunks: &Chunks) -> Result<()> {
        chunks.progress.enter(TxnPhase::RollingBack);
        let unsent_from = chunks.unsent_from.lock().clone();
        self.for_each_chunk(chunks, Step::RollBack, unsent_from.clone()).await?;
        let Some(start) = unsent_from.filter(|_| !self.for_update_ts.is_zero()) else { return Ok(()) };
        let mut pages = LockPages::new(start);
        while let Some(page) = pages.next(chunks.writes.locks())? {
            let keys: Vec<Bytes> = page.into_iter().map(|(key, _)| key).collect();
            self.owner.release(LockSet { keys, ranges: Vec::new() }).await?;
        }
        Ok(())
    }

    /// Applies `step` to the chunks that start before `end`. After an error it starts no further chunk, and
    /// awaits the running chunks.
    async fn for_each_chunk(&self, chunks: &Chunks, step: Step, end: Option<Bytes>) -> Result<()> {
        let mut next = Some(Bytes::new());
        let mut running = FuturesUnordered::new();
        let mut failure: Option<Error> = None;
        loop {
            while failure.is_none()
                && running.len() < PARALLEL_CHUNKS
                && let Some(start) = next.take()
                && end.as_ref().is_none_or(|end| start < *end)
            {
                match self.read_chunk(chunks, step, &start) {
                    Ok((items, rest)) => {
                        // Commits take no turns from the CPU scheduler, so a commit keeps to one core while
                        // other work is waiting.
                        let is_parallel = items.len() >= THREAD_KEYS_MIN && !cpu::is_contended();
                        let work = self.with_items(items).run_step(step);
                        running.push(if is_parallel { in_parallel(work) } else { work });
                        next = rest;
                    }
                    Err(error) => failure = Some(error),
                }
            }
            match running.next().await {
                None => return failure.map_or(Ok(()), Err),
                Some(Ok(keys)) => chunks.progress.add_keys(keys),
                Some(Err(error)) if failure.as_ref().is_none_or(|previous| rank(&error) > rank(previous)) => {
                    failure = Some(error);
                }
                Some(Err(_)) => {}
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns the secondary mutations of the chunk at `start`, and the start of the next chunk.
    fn read_chunk(
        &self,
        chunks: &Chunks,
        step: Step,
        start: &Bytes,
    ) -> Result<(Vec<TxnMutation>, Option<Bytes>)> {
        let is_prewrite = matches!(step, Step::Prewrite(_));
        if is_prewrite && self.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let (mut items, rest) = chunks.writes.chunk(start)?;
        items.retain(|item| item.key != self.primary);
        if is_prewrite {
            chunks.unsent_from.lock().clone_from(&rest);
        }
        Ok((items, rest))
    }

    /// Returns the committer of a chunk.
    fn with_items(&self, items: Vec<TxnMutation>) -> Committer {
        Committer {
            core: Arc::clone(&self.core),
            owner: self.owner.clone(),
            items,
            spans: self.spans.clone(),
            chunks: None,
            primary: self.primary.clone(),
            range_locks: Vec::new(),
            uncertain_locks: LockSet::default(),
            pending_versions: Vec::new(),
            passed_txns: self.passed_txns.clone(),
            early_read: None,
            reads: None,
            gate: self.gate.clone(),
            progress: Mutex::new(self.progress()),
            ..*self
        }
    }

    /// Applies `step` to the committer's own mutations, and returns their number.
    fn run_step(self, step: Step) -> BoxFuture<'static, Result<usize>> {
        Box::pin(async move {
            let count = self.items.len();
            match step {
                _ if count == 0 => {}
                Step::Prewrite(floor) => {
                    let all_items: Vec<usize> = (0..count).collect();
                    let mut backoff = Backoff::new(Backoff::WRITE_MS);
                    // The prewrite would report each lock that a range lock has passed, and then be repeated.
                    for start_ts in &self.passed_txns {
                        self.core
                            .resolver
                            .commit_known(*start_ts, self.keys(&all_items), &mut backoff)
                            .await?;
                    }
                    self.prewrite(all_items, floor, &mut backoff).await?;
                }
                Step::RollBack => {
                    let locked: Vec<usize> = self.locked_items().collect();
                    self.roll_back_keys(locked).await?;
                }
            }
            Ok(count)
        })
    }
}

/// Turns the locks of a committed transaction in a span into versions. Until `yields_until`, it pauses while
/// long statements leave no CPU idle. They either read through the locks or resolve those that they need.
async fn commit_span(
    core: &TxnCore,
    (start_ts, commit_ts): (Timestamp, Timestamp),
    span: KeyRange,
    yields_until: Instant,
) -> Result<()> {
    let mut rest = Some(span);
    while let Some(span) = rest {
        background::yield_to_long_statements(yields_until).await;
        rest = core.resolver.resolve_page(start_ts.0, commit_ts.0, span).await?;
    }
    Ok(())
}

/// Starts `work` beside the caller, if the runtime has several threads. A store in this process executes a
/// request within the poll that sends it, so each poll first hands its runtime worker over. Dropping the
/// result cancels `work`.
fn in_parallel(work: BoxFuture<'static, Result<usize>>) -> BoxFuture<'static, Result<usize>> {
    if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return work;
    }
    let mut work: BoxFuture<'static, Result<usize>> = Box::pin(cpu::inherit(work));
    let mut task = JoinSet::new();
    task.spawn(poll_fn(move |cx| tokio::task::block_in_place(|| work.as_mut().poll(cx))));
    Box::pin(async move {
        match task.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            _ => Err(Error::Cancelled),
        }
    })
}

/// Returns the mutation of the key to which the pessimistic locks refer. If there is no such key, it prefers
/// an exclusive lock, then a shared lock, and then an existence check.
async fn choose_primary(writes: &LargeWrites, locked: Option<Bytes>) -> Result<TxnMutation> {
    if let Some(key) = locked {
        return writes.get(key);
    }
    let mut next = Some(Bytes::new());
    let mut best = None::<TxnMutation>;
    while let Some(start) = next {
        let (items, rest) = writes.chunk(&start)?;
        for item in items {
            if item.is_locked() && item.op != Op::SharedLock {
                return Ok(item);
            }
            if best.as_ref().is_none_or(|best| item.is_locked() && !best.is_locked()) {
                best = Some(item);
            }
        }
        next = rest;
        tokio::task::yield_now().await;
    }
    Ok(best.expect("the transaction has writes"))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn chunks_compute_at_the_same_time_without_occupying_workers() {
        let barrier = Arc::new(Barrier::new(PARALLEL_CHUNKS));
        let start = |keys: usize| {
            let barrier = Arc::clone(&barrier);
            in_parallel(Box::pin(async move {
                barrier.wait();
                Ok(keys)
            }))
        };
        let results = futures::future::try_join_all((0..PARALLEL_CHUNKS).map(start)).await.unwrap();
        assert_eq!(results, (0..PARALLEL_CHUNKS).collect::<Vec<usize>>());
    }
}
