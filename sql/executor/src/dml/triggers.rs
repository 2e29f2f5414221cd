//! Fires the triggers of a table for the change of one row.
//!
//! A statement writes a table with triggers row by row, so that each trigger sees exactly the earlier rows'
//! changes.

use rutile_error::{Error, Result};
use rutile_parser::ast::{TriggerEvent, TriggerTiming};
use rutile_schema::model::TableInfo;
use rutile_schema::model::program::TriggerInfo;
use rutile_types::Datum;

use crate::context::StatementContext;

/// Returns whether the table has a BEFORE trigger for `event`, which may replace a NULL in a NOT NULL column.
pub(super) fn exist_before(table: &TableInfo, event: TriggerEvent) -> bool {
    table.triggers_for(TriggerTiming::Before, event).next().is_some()
}

/// Fires the BEFORE triggers, which may change `new`. Returns the offsets of the columns that they assign.
pub(super) async fn before(
    ctx: &StatementContext,
    table: &TableInfo,
    event: TriggerEvent,
    old: &[Datum],
    new: &mut [Datum],
) -> Result<Vec<usize>> {
    if !exist_before(table, event) {
        return Ok(Vec::new());
    }
    fire(ctx, table, TriggerInfo { timing: TriggerTiming::Before, event }, old, new).await
}

/// Fires the AFTER triggers.
pub(super) async fn after(
    ctx: &StatementContext,
    table: &TableInfo,
    event: TriggerEvent,
    old: &[Datum],
    new: &[Datum],
) -> Result<()> {
    if table.triggers_for(TriggerTiming::After, event).next().is_none() {
        return Ok(());
    }
    fire(ctx, table, TriggerInfo { timing: TriggerTiming::After, event }, old, &mut new.to_vec())
        .await
        .map(drop)
}

async fn fire(
    ctx: &StatementContext,
    table: &TableInfo,
    occasion: TriggerInfo,
    old: &[Datum],
    new: &mut [Datum],
) -> Result<Vec<usize>> {
    let programs = ctx.programs.as_ref().ok_or_else(|| Error::internal("triggers cannot run here"))?;
    programs.fire(table, occasion, old, new).await
}
