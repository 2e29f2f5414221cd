//! Transactions of any size: the write buffer and the key locks [spill](crate::spill) to local disk.
//!
//! A transaction that has spilled is *large*. The stores see no difference until its commit, which is a
//! two-phase commit in chunks. The transaction charges what stays in memory to [its
//! budget](crate::TxnOptions::memory_budget).
//!
//! After a failed read of a spill file, every operation but a rollback fails. A failed write only fails its
//! caller.

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::txn::context::TxnContext;
use crate::txn::membuffer::TakenWrites;
use crate::txn::state::TxnState;

/// Spills all writes and key locks now, if [`TxnOptions::spill`](crate::TxnOptions::spill) is set.
/// Cancel-safe.
///
/// # Errors
///
/// Returns `Error::Spill` if a spill file cannot be written, which leaves the transaction intact.
pub(super) fn spill(txn: &TxnContext) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let Some(config) = &txn.options().spill else { return Ok(()) };
        let runner = txn.with_state(|state| {
            state.flush(config);
            let runner = state.spill.job_runners.upgrade().unwrap_or_default();
            state.spill.job_runners = Arc::downgrade(&runner);
            runner
        });
        while let Some(job) = txn.with_state(|state| state.next_job(config)) {
            let done = job.run().await?;
            txn.with_state(|state| state.install(done, config));
        }
        drop(runner);
        txn.with_state(|state| state.update_charge(config));
        Ok(())
    })
}

/// Spills before the commit, if the memory usage calls for it. A full disk fails the commit only if it has
/// private keys, because the transaction's own runs may stay in memory.
pub(super) async fn spill_before_commit(txn: &TxnContext) -> Result<()> {
    settle_private_keys(txn).await?;
    let Some(config) = &txn.options().spill else { return Ok(()) };
    if txn.with_state(|state| state.update_charge(config)) {
        drop(spill(txn).await);
    }
    txn.check_spill()
}

/// Takes the writes to private keys out of `state`. A large transaction is flushed first.
pub(super) fn take_private_writes(txn: &TxnContext, state: &mut TxnState) -> TakenWrites {
    if let Some(config) = txn.options().spill.as_ref().filter(|_| state.is_large()) {
        state.flush(config);
    }
    let range: Option<&KeyRange> = txn.core().private.as_ref().map(|private| private.range());
    range.map(|range| state.buffer.take(range)).unwrap_or_default()
}

/// Settles the earlier commits to private keys if this transaction has private writes too. On a full disk
/// this fails, so that the pending commits cannot pile up in memory.
pub(super) async fn settle_private_keys(txn: &TxnContext) -> Result<()> {
    let Some(private) = txn.core().private.as_ref().filter(|private| !private.is_settled()) else {
        return Ok(());
    };
    if txn.with_buffer(|buffer| buffer.has_writes_in(private.range(), buffer.savepoint())) {
        Box::pin(private.settle()).await?;
    }
    Ok(())
}
