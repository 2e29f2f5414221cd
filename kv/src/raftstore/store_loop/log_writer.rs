//! The thread that writes a store thread's raft log while that one goes on: it hears followers, hands what is committed to the apply thread,
//! and sends further entries.
//!
//! Only plain replication overlaps a write: proposals, appends and their answers within one term and epoch. Before anything else, ticks
//! included, the store thread catches up ([`StoreLoop::catch_up_log`]), so that elections, snapshots, splits and merges find all on disk.
//! A round in which no follower is waited for is written by the store thread itself, which saves two wake-ups.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};

use super::StoreLoop;
use crate::engine::{Error, RaftLog, RaftLogBatch, Result};
use crate::metrics;
use crate::raftstore::messages::StoreMsg;
use crate::raftstore::peer::Unwritten;

/// One synced write at a time.
#[derive(Default)]
pub(super) struct LogWriter {
    /// Without a thread, as in the simulation, a batch is written when it is waited for.
    thread: Option<(Sender<RaftLogBatch>, Receiver<Result<()>>)>,
    deferred: Option<RaftLogBatch>,
    /// Who waits for the write that is under way.
    writing: Option<Vec<Unwritten>>,
    /// Who waits for the store thread's batch.
    pub(super) next: Vec<Unwritten>,
}

impl LogWriter {
    /// Whether raft has handed something over that is not known to be on disk.
    pub(super) fn is_busy(&self) -> bool {
        self.writing.is_some() || !self.next.is_empty()
    }
}

fn write(log: &RaftLog, batch: &mut RaftLogBatch, sync: bool) -> Result<()> {
    if batch.is_empty() {
        return Ok(());
    }
    edge!("raftstore::persist::before");
    let start = Instant::now();
    log.write(batch, sync && !planted!(AnswerBeforeSync))?;
    metrics::RAFT_LOG_WRITE_SECONDS.observe(start.elapsed().as_secs_f64());
    edge!("raftstore::persist::after");
    Ok(())
}

fn gone() -> Error {
    Error::RaftLog("the log writer has ended".to_owned())
}

impl StoreLoop {
    /// What the writer's thread runs. It ends with this loop.
    pub(crate) fn log_writer(&mut self) -> impl FnOnce() + Send + use<> {
        let ((batches, taken), (tell, results)) = (bounded(1), bounded(1));
        self.writer.thread = Some((batches, results));
        let (ctx, index) = (Arc::clone(&self.ctx), self.index);
        move || {
            for mut batch in taken {
                let _ = tell.send(write(&ctx.raft_log, &mut batch, true));
                let _ = ctx.stores[index].send(StoreMsg::Written);
            }
        }
    }

    /// Has the batch written, unless it has to wait for the one before.
    pub(super) fn write_behind(&mut self) -> Result<()> {
        if self.writer.writing.is_some() {
            return Ok(());
        }
        if !std::mem::take(&mut self.sync) {
            return self.write_all();
        }
        let batch = std::mem::replace(&mut self.batch, self.ctx.raft_log.batch());
        self.writer.writing = Some(std::mem::take(&mut self.writer.next));
        match &self.writer.thread {
            Some((batches, _)) => batches.send(batch).map_err(|_| gone())?,
            None => {
                self.writer.deferred = Some(batch);
                let _ = self.ctx.stores[self.index].send(StoreMsg::Written);
            }
        }
        Ok(())
    }

    /// Takes note of the end of the write that is under way; without `wait` only if it has ended.
    pub(super) fn end_write(&mut self, wait: bool) -> Result<()> {
        match &self.writer.thread {
            Some((_, results)) if self.writer.writing.is_some() && (wait || !results.is_empty()) => {
                results.recv().map_err(|_| gone())??;
            }
            _ => match self.writer.deferred.take() {
                Some(mut batch) => write(&self.ctx.raft_log, &mut batch, true)?,
                None => return Ok(()),
            },
        }
        let written = self.writer.writing.take().unwrap_or_default();
        self.on_written(written);
        Ok(())
    }

    /// Writes the batch on this thread, behind what is under way.
    pub(super) fn write_all(&mut self) -> Result<()> {
        self.end_write(true)?;
        write(&self.ctx.raft_log, &mut self.batch, std::mem::take(&mut self.sync))?;
        let written = std::mem::take(&mut self.writer.next);
        self.on_written(written);
        Ok(())
    }

    /// Returns when all that raft has handed over is on disk; `false` if the disk has failed.
    pub(super) fn catch_up_log(&mut self) -> bool {
        !self.writer.is_busy()
            || self.watched(Self::write_all).map_err(|error| self.ctx.engine.fail(error)).is_ok()
    }

    fn on_written(&mut self, written: Vec<Unwritten>) {
        for ready in written {
            let region_id = ready.region_id;
            if let Some(peer) = self.peers.get(region_id) {
                peer.on_written(&self.ctx, ready);
                self.mark(region_id);
            }
        }
        self.ctx.transport.flush();
    }
}
