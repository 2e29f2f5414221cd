//! `SELECT … INTO` for variables, OUTFILE and DUMPFILE.

use arrow::record_batch::RecordBatch;
use rutile_error::{Error, Result};
use rutile_executor::context::{ResultRows, StatementContext};
use rutile_executor::into_file;
use rutile_parser::ast::IntoClause;
use rutile_planner::plan::SchemaRef;
use rutile_types::Datum;

use super::Frame;

/// Stores the rows of a query in the destination of its INTO clause.
pub(super) async fn store(
    into: &IntoClause,
    schema: &SchemaRef,
    rows: ResultRows,
    ctx: &StatementContext,
    frame: &mut Frame,
) -> Result<()> {
    let names = match into {
        IntoClause::Vars(names) => names,
        IntoClause::Outfile { path, format } => {
            let count = into_file::write(path, Some(format), schema, rows, ctx).await?;
            ctx.effects.add_affected(count);
            return Ok(());
        }
        IntoClause::Dumpfile(path) => {
            let count = into_file::write(path, None, schema, rows, ctx).await?;
            ctx.effects.add_affected(count);
            return Ok(());
        }
    };
    if names.len() != schema.len() {
        return Err(Error::WrongNumberOfColumns);
    }
    let (first, count) = first_row(rows, schema, ctx).await?;
    ctx.effects.set_found_rows(ctx.effects.found_rows().unwrap_or(count as u64));
    let Some(first) = first else {
        ctx.eval.warn(&Error::SpFetchNoData);
        return Ok(());
    };
    for ((name, column), value) in names.iter().zip(&schema.columns).zip(first) {
        frame.assign(name, value, column.ty.clone())?;
    }
    if count > 1 {
        return Err(Error::TooManyRows);
    }
    ctx.effects.add_affected(count as u64);
    Ok(())
}

/// Returns the first row of a result, and the number of its rows.
async fn first_row(
    rows: ResultRows,
    schema: &SchemaRef,
    ctx: &StatementContext,
) -> Result<(Option<Vec<Datum>>, usize)> {
    if let ResultRows::Single(row) = rows {
        return Ok((Some(row.into_values()), 1));
    }
    let (batches, _reservation) = rows.collect(&ctx.memory).await?;
    let first = batches.iter().find(|batch| batch.num_rows() > 0).map(|batch| {
        let columns = batch.columns().iter().zip(&schema.columns);
        columns.map(|(array, column)| rutile_types::array::datum_at(array, &column.ty, 0)).collect()
    });
    Ok((first, batches.iter().map(RecordBatch::num_rows).sum()))
}
