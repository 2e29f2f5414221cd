//! Transaction control.

use std::sync::atomic::Ordering;

use rutile_error::{Error, Result};
use rutile_executor::context::{IsolationLevel, StatementContext};
use rutile_parser::ast::{Begin, EndTransaction};

use super::{Caller, history, table_locks, tracking};
use crate::transaction::OpenTransaction;
use crate::variables::TrackTransaction;

/// Runs BEGIN or START TRANSACTION.
pub(super) async fn begin(caller: &mut Caller<'_>, begin: &Begin, ctx: &StatementContext) -> Result<()> {
    table_locks::unlock_named_tables(caller).await;
    if let Some(expr) = &begin.as_of {
        caller.txn.next = (None, None);
        let past = history::open(caller, expr, ctx).await?;
        caller.txn.open = Some(OpenTransaction::as_of(past));
        return Ok(());
    }
    let settings = caller.frame.settings();
    let (isolation, read_only) = std::mem::take(&mut caller.txn.next);
    let requested_isolation = isolation;
    let isolation = isolation.unwrap_or(settings.isolation);
    let read_only = begin.read_only.or(read_only).unwrap_or(settings.read_only);
    let open = OpenTransaction::new(settings.optimistic, isolation, read_only, true);
    let mut open = open.read_from(settings.read_from);
    open.join_group(&caller.frame.state.connection);
    if begin.consistent_snapshot {
        // As in InnoDB, no other isolation level keeps a snapshot.
        if isolation == IsolationLevel::RepeatableRead {
            let catalog = &caller.frame.instance().catalog;
            open.pin(catalog, catalog.membership().lease(), &catalog.snapshot(), &caller.frame.locks);
            open.take_snapshot(&caller.frame.client).await?;
        }
        open.activity.read = true;
        open.activity.uses_storage = true;
        open.has_consistent_snapshot = true;
    }
    if settings.track_transaction == TrackTransaction::Characteristics {
        let text = tracking::characteristics(begin, requested_isolation, &open);
        open.set_characteristics(text);
    }
    let txn = open.statement(&caller.frame.client, false);
    caller.frame.state.connection.activity.lock().set_transaction(&txn, ctx.settings.foreign_key_checks);
    caller.txn.open = Some(open);
    Ok(())
}

/// Runs COMMIT or ROLLBACK.
pub(super) async fn end_transaction(
    caller: &mut Caller<'_>,
    end: EndTransaction,
    commit: bool,
) -> Result<()> {
    caller.txn.check_no_xa()?;
    let (chain_default, release_default) = caller.frame.settings().completion;
    let next = caller.txn.open.as_ref().map(OpenTransaction::chained);
    let chains = end.chain.unwrap_or(chain_default);
    let releases = end.release.unwrap_or(release_default);
    caller.frame.statement.is_whole_command &= !chains && !releases;
    if commit {
        commit_open_txn(caller).await?
    } else {
        warn_temporary_tables_not_rolled_back(caller);
        caller.txn.rollback().await?;
    }
    if chains {
        caller.txn.open = next;
    }
    if releases {
        caller.frame.state.is_released.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Warns that ROLLBACK restores the rows of temporary tables but does not undo their creation or removal.
pub(super) fn warn_temporary_tables_not_rolled_back(caller: &Caller<'_>) {
    let Some(open) = &caller.txn.open else { return };
    let (created, dropped) = open.changed_temporary;
    for (changed, warning) in [
        (created, Error::NotCompleteRollbackWithCreatedTempTable),
        (dropped, Error::NotCompleteRollbackWithDroppedTempTable),
    ] {
        if changed {
            caller.frame.warnings.warn(&warning);
        }
    }
}

/// Commits the open transaction, if any.
pub(super) async fn commit_open_txn(caller: &mut Caller<'_>) -> Result<()> {
    caller.txn.check_no_xa()?;
    caller.runner().commit_open(None).await
}
