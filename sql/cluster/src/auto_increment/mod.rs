//! The AUTO_INCREMENT counters of the cluster. One elected SQL server, the *counter leader*, keeps them in
//! memory and stores an upper *bound* for each ahead of use. The other servers send it their requests in
//! batches.
//!
//! Invariants:
//!
//! 1. **Unique.** A leader issues only values up to a bound that it has stored, and starts above the bound
//!    that it found. The transaction that raises a bound checks the leader's term in its snapshot. It
//!    therefore starts before any such transaction of a successor, which either sees its write or conflicts
//!    with it. No clock is involved. A leader that steps down lowers the bounds to its last values. It has
//!    stopped answering by then, and the same transaction writes the leader record, so it commits before the
//!    next term begins or not at all.
//! 2. **Ordered.** A request that begins after another has ended sees its effect, whether that issued a value
//!    or recorded an explicit one. Within a term, memory ensures this. Across terms, the *caller* checks that
//!    no successor had begun to serve when the request began. It compares a new timestamp with the lease in
//!    the answer, which a successor waits out (see `election`), and if that lease has expired, it reads the
//!    current term. The answers of a leader that was stalled or cut off are thus rejected.
//! 3. **Dense.** Values are skipped only if a new leader continues above the bound of one that has failed, or
//!    an answer is lost. Values that a statement has taken are never given back.
//!
//! A request that is repeated or late takes values that remain unused, which only leaves a gap.

mod election;
mod leader;
pub mod sequence;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use futures::future::BoxFuture;
use rutile_base::cpu::RoundTrip;
use rutile_base::supervisor;
use rutile_client::{Client, Transaction};
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{InfoSchema, TableId, TableInfo};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use self::election::{Election, Leadership, RENEW_INTERVAL};
use crate::peers::{PeerRequest, Peers};

pub use self::election::try_commit;
/// Time without an answer after which a caller checks whether the leader must be replaced.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Interval between such checks.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Time limit for finding a leader that answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between the attempts of a server that claims the counters to take them over.
const CLAIM_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval at which the counters of dropped tables are removed from memory.
const EVICT_INTERVAL: Duration = Duration::from_secs(600);

/// Identifies a counter. Lowering a table's AUTO_INCREMENT starts a new epoch, because a counter never
/// decreases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CounterId {
    table: TableId,
    epoch: u32,
}

impl CounterId {
    /// Returns the current counter of a table.
    #[inline]
    pub fn of(table: &TableInfo) -> CounterId {
        CounterId { table: table.id, epoch: table.auto_increment_epoch }
    }

    fn exists_in(self, schema: &InfoSchema) -> bool {
        schema.table_by_id(self.table).is_some_and(|(_, table)| table.auto_increment_epoch == self.epoch)
    }
}

/// The values that a session generates: `auto_increment_offset` plus a multiple of
/// `auto_increment_increment`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Series {
    increment: u64,
    offset: u64,
}

impl Series {
    /// All positive integers.
    pub const ALL: Series = Series { increment: 1, offset: 1 };

    /// Creates a series. As in MySQL, an offset above the increment is ignored.
    pub fn new(increment: u64, offset: u64) -> Series {
        let increment = increment.max(1);
        Series { increment, offset: if offset > increment { 1 } else { offset } }
    }

    /// Returns the smallest value of the series that is at least `value`, or `u64::MAX` if there is none.
    /// With an increment of 3 and an offset of 2, the series is 2, 5, 8, …, so 6 is aligned to 8.
    pub fn align(self, value: u64) -> u64 {
        if self.increment == 1 {
            return value;
        }
        let steps = value.saturating_sub(self.offset).div_ceil(self.increment);
        steps.saturating_mul(self.increment).saturating_add(self.offset)
    }
}

/// An operation on a counter: raise its next value to `min`, and then take `count` consecutive values of
/// `series`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Demand {
    pub min: u64,
    pub count: u64,
    pub series: Series,
    /// The largest value that fits the column, which limits how far ahead the leader reserves.
    pub type_max: u64,
}

impl Demand {
    /// Reads a counter.
    pub const READ: Demand = Demand { min: 0, count: 0, series: Series::ALL, type_max: u64::MAX };

    fn is_read(&self) -> bool {
        self.min == 0 && self.count == 0
    }

    /// Applies the operation to a counter's next value. Returns the interval of the values taken, which ends
    /// at the new next value. There are fewer than `count` if they reach `u64::MAX`, which is never issued.
    /// For example, with a next value of 21, an increment of 10 and an offset of 3, a `count` of 2 takes 23
    /// and 33, and returns `23..34`.
    pub fn apply(&self, next: &mut u64) -> Range<u64> {
        *next = self.min.max(*next);
        let first = self.series.align(*next);
        if self.count == 0 || first == u64::MAX {
            return *next..*next;
        }
        *next =
            first.saturating_add((self.count - 1).saturating_mul(self.series.increment)).saturating_add(1);
        first..*next
    }
}

/// Operations that the leader applies to a counter, in order and atomically.
#[derive(Clone, Serialize, Deserialize)]
struct Batch {
    counter: CounterId,
    demands: Vec<Demand>,
}

impl PeerRequest for Batch {
    const METHOD: &'static str = "auto_increment";
    /// `None` if the server is not the leader or cannot reach the stores.
    type Response = Option<Answer>;
}

/// Asks the leader of a term to step down. A repeated or late request has no effect on later terms.
#[derive(Clone, Serialize, Deserialize)]
struct StepDown {
    term: u64,
}

impl PeerRequest for StepDown {
    const METHOD: &'static str = "auto_increment_step_down";
    type Response = ();
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Answer {
    /// The counter's next value before the operations, from which the caller derives their results.
    next: u64,
    term: u64,
    /// The end of the leader's lease, as in [`Leadership`].
    until_ms: u64,
}

/// This server's requests for one counter. The requests that arrive while a batch is in flight form the next
/// batch.
#[derive(Default)]
struct Queue {
    waiting: Vec<(Demand, oneshot::Sender<Result<Answer>>)>,
    is_sending: bool,
    /// A value that the counter is known to have reached.
    next_seen: u64,
}

/// One server's access to the counters.
pub struct Counters {
    client: Client,
    peers: Arc<Peers>,
    election: Election,
    queues: DashMap<CounterId, Queue>,
    /// Whether this server should lead, even if another server is leading.
    pub is_claimed: AtomicBool,
}

impl Counters {
    /// Creates the service of a server, which becomes the leader when it needs a counter and finds no other,
    /// or when it claims the counters.
    pub fn new(client: Client, peers: Arc<Peers>) -> Arc<Counters> {
        let election = Election::new(client.clone(), peers.id());
        let queues = DashMap::new();
        let is_claimed = AtomicBool::new(false);
        let counters = Arc::new(Counters { client, peers, election, queues, is_claimed });
        let this = Arc::clone(&counters);
        counters.peers.handle(move |request: StepDown| {
            let this = Arc::clone(&this);
            async move {
                if let Err(error) = this.election.step_down(Some(request.term)).await {
                    tracing::debug!(%error, "cannot step down as the counter leader; the lease will expire");
                }
            }
        });
        let this = Arc::clone(&counters);
        counters.peers.handle(move |batch: Batch| {
            let this = Arc::clone(&this);
            async move {
                let answer = this.election.term_after_campaign().await?.serve(&batch).await;
                answer
                    .inspect_err(|error| tracing::warn!(%error, "cannot reserve AUTO_INCREMENT values"))
                    .ok()?
            }
        });
        counters
    }

    /// Renews the leader's lease, pursues a claim and evicts counters until `stop`. An eviction visits all
    /// counters, so it runs only if the schema has changed. A counter of a dropped table that is in use, or
    /// was recently, stays until the next eviction.
    pub async fn maintain(
        self: Arc<Self>,
        current_schema: impl Fn() -> Arc<InfoSchema>,
        stop: CancellationToken,
    ) {
        let mut evicted_at = Instant::now();
        let mut evicted_version = 0;
        let mut claimed_at = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RENEW_INTERVAL) => {}
            }
            if !self.client.suspects_local_stall()
                && let Err(error) = self.election.renew().await
            {
                tracing::debug!(%error, "cannot renew the lease of the counter leader");
            }
            if self.is_claimed.load(Ordering::Relaxed) && claimed_at.elapsed() > CLAIM_INTERVAL {
                claimed_at = Instant::now();
                if let Err(error) = self.take_over().await {
                    tracing::debug!(%error, "cannot take over the AUTO_INCREMENT counters");
                }
            }
            let schema = current_schema();
            if evicted_at.elapsed() > EVICT_INTERVAL && schema.version() != evicted_version {
                evicted_at = Instant::now();
                evicted_version = schema.version();
                self.queues.retain(|id, queue| queue.is_sending || id.exists_in(&schema));
                self.election.with_term(|term| {
                    term.evict(&schema, EVICT_INTERVAL);
                    Some(())
                });
            }
        }
    }

    /// Asks the leader to step down, and campaigns, unless this server leads. Another server may win instead.
    async fn take_over(&self) -> Result<()> {
        if self.election.with_term(|_| Some(())).is_some() {
            return Ok(());
        }
        let leader = self.election.current().await?;
        if let Some(server) = leader.server.filter(|server| *server != self.peers.id()) {
            // A leader that does not answer is replaced once its lease has expired.
            let _ = self.peers.call(server, StepDown { term: leader.term }, SILENCE_MAX).await;
        }
        self.election.campaign(leader, Duration::ZERO).await?;
        Ok(())
    }

    /// Stops leading for good, so that another server can take over at once.
    pub async fn resign(&self) {
        if let Err(error) = self.election.resign().await {
            tracing::debug!(%error, "cannot resign as the counter leader; the lease will expire");
        }
    }

    /// Returns whether a counter is known to be above `value`, without a request.
    pub fn has_passed(&self, id: CounterId, value: u64) -> bool {
        let next = self.election.with_term(|term| term.next(id));
        next.or_else(|| Some(self.queues.get(&id)?.next_seen)).is_some_and(|next| next > value)
    }

    /// Applies an operation to a counter, and returns the result of [`Demand::apply`]. It is cancel-safe.
    ///
    /// This needs a new timestamp. If `txn` has not started yet, that also starts it, which saves a request.
    ///
    /// # Errors
    ///
    /// Fails with `AutoIncrementFailed` if no leader answers in time, or on a storage error.
    pub async fn apply(
        self: &Arc<Self>,
        id: CounterId,
        demand: Demand,
        txn: Option<&Transaction>,
    ) -> Result<Range<u64>> {
        let now = async {
            Ok::<_, Error>(match txn {
                Some(txn) => txn.timestamp().await?,
                None => self.client.timestamp().await?,
            })
        };
        let (mut answer, now) = match self.election.with_term(|term| term.try_serve(id, &[demand])) {
            Some(answer) => (answer, now.await?),
            None => Box::pin(futures::future::try_join(self.enqueue(id, demand), now)).await?,
        };
        if now.physical_ms() > answer.until_ms {
            answer = self.confirm(id, demand, answer, now).await?;
        }
        Ok(demand.apply(&mut answer.next))
    }

    /// Returns `answer` if its term was still current at `began`, and otherwise repeats the request.
    fn confirm<'a>(
        self: &'a Arc<Self>,
        id: CounterId,
        demand: Demand,
        answer: Answer,
        began: Timestamp,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let current = self.election.term_at(began).await?;
            let mut answer = answer;
            while answer.term < current {
                answer = self.enqueue(id, demand).await?;
            }
            Ok(answer)
        })
    }

    async fn enqueue(self: &Arc<Self>, id: CounterId, demand: Demand) -> Result<Answer> {
        let trip = RoundTrip::begin();
        let (sender, receiver) = oneshot::channel();
        let was_sending = {
            let mut queue = self.queues.entry(id).or_default();
            queue.waiting.push((demand, sender));
            std::mem::replace(&mut queue.is_sending, true)
        };
        if !was_sending {
            supervisor::spawn("auto-increment-batches", Arc::clone(self).send_batches(id));
        }
        let answer = receiver.await;
        let is_leader = self.election.with_term(|_| Some(())).is_some();
        if !is_leader {
            trip.end();
        }
        answer.unwrap_or(Err(Error::AutoIncrementFailed))
    }

    /// Sends a counter's requests until none is waiting.
    fn send_batches(self: Arc<Self>, id: CounterId) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut next_seen = 0;
            loop {
                let (demands, callers): (Vec<_>, Vec<_>) = {
                    let mut queue = self.queues.entry(id).or_default();
                    queue.next_seen = queue.next_seen.max(next_seen);
                    queue.waiting.retain(|(_, caller)| !caller.is_closed());
                    queue.is_sending = !queue.waiting.is_empty();
                    queue.waiting.drain(..).unzip()
                };
                if demands.is_empty() {
                    return;
                }
                let batch = Batch { counter: id, demands };
                let mut result = self.send(&batch).await;
                for (demand, caller) in batch.demands.iter().zip(callers) {
                    let _ = caller.send(result.clone());
                    if let Ok(answer) = &mut result {
                        demand.apply(&mut answer.next);
                        // A read may return a stored bound, below which a later leader still issues values.
                        if !demand.is_read() {
                            next_seen = answer.next;
                        }
                    }
                }
            }
        })
    }

    /// Sends a batch to the leader, and replaces the leader if it fails.
    async fn send(&self, batch: &Batch) -> Result<Answer> {
        let mut started = Instant::now();
        let mut leader = self.election.known();
        let mut first_asked = started;
        while started.elapsed() < REQUEST_TIMEOUT {
            let answer = match self.election.with_term(|term| Some(Arc::clone(term))) {
                Some(term) => term.serve(batch).await?,
                None => self.ask(leader, batch, first_asked).await?,
            };
            if let Some(answer) = answer {
                return Ok(answer);
            }
            if self.election.campaign(leader, first_asked.elapsed()).await? {
                leader = self.election.known();
                first_asked = Instant::now();
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if self.client.is_waiting_for_disks() {
                started = Instant::now();
            }
        }
        Err(Error::AutoIncrementFailed)
    }

    /// Calls another server. A slow call is abandoned only when the leader has changed, because its values
    /// are lost.
    async fn ask(&self, leader: Leadership, batch: &Batch, first_asked: Instant) -> Result<Option<Answer>> {
        let Some(server) = leader.server.filter(|server| *server != self.peers.id()) else { return Ok(None) };
        let replaced = async {
            tokio::time::sleep(SILENCE_MAX).await;
            while !self.election.campaign(leader, first_asked.elapsed()).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(None)
        };
        tokio::select! {
            biased;
            response = self.peers.call(server, batch.clone(), REQUEST_TIMEOUT) => Ok(response.ok().flatten()),
            replaced = replaced => replaced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_aligned_to_offset_and_increment() {
        let aligned: Vec<u64> = (1..=9).map(|v| Series::new(3, 2).align(v)).collect();
        assert_eq!(aligned, [2, 2, 5, 5, 5, 8, 8, 8, 11]);
        assert_eq!(Series::new(1, 1).align(7), 7);
        assert_eq!(Series::new(10, 1).align(u64::MAX), u64::MAX);
    }

    #[test]
    fn demands_take_disjoint_intervals() {
        let mut next = 5;
        let mut apply = |min, count, series| Demand { min, count, series, ..Demand::READ }.apply(&mut next);
        assert_eq!(apply(0, 0, Series::ALL), 5..5);
        assert_eq!(apply(1, 3, Series::ALL), 5..8);
        assert_eq!(apply(21, 0, Series::ALL), 21..21);
        assert_eq!(apply(1, 2, Series::new(10, 3)), 23..34);
        assert_eq!(apply(u64::MAX - 2, 5, Series::ALL), u64::MAX - 2..u64::MAX);
        assert!(apply(1, 1, Series::ALL).is_empty());
    }
}
