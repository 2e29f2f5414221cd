//! Raft transport between PD members, over gRPC on the peer addresses.
//!
//! One task per member sends its queued messages on a single stream. Each snapshot uses a separate stream so
//! that it does not delay heartbeats. Messages to an unreachable member are dropped; Raft retransmits what it
//! needs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use rutile_net::Dial;
use rutile_proto::pdpeerpb::peer_client::PeerClient;
use rutile_proto::pdpeerpb::peer_server::{Peer, PeerServer};
use rutile_proto::pdpeerpb::{Chunk, Done, Introduction};
use rutile_proto::release::{Feature, Release};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::PdService;
use crate::config::Member;
use crate::members::Members;
use crate::replicated::{Inbox, MEMBER_SLOTS, PeerTransport};

/// Capacity of each member's send queue.
const QUEUE_MAX: usize = 4096;
/// Maximum payload of one chunk.
const CHUNK_SIZE_BYTES: usize = 1 << 20;
/// Maximum size of a reassembled message, far above any real snapshot.
const MESSAGE_SIZE_BYTES_MAX: usize = 2 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about being rejected by a member.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Queues the Raft thread's messages for the other members.
pub struct GrpcPeerTransport {
    queues: HashMap<u64, mpsc::Sender<Message>>,
    inbox: Inbox,
}

/// The send queue of each other member, with its Raft id.
pub type Queues = Vec<(u64, mpsc::Receiver<Message>)>;

impl GrpcPeerTransport {
    /// Creates the transport and the queues that the sender tasks must drain.
    pub fn new(members: &Members, inbox: Inbox) -> (Self, Queues) {
        let (mut queues, mut receivers) = (HashMap::new(), Vec::new());
        for member in members.peers() {
            let (sender, receiver) = mpsc::channel(QUEUE_MAX);
            queues.insert(member.raft_id, sender);
            receivers.push((member.raft_id, receiver));
        }
        (GrpcPeerTransport { queues, inbox }, receivers)
    }
}

impl PeerTransport for GrpcPeerTransport {
    fn send(&mut self, message: Message) {
        let (to, snapshot) = (message.to, message.get_msg_type() == MessageType::MsgSnapshot);
        let Some(queue) = self.queues.get(&(to % MEMBER_SLOTS)) else { return };
        if queue.try_send(message).is_err() {
            self.inbox.report_unreachable(to);
            if snapshot {
                self.inbox.try_report_snapshot(to, false);
            }
        }
    }
}

/// Sends a member's queued messages, reconnecting as needed, until the queue closes.
pub async fn run_sender(
    service: Arc<PdService>,
    inbox: Inbox,
    raft_id: u64,
    mut queue: mpsc::Receiver<Message>,
) {
    let Some(member) = service.members.by_raft_id(raft_id) else { return };
    let mut rejected_at: Option<tokio::time::Instant> = None;
    loop {
        let url = service.peer_url(member);
        let error = match run_connection(&service, &inbox, &url, &mut queue).await {
            Ok(()) => return,
            Err(status) => status,
        };
        inbox.report_unreachable(
            service.member_record(&member.name).map_or(0, |record| record.successor_id).max(raft_id),
        );
        if error.code() == Code::FailedPrecondition
            && rejected_at.is_none_or(|at| at.elapsed() > REJECTION_LOG_INTERVAL)
        {
            rejected_at = Some(tokio::time::Instant::now());
            tracing::error!("{url} rejected this member: {}", error.message());
        }
        // Drop messages during the backoff; they would be stale by the time the member is reachable.
        let backoff = tokio::time::sleep(RECONNECT_BACKOFF);
        tokio::pin!(backoff);
        loop {
            tokio::select! {
                () = &mut backoff => break,
                message = queue.recv() => match message {
                    Some(message) => report_dropped(&inbox, &message).await,
                    None => return,
                },
            }
        }
    }
}

async fn report_dropped(inbox: &Inbox, message: &Message) {
    if message.get_msg_type() == MessageType::MsgSnapshot {
        inbox.report_snapshot(message.to, false).await;
    }
}

/// Sends messages over one connection. Returns `Ok` when the queue closes.
async fn run_connection(
    service: &Arc<PdService>,
    inbox: &Inbox,
    url: &str,
    queue: &mut mpsc::Receiver<Message>,
) -> Result<(), Status> {
    let mut client = PeerClient::new(connect(url).await?);
    let response = client.introduce(service.introduction()).await?.into_inner();
    service.check_introduction(&response)?;
    service.record_introduction(response);
    let (chunks, receiver) = mpsc::channel(QUEUE_MAX);
    let mut stream_client = client.clone();
    let mut ended =
        tokio::spawn(async move { stream_client.messages(ReceiverStream::new(receiver)).await.map(drop) });
    let first = Chunk { from: Some(service.introduction()), ..Default::default() };
    drop(chunks.send(first).await);
    loop {
        tokio::select! {
            end = &mut ended => {
                return Err(match end {
                    Ok(Err(status)) => status,
                    _ => Status::unavailable("the stream ended"),
                });
            }
            message = queue.recv() => {
                let Some(message) = message else { return Ok(()) };
                if message.get_msg_type() == MessageType::MsgSnapshot {
                    tokio::spawn(send_snapshot(service.clone(), inbox.clone(), message.to, client.clone(), message));
                    continue;
                }
                for chunk in into_chunks(&message) {
                    if chunks.send(chunk).await.is_err() {
                        return Err(Status::unavailable("the stream ended"));
                    }
                }
            }
        }
    }
}

async fn send_snapshot(
    service: Arc<PdService>,
    inbox: Inbox,
    raft_id: u64,
    mut client: PeerClient<Channel>,
    message: Message,
) {
    let first = Chunk { from: Some(service.introduction()), ..Default::default() };
    let chunks = futures::stream::iter(std::iter::once(first).chain(into_chunks(&message)));
    let sent = client.messages(chunks).await;
    if let Err(status) = &sent {
        tracing::warn!(to = raft_id, error = status.message(), "failed to send a snapshot");
    }
    inbox.report_snapshot(raft_id, sent.is_ok()).await;
}

fn into_chunks(message: &Message) -> Vec<Chunk> {
    let bytes = Bytes::from(message.write_to_bytes().expect("raft messages always encode"));
    let count = bytes.len().div_ceil(CHUNK_SIZE_BYTES).max(1);
    (0..count)
        .map(|index| {
            let end = ((index + 1) * CHUNK_SIZE_BYTES).min(bytes.len());
            Chunk { from: None, data: bytes.slice(index * CHUNK_SIZE_BYTES..end), last: index + 1 == count }
        })
        .collect()
}

async fn connect(url: &str) -> Result<Channel, Status> {
    let endpoint = rutile_net::endpoint(url).map_err(|e| Status::internal(e.to_string()))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(1))
        .keep_alive_timeout(Duration::from_secs(2));
    endpoint.dial().await.map_err(|e| Status::unavailable(e.to_string()))
}

/// Checks with every reachable member that it accepts this one.
///
/// # Errors
///
/// Returns the first rejection reason. Unreachable members are ignored.
pub async fn check_accepted_by_peers(service: &PdService) -> Result<(), String> {
    let check = |url: String| async move {
        let request = async {
            let mut client = PeerClient::new(connect(&url).await?);
            let response = client.introduce(service.introduction()).await?.into_inner();
            service.check_introduction(&response)
        };
        match tokio::time::timeout(2 * CONNECT_TIMEOUT, request).await {
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => Err(status.message().to_owned()),
            _ => Ok(()), // The member is unreachable or not ready.
        }
    };
    let checks = service.members.peers().map(|member| check(service.peer_url(member)));
    futures::future::join_all(checks).await.into_iter().collect()
}

/// Builds the router for the peer port.
pub fn router(service: Arc<PdService>, inbox: Inbox) -> axum::Router {
    let server = PeerServer::new(PeerApi { service, inbox }).max_decoding_message_size(4 * CHUNK_SIZE_BYTES);
    tonic::service::Routes::new(server).prepare().into_axum_router()
}

struct PeerApi {
    service: Arc<PdService>,
    inbox: Inbox,
}

#[tonic::async_trait]
impl Peer for PeerApi {
    async fn introduce(&self, request: Request<Introduction>) -> Result<Response<Introduction>, Status> {
        let other = request.into_inner();
        self.service.check_introduction(&other)?;
        self.service.record_introduction(other);
        Ok(Response::new(self.service.introduction()))
    }

    async fn messages(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Done>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.next().await.ok_or_else(|| Status::invalid_argument("an empty stream"))??;
        let from =
            first.from.ok_or_else(|| Status::invalid_argument("the sender did not introduce itself"))?;
        self.service.check_introduction(&from)?;
        let sender = self.service.members.all().iter().find(|member| member.name == from.name);
        let sender = sender.map_or(0, |member| member.raft_id.max(from.successor_id));
        let mut data = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            if data.len() + chunk.data.len() > MESSAGE_SIZE_BYTES_MAX {
                return Err(Status::resource_exhausted("a raft message is too large"));
            }
            data.extend_from_slice(&chunk.data);
            if !chunk.last {
                continue;
            }
            let message = Message::parse_from_bytes(&data)
                .map_err(|e| Status::invalid_argument(format!("not a raft message: {e}")))?;
            data.clear();
            if message.from != sender {
                return Err(Status::invalid_argument(
                    "Raft message sender does not match the introduced member",
                ));
            }
            self.inbox.step(message);
        }
        Ok(Response::new(Done {}))
    }
}

impl PdService {
    /// Returns this member's identity, as sent to the other members.
    pub(super) fn introduction(&self) -> Introduction {
        Introduction {
            name: self.members.local().name.clone(),
            members: self.members.to_initial_cluster(),
            cluster_id: self.cluster_id(),
            incarnation: self.members.incarnation,
            client_url: self.config.client_url(),
            successor_id: self.members.successor_id,
            peer_url: self.members.local().peer_url.clone(),
            version: format!("v{}", env!("CARGO_PKG_VERSION")),
        }
    }

    pub(super) fn check_introduction(&self, other: &Introduction) -> Result<(), Status> {
        let record = self.member_record(&other.name);
        let checked = self.members.check(other, self.cluster_id(), record.as_ref());
        checked.map_err(Status::failed_precondition)?;
        if other.successor_id != 0 {
            let is_old = |member: &rutile_proto::pdpb::Member| {
                member.name != other.name
                    && Release::parse(&member.binary_version)
                        .is_some_and(|release| !release.supports(Feature::MemberChanges))
            };
            if let Some(old) = self.all_members().into_iter().find(is_old) {
                return Err(Status::failed_precondition(format!(
                    "upgrade member {} before another one is replaced",
                    old.name
                )));
            }
        }
        Release::parse(&other.version)
            .map_or(Ok(()), |release| self.check_release(release))
            .map_err(Status::failed_precondition)
    }

    /// Returns a member's peer URL. A replacement member may have a different URL from the configured one.
    pub(super) fn peer_url(&self, member: &Member) -> String {
        let introduced = self
            .introductions
            .lock()
            .get(&member.name)
            .map(|introduction| (introduction.successor_id, introduction.peer_url.clone()));
        let stored = self.member_record(&member.name).map(|record| (record.successor_id, record.peer_url));
        introduced
            .max(stored)
            .filter(|(successor_id, _)| *successor_id != 0)
            .map_or_else(|| member.peer_url.clone(), |(_, url)| url)
    }

    pub(super) fn record_introduction(&self, other: Introduction) {
        let mut introductions = self.introductions.lock();
        if introductions.get(&other.name) != Some(&other) {
            introductions.insert(other.name.clone(), other);
            self.introduced.notify_one();
        }
    }
}
