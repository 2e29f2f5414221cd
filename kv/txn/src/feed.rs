//! The store's side of the change feed: the `EventFeed` RPC. Counterpart of TiKV's `cdc` component.
//!
//! One task serves the subscriptions of a call. After each round of resolved timestamps, it sends every
//! subscription's versions up to its region's resolved timestamp, and then that timestamp. It learns their
//! keys from a [`CommitBuffer`], or from an incremental scan if the buffer has a gap. A subscription lasts
//! for one term and one epoch version of its region, or until a commit arrives below a resolved timestamp.
//!
//! The subscriptions of quiet regions are *parked*: the task does not visit them until their region wakes,
//! and sends one resolved timestamp for all of them.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use rutile_kv_engine::{Cf, Engine};
use rutile_kv_raftstore::region_error::{self, key_not_in_region};
use rutile_kv_raftstore::{
    CommitBuffer, KeyFilter, RaftKv, RegionChanges, RegionSnapshot, ResolvedMark, SharedMark,
};
use rutile_proto::codec;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::{
    CommandPri, Context, EventFeedRequest, EventFeedResponse, FeedSubscription, LockInfo, SubscriptionEvent,
};
use rutile_proto::lock::is_of_large_txn;
use rutile_proto::reserved::TXN_KEYS;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use super::error::{Error, Result};
use super::read::encoded_bound;
use super::scheduler::Scheduler;
use super::scheduler::blocking::run_blocking;
use super::scheduler::quiet::WokenRegions;
use super::scheduler::resolved_ts::SubscribedRegion;
use crate::mvcc::feed::{ChangeSelection, data_start_ts, find_versions, read_changes};
use crate::mvcc::lock::Lock;

/// Size at which a response is sent before the end of a round.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Longest time without a response. An empty one tells the client that the store is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// Time for which a transaction's locks hold back a region before they are reported.
const LOCK_REPORT_DELAY: Duration = Duration::from_millis(200);
/// Additional time until a large transaction is reported again. It is in many regions for long, and each push
/// is a write.
const LARGE_REPORT_DELAY: Duration = Duration::from_millis(800);
/// Number of transactions per subscription whose locks are timed.
const LOCK_OWNERS_MAX: usize = 64;
/// Time without progress after which a leader is woken, to confirm or lose its leadership.
const WAKE_DELAY: Duration = Duration::from_secs(1);
/// Interval at which new SST files get a timestamp bound.
const FILE_BOUND_INTERVAL: Duration = Duration::from_secs(5);
/// Amount by which a commit timestamp that a store has derived may be ahead of PD.
const FILE_BOUND_MARGIN_MS: u64 = 1000;

/// Streams the changes of the requested ranges until every subscription has ended with an error, the store
/// stops or the stream is dropped. With `hides_reserved`, the keys of the SQL layer are left out.
pub fn event_feed(
    scheduler: &Scheduler,
    request: EventFeedRequest,
    hides_reserved: bool,
) -> BoxStream<'static, EventFeedResponse> {
    let (sender, receiver) = mpsc::channel(2);
    let feed = Feed {
        scheduler: scheduler.clone(),
        selection: ChangeSelection {
            old_values: request.old_values,
            only_start_ts: request.only_start_ts.map(Timestamp),
            until: request.until.map(Timestamp),
            omit_row_values: request.omit_row_values,
        },
        hides_reserved,
        sender: sender.clone(),
        response: EventFeedResponse::default(),
        response_bytes: 0,
        parked: BTreeMap::new(),
        woken: scheduler.resolved_ts().listen_for_wakes(),
        quiet_sent: Arc::default(),
        quiet_advanced_at: Instant::now(),
    };
    let mut rounds = scheduler.resolved_ts().rounds();
    tokio::spawn(async move {
        let served = feed.serve(request, rounds.clone());
        tokio::select! {
            biased;
            () = sender.closed() => {}
            _ = rounds.wait_for(|is_stopped| *is_stopped) => {}
            () = served => {}
        }
    });
    let next = |(mut receiver, raft): (mpsc::Receiver<EventFeedResponse>, Weak<dyn RaftKv>)| async move {
        // A stalled store cannot learn that it has been replaced. Its silence makes the client look
        // elsewhere.
        while raft.upgrade().is_some_and(|raft| raft.is_stalled()) {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        let response = timeout(HEARTBEAT_INTERVAL, receiver.recv()).await;
        Some((response.unwrap_or_else(|_| Some(EventFeedResponse::default()))?, (receiver, raft)))
    };
    // The reference is weak, so that a leftover stream does not keep a stopped store's files open.
    futures::stream::unfold((receiver, Arc::downgrade(scheduler.raft())), next).boxed()
}

/// Gives the engine's new SST files a timestamp bound until stopped, so that incremental scans and the
/// checks for late requests can skip them.
pub async fn bound_file_timestamps(scheduler: Scheduler, engine: Engine, mut stop: watch::Receiver<bool>) {
    let mut bounded = None;
    loop {
        let step = async {
            tokio::time::sleep(FILE_BOUND_INTERVAL).await;
            let listed = engine.clone();
            let files = run_blocking(CommandPri::Normal, move || listed.file_set()).await.ok()?.ok()?;
            if bounded != Some(files) {
                let now = scheduler.timestamps().allocate().await.ok()?;
                let ts = Timestamp::compose(now.physical_ms() + FILE_BOUND_MARGIN_MS, 0);
                let engine = engine.clone();
                let bound = move || -> rutile_kv_engine::Result<()> { engine.bound_files(files, ts) };
                run_blocking(CommandPri::Normal, bound).await.ok()?.ok()?;
            }
            Some(files)
        };
        bounded = tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            files = step => files,
        };
    }
}

/// A subscription to a range within one region.
struct Subscription {
    id: u64,
    ctx: Context,
    term: u64,
    changes: Arc<RegionChanges>,
    buffer: Arc<CommitBuffer>,
    /// All changes up to this timestamp have been sent.
    sent: Timestamp,
    /// When the region's resolved timestamp last passed `sent`, or its leader was woken.
    advanced_at: Instant,
    /// The transactions that may hold back the region, by start timestamp, with the time from which their
    /// delay counts.
    lock_owners: HashMap<Timestamp, Instant>,
    _region: SubscribedRegion,
}

impl Subscription {
    fn epoch_version(&self) -> u64 {
        self.ctx.region_epoch.unwrap_or_default().version
    }
}

/// The parked subscriptions of one region.
struct Parked {
    subscriptions: Vec<Subscription>,
    /// Keeps the region's detection of late commits up to date.
    _mark: SharedMark,
}

/// The state of one call.
struct Feed {
    scheduler: Scheduler,
    selection: ChangeSelection,
    hides_reserved: bool,
    sender: mpsc::Sender<EventFeedResponse>,
    response: EventFeedResponse,
    response_bytes: usize,
    parked: BTreeMap<RegionId, Parked>,
    woken: Arc<WokenRegions>,
    /// The resolved timestamp that was last sent for the parked subscriptions. It holds for all of them.
    quiet_sent: Arc<AtomicU64>,
    /// When that timestamp last advanced, or nothing was parked.
    quiet_advanced_at: Instant,
}

impl Feed {
    async fn serve(mut self, mut request: EventFeedRequest, mut rounds: watch::Receiver<bool>) {
        let mut subscriptions = Vec::new();
        for requested in std::mem::take(&mut request.subscriptions) {
            match self.subscribe(&requested, &request) {
                Ok(subscription) => subscriptions.push(subscription),
                Err(error) => self.send(failure(requested.id, error)).await,
            }
        }
        self.flush().await;
        while !subscriptions.is_empty() || !self.parked.is_empty() {
            // Leader changes must be noticed even if no round completes.
            let _ = timeout(HEARTBEAT_INTERVAL, rounds.changed()).await;
            let quiet_ts = self.unpark_woken(&mut subscriptions).await;
            for mut subscription in std::mem::take(&mut subscriptions) {
                let id = subscription.id;
                let sent = subscription.sent;
                let advanced = self.advance(&mut subscription).await;
                // A late commit takes precedence over a region error, after which the client would continue.
                match (subscription.buffer.late_commit(), advanced) {
                    (None, Ok(())) if subscription.sent > sent && self.may_park(&subscription, quiet_ts) => {
                        self.park(subscription).await
                    }
                    (None, Ok(())) => subscriptions.push(subscription),
                    (None, Err(error)) => self.send(failure(id, error)).await,
                    (late_commit, _) => {
                        self.send(SubscriptionEvent { id, late_commit, ..Default::default() }).await
                    }
                }
                tokio::task::coop::consume_budget().await;
            }
            if !self.parked.is_empty() && self.quiet_sent.fetch_max(quiet_ts.0, Ordering::SeqCst) < quiet_ts.0
            {
                self.response.quiet_resolved_ts = quiet_ts.0;
                self.response_bytes += size_of::<u64>();
            }
            self.flush().await;
        }
    }

    /// Moves the subscriptions whose regions have woken to `subscriptions`. Returns a resolved timestamp for
    /// the subscriptions that stay parked, which is at least the timestamp that was last sent for them.
    async fn unpark_woken(&mut self, subscriptions: &mut Vec<Subscription>) -> Timestamp {
        let (quiet_ts, mut woken) = self.scheduler.resolved_ts().poll_quiet(&self.woken);
        let quiet_sent = Timestamp(self.quiet_sent.load(Ordering::SeqCst));
        let now = Instant::now();
        if quiet_ts > quiet_sent || self.parked.is_empty() {
            self.quiet_advanced_at = now;
        } else if now - self.quiet_advanced_at >= WAKE_DELAY {
            // The rounds are stuck, and would not notice a leader change.
            woken.extend(self.parked.keys().copied());
        }
        for region_id in woken {
            let Some(parked) = self.parked.remove(&region_id) else { continue };
            for mut subscription in parked.subscriptions {
                subscription.sent = subscription.sent.max(quiet_sent);
                subscription.advanced_at = now;
                self.send(SubscriptionEvent { id: subscription.id, awake: true, ..Default::default() }).await;
                subscriptions.push(subscription);
            }
        }
        quiet_ts.max(quiet_sent)
    }

    /// Returns whether a subscription has nothing to send up to `quiet_ts`, nor later until its region wakes.
    fn may_park(&self, subscription: &Subscription, quiet_ts: Timestamp) -> bool {
        let region_id = subscription.ctx.region_id();
        let version = subscription.epoch_version();
        // The buffer is checked last, when it has every write that will not wake the region.
        subscription.sent >= quiet_ts
            && self.scheduler.resolved_ts().is_quiet(region_id, subscription.term, version)
            && subscription.buffer.is_drained()
    }

    async fn park(&mut self, subscription: Subscription) {
        self.send(SubscriptionEvent { id: subscription.id, quiet: true, ..Default::default() }).await;
        let parked = self.parked.entry(subscription.ctx.region_id()).or_insert_with(|| Parked {
            subscriptions: Vec::new(),
            _mark: subscription.changes.share_resolved(subscription.epoch_version(), &self.quiet_sent),
        });
        parked.subscriptions.push(subscription);
    }

    fn subscribe(&self, requested: &FeedSubscription, request: &EventFeedRequest) -> Result<Subscription> {
        let Context { region_id, region_epoch, peer, .. } = requested.context.clone().unwrap_or_default();
        let ctx = Context { region_id, region_epoch, peer, ..Context::default() };
        self.scheduler.raft().check(&ctx)?;
        let snapshot = self.scheduler.raft().local_snapshot(&ctx)?;
        let lower = encoded_bound(&requested.start_key);
        let upper = encoded_bound(&requested.end_key);
        if snapshot.clamp(&lower, &upper) != (&lower[..], &upper[..]) {
            return Err(key_not_in_region(&requested.start_key, snapshot.region()).into());
        }
        let changes = snapshot.changes().ok_or_else(region_error::stale_command)?;
        let since = Timestamp(requested.since);
        let EventFeedRequest { skip_index_entries, ignore_ingestions, .. } = *request;
        Ok(Subscription {
            id: requested.id,
            term: snapshot.term(),
            changes: Arc::clone(changes),
            buffer: changes
                .buffer_commits(KeyFilter { lower, upper, skip_index_entries, ignore_ingestions }, since),
            sent: since,
            advanced_at: Instant::now(),
            lock_owners: HashMap::new(),
            _region: self.scheduler.resolved_ts().subscribe(ctx.region_id()),
            ctx,
        })
    }

    /// Takes a snapshot, provided that this store has led the region since the subscription began.
    fn snapshot(&self, subscription: &Subscription) -> Result<RegionSnapshot> {
        let snapshot = self.scheduler.raft().local_snapshot(&subscription.ctx)?;
        if snapshot.term() == subscription.term {
            Ok(snapshot)
        } else {
            Err(region_error::stale_command().into())
        }
    }

    /// Sends the changes up to the region's resolved timestamp, and then that timestamp.
    async fn advance(&mut self, subscription: &mut Subscription) -> Result<()> {
        let raft = Arc::clone(self.scheduler.raft());
        let id = subscription.id;
        let region_id = subscription.ctx.region_id();
        let status = raft.peer_status(region_id).ok_or_else(|| region_error::region_not_found(region_id))?;
        let resolved = self.scheduler.resolved_ts().feed_ts(&status);
        // Checked last, so that the timestamp is known to belong to the subscription's epoch.
        if raft.check(&subscription.ctx)?.1 != subscription.term {
            return Err(region_error::stale_command().into());
        }
        let epoch_version = subscription.epoch_version();
        subscription.changes.mark_resolved(ResolvedMark { epoch_version, ts: resolved, data_start_ts });
        // A new leader must first apply the commits of its predecessor.
        let is_stalled = resolved <= subscription.sent || status.applied_term != subscription.term;
        if (is_stalled || !subscription.lock_owners.is_empty())
            && let Some(lock) = self.stalled_lock(subscription)?
        {
            self.send(SubscriptionEvent { id, locks: vec![lock], ..Default::default() }).await;
        }
        if is_stalled {
            if subscription.advanced_at.elapsed() >= WAKE_DELAY {
                subscription.advanced_at = Instant::now();
                let ctx = subscription.ctx.clone();
                tokio::spawn(async move { drop(timeout(WAKE_DELAY, raft.snapshot(&ctx)).await) });
            }
            return Ok(());
        }
        match subscription.buffer.take(subscription.sent, resolved) {
            Ok((versions, _)) if versions.is_empty() => {}
            Ok((versions, index)) => {
                // A commit that is being applied just too early to count as late must not be skipped.
                raft.await_applied(region_id, index).await?;
                self.send_changes(subscription, versions).await?;
            }
            Err(gap) => {
                if gap.ingested {
                    self.send(SubscriptionEvent { id, ingested: true, ..Default::default() }).await;
                }
                raft.await_applied(region_id, gap.index).await?;
                self.scan(subscription, resolved).await?;
            }
        }
        if subscription.buffer.late_commit().is_some() {
            return Ok(());
        }
        subscription.sent = resolved;
        subscription.advanced_at = Instant::now();
        self.send(SubscriptionEvent { id, resolved_ts: resolved.0, ..Default::default() }).await;
        Ok(())
    }

    /// Sends the changes up to `until` from an incremental scan, and buffers later changes.
    async fn scan(&mut self, subscription: &Subscription, until: Timestamp) -> Result<()> {
        let mut rest = Some(subscription.buffer.filter().lower.clone());
        while let Some(start) = rest {
            let snapshot = self.snapshot(subscription)?;
            let buffer = Arc::clone(&subscription.buffer);
            let period = (subscription.sent, until);
            let permit = self.scheduler.feed_scans().acquire().await;
            let find = move || find_versions(&snapshot, &buffer, &start, period);
            let page = run_blocking(CommandPri::Normal, find).await??;
            drop(permit);
            rest = page.rest;
            self.send_changes(subscription, page.versions).await?;
        }
        Ok(())
    }

    /// Reads and sends versions. Even if there are none, it checks that the region is still here and that
    /// garbage collection has removed nothing that should have been sent.
    async fn send_changes(&mut self, subscription: &Subscription, versions: Vec<Vec<u8>>) -> Result<()> {
        let mut versions = versions.into_iter();
        let selection = self.selection;
        loop {
            let snapshot = self.snapshot(subscription)?;
            if versions.as_slice().is_empty() {
                return self.scheduler.timestamps().check_safe_point(subscription.sent);
            }
            let read =
                move || (read_changes(&snapshot, &mut versions, selection, RESPONSE_BYTES_MAX), versions);
            let (changes, rest) = run_blocking(CommandPri::Normal, read).await?;
            self.scheduler.timestamps().check_safe_point(subscription.sent)?;
            let mut changes = changes?;
            changes.retain(|change| self.is_visible(&change.key));
            self.send(SubscriptionEvent { id: subscription.id, changes, ..Default::default() }).await;
            versions = rest;
        }
    }

    /// Returns a lock of a transaction that has held back the region for a while. The client finds the others
    /// itself.
    fn stalled_lock(&self, subscription: &mut Subscription) -> Result<Option<LockInfo>> {
        let region_id = subscription.ctx.region_id();
        let owners = self.scheduler.resolved_ts().lock_owners(region_id, LOCK_OWNERS_MAX);
        let known = std::mem::take(&mut subscription.lock_owners);
        let now = Instant::now();
        let mut stalled: Option<LockInfo> = None;
        for start_ts in owners {
            let seen_at = known.get(&start_ts).copied().unwrap_or(now);
            subscription.lock_owners.insert(start_ts, seen_at);
            if stalled.is_some() || now.saturating_duration_since(seen_at) < LOCK_REPORT_DELAY {
                continue;
            }
            let keys = self.scheduler.resolved_ts().lock_keys(region_id, start_ts);
            stalled = self.find_lock(&self.snapshot(subscription)?, start_ts, keys)?;
            if stalled.as_ref().is_some_and(is_of_large_txn) {
                subscription.lock_owners.insert(start_ts, now + LARGE_REPORT_DELAY);
            }
        }
        Ok(stalled)
    }

    /// Returns the first lock that a transaction has on these encoded keys, and that the client may see.
    fn find_lock(
        &self,
        snapshot: &RegionSnapshot,
        start_ts: Timestamp,
        keys: Vec<Vec<u8>>,
    ) -> Result<Option<LockInfo>> {
        for key in keys {
            if snapshot.contains(&key)
                && let Some(stored) = snapshot.get(Cf::Lock, &key)?
                && let Ok(Some(lock)) = Lock::parse_exclusive(&stored)
                && lock.start_ts == start_ts
                && let Ok(key) = codec::decode_bytes_exact(&key)
                && self.is_visible(&key)
                && self.is_visible(&lock.primary)
            {
                return Ok(Some(lock.to_info(key.into())));
            }
        }
        Ok(None)
    }

    fn is_visible(&self, key: &[u8]) -> bool {
        !self.hides_reserved || !TXN_KEYS.contains(key)
    }

    async fn send(&mut self, event: SubscriptionEvent) {
        self.response_bytes += event.encoded_len();
        self.response.events.push(event);
        if self.response_bytes >= RESPONSE_BYTES_MAX {
            self.flush().await;
        }
    }

    /// Waits until the reader has room for the collected events.
    async fn flush(&mut self) {
        if std::mem::take(&mut self.response_bytes) > 0 {
            // The task ends once the reader is gone.
            let _ = self.sender.send(std::mem::take(&mut self.response)).await;
        }
    }
}

/// Returns the event that ends a subscription.
fn failure(id: u64, error: Error) -> SubscriptionEvent {
    match error {
        Error::Region(error) => SubscriptionEvent { id, region_error: Some(error), ..Default::default() },
        error => SubscriptionEvent { id, error: error.to_string(), ..Default::default() },
    }
}
