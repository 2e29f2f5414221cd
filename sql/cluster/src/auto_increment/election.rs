//! The election of the counter leader of one [seat](super::seats), through transactions on one record.
//!
//! A server that needs a counter and gets no answer writes the next term into the record, which stops the
//! previous leader from renewing its lease or raising a bound. It serves once the previous lease has ended in
//! cluster timestamps. If the timestamps do not advance, because PD's clock was set back, it waits twice the
//! lease on its own monotonic clock. A leader likewise stops quoting a lease that is too old by its own
//! monotonic clock.
//!
//! The lease only saves callers a read of the record. An idle leader lets it expire, and keeps its term and
//! counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_client::{Client, Transaction, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::POLL_INTERVAL;
use super::leader::Term;
use super::seats::Seat;
use crate::records;

/// Duration of the lease. It is less than the minimum by which timestamps jump when PD restarts with the
/// default window, so a restarted playground does not wait for its previous process.
pub(super) const LEASE_MS: u64 = 1_400;
pub(super) const RENEW_INTERVAL: Duration = Duration::from_millis(400);
/// Time without an answer after which a leader is replaced although it renews its lease.
const UNREACHABLE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of attempts to step down. An attempt conflicts with a reservation that was in flight when
/// the term ended.
const STEP_DOWN_ATTEMPTS_MAX: usize = 3;

/// The stored record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leadership {
    pub term: u64,
    /// `None` if the leader has resigned.
    pub server: Option<u64>,
    /// The end of the leases of this term and all earlier terms, as the physical part of a timestamp.
    pub until_ms: u64,
}

impl Leadership {
    /// Decodes the record of a seat.
    ///
    /// # Errors
    ///
    /// Fails if the record is corrupt.
    pub fn decode(seat: Seat, record: Option<&Bytes>) -> Result<Leadership> {
        record.map_or(Ok(Leadership::default()), |record| records::decode(&seat.leader_key(), record))
    }

    /// Returns whether `candidate` should replace this leader, from which it has had no answer for `waited`.
    fn is_replaceable(&self, candidate: u64, now: Timestamp, waited: Duration) -> bool {
        self.server.is_none_or(|server| server == candidate)
            || self.until_ms < now.physical_ms()
            || waited > UNREACHABLE_MAX
    }
}

/// One server's part in the election.
pub(super) struct Election {
    client: Client,
    server: u64,
    pub seat: Seat,
    state: RwLock<State>,
    /// Held while this server writes the record, and until a term that it has won begins.
    writing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The record of the latest term that this server has seen.
    known: Leadership,
    /// That term, if this server leads in it.
    term: Option<Arc<Term>>,
}

impl Election {
    pub fn new(client: Client, server: u64, seat: Seat) -> Election {
        Election { client, server, state: RwLock::default(), writing: tokio::sync::Mutex::new(()), seat }
    }

    /// Returns the latest leader that this server knows of.
    pub fn known(&self) -> Leadership {
        self.state.read().known
    }

    /// Calls `f` if this server leads, as far as it knows.
    pub fn with_term<T>(&self, f: impl FnOnce(&Arc<Term>) -> Option<T>) -> Option<T> {
        self.state.read().term.as_ref().filter(|term| !term.has_ended()).and_then(f)
    }

    /// Returns the term in which this server leads, if any.
    pub fn term(&self) -> Option<Arc<Term>> {
        self.with_term(|term| Some(Arc::clone(term)))
    }

    /// Returns this server's term. Others may learn of a term before it has begun, so this waits for a
    /// campaign.
    pub async fn term_after_campaign(&self) -> Option<Arc<Term>> {
        if self.term().is_none() {
            drop(self.writing.lock().await);
        }
        self.term()
    }

    /// Reads the number of the term that was current at `ts`.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn term_at(&self, ts: Timestamp) -> Result<u64> {
        let stored = self.client.snapshot(ts).get(&self.seat.leader_key()).await?;
        let record = Leadership::decode(self.seat, stored.as_ref())?;
        self.observe(record);
        Ok(record.term)
    }

    /// Reads the current record.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn current(&self) -> Result<Leadership> {
        Ok(self.read().await?.1)
    }

    fn observe(&self, record: Leadership) {
        if record.term > self.known().term {
            let mut state = self.state.write();
            if record.term > state.known.term {
                *state = State { known: record, term: None };
            }
        }
    }

    async fn read(&self) -> Result<(Transaction, Leadership)> {
        let txn = self.client.begin(optimistic()).await?;
        let record = Leadership::decode(self.seat, txn.get(&self.seat.leader_key()).await?.as_ref())?;
        self.observe(record);
        Ok((txn, record))
    }

    /// Replaces the leader `failed`, which has not answered for `waited`, if that is due. Returns whether a
    /// later term has been won, by any server. If this is cancelled, the term may stay without a leader until
    /// the next call.
    ///
    /// # Errors
    ///
    /// Fails with `AutoIncrementFailed` if this server `has_resigned`, or on a storage error.
    pub async fn campaign(
        &self,
        failed: Leadership,
        waited: Duration,
        has_resigned: &AtomicBool,
    ) -> Result<bool> {
        let _writing = self.writing.lock().await;
        if self.known().term > failed.term || self.term().is_some() {
            return Ok(true);
        }
        let started = Instant::now();
        let (txn, previous) = self.read().await?;
        let now = txn.start_ts().await?;
        if previous.term > failed.term || !previous.is_replaceable(self.server, now, waited) {
            return Ok(previous.term > failed.term);
        }
        if has_resigned.load(Ordering::Relaxed) {
            return Err(Error::AutoIncrementFailed);
        }
        let until_ms = previous.until_ms.max(now.physical_ms() + LEASE_MS);
        let record = Leadership { term: previous.term + 1, server: Some(self.server), until_ms };
        if !self.write(&txn, record).await? {
            return Ok(false);
        }
        self.wait_out(previous).await?;
        let mut state = self.state.write();
        if record.term >= state.known.term {
            let term = Term::new(self.client.clone(), self.seat, record, started);
            *state = State { known: record, term: Some(Arc::new(term)) };
            tracing::info!(seat = ?self.seat, term = record.term, "this server now leads the AUTO_INCREMENT counters");
        }
        Ok(true)
    }

    /// Waits for the end of a lease that can no longer be renewed.
    async fn wait_out(&self, previous: Leadership) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(2 * LEASE_MS)
            && self.client.timestamp().await?.physical_ms() <= previous.until_ms
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Extends the lease if this server leads and has had requests lately.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn renew(&self) -> Result<()> {
        let Some(term) = self.term().filter(|term| term.is_busy()) else { return Ok(()) };
        let _writing = self.writing.lock().await;
        let started = Instant::now();
        let (txn, record) = self.read().await?;
        let until_ms = record.until_ms.max(txn.start_ts().await?.physical_ms() + LEASE_MS);
        if record.term == term.number
            && !term.has_ended()
            && self.write(&txn, Leadership { until_ms, ..record }).await?
        {
            term.extend_lease(until_ms, started);
        }
        Ok(())
    }

    /// Ends this server's term, unless `number` names another, and gives up its lease and its unused values.
    /// The answers that it has given stay valid, because they precede everything that a successor does.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn step_down(&self, number: Option<u64>) -> Result<()> {
        let _writing = self.writing.lock().await;
        let Some(term) = self.term().filter(|term| number.is_none_or(|number| number == term.number)) else {
            return Ok(());
        };
        term.end();
        for _ in 0..STEP_DOWN_ATTEMPTS_MAX {
            let (txn, record) = self.read().await?;
            if record.term != term.number {
                break;
            }
            term.release_unused(&txn).await?;
            if self.write(&txn, Leadership { term: record.term, server: None, until_ms: 0 }).await? {
                break;
            }
        }
        Ok(())
    }

    async fn write(&self, txn: &Transaction, record: Leadership) -> Result<bool> {
        txn.put(self.seat.leader_key(), records::encode(&record)?)?;
        try_commit(txn).await
    }
}

/// The options of the transactions on the record and the bounds. They are small, and reads depend on them
/// too.
pub(super) fn optimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() }
}

/// Commits a transaction. Returns `false` if it should be repeated from the start, whether or not it has
/// committed.
///
/// # Errors
///
/// Fails on any other storage error.
pub async fn try_commit(txn: &Transaction) -> Result<bool> {
    match txn.commit().await {
        Ok(_) => Ok(true),
        Err(error) if error.is_retryable_transaction() => Ok(false),
        Err(rutile_client::Error::ResultUndetermined(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
