//! Exponential backoff with jitter and a total budget, like `Backoffer` in TiKV's client-go.

use std::time::Duration;

use rutile_base::trace::{Span, SpanKind};
use rutile_proto::ids::RegionId;

use crate::error::{Error, Result};
use crate::random;
use crate::transport::Transport;

/// The reason for a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackoffKind {
    /// The region moved, split, or has no leader yet.
    RegionMiss,
    /// The store named the new leader. The first retry has no delay.
    UpdateLeader,
    /// The store is overloaded.
    ServerBusy,
    /// The store cannot be reached.
    Rpc,
    /// The key is locked by another transaction.
    TxnLock,
}

const KINDS: usize = 5;

impl BackoffKind {
    /// Returns the initial and maximum delay in milliseconds.
    const fn bounds_ms(self) -> (u64, u64) {
        match self {
            // An election takes up to two seconds. A low cap lets the client notice its end quickly.
            BackoffKind::RegionMiss => (2, 100),
            BackoffKind::UpdateLeader => (0, 50),
            BackoffKind::ServerBusy => (20, 2000),
            BackoffKind::Rpc => (10, 100),
            BackoffKind::TxnLock => (1, 500),
        }
    }

    /// Returns the name of the span of a delay.
    const fn span_name(self) -> &'static str {
        match self {
            BackoffKind::RegionMiss => "backoff: region unavailable",
            BackoffKind::UpdateLeader => "backoff: new leader",
            BackoffKind::ServerBusy => "backoff: store busy",
            BackoffKind::Rpc => "backoff: store unreachable",
            BackoffKind::TxnLock => "backoff: key locked",
        }
    }
}

/// Calls PD until it succeeds, or has failed for longer than an election takes. The delays grow with the time
/// since the first failure, so that a new leader is noticed quickly. Failures do not count while the cluster
/// waits for its disks.
pub(crate) async fn retry_pd<T, E, F>(
    transport: &dyn Transport,
    mut call: impl FnMut() -> F,
) -> std::result::Result<T, E>
where
    F: Future<Output = std::result::Result<T, E>>,
{
    const ATTEMPTS_MIN: u32 = 12;
    const RETRY_TIME_MIN: Duration = Duration::from_secs(8);
    const STALL_DELAY: Duration = Duration::from_millis(100);
    let mut attempts = 0_u32;
    let mut failed_at = None::<tokio::time::Instant>;
    loop {
        let error = match call().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if transport.is_waiting_for_disks() {
            attempts = 0;
            failed_at = None;
            tokio::time::sleep(STALL_DELAY).await;
            continue;
        }
        attempts += 1;
        let elapsed = failed_at.get_or_insert_with(tokio::time::Instant::now).elapsed();
        if attempts >= ATTEMPTS_MIN && elapsed >= RETRY_TIME_MIN {
            return Err(error);
        }
        let delay = Duration::from_millis(5 * u64::from(attempts.min(6))).max(elapsed / 16);
        tokio::time::sleep(delay.min(Duration::from_secs(1))).await;
    }
}

/// Retry state of one operation, with a budget for the total delay.
#[derive(Clone, Debug)]
pub struct Backoff {
    budget_ms_left: u64,
    attempts: [u32; KINDS],
    maybe_executed: bool,
    /// The region of the last slow request that was given up, and how many in a row have been for it.
    abandoned: (RegionId, u32),
}

impl Backoff {
    /// Backoff budget for reads.
    pub const READ_MS: u64 = 20_000;
    /// Backoff budget for writes, commits and rollbacks.
    pub const WRITE_MS: u64 = 40_000;

    /// Creates a backoff whose delays total at most `budget_ms`.
    #[must_use]
    pub fn new(budget_ms: u64) -> Self {
        Backoff {
            budget_ms_left: budget_ms,
            attempts: [0; KINDS],
            maybe_executed: false,
            abandoned: (RegionId::UNSET, 0),
        }
    }

    /// Returns whether a request of this operation may have been executed although its response was lost.
    #[must_use]
    pub fn maybe_executed(&self) -> bool {
        self.maybe_executed
    }

    /// Returns whether a store has redirected this operation to another leader.
    #[must_use]
    pub fn was_redirected(&self) -> bool {
        self.attempts[BackoffKind::UpdateLeader as usize] > 0
    }

    /// Sets the remaining budget to the time left until `deadline`, so that time spent in attempts also
    /// counts.
    pub fn set_deadline(&mut self, deadline: std::time::Instant) {
        self.budget_ms_left =
            deadline.saturating_duration_since(std::time::Instant::now()).as_millis() as u64;
    }

    /// Raises the remaining budget to that of a new read while the cluster waits for its disks.
    pub(crate) fn outlast_stall(&mut self, transport: &dyn Transport) {
        if transport.is_waiting_for_disks() {
            self.budget_ms_left = self.budget_ms_left.max(Self::READ_MS);
        }
    }

    /// Records that a response was lost.
    pub fn set_maybe_executed(&mut self) {
        self.maybe_executed = true;
    }

    /// Returns how many slow requests to `region` have been given up in a row.
    pub(crate) fn abandoned_requests(&self, region: RegionId) -> u32 {
        if self.abandoned.0 == region { self.abandoned.1 } else { 0 }
    }

    /// Records that a slow request to `region` was given up.
    pub(crate) fn count_abandoned_request(&mut self, region: RegionId) {
        self.abandoned = (region, self.abandoned_requests(region) + 1);
    }

    /// Returns the next delay in milliseconds and deducts it from the budget, or `None` if the budget is
    /// exhausted. Delays double up to the kind's maximum, with jitter, and are at least `hint_ms` if the
    /// budget allows.
    pub fn next_delay_ms(&mut self, kind: BackoffKind, hint_ms: u64) -> Option<u64> {
        if self.budget_ms_left == 0 {
            return None;
        }
        let attempt = &mut self.attempts[kind as usize];
        let (initial, max_delay) = kind.bounds_ms();
        let ceiling = if initial == 0 {
            if *attempt == 0 { 0 } else { (1u64 << (*attempt).min(20)).min(max_delay) }
        } else {
            initial.saturating_mul(1 << (*attempt).min(20)).min(max_delay)
        };
        *attempt += 1;
        let jittered = if ceiling < 2 { ceiling } else { random::in_range(ceiling / 2..=ceiling) };
        let delay = jittered.max(hint_ms).min(self.budget_ms_left);
        self.budget_ms_left -= delay;
        Some(delay)
    }

    /// Sleeps for the next delay.
    ///
    /// # Errors
    ///
    /// Returns `error` if the budget is exhausted.
    pub async fn wait(&mut self, kind: BackoffKind, error: Error) -> Result<()> {
        self.wait_at_least(kind, 0, error).await
    }

    /// Sleeps for the next delay, or for `hint_ms` if that is longer.
    ///
    /// # Errors
    ///
    /// Returns `error` if the budget is exhausted.
    pub async fn wait_at_least(&mut self, kind: BackoffKind, hint_ms: u64, error: Error) -> Result<()> {
        let _span = Span::start(SpanKind::Step, kind.span_name());
        match self.next_delay_ms(kind, hint_ms) {
            Some(0) => tokio::task::yield_now().await,
            Some(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
            None => return Err(error),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_capped_and_sum_to_the_budget() {
        let mut backoff = Backoff::new(5_000);
        let delays: Vec<u64> =
            std::iter::from_fn(|| backoff.next_delay_ms(BackoffKind::RegionMiss, 0)).collect();
        assert!(delays[0] <= 2);
        assert!(delays.iter().all(|d| *d <= 200));
        assert_eq!(delays.iter().sum::<u64>(), 5_000);
    }

    #[test]
    fn first_leader_update_has_no_delay() {
        let mut backoff = Backoff::new(100);
        assert_eq!(backoff.next_delay_ms(BackoffKind::UpdateLeader, 0), Some(0));
        assert_ne!(backoff.next_delay_ms(BackoffKind::UpdateLeader, 0), Some(0));
    }

    #[test]
    fn hints_are_capped_by_the_budget() {
        let mut backoff = Backoff::new(100);
        assert_eq!(backoff.next_delay_ms(BackoffKind::ServerBusy, 90), Some(90));
        assert_eq!(backoff.next_delay_ms(BackoffKind::ServerBusy, 90), Some(10));
        assert_eq!(backoff.next_delay_ms(BackoffKind::ServerBusy, 90), None);
    }
}
