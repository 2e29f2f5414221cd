//! Asynchronous Raft log writer. While it writes, the store thread keeps handling follower responses,
//! scheduling committed entries for apply and sending further entries.
//!
//! Only ordinary replication overlaps a write: proposals, appends and their responses within one term and
//! epoch. Before anything else, including ticks, the store thread waits for the writer
//! (`StoreLoop::wait_for_log`), so elections, snapshots, splits and merges find everything on disk. A round
//! that awaits no follower is written by the store thread itself, which saves two wakeups.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use rutile_base::faults;
use rutile_kv_engine::{Error, RaftLogBatch, Result};

use super::StoreLoop;
use crate::context::StoreContext;
use crate::messages::StoreMsg;
use crate::metrics;
use crate::peer::UnpersistedReady;

/// Handle to the writer, which performs one synced write at a time.
#[derive(Default)]
pub(super) struct LogWriter {
    /// Without a thread, as in the simulation, a batch is written when it is awaited.
    thread: Option<(Sender<RaftLogBatch>, Receiver<Result<()>>)>,
    deferred: Option<RaftLogBatch>,
    /// Readies waiting for the write in progress.
    writing: Option<Vec<UnpersistedReady>>,
    /// Readies waiting for the store thread's current batch.
    pub(super) next: Vec<UnpersistedReady>,
}

impl LogWriter {
    /// Returns whether any `Ready` is not yet known to be persisted.
    pub(super) fn is_busy(&self) -> bool {
        self.writing.is_some() || !self.next.is_empty()
    }
}

fn write(ctx: &StoreContext, batch: &mut RaftLogBatch, sync: bool) -> Result<()> {
    if batch.is_empty() {
        return Ok(());
    }
    crash_point!("raftstore::persist::before");
    let start = Instant::now();
    ctx.raft_log.write(batch, sync && !injected_bug!(AckBeforeSync))?;
    let elapsed = start.elapsed();
    metrics::RAFT_LOG_WRITE_SECONDS.observe(elapsed.as_secs_f64());
    if sync {
        ctx.disk.record_sync(elapsed);
    }
    crash_point!("raftstore::persist::after");
    if sync {
        // Nothing else renews the leases, so a store whose disk hangs loses them.
        ctx.leases.on_synced().into_iter().for_each(|request| ctx.transport.send(request));
    }
    Ok(())
}

fn writer_stopped() -> Error {
    Error::RaftLog("the log writer has stopped".to_owned())
}

impl StoreLoop {
    /// Returns the body of the writer thread, which exits when this loop is dropped.
    pub(crate) fn log_writer(&mut self) -> impl FnOnce() + Send + use<> {
        let (batches, batch_rx) = bounded(1);
        let (result_tx, results) = bounded(1);
        self.writer.thread = Some((batches, results));
        let ctx = Arc::clone(&self.ctx);
        let index = self.index;
        move || {
            for mut batch in batch_rx {
                faults::panic_point("store-log");
                let _ = result_tx.send(write(&ctx, &mut batch, true));
                let _ = ctx.stores[index].send(StoreMsg::LogWritten);
            }
        }
    }

    /// Submits the batch to the writer, unless the previous write is still in progress.
    pub(super) fn submit_write(&mut self) -> Result<()> {
        if self.writer.writing.is_some() {
            return Ok(());
        }
        if !std::mem::take(&mut self.sync) {
            return self.write_all();
        }
        let batch = std::mem::replace(&mut self.batch, self.ctx.raft_log.batch());
        self.writer.writing = Some(std::mem::take(&mut self.writer.next));
        match &self.writer.thread {
            Some((batches, _)) => batches.send(batch).map_err(|_| writer_stopped())?,
            None => {
                self.writer.deferred = Some(batch);
                let _ = self.ctx.stores[self.index].send(StoreMsg::LogWritten);
            }
        }
        Ok(())
    }

    /// Completes the write in progress. Without `wait`, does so only if it has already finished.
    pub(super) fn complete_write(&mut self, wait: bool) -> Result<()> {
        match &self.writer.thread {
            Some((_, results)) if self.writer.writing.is_some() && (wait || !results.is_empty()) => {
                results.recv().map_err(|_| writer_stopped())??;
            }
            _ => match self.writer.deferred.take() {
                Some(mut batch) => write(&self.ctx, &mut batch, true)?,
                None => return Ok(()),
            },
        }
        let written = self.writer.writing.take().unwrap_or_default();
        self.on_persisted(written);
        Ok(())
    }

    /// Writes the batch on this thread, after the write in progress.
    pub(super) fn write_all(&mut self) -> Result<()> {
        self.complete_write(true)?;
        write(&self.ctx, &mut self.batch, std::mem::take(&mut self.sync))?;
        let written = std::mem::take(&mut self.writer.next);
        self.on_persisted(written);
        Ok(())
    }

    /// Waits until every `Ready` is persisted. Returns false if the disk has failed.
    pub(super) fn wait_for_log(&mut self) -> bool {
        !self.writer.is_busy()
            || self.with_stall_tracking(Self::write_all).map_err(|error| self.ctx.engine.fail(error)).is_ok()
    }

    fn on_persisted(&mut self, written: Vec<UnpersistedReady>) {
        for ready in written {
            let region_id = ready.region_id;
            if let Some(peer) = self.peers.get(region_id) {
                peer.on_persisted(&self.ctx, ready);
                self.mark_pending(region_id);
            }
        }
        self.ctx.transport.flush();
    }
}
