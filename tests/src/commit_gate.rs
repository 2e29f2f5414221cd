//! A proxy in front of a store that holds selected commits until the test lets them through.
//!
//! The proxy holds the prewrite of a transaction before the store sees it. The sending server then waits
//! between two of its commits, while all other requests pass. This stops a schema change at any of its stages
//! without help from the server, so the proxy also works with the executable of an earlier release.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::channel::mpsc;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use rutile_net::Dial;
use rutile_proto::tikvpb::BatchCommandsRequest;
use rutile_proto::tikvpb::batch_commands_request::{self, request::Cmd};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::grpc;

/// Selects the commits that write a certain key.
pub type KeyMatcher = fn(&[u8]) -> bool;

/// A running proxy.
#[derive(Clone, Default)]
pub struct CommitGate(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Whether `Commit` requests are held instead of prewrites.
    holds_second_phase: bool,
    watcher: Option<(KeyMatcher, mpsc::UnboundedSender<HeldCommit>)>,
    /// The transactions that have been held, by start timestamp. Closing the semaphore lets all their
    /// prewrites through.
    held: HashMap<u64, Arc<Semaphore>>,
}

/// A commit that the store has not seen yet. Dropping it lets the commit through.
pub struct HeldCommit(Arc<Semaphore>);

impl Drop for HeldCommit {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl CommitGate {
    /// Starts forwarding the calls on `port` to the store on `store_port`, in the current runtime.
    ///
    /// # Errors
    ///
    /// Fails if the port is in use.
    pub fn spawn(port: u16, store_port: u16) -> Result<CommitGate> {
        let gate = CommitGate::default();
        let store = rutile_net::endpoint(&format!("127.0.0.1:{store_port}"))?.dial_lazy();
        let forwarder = gate.clone();
        let router = axum::Router::new().fallback(move |request: Request| async move {
            let response = forwarder.forward(store, request).await;
            response.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
        });
        grpc::spawn(port, router)?;
        Ok(gate)
    }

    /// Holds every commit that writes a matching key, and returns them in the order of their arrival. This
    /// ends when the receiver is dropped.
    #[must_use]
    pub fn hold(&self, matches: KeyMatcher) -> mpsc::UnboundedReceiver<HeldCommit> {
        let (sender, receiver) = mpsc::unbounded();
        *self.0.lock() = State { watcher: Some((matches, sender)), ..State::default() };
        receiver
    }

    /// Like [`CommitGate::hold`], but lets the prewrites through, and holds the request that commits a
    /// matching key.
    #[must_use]
    pub fn hold_second_phase(&self, matches: KeyMatcher) -> mpsc::UnboundedReceiver<HeldCommit> {
        let (sender, receiver) = mpsc::unbounded();
        *self.0.lock() =
            State { holds_second_phase: true, watcher: Some((matches, sender)), ..State::default() };
        receiver
    }

    async fn forward(self, store: Channel, request: Request) -> Result<Response> {
        let (mut head, mut body) = request.into_parts();
        if head.uri.path().ends_with("/BatchCommands") {
            let (sender, receiver) = mpsc::unbounded();
            tokio::spawn(self.forward_batches(body, sender));
            body = Body::from_stream(receiver.map(|batch| anyhow::Ok(grpc::frame(&batch.encode_to_vec()))));
        }
        head.version = axum::http::Version::HTTP_2;
        let response = store.oneshot(Request::from_parts(head, tonic::body::Body::new(body))).await?;
        Ok(response.map(Body::new))
    }

    /// Passes on the requests of one stream. A held request follows later, in a batch of its own.
    async fn forward_batches(
        self,
        body: Body,
        store: mpsc::UnboundedSender<BatchCommandsRequest>,
    ) -> Result<()> {
        let mut messages = grpc::messages(body).boxed();
        let result = async {
            while let Some(message) = messages.try_next().await? {
                let batch = BatchCommandsRequest::decode(message)?;
                let mut passed = BatchCommandsRequest::default();
                for (id, request) in batch.request_ids.into_iter().zip(batch.requests) {
                    let Some(release) = self.release_of(&request) else {
                        passed.request_ids.push(id);
                        passed.requests.push(request);
                        continue;
                    };
                    let store = store.clone();
                    tokio::spawn(async move {
                        drop(release.acquire().await);
                        let late = BatchCommandsRequest {
                            request_ids: vec![id],
                            requests: vec![request],
                            ..Default::default()
                        };
                        // The client may have died meanwhile.
                        store.unbounded_send(late).ok();
                    });
                }
                store.unbounded_send(passed)?;
            }
            Ok(())
        }
        .await;
        store.close_channel();
        result
    }

    /// Returns the semaphore whose closing a request must wait for, if any.
    fn release_of(&self, request: &batch_commands_request::Request) -> Option<Arc<Semaphore>> {
        let mut state = self.0.lock();
        let (start_version, keys): (u64, Vec<&[u8]>) = match request.cmd.as_ref()? {
            Cmd::Prewrite(prewrite) if !state.holds_second_phase => (
                prewrite.start_version,
                prewrite.mutations.iter().map(|mutation| &mutation.key[..]).collect(),
            ),
            Cmd::Commit(commit) if state.holds_second_phase => {
                (commit.start_version, commit.keys.iter().map(|key| &key[..]).collect())
            }
            _ => return None,
        };
        if let Some(release) = state.held.get(&start_version) {
            return Some(Arc::clone(release));
        }
        let (matches, watcher) = state.watcher.as_ref()?;
        if !keys.into_iter().any(*matches) {
            return None;
        }
        let release = Arc::new(Semaphore::new(0));
        watcher.unbounded_send(HeldCommit(Arc::clone(&release))).ok()?;
        state.held.insert(start_version, Arc::clone(&release));
        Some(release)
    }
}
