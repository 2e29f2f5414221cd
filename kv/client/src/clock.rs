//! The client's side of [cluster time](rutile_base::clock): it follows PD's clock, and converts timestamps to
//! dates.
//!
//! TiKV's PD has no majority of clocks, so PD's own clock may be wrong. On TiKV, a process follows its system
//! clock only while that clock agrees with PD's timestamps, so that a step of either clock does not affect
//! the process.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::RwLock;
use rutile_base::clock::{self, Reading, STEP_US_MIN};
use rutile_proto::ids::Timestamp;
use rutile_proto::pdpb::ClockHistory;

use crate::client::Client;
use crate::error::{Error, Result};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// Number of readings that a starting process takes at most, to get one without a long delay.
const READINGS_MAX: usize = 5;
const UNCERTAINTY_MAX: Duration = Duration::from_millis(500);
/// Largest accepted distance between the system clock and TiKV's timestamps, which are ahead after a
/// failover.
const TIKV_OFFSET_S_MAX: i64 = 30;

/// The history of the cluster that this process follows.
static HISTORY: RwLock<ClockHistory> = RwLock::new(ClockHistory { periods: Vec::new(), skipped_ms: 0 });

/// Returns the cluster time at which a timestamp was allocated, in Unix milliseconds.
#[must_use]
pub fn wall_ms(ts: Timestamp) -> u64 {
    HISTORY.read().wall_ms(ts)
}

/// Returns the age of a timestamp in milliseconds.
#[must_use]
pub fn age_ms(ts: Timestamp) -> u64 {
    let lead_ms = HISTORY.read().current().lead_ms;
    (clock::now_ms() + lead_ms).saturating_sub(ts.physical_ms())
}

/// The clock of a cluster.
pub struct ClusterClock {
    client: Client,
    /// Whether PD reports the cluster time.
    is_in_pd: bool,
}

impl ClusterClock {
    /// Finds the clock of the client's cluster. It must follow [`Client::refresh_release`].
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable.
    pub async fn open(client: &Client) -> Result<ClusterClock> {
        let is_in_pd = !client.is_on_tikv() && client.pd().members().await?.keeps_leases;
        Ok(ClusterClock { client: client.clone(), is_in_pd })
    }

    /// Reads the cluster time and the clock history.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or, on TiKV, disagrees with the system clock.
    pub async fn read(&self) -> Result<(Reading, ClockHistory)> {
        let sent = Instant::now();
        if self.is_in_pd {
            let response = self.client.pd().clock().await?;
            return Ok((Reading::since(sent, response.now_us), response.history.unwrap_or_default()));
        }
        let ts = self.client.timestamp().await?;
        let remote = Reading::since(sent, ts.physical_ms() as i64 * 1000);
        let local = Reading::local();
        let offset_s = local.offset_us(&remote).abs() / 1_000_000;
        if offset_s > TIKV_OFFSET_S_MAX {
            return Err(Error::Pd(format!(
                "its clock differs from this machine's by {offset_s} s; correct the wrong one"
            )));
        }
        Ok((local, ClockHistory::default()))
    }

    /// Sets the time of this process.
    ///
    /// # Errors
    ///
    /// Fails like [`ClusterClock::read`].
    pub async fn synchronize(&self) -> Result<()> {
        let mut latest = self.read().await?;
        for _ in 1..READINGS_MAX {
            if latest.0.uncertainty() < UNCERTAINTY_MAX {
                break;
            }
            latest = self.read().await?;
        }
        adopt(latest);
        Ok(())
    }

    /// Corrects the time of this process until dropped. While PD is unreachable, that time just continues.
    pub async fn follow(self) {
        let mut was_wrong = false;
        loop {
            match self.read().await {
                Ok(latest) => adopt(latest),
                Err(error) => tracing::debug!(%error, "cannot read the cluster time"),
            }
            let offset_us = clock::system_offset_us().unwrap_or(0);
            let is_wrong = offset_us.abs() > STEP_US_MIN;
            if is_wrong && !was_wrong {
                tracing::warn!(
                    offset_ms = offset_us / 1000,
                    "this machine's clock differs from the cluster time"
                );
            } else if was_wrong && !is_wrong {
                tracing::info!("this machine's clock agrees with the cluster time again");
            }
            was_wrong = is_wrong;
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }
}

fn adopt((now, history): (Reading, ClockHistory)) {
    let mut current = HISTORY.write();
    clock::follow(&now);
    *current = history;
}

impl Client {
    /// Asks PD for the clock history, which converts between dates and timestamps.
    ///
    /// # Errors
    ///
    /// Fails like [`ClusterClock::read`].
    pub fn clock_history(&self) -> BoxFuture<'_, Result<ClockHistory>> {
        Box::pin(async move {
            let (_, history) = ClusterClock::open(self).await?.read().await?;
            Ok(history)
        })
    }
}
