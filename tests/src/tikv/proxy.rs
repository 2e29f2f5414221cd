//! The gRPC proxies of the TiKV stand-in.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use anyhow::{Result, bail, ensure};
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use rutile_client::Client;
use rutile_net::Dial;
use rutile_proto::kvrpcpb::{Context, Mutation};
use rutile_proto::release::Release;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use rutile_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, batch_commands_response};
use rutile_proto::{metapb, pdpb, reserved};
use tokio::sync::OnceCell;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;

use super::{Options, RequestMatcher, collected, rules};
use crate::grpc::{self, frame, messages};

/// Length of the prefix that a table's rows and index entries share.
const TABLE_PREFIX_BYTES: usize = 9;
/// Maximum number of splits per table.
const TABLE_SPLITS_MAX: usize = 8;
/// Maximum number of splits per prewrite request, at keys spread evenly over it.
const REQUEST_SPLITS_MAX: usize = 4;

/// The state that the proxies of PD and of the store share.
pub(super) struct Proxy {
    options: Options,
    pd_port: u16,
    client: OnceCell<Client>,
    /// Regions by id and epoch version.
    regions: Mutex<HashMap<(u64, u64), metapb::Region>>,
    /// Split keys by table prefix.
    split_keys: Mutex<HashMap<Bytes, BTreeSet<Bytes>>>,
    violations: Mutex<BTreeSet<String>>,
    /// The GC safe point that PD has stored.
    safe_point: AtomicU64,
    pub safe_point_requests: AtomicUsize,
    pub response_bytes_max: AtomicUsize,
    /// Selects the next request whose response is lost.
    pub lose_response_to: Mutex<Option<RequestMatcher>>,
    pub lost_responses: AtomicUsize,
}

/// The state of one call.
struct Call {
    method: String,
    backend: Channel,
    /// Takes the responses to batched requests that are not forwarded.
    refuse: mpsc::UnboundedSender<BatchCommandsResponse>,
}

/// The id of a batched request whose response the proxy drops, and a key at which its region then splits.
type Loss = Arc<Mutex<Option<(u64, Option<Bytes>)>>>;

impl Proxy {
    pub fn new(options: Options, pd_port: u16) -> Proxy {
        Proxy {
            options,
            pd_port,
            client: OnceCell::new(),
            regions: Mutex::default(),
            split_keys: Mutex::default(),
            violations: Mutex::default(),
            safe_point: AtomicU64::new(0),
            safe_point_requests: AtomicUsize::new(0),
            response_bytes_max: AtomicUsize::new(0),
            lose_response_to: Mutex::default(),
            lost_responses: AtomicUsize::new(0),
        }
    }

    pub fn split_count(&self) -> usize {
        self.split_keys.lock().values().map(BTreeSet::len).sum()
    }

    pub fn safe_point(&self) -> u64 {
        self.safe_point.load(Ordering::Relaxed)
    }

    pub fn take_violations(&self) -> BTreeSet<String> {
        std::mem::take(&mut *self.violations.lock())
    }

    /// Forwards the calls on `port` to the server on `backend_port`, in the current runtime.
    pub fn spawn(self: &Arc<Self>, port: u16, backend_port: u16) -> Result<()> {
        let this = Arc::clone(self);
        let backend = rutile_net::endpoint(&format!("127.0.0.1:{backend_port}"))?.dial_lazy();
        let router = axum::Router::new().fallback(move |request: Request| async move {
            let response = this.forward(backend, request).await;
            response.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
        });
        grpc::spawn(port, router)
    }

    async fn forward(self: Arc<Self>, backend: Channel, request: Request) -> Result<Response> {
        let (mut head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
        let is_batch = method == "BatchCommands";
        let (refuse, refusals) = mpsc::unbounded();
        let is_http_api = head.uri.path().starts_with("/pd/api/");
        let call = Arc::new(Call { method, backend: backend.clone(), refuse });
        let loss = Loss::default();
        let state = (Arc::clone(&self), call, Arc::clone(&loss));
        let requests = messages(body).and_then(move |message| {
            let (this, call, loss) = state.clone();
            async move {
                let message = this.translate(&call, message, &loss).await.inspect_err(|violation| {
                    this.violations.lock().insert(violation.to_string());
                })?;
                anyhow::Ok(frame(&message))
            }
        });
        head.version = axum::http::Version::HTTP_2;
        let request = Request::from_parts(head, tonic::body::Body::new(Body::from_stream(requests)));
        let (head, body) = backend.oneshot(request).await?.into_parts();
        let mut body = Body::new(body);
        if is_http_api {
            let mut json = serde_json::from_slice(&axum::body::to_bytes(body, usize::MAX).await?)?;
            rules::apply_to_http_response(&mut json);
            return Ok(Response::builder().status(head.status).body(json.to_string().into())?);
        }
        if is_batch {
            let responses = messages(body).and_then(move |message| {
                let this = Arc::clone(&self);
                let loss = Arc::clone(&loss);
                async move { this.inspect_responses(message, &loss).await }
            });
            let refusals = refusals.map(|response| anyhow::Ok(Bytes::from(response.encode_to_vec())));
            body = Body::from_stream(stream::select(responses, refusals).map_ok(|message| frame(&message)));
        }
        let (first, rest) = BodyStream::new(body).into_future().await;
        Ok(Response::from_parts(head, Body::new(StreamBody::new(stream::iter(first).chain(rest)))))
    }

    /// Returns a message of batched responses, or breaks the stream if a response must be dropped.
    async fn inspect_responses(&self, message: Bytes, loss: &Loss) -> Result<Bytes> {
        let batch = BatchCommandsResponse::decode(message.clone())?;
        let largest = batch.responses.iter().map(Message::encoded_len).max().unwrap_or(0);
        self.response_bytes_max.fetch_max(largest, Ordering::Relaxed);
        let lost = loss.lock().take_if(|(id, _)| batch.request_ids.contains(id));
        let Some((_, split_key)) = lost else { return Ok(message) };
        if let Some(key) = split_key {
            self.client().await?.split_region(&key).await?;
        }
        self.lost_responses.fetch_add(1, Ordering::Relaxed);
        bail!("the response is lost")
    }

    /// Validates a request message and returns the message to forward.
    async fn translate(&self, call: &Call, message: Bytes, loss: &Loss) -> Result<Bytes> {
        let method = call.method.as_str();
        ensure!(!rules::RUTILE_METHODS.contains(&method), "{method}");
        match method {
            "Bootstrap" | "PutStore" => {
                let mut request = pdpb::BootstrapRequest::decode(message)?;
                let version =
                    std::mem::replace(&mut request.store.get_or_insert_default().version, "8.5.3".to_owned());
                ensure!(
                    Release::parse(version.split('+').next().unwrap_or_default()) >= Some(Release(5, 0, 0)),
                    "no batch split for {version}"
                );
                Ok(request.encode_to_vec().into())
            }
            "UpdateGCSafePoint" => {
                let request = pdpb::UpdateGcSafePointRequest::decode(message.clone())?;
                // TiKV acts on a safe point only after PD has stored it.
                let mut pd = pdpb::pd_client::PdClient::new(call.backend.clone());
                let stored = pd.update_gc_safe_point(request).await?.into_inner().new_safe_point;
                self.safe_point.fetch_max(stored, Ordering::Relaxed);
                Ok(message)
            }
            "GetGCSafePoint" => {
                self.safe_point_requests.fetch_add(1, Ordering::Relaxed);
                Ok(message)
            }
            "BatchCommands" => {
                let batch = BatchCommandsRequest::decode(message)?;
                let mut forwarded = BatchCommandsRequest::default();
                for (id, mut request) in batch.request_ids.into_iter().zip(batch.requests) {
                    let Some(cmd) = &mut request.cmd else { continue };
                    if let Some(reply) = self.intercept(cmd, &call.backend).await? {
                        let responses = vec![batch_commands_response::Response { cmd: Some(reply) }];
                        let response =
                            BatchCommandsResponse { responses, request_ids: vec![id], ..Default::default() };
                        // The client may have closed the stream.
                        call.refuse.unbounded_send(response).ok();
                    } else {
                        if self.lose_response_to.lock().take_if(|matches| matches(cmd)).is_some() {
                            let split_key = match cmd {
                                Cmd::Prewrite(prewrite) => {
                                    prewrite.mutations.iter().map(|key| key.key.clone()).max()
                                }
                                _ => None,
                            };
                            *loss.lock() = Some((id, split_key));
                        }
                        forwarded.request_ids.push(id);
                        forwarded.requests.push(request);
                    }
                }
                Ok(forwarded.encode_to_vec().into())
            }
            _ => Ok(message),
        }
    }

    /// Applies the rules and the options to a batched request. Returns its response if it is refused.
    async fn intercept(
        &self,
        cmd: &mut Cmd,
        store: &Channel,
    ) -> Result<Option<batch_commands_response::response::Cmd>> {
        let region = match rules::ranged_context(cmd) {
            Some(context) => self.region(context).await?,
            None => None,
        };
        if let Some(reply) = rules::apply(cmd, region.as_ref())? {
            return Ok(Some(reply));
        }
        match cmd {
            Cmd::CheckTxnStatus(_) => tokio::time::sleep(self.options.status_delay).await,
            Cmd::Prewrite(prewrite) if self.options.split_tables => {
                for key in self.choose_split_keys(&prewrite.mutations) {
                    self.client().await?.split_region(&key).await?;
                }
            }
            _ => {}
        }
        collected::hide(cmd, self.safe_point(), store).await
    }

    async fn client(&self) -> Result<&Client> {
        let endpoints = [format!("127.0.0.1:{}", self.pd_port)];
        Ok(self.client.get_or_try_init(|| Client::connect(&endpoints)).await?)
    }

    /// Returns the region that a request addresses, unless PD has another version of it.
    async fn region(&self, context: &Context) -> Result<Option<metapb::Region>> {
        let addressed = (context.region_id, context.region_epoch.unwrap_or_default().version);
        let is_cached = self.regions.lock().contains_key(&addressed);
        if !is_cached && let Some(found) = self.client().await?.pd().region_by_id(context.region_id()).await?
        {
            let version = found.region.region_epoch.unwrap_or_default().version;
            self.regions.lock().insert((context.region_id, version), found.region);
        }
        Ok(self.regions.lock().get(&addressed).cloned())
    }

    fn choose_split_keys(&self, mutations: &[Mutation]) -> Vec<Bytes> {
        let mut tables = self.split_keys.lock();
        let step = mutations.len().div_ceil(REQUEST_SPLITS_MAX).max(1);
        let candidates = mutations.iter().rev().step_by(step).map(|mutation| mutation.key.clone());
        let mut is_chosen = |key: &Bytes| {
            let keys = tables.entry(Bytes::copy_from_slice(&key[..TABLE_PREFIX_BYTES])).or_default();
            keys.len() < TABLE_SPLITS_MAX && keys.insert(key.clone())
        };
        candidates.filter(|key| key.starts_with(reserved::TABLES) && is_chosen(key)).collect()
    }
}
