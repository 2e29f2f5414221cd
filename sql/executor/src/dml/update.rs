//! UPDATE of one or several tables.

use bytes::Bytes;
use rutile_client::{KeyLock, LockWait};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_expr::ValueCharge;
use rutile_operators::memory_pool::working_bytes;
use rutile_parser::ast::TriggerEvent;
use rutile_planner::plan::physical::PointGet;
use rutile_planner::plan::{Assignment, InsertValue, PhysicalNode, PhysicalPlan, UpdatePlan};
use rutile_schema::model::{HandleKind, IndexInfo};
use rutile_schema::table::constraint::{ColumnSlot, RowContext};
use rutile_schema::table::{Handle, Row, constraint, index};
use rutile_types::Datum;

use super::candidates::{Candidate, Candidates};
use super::source::CHUNK_BYTES;
use crate::context::StatementContext;
use crate::dml;
use crate::dml::triggers;
use crate::operator::ExecContext;
use crate::operator::scan::point_get::{self, Guess};
use crate::writer::cascade::RowChange;
use crate::writer::{TableWriter, is_unchanged};

/// New rows are charged to the memory quota in steps of at least this size.
const CHARGE_BYTES_MIN: usize = 1 << 20;

/// Runs an UPDATE and records the outcome in the statement's effects.
///
/// # Errors
///
/// Fails if reading or locking the rows fails, a value does not fit its column, or a constraint is violated.
pub async fn execute(plan: &UpdatePlan, ctx: &ExecContext) -> Result<()> {
    let eval = constraint::dml_context(&ctx.eval, plan.ignore);
    if let Some((get, _)) = Guess::applies_to(&plan.reader, &plan.targets, ctx)
        && (get.key.index.is_some() || may_change_entries(plan))
    {
        Box::pin(lock_predicted(plan, get, ctx, &eval)).await?;
    }
    let mut candidates =
        Candidates::open(&plan.reader, &plan.targets, reads_all_first(plan, &plan.reader), ctx)?;
    let copied_columns = candidates.skip_decoding(&plan.unread_columns, ctx);
    let mut counts = Counts::default();
    while let Some(chunk) = candidates.next().await? {
        // Uniqueness checks can be deferred to commit only for a single row, as several rows may swap keys.
        let is_single_row = counts.read == 0 && chunk.len() == 1 && candidates.source.is_exhausted();
        let options = WriteOptions { wait: candidates.source.lock_wait(), is_single_row, copied_columns };
        let mut after = counts;
        let result = match ctx.statement.programs {
            None => update_chunk(plan, ctx, &eval, chunk, options, &mut after).await,
            Some(_) => Box::pin(update_one_by_one(plan, ctx, &eval, chunk, options, &mut after)).await,
        };
        if candidates.source.finish_chunk(result).await? {
            counts = after;
        }
    }
    ctx.statement.take_postponed_locks().await?;
    let Counts { matched, changed: changed_rows, .. } = counts;
    ctx.statement.effects.add_affected(if ctx.statement.settings.found_rows {
        matched
    } else {
        changed_rows
    });
    ctx.statement.effects.set_insert_id(eval.assigned_insert_id().unwrap_or(0));
    let warnings = eval.warnings.count();
    ctx.statement.effects.set_info(&[
        ("Rows matched", matched),
        ("Changed", changed_rows),
        ("Warnings", warnings),
    ]);
    Ok(())
}

/// Returns whether an update of one table may change an index entry.
fn may_change_entries(plan: &UpdatePlan) -> bool {
    let table = &plan.targets[0].table;
    let indexes = table.indexes.iter().filter(|index| !table.is_clustered(index));
    indexes.flat_map(|index| &index.columns).any(|part| {
        let column = &table.columns[part.offset];
        column.on_update_now
            || column.generated.is_some()
            || plan.assignments.iter().any(|a| a.column == part.offset)
    })
}

/// Locks a row that is addressed by key together with the keys that depend on it, if its value can be
/// guessed.
async fn lock_predicted(
    plan: &UpdatePlan,
    get: &PointGet,
    ctx: &ExecContext,
    eval: &EvalContext,
) -> Result<()> {
    let Some(guess) = Guess::new(get, ctx) else { return Ok(()) };
    let warning_count = eval.warnings.count();
    // The guess may fail where the actual row does not.
    let following = predict_locks(plan, &guess, ctx, eval).await.unwrap_or_default();
    eval.warnings.truncate(warning_count);
    guess.lock_with(following).await
}

/// Returns the locks that updating a guessed row would take.
async fn predict_locks(
    plan: &UpdatePlan,
    guess: &Guess<'_>,
    ctx: &ExecContext,
    eval: &EvalContext,
) -> Result<Vec<(Bytes, KeyLock)>> {
    let is_repeatable = |assignment: &Assignment| match &assignment.value {
        InsertValue::Expr(expr) => point_get::is_repeatable(expr),
        InsertValue::Default => true,
    };
    if !plan.checks.is_empty() || !plan.assignments.iter().all(is_repeatable) {
        return Ok(Vec::new());
    }
    let mut row = guess.row.clone();
    let mut changed = guess.row.clone();
    assign(plan, ctx, eval, &mut changed, 1).await?;
    let handle = guess.handle.clone();
    let row_ctx = RowContext::for_update(1, plan.ignore);
    let change =
        build_change(plan, &ctx.statement, eval, (0, &[][..]), (&mut row, &mut changed), handle, row_ctx)?;
    let Some(RowChange { old, old_handle, new, new_handle, .. }) = change else { return Ok(Vec::new()) };
    let target = &plan.targets[0];
    let writer = TableWriter::new(&ctx.statement, eval, &target.table).await?;
    let writer = writer.with_partitions(target.partitions.as_deref());
    writer.validate(&new)?;
    writer.locks_of_update((&old[..], &old_handle), (&new[..], &new_handle))
}

/// The numbers of rows that an UPDATE has processed.
#[derive(Clone, Copy, Default)]
struct Counts {
    read: usize,
    matched: u64,
    changed: u64,
}

/// The way in which a chunk is written.
#[derive(Clone, Copy)]
struct WriteOptions<'a> {
    wait: LockWait,
    /// Whether the statement updates no other row.
    is_single_row: bool,
    /// The offsets of the columns for which a row that comes with its stored value has placeholders.
    copied_columns: &'a [usize],
}

/// Returns whether MySQL locks all rows before it changes any: if the statement has an order, or assigns a
/// column of the key by which `reader` scans a table.
fn reads_all_first(plan: &UpdatePlan, reader: &PhysicalPlan) -> bool {
    let (access, index) = match &reader.node {
        PhysicalNode::TableReader(scan) if scan.keep_order => return true,
        PhysicalNode::IndexLookup(scan) if scan.keep_order => return true,
        PhysicalNode::TableReader(scan) => (&scan.access, None),
        PhysicalNode::BatchPointGet(get) => {
            (&get.access, get.keys.first().and_then(|key| key.index.as_ref()))
        }
        PhysicalNode::IndexLookup(scan) => (&scan.access, Some(&scan.index)),
        _ => return matches!(reader.inputs()[..], [input] if reads_all_first(plan, input)),
    };
    let is_assigned = |key: &IndexInfo| {
        let mut assignments =
            plan.assignments.iter().filter(|a| plan.targets[a.target].table.id == access.table.id);
        assignments.any(|assignment| key.columns.iter().any(|part| part.offset == assignment.column))
    };
    // The entries of a secondary index end with the primary key.
    index.into_iter().chain(access.table.primary()).any(|key| is_assigned(key))
}

/// Updates each row of a chunk before it computes the next, as triggers and stored functions require.
async fn update_one_by_one(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    chunk: Vec<Candidate>,
    options: WriteOptions<'_>,
    counts: &mut Counts,
) -> Result<()> {
    for candidate in chunk {
        update_chunk(plan, ctx, eval, vec![candidate], options, counts).await?;
    }
    Ok(())
}

/// Computes and writes the new rows of a chunk. They can be far larger than the rows that were read, so they
/// are written in parts if necessary.
async fn update_chunk(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    chunk: Vec<Candidate>,
    options: WriteOptions<'_>,
    counts: &mut Counts,
) -> Result<()> {
    let mut changes: Vec<Vec<RowChange>> =
        plan.targets.iter().map(|_| Vec::with_capacity(chunk.len())).collect();
    let mut reservation = None;
    let mut uncharged_bytes = 0;
    let mut part_bytes = 0;
    let part_bytes_max = CHUNK_BYTES.min(working_bytes(&ctx.statement.memory));
    for Candidate { mut row, handles, mut stored_row } in chunk {
        counts.read += 1;
        if handles.iter().all(Option::is_none) {
            continue;
        }
        let mut changed = row.clone();
        assign(plan, ctx, eval, &mut changed, counts.read).await?;
        let row_bytes = dml::row_bytes(&changed) + stored_row.as_ref().map_or(0, Bytes::len);
        part_bytes += row_bytes;
        uncharged_bytes += row_bytes;
        if uncharged_bytes >= CHARGE_BYTES_MIN {
            let reservation = reservation.get_or_insert_with(|| ctx.statement.memory.reserve());
            reservation.grow(std::mem::take(&mut uncharged_bytes))?;
        }
        for (target_index, handle) in handles.into_iter().enumerate() {
            let Some(handle) = handle.filter(|_| is_assigned(plan, target_index)) else { continue };
            counts.matched += 1;
            let row_ctx = RowContext::for_update(counts.read, plan.ignore);
            let target = &plan.targets[target_index];
            let mut set_by_triggers = Vec::new();
            if !target.table.triggers.is_empty() {
                let old = dml::target_row(target, &row);
                let columns = target.table.columns.len();
                let is_assigned =
                    |offset| plan.assignments.iter().any(|a| a.target == target_index && a.column == offset);
                let new = &mut changed[target.first_column..][..columns];
                set_by_triggers = Box::pin(dml::before_update(
                    &ctx.statement,
                    eval,
                    &target.table,
                    (old, &mut *new),
                    is_assigned,
                    row_ctx,
                ))
                .await?;
                if is_unchanged(old, new) {
                    Box::pin(triggers::after(&ctx.statement, &target.table, TriggerEvent::Update, old, old))
                        .await?;
                }
            }
            let change = build_change(
                plan,
                &ctx.statement,
                eval,
                (target_index, &set_by_triggers),
                (&mut row, &mut changed),
                handle,
                row_ctx,
            )?;
            if let Some(change) = change.as_ref().filter(|_| !plan.checks.is_empty()) {
                // Include the generated and auto-updated columns.
                let first = plan.targets[target_index].first_column;
                changed[first..first + change.new.len()].clone_from_slice(&change.new);
                if !check_views(plan, ctx, eval, target_index, &changed).await? {
                    continue;
                }
            }
            changes[target_index]
                .extend(change.map(|change| RowChange { stored_row: stored_row.take(), ..change }));
        }
        if part_bytes >= part_bytes_max {
            counts.changed += Box::pin(apply_all(plan, ctx, eval, &mut changes, options)).await?;
            reservation = None;
            uncharged_bytes = 0;
            part_bytes = 0;
        }
    }
    counts.changed += apply_all(plan, ctx, eval, &mut changes, options).await?;
    Ok(())
}

/// Takes the changes of each target, writes them, and returns how many rows were changed.
async fn apply_all(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    changes: &mut [Vec<RowChange>],
    options: WriteOptions<'_>,
) -> Result<u64> {
    ctx.statement.spill_writes().await?;
    let mut changed_rows = 0;
    for (target_index, changes) in changes.iter_mut().enumerate() {
        changed_rows += apply(plan, ctx, eval, target_index, std::mem::take(changes), options).await?;
    }
    Ok(changed_rows)
}

fn is_assigned(plan: &UpdatePlan, target: usize) -> bool {
    plan.assignments.iter().any(|a| a.target == target)
}

/// Evaluates the assignments from left to right over the reader's row.
async fn assign(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    row: &mut Row,
    row_number: usize,
) -> Result<()> {
    let mut charge = ValueCharge::default();
    for assignment in &plan.assignments {
        let target = &plan.targets[assignment.target];
        let column = &target.table.columns[assignment.column];
        if column.generated.is_some() {
            // `= DEFAULT`: the column is computed after all assignments.
            continue;
        }
        let slot = ColumnSlot { table: &target.table.name, column, row: row_number };
        row[target.first_column + assignment.column] = match &assignment.value {
            InsertValue::Default => constraint::default_value(eval, column)?,
            InsertValue::Expr(expr) => {
                let value = ctx.eval_row(eval, expr, row).await?;
                charge.add(&value, &eval.memory)?;
                dml::convert_updated(eval, &target.table, (value, expr.field_type()), slot, plan.ignore)?
            }
        };
    }
    Ok(())
}

/// Returns whether a target's updated row satisfies the check options of its views.
async fn check_views(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    target_index: usize,
    changed: &[Datum],
) -> Result<bool> {
    for check in plan.checks.iter().filter(|check| check.targets.contains(&target_index)) {
        if !dml::check_view_conditions(ctx, eval, [&check.check], &check.view, changed, plan.ignore).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Builds the change for one target row, or returns `None` if the row is unchanged. The target's values are
/// moved out of the reader's row and its changed copy, unless a view's check option may still read them.
fn build_change(
    plan: &UpdatePlan,
    ctx: &StatementContext,
    eval: &EvalContext,
    (target_index, set_by_triggers): (usize, &[usize]),
    (row, changed): (&mut Row, &mut Row),
    old_handle: Handle,
    row_ctx: RowContext,
) -> Result<Option<RowChange>> {
    let target = &plan.targets[target_index];
    if is_unchanged(dml::target_row(target, row), dml::target_row(target, changed)) {
        return Ok(None);
    }
    let is_only_use = plan.checks.is_empty() && plan.targets.len() == 1 && target.first_column == 0;
    let take = |row: &mut Row| -> Row {
        if is_only_use {
            row.truncate(target.table.columns.len());
            return std::mem::take(row);
        }
        let values = &mut row[target.first_column..][..target.table.columns.len()];
        if plan.checks.is_empty() { values.iter_mut().map(std::mem::take).collect() } else { values.to_vec() }
    };
    let old = take(row);
    let mut new = take(changed);
    let assigned = |offset| {
        set_by_triggers.contains(&offset)
            || plan.assignments.iter().any(|a| a.target == target_index && a.column == offset)
    };
    dml::fill_automatic_columns(ctx, eval, &target.table, &mut new, assigned, row_ctx)?;
    let new_handle = match target.table.handle {
        HandleKind::Hidden => old_handle.clone(),
        HandleKind::Int { .. } | HandleKind::Common => index::handle_of_row(&target.table, &new)?
            .ok_or_else(|| Error::internal("a row has no primary key"))?,
    };
    Ok(Some(RowChange { old, old_handle, new, new_handle, stored_row: None }))
}

/// Reapplies a change to the row's current value, which another alias of the table or a cascade may just have
/// changed.
fn rebase(
    plan: &UpdatePlan,
    ctx: &StatementContext,
    target_index: usize,
    writer: &TableWriter<'_>,
    change: &mut RowChange,
) -> Result<()> {
    let Some(current) = writer.current_row(&change.old, &change.old_handle)? else { return Ok(()) };
    let columns = &plan.targets[target_index].table.columns;
    let assigned = |offset| plan.assignments.iter().any(|a| a.target == target_index && a.column == offset);
    for (offset, column) in columns.iter().enumerate() {
        // A trigger may have changed the column.
        if !assigned(offset)
            && !column.on_update_now
            && (column.generated.is_some() || change.new[offset].is_identical(&change.old[offset]))
        {
            change.new[offset] = current[offset].clone();
        }
    }
    change.old = current;
    let table = &plan.targets[target_index].table;
    let generated = ctx.generated_columns(table.id);
    constraint::generate(
        writer.eval(),
        table,
        generated,
        &mut change.new,
        RowContext::for_update(1, plan.ignore),
    )?;
    Ok(())
}

/// Writes the changes of one target and returns how many rows were changed.
async fn apply(
    plan: &UpdatePlan,
    ctx: &ExecContext,
    eval: &EvalContext,
    target_index: usize,
    mut changes: Vec<RowChange>,
    options: WriteOptions<'_>,
) -> Result<u64> {
    if changes.is_empty() {
        return Ok(0);
    }
    let target = &plan.targets[target_index];
    let writer = TableWriter::new(&ctx.statement, eval, &target.table).await?;
    let mut writer =
        writer.with_partitions(target.partitions.as_deref()).with_copied_columns(options.copied_columns);
    writer.set_lock_wait(options.wait);
    writer.postpone_entry_locks();
    // Even a later alias of the table may have changed the row, in an earlier chunk.
    let repeated = plan.targets.iter().enumerate().any(|(position, other)| {
        position != target_index && other.table.id == target.table.id && is_assigned(plan, position)
    });
    if repeated || dml::may_have_cascaded(plan.targets.len(), &target.table, ctx) {
        for change in &mut changes {
            rebase(plan, &ctx.statement, target_index, &writer, change)?;
        }
    }
    if plan.ignore {
        for change in std::mem::take(&mut changes) {
            if dml::ignore_violation(eval, writer.check_partition(&change.new))? {
                changes.push(change);
            }
        }
    }
    for change in &mut changes {
        change.new_handle = writer.handle_after_update(change).await?;
    }
    if !options.is_single_row || plan.ignore || ctx.statement.txn.is_pessimistic() {
        writer.disable_lazy_check();
    }
    writer.prefetch_changes(&changes).await?;
    let written = write_changes(plan, &mut writer, changes).await;
    let changed_rows = writer.finish_with(written).await?;
    writer.apply_referential_actions().await?;
    Ok(changed_rows)
}

/// Writes changes in order and returns how many were not ignored.
async fn write_changes(
    plan: &UpdatePlan,
    writer: &mut TableWriter<'_>,
    changes: Vec<RowChange>,
) -> Result<u64> {
    let has_triggers = !writer.table.triggers.is_empty();
    if !plan.ignore
        && !has_triggers
        && writer.has_children()
        && Box::pin(writer.try_update_parents(&changes)).await?
    {
        return Ok(changes.len() as u64);
    }
    let mut changed_rows = 0;
    let one_by_one = plan.ignore || has_triggers || writer.is_self_referencing();
    for change in changes {
        let savepoint = writer.txn.savepoint();
        let mut result = writer.update(&change).await;
        if one_by_one && result.is_ok() {
            result = writer.apply_referential_actions().await;
        }
        if !plan.ignore {
            result?;
        } else if !dml::ignore_violation(writer.eval(), result)? {
            writer.undo_row(savepoint);
            continue;
        }
        changed_rows += 1;
        if has_triggers {
            Box::pin(triggers::after(
                writer.ctx,
                writer.table,
                TriggerEvent::Update,
                &change.old,
                &change.new,
            ))
            .await?;
        }
    }
    Ok(changed_rows)
}
