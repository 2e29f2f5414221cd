//! Runs several queues against a registry whose reads and writes are scheduled by the test.

use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::lock::LockMode::{self, *};
use rutile_schema::model::lock::LockRequest;
use tokio::sync::watch;

use super::queue::{CLAIM_PATIENCE, Goal, Holder, Progress, Queue, Step, Waiter};
use super::{ClusterView, Precedence, RegisteredServer, ServerLocks};

const SERVERS: usize = 3;

struct Cluster {
    queues: Vec<Queue>,
    /// A server that has no entry yet takes no locks.
    registry: Vec<Option<ServerLocks>>,
    /// The read of the registry on which each server has yet to act.
    reads: Vec<Option<ClusterView>>,
    has_read: Vec<bool>,
    sessions: Vec<Session>,
    ts: u64,
    now: Instant,
}

struct Session {
    holder: Arc<Holder>,
    precedence: Precedence,
    progress: watch::Receiver<Progress>,
}

fn lock(table: &str, mode: LockMode) -> LockRequest {
    LockRequest::table(rutile_parser::NameCase::default(), "db", table, mode)
}

impl Cluster {
    /// Session `i` is on server `i % SERVERS`.
    fn new(sessions: u64) -> Cluster {
        let mut queues: Vec<Queue> = (0..SERVERS as u64).map(|server| Queue::new(server, true)).collect();
        let session = |id| {
            let holder = Arc::new(Holder { id, connection: id, locks: Default::default() });
            queues[id as usize % SERVERS].register(Arc::clone(&holder));
            Session { holder, precedence: Precedence::Normal, progress: watch::channel(Progress::Granted).1 }
        };
        let sessions = (0..sessions).map(session).collect();
        let registry = vec![None; SERVERS];
        let reads = (0..SERVERS).map(|_| None).collect();
        Cluster {
            queues,
            registry,
            reads,
            has_read: vec![false; SERVERS],
            sessions,
            ts: 0,
            now: Instant::now(),
        }
    }

    fn write(&mut self, server: usize) {
        self.registry[server] = Some(self.queues[server].published());
    }

    fn read(&mut self, server: usize) {
        self.ts += 1;
        let entry = |(id, locks): (u64, &Option<ServerLocks>)| {
            Some(RegisteredServer { id, is_live: true, locks: locks.clone()? })
        };
        let servers = (0..).zip(&self.registry).filter_map(entry).collect();
        let view = ClusterView {
            ts: Timestamp(self.ts),
            sequence: self.queues[server].sequence(),
            servers,
            prepared: Vec::new(),
        };
        self.reads[server] = self.registry[server].is_some().then_some(view);
    }

    fn act(&mut self, server: usize) {
        if let Some(view) = self.reads[server].take() {
            self.queues[server].set_view(view);
            self.queues[server].advance(self.now);
            self.has_read[server] = true;
        }
    }

    /// Lets all servers exchange their entries a few times, without time passing.
    fn exchange(&mut self, rounds: usize) {
        for server in (0..SERVERS).cycle().take(rounds * SERVERS) {
            self.write(server);
            self.read(server);
            self.act(server);
        }
    }

    fn settle(&mut self) {
        for _ in 0..6 {
            self.exchange(3);
            self.now += CLAIM_PATIENCE;
        }
    }

    fn request(&mut self, session: usize, requests: &[LockRequest]) {
        self.request_with_optional(session, requests, 0);
    }

    fn request_with_optional(&mut self, session: usize, requests: &[LockRequest], optional_count: usize) {
        self.ts += 1;
        let queue = &mut self.queues[session % SERVERS];
        let session = &mut self.sessions[session];
        let holder = Arc::clone(&session.holder);
        let set = self.ts;
        if requests.iter().all(|request| !request.mode.is_strong() && queue.try_grant(&holder, set, request))
        {
            return;
        }
        let goal = Goal::Locks(requests.iter().map(|request| (request.clone(), Step::Unsent)).collect());
        let progress;
        (progress, session.progress) = watch::channel(Progress::Announcing);
        queue.enqueue(Waiter {
            holder,
            set,
            goal,
            optional_count,
            since: self.ts,
            advanced_at: 0,
            precedence: session.precedence,
            runs: None,
            uses: None,
            sequence: None,
            progress,
        });
        queue.advance(self.now);
    }

    fn release(&mut self, session: usize) {
        self.sessions[session].holder.locks.lock().clear();
        self.sessions[session].progress = watch::channel(Progress::Granted).1;
        self.queues[session % SERVERS].advance(self.now);
    }

    fn progress(&self, session: usize) -> Progress {
        *self.sessions[session].progress.borrow()
    }

    fn is_waiting(&self, session: usize) -> bool {
        matches!(self.progress(session), Progress::Announcing | Progress::Queued(_))
    }

    /// Runs requests one after another, and returns the sessions that wait in the end.
    fn run(&mut self, steps: &[(usize, &[LockRequest])]) -> Vec<usize> {
        self.settle();
        for (session, requests) in steps {
            if requests.is_empty() {
                self.release(*session)
            } else {
                self.request(*session, requests)
            }
            self.settle();
        }
        (0..self.sessions.len()).filter(|session| self.is_waiting(*session)).collect()
    }

    fn find_conflict(&self) -> Option<(LockRequest, LockRequest)> {
        let held = |session: &Session| -> Vec<_> {
            session.holder.locks.lock().iter().map(|held| (session.holder.id, held.request.clone())).collect()
        };
        let held: Vec<_> = self.sessions.iter().flat_map(held).collect();
        let mut pairs = held.iter().flat_map(|a| held.iter().map(move |b| (a, b)));
        let found =
            pairs.find(|(a, b)| a.0 != b.0 && a.1.key == b.1.key && a.1.mode.conflicts_with(b.1.mode));
        found.map(|(a, b)| (a.1.clone(), b.1.clone()))
    }
}

#[test]
fn conflicts_are_symmetric_and_a_request_yields_only_to_a_conflict() {
    for (a, b) in LockMode::ALL.into_iter().flat_map(|a| LockMode::ALL.map(|b| (a, b))) {
        assert_eq!(a.conflicts_with(b), b.conflicts_with(a), "{a:?} {b:?}");
        assert!(!a.yields_to(b) || a.conflicts_with(b) && !b.yields_to(a), "{a:?} {b:?}");
    }
}

#[test]
fn grant_concerns_no_other_server_but_release_does() {
    let mut cluster = Cluster::new(2);
    cluster.settle();
    cluster.request(0, &[lock("t", Exclusive)]);
    let claimed = cluster.queues[0].published();
    cluster.settle();
    assert_eq!(cluster.progress(0), Progress::Granted);
    let granted = cluster.queues[0].published();
    assert!(granted != claimed && granted.audience(&claimed).is_empty());

    let idle = cluster.queues[1].published();
    cluster.request(1, &[lock("t", SharedRead)]);
    let waiting = cluster.queues[1].published();
    assert!(!waiting.audience(&idle).is_empty());
    cluster.release(0);
    assert!(!cluster.queues[0].published().audience(&granted).is_empty());
    cluster.settle();
    assert_eq!(cluster.progress(1), Progress::Granted);
    assert!(!cluster.queues[1].published().audience(&waiting).is_empty());
}

#[test]
fn request_of_the_lowest_precedence_makes_no_other_session_fail() {
    // The transaction is on another server, or on the same one.
    for transaction in [1, 3] {
        let mut cluster = Cluster::new(4);
        cluster.sessions[0].precedence = Precedence::Lowest;
        let waiting = cluster.run(&[
            (transaction, &[lock("t", SharedRead)]),
            (0, &[lock("t", Exclusive)]),
            (2, &[lock("t", SharedRead)]),
            (transaction, &[lock("t", SharedWrite)]),
        ]);
        assert_eq!(waiting, [0, 2]);
        assert_eq!(cluster.progress(transaction), Progress::Granted);
        assert_eq!(cluster.run(&[(transaction, &[])]), [2]);
        assert_eq!(cluster.progress(0), Progress::Granted);

        let mut cluster = Cluster::new(4);
        cluster.sessions[0].precedence = Precedence::Lowest;
        cluster.run(&[
            (transaction, &[lock("t", SharedRead)]),
            (0, &[lock("u", Exclusive), lock("t", Exclusive)]),
            (transaction, &[lock("u", SharedRead)]),
        ]);
        assert_eq!(cluster.progress(0), Progress::Deadlock);
        assert!(cluster.is_waiting(transaction));
    }
}

#[test]
fn optional_lock_shares_the_round_and_is_never_waited_for() {
    let both = [lock("child", Exclusive), lock("parent", Exclusive)];
    let held_count = |cluster: &Cluster| cluster.sessions[0].holder.locks.lock().len();
    let mut cluster = Cluster::new(1);
    cluster.settle();
    let sequence = cluster.queues[0].sequence();
    cluster.request_with_optional(0, &both, 1);
    cluster.settle();
    assert_eq!((held_count(&cluster), cluster.queues[0].sequence()), (2, sequence + 1));

    // The reader is on another server, or on the same one.
    for reader in [1, 3] {
        let mut cluster = Cluster::new(4);
        cluster.run(&[(reader, &[lock("parent", SharedRead)])]);
        cluster.request_with_optional(0, &both, 1);
        cluster.settle();
        assert_eq!((cluster.progress(0), held_count(&cluster)), (Progress::Granted, 1));

        let mut cluster = Cluster::new(4);
        cluster.run(&[(reader, &[lock("child", SharedRead)])]);
        cluster.request_with_optional(0, &both, 1);
        assert_eq!(cluster.run(&[(2, &[lock("parent", SharedWrite)])]), [0]);
        assert!(cluster.run(&[(2, &[]), (reader, &[])]).is_empty());
        assert_eq!(held_count(&cluster), 1);
    }
}

#[test]
fn optional_lock_does_not_hold_up_readers_while_a_server_stalls() {
    let exchange_without_server_1 = |cluster: &mut Cluster| {
        for server in [0, 2, 0, 2] {
            cluster.write(server);
            cluster.read(server);
            cluster.act(server);
        }
    };
    let mut cluster = Cluster::new(3);
    cluster.settle();
    cluster.request_with_optional(0, &[lock("child", Exclusive), lock("parent", Exclusive)], 1);
    exchange_without_server_1(&mut cluster);
    cluster.request(2, &[lock("parent", SharedRead)]);
    assert!(cluster.is_waiting(2));
    cluster.now += CLAIM_PATIENCE;
    exchange_without_server_1(&mut cluster);
    assert_eq!(cluster.progress(2), Progress::Granted);
    assert!(cluster.is_waiting(0));
    cluster.settle();
    assert_eq!(cluster.progress(0), Progress::Granted);
}

#[test]
fn rename_goes_before_the_writes_that_waited_longer() {
    let mut cluster = Cluster::new(3);
    let steps: [(usize, &[LockRequest]); 4] = [
        (0, &[lock("t", SharedNoReadWrite)]),
        (1, &[lock("t", SharedWrite)]),
        (2, &[lock("t", Exclusive)]),
        (0, &[]),
    ];
    assert_eq!(cluster.run(&steps), [1]);
}

#[test]
fn equal_requests_are_granted_in_order_although_a_later_one_learns_first_of_the_release() {
    let mut cluster = Cluster::new(4);
    let drop = [lock("t", Exclusive)];
    assert_eq!(cluster.run(&[(0, &[lock("t", SharedRead)]), (1, &drop), (3, &drop), (0, &[])]), [3]);
}

#[test]
fn writers_overtake_a_read_lock_but_do_not_starve_it() {
    let mut cluster = Cluster::new(3);
    let write = [lock("t", SharedWrite)];
    assert_eq!(cluster.run(&[(0, &write), (1, &[lock("t", SharedReadOnly)]), (2, &write)]), [1]);
    // One of the two writers always holds or requests its lock.
    for writer in [0, 2, 0, 2] {
        if !cluster.is_waiting(writer) {
            cluster.release(writer);
            cluster.request(writer, &write);
        }
        cluster.exchange(3);
    }
    assert_eq!(cluster.run(&[]), [0, 2]);
}

#[test]
fn transaction_is_the_victim_of_a_deadlock_with_a_schema_change() {
    let read = [lock("t", SharedRead)];
    let write = [lock("t", SharedWrite)];
    let drop = [lock("t", Exclusive)];
    let mut cluster = Cluster::new(2);
    assert_eq!(cluster.run(&[(0, &read), (1, &drop), (0, &write)]), [1]);
    assert_eq!(cluster.progress(0), Progress::Deadlock);

    // The schema change closes the cycle.
    let mut cluster = Cluster::new(3);
    let both = [lock("a", Exclusive), lock("b", Exclusive), lock("t", Exclusive)];
    let steps: [(usize, &[LockRequest]); 5] =
        [(0, &read), (2, &[lock("b", SharedRead)]), (1, &both), (0, &[lock("a", SharedRead)]), (2, &[])];
    assert_eq!(cluster.run(&steps), [1]);
    assert_eq!(cluster.progress(0), Progress::Deadlock);
}

/// Servers join, write, read and act at arbitrary times. No two conflicting locks are ever held, and every
/// wait ends once the sessions that do not wait have released their locks.
#[test]
fn random_schedules_exclude_conflicts_and_end() {
    const SESSIONS: usize = 6;
    let modes = [
        Shared,
        SharedRead,
        SharedWrite,
        SharedUpgradable,
        OnlineChange,
        SharedReadOnly,
        SharedNoWrite,
        SharedNoReadWrite,
        Exclusive,
    ];
    let mut strong_grants = 0;
    let mut victims = 0;
    for seed in 0..300 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(SESSIONS as u64);
        // The first server is alone for a while.
        let join_step = rng.random_range(0..300);
        for step in 0..600 {
            let servers = if step < join_step { 1 } else { SERVERS };
            let server = rng.random_range(0..servers);
            let session = rng.random_range(0..SESSIONS);
            match rng.random_range(0..12) {
                0..3 => cluster.write(server),
                3..6 => cluster.read(server),
                6..9 => cluster.act(server),
                9 => cluster.now += CLAIM_PATIENCE / 4,
                _ if cluster.is_waiting(session) || !cluster.has_read[session % SERVERS] => {}
                10 if cluster.progress(session) == Progress::Granted => {
                    let count = rng.random_range(1..4);
                    let request = |_| {
                        lock(["a", "b", "c"][rng.random_range(0..3)], modes[rng.random_range(0..modes.len())])
                    };
                    let requests: Vec<_> = (0..count).map(request).collect();
                    let has_optional =
                        seed >= 200 && requests.last().is_some_and(|last| last.mode.is_strong());
                    cluster.request_with_optional(session, &requests, usize::from(has_optional));
                }
                _ => {
                    victims += usize::from(cluster.progress(session) == Progress::Deadlock);
                    let locks = &cluster.sessions[session].holder.locks;
                    strong_grants += locks.lock().iter().filter(|held| held.request.mode.is_strong()).count();
                    cluster.release(session);
                }
            }
            assert_eq!(cluster.find_conflict(), None, "seed {seed}");
        }
        for _ in 0..=SESSIONS {
            for session in 0..SESSIONS {
                if !cluster.is_waiting(session) {
                    cluster.release(session);
                }
            }
            cluster.settle();
            assert_eq!(cluster.find_conflict(), None, "seed {seed}");
        }
        assert!((0..SESSIONS).all(|session| !cluster.is_waiting(session)), "seed {seed}");
    }
    assert!(strong_grants > 300 && victims > 10, "{strong_grants} strong locks, {victims} victims");
}
