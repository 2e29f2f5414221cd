//! Locking reads: scans that lock what they examine and return its newest version, as InnoDB's do.
//!
//! One [`LockingReader`] serves every access path, below the scan's filter:
//!
//! | Access | Locks |
//! |---|---|
//! | Complete primary or unique key | The record, or the gap if there is none |
//! | Range | The records and gaps up to the last row that was needed |
//! | Secondary index | As above, and each row, unless a covering index is read with a shared lock |
//!
//! READ COMMITTED locks no gaps and releases the rows that fail the filter. See "Locks Set by Different SQL
//! Statements in InnoDB" in the MySQL manual.

mod entry_filter;
mod phantom_filter;
mod reader;
mod search;
mod semi_consistent;

use std::collections::VecDeque;

use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_client::{AbsentKey, LockOptions, LockWait};

pub(crate) use self::reader::{LockedRows, LockingReader};
use crate::operator::{ExecContext, RowStream};
use rutile_error::Result;
use rutile_planner::plan::logical::{LockClause, LockWaitPolicy};
use rutile_planner::plan::physical::PhysicalPlan;
use rutile_types::scan::PREFIX_LEN;

/// Returns how a locking read waits for the locks of other transactions.
fn lock_wait(clause: LockClause, ctx: &ExecContext) -> LockWait {
    match clause.wait {
        LockWaitPolicy::NoWait => LockWait::NoWait,
        LockWaitPolicy::SkipLocked => LockWait::SkipLocked,
        LockWaitPolicy::Default => LockWait::TimeoutMs(ctx.statement.settings.lock_wait_timeout_ms),
    }
}

/// Returns the options with which a locking read locks single keys.
pub(crate) fn key_options(
    clause: LockClause,
    absent: AbsentKey,
    return_values: bool,
    ctx: &ExecContext,
) -> LockOptions {
    let wait = lock_wait(clause, ctx);
    let shared = !clause.exclusive;
    LockOptions { wait, shared, absent, return_values, before_statement: true }
}

/// Opens a scan node as a locking read. Returns `None` for any other node, for a scan that reads a snapshot,
/// and for a point get that locks its row itself.
///
/// # Errors
///
/// Fails if the scan's keys or limit cannot be evaluated.
pub(crate) fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Option<RowStream>> {
    let Some(mut readers) = LockingReader::for_plan(plan, ctx)? else { return Ok(None) };
    if readers.len() == 1
        && let Some(reader) = readers.pop()
    {
        let batches = futures::stream::try_unfold(reader, |mut reader| async move {
            let Some(batch) = reader.read(usize::MAX).await? else { return Ok(None) };
            reader.keep().await?;
            Ok::<_, rutile_error::Error>(Some((batch, reader)))
        });
        return Ok(Some(batches.boxed()));
    }
    let merge = PartitionMerge {
        desc: readers.first().is_some_and(LockingReader::is_descending),
        remaining: readers.first().map_or(0, LockingReader::remaining),
        partitions: readers.into_iter().map(|reader| (reader, VecDeque::new())).collect(),
        schema: plan.schema.arrow(),
        ctx: ctx.clone(),
    };
    let batches = futures::stream::try_unfold(merge, |mut merge| async move {
        Ok::<_, rutile_error::Error>(merge.next().await?.map(|batch| (batch, merge)))
    });
    Ok(Some(batches.boxed()))
}

/// Merges the rows of several partitions in key order. As in MySQL, a LIMIT leaves one more row locked in
/// each partition.
struct PartitionMerge {
    /// Each partition's reader, and its unreturned rows with their keys.
    partitions: Vec<(LockingReader, VecDeque<(Bytes, RecordBatch)>)>,
    desc: bool,
    remaining: usize,
    schema: SchemaRef,
    ctx: ExecContext,
}

impl PartitionMerge {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let is_limited = self.remaining != usize::MAX || self.ctx.is_limited();
        for (reader, rows) in &mut self.partitions {
            if rows.is_empty()
                && let Some(batch) = reader.read(if is_limited { 1 } else { usize::MAX }).await?
            {
                // Keys are comparable after the partition id prefix.
                let keys = reader.matching_keys().into_iter().map(|key| key.slice(PREFIX_LEN..));
                rows.extend(keys.enumerate().map(|(row, key)| (key, batch.slice(row, 1))));
                reader.keep().await?;
            }
        }
        self.partitions.retain(|(_, rows)| !rows.is_empty());
        let mut merged = Vec::new();
        while self.partitions.iter().all(|(_, rows)| !rows.is_empty()) {
            let order = |a: &usize, b: &usize| self.partitions[*a].1[0].0.cmp(&self.partitions[*b].1[0].0);
            let indexes = 0..self.partitions.len();
            let next = if self.desc { indexes.max_by(order) } else { indexes.min_by(order) };
            let Some(index) = next else { break };
            merged.extend(self.partitions[index].1.pop_front().map(|(_, row)| row));
        }
        if merged.is_empty() {
            return Ok(None);
        }
        if self.remaining != usize::MAX {
            self.remaining -= merged.len().min(self.remaining);
        }
        Ok(Some(concat_batches(&self.schema, &merged)?))
    }
}
