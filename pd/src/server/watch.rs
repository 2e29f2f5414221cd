//! The etcd Watch service. One stream multiplexes many watches.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use rutile_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request, watch_request,
};
use rutile_proto::key::in_range;
use rutile_proto::mvccpb::{Event, event};
use tonic::Status;

use super::etcd_api::EtcdService;
use crate::replicated::Leadership;

/// Maximum number of watches per stream.
const WATCHES_MAX: usize = 4096;
/// Maximum number of events per response, unless a single revision has more.
const EVENTS_MAX: usize = 1024;

struct Watcher {
    key: Bytes,
    range_end: Bytes,
    prev_kv: bool,
    no_put: bool,
    no_delete: bool,
    next_revision: i64,
    progress_notify: bool,
    fragment: bool,
    /// Whether no event has been sent since the last progress tick.
    is_idle: bool,
}

impl Watcher {
    fn new(request: &WatchCreateRequest, revision: i64) -> Self {
        let filters = |filter: watch_create_request::FilterType| request.filters.contains(&(filter as i32));
        Watcher {
            key: if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key.clone() },
            range_end: request.range_end.clone(),
            prev_kv: request.prev_kv,
            no_put: filters(watch_create_request::FilterType::Noput),
            no_delete: filters(watch_create_request::FilterType::Nodelete),
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            is_idle: true,
            next_revision: if request.start_revision > 0 { request.start_revision } else { revision + 1 },
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let Some(kv) = &event.kv else { return false };
        let deletion = event.r#type() == event::EventType::Delete;
        if (deletion && self.no_delete) || (!deletion && self.no_put) {
            return false;
        }
        match self.range_end.as_ref() {
            [] => kv.key == self.key,
            [0] => kv.key >= self.key,
            end => in_range(&kv.key, &self.key, end),
        }
    }
}

/// The watches of one stream.
struct Watches {
    service: Arc<EtcdService>,
    by_id: HashMap<i64, Watcher>,
    next_id: i64,
}

impl Watches {
    fn handle_request(&mut self, request: WatchRequest) -> Vec<WatchResponse> {
        match request.request_union {
            Some(watch_request::RequestUnion::CreateRequest(request)) => vec![self.create(&request)],
            Some(watch_request::RequestUnion::CancelRequest(request)) => {
                if self.by_id.remove(&request.watch_id).is_none() {
                    return vec![];
                }
                vec![WatchResponse { canceled: true, ..self.response(request.watch_id) }]
            }
            Some(watch_request::RequestUnion::ProgressRequest(_)) => vec![self.response(-1)],
            None => vec![],
        }
    }

    fn response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse { header: Some(self.service.header()), watch_id, ..Default::default() }
    }

    fn create(&mut self, request: &WatchCreateRequest) -> WatchResponse {
        let reject = |this: &Self, reason: &str| WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason.into(),
            ..this.response(-1)
        };
        if request.watch_id != 0 && self.by_id.contains_key(&request.watch_id) {
            return reject(self, "etcdserver: mvcc: duplicate watch ID provided on the WatchStream");
        }
        if self.by_id.len() >= WATCHES_MAX {
            return reject(self, "etcdserver: too many watches on one stream");
        }
        while request.watch_id == 0 && self.by_id.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = if request.watch_id == 0 { self.next_id } else { request.watch_id };
        let revision = self.service.store.read().revision();
        self.by_id.insert(id, Watcher::new(request, revision));
        WatchResponse { created: true, ..self.response(id) }
    }

    /// Builds progress notifications for the idle watches that requested them.
    fn progress(&mut self) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        let revision = self.service.store.read().revision();
        for (id, watcher) in &mut self.by_id {
            if watcher.progress_notify && watcher.is_idle && watcher.next_revision > revision {
                let header = Some(self.service.header_at(revision));
                responses.push(WatchResponse { header, watch_id: *id, ..Default::default() });
            }
            watcher.is_idle = true;
        }
        responses
    }

    /// Collects the new events of each watch.
    fn poll(&mut self) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        let mut compacted = Vec::new();
        let state = self.service.store.read();
        let revision = state.revision();
        for (id, watcher) in &mut self.by_id {
            if watcher.next_revision > revision {
                continue;
            }
            let Some(events) = state.events_since(watcher.next_revision) else {
                compacted.push((*id, state.compacted_revision()));
                continue;
            };
            watcher.next_revision = revision + 1;
            let matched: Vec<Event> = events
                .into_iter()
                .map(|(_, event)| event)
                .filter(|event| watcher.matches(event))
                .map(|event| if watcher.prev_kv { event } else { Event { prev_kv: None, ..event } })
                .collect();
            watcher.is_idle &= matched.is_empty();
            let parts = split_events(matched, watcher.fragment);
            for (number, events) in (1..).zip(&parts) {
                responses.push(WatchResponse {
                    header: Some(self.service.header_at(revision)),
                    watch_id: *id,
                    fragment: watcher.fragment && number < parts.len(),
                    events: events.clone(),
                    ..Default::default()
                });
            }
        }
        drop(state);
        for (id, compact_revision) in compacted {
            self.by_id.remove(&id);
            let reason = "etcdserver: mvcc: required revision has been compacted".into();
            responses.push(WatchResponse {
                canceled: true,
                compact_revision,
                cancel_reason: reason,
                ..self.response(id)
            });
        }
        responses
    }
}

/// Splits events into bounded batches. A revision spans batches only if the client reassembles fragments.
fn split_events(events: Vec<Event>, allow_fragments: bool) -> Vec<Vec<Event>> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let mut parts: Vec<Vec<Event>> = Vec::new();
    for event in events {
        match parts.last_mut() {
            Some(part) if part.len() < EVENTS_MAX => part.push(event),
            Some(part) if !allow_fragments && part.last().map(revision) == Some(revision(&event)) => {
                part.push(event)
            }
            _ => parts.push(vec![event]),
        }
    }
    parts
}

/// Waits until this member is no longer the leader in `term`.
pub(super) async fn wait_for_term_end(leadership: &mut tokio::sync::watch::Receiver<Leadership>, term: u64) {
    drop(leadership.wait_for(|role| !role.is_leader || role.term != term).await);
}

/// Serves a stream of watch requests until the client closes it or leadership is lost.
pub(super) fn run(
    service: Arc<EtcdService>,
    requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
) -> impl Stream<Item = Result<WatchResponse, Status>> + Send + 'static {
    async_stream::stream! {
        let mut revisions = service.store.watch_revision();
        let mut leadership = service.store.watch_leadership();
        let term = match service.role.state() {
            Ok(leader_state) => leader_state.store.bound_term(),
            Err(status) => {
                yield Err(status);
                return;
            }
        };
        let mut progress = tokio::time::interval(service.progress_interval);
        progress.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        progress.reset();
        let mut watches = Watches { service, by_id: HashMap::new(), next_id: 1 };
        let mut requests = Box::pin(requests);
        loop {
            let responses = tokio::select! {
                request = requests.next() => match request {
                    Some(Ok(request)) => {
                        let mut responses = watches.handle_request(request);
                        responses.extend(watches.poll());
                        responses
                    }
                    Some(Err(_)) | None => break, // The client disconnected.
                },
                () = wait_for_term_end(&mut leadership, term) => {
                    yield Err(crate::error::Error::NotLeader.into());
                    return;
                }
                _ = progress.tick() => watches.progress(),
                changed = revisions.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    watches.poll()
                }
            };
            for response in responses {
                yield Ok(response);
            }
        }
    }
}
