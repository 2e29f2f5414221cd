//! The committed entries of a peer that its apply thread has not received yet, and the rule for delaying
//! them.

use std::time::{Duration, Instant};

use raft::StateRole;
use raft::eraftpb::{Entry, EntryType};

use super::Peer;
use crate::command::KIND_WRITE;
use crate::context::StoreContext;
use crate::messages::{ApplyMsg, ApplyTask};

/// More entries than this are not delayed, because they make a large enough batch.
const DELAYED_BYTES_MAX: usize = 256 << 10;
/// After a read, a follower delays nothing for this many times the longest delay.
const DELAYS_AFTER_READ: u32 = 8;

/// Committed entries in log order.
#[derive(Default)]
pub(super) struct CommittedEntries {
    tasks: Vec<ApplyTask>,
    bytes: usize,
    /// An entry has a callback, or is not a plain write.
    is_urgent: bool,
    /// Nothing is delayed before this time, by the store's clock.
    eager_until: Duration,
}

impl CommittedEntries {
    pub(super) fn push(&mut self, task: ApplyTask) {
        self.bytes += task.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.is_urgent |= !task.callbacks.is_empty() || !task.entries.iter().all(is_plain_write);
        self.tasks.push(task);
    }
}

/// Returns whether an entry only changes keys.
fn is_plain_write(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryNormal && entry.data.first() == Some(&KIND_WRITE)
}

impl Peer {
    /// Returns whether the peer has committed entries that its apply thread has not received.
    pub(crate) fn has_committed(&self) -> bool {
        !self.committed.tasks.is_empty()
    }

    /// Returns whether the committed entries may be delayed: no request needs them, or is likely to.
    pub(crate) fn may_delay_apply(&mut self, ctx: &StoreContext) -> bool {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Follower || raft.leader_id == raft::INVALID_ID {
            return false;
        }
        let now = ctx.clock.now();
        if self.handle.take_replica_read() || !self.reads.is_empty() {
            self.committed.eager_until = now + ctx.apply_delay_max() * DELAYS_AFTER_READ;
        }
        now >= self.committed.eager_until
            && !self.committed.is_urgent
            && self.committed.bytes <= DELAYED_BYTES_MAX
            && !self.is_merging()
            && self.snapshot_in_progress().is_none()
    }

    /// Moves the committed entries to the end of `tasks`, which the caller must send before anything else
    /// happens to the peer.
    pub(crate) fn take_committed(&mut self, tasks: &mut Vec<ApplyTask>) {
        let queued_at = Instant::now();
        tasks.extend(self.committed.tasks.drain(..).map(|task| ApplyTask { queued_at, ..task }));
        self.committed.bytes = 0;
        self.committed.is_urgent = false;
    }

    /// Sends the committed entries at once, so that they precede the next message to the apply thread.
    pub(super) fn send_committed(&mut self, ctx: &StoreContext) {
        let mut tasks = Vec::new();
        self.take_committed(&mut tasks);
        if !tasks.is_empty() {
            let _ = ctx.apply_sender(self.region.id()).send(ApplyMsg::Apply(tasks));
        }
    }
}
