//! Handling of a Raft `Ready`: persist, send, apply, in that order. A leader sends while it persists, and
//! entries persisted in an earlier round are applied without waiting for the current one.

use raft::Ready;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use rutile_kv_engine::{RaftLogBatch, Result};
use rutile_proto::ids::{PeerId, RegionId};

use super::{APPEND_SIZE_BYTES_MAX, Peer};
use crate::context::StoreContext;
use crate::messages::{ApplyTask, Callback, SnapshotTask};
use crate::metrics;

/// The work that remains for a peer after the round's log write.
pub(crate) struct PendingReady {
    pub(crate) region_id: RegionId,
    ready: Ready,
    snapshot: Option<SnapshotTask>,
    /// The peer is a leader whose followers must acknowledge its new entries.
    pub(crate) replicates: bool,
}

impl PendingReady {
    /// Returns whether the peer can advance before the write completes.
    pub(crate) fn can_write_async(&self) -> bool {
        self.snapshot.is_none()
    }
}

/// A `Ready` that the peer has advanced past but that is not yet persisted.
pub(crate) struct UnpersistedReady {
    pub(crate) region_id: RegionId,
    number: u64,
    /// Messages that may only be sent once the `Ready` is persisted.
    messages: Vec<Message>,
}

impl Peer {
    /// Adds the state to persist to the round's batch. Returns the remaining work and whether a sync is
    /// required.
    pub(crate) fn begin_ready(
        &mut self,
        ctx: &StoreContext,
        batch: &mut RaftLogBatch,
    ) -> Result<Option<(PendingReady, bool)>> {
        if self.applying_snapshot.is_some() || self.is_fenced() {
            return Ok(None);
        }
        self.on_applied();
        self.wake_others(ctx);
        self.send_queued_reads();
        if !self.raft.has_ready() {
            self.update_lease();
            return Ok(None);
        }
        let mut ready = self.raft.ready();
        self.on_prepares_committed(ready.committed_entries());
        self.on_splits_committed(ready.committed_entries());
        self.update_lease();
        // A leader replicates in parallel with its own write (raft thesis, 10.2.1).
        self.send(ctx, ready.take_messages());
        if ready.ss().is_some() || ready.hs().is_some_and(|hs| hs.term != self.handle.delegate().term) {
            self.on_role_changed(ctx);
            if !self.is_leader {
                self.fail_reads();
            }
        }
        let snapshot = self.persist_snapshot(ctx, batch, &ready)?;
        if snapshot.is_none() {
            // Raft only returns committed entries that are already persisted locally.
            self.schedule_apply(ctx, ready.take_committed_entries());
        }
        let entries = ready.take_entries();
        let replicates = self.is_leader && !entries.is_empty() && !self.is_only_voter();
        batch.append(self.region.id(), &entries)?;
        self.raft.mut_store().append(entries);
        if let Some(state) = ready.hs() {
            batch.put_hard_state(self.region.id(), state)?;
            let state = state.clone();
            self.raft.mut_store().set_hard_state(state);
        }
        let sync = ready.must_sync();
        Ok(Some((PendingReady { region_id: self.region.id(), ready, snapshot, replicates }, sync)))
    }

    /// Advances Raft while the round is written asynchronously.
    pub(crate) fn advance_async(&mut self, pending: PendingReady) -> UnpersistedReady {
        assert!(
            pending.can_write_async(),
            "region {} received a snapshot during an asynchronous log write",
            self.region.id()
        );
        let mut ready = pending.ready;
        let number = ready.number();
        let messages = ready.take_persisted_messages();
        let read_states = ready.take_read_states();
        self.raft.advance_append_async(ready);
        if !read_states.is_empty() {
            self.on_read_states(read_states);
        }
        UnpersistedReady { region_id: self.region.id(), number, messages }
    }

    /// Completes a `Ready` that has been persisted.
    pub(crate) fn on_persisted(&mut self, ctx: &StoreContext, written: UnpersistedReady) {
        self.raft.on_persist_ready(written.number);
        self.send(ctx, written.messages);
    }

    /// Completes a `Ready` after the round's write: sends the messages that waited for it and schedules
    /// the committed entries. Returns whether Raft has more work.
    pub(crate) fn finish_ready(&mut self, ctx: &StoreContext, pending: PendingReady) -> bool {
        let mut ready = pending.ready;
        self.send(ctx, ready.take_persisted_messages());
        let read_states = ready.take_read_states();
        let mut committed = ready.take_committed_entries();
        let mut light = self.raft.advance_append(ready);
        self.on_prepares_committed(light.committed_entries());
        self.on_splits_committed(light.committed_entries());
        self.update_lease();
        self.send(ctx, light.take_messages());
        committed.extend(light.take_committed_entries());
        if let Some(task) = pending.snapshot {
            self.begin_snapshot(ctx, task, committed);
            return false;
        }
        self.schedule_apply(ctx, committed);
        if !read_states.is_empty() {
            self.on_read_states(read_states);
        }
        self.send_queued_reads();
        self.raft.has_ready()
    }

    /// Queues committed entries, which the store thread collects in its round.
    pub(super) fn schedule_apply(&mut self, ctx: &StoreContext, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        let Some(last) = entries.last() else { return };
        assert!(
            first.index == self.last_applying_index + 1,
            "region {} commits entry {} after {}",
            self.region.id(),
            first.index,
            self.last_applying_index
        );
        self.last_applying_index = last.index;
        let (callbacks, newest) = self.take_callbacks(&entries);
        if callbacks.iter().any(|(_, callback)| matches!(callback, Callback::Admin(_))) {
            self.raft.skip_bcast_commit(true);
        }
        if let Some(proposed_at) = newest {
            metrics::COMMIT_SECONDS.observe(ctx.clock.now().saturating_sub(proposed_at).as_secs_f64());
        }
        let conf_changes = entries.iter().filter(|e| e.get_entry_type() != EntryType::EntryNormal);
        self.applying_conf_changes.extend(conf_changes.map(|e| e.index));
        crash_point!("raftstore::apply::before_send");
        let backlog_guard = Some(ctx.backlog.add(&entries));
        let queued_at = std::time::Instant::now();
        let task = ApplyTask { region_id: self.region.id(), entries, callbacks, queued_at, backlog_guard };
        self.committed.push(task);
    }

    fn send(&mut self, ctx: &StoreContext, messages: Vec<Message>) {
        for mut message in join_appends(messages) {
            crash_point!("raftstore::send::before");
            self.assert_lease_rules(ctx, &message);
            let kind = message.get_msg_type();
            let to = message.to;
            // The leader resumes probing once a snapshot is delivered, and would answer a rejection with
            // another one. If Raft refuses the snapshot, the next heartbeat or append leads to a new
            // rejection.
            if message.reject
                && kind == MessageType::MsgAppendResponse
                && self.snapshot_in_progress().is_some()
            {
                continue;
            }
            if kind == MessageType::MsgTimeoutNow {
                // The target campaigns only while it lacks this entry.
                message.index = self.lease_barrier;
            }
            let Some(mut message) = self.to_raft_message(&message) else { continue };
            let disk_level = match kind {
                MessageType::MsgAppend => {
                    ctx.disk.region_level(ctx.store_id, &self.region, &self.handle.followers).0
                }
                _ => ctx.disk.level(),
            };
            message.disk_level = disk_level as u32;
            metrics::RAFT_MESSAGES_SENT.inc();
            if kind != MessageType::MsgSnapshot {
                ctx.transport.send(message);
            } else if let Some(source) = self.raft.mut_store().take_snapshot(PeerId(to)) {
                ctx.transport.send_snapshot(message, source);
            }
        }
    }
}

/// Coalesces contiguous appends to the same peer, which many proposals in one round produce.
fn join_appends(messages: Vec<Message>) -> Vec<Message> {
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    // For each peer: the position of its last message and the size of that message's entries.
    let mut last: Vec<(u64, usize, usize)> = Vec::new();
    for mut message in messages {
        let size: usize = message.entries.iter().map(|e| e.data.len() + e.context.len()).sum();
        let position = last.iter().position(|(to, ..)| *to == message.to);
        if let Some((_, before, bytes)) = position.map(|at| &mut last[at])
            && *bytes + size <= APPEND_SIZE_BYTES_MAX
            && is_contiguous(&joined[*before], &message)
        {
            let before = &mut joined[*before];
            before.commit = before.commit.max(message.commit);
            before.mut_entries().extend(message.take_entries());
            *bytes += size;
            continue;
        }
        let last_sent = (message.to, joined.len(), size);
        match position {
            Some(index) => last[index] = last_sent,
            None => last.push(last_sent),
        }
        joined.push(message);
    }
    joined
}

/// Returns whether the append `after` starts exactly where `before` ends.
fn is_contiguous(before: &Message, after: &Message) -> bool {
    let is_append = |m: &Message| m.get_msg_type() == MessageType::MsgAppend;
    let (end, term) = match before.entries.last() {
        Some(entry) => (entry.index, entry.term),
        None => (before.index, before.log_term),
    };
    is_append(before)
        && is_append(after)
        && before.term == after.term
        && (after.index, after.log_term) == (end, term)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(to: u64, index: u64, log_term: u64, entries: &[(u64, u64)]) -> Message {
        let mut message = Message { to, term: 9, index, log_term, commit: index, ..Default::default() };
        message.set_msg_type(MessageType::MsgAppend);
        let entry = |(index, term): &(u64, u64)| Entry { index: *index, term: *term, ..Default::default() };
        message.set_entries(entries.iter().map(entry).collect::<Vec<_>>().into());
        message
    }

    fn shape(messages: &[Message]) -> Vec<(u64, u64, u64, Vec<u64>)> {
        let entries = |m: &Message| m.entries.iter().map(|e| e.index).collect();
        messages.iter().map(|m| (m.to, m.index, m.commit, entries(m))).collect()
    }

    #[test]
    fn only_contiguous_appends_are_joined() {
        let rounds = vec![
            append(2, 5, 8, &[(6, 9)]),
            append(3, 4, 8, &[(5, 8), (6, 9)]),
            append(2, 6, 9, &[(7, 9)]),
            append(3, 6, 9, &[(7, 9)]),
            append(2, 7, 9, &[]),
        ];
        let joined = join_appends(rounds);
        assert_eq!(shape(&joined), [(2, 5, 7, vec![6, 7]), (3, 4, 6, vec![5, 6, 7])]);
        // The follower rejected an append and is sent earlier entries. Joined to the empty message, they
        // would appear at the wrong index.
        let retried = vec![append(2, 20, 9, &[]), append(2, 18, 9, &[(19, 9), (20, 9)])];
        assert_eq!(shape(&join_appends(retried)), [(2, 20, 20, vec![]), (2, 18, 18, vec![19, 20])]);
        let other_term = vec![append(2, 5, 8, &[(6, 8)]), append(2, 6, 9, &[(7, 9)])];
        assert_eq!(join_appends(other_term).len(), 2);
        let mut heartbeat = append(2, 6, 9, &[]);
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        let interleaved = vec![append(2, 5, 9, &[(6, 9)]), heartbeat, append(2, 6, 9, &[(7, 9)])];
        assert_eq!(join_appends(interleaved).len(), 3);
    }
}
