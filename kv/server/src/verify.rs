//! Verification of a running store's files, slowly in the background and at full speed on request, and the
//! HTTP endpoints about damage.
//!
//! A pass finds damage while the other replicas are still good. It writes RocksDB's MANIFEST again, and reads
//! the Raft log and the SST files. Damage is reported like a failed read, so the process restarts and
//! [salvages](super::salvage) it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use rutile_health::damage::{LostKeys, Verification};
use rutile_kv_engine::config::EngineConfig;
use rutile_kv_engine::{Error, Pace, Result};
use rutile_kv_raftstore::clock::MonotonicClock;
use rutile_kv_raftstore::pacer::Pacer;
use rutile_kv_raftstore::{RaftKv, RaftStore};
use tokio::sync::{Notify, watch};

use crate::metrics;

/// Maximum time from the start of a store to its first pass.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(600);
/// Interval at which a waiting pass checks whether it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the passes of one store.
pub(super) struct Verifier {
    raft: Arc<RaftStore>,
    state: Mutex<Verification>,
    requested: Notify,
}

impl Verifier {
    pub(super) fn new(raft: Arc<RaftStore>) -> Arc<Verifier> {
        let state = Mutex::new(Verification { run: rand::random(), ..Verification::default() });
        Arc::new(Verifier { raft, state, requested: Notify::new() })
    }

    /// Makes the periodic and the requested passes, until `stop` is set.
    pub(super) async fn run(self: Arc<Self>, config: EngineConfig, mut stop: watch::Receiver<bool>) {
        let interval = config.verify_interval.0;
        let rate = config.verify_rate.bytes();
        let mut delay = interval.min(FIRST_PASS_DELAY);
        loop {
            tokio::select! {
                () = self.requested.notified() => {}
                () = tokio::time::sleep(delay), if !interval.is_zero() => {}
                _ = stop.wait_for(|stop| *stop) => return,
            }
            let started = Instant::now();
            let verifier = Arc::clone(&self);
            let stop = stop.clone();
            match tokio::task::spawn_blocking(move || verifier.pass(rate, &stop)).await {
                Ok(()) => delay = interval.saturating_sub(started.elapsed()),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => return,
            }
        }
    }

    /// Makes one pass. An unrequested pass reads `rate` bytes per second, and yields to a request.
    fn pass(&self, rate: u64, stop: &watch::Receiver<bool>) {
        let (requests, is_requested) = {
            let mut state = self.state.lock();
            state.bytes = 0;
            (state.requested, state.requested > state.finished)
        };
        let pacer = Pacer::new(MonotonicClock::system(), if is_requested { 0 } else { rate });
        let mut pace = |bytes: u64| {
            self.state.lock().bytes += bytes;
            metrics::VERIFIED_BYTES.inc_by(bytes);
            pacer.charge(bytes, Duration::ZERO);
            loop {
                let is_stopping = *stop.borrow() || stop.has_changed().is_err();
                if is_stopping || (!is_requested && self.state.lock().requested > requests) {
                    return false;
                }
                let delay = pacer.delay();
                if delay.is_zero() {
                    return true;
                }
                std::thread::sleep(delay.min(POLL_INTERVAL));
            }
        };
        let result = self.verify(&mut pace);
        let mut state = self.state.lock();
        match result {
            Ok(false) => {}
            Ok(true) => {
                state.finished = requests;
                state.error = None;
                let label = [self.raft.store_id().to_string()];
                metrics::LAST_VERIFICATION
                    .with_label_values(&label)
                    .set((rutile_base::clock::now_ms() / 1000) as i64);
            }
            Err(error @ Error::Corruption(_)) => {
                state.finished = requests;
                state.damage = Some(error.to_string());
                drop(state);
                self.raft.engine().report_damage(&error);
            }
            Err(error) => {
                state.finished = requests;
                state.error = Some(error.to_string());
                drop(state);
                tracing::warn!(%error, "cannot verify the store's files");
            }
        }
    }

    fn verify(&self, pace: Pace<'_>) -> Result<bool> {
        let engine = self.raft.engine();
        if self.raft.has_disk_space() {
            engine.rewrite_manifest()?;
        }
        Ok(self.raft.ctx.raft_log.verify_files(pace)? && engine.verify_files(pace)?)
    }

    fn request(&self) -> Verification {
        let mut state = self.state.lock();
        state.requested += 1;
        self.requested.notify_one();
        state.clone()
    }

    fn lost_keys(&self) -> LostKeys {
        let engine = self.raft.engine();
        let gaps = engine.gaps().into_iter().map(|gap| (gap.start, gap.end)).collect();
        let broken = self.raft.ctx.repair.broken();
        let fenced_peers = broken.iter().filter(|peer| peer.is_fenced).map(|peer| peer.peer_id).collect();
        LostKeys { gaps, is_final: engine.are_gaps_final(), fenced_peers }
    }

    async fn forget_damage(self: Arc<Self>) -> (StatusCode, String) {
        tracing::warn!(store_id = %self.raft.store_id(), "forgetting the lost keys on request");
        match tokio::task::spawn_blocking(move || self.raft.engine().forget_gaps()).await {
            Ok(Ok(())) => (StatusCode::OK, String::new()),
            Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        }
    }

    /// Builds the router for the endpoints.
    pub(super) fn router(self: &Arc<Self>) -> Router {
        let [observed, requested, damaged, forgetting] = [(); 4].map(|()| Arc::clone(self));
        let observe = move || async move { Json(Verification::clone(&observed.state.lock())) };
        Router::new()
            .route(Verification::PATH, get(observe).post(move || async move { Json(requested.request()) }))
            .route(LostKeys::PATH, get(move || async move { Json(damaged.lost_keys()) }))
            .route(LostKeys::FORGET_PATH, post(move || forgetting.forget_damage()))
    }
}
