//! Switches a large INSERT or LOAD DATA into an empty table to a bulk load, which bypasses the transaction
//! (see `bulk::load`).

use super::{InsertCounts, Inserter, NewRow, dml};
use crate::bulk::load::{BulkLoad, LoadOutcome, OnDuplicate};
use rutile_client::LockWait;
use rutile_error::Result;
use rutile_planner::context::FastPath;
use rutile_planner::plan::{InsertPlan, InsertSource};

/// Minimum number of rows for a bulk load. For fewer, a transaction is as fast.
const ROWS_MIN: u64 = 16_384;
/// Transaction size at which a bulk load starts regardless of the row count.
const BYTES_MIN: usize = 32 << 20;

/// Whether a statement's rows are written by a transaction or a bulk load.
pub(super) enum BulkLoadState {
    /// The statement cannot use a bulk load.
    Disabled,
    /// The rows go through the transaction so far.
    Pending,
    /// A bulk load is in progress.
    Active(Box<BulkLoad>),
}

impl BulkLoadState {
    pub fn for_plan(plan: &InsertPlan) -> BulkLoadState {
        // Triggers, and resolving conflicts with existing rows, need a transaction.
        let needs_transaction =
            !plan.table.triggers.is_empty() || plan.replace || !plan.on_duplicate.is_empty();
        // The replication job loads ranges with LOAD DATA, and applies the log with INSERT.
        let applies_log = plan.table.is_unpublished && !matches!(plan.source, InsertSource::File(_));
        if needs_transaction || applies_log { BulkLoadState::Disabled } else { BulkLoadState::Pending }
    }
}

impl Inserter<'_> {
    /// Starts a bulk load if there are many rows and the table was empty, or if the table is unpublished.
    pub(super) async fn begin_load(&mut self) -> Result<()> {
        if !matches!(self.load, BulkLoadState::Pending) || !self.ctx.allows(FastPath::BulkLoad) {
            return Ok(());
        }
        let bytes = self.ctx.txn.active_transaction().map_or(0, |txn| txn.size_bytes());
        if self.counts.inserted < ROWS_MIN && bytes < BYTES_MIN && !self.plan.table.is_unpublished {
            return Ok(());
        }
        let load = Box::pin(BulkLoad::begin(&self.plan.table, self.eval, &self.exec.statement)).await?;
        if load.is_some() {
            self.writer.references.remember_parents();
        }
        self.load = load.map_or(BulkLoadState::Disabled, |load| BulkLoadState::Active(Box::new(load)));
        Ok(())
    }

    pub(super) async fn load_rows(&mut self, new_rows: Vec<NewRow>) -> Result<()> {
        // The rows cannot be undone, so they are never written tentatively.
        self.writer.set_lock_wait(LockWait::TimeoutMs(self.ctx.settings.lock_wait_timeout_ms));
        self.writer.references.begin_chunk();
        let mut rows = new_rows.into_iter();
        loop {
            if self.writer.references.has_parents() && self.writer.needs_prefetch() {
                let next = rows.as_slice().iter().map(|new| (new.row.as_slice(), None)).collect();
                self.writer.prefetch_parents(next).await?;
            }
            let Some(new) = rows.next() else { break };
            self.counts.records += 1;
            if !self.passed_check(self.writer.check_partition(&new.row))?
                || !self.check_view(&new.row).await?
            {
                continue;
            }
            let checked = self.writer.check_new_row(&new.row).await;
            if !self.passed_check(checked)? {
                continue;
            }
            self.track_row_id(&new.row);
            self.count_inserted(&new);
            if let BulkLoadState::Active(load) = &mut self.load {
                load.push(self.counts.records, new.row, new.handle).await?;
            }
        }
        self.writer.finish().await?;
        self.ctx.spill_writes().await
    }

    /// Returns whether a row passed a check. Under IGNORE, a failing row is skipped with a warning.
    pub(super) fn passed_check(&self, checked: Result<()>) -> Result<bool> {
        if self.plan.ignore { dml::ignore_violation(self.eval, checked) } else { checked.map(|()| true) }
    }

    /// Finishes the bulk load, if any, and makes its rows visible.
    pub(super) async fn finish_load(&mut self) -> Result<()> {
        let BulkLoadState::Active(load) = std::mem::replace(&mut self.load, BulkLoadState::Disabled) else {
            return Ok(());
        };
        Box::pin(self.publish_load(*load)).await
    }

    async fn publish_load(&mut self, load: BulkLoad) -> Result<()> {
        let on_duplicate = if self.plan.ignore { OnDuplicate::Skip } else { OnDuplicate::Fail };
        let mut staged = match load.finish(on_duplicate).await? {
            LoadOutcome::Done { skipped } => {
                self.counts.inserted -= skipped;
                self.ctx.effects.sub_affected(skipped);
                return Ok(());
            }
            LoadOutcome::Fallback(staging) => staging,
        };
        // The rows are rewritten in the transaction and counted again. The record count, which includes
        // skipped rows, is preserved.
        let before = std::mem::take(&mut self.counts);
        self.ctx.effects.sub_affected(before.inserted);
        loop {
            let rows = staged.next().await?;
            if rows.is_empty() {
                break;
            }
            let to_new_row = |(row, handle)| NewRow { row, handle, generated: None, source: Vec::new() };
            let new_rows = rows.into_iter().map(to_new_row).collect();
            self.write_in_transaction(new_rows).await?;
        }
        self.counts = InsertCounts { records: before.records, ..std::mem::take(&mut self.counts) };
        Ok(())
    }
}
