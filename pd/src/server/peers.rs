//! Raft transport between PD members, over gRPC on the peer addresses.
//!
//! One task per member sends its queued messages on a single stream. Each snapshot uses a separate stream so
//! that it does not delay heartbeats. Messages to an unreachable member are dropped; Raft retransmits what it
//! needs.
//!
//! Before any message passes, each side learns how far the other knows it to have acknowledged the log. A
//! member with an old copy of its files therefore neither votes for, asks nor follows one that knows better.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use rutile_base::supervisor;
use rutile_net::Dial;
use rutile_proto::pdpeerpb::peer_client::PeerClient;
use rutile_proto::pdpeerpb::peer_server::{Peer, PeerServer};
use rutile_proto::pdpeerpb::{Chunk, Done, Introduction};
use rutile_proto::release::Release;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::nodes::{BEYOND_ANY_LOG, NODE_MEMBER_LIST, version};
use super::roster::Roster;
use crate::config::Config;
use crate::error::Error;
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
    /// The queues by slot or, for nodes, by Raft id.
    queues: HashMap<u64, mpsc::Sender<Message>>,
    opened: mpsc::UnboundedSender<(u64, mpsc::Receiver<Message>)>,
    is_node: bool,
    inbox: Inbox,
}

/// Yields each send queue that the transport opens, with the slot or Raft id of its member.
pub type OpenedQueues = mpsc::UnboundedReceiver<(u64, mpsc::Receiver<Message>)>;

impl GrpcPeerTransport {
    /// Creates the transport. [`run_senders`] must drain its queues.
    pub fn new(members: &Members, inbox: Inbox) -> (Self, OpenedQueues) {
        #[expect(clippy::disallowed_methods, reason = "it holds at most one queue per member")]
        let (opened, queues) = mpsc::unbounded_channel();
        let mut transport =
            GrpcPeerTransport { queues: HashMap::new(), opened, is_node: members.is_node, inbox };
        members.peers().for_each(|member| transport.open_queue(member.raft_id));
        (transport, queues)
    }

    fn open_queue(&mut self, id: u64) {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.queues.insert(id, sender);
        drop(self.opened.send((id, receiver)));
    }
}

impl PeerTransport for GrpcPeerTransport {
    fn send(&mut self, message: Message) {
        let to = message.to;
        let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let id = if self.is_node { to } else { to % MEMBER_SLOTS };
        if self.is_node && self.queues.get(&id).is_none_or(mpsc::Sender::is_closed) {
            self.open_queue(id);
        }
        let Some(queue) = self.queues.get(&id) else { return };
        if queue.try_send(message).is_err() {
            self.inbox.report_unreachable(to);
            if snapshot {
                self.inbox.try_report_snapshot(to, false);
            }
        }
    }
}

/// Runs a sender for each queue that the transport opens. Runs until dropped or the transport is closed.
pub(super) async fn run_senders(roster: Arc<Roster>, inbox: Inbox, mut opened: OpenedQueues) {
    let mut senders = tokio::task::JoinSet::new();
    while let Some((raft_id, queue)) = opened.recv().await {
        while senders.try_join_next().is_some() {}
        senders
            .spawn(supervisor::task("pd-sender", run_sender(roster.clone(), inbox.clone(), raft_id, queue)));
    }
}

/// Sends a member's queued messages, reconnecting as needed, until the queue closes or the member is removed.
async fn run_sender(roster: Arc<Roster>, inbox: Inbox, raft_id: u64, mut queue: mpsc::Receiver<Message>) {
    let mut rejected_at: Option<tokio::time::Instant> = None;
    while let Some((current_id, url)) = roster.locate_peer(raft_id) {
        let error = match run_connection(&roster, &inbox, current_id, &url, &mut queue).await {
            Ok(()) => return,
            Err(status) => status,
        };
        inbox.report_unreachable(current_id);
        roster.forget_node_introduction(current_id);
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
    roster: &Arc<Roster>,
    inbox: &Inbox,
    raft_id: u64,
    url: &str,
    queue: &mut mpsc::Receiver<Message>,
) -> Result<(), Status> {
    let mut client = PeerClient::new(connect(url).await?);
    let response = client.introduce(roster.introduction()).await?.into_inner();
    let compatible = Release::from_member_version(&response.version).check_compatible(&response.name);
    compatible.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
    roster.check_introduction(&response)?;
    roster.check_not_outdated(&response).await?;
    let is_other_node = roster.members.is_node && response.successor_id != raft_id;
    roster.record_introduction(response);
    if is_other_node {
        return Err(Status::unavailable("another node has this address"));
    }
    let (chunks, receiver) = mpsc::channel(QUEUE_MAX);
    let mut stream_client = client.clone();
    let mut ended =
        tokio::spawn(async move { stream_client.messages(ReceiverStream::new(receiver)).await.map(drop) });
    let first = Chunk { from: Some(roster.introduction_to(raft_id)), ..Default::default() };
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
                    tokio::spawn(send_snapshot(roster.clone(), inbox.clone(), message.to, client.clone(), message));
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
    roster: Arc<Roster>,
    inbox: Inbox,
    raft_id: u64,
    mut client: PeerClient<Channel>,
    message: Message,
) {
    let first = Chunk { from: Some(roster.introduction_to(raft_id)), ..Default::default() };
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

/// Checks with every reachable member at `urls` that it accepts this one.
///
/// # Errors
///
/// Returns the first rejection, `Error::Incompatible` if a member runs an incompatible release, or
/// `Error::Outdated`. Unreachable members are ignored.
pub(super) async fn check_accepted_by_peers(roster: &Roster, urls: Vec<String>) -> Result<(), Error> {
    let check = |url: String| async move {
        let Some(other) = introduce_at(url, roster.introduction()).await? else { return Ok(()) };
        roster.check_introduction(&other).map_err(|status| rejection(&status))?;
        roster.check_not_outdated(&other).await?;
        roster.record_introduction(other);
        Ok::<(), Error>(())
    };
    futures::future::join_all(urls.into_iter().map(check)).await.into_iter().collect()
}

/// Exchanges introductions with the member at `url`. Returns `None` if it is unreachable or not ready.
///
/// # Errors
///
/// Returns its rejection, or `Error::Incompatible` if it runs an incompatible release.
pub(super) async fn introduce_at(url: String, own: Introduction) -> Result<Option<Introduction>, Error> {
    let request = async move { PeerClient::new(connect(&url).await?).introduce(own).await };
    match tokio::time::timeout(2 * CONNECT_TIMEOUT, request).await {
        Ok(Ok(response)) => {
            let other = response.into_inner();
            Release::from_member_version(&other.version).check_compatible(&other.name)?;
            Ok(Some(other))
        }
        Ok(Err(status)) if status.code() == Code::FailedPrecondition => Err(rejection(&status)),
        _ => Ok(None),
    }
}

fn rejection(status: &Status) -> Error {
    Error::Rejected(status.message().to_owned())
}

/// Returns the identity of the local member, as sent to the others. `cluster_id` is 0 if it is not known.
pub(super) fn local_introduction(config: &Config, members: &Members, cluster_id: u64) -> Introduction {
    Introduction {
        name: members.local().name.clone(),
        members: if members.is_node { NODE_MEMBER_LIST.to_owned() } else { members.to_initial_cluster() },
        cluster_id,
        incarnation: members.incarnation,
        client_url: config.client_url(),
        successor_id: if members.is_node { members.raft_id() } else { members.successor_id },
        peer_url: members.local().peer_url.clone(),
        version: version(),
        receiver_id: 0,
        receiver_index: 0,
    }
}

/// Builds the routes that the other members call.
pub(super) fn router(roster: Arc<Roster>, inbox: Inbox) -> axum::Router {
    peer_routes(PeerApi { roster, inbox })
}

/// Builds routes without a fallback, so that they can be merged with others.
pub(super) fn peer_routes(api: impl Peer) -> axum::Router {
    let server = PeerServer::new(api).max_decoding_message_size(4 * CHUNK_SIZE_BYTES);
    axum::Router::new().route_service("/pdpeerpb.Peer/{method}", server)
}

struct PeerApi {
    roster: Arc<Roster>,
    inbox: Inbox,
}

#[tonic::async_trait]
impl Peer for PeerApi {
    async fn introduce(&self, request: Request<Introduction>) -> Result<Response<Introduction>, Status> {
        let other = request.into_inner();
        let id = self.roster.raft_id_of_introduction(&other);
        let mut response = self.roster.introduction_to(id);
        if other.cluster_id == response.cluster_id && self.roster.has_rejoined(id, other.incarnation) {
            response.receiver_index = BEYOND_ANY_LOG;
        } else {
            self.roster.check_introduction(&other)?;
            self.roster.record_introduction(other);
        }
        Ok(Response::new(response))
    }

    async fn messages(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Done>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.next().await.ok_or_else(|| Status::invalid_argument("an empty stream"))??;
        let from =
            first.from.ok_or_else(|| Status::invalid_argument("the sender did not introduce itself"))?;
        self.roster.check_introduction(&from)?;
        self.roster.check_not_outdated(&from).await?;
        let sender = self.roster.raft_id_of_introduction(&from);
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
