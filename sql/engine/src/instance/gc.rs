//! MVCC garbage collection worker of a SQL server (TiDB's `gc_worker`). Old versions are retained for
//! `rutile_history_retention`, and longer while a transaction or statement on any SQL server still reads
//! them.
//!
//! Every server periodically reports its oldest read timestamp to PD as a service safe point. The service
//! safe point has a TTL, so it expires if the server dies. One server is assigned garbage collection
//! (`Catalog::is_assigned`). In each round it:
//!
//! 1. Picks a safe point one retention in the past, lowered to the minimum service safe point.
//! 2. Resolves the locks of transactions that started before it.
//! 3. Advances the GC safe point.
//!
//! The stores then remove the versions that can no longer be read, and that server trims the recycle bin. It
//! deletes the data of the tables that have left the bin, and the named locks of dead servers.
//!
//! There is one round per minute, or per retention if that is shorter. While a store is full there is one per
//! tick, which first releases the hold for the next incremental backup and frees purged binary logs. Any
//! other hold is removed only by its owner.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_client::Client;
use rutile_client::pd_client::GcStatus;
use rutile_proto::ids::Timestamp;
use tokio_util::sync::CancellationToken;

use super::Instance;
use super::gc_holds::{self, GcRound};
use crate::variables::value_by_name;
use rutile_catalog::recycle_bin::{self, Limits};
use rutile_catalog::{foreign_data, gc};
use rutile_cluster::tasks::ClusterTask;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};

/// Service id under which a round registers its target, so that no service can register a safe point below
/// it.
const ROUND_SERVICE: &str = "gc_worker";
const TICK_MIN: Duration = Duration::from_millis(100);
const TICK_MAX: Duration = Duration::from_secs(60);
/// Number of ticks per retention. The tick is clamped to `TICK_MIN..=TICK_MAX`.
const TICKS_PER_RETENTION: u32 = 10;
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// Time within which a shorter retention shortens the current tick.
const RETENTION_POLL: Duration = Duration::from_secs(1);
/// TTL of a service safe point, in ticks.
const SERVICE_TTL_TICKS: u32 = 4;
/// Timeout for removing the service safe point when the server stops.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(1);

fn tick_of(retention: Duration) -> Duration {
    (retention / TICKS_PER_RETENTION).clamp(TICK_MIN, TICK_MAX)
}

/// The garbage collection worker of one server.
pub struct GcWorker {
    instance: Arc<Instance>,
    client: Client,
    /// The retention at the start of the current tick.
    retention: Duration,
    /// The start of the last GC round that this server ran.
    last_round: Option<Instant>,
    /// The address up to which this server has freed the purged part of the binary log.
    binlog_freed: u64,
}

impl GcWorker {
    pub fn new(instance: Arc<Instance>) -> Self {
        let client = instance.catalog.client().clone();
        let retention = instance.history_retention();
        GcWorker { instance, client, retention, last_round: None, binlog_freed: 0 }
    }

    /// Runs until the server stops.
    pub async fn run(mut self, stop: CancellationToken) {
        if let Some(Err(error)) = stop.run_until_cancelled(self.renew_service_safe_point()).await {
            tracing::info!(%error, "cannot register a service safe point; retrying at the next tick");
        }
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.next_tick() => {}
            }
            tokio::select! {
                () = stop.cancelled() => break,
                done = catch_panic("garbage collection", self.run_once()) => {
                    if let Err(error) = done {
                        tracing::info!(%error, "garbage collection failed; retrying at the next tick");
                    }
                }
            }
        }
        let name = self.service_id();
        let _ = tokio::time::timeout(UNREGISTER_TIMEOUT, self.client.release_safe_point(&name)).await;
    }

    /// Waits for the end of the tick. A longer retention must not prolong it, or the service safe point would
    /// expire.
    async fn next_tick(&self) {
        let started = Instant::now();
        loop {
            let tick = tick_of(self.retention.min(self.instance.history_retention()));
            let Some(left) = tick.checked_sub(started.elapsed()) else { return };
            tokio::time::sleep(left.min(RETENTION_POLL)).await;
        }
    }

    fn run_once(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.retention = self.instance.history_retention();
            let target = self.renew_service_safe_point().await?;
            let status = self.client.pd().gc_status().await?;
            let due = self.last_round.is_none_or(|last| last.elapsed() >= ROUND_INTERVAL.min(self.retention));
            if !due && status.full_stores.is_empty() {
                return Ok(());
            }
            let mut round = GcRound::default();
            // A round that resolves a large transaction can outlast the TTL of the service safe point.
            let client = self.client.clone();
            let service = self.service_id();
            let ttl_s = self.service_ttl_s();
            let tick = tick_of(self.retention);
            let renew = async {
                loop {
                    tokio::time::sleep(tick).await;
                    if let Err(error) = client.hold_safe_point(&service, ttl_s, target).await {
                        break Error::from(error);
                    }
                }
            };
            let result = tokio::select! {
                result = self.run_round(target, &status, &mut round) => result,
                error = renew => Err(error),
            };
            if let Err(error) = &result {
                round.error = Some(error.to_string());
            }
            *self.instance.last_gc_round.lock() = round;
            result
        })
    }

    /// Runs a round if garbage collection is assigned to this server.
    async fn run_round(&mut self, target: Timestamp, status: &GcStatus, round: &mut GcRound) -> Result<()> {
        if !self.instance.catalog.membership().is_assigned(ClusterTask::GarbageCollection).await? {
            return Ok(());
        }
        let started = Instant::now();
        match foreign_data::check(&self.client).await {
            Err(error @ Error::ForeignData { .. }) => {
                tracing::error!(%error, "garbage collection is suspended");
                round.error = Some(error.to_string());
                self.last_round = Some(started);
                return Ok(());
            }
            checked => checked?,
        }
        if !status.full_stores.is_empty() {
            self.make_room(target, status).await?;
        }
        round.lowered_to = self.advance_safe_point(target).await?;
        self.last_round = Some(started);
        let safe_point = self.client.pd().gc_safe_point().await?;
        let globals = self.instance.globals();
        let limits = Limits::from_variables(|name| value_by_name(&globals, name).as_u64());
        if let Err(error) = recycle_bin::maintain(&self.client, limits).await {
            tracing::warn!(%error, "failed to maintain the recycle bin; retrying in the next round");
        }
        let purge_until = gc_holds::purge_limit(&self.client.pd().gc_status().await?.holds);
        let is_full = !status.full_stores.is_empty();
        if let Err(error) = gc::delete_dropped_data(&self.client, safe_point, purge_until, is_full).await {
            tracing::warn!(%error, "failed to delete data of dropped tables; retrying in the next round");
        }
        self.instance.named_locks.delete_expired().await?;
        Ok(())
    }

    /// Gives up what a full disk need not keep.
    async fn make_room(&mut self, target: Timestamp, status: &GcStatus) -> Result<()> {
        for hold in gc_holds::yielding_holds(&status.holds, target) {
            tracing::warn!(
                service = %hold.service,
                "a disk is full: releasing the versions kept for the next incremental backup, which will be a full one"
            );
            self.client.pd().update_service_safe_point(&hold.service, 0, Timestamp::ZERO).await?;
        }
        match self.instance.binlog.free_purged(self.binlog_freed).await {
            Ok(freed) => self.binlog_freed = freed,
            Err(error) => {
                tracing::warn!(%error, "failed to free purged binary logs; retrying in the next round")
            }
        }
        Ok(())
    }

    fn service_id(&self) -> String {
        gc_holds::service_of(self.instance.catalog.membership().server_id())
    }

    fn service_ttl_s(&self) -> u32 {
        (tick_of(self.retention) * SERVICE_TTL_TICKS).as_millis().div_ceil(1000).max(2) as u32
    }

    /// Sets this server's service safe point to its oldest open timestamp. It is capped at the target, one
    /// retention ago, since the GC safe point never advances beyond that. Returns the target.
    async fn renew_service_safe_point(&self) -> Result<Timestamp> {
        let now_ms = self.client.timestamp().await?.physical_ms();
        let target = Timestamp::compose(now_ms.saturating_sub(self.retention.as_millis() as u64), 0);
        self.client.hold_safe_point(&self.service_id(), self.service_ttl_s(), target).await?;
        Ok(target)
    }

    /// Advances the GC safe point towards `target` as far as open transactions allow. Returns the safe point
    /// if the locks of a live transaction have lowered it.
    async fn advance_safe_point(&self, target: Timestamp) -> Result<Option<Timestamp>> {
        let pd = self.client.pd();
        let allowed = pd.update_service_safe_point(ROUND_SERVICE, i64::MAX, target).await?.min(target);
        if allowed <= pd.gc_safe_point().await? {
            return Ok(None);
        }
        let safe_point = self.client.resolve_locks_for_gc(allowed).await?;
        if safe_point > pd.gc_safe_point().await? {
            pd.update_gc_safe_point(safe_point).await?;
            tracing::debug!(%safe_point, "advanced the GC safe point");
        }
        Ok((safe_point < allowed).then_some(safe_point))
    }
}
