//! The task behind a change feed: it keeps every part of the ranges subscribed, and merges what the stores
//! send.
//!
//! Each part, a span, has its own resolved timestamp, from which it is subscribed again after an error. The
//! changes that it had received beyond that timestamp then arrive twice, and the sorter drops the duplicates.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, SelectAll};
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use rutile_proto::errorpb;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{
    Context, EventFeedRequest, EventFeedResponse, FeedChange, FeedSubscription, LockInfo, SubscriptionEvent,
};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::event::{FeedEvent, FeedOptions, KeyChange};
use super::sorter::Sorter;
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::{Error, Result, TransportError};
use crate::region_cache::Region;
use crate::transport::Transport;

/// Time without a response, or a heartbeat, after which a store counts as unreachable.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which located spans are collected, so that the spans of a store share one call.
const CALL_DELAY: Duration = Duration::from_millis(10);
/// Interval of the resolved timestamps of a feed without keys.
const EMPTY_FEED_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of regions in which a feed resolves the locks of large transactions at the same time.
const LARGE_RESOLUTIONS_MAX: usize = 4;

/// A part of the feed's ranges.
struct Span {
    range: KeyRange,
    resolved: Timestamp,
    /// The retries since the span last made progress.
    backoff: Backoff,
}

/// The reason why a span must be subscribed again.
enum Failure {
    Region(Box<errorpb::Error>),
    Store(StoreId, TransportError),
}

/// The result of a region lookup: the id of a span, its key range split by region, and its retry backoff.
type Located = (u64, Vec<(Arc<Region>, KeyRange)>, Backoff);

/// One `EventFeed` call.
struct Call {
    store: StoreId,
    /// The spans that the call still serves, with their regions.
    spans: BTreeMap<u64, Arc<Region>>,
    /// The spans for which the store sends no events until they wake, but one resolved timestamp.
    quiet: BTreeSet<u64>,
    quiet_resolved: Timestamp,
}

pub(super) struct Driver {
    client: Client,
    /// Connections of the feed's own, so that a slow reader exhausts no flow control window that others use.
    transport: Arc<dyn Transport>,
    options: FeedOptions,
    events: mpsc::Sender<Result<FeedEvent>>,
    next_id: u64,
    spans: HashMap<u64, Span>,
    /// The spans, ordered by their resolved timestamps. The quiet spans of a call have one entry, with the
    /// call's id.
    frontier: BTreeSet<(Timestamp, u64)>,
    /// The last timestamp that was reported as resolved.
    resolved: Timestamp,
    locating: JoinSet<Result<Located>>,
    /// Located spans that wait for a call, which is made at `call_at`.
    located: Vec<(u64, Arc<Region>)>,
    call_at: Instant,
    calls: HashMap<u64, Call>,
    /// The responses of all calls, by call. Each call ends with an error.
    responses: SelectAll<BoxStream<'static, (u64, Result<EventFeedResponse, TransportError>)>>,
    sorter: Arc<Mutex<Sorter>>,
    /// The subscriptions and start timestamps of the locks that are being pushed, and the tasks that do it.
    pushed: HashSet<(u64, u64)>,
    pushing: JoinSet<(u64, u64)>,
    large_resolutions: Arc<Semaphore>,
}

impl Driver {
    pub(super) fn new(
        client: Client,
        since: Timestamp,
        options: FeedOptions,
        events: mpsc::Sender<Result<FeedEvent>>,
    ) -> Self {
        let shared = client.core.cluster.transport();
        let transport = shared.with_dedicated_connections().unwrap_or_else(|| Arc::clone(shared));
        Self {
            sorter: Arc::new(Mutex::new(Sorter::new(options.memory_bytes_max))),
            client,
            transport,
            options,
            events,
            next_id: 0,
            spans: HashMap::new(),
            frontier: BTreeSet::new(),
            resolved: since,
            locating: JoinSet::new(),
            located: Vec::new(),
            call_at: Instant::now(),
            calls: HashMap::new(),
            responses: SelectAll::new(),
            pushed: HashSet::new(),
            pushing: JoinSet::new(),
            large_resolutions: Arc::new(Semaphore::new(LARGE_RESOLUTIONS_MAX)),
        }
    }

    /// Sends the events of `ranges` until the feed fails, and then the error.
    pub(super) async fn run(mut self, ranges: Vec<KeyRange>) {
        let Err(error) = self.follow(ranges).await;
        let events = self.events.clone();
        drop(self);
        let _ = events.send(Err(error)).await;
    }

    async fn follow(&mut self, ranges: Vec<KeyRange>) -> Result<std::convert::Infallible> {
        if self.client.is_on_tikv() {
            return Err(Error::ChangeFeed("it is not available on TiKV".to_owned()));
        }
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            let id = self.add_span(Span {
                range,
                resolved: self.resolved,
                backoff: Backoff::new(Backoff::READ_MS),
            });
            self.locate(id, None);
        }
        loop {
            tokio::select! {
                biased;
                Some(located) = self.locating.join_next() => self.on_located(located.map_err(task_error)??),
                () = sleep_until(self.call_at), if !self.located.is_empty() => self.call_stores(),
                Some(pushed) = self.pushing.join_next() => drop(self.pushed.take(&pushed.map_err(task_error)?)),
                Some((call, response)) = self.responses.next() => self.on_response(call, response).await?,
                else => {
                    // Every span is being located, waits for a call or has one, so there are no spans.
                    tokio::time::sleep(EMPTY_FEED_INTERVAL).await;
                    let now = self.client.timestamp().await?;
                    self.resolve(now).await?;
                }
            }
        }
    }

    fn add_span(&mut self, span: Span) -> u64 {
        self.next_id += 1;
        self.frontier.insert((span.resolved, self.next_id));
        self.spans.insert(self.next_id, span);
        self.next_id
    }

    /// Starts to look up the regions of a span, after handling the failure of its previous subscription.
    fn locate(&mut self, id: u64, failure: Option<(Arc<Region>, Failure)>) {
        let client = self.client.clone();
        let span = &self.spans[&id];
        let range = span.range.clone();
        let mut backoff = span.backoff.clone();
        self.locating.spawn(async move {
            let cluster = &client.core.cluster;
            match failure {
                Some((region, Failure::Region(error))) => {
                    cluster.on_region_error(&region, *error, &mut backoff).await?;
                }
                Some((region, Failure::Store(store, error))) => {
                    cluster.on_transport_error(&region, store, error, &mut backoff).await?;
                }
                None => {}
            }
            Ok((id, client.regions(&range).await?, backoff))
        });
    }

    fn on_located(&mut self, (id, parts, backoff): Located) {
        let resolved = self.spans.remove(&id).expect("a span exists while it is located").resolved;
        self.frontier.remove(&(resolved, id));
        if self.located.is_empty() {
            self.call_at = Instant::now() + CALL_DELAY;
        }
        for (region, range) in parts {
            let id = self.add_span(Span { range, resolved, backoff: backoff.clone() });
            self.located.push((id, region));
        }
    }

    /// Subscribes the located spans, with one call per store.
    fn call_stores(&mut self) {
        let mut by_store: BTreeMap<StoreId, (Vec<FeedSubscription>, BTreeMap<u64, Arc<Region>>)> =
            BTreeMap::new();
        for (id, region) in std::mem::take(&mut self.located) {
            let context = Context { cluster_id: self.client.cluster_id().get(), ..region.context() };
            let (subscriptions, spans) =
                by_store.entry(context.peer.unwrap_or_default().store_id()).or_default();
            let Span { range, resolved, .. } = &self.spans[&id];
            let start_key = range.start.clone();
            let end_key = range.end.clone();
            subscriptions.push(FeedSubscription {
                id,
                context: Some(context),
                start_key,
                end_key,
                since: resolved.0,
            });
            spans.insert(id, region);
        }
        let FeedOptions { old_values, skip_index_entries, ignore_ingestions, omit_row_values, .. } =
            self.options;
        let only_start_ts = self.options.only_start_ts.map(|ts| ts.0);
        let until = self.options.until.map(|ts| ts.0);
        for (store, (subscriptions, spans)) in by_store {
            self.next_id += 1;
            let call = self.next_id;
            let transport = Arc::clone(&self.transport);
            let request = EventFeedRequest {
                subscriptions,
                old_values,
                skip_index_entries,
                ignore_ingestions,
                only_start_ts,
                until,
                omit_row_values,
            };
            let responses = async move { transport.event_feed(store, request).await }.try_flatten_stream();
            self.responses.push(until_error(responses.boxed()).map(move |response| (call, response)).boxed());
            self.calls
                .insert(call, Call { store, spans, quiet: BTreeSet::new(), quiet_resolved: Timestamp::ZERO });
        }
    }

    async fn on_response(
        &mut self,
        call: u64,
        response: Result<EventFeedResponse, TransportError>,
    ) -> Result<()> {
        match response {
            Ok(response) => {
                for event in response.events {
                    self.on_event(call, event).await?;
                }
                self.on_quiet_resolved(call, Timestamp(response.quiet_resolved_ts));
            }
            Err(error) => {
                while let Some(id) = self.calls[&call].quiet.first().copied() {
                    self.on_awake(call, id);
                }
                let Call { store, spans, .. } = self.calls.remove(&call).expect("a call ends only once");
                if !spans.is_empty() {
                    self.transport.invalidate_store(store);
                }
                for (id, region) in spans {
                    self.locate(id, Some((region, Failure::Store(store, error.clone()))));
                }
            }
        }
        if let Some((resolved, _)) = self.frontier.first().copied() {
            self.resolve(resolved).await?;
        }
        if self.sorter.lock().is_full() {
            self.with_sorter(Sorter::spill).await?;
        }
        Ok(())
    }

    fn on_quiet_resolved(&mut self, call_id: u64, ts: Timestamp) {
        let call = self.calls.get_mut(&call_id).expect("a call exists until its error");
        if ts > call.quiet_resolved {
            if self.frontier.remove(&(call.quiet_resolved, call_id)) {
                self.frontier.insert((ts, call_id));
            }
            call.quiet_resolved = ts;
        }
    }

    /// Gives a quiet span its own resolved timestamp again.
    fn on_awake(&mut self, call_id: u64, id: u64) {
        let call = self.calls.get_mut(&call_id).expect("a call exists until its error");
        call.quiet.remove(&id);
        if call.quiet.is_empty() {
            self.frontier.remove(&(call.quiet_resolved, call_id));
        }
        let span = self.spans.get_mut(&id).expect("the spans of a call exist");
        span.resolved = span.resolved.max(call.quiet_resolved);
        self.frontier.insert((span.resolved, id));
    }

    async fn on_event(&mut self, call_id: u64, event: SubscriptionEvent) -> Result<()> {
        let SubscriptionEvent {
            id,
            changes,
            resolved_ts,
            ingested,
            locks,
            region_error,
            error,
            late_commit,
            quiet,
            awake,
        } = event;
        let Some(call) = self.calls.get_mut(&call_id).filter(|call| call.spans.contains_key(&id)) else {
            return Err(Error::Protocol(format!("event for the unknown subscription {id}")));
        };
        if awake != call.quiet.contains(&id) {
            return Err(Error::Protocol(format!("event out of order for the subscription {id}")));
        }
        if awake {
            self.on_awake(call_id, id);
            return Ok(());
        }
        if quiet {
            call.quiet.insert(id);
            self.frontier.remove(&(self.spans[&id].resolved, id));
            self.frontier.insert((call.quiet_resolved, call_id));
            return Ok(());
        }
        if !error.is_empty() {
            return Err(Error::ChangeFeed(error));
        }
        if let Some(late) = late_commit {
            let commit_ts = Timestamp(late.commit_ts);
            let resolved_ts = Timestamp(late.resolved_ts);
            return Err(Error::LateCommit { commit_ts: commit_ts.0, resolved_ts: resolved_ts.0 });
        }
        if let Some(error) = region_error {
            let failure = call.spans.remove(&id).map(|region| (region, Failure::Region(error)));
            self.locate(id, failure);
            return Ok(());
        }
        // The sorter would return such a change out of order, or take it for a duplicate.
        let resolved = self.spans[&id].resolved;
        if let Some(late) = changes.iter().find(|change| change.commit_ts <= resolved.0) {
            return Err(Error::LateCommit { commit_ts: late.commit_ts, resolved_ts: resolved.0 });
        }
        self.sorter.lock().add(changes);
        locks.into_iter().for_each(|lock| self.push_lock(id, lock));
        let span = self.spans.get_mut(&id).expect("the spans of a call exist");
        if Timestamp(resolved_ts) > span.resolved {
            self.frontier.remove(&(span.resolved, id));
            span.resolved = Timestamp(resolved_ts);
            span.backoff = Backoff::new(Backoff::READ_MS);
            self.frontier.insert((span.resolved, id));
        }
        if ingested {
            let range = span.range.clone();
            self.send(FeedEvent::Ingested { range }).await?;
        }
        Ok(())
    }

    /// Starts to push or resolve a lock that holds back a region. If that fails, the store reports the lock
    /// again.
    fn push_lock(&mut self, id: u64, lock: LockInfo) {
        let client = self.client.clone();
        let start_ts = lock.lock_version;
        if self.pushed.insert((id, start_ts)) {
            let large_resolutions = Arc::clone(&self.large_resolutions);
            self.pushing.spawn(async move {
                let _ = client.push_lock(lock, &large_resolutions).await;
                (id, start_ts)
            });
        }
    }

    /// Sends the changes up to `ts`, and then `ts` as resolved, unless it already is.
    async fn resolve(&mut self, ts: Timestamp) -> Result<()> {
        if ts <= self.resolved {
            return Ok(());
        }
        while !self.sorter.lock().is_empty() {
            let changes = self.with_sorter(move |sorter| sorter.take(ts)).await?;
            if changes.is_empty() {
                break;
            }
            self.send(FeedEvent::Changes(changes.into_iter().map(key_change).collect())).await?;
        }
        self.resolved = ts;
        self.send(FeedEvent::Resolved(ts)).await
    }

    async fn send(&mut self, event: FeedEvent) -> Result<()> {
        self.events.send(Ok(event)).await.map_err(task_error)
    }

    /// Runs a method of the sorter, on another thread if it may block.
    async fn with_sorter<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Sorter) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let sorter = Arc::clone(&self.sorter);
        let may_block = sorter.lock().may_block();
        let result = if may_block {
            tokio::task::spawn_blocking(move || work(&mut sorter.lock())).await.map_err(task_error)?
        } else {
            work(&mut sorter.lock())
        };
        result.map_err(|error| Error::ChangeFeed(format!("cannot use a spill file: {error}")))
    }
}

fn task_error(error: impl std::fmt::Display) -> Error {
    Error::ChangeFeed(error.to_string())
}

fn key_change(FeedChange { key, value, old_value, start_ts, commit_ts }: FeedChange) -> KeyChange {
    KeyChange { key, value, old_value, start_ts: Timestamp(start_ts), commit_ts: Timestamp(commit_ts) }
}

/// Makes the responses of a call end with exactly one error, which may be that the store has gone silent.
fn until_error(
    responses: BoxStream<'static, Result<EventFeedResponse, TransportError>>,
) -> BoxStream<'static, Result<EventFeedResponse, TransportError>> {
    futures::stream::unfold(Some(responses), |responses| async move {
        let mut responses = responses?;
        let response = match timeout(SILENCE_TIMEOUT, responses.next()).await {
            Ok(Some(response)) => response,
            Ok(None) => Err(TransportError::not_sent("the store ended the change feed")),
            Err(_) => Err(TransportError::not_sent("the change feed timed out")),
        };
        let rest = response.is_ok().then_some(responses);
        Some((response, rest))
    })
    .boxed()
}
