//! DELETE from one or several tables.

use rutile_client::LockWait;
use rutile_expr::EvalContext;

use super::candidates::{Candidate, Candidates};
use crate::dml;
use crate::dml::triggers;
use crate::operator::ExecContext;
use crate::operator::scan::point_get::Guess;
use crate::writer::TableWriter;
use rutile_error::Result;
use rutile_parser::ast::TriggerEvent;
use rutile_planner::plan::physical::PointGet;
use rutile_planner::plan::{DeletePlan, DmlTarget};
use rutile_schema::table::constraint;

/// Runs a DELETE and records the affected rows in the statement's effects.
///
/// # Errors
///
/// Fails if reading or locking the rows fails, or if a foreign key restricts the deletion.
pub async fn execute(plan: &DeletePlan, ctx: &ExecContext) -> Result<()> {
    if let Some(rows) = &plan.expired {
        return Box::pin(dml::expire::delete(&plan.targets[0].table, rows, ctx)).await;
    }
    let eval = constraint::dml_context(&ctx.eval, plan.ignore);
    if let Some((get, target)) = Guess::applies_to(&plan.reader, &plan.targets, ctx)
        && target.table.indexes.iter().any(|index| !target.table.is_clustered(index))
    {
        Box::pin(lock_predicted(target, get, ctx, &eval)).await?;
    }
    let mut candidates = Candidates::open(&plan.reader, &plan.targets, false, ctx)?;
    candidates.skip_decoding(&plan.unread_columns, ctx);
    while let Some(chunk) = candidates.next().await? {
        ctx.statement.spill_writes().await?;
        let result = delete_chunk(plan, ctx, &eval, &chunk, candidates.source.lock_wait()).await;
        candidates.source.finish_chunk(result).await?;
    }
    ctx.statement.take_postponed_locks().await
}

/// Locks a row that is addressed by key together with its index entries, if its value can be guessed.
async fn lock_predicted(
    target: &DmlTarget,
    get: &PointGet,
    ctx: &ExecContext,
    eval: &EvalContext,
) -> Result<()> {
    let Some(guess) = Guess::new(get, ctx) else { return Ok(()) };
    let writer = TableWriter::new(&ctx.statement, eval, &target.table).await?;
    let entries = writer.locks_of_delete(dml::target_row(target, &guess.row), &guess.handle);
    guess.lock_with(entries.unwrap_or_default()).await
}

/// Deletes the rows of a chunk from all targets.
async fn delete_chunk(
    plan: &DeletePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    chunk: &[Candidate],
    wait: LockWait,
) -> Result<()> {
    for (index, target) in plan.targets.iter().enumerate() {
        let mut writer = TableWriter::new(&ctx.statement, eval, &target.table).await?;
        writer.set_lock_wait(wait);
        writer.postpone_entry_locks();
        let may_have_cascaded = dml::may_have_cascaded(plan.targets.len(), &target.table, ctx);
        let one_by_one = plan.ignore
            || !target.table.triggers.is_empty()
            || writer.is_self_referencing()
            || (chunk.len() == 1 && writer.has_children());
        writer
            .prefetch_locators(|_| chunk.iter().filter_map(|row| row.handles[index].clone()).collect())
            .await?;
        for candidate in chunk {
            let Some(handle) = &candidate.handles[index] else { continue };
            let (row, current);
            if may_have_cascaded {
                // A cascade from an earlier row may have deleted or changed this row.
                current = writer.current_row(dml::target_row(target, &candidate.row), handle)?;
                let Some(current) = &current else { continue };
                row = current.as_slice();
            } else {
                row = dml::target_row(target, &candidate.row);
            }
            triggers::before(&ctx.statement, &target.table, TriggerEvent::Delete, row, &mut []).await?;
            let savepoint = writer.txn.savepoint();
            if one_by_one {
                let result = Box::pin(writer.delete_one(row, handle)).await;
                if !plan.ignore {
                    result?;
                } else if !dml::ignore_violation(eval, result)? {
                    writer.undo_row(savepoint);
                    continue;
                }
            } else {
                writer.delete(row, handle).await?;
            }
            ctx.statement.effects.add_affected(1);
            triggers::after(&ctx.statement, &target.table, TriggerEvent::Delete, row, &[]).await?;
        }
        writer.finish().await?;
        writer.apply_referential_actions().await?;
    }
    Ok(())
}
