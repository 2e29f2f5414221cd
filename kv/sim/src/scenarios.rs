//! Scripted scenarios that random runs are not guaranteed to reach.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{Message, MessageType};
use rand::RngExt;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::sim_hooks::{self, Bug};
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_proto::ids::RegionId;
use rutile_proto::kvrpcpb::Context;
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::RaftMessage;

use super::world::{MS, World, register_key};

/// Registers in the left and right halves of the key space.
const LEFT: usize = 50;
const RIGHT: usize = 150;

fn middle() -> Bytes {
    register_key(100)
}

impl World {
    /// Creates a simulation whose first region has a leader.
    pub(super) fn with_leader(seed: u64) -> Self {
        let mut world = World::new(seed, 4, None);
        world.run_until("the first region has a leader", |w| w.leader(b"").is_some());
        world.run_for(60);
        world
    }

    fn region_id(&self, key: &[u8]) -> Option<RegionId> {
        self.leader(key).map(|(_, region)| region.id())
    }

    /// Creates a simulation with two regions, split in the middle.
    fn with_two_regions(seed: u64) -> Self {
        let mut world = World::with_leader(seed);
        world.split_at(&middle());
        world.run_until("there are two regions", |w| {
            let ids = (w.region_id(&register_key(LEFT)), w.region_id(&register_key(RIGHT)));
            ids.0.is_some() && ids.1.is_some() && ids.0 != ids.1
        });
        world.run_for(30);
        world
    }

    /// Makes node `to` the leader of a key's region.
    pub(super) fn must_transfer_leader(&mut self, key: &Bytes, to: usize) {
        let deadline = self.now + 20_000 * MS;
        while self.leader(key).is_none_or(|(i, _)| i != to) {
            assert!(self.now < deadline, "store {to} did not become leader");
            self.transfer_to(key, to);
            self.run_for(20);
        }
    }

    /// Retries a membership change until it is applied.
    fn must_change_peer(&mut self, key: &Bytes, kind: raft::eraftpb::ConfChangeType, peer: metapb::Peer) {
        let done = |w: &World| {
            let role = w
                .leader(key)
                .and_then(|(_, r)| r.peers.iter().find(|p| p.id() == peer.id()).map(metapb::Peer::role));
            match kind {
                AddNode => role == Some(PeerRole::Voter),
                AddLearnerNode => role == Some(PeerRole::Learner),
                RemoveNode => role.is_none() && w.leader(key).is_some(),
            }
        };
        let deadline = self.now + 20_000 * MS;
        while !done(self) {
            assert!(self.now < deadline, "the membership did not change");
            if let Some((i, region)) = self.leader(key) {
                self.propose_conf_change(i, &region, vec![(kind, peer)]);
            }
            self.run_for(30);
        }
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn split_regions_elect_leaders_immediately() {
    for seed in 1..=5 {
        let mut world = World::with_leader(seed);
        world.clients = 0;
        world.run_until("no operation is pending", |w| !w.is_busy());
        world.run_for(5);
        let started_at = world.now;
        let (_, region) = world.leader(b"").unwrap();
        world.split_at(&middle());
        world.run_until("both halves have leaders that have applied an entry of their term", |w| {
            let serves = |key: &[u8]| {
                let (i, region) = w.leader(key)?;
                let registry = &w.store(i)?.ctx.registry;
                let handle = registry.get(region.id())?;
                (handle.applied_term() == handle.delegate().term).then_some(region.id())
            };
            let halves = (serves(&register_key(LEFT)), serves(&register_key(RIGHT)));
            halves.1 == Some(region.id()) && halves.0.is_some_and(|id| id != region.id())
        });
        let elapsed_ms = (world.now - started_at) / MS;
        // The election timeout is 100 ms and the heartbeat interval 20 ms; each hop takes a step of about 1
        // ms.
        assert!(elapsed_ms < 60, "seed {seed}: {elapsed_ms} ms until the split regions had leaders");
        world.finish_and_check();
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn follower_with_full_apply_backlog_drops_appends() {
    let mut world = World::with_leader(7);
    let (leader, region) = world.leader(b"").unwrap();
    let slow = (leader + 1) % 3;
    let applied = |w: &World, i: usize| {
        let store = w.store(i).expect("the store is running");
        store.ctx.registry.get(region.id()).expect("a member").applied_index()
    };
    // Simulate a full apply backlog.
    let queued = world.store(slow).unwrap().ctx.backlog.add_bytes(1 << 30);
    world.run_for(20);
    let before = applied(&world, slow);
    world.run_until("the other peers make progress", |w| applied(w, leader) > before + 20);
    world.run_for(50);
    assert!(applied(&world, slow) <= before + 2, "{} after {before}", applied(&world, slow));
    drop(queued);
    world.run_until("it catches up", |w| applied(w, slow) > before + 20);
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn follower_delays_entries_unless_it_is_read() {
    let mut world = World::with_leader(7);
    world.clients = 0;
    world.run_until("no operation is pending", |w| !w.is_busy());
    let (leader, region) = world.leader(b"").unwrap();
    let follower = (leader + 1) % 3;
    // Writes in every step, and returns whether the follower held entries back after any.
    let delays = |world: &mut World, steps: usize, is_read: bool| {
        let mut has_delayed = false;
        for _ in 0..steps {
            let store = world.store(leader).unwrap();
            let data = WriteData::new(vec![Modify::Delete(Cf::Default, "unused".into())]);
            store.write(&store.context_for(&region), data).now_or_never();
            if is_read {
                let store = world.store(follower).unwrap();
                let ctx = Context { replica_read: true, ..store.context_for(&region) };
                assert!(store.local_snapshot(&ctx).is_ok());
            }
            world.step();
            let loops = &world.nodes[follower].live.as_ref().unwrap().components.loops;
            has_delayed |= loops.iter().any(|store_loop| store_loop.has_delayed_entries());
        }
        has_delayed
    };
    assert!(delays(&mut world, 150, false));
    delays(&mut world, 20, true);
    assert!(!delays(&mut world, 50, true));
    assert!(delays(&mut world, 150, false));
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn follower_under_write_pressure_drops_only_committed_entries() {
    let mut world = World::with_leader(7);
    world.clients = 0;
    world.run_until("no operation is pending", |w| !w.is_busy());
    world.run_for(50);
    let (leader, region) = world.leader(b"").unwrap();
    let first = (leader + 1) % 3;
    let second = (leader + 2) % 3;
    let applied =
        |w: &World, i: usize| w.store(i).unwrap().ctx.registry.get(region.id()).unwrap().applied_index();
    let set_pressure =
        |w: &World, i: usize, pressure: f64| w.store(i).unwrap().ctx.throttle.set_pressure(pressure);
    for follower in [first, second] {
        set_pressure(&world, follower, 2.0);
        // Use up the rate for the rest of the test.
        assert!(world.store(follower).unwrap().ctx.throttle.admit_catch_up(1 << 30));
    }
    // One follower misses a large write.
    let queued = world.store(second).unwrap().ctx.backlog.add_bytes(1 << 30);
    let before = applied(&world, leader);
    {
        let store = world.store(leader).unwrap();
        let data = WriteData::new(vec![Modify::Delete(Cf::Default, "unused".into()); 2000]);
        store.write(&store.context_for(&region), data).now_or_never();
    }
    world.run_until("the other follower lets it commit", |w| applied(w, first) > before);
    world.run_for(50);
    drop(queued);
    world.run_for(300);
    assert_eq!(applied(&world, second), before, "catching up is limited");
    for follower in [first, second] {
        set_pressure(&world, follower, 1.0);
    }
    world.run_until("it catches up under less pressure", |w| applied(w, second) > before);
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn merge_rolls_back_when_target_changes() {
    let mut world = World::with_two_regions(3);
    world.must_transfer_leader(&register_key(LEFT), 0);
    world.must_transfer_leader(&register_key(RIGHT), 1);
    world.run_for(50);
    let (_, source) = world.leader(&register_key(LEFT)).unwrap();
    // Store 2 leads the target but does not receive the prepare, and the target changes in the meantime.
    world.net.blocked_links.push((world.nodes[0].id, world.nodes[1].id));
    world.merge_into(&register_key(LEFT), &register_key(RIGHT));
    let merging = |w: &World| {
        let handle = w.store(0).and_then(|s| s.ctx.registry.get(source.id()));
        handle.is_some_and(|h| h.delegate().merging)
    };
    world.run_until("the source is merging", merging);
    world.split_at(&register_key(170));
    let version = |r: &metapb::Region| r.region_epoch.unwrap_or_default().version;
    world.run_until("the target has changed", |w| {
        w.region_id(&register_key(RIGHT)) != w.region_id(&register_key(190))
    });
    world.net.blocked_links.clear();
    world.run_until("the merge is rolled back", |w| {
        w.leader(&register_key(LEFT))
            .is_some_and(|(_, r)| r.id() == source.id() && version(&r) == version(&source) + 2)
    });
    world.run_for(100);
    world.finish_and_check();
    assert!(
        world.region_id(&register_key(LEFT)) == Some(source.id()),
        "the merge was committed despite the rollback"
    );
}

/// After splits that the source's leader has missed, the target's version could also stem from the merge.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn merge_rolls_back_when_target_leaves_the_leaders_store() {
    for splits in [0, 2] {
        let mut world = World::with_two_regions(3);
        let left = register_key(LEFT);
        let right = register_key(RIGHT);
        world.must_transfer_leader(&left, 0);
        world.must_transfer_leader(&right, 1);
        world.clients = 0;
        world.run_for(50);
        let source = world.leader(&left).unwrap().1;
        let target = world.leader(&right).unwrap().1;
        let store_id = world.nodes[0].id;
        // The prepare and the changes to the target each reach only one of the two leaders.
        world.net.blocked_links.extend([(store_id, world.nodes[1].id), (world.nodes[1].id, store_id)]);
        world.merge_into(&left, &right);
        let peer = |w: &World, id: RegionId| w.store(0).and_then(|store| store.ctx.registry.get(id));
        world.run_until("the source is merging", |w| peer(w, source.id()).unwrap().delegate().merging);
        for split in 0..splits {
            let key = register_key(110 + 10 * split);
            world.split_at(&key);
            world.run_until("the target has split", |w| {
                w.leader(&right).is_some_and(|(_, r)| r.start_key == key)
            });
        }
        let leaving = *target.peers.iter().find(|peer| peer.store_id() == store_id).unwrap();
        world.must_change_peer(&right, RemoveNode, leaving);
        world.net.blocked_links.clear();
        world.run_until("the target has left", |w| peer(w, target.id()).is_none());
        world.finish_and_check();
        assert_eq!(world.region_id(&left), Some(source.id()));
    }
}

/// The source has no quorum meanwhile, so that it applies its prepare only when the target has left all of
/// its stores.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn merge_rolls_back_when_target_splits_and_leaves_all_stores() {
    let mut world = World::with_two_regions(3);
    let left = register_key(LEFT);
    let right = register_key(RIGHT);
    world.must_transfer_leader(&left, 0);
    world.clients = 0;
    world.run_for(50);
    let source = world.leader(&left).unwrap().1;
    let target = world.leader(&right).unwrap().1;
    world.net.muted_peers.extend([1, 2].map(|i| (world.nodes[i].id, source.id())));
    world.merge_into(&left, &right);
    world.run_for(20);
    world.split_at(&right);
    world.run_until("the target has split", |w| w.leader(&right).is_some_and(|(_, r)| r.start_key == right));
    world.run_for(20);
    world.split_at(&register_key(160));
    let right = register_key(160);
    world.run_until("the target has split again", |w| {
        w.leader(&right).is_some_and(|(_, r)| r.start_key == right)
    });
    let added =
        metapb::Peer { id: world.pd.alloc_id(), store_id: world.nodes[3].id.get(), ..Default::default() };
    world.must_change_peer(&right, AddLearnerNode, added);
    world.must_change_peer(&right, AddNode, added);
    world.must_transfer_leader(&right, 3);
    for peer in &target.peers {
        world.must_change_peer(&right, RemoveNode, *peer);
    }
    let has_left =
        |w: &World, i| w.store(i).is_some_and(|store| store.ctx.registry.get(target.id()).is_none());
    world.run_until("the target has left", |w| (0..3).all(|i| has_left(w, i)));
    world.net.muted_peers.clear();
    let version = |r: &metapb::Region| r.region_epoch.unwrap_or_default().version;
    world.run_until("the merge is rolled back", |w| {
        w.leader(&left).is_some_and(|(_, r)| r.id() == source.id() && version(&r) == version(&source) + 2)
    });
    world.finish_and_check();
}

/// Store 2 commits the merge and splits. Store 1 gets the smaller target by snapshot, and leads a quorum of
/// the source with store 3, which applies nothing.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn merge_that_a_snapshot_has_skipped_is_not_rolled_back() {
    let mut world = World::with_two_regions(3);
    let left = register_key(LEFT);
    let right = register_key(RIGHT);
    world.must_transfer_leader(&left, 0);
    world.must_transfer_leader(&right, 1);
    world.clients = 0;
    world.run_for(50);
    let source = world.leader(&left).unwrap().1.id();
    let target = world.leader(&right).unwrap().1.id();
    let delegate = |w: &World, i: usize, id| Some(w.store(i)?.ctx.registry.get(id)?.delegate());
    world.net.blocked_links.push((world.nodes[1].id, world.nodes[0].id));
    world.net.muted_peers.push((world.nodes[1].id, source));
    world.nodes[2].is_apply_stalled = true;
    world.merge_into(&left, &right);
    world.run_until("the merge is committed", |w| delegate(w, 1, source).is_none());
    world.split_at(&right);
    let has_split = |w: &World, i| delegate(w, i, target).is_some_and(|d| d.region.start_key == right);
    world.run_until("the target has split", |w| has_split(w, 1));
    for _ in 0..10 {
        world.run_operation(1, RIGHT, Some(1));
        world.truncate_store_logs(1);
    }
    world.net.blocked_links.clear();
    world.run_until("the snapshot is applied", |w| has_split(w, 0));
    world.run_for(500);
    assert!(delegate(&world, 0, source).unwrap().merging);
    world.net.muted_peers.clear();
    world.nodes[2].is_apply_stalled = false;
    world.finish_and_check();
    assert_ne!(world.region_id(&left), Some(source));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn leader_does_not_miss_a_write_that_a_follower_has_served() {
    let mut world = World::with_leader(7);
    world.clients = 0;
    world.run_until("no operation is pending", |w| !w.is_busy());
    let (leader, region) = world.leader(b"").unwrap();
    // Returns whether the key exists, or `None` if the read is still waiting after some time.
    let read = |world: &mut World, i: usize| {
        let store = Arc::clone(world.store(i).unwrap());
        let ctx = Context { replica_read: i != leader, ..store.context_for(&region) };
        let mut snapshot = store.snapshot(&ctx);
        let snapshot = (0..100).find_map(|_| {
            world.step();
            (&mut snapshot).now_or_never()
        });
        Some(snapshot?.unwrap().get(Cf::Default, b"new").unwrap().is_some())
    };
    world.nodes[leader].is_apply_stalled = true;
    let store = world.store(leader).unwrap();
    let data = WriteData::new(vec![Modify::Put(Cf::Default, "new".into(), "1".into())]);
    store.write(&store.context_for(&region), data).now_or_never();
    world.run_for(20);
    assert_eq!(read(&mut world, (leader + 1) % 3), Some(true));
    assert_eq!(read(&mut world, leader), None);
    world.nodes[leader].is_apply_stalled = false;
    assert_eq!(read(&mut world, leader), Some(true));
    world.finish_and_check();
}

/// Crashes a follower that has ingested a file after a consistency check, and has flushed neither entry.
fn replay_consistency_check(bug: Option<Bug>) {
    let mut world = World::new(7, 4, bug);
    world.run_until("the first region has a leader", |w| w.leader(b"").is_some());
    world.run_for(60);
    let (leader, _) = world.leader(b"").unwrap();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    world.check_consistency_at(b"");
    world.run_for(50);
    world.ingest_at(middle(), &followers);
    world.run_for(50);
    world.crash(followers[0], 20 * MS);
    world.run_for(200);
    world.check_consistency_at(b"");
    world.run_for(50);
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn replayed_consistency_check_is_skipped() {
    replay_consistency_check(None);
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
#[should_panic(expected = "compute different checksums")]
fn detects_checksum_during_replay() {
    replay_consistency_check(Some(Bug::HashDuringReplay));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn snapshot_is_applied_while_its_region_splits() {
    for seed in 1..=4 {
        let mut world = World::with_leader(seed);
        let (leader, _) = world.leader(b"").unwrap();
        let isolated = (leader + 1) % 3;
        world.isolate(isolated, true, true);
        world.run_for(150);
        world.split_at(&middle());
        world.run_for(150);
        for i in 0..3 {
            let live = world.nodes[i].live.as_ref().unwrap();
            live.engine.flush().unwrap();
            world.truncate_store_logs(i);
        }
        world.run_for(30);
        world.net.blocked_links.clear();
        world.run_until("a snapshot is in flight", |w| w.net.packets.iter().any(|p| p.snapshot.is_some()));
        for register in [30, 70, 130, 170] {
            world.split_at(&register_key(register));
            let steps = world.rng.random_range(0..4);
            (0..steps).for_each(|_| world.step());
        }
        world.run_for(100);
        world.finish_and_check();
        assert!(world.snapshots > 0, "seed {seed}: no snapshot arrived");
    }
}

/// Checks that a follower is sent no further snapshots while it flushes for one. `cause` gets the follower's
/// node, and makes it need a snapshot.
fn check_slow_flush(cause: fn(&mut World, usize)) {
    let mut world = World::with_leader(1);
    let (leader, _) = world.leader(b"").unwrap();
    let slow = (leader + 1) % 3;
    world.nodes[slow].is_region_worker_stalled = true;
    cause(&mut world, slow);
    world.run_until("a snapshot has arrived", |w| w.snapshots > 0);
    // Rejections from before its arrival may still be in flight.
    world.run_for(100);
    let snapshots = world.snapshots;
    world.run_for(200);
    assert_eq!(world.snapshots, snapshots);
    world.nodes[slow].is_region_worker_stalled = false;
    world.finish_and_check();
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn requested_snapshot_is_not_repeated_during_a_slow_flush() {
    check_slow_flush(|world, slow| world.ingest_at(middle(), &[(slow + 1) % 3]));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn follower_keeps_its_leader_in_office_during_a_slow_flush() {
    let mut world = World::with_leader(1);
    let (leader, _) = world.leader(b"").unwrap();
    let slow = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    world.nodes[slow].is_region_worker_stalled = true;
    world.ingest_at(middle(), &[other]);
    world.run_until("a snapshot has arrived", |w| w.snapshots > 0);
    world.isolate(other, true, true);
    let end = world.now + 500 * MS;
    while world.now < end {
        world.step();
        assert_eq!(world.leader(b"").map(|(i, _)| i), Some(leader));
    }
    world.net.blocked_links.clear();
    world.nodes[slow].is_region_worker_stalled = false;
    world.finish_and_check();
}

/// The requested index is not committed, and the next leader cannot commit it without sending the follower an
/// entry.
#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn snapshot_request_of_an_earlier_term_does_not_block_the_quorum() {
    for seed in 1..=8 {
        let mut world = World::with_leader(seed);
        world.clients = 0;
        world.run_until("no operation is pending", |w| !w.is_busy());
        let (leader, region) = world.leader(b"").unwrap();
        let follower = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let applied = |w: &World, i| Some(w.store(i)?.ctx.registry.get(region.id())?.applied_index());
        world.isolate(other, true, true);
        world.nodes[follower].is_apply_stalled = true;
        world.ingest_at(middle(), &[other]);
        world.run_for(50);
        world.net.blocked_links.push((world.nodes[follower].id, world.nodes[leader].id));
        let store = world.store(leader).unwrap();
        let data = WriteData::new(vec![Modify::Put(Cf::Default, "new".into(), "1".into())]);
        store.write(&store.context_for(&region), data).now_or_never();
        world.run_for(5);
        world.nodes[follower].is_apply_stalled = false;
        world.run_until("the leader has stepped down", |w| w.leader(b"").is_none());
        // By then, either of the two may win the election.
        world.run_for(1000);
        world.net.blocked_links.pop();
        let ingested = applied(&world, leader);
        world.run_until("the follower has caught up", |w| applied(w, follower) > ingested);
        world.finish_and_check();
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn snapshot_for_a_truncated_log_is_not_repeated_during_a_slow_flush() {
    check_slow_flush(|world, slow| {
        world.isolate(slow, true, true);
        world.run_for(150);
        for i in 0..3 {
            world.nodes[i].live.as_ref().unwrap().engine.flush().unwrap();
            world.truncate_store_logs(i);
        }
        world.run_for(30);
        world.net.blocked_links.clear();
    });
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn peer_is_replaced_within_one_round() {
    let mut world = World::with_leader(1);
    let (_, region) = world.leader(b"").unwrap();
    let from = region.peers[0];
    let epoch = region.region_epoch.unwrap();
    world.switch_store();
    let spare = &mut world.nodes[3];
    let live = spare.live.as_mut().unwrap();
    // The heartbeats create a peer, destroy it, and create its successor.
    for id in [1001, 1003, 1003] {
        let mut heartbeat = Message { from: from.id, to: id, term: 100, ..Default::default() };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        live.router.step(RaftMessage {
            region_id: region.id,
            from_peer: Some(from),
            to_peer: Some(metapb::Peer { id, store_id: spare.id.get(), ..from }),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: id, ..epoch }),
            message: protobuf::Message::write_to_bytes(&heartbeat).unwrap().into(),
            ..Default::default()
        });
        assert!(live.components.loops.iter_mut().all(|store_loop| store_loop.poll_messages(100)));
        for applier in live.components.appliers.iter_mut().filter(|applier| applier.has_work()) {
            assert!(applier.poll(100));
        }
        while live.components.region_worker.has_work() {
            assert!(live.components.region_worker.run_once());
        }
    }
    live.components.loops.iter_mut().for_each(|store_loop| store_loop.round().unwrap());
    assert_eq!(live.log.hard_state(region.id()).unwrap().map(|state| state.term), Some(100));
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn membership_changes_while_a_peer_is_partitioned() {
    for seed in 1..=4 {
        let mut world = World::with_leader(seed);
        let (leader, region) = world.leader(b"").unwrap();
        let isolated = (leader + 1) % 3;
        world.isolate(isolated, seed % 2 == 0, true);
        let added =
            metapb::Peer { id: world.pd.alloc_id(), store_id: world.nodes[3].id.get(), ..Default::default() };
        let removed = *region.peers.iter().find(|p| p.store_id() == world.nodes[isolated].id).unwrap();
        world.must_change_peer(&register_key(0), AddLearnerNode, added);
        world.must_change_peer(&register_key(0), AddNode, added);
        world.must_change_peer(&register_key(0), RemoveNode, removed);
        world.run_for(50);
        world.net.blocked_links.clear();
        world.run_until("the isolated peer is destroyed", |w| {
            w.store(isolated).is_some_and(|s| s.regions().is_empty())
        });
        world.finish_and_check();
    }
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn regions_merge_while_their_leaders_change() {
    let mut merged = 0;
    for seed in 1..=6 {
        let mut world = World::with_two_regions(seed);
        let source = register_key(LEFT);
        let target = register_key(RIGHT);
        for _ in 0..3 {
            world.merge_into(&source, &target);
            let steps = world.rng.random_range(0..12);
            (0..steps).for_each(|_| world.step());
            for key in [&source, &target] {
                let to = world.rng.random_range(0..3);
                world.transfer_to(key, to);
            }
            if seed % 2 == 0
                && let Some((leader, _)) = world.leader(&source)
            {
                world.crash(leader, 120 * MS);
            }
            world.run_for(150);
        }
        world.finish_and_check();
        merged += u64::from(world.region_id(&source) == world.region_id(&target));
    }
    assert!(merged > 2, "only {merged} of 6 merges completed");
}

/// Runs a fixed scenario with every kind of operation, optionally crashing at crash point `crash_at`. Also
/// returns the number of crash points passed before the faults are healed.
pub(super) fn mixed_scenario(seed: u64, crash_at: Option<u64>) -> (World, u64) {
    let mut world = World::with_two_regions(seed);
    let before = sim_hooks::crash_points_passed();
    sim_hooks::crash_in(crash_at);
    world.merge_into(&register_key(LEFT), &register_key(RIGHT));
    world.run_for(100);
    let (leader, region) = world.leader(b"").map_or((0, None), |(i, r)| (i, Some(r)));
    if let Some(region) = region {
        let peer =
            metapb::Peer { id: world.pd.alloc_id(), store_id: world.nodes[3].id.get(), ..Default::default() };
        world.propose_conf_change(leader, &region, vec![(AddLearnerNode, peer)]);
    }
    (0..4).for_each(|i| world.truncate_store_logs(i));
    world.run_for(100);
    world.split_at(&register_key(70));
    world.run_for(60);
    world.transfer_to(&register_key(LEFT), (leader + 1) % 3);
    let removed = world.leader(&register_key(RIGHT)).and_then(|(i, region): (usize, Arc<metapb::Region>)| {
        let id = world.nodes[i].id;
        let peer =
            region.peers.iter().find(|p| p.store_id() != id && p.role() == PeerRole::Voter).copied()?;
        Some((i, region, peer))
    });
    if let Some((i, region, peer)) = removed {
        world.propose_conf_change(i, &region, vec![(RemoveNode, peer)]);
    }
    world.run_for(150);
    let crash_points = sim_hooks::crash_points_passed() - before;
    world.finish_and_check();
    (world, crash_points)
}
