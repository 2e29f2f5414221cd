//! Tests of PD's Raft group, with several members in one process and a network that can drop messages.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{Entry, Message, MessageType};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::clock::Reading;
use rutile_pd::Error;
use rutile_pd::replicated::command::SystemBatch;
use rutile_pd::replicated::{GroupOptions, Inbox, PeerTransport, ReplicatedStore};
use rutile_pd::tso::Tso;
use rutile_proto::ids::Timestamp;

type Filter = Box<dyn FnMut(&Message) -> bool + Send>;

/// Delivers messages that pass all filters.
#[derive(Default)]
struct Network {
    inboxes: HashMap<u64, Inbox>,
    filters: Vec<Filter>,
}

struct TestTransport {
    network: Arc<Mutex<Network>>,
    local_id: u64,
}

impl PeerTransport for TestTransport {
    fn send(&mut self, message: Message) {
        let mut network = self.network.lock();
        let passes = network.filters.iter_mut().all(|filter| filter(&message));
        let to = message.to;
        let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        if let Some(inbox) = network.inboxes.get(&to).filter(|_| passes) {
            inbox.step(message);
        }
        if snapshot && let Some(local_inbox) = network.inboxes.get(&self.local_id) {
            local_inbox.try_report_snapshot(to, passes);
        }
    }
}

struct Member {
    store: Arc<ReplicatedStore>,
    tso: Arc<Tso>,
}

struct Group {
    dir: tempfile::TempDir,
    size: u64,
    log_size_bytes_max: u64,
    /// The election timeout of the members that are started next.
    election_timeout: Duration,
    network: Arc<Mutex<Network>>,
    members: BTreeMap<u64, Member>,
}

impl Group {
    fn start(size: u64, log_size_bytes_max: u64) -> Self {
        Group::start_with_timeout(size, log_size_bytes_max, Duration::from_millis(400))
    }

    fn start_with_timeout(size: u64, log_size_bytes_max: u64, election_timeout: Duration) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut group = Group {
            dir,
            size,
            log_size_bytes_max,
            election_timeout,
            network: Arc::default(),
            members: BTreeMap::new(),
        };
        for id in 1..=size {
            group.start_member(id);
        }
        group
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Flips a bit in each of a member's files whose name starts with `prefix`, unless it has just been
    /// removed.
    fn damage(&self, id: u64, prefix: &str) {
        for entry in std::fs::read_dir(self.path(id)).unwrap().map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            if name.starts_with(prefix)
                && !name.ends_with(".tmp")
                && let Ok(file) = std::fs::File::options().read(true).write(true).open(entry.path())
            {
                // The checksum of a log's first record, or the start of a snapshot's contents.
                let mut byte = [0_u8];
                file.read_exact_at(&mut byte, 16).unwrap();
                file.write_all_at(&[byte[0] ^ 1], 16).unwrap();
            }
        }
    }

    fn start_member(&mut self, id: u64) {
        self.try_start_member(id).unwrap();
    }

    fn try_start_member(&mut self, id: u64) -> Result<(), Error> {
        let (inbox, receiver) = ReplicatedStore::channel();
        self.network.lock().inboxes.insert(id, inbox.clone());
        let options = GroupOptions {
            raft_id: id,
            voters: (1..=self.size).filter(|_| id <= self.size).collect(),
            is_elastic: true,
            log_size_bytes_max: self.log_size_bytes_max,
            election_timeout: self.election_timeout,
            transport: Box::new(TestTransport { network: self.network.clone(), local_id: id }),
            key: None,
        };
        let store = Arc::new(ReplicatedStore::open_member(&self.path(id), (inbox, receiver), options)?);
        let tso = Tso::new(store.clone(), 500);
        self.members.insert(id, Member { store, tso });
        Ok(())
    }

    fn stop_member(&mut self, id: u64) {
        self.network.lock().inboxes.remove(&id);
        if let Some(member) = self.members.remove(&id) {
            member.store.shutdown();
        }
    }

    fn add_filter(&self, filter: impl FnMut(&Message) -> bool + Send + 'static) {
        self.network.lock().filters.push(Box::new(filter));
    }

    fn clear_filters(&self) {
        self.network.lock().filters.clear();
    }

    /// Drops all messages to and from a member.
    fn isolate(&self, id: u64) {
        self.add_filter(move |message| message.from != id && message.to != id);
    }

    /// Waits for a leader other than `excluded` that holds the lease, and returns its id.
    async fn leader_other_than(&self, excluded: u64) -> u64 {
        let mut leader = 0;
        wait_until("a leader is elected", || {
            let is_leader = |(id, m): &(&u64, &Member)| {
                let role = m.store.leadership();
                **id != excluded && role.is_leader && m.store.holds_lease(role.term)
            };
            leader = self.members.iter().find(is_leader).map_or(0, |(id, _)| *id);
            leader != 0
        })
        .await;
        leader
    }

    async fn leader(&self) -> u64 {
        self.leader_other_than(0).await
    }

    fn store(&self, id: u64) -> &Arc<ReplicatedStore> {
        &self.members[&id].store
    }

    async fn put(&self, id: u64, key: &str, value: &str) -> bool {
        let batch = SystemBatch::default().put(key.to_owned(), value.to_owned());
        matches!(self.store(id).write_system(batch).await, Ok(true))
    }

    fn get(&self, id: u64, key: &str) -> Option<String> {
        let value = self.store(id).system_get(key.as_bytes())?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    }
}

/// Replaces the directory `to` by a copy of the files in `from`.
fn copy_files(from: &Path, to: &Path) {
    drop(std::fs::remove_dir_all(to));
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let waited = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), waited)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_replicate_and_followers_reject_them() {
    for size in [3, 5] {
        let group = Group::start(size, 1 << 20);
        let leader = group.leader().await;
        assert!(group.put(leader, "k", "v").await);
        for id in 1..=size {
            wait_until("the member has the record", || group.get(id, "k").is_some()).await;
            assert_eq!(group.store(id).leadership().leader, leader);
            if id != leader {
                let error = group.store(id).write_system(SystemBatch::default()).await.unwrap_err();
                assert_eq!(error.to_string(), "not leader");
                assert!(group.members[&id].tso.allocate(1).await.is_err());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_loses_lease_before_new_election() {
    let group = Group::start(3, 1 << 20);
    let mut isolated = group.leader().await;
    let mut last = Timestamp::ZERO;
    for round in 0..3 {
        let old = &group.members[&isolated];
        let term = old.store.leadership().term;
        old.tso.activate(term, Reading::local()).await.unwrap();
        let ts = old.tso.allocate(1).await.unwrap();
        assert!(ts > last, "round {round}: {ts} after {last}");
        last = ts;
        group.isolate(isolated);
        // The old leader may keep serving until a new one is elected, but not afterwards.
        let next = group.leader_other_than(isolated).await;
        assert!(!old.store.holds_lease(term), "two members hold the lease");
        assert!(old.tso.allocate(1).await.is_err(), "the old leader still allocates timestamps");
        let new = &group.members[&next];
        new.tso.activate(new.store.leadership().term, Reading::local()).await.unwrap();
        for _ in 0..100 {
            let ts = new.tso.allocate(3).await.unwrap();
            assert!(ts.0 - 2 > last.0, "round {round}: {ts} after {last}");
            last = ts;
        }
        let lost = group.put(isolated, "lost", "x").await;
        assert!(!lost, "a write without a quorum was acknowledged");
        group.clear_filters();
        wait_until("the old leader follows", || group.store(isolated).leadership().leader == next).await;
        let old_term = old.store.in_term(term);
        assert!(old_term.write_system(SystemBatch::default()).await.is_err(), "a write of an old term");
        isolated = next;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_do_not_overlap_when_the_election_timeout_is_lowered() {
    // The leader is isolated either before it learns of the followers' new timeout, or long afterwards.
    for delay in [None, Some(Duration::from_secs(3))] {
        let mut group = Group::start_with_timeout(3, 1 << 20, Duration::from_secs(2));
        let old = group.leader().await;
        let term = group.store(old).leadership().term;
        if delay.is_none() {
            group.isolate(old);
        }
        group.election_timeout = Duration::from_millis(500);
        for id in (1..=3).filter(|id| *id != old) {
            group.stop_member(id);
            group.start_member(id);
        }
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
            group.isolate(old);
        }
        group.leader_other_than(old).await;
        assert!(!group.store(old).holds_lease(term), "two members hold the lease; delay {delay:?}");
    }
}

/// A late rejection from a later term makes Raft forget the leader, whose lease still relies on the follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_does_not_vote_during_the_lease_after_a_message_from_a_later_term() {
    let group = Group::start(3, 1 << 20);
    let leader = group.leader().await;
    let voter = 1 + leader % 3;
    let candidate = 1 + (leader + 1) % 3;
    let store = group.store(leader).clone();
    let term = store.leadership().term;
    group.isolate(leader);
    let voted_during_lease = Arc::new(AtomicBool::new(false));
    group.add_filter({
        let store = Arc::downgrade(&store);
        let voted = voted_during_lease.clone();
        move |message| {
            let is_grant = message.get_msg_type() == MessageType::MsgRequestPreVoteResponse
                && !message.reject
                && message.from == voter;
            if is_grant && store.upgrade().is_some_and(|store| store.holds_lease(term)) {
                voted.store(true, Ordering::SeqCst);
            }
            true
        }
    });

    let inbox = group.network.lock().inboxes[&voter].clone();
    let mut message =
        Message { from: candidate, to: voter, term: term + 1, reject: true, ..Message::default() };
    message.set_msg_type(MessageType::MsgRequestPreVoteResponse);
    inbox.step(message.clone());
    message.set_msg_type(MessageType::MsgRequestPreVote);
    inbox.step(Message { term: term + 2, reject: false, log_term: term, index: 1_000_000, ..message });

    group.leader_other_than(leader).await;
    assert!(!voted_during_lease.load(Ordering::SeqCst));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_by_snapshot() {
    let mut group = Group::start(3, 16 << 10);
    let leader = group.leader().await;
    let lagging = 1 + leader % 3;
    group.stop_member(lagging);
    for i in 0..300 {
        assert!(group.put(leader, &format!("k{}", i % 50), &format!("{i:0>200}")).await);
    }
    // The leader notices the damage when it is about to send the snapshot, and writes a new one.
    group.damage(leader, "snapshot-");
    group.start_member(lagging);
    wait_until("the member caught up", || group.get(lagging, "k49") == group.get(leader, "k49")).await;
    let installed = &group.store(lagging).stats().snapshots_installed;
    assert!(installed.load(Ordering::Relaxed) > 0, "the member caught up without a snapshot");
    // The installed snapshot survives a restart, and the member counts toward the quorum again.
    group.stop_member(lagging);
    group.stop_member(1 + lagging % 3);
    group.start_member(lagging);
    let leader = group.leader().await;
    assert!(group.put(leader, "after", "x").await);
    wait_until("the restarted member has both keys", || {
        group.get(lagging, "after").is_some() && group.get(lagging, "k0").is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewrite_replaces_the_damaged_files_of_a_running_member() {
    let mut group = Group::start(1, 1 << 20);
    assert!(group.put(group.leader().await, "k", "v").await);
    // The second rewrite finds no new entry.
    for _ in 0..2 {
        group.damage(1, "snapshot-");
        group.damage(1, "log-");
        group.store(1).rewrite_files().await.unwrap();
    }
    group.stop_member(1);
    group.start_member(1);
    assert_eq!(group.get(1, "k").as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_stops_if_it_lacks_an_entry_that_it_has_acknowledged() {
    let group = Group::start(1, 1 << 20);
    let store = group.store(group.leader().await);
    let mut heartbeat = Message { from: 2, to: 1, term: 1000, commit: 1000, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    group.network.lock().inboxes[&1].step(heartbeat);
    wait_until("the member steps down", || !store.leadership().is_leader).await;
    assert!(store.rewrite_files().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_does_not_commit_another_entry_than_the_one_it_has_acknowledged() {
    // The member is not a voter, so its log has only the entry that it gets here.
    let mut group = Group::start(0, 1 << 20);
    group.start_member(1);
    let inbox = group.network.lock().inboxes[&1].clone();
    let mut append = Message { from: 2, to: 1, term: 5, index: 1, log_term: 1, ..Message::default() };
    append.set_msg_type(MessageType::MsgAppend);
    append.mut_entries().push(Entry { index: 2, term: 5, ..Entry::default() });
    inbox.step(append);
    wait_until("the member has the entry", || group.store(1).stats().last_index.load(Ordering::SeqCst) == 2)
        .await;
    let mut heartbeat = Message { from: 3, to: 1, term: 6, commit: 2, log_term: 6, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    inbox.step(heartbeat);
    group.stop_member(1);
    assert!(matches!(group.try_start_member(1), Err(Error::Outdated)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_copy_is_recognized_after_a_restart_of_all_members() {
    let mut group = Group::start(3, 1 << 20);
    let copy = group.dir.path().join("copy");
    let stopped = group.store(3).clone();
    group.stop_member(3);
    copy_files(&group.path(3), &copy);
    let copied_index = stopped.stats().last_index.load(Ordering::SeqCst);
    group.start_member(3);
    while group.store(1).acknowledged_index(3) <= copied_index {
        group.put(group.leader().await, "k", "v").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for id in 1..=3 {
        group.stop_member(id);
    }
    copy_files(&copy, &group.path(3));
    // This transport has no handshake, so the copy would catch up.
    group.isolate(3);
    for id in 1..=3 {
        group.start_member(id);
    }
    wait_until("the record is applied", || group.store(1).acknowledged_index(3) > copied_index).await;
    let checked = group.store(3).check_acknowledged(group.store(1).acknowledged_index(3)).await;
    assert!(matches!(checked, Err(Error::Outdated)));
    group.stop_member(3);
    assert!(matches!(group.try_start_member(3), Err(Error::Outdated)));

    // A recovery can still use it.
    ReplicatedStore::force_single_member(&group.path(3), 3, None, |_| SystemBatch::default()).unwrap();
    group.start_member(3);
    assert!(group.put(3, "k", "v").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_takes_one_election() {
    let group = Group::start(3, 1 << 20);
    let leader = group.leader().await;
    let term = group.store(leader).leadership().term;
    assert!(group.store(leader).transfer_leader(0, Duration::from_secs(5)).await);
    assert!(!group.store(leader).holds_lease(term));
    let next = group.leader().await;
    assert_eq!(group.store(next).leadership().term, term + 1, "one election, without a timeout");
}

/// The request to campaign could still arrive, and that election would ignore a lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_leader_transfer_ends_the_term() {
    let group = Group::start(3, 1 << 20);
    let offered_term = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&offered_term);
    group.add_filter(move |message| {
        let is_offer = message.get_msg_type() == MessageType::MsgTimeoutNow;
        if is_offer {
            seen.lock().get_or_insert(message.term);
        }
        !is_offer
    });
    while offered_term.lock().is_none() {
        let leader = group.leader().await;
        group.store(leader).transfer_leader(0, Duration::from_millis(100)).await;
    }
    let leader = group.leader().await;
    assert!(Some(group.store(leader).leadership().term) > *offered_term.lock());
}

/// With message loss and member restarts, no acknowledged write is lost and all members converge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_restarts_on_a_lossy_network() {
    let seed: u64 = std::env::var("SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(7);
    println!("SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut group = Group::start(3, 8 << 10);
    let mut acknowledged = BTreeMap::new();
    for round in 0..8u32 {
        let mut loss_rng = StdRng::seed_from_u64(random.random());
        group.add_filter(move |_| loss_rng.random_ratio(9, 10));
        let leader = group.leader().await;
        for i in 0..20 {
            let key = format!("r{round}-{i}");
            let value = "x".repeat(random.random_range(1..300));
            let write = tokio::time::timeout(Duration::from_secs(5), group.put(leader, &key, &value));
            if write.await.unwrap_or(false) {
                acknowledged.insert(key, value);
            }
        }
        let victim = random.random_range(1..=3);
        group.stop_member(victim);
        group.clear_filters();
        group.leader().await;
        group.start_member(victim);
        // No intact member is taken for an old copy.
        for id in 1..=3 {
            for other in 1..=3 {
                group.store(id).check_acknowledged(group.store(other).acknowledged_index(id)).await.unwrap();
            }
        }
    }
    assert!(acknowledged.len() > 40, "only {} writes were acknowledged", acknowledged.len());
    let leader = group.leader().await;
    assert!(group.put(leader, "end", "x").await);
    for id in 1..=3 {
        wait_until("all members are up to date", || group.get(id, "end").is_some()).await;
        for (key, value) in &acknowledged {
            assert_eq!(group.get(id, key).as_ref(), Some(value), "member {id} lost {key}");
        }
    }
}
