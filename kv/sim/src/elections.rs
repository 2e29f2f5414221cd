//! Election scenarios: no peer votes during the leader's lease, and a leader that is merely slow is not
//! replaced.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use raft::eraftpb::{Message, MessageType};
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::sim_hooks::Bug;
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_proto::ids::StoreId;
use rutile_proto::raft_serverpb::RaftMessage;

use super::net::{Packet, endpoints};
use super::world::{MS, World, register_key};
use crate::raft_tests::{replayable, seeds};

/// The node that leads the only region at the start of a scenario.
const LEADER: usize = 0;
const FOLLOWERS: [usize; 2] = [1, 2];

fn decode(packet: &Packet) -> Message {
    protobuf::Message::parse_from_bytes(&packet.message.message).unwrap_or_default()
}

impl World {
    /// Creates a simulation with an election timeout of 1 s and leases of 400 ms, in which [`LEADER`] leads.
    fn with_long_leases(seed: u64, bug: Option<Bug>) -> Self {
        let mut world = World::new(seed, 4, bug);
        world.run_until("the first region has a leader", |w| w.leader(b"").is_some());
        world.run_for(60);
        for i in 0..3 {
            let config = &mut world.nodes[i].raft_config;
            config.election_ticks = 100;
            config.hibernate_ticks = 8;
            world.crash(i, MS);
        }
        world.elect_leader();
        world
    }

    /// Stops the clients, and runs until the region hibernates. Its leader then never steps down by itself.
    fn hibernate(&mut self) {
        self.clients = 0;
        self.run_until("no operation is pending", |w| !w.is_busy());
        self.run_until("the region hibernates", |w| (0..3).all(|i| w.is_hibernating(i)));
        self.run_for(500);
        assert!(self.leader_holds_lease());
    }

    /// Cuts [`LEADER`] off, except for the lease renewals between it and `supporters`.
    fn isolate_leader(&mut self, supporters: &[usize]) {
        self.isolate(LEADER, true, true);
        self.net.renewing_stores = supporters.iter().chain(&[LEADER]).map(|i| self.nodes[*i].id).collect();
    }

    /// Makes [`LEADER`] the leader, and runs until the messages of that election have arrived.
    fn elect_leader(&mut self) {
        self.must_transfer_leader(&register_key(0), LEADER);
        self.run_for(100);
        self.run_until("the leader holds a lease", World::leader_holds_lease);
    }

    fn leader_holds_lease(&self) -> bool {
        let store = self.store(LEADER).expect("the store is running");
        let region = store.region_by_key(b"").expect("the store has the region");
        let handle = store.ctx.registry.get(region.id()).expect("a member");
        store.ctx.registry.has_valid_lease(&handle, &handle.delegate())
    }

    fn is_hibernating(&self, node: usize) -> bool {
        let store = self.store(node).expect("the store is running");
        let region = store.region_by_key(b"").expect("the store has the region");
        store.ctx.registry.get(region.id()).expect("a member").hibernating.load(Ordering::Acquire)
    }

    /// Sends a write to a node, which rejects it unless it leads.
    fn send_write(&self, node: usize) {
        let store = self.store(node).expect("the store is running");
        let ctx = store.context_for(&store.region_by_key(b"").expect("the store has the region"));
        let delete = Modify::Delete(Cf::Default, "unused".into());
        store.write(&ctx, WriteData::new(vec![delete])).now_or_never();
    }

    /// Returns the node that leads the region, and its term.
    fn leadership(&self) -> Option<(usize, u64)> {
        let (i, region) = self.leader(b"")?;
        let handle = self.store(i)?.ctx.registry.get(region.id())?;
        Some((i, handle.delegate().term))
    }

    /// Returns the senders of the votes and pre-votes, and of the requests for them, that are in flight. No
    /// message arrives in the step that sends it, so a check after every step misses none.
    fn electing_stores(&self) -> Vec<StoreId> {
        let is_election = |message: Message| match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => true,
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse => !message.reject,
            _ => false,
        };
        let packets = self.net.packets.iter().filter(|packet| is_election(decode(packet)));
        packets.map(|packet| endpoints(&packet.message).0).collect()
    }

    fn has_election_message(&self) -> bool {
        !self.electing_stores().is_empty()
    }

    /// Asks `voter` for a pre-vote on behalf of `candidate`, which claims to have the longest log.
    fn request_pre_vote(&self, candidate: usize, voter: usize, term: u64) {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgRequestPreVote);
        message.term = term + 2;
        message.log_term = term;
        message.index = 1_000_000;
        self.inject(candidate, voter, message);
    }

    /// Delivers a Raft message to `receiver` as if `sender` had sent it.
    fn inject(&self, sender: usize, receiver: usize, mut message: Message) {
        let Some(live) = &self.nodes[receiver].live else { return };
        let Some(region) = live.store.region_by_key(b"") else { return };
        let peer =
            |i: usize| *region.peers.iter().find(|p| p.store_id() == self.nodes[i].id).expect("a member");
        let from = peer(sender);
        let to = peer(receiver);
        message.from = from.id;
        message.to = to.id;
        live.router.step(RaftMessage {
            region_id: region.id,
            from_peer: Some(from),
            to_peer: Some(to),
            region_epoch: region.region_epoch,
            message: protobuf::Message::write_to_bytes(&message).expect("a message can be encoded").into(),
            ..Default::default()
        });
    }

    /// Tells a follower that its connection to the leader's store has failed.
    fn reset_connection(&self, follower: usize) {
        let live = self.nodes[follower].live.as_ref().expect("the store is running");
        live.router.store_unreachable(self.nodes[LEADER].id);
    }
}

/// Isolates a hibernating leader whose lease one follower's store keeps renewing, and applies `disturb` to
/// each follower. Checks that this follower neither votes nor campaigns until the lease has expired, and that
/// one is elected afterwards.
fn check_lease_is_respected(disturb: fn(&mut World, usize)) {
    check_lease_is_respected_after(|_| (), disturb);
}

/// Like [`check_lease_is_respected`], but runs `prepare` before the leader is isolated.
fn check_lease_is_respected_after(prepare: fn(&mut World), disturb: fn(&mut World, usize)) {
    for seed in seeds("1-2") {
        replayable(seed, || {
            let mut world = World::with_long_leases(seed, None);
            prepare(&mut world);
            world.hibernate();
            let (_, term) = world.leadership().expect("there is a leader");

            let [candidate, supporter] = FOLLOWERS;
            world.isolate_leader(&[supporter]);
            for follower in FOLLOWERS {
                // After a restart, the election timeout is a quarter of the lease.
                world.nodes[follower].raft_config.election_ticks = 10;
                disturb(&mut world, follower);
            }
            let deadline = world.now + 60_000 * MS;
            while world.leader_holds_lease() {
                assert!(world.now < deadline, "the follower does not withdraw its support");
                assert!(
                    !world.electing_stores().contains(&world.nodes[supporter].id),
                    "a follower votes or campaigns during the lease"
                );
                world.request_pre_vote(candidate, supporter, term);
                world.step();
            }
            world.run_until("a follower is elected", |w| w.leader(b"").is_some_and(|(i, _)| i != LEADER));
            world.finish_and_check();
        });
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_is_respected_while_it_is_renewed() {
    check_lease_is_respected(|_, _| ());
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_is_respected_after_a_connection_reset() {
    check_lease_is_respected(|world, follower| world.reset_connection(follower));
}

/// A late rejection from a later term makes Raft forget the leader.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_is_respected_after_a_message_from_a_later_term() {
    check_lease_is_respected(|world, follower| {
        let mut rejection = Message::default();
        rejection.set_msg_type(MessageType::MsgRequestPreVoteResponse);
        rejection.term = world.leadership().expect("there is a leader").1 + 1;
        rejection.reject = true;
        world.inject(FOLLOWERS[0] + FOLLOWERS[1] - follower, follower, rejection);
    });
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_is_respected_after_a_restart() {
    check_lease_is_respected(|world, follower| world.crash(follower, MS));
}

/// The followers lose the split in the crash, and create the peers of the new region again when they replay
/// it.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_is_respected_after_a_replayed_split() {
    let split = |world: &mut World| {
        world.split_at(&register_key(100));
        world.run_until("all stores have the new region", |w| {
            (0..3).all(|i| {
                w.store(i).and_then(|store| store.region_by_key(b"")).is_some_and(|r| !r.end_key.is_empty())
            })
        });
        world.run_until("the new region has a leader", |w| w.leader(b"").is_some());
        world.elect_leader();
    };
    check_lease_is_respected_after(split, |world, follower| world.crash(follower, MS));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn hibernating_leader_serves_reads_without_waking() {
    let mut world = World::with_long_leases(1, None);
    world.hibernate();
    for _ in 0..10 {
        world.run_for(130);
        let store = world.store(LEADER).expect("the store is running");
        let ctx = store.context_for(&store.region_by_key(b"").expect("the store has the region"));
        assert!(matches!(store.try_snapshot(&ctx), Some(Ok(_))));
        assert!((0..3).all(|i| world.is_hibernating(i)));
    }
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn lease_resumes_after_a_failed_transfer_whose_request_arrives_late() {
    let mut world = World::with_long_leases(1, None);
    world.hibernate();
    let before = world.leadership();
    let target = FOLLOWERS[0];
    world.transfer_to(b"", target);
    let position =
        |w: &World| w.net.packets.iter().position(|p| decode(p).get_msg_type() == MessageType::MsgTimeoutNow);
    world.run_until("the request is in flight", |w| position(w).is_some());
    let held = position(&world).expect("the request is in flight");
    let request = world.net.packets.remove(held).message;
    assert!(!world.leader_holds_lease());
    world.run_until("the lease resumes", World::leader_holds_lease);
    world.run_for(50);

    world.isolate_leader(&FOLLOWERS);
    world.nodes[target].live.as_ref().expect("the store is running").router.step(request);
    world.run_for(100);
    assert_eq!(world.leadership(), before);
    world.finish_and_check();
}

/// Lets the followers replace a hibernating leader whose store keeps asking for their support. Then writes
/// through the new leader, and reads through the old one.
fn read_from_replaced_leader(bug: Option<Bug>, checks_leases: bool) {
    let mut world = World::with_long_leases(1, bug);
    world.hibernate();
    world.checks_leases = checks_leases;
    world.isolate_leader(&FOLLOWERS);
    for follower in FOLLOWERS {
        world.send_write(follower);
    }
    world.run_until("a follower is elected", |w| w.leader(b"").is_some_and(|(i, _)| i != LEADER));
    let (successor, _) = world.leadership().expect("there is a leader");
    let register = world.unused_registers.pop().expect("an unused register");
    world.run_operation(successor, register, Some(1));
    world.run_operation(LEADER, register, None);
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn replaced_leader_serves_no_read() {
    read_from_replaced_leader(None, true);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
#[should_panic(expected = "is not linearizable")]
fn detects_stale_read_after_a_vote_despite_support() {
    read_from_replaced_leader(Some(Bug::VoteDespiteSupport), false);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
#[should_panic(expected = "after it was replaced")]
fn detects_lease_after_a_vote_despite_support() {
    read_from_replaced_leader(Some(Bug::VoteDespiteSupport), true);
}

/// Checks that `disturb` changes neither the leader nor the term. The election timeout is 1 s, and a follower
/// that has lost its connection campaigns after about 600 ms.
fn check_leader_is_kept(disturb: fn(&mut World)) {
    for seed in seeds("1-2") {
        replayable(seed, || {
            let mut world = World::with_leader(seed);
            for i in 0..3 {
                world.nodes[i].raft_config.election_ticks = 100;
                world.crash(i, MS);
            }
            world.elect_leader();
            let before = world.leadership();
            disturb(&mut world);
            world.run_for(100);
            assert_eq!(world.leadership(), before);
            world.finish_and_check();
        });
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_is_kept_when_it_stalls_for_longer_than_its_lease() {
    check_leader_is_kept(|world| {
        world.nodes[LEADER].paused_until = world.now + 800 * MS;
        world.run_for(800);
    });
}

/// The followers resume first, and must not count the time for which they were stalled themselves.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_is_kept_when_all_stores_stall() {
    check_leader_is_kept(|world| {
        for follower in FOLLOWERS {
            world.nodes[follower].paused_until = world.now + 2_500 * MS;
        }
        world.nodes[LEADER].paused_until = world.now + 3_000 * MS;
        world.run_for(3_000);
    });
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_is_kept_when_one_follower_loses_its_connection() {
    check_leader_is_kept(|world| {
        let follower = FOLLOWERS[0];
        world.net.blocked_links.push((world.nodes[LEADER].id, world.nodes[follower].id));
        world.reset_connection(follower);
        world.run_until("the follower campaigns", World::has_election_message);
        world.run_for(100);
        world.heal_network();
    });
}

/// Writes to `nodes` at each moment around the start of hibernation, and checks that no election follows.
fn check_hibernation_causes_no_election(nodes: &[usize]) {
    for seed in seeds("1-2") {
        replayable(seed, || {
            let mut world = World::with_leader(seed);
            for i in 0..3 {
                world.nodes[i].raft_config.hibernate_ticks = 8;
                world.crash(i, MS);
            }
            world.elect_leader();
            let before = world.leadership();
            for delay_ms in 0..15 {
                world.send_write(LEADER);
                world.run_for(20);
                world
                    .run_until("the followers hibernate", |w| FOLLOWERS.iter().all(|i| w.is_hibernating(*i)));
                world.run_for(delay_ms);
                nodes.iter().for_each(|node| world.send_write(*node));
                let end = world.now + 400 * MS;
                while world.now < end {
                    assert!(!world.has_election_message(), "a write after {delay_ms} ms causes an election");
                    world.step();
                }
            }
            assert_eq!(world.leadership(), before);
            world.finish_and_check();
        });
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_is_kept_when_a_write_interrupts_hibernation() {
    check_hibernation_causes_no_election(&[LEADER]);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_is_kept_when_requests_wake_its_followers() {
    check_hibernation_causes_no_election(&FOLLOWERS);
}
