//! DELETE from one or several tables.

use super::candidates::Candidates;
use crate::dml;
use crate::operator::ExecContext;
use crate::writer::TableWriter;
use rutile_catalog::table::{Handle, Row, constraint};
use rutile_error::Result;
use rutile_planner::plan::DeletePlan;

/// Runs a DELETE and records the affected rows in the statement's effects.
///
/// # Errors
///
/// Fails if reading or locking the rows fails, or if a foreign key restricts the deletion.
pub async fn execute(plan: &DeletePlan, ctx: &ExecContext) -> Result<()> {
    let eval = constraint::dml_context(&ctx.eval, plan.ignore);
    let mut candidates = Candidates::open(&plan.reader, &plan.targets, ctx)?;
    while let Some(chunk) = candidates.next().await? {
        ctx.statement.charge_writes()?;
        for (index, target) in plan.targets.iter().enumerate() {
            let rows = chunk.iter().filter_map(|candidate| {
                let handle = candidate.handles[index].as_ref()?;
                Some((dml::target_row(target, &candidate.row).to_vec(), handle.clone()))
            });
            let mut rows: Vec<(Row, Handle)> = rows.collect();
            let mut writer = TableWriter::new(&ctx.statement, &eval, &target.table).await?;
            if dml::may_have_cascaded(plan.targets.len(), &target.table, ctx) {
                rows = writer.reread_rows(rows).await?;
            }
            delete(&rows, &mut writer, plan.ignore, ctx).await?;
        }
    }
    Ok(())
}

async fn delete(
    rows: &[(Row, Handle)],
    writer: &mut TableWriter<'_>,
    ignore: bool,
    ctx: &ExecContext,
) -> Result<()> {
    let mut released_keys = Vec::new();
    for (row, handle) in rows {
        released_keys.extend(writer.unique_entries(row, handle)?);
    }
    writer.lock_released_keys(released_keys).await?;
    if !ignore && !writer.is_self_referencing() {
        for (row, handle) in rows {
            writer.delete(row, handle)?;
        }
        ctx.statement.effects.add_affected(rows.len() as u64);
        return writer.apply_referential_actions().await;
    }
    let txn = ctx.statement.txn.transaction_for(writer.table().id).await?;
    for (row, handle) in rows {
        // A cascade from an earlier row may have deleted or changed this one.
        let row = match writer.is_self_referencing() {
            true => writer.get_row(handle, row).await?,
            false => Some(row.clone()),
        };
        let Some(row) = row else { continue };
        let savepoint = txn.savepoint();
        writer.delete(&row, handle)?;
        let result = writer.apply_referential_actions().await;
        if !ignore {
            result?;
        } else if !dml::ignore_violation(writer.eval(), result)? {
            txn.rollback_to(savepoint);
            continue;
        }
        ctx.statement.effects.add_affected(1);
    }
    Ok(())
}
