//! Switches a large INSERT or LOAD DATA into an empty table to a bulk load, which bypasses the transaction
//! (see `bulk::load`).

use super::{Counts, Inserter, NewRow, dml};
use crate::bulk::load::{Load, Loaded, OnTwin};
use rutile_error::Result;
use rutile_planner::plan::InsertPlan;

/// Minimum number of rows for a bulk load. For fewer, a transaction is as fast.
const ROWS_MIN: u64 = 16_384;
/// Transaction size at which a bulk load starts regardless of the row count.
const BYTES_MIN: usize = 32 << 20;

/// Whether a statement's rows are written by a transaction or a bulk load.
pub(super) enum Loading {
    /// The statement cannot use a bulk load.
    Never,
    /// The rows go through the transaction so far.
    NotYet,
    /// A bulk load is in progress.
    Begun(Box<Load>),
}

impl Loading {
    pub fn of(plan: &InsertPlan) -> Loading {
        // Resolving conflicts with existing rows needs a transaction.
        if plan.replace || !plan.on_duplicate.is_empty() { Loading::Never } else { Loading::NotYet }
    }
}

impl Inserter<'_> {
    /// Starts a bulk load if there are many rows and the table was empty.
    pub(super) async fn begin_load(&mut self) -> Result<()> {
        if !matches!(self.load, Loading::NotYet) {
            return Ok(());
        }
        let bytes = self.ctx.txn.begun_transaction().map_or(0, |txn| txn.size_bytes());
        if self.counts.inserted < ROWS_MIN && bytes < BYTES_MIN {
            return Ok(());
        }
        let load = Load::begin(&self.plan.table, self.eval, &self.exec.statement).await?;
        self.load = load.map_or(Loading::Never, |load| Loading::Begun(Box::new(load)));
        Ok(())
    }

    pub(super) async fn load_rows(&mut self, news: Vec<NewRow>) -> Result<()> {
        for new in news {
            self.counts.records += 1;
            if !self.stays(self.writer.check_partition(&new.row))?
                || !self.meets_view(&new.row).await?
                || !self.stays(self.writer.check_conditions(&new.row))?
            {
                continue;
            }
            self.count_inserted(&new);
            if let Loading::Begun(load) = &mut self.load {
                load.push(self.counts.records, new.row, new.handle).await?;
            }
        }
        Ok(())
    }

    /// Returns whether a row passed a check. Under IGNORE, a failing row is skipped with a warning.
    fn stays(&self, checked: Result<()>) -> Result<bool> {
        match self.plan.ignore {
            true => dml::ignore_violation(self.eval, checked),
            false => checked.map(|()| true),
        }
    }

    /// Finishes the bulk load, if any, and makes its rows visible.
    pub(crate) async fn finish_load(&mut self) -> Result<()> {
        let Loading::Begun(load) = std::mem::replace(&mut self.load, Loading::Never) else { return Ok(()) };
        let on_twin = if self.plan.ignore { OnTwin::Skip } else { OnTwin::Fail };
        let mut aside = match load.finish(on_twin).await? {
            Loaded::Done { skipped } => {
                self.counts.inserted -= skipped;
                self.ctx.effects.take_affected(skipped);
                return Ok(());
            }
            Loaded::Refused(aside) => aside,
        };
        // The rows are rewritten in the transaction and counted again. The record count, which includes
        // skipped rows, is preserved.
        let before = std::mem::take(&mut self.counts);
        self.ctx.effects.take_affected(before.inserted);
        loop {
            let rows = aside.next().await?;
            if rows.is_empty() {
                break;
            }
            let ready =
                |(row, handle)| NewRow { row, handle, generated: None, given: None, source: Vec::new() };
            let news = rows.into_iter().map(ready).collect();
            self.write_in_transaction(news).await?;
        }
        self.counts = Counts { records: before.records, ..std::mem::take(&mut self.counts) };
        Ok(())
    }
}
