//! The AUTO_INCREMENT counters of the cluster. One elected SQL server, the *counter leader*, keeps them in
//! memory and stores an upper *bound* for each ahead of use. The other servers send it their requests in
//! batches. Counters that are assigned to different [seats](Seat) have different leaders.
//!
//! Invariants:
//!
//! 1. **Unique.** A leader issues only values up to a bound that it has stored, and starts above the bound
//!    that it found. The transaction that raises a bound checks the leader's term in its snapshot. It
//!    therefore starts before any such transaction of a successor, which either sees its write or conflicts
//!    with it. No clock is involved. A leader that steps down lowers the bounds to its last values. It has
//!    stopped answering by then, and the same transaction writes the leader record, so it commits before the
//!    next term begins or not at all. A leader that transfers a counter to
//!    another seat likewise stops answering for it first.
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
mod seats;
pub mod sequence;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rutile_base::cpu::RoundTrip;
use rutile_base::supervisor;
use rutile_client::{Client, Transaction};
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;
use rutile_schema::model::{InfoSchema, TableId, TableInfo};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use self::election::{Election, Leadership, RENEW_INTERVAL};
use self::seats::Elections;
use crate::peers::{PeerRequest, Peers};

pub use self::election::try_commit;
pub use self::seats::Seat;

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
/// Maximum number of counters that a server fetches in one such attempt.
const FETCHES_MAX: usize = 64;
/// The first release whose servers know other seats than the shared one.
const HAS_SEATS: Release = Release(0, 6, 0);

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
    #[serde(default, skip_serializing_if = "Seat::is_shared")]
    seat: Seat,
    counter: CounterId,
    demands: Vec<Demand>,
}

impl PeerRequest for Batch {
    const METHOD: &'static str = "auto_increment";
    /// `None` if the server is not the counter's leader or cannot reach the stores.
    type Response = Option<Answer>;
}

/// Asks the leader of a term to step down. A repeated or late request has no effect on later terms.
#[derive(Clone, Serialize, Deserialize)]
struct StepDown {
    #[serde(default, skip_serializing_if = "Seat::is_shared")]
    seat: Seat,
    term: u64,
}

impl PeerRequest for StepDown {
    const METHOD: &'static str = "auto_increment_step_down";
    type Response = ();
}

/// Asks the leader of seat `from` to assign a counter to seat `to`. A late request can only make the counter's
/// home fetch it again.
#[derive(Clone, Serialize, Deserialize)]
struct Transfer {
    counter: CounterId,
    from: Seat,
    to: Seat,
}

impl PeerRequest for Transfer {
    const METHOD: &'static str = "auto_increment_transfer";
    type Response = ();
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Answer {
    /// The counter's next value before the operations, from which the caller derives their results.
    next: u64,
    #[serde(default, skip_serializing_if = "Seat::is_shared")]
    seat: Seat,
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
    /// The seat that has answered last.
    seat: Seat,
}

/// One server's access to the counters.
pub struct Counters {
    client: Client,
    peers: Arc<Peers>,
    elections: Elections,
    queues: DashMap<CounterId, Queue>,
    /// The counters for which this server has called another since its last attempt to fetch some.
    remote: Mutex<HashSet<CounterId>>,
    /// Whether this server should lead the shared seat, even if another server is leading.
    pub is_claimed: AtomicBool,
    has_resigned: AtomicBool,
    /// The number of batches that this server has sent to others.
    pub calls: AtomicU64,
}

impl Counters {
    /// Creates the service of a server, which becomes a leader when it needs a counter and finds no other,
    /// or when it claims counters.
    pub fn new(client: Client, peers: Arc<Peers>) -> Arc<Counters> {
        let counters = Arc::new(Counters {
            elections: Elections::new(client.clone(), peers.id()),
            client,
            peers,
            queues: DashMap::new(),
            remote: Mutex::default(),
            is_claimed: AtomicBool::new(false),
            has_resigned: AtomicBool::new(false),
            calls: AtomicU64::new(0),
        });
        let this = Arc::clone(&counters);
        counters.peers.handle(move |request: StepDown| {
            let election = this.elections.of(request.seat);
            async move {
                if let Err(error) = election.step_down(Some(request.term)).await {
                    tracing::debug!(%error, "cannot step down as the counter leader; the lease will expire");
                }
            }
        });
        let this = Arc::clone(&counters);
        counters.peers.handle(move |request: Transfer| {
            let term = this.elections.of(request.from).term();
            async move {
                if let Some(term) = term
                    && let Err(error) = term.transfer(request.counter, request.to).await
                {
                    tracing::debug!(%error, "cannot transfer an AUTO_INCREMENT counter");
                }
            }
        });
        let this = Arc::clone(&counters);
        counters.peers.handle(move |batch: Batch| {
            let election = this.elections.of(batch.seat);
            async move {
                let answer = election.term_after_campaign().await?.serve(&batch).await;
                answer
                    .inspect_err(|error| tracing::warn!(%error, "cannot reserve AUTO_INCREMENT values"))
                    .ok()?
            }
        });
        counters
    }

    /// Renews this server's leases and evicts counters until `stop`. An eviction visits all
    /// counters, so it runs only if the schema has changed. A counter of a dropped table that is in use, or
    /// was recently, stays until the next eviction.
    pub async fn maintain(
        self: Arc<Self>,
        current_schema: impl Fn() -> Arc<InfoSchema>,
        stop: CancellationToken,
    ) {
        let mut evicted_at = Instant::now();
        let mut evicted_version = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RENEW_INTERVAL) => {}
            }
            let elections = self.elections.all();
            if !self.client.suspects_local_stall()
                && let Err(error) = join_all(elections.iter().map(|election| election.renew()))
                    .await
                    .into_iter()
                    .collect::<Result<()>>()
            {
                tracing::debug!(%error, "cannot renew the lease of the counter leader");
            }
            let schema = current_schema();
            if evicted_at.elapsed() > EVICT_INTERVAL && schema.version() != evicted_version {
                evicted_at = Instant::now();
                evicted_version = schema.version();
                self.queues.retain(|id, queue| queue.is_sending || id.exists_in(&schema));
                for term in elections.iter().filter_map(|election| election.term()) {
                    term.evict(&schema, EVICT_INTERVAL);
                }
            }
        }
    }

    /// Takes counters over from working leaders until `stop`: all of the shared seat if it is claimed, and those
    /// that this server uses of the tables whose home it is. `home_seat` returns this node's seat for such a table.
    pub async fn pursue_claims(
        self: Arc<Self>,
        home_seat: impl Fn(TableId) -> Option<Seat>,
        stop: CancellationToken,
    ) {
        while tokio::time::timeout(CLAIM_INTERVAL, stop.cancelled()).await.is_err() {
            if self.is_claimed.load(Ordering::Relaxed)
                && let Err(error) = self.take_over(Seat::SHARED).await
            {
                tracing::debug!(%error, "cannot take over the AUTO_INCREMENT counters");
            }
            let remote = std::mem::take(&mut *self.remote.lock());
            if Release::enabled() < HAS_SEATS {
                continue;
            }
            let wanted: Vec<(CounterId, Seat)> = remote
                .into_iter()
                .filter_map(|id| Some((id, home_seat(id.table)?)))
                .take(FETCHES_MAX)
                .collect();
            for (id, seat) in wanted {
                if let Err(error) = self.fetch(id, seat).await {
                    tracing::debug!(%error, "cannot fetch an AUTO_INCREMENT counter");
                    break;
                }
            }
        }
    }

    /// Asks the leader of a seat to step down, and campaigns, unless this server leads. Another server may win
    /// instead.
    async fn take_over(&self, seat: Seat) -> Result<()> {
        let election = self.elections.of(seat);
        if election.term().is_some() {
            return Ok(());
        }
        let leader = election.current().await?;
        if let Some(server) = self.other_server(leader) {
            // A leader that does not answer is replaced once its lease has expired.
            let _ = self.peers.call(server, StepDown { seat, term: leader.term }, SILENCE_MAX).await;
        }
        election.campaign(leader, Duration::ZERO, &self.has_resigned).await?;
        Ok(())
    }

    /// Leads the seat `to`, and asks the leader of a counter to transfer it there.
    async fn fetch(&self, counter: CounterId, to: Seat) -> Result<()> {
        self.take_over(to).await?;
        let from = self.stored_seat(counter).await?;
        if let Some(server) = self.other_server(self.elections.of(from).known()).filter(|_| from != to) {
            // If this fails, the next use of the counter leads to another attempt.
            let _ = self.peers.call(server, Transfer { counter, from, to }, SILENCE_MAX).await;
        }
        Ok(())
    }

    fn other_server(&self, leader: Leadership) -> Option<u64> {
        leader.server.filter(|server| *server != self.peers.id())
    }

    async fn stored_seat(&self, id: CounterId) -> Result<Seat> {
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        Seat::decode(snapshot.get(&Seat::assignment_key(id)).await?.as_ref())
    }

    /// Stops leading for good, so that other servers can take over at once.
    pub async fn resign(&self) {
        self.has_resigned.store(true, Ordering::Relaxed);
        let elections = self.elections.all();
        for result in join_all(elections.iter().map(|election| election.step_down(None))).await {
            if let Err(error) = result {
                tracing::debug!(%error, "cannot resign as the counter leader; the lease will expire");
            }
        }
    }

    /// Returns whether a counter is known to be above `value`, without a request.
    pub fn has_passed(&self, id: CounterId, value: u64) -> bool {
        let next = self.elections.find_in_terms(|term| term.next(id));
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
        let (mut answer, now) = match self.elections.find_in_terms(|term| term.try_serve(id, &[demand])) {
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
            let mut answer = answer;
            while answer.term < self.elections.of(answer.seat).term_at(began).await? {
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
        let answer = receiver.await.unwrap_or(Err(Error::AutoIncrementFailed))?;
        if self.elections.of(answer.seat).term().is_none() {
            trip.end();
        }
        Ok(answer)
    }

    /// Sends a counter's requests until none is waiting.
    fn send_batches(self: Arc<Self>, id: CounterId) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut next_seen = 0;
            let mut seat = self.queues.get(&id).map_or(Seat::SHARED, |queue| queue.seat);
            loop {
                let (demands, callers): (Vec<_>, Vec<_>) = {
                    let mut queue = self.queues.entry(id).or_default();
                    queue.next_seen = queue.next_seen.max(next_seen);
                    queue.seat = seat;
                    queue.waiting.retain(|(_, caller)| !caller.is_closed());
                    queue.is_sending = !queue.waiting.is_empty();
                    queue.waiting.drain(..).unzip()
                };
                if demands.is_empty() {
                    return;
                }
                let mut batch = Batch { seat, counter: id, demands };
                let mut result = self.send(&mut batch).await;
                seat = batch.seat;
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

    /// Sends a batch to the counter's leader. It follows the counter to another seat, and replaces a leader that
    /// fails.
    async fn send(&self, batch: &mut Batch) -> Result<Answer> {
        let mut started = Instant::now();
        let mut election = self.elections.of(batch.seat);
        let mut leader = election.known();
        let mut first_asked = started;
        while started.elapsed() < REQUEST_TIMEOUT {
            let answer = match election.term() {
                Some(term) => term.serve(batch).await?,
                None => self.ask(&election, leader, batch, first_asked).await?,
            };
            if let Some(answer) = answer {
                return Ok(answer);
            }
            let seat = self.stored_seat(batch.counter).await?;
            if seat != batch.seat
                || election.campaign(leader, first_asked.elapsed(), &self.has_resigned).await?
            {
                batch.seat = seat;
                election = self.elections.of(seat);
                leader = election.known();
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
    async fn ask(
        &self,
        election: &Election,
        leader: Leadership,
        batch: &Batch,
        first_asked: Instant,
    ) -> Result<Option<Answer>> {
        let Some(server) = self.other_server(leader) else { return Ok(None) };
        self.remote.lock().insert(batch.counter);
        self.calls.fetch_add(1, Ordering::Relaxed);
        let replaced = async {
            tokio::time::sleep(SILENCE_MAX).await;
            while !election.campaign(leader, first_asked.elapsed(), &self.has_resigned).await? {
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
