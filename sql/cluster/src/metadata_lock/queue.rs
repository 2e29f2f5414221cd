//! One server's side of the lock protocol, as a state machine without I/O or a clock of its own.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::{AHashMap, AHashSet};
use parking_lot::Mutex;
use rutile_schema::model::InfoSchema;
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest, TABLE_WAIT_STATE};
use tokio::sync::watch;

use super::published::{
    ChangeId, ClusterView, RegisteredServer, ServerLocks, Ticket, TicketState, Turn, Wait,
};
use super::table::{Entry, LockTable, Party, blocking_changes};
use super::{ListedLock, Precedence};
use crate::schema_use::TouchedTables;

/// Time for which a claim holds up new weak requests while it waits for the weak locks that were granted
/// before it.
///
/// A waiting `LOCK TABLES … READ` does not hold up writers. In MySQL it gets its turn at any instant without
/// a writer, which on a cluster would have to last for a round of acknowledgements.
pub(super) const CLAIM_PATIENCE: Duration = Duration::from_millis(100);

/// The locks that one owner has been granted.
pub(super) struct Holder {
    pub id: u64,
    pub connection: u64,
    pub locks: Mutex<Vec<HeldLock>>,
}

pub(super) struct HeldLock {
    pub request: LockRequest,
    /// The set with which the lock is released.
    pub set: u64,
    /// The set that has requested the lock.
    pub serial: u64,
}

impl HeldLock {
    pub fn covers(&self, request: &LockRequest) -> bool {
        self.request.key == request.key && self.request.mode.covers(request.mode)
    }
}

impl Holder {
    fn ticket(&self, held: &HeldLock) -> Ticket {
        Ticket {
            owner: self.id,
            serial: held.serial,
            request: held.request.clone(),
            state: TicketState::Granted,
        }
    }
}

/// The state of a wait, for the task that waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// Not all servers know of the request yet.
    Announcing,
    /// The request is queued on all servers. This is the state in the process list.
    Queued(&'static str),
    Granted,
    /// The owner is the victim of a deadlock.
    Deadlock,
    /// The server has lost its locks.
    Lost,
}

/// The object of a wait.
pub(super) enum Goal {
    /// Locks, which are granted in this order.
    Locks(VecDeque<(LockRequest, Step)>),
    /// A schema version after the given version, while a change restricts the access to a table.
    NextStep(ChangeId, i64),
}

/// The state of a request that has not been granted.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// An earlier request of the waiter is pending.
    Unsent,
    /// The request waits for strong tickets, or for these weak tickets, identified by their serials.
    Pending(Vec<(Party, u64)>),
    /// The claim is part of the entries from `sequence` on. `awaits_local` is set while this server has a
    /// conflicting weak lock. Its holder may become a prepared XA transaction, so the claim is renewed when
    /// it is gone.
    Claimed { sequence: u64, at: Instant, awaits_local: bool },
}

pub(super) struct Waiter {
    pub holder: Arc<Holder>,
    pub set: u64,
    pub goal: Goal,
    /// The number of strong requests at the end of the goal that are withdrawn as soon as a strong request
    /// has to wait, or has been claimed for [`CLAIM_PATIENCE`].
    pub optional_count: usize,
    /// The timestamp at which the wait began.
    pub since: u64,
    /// A timestamp after the waits that had begun when the last of its locks was granted, or 0.
    pub advanced_at: u64,
    pub precedence: Precedence,
    /// The schema change on whose behalf the owner waits.
    pub runs: Option<ChangeId>,
    /// The definitions that the owner's transaction holds.
    pub uses: Option<TouchedTables>,
    /// The sequence number from which the entries have the current tickets, if any of them is strong.
    pub sequence: Option<u64>,
    pub progress: watch::Sender<Progress>,
}

impl Waiter {
    fn requests(&self) -> impl Iterator<Item = &(LockRequest, Step)> {
        let requests = match &self.goal {
            Goal::Locks(requests) => Some(requests),
            Goal::NextStep(..) => None,
        };
        requests.into_iter().flatten()
    }

    fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.requests().enumerate().map_while(|(position, (request, step))| {
            let state = match step {
                Step::Unsent => return None,
                Step::Pending(_) if position == 0 => TicketState::Pending,
                Step::Pending(_) => TicketState::Provisional(self.turn()),
                Step::Claimed { .. } => TicketState::Claimed(self.turn()),
            };
            Some(Ticket { owner: self.holder.id, serial: self.set, request: request.clone(), state })
        })
    }

    fn withdraw_optional(&mut self) {
        let count = std::mem::take(&mut self.optional_count);
        if let Goal::Locks(requests) = &mut self.goal {
            requests.truncate(requests.len().saturating_sub(count));
        }
    }

    fn turn(&self) -> Turn {
        Turn(self.since.max(self.advanced_at), self.since)
    }

    fn has_strong_request(&self) -> bool {
        self.requests().any(|(request, _)| request.mode.is_strong())
    }

    fn wait(&self, schema: &InfoSchema) -> Wait {
        let held = self.uses.iter().flat_map(|uses| uses.delayed_changes(schema)).map(ChangeId::from);
        let change = match self.goal {
            Goal::Locks(_) => None,
            Goal::NextStep(change, _) => Some(change),
        };
        let delays = held.chain(self.runs).collect();
        Wait {
            owner: self.holder.id,
            since: self.turn().0,
            gives_way: self.precedence != Precedence::Normal,
            has_lowest_precedence: self.precedence == Precedence::Lowest,
            change,
            runs: self.runs,
            delays,
        }
    }
}

pub(super) struct Queue {
    server: u64,
    holders: AHashMap<u64, Arc<Holder>>,
    /// The holders that may have strong locks.
    strong_holders: BTreeSet<u64>,
    /// In order of arrival.
    waiters: Vec<Waiter>,
    view: ClusterView,
    schema: Arc<InfoSchema>,
    /// As of the last [`Queue::advance`]. It lacks this server's uncontested weak locks.
    table: LockTable,
    published: ServerLocks,
    /// Whether the server may stop listing its locks while it is alone.
    may_be_alone: bool,
    /// The sequence number of the entry that says so.
    alone_since: Option<u64>,
    /// Whether another server's entry says so, in which case any lock may be taken.
    has_lone_peer: bool,
}

impl Queue {
    pub fn new(server: u64, may_be_alone: bool) -> Queue {
        Queue {
            server,
            holders: AHashMap::new(),
            strong_holders: BTreeSet::new(),
            waiters: Vec::new(),
            view: ClusterView::default(),
            schema: Arc::default(),
            table: LockTable::default(),
            published: ServerLocks::default(),
            may_be_alone,
            alone_since: None,
            has_lone_peer: false,
        }
    }

    pub fn register(&mut self, holder: Arc<Holder>) {
        self.holders.insert(holder.id, holder);
    }

    pub fn unregister(&mut self, holder: u64) {
        self.holders.remove(&holder);
    }

    pub fn table(&self) -> &LockTable {
        &self.table
    }

    /// Returns the state for the registry entry.
    pub fn published(&self) -> ServerLocks {
        match self.alone_since {
            Some(sequence) => ServerLocks { sequence, is_alone: true, ..ServerLocks::default() },
            None => self.published.clone(),
        }
    }

    pub fn sequence(&self) -> u64 {
        self.published.sequence
    }

    pub fn has_strong_request(&self) -> bool {
        self.waiters.iter().any(Waiter::has_strong_request)
    }

    /// Replaces the view, unless it is from a later timestamp.
    pub fn set_view(&mut self, view: ClusterView) {
        if view.ts <= self.view.ts {
            return;
        }
        self.view = view;
        let has_lone_peer = self.other_servers().any(|other| other.locks.is_alone);
        let is_alone = self.may_be_alone && self.other_servers().next().is_none();
        self.has_lone_peer = has_lone_peer;
        if is_alone != self.alone_since.is_some() {
            self.alone_since = is_alone.then_some(self.next_sequence());
        }
    }

    pub fn set_schema(&mut self, schema: Arc<InfoSchema>) {
        self.schema = schema;
    }

    pub fn enqueue(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
    }

    /// Removes the waiter of a set, if there is one.
    pub fn dequeue(&mut self, holder: u64, set: u64) {
        self.waiters.retain(|waiter| (waiter.holder.id, waiter.set) != (holder, set));
    }

    /// Discards all locks and ends all waits, because the other servers have stopped respecting them.
    pub fn lose_all(&mut self) {
        self.holders.values().for_each(|holder| holder.locks.lock().clear());
        for waiter in self.waiters.drain(..) {
            waiter.progress.send_replace(Progress::Lost);
        }
    }

    /// Returns a sequence number that only entries with the current state have.
    pub fn next_sequence(&mut self) -> u64 {
        self.published.sequence += 1;
        self.published.sequence
    }

    /// Returns whether the view is from after `sequence` took effect, and all `required` servers have
    /// acknowledged it.
    pub fn is_acknowledged(&self, sequence: u64, required: impl Fn(&RegisteredServer) -> bool) -> bool {
        let written = self.alone_since.unwrap_or(sequence);
        let is_written = |own: &RegisteredServer| own.id == self.server && own.locks.sequence >= written;
        let mut others = self.other_servers().filter(|other| required(other));
        self.view.sequence >= sequence
            && self.view.servers.iter().any(is_written)
            && others
                .all(|other| other.locks.acknowledged.get(&self.server).is_some_and(|seen| *seen >= sequence))
    }

    fn other_servers(&self) -> impl Iterator<Item = &RegisteredServer> {
        self.view.servers.iter().filter(|other| other.id != self.server)
    }

    fn party(&self, holder: &Holder) -> Party {
        Party::Owner { server: self.server, owner: holder.id }
    }

    /// Grants a weak lock unless it has to wait. Needs no [`Queue::advance`], because a lock for which a
    /// request waits is granted here only to an owner that the request already waits for, or if that request
    /// yields to it.
    pub fn try_grant(&self, holder: &Holder, set: u64, request: &LockRequest) -> bool {
        let mut locks = holder.locks.lock();
        let covers = |held: &HeldLock| held.covers(request);
        // An exclusive request cannot be granted while the holder has any lock on the key, so granting the
        // holder another lock is safe.
        let may_pass = |blocker: &Entry| {
            blocker.mode == LockMode::Exclusive
                && blocker.state != TicketState::Granted
                && locks.iter().any(|held| held.request.key == request.key)
                && self.has_lowest_precedence(blocker.party)
        };
        let is_blocked =
            self.has_lone_peer || !self.table.blockers(self.party(holder), request).all(may_pass);
        if is_blocked && !locks.iter().any(covers) {
            return false;
        }
        if !locks.iter().any(|held| held.set == set && covers(held)) {
            locks.push(HeldLock { request: request.clone(), set, serial: set });
        }
        true
    }

    /// Moves every waiter as far as it can go and breaks deadlocks. Must follow every change to the queue,
    /// and the release of a strong or contested lock.
    pub fn advance(&mut self, now: Instant) {
        loop {
            let tickets = self.rebuild_table();
            // Weak requests do not affect each other, so one table serves for all of them.
            let mut has_changed = false;
            for index in 0..self.waiters.len() {
                has_changed |= self.advance_weak(index);
            }
            has_changed = has_changed || (0..self.waiters.len()).any(|index| self.advance_strong(index, now));
            let version = self.schema.version();
            let is_done = |waiter: &mut Waiter| match &waiter.goal {
                Goal::Locks(requests) => requests.is_empty(),
                Goal::NextStep(_, seen) => *seen != version,
            };
            for waiter in self.waiters.extract_if(.., is_done) {
                waiter.progress.send_replace(Progress::Granted);
            }
            if has_changed {
                continue;
            }
            self.published.tickets = tickets;
            self.published.waits = self.waiters.iter().map(|waiter| waiter.wait(&self.schema)).collect();
            if !self.abort_victims() {
                break;
            }
        }
        self.published.acknowledged =
            self.other_servers().map(|other| (other.id, other.locks.sequence)).collect();
        for waiter in &self.waiters {
            let pending = waiter.requests().find(|(_, step)| *step != Step::Unsent);
            let state = pending.map_or(TABLE_WAIT_STATE, |(request, _)| request.key.wait_state());
            // A tool that sees the state relies on the request's place in the queue.
            let is_queued = !waiter.requests().any(|(_, step)| matches!(step, Step::Claimed { .. }))
                && waiter
                    .sequence
                    .is_none_or(|sequence| self.is_acknowledged(sequence, |other| other.is_live));
            if is_queued {
                let queued = Progress::Queued(state);
                waiter.progress.send_if_modified(|progress| std::mem::replace(progress, queued) != queued);
            }
        }
    }

    /// Rebuilds the table, and returns this server's tickets in it.
    fn rebuild_table(&mut self) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        self.strong_holders.retain(|id| {
            let Some(holder) = self.holders.get(id) else { return false };
            let locks = holder.locks.lock();
            let count = tickets.len();
            tickets.extend(
                locks.iter().filter(|held| held.request.mode.is_strong()).map(|held| holder.ticket(held)),
            );
            tickets.len() > count
        });
        tickets.extend(self.waiters.iter().flat_map(Waiter::tickets));
        let mut table = LockTable::default();
        tickets.iter().for_each(|ticket| table.insert(self.server, ticket));
        for other in self.other_servers() {
            other.locks.tickets.iter().for_each(|ticket| table.insert(other.id, ticket));
        }
        let unsent = self.waiters.iter().flat_map(Waiter::requests);
        let unsent = unsent.filter(|(request, step)| request.mode.is_strong() && *step == Step::Unsent);
        let unsent: AHashSet<&LockKey> = unsent.map(|(request, _)| &request.key).collect();
        if table.has_strong_request() || !unsent.is_empty() {
            for holder in self.holders.values() {
                for held in holder.locks.lock().iter().filter(|held| !held.request.mode.is_strong()) {
                    if table.is_contested(&held.request) {
                        tickets.push(holder.ticket(held));
                    } else if !unsent.contains(&held.request.key) {
                        continue;
                    }
                    table.insert(self.server, &holder.ticket(held));
                }
            }
            for (database, prepared) in
                self.view.prepared.iter().filter_map(|id| self.schema.table_by_id(*id))
            {
                let party = Party::PreparedTransaction;
                let mode = LockMode::SharedWrite;
                let entry = Entry { party, serial: 0, mode, state: TicketState::Granted };
                table.add(&LockKey::table(self.schema.name_case(), &database.name, &prepared.name), entry);
            }
        }
        self.table = table;
        tickets.sort_unstable();
        tickets
    }

    /// Grants the weak requests at the front of a waiter. Returns whether anything changed.
    fn advance_weak(&mut self, index: usize) -> bool {
        let mut has_changed = false;
        loop {
            let waiter = &self.waiters[index];
            let Some((request, _)) =
                waiter.requests().next().filter(|(request, _)| !request.mode.is_strong())
            else {
                return has_changed;
            };
            let is_granted = self.try_grant(&waiter.holder, waiter.set, request);
            let Goal::Locks(requests) = &mut self.waiters[index].goal else { return has_changed };
            if !is_granted {
                return std::mem::replace(&mut requests[0].1, Step::Pending(Vec::new())) == Step::Unsent;
            }
            requests.pop_front();
            self.waiters[index].advanced_at = self.next_instant();
            has_changed = true;
        }
    }

    /// Grants, claims or queues the strong requests at the front of a waiter. Returns whether its tickets
    /// changed.
    fn advance_strong(&mut self, index: usize, now: Instant) -> bool {
        let waiter = &self.waiters[index];
        let strong = || waiter.requests().take_while(|(request, _)| request.mode.is_strong());
        let claim = |step: &Step, awaits_local| match *step {
            Step::Claimed { sequence, at, awaits_local: awaited } if awaits_local || !awaited => {
                Step::Claimed { sequence, at, awaits_local }
            }
            _ => Step::Claimed { sequence: self.published.sequence + 1, at: now, awaits_local },
        };
        let mut granted = 0;
        let mut steps = Vec::new();
        for (request, step) in strong() {
            match self.decide(waiter, request, step, now) {
                Verdict::Grant if steps.is_empty() => granted += 1,
                Verdict::Grant => steps.push(claim(step, false)),
                Verdict::Claim { awaits_local } => steps.push(claim(step, awaits_local)),
                Verdict::Wait(awaited) => {
                    steps.push(Step::Pending(awaited));
                    break;
                }
            }
        }
        // The acknowledgement of a stalled server is awaited until its entry is deleted.
        let waits = |step: &Step| !matches!(step, Step::Claimed { at, .. } if now < *at + CLAIM_PATIENCE);
        if waiter.optional_count > 0 && steps.iter().any(waits) {
            self.waiters[index].withdraw_optional();
            return true;
        }
        steps.resize(strong().count() - granted, Step::Unsent);
        if granted > 0 {
            self.waiters[index].advanced_at = self.next_instant();
        }
        let waiter = &mut self.waiters[index];
        let Goal::Locks(requests) = &mut waiter.goal else { return false };
        if granted > 0 {
            let set = waiter.set;
            let serial = waiter.set;
            let locks = requests.drain(..granted).map(|(request, _)| HeldLock { request, set, serial });
            waiter.holder.locks.lock().extend(locks);
            self.strong_holders.insert(waiter.holder.id);
        }
        let mut has_changed = false;
        for ((_, step), next) in requests.iter_mut().zip(steps) {
            has_changed |= match (&*step, &next) {
                (Step::Claimed { sequence: old, .. }, Step::Claimed { sequence: new, .. }) => old != new,
                _ => std::mem::discriminant(step) != std::mem::discriminant(&next),
            };
            *step = next;
        }
        if has_changed {
            self.published.sequence += 1;
            waiter.sequence = Some(self.published.sequence);
        }
        has_changed || granted > 0
    }

    /// Returns a timestamp after the beginning of all waits that this server knows.
    fn next_instant(&self) -> u64 {
        self.waiters.iter().map(|waiter| waiter.since).fold(self.view.ts.0, u64::max) + 1
    }

    /// Decides the next step of a strong request.
    fn decide(&self, waiter: &Waiter, request: &LockRequest, step: &Step, now: Instant) -> Verdict {
        let party = self.party(&waiter.holder);
        let covers = |own: &Entry| {
            own.party == party && own.state == TicketState::Granted && own.mode.covers(request.mode)
        };
        if self.table.strong(&request.key).iter().any(covers) {
            return Verdict::Grant;
        }
        // Of two claims that cross, the later request's is withdrawn. The acknowledgement that it needs
        // already lists the earlier claim, so equal requests are granted in order. Priority applies once it
        // is pending for good; if both gave way at once, they could do so forever.
        let is_claimed = matches!(step, Step::Claimed { .. });
        let will_withdraw = |other: &Entry| {
            matches!(other.state, TicketState::Claimed(turn) | TicketState::Provisional(turn) if turn > waiter.turn())
                && (is_claimed || !request.mode.yields_to(other.mode))
        };
        let (strong, weak): (Vec<&Entry>, Vec<&Entry>) =
            self.table.blockers(party, request).partition(|blocker| blocker.mode.is_strong());
        // Writers have priority over a read lock, except for the writers that the read lock's own claim holds
        // up.
        let weak = weak.iter().filter(|blocker| {
            !is_claimed
                || blocker.state == TicketState::Granted
                || self.remote_wait(blocker.party).is_some_and(|wait| wait.since < waiter.since)
        });
        let weak: Vec<(Party, u64)> = weak.map(|blocker| (blocker.party, blocker.serial)).collect();
        if !strong.iter().all(|other| will_withdraw(other))
            || blocking_changes(request, &self.schema).any(|change| Some(change) != waiter.runs)
        {
            return Verdict::Wait(weak);
        }
        let is_local = |(party, _): &(Party, u64)| matches!(party, Party::Owner { server, .. } if *server == self.server);
        let claim = Verdict::Claim { awaits_local: weak.iter().any(is_local) };
        match step {
            Step::Pending(awaited) if awaited.iter().any(|ticket| weak.contains(ticket)) => {
                Verdict::Wait(awaited.clone())
            }
            Step::Pending(_) => claim,
            Step::Claimed { sequence, awaits_local: false, .. }
                if weak.is_empty() && strong.is_empty() && self.is_acknowledged(*sequence, |_| true) =>
            {
                Verdict::Grant
            }
            _ if weak.is_empty() => claim,
            Step::Claimed { at, .. } if now < *at + CLAIM_PATIENCE => claim,
            Step::Unsent | Step::Claimed { .. } => Verdict::Wait(weak),
        }
    }

    /// Returns the wait of another server's owner.
    fn remote_wait(&self, party: Party) -> Option<&Wait> {
        let Party::Owner { server, owner } = party else { return None };
        let waits = &self.other_servers().find(|other| other.id == server)?.locks.waits;
        waits.iter().find(|wait| wait.owner == owner)
    }

    /// Returns whether an owner on any server waits with [`Precedence::Lowest`].
    fn has_lowest_precedence(&self, party: Party) -> bool {
        let is_local_wait =
            |waiter: &Waiter| self.party(&waiter.holder) == party && waiter.precedence == Precedence::Lowest;
        self.waiters.iter().any(is_local_wait)
            || self.remote_wait(party).is_some_and(|wait| wait.has_lowest_precedence)
    }

    /// Ends the waits of this server's deadlock victims. Returns whether there were any.
    fn abort_victims(&mut self) -> bool {
        if self.waiters.is_empty() {
            return false;
        }
        let own = self.published.waits.iter().map(|wait| (self.server, wait));
        let others =
            self.other_servers().flat_map(|other| other.locks.waits.iter().map(|wait| (other.id, wait)));
        let victims = self.table.victims(&own.chain(others).collect::<Vec<_>>(), &self.schema);
        let server = self.server;
        let is_victim =
            |waiter: &mut Waiter| victims.contains(&Party::Owner { server, owner: waiter.holder.id });
        let count = self.waiters.len();
        for waiter in self.waiters.extract_if(.., is_victim) {
            waiter.progress.send_replace(Progress::Deadlock);
        }
        self.waiters.len() < count
    }

    /// Returns this server's locks, and its requests that are queued on all servers.
    pub fn list(&self) -> Vec<ListedLock> {
        let mut list = Vec::new();
        let mut add = |holder: &Holder, request: &LockRequest, is_granted| {
            list.push(ListedLock { connection: holder.connection, request: request.clone(), is_granted });
        };
        for holder in self.holders.values() {
            holder.locks.lock().iter().for_each(|held| add(holder, &held.request, true));
        }
        for waiter in self.waiters.iter().filter(|waiter| *waiter.progress.borrow() != Progress::Announcing) {
            waiter.tickets().for_each(|ticket| add(&waiter.holder, &ticket.request, false));
        }
        list.sort_by_key(|lock| lock.connection);
        list
    }
}

enum Verdict {
    Grant,
    Claim {
        awaits_local: bool,
    },
    /// The request is pending, at least until these weak tickets are gone.
    Wait(Vec<(Party, u64)>),
}
