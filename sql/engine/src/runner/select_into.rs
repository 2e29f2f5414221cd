//! `SELECT … INTO` for variables, OUTFILE and DUMPFILE.

use arrow::record_batch::RecordBatch;
use rutile_error::{Error, Result};
use rutile_executor::context::{ResultRows, StatementContext};
use rutile_executor::into_file;
use rutile_parser::ast::IntoClause;
use rutile_planner::plan::SchemaRef;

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
    let (batches, _reservation) = rows.collect(&ctx.memory).await?;
    let count: usize = batches.iter().map(RecordBatch::num_rows).sum();
    ctx.effects.set_found_rows(ctx.effects.found_rows().unwrap_or(count as u64));
    let Some(first) = batches.iter().find(|batch| batch.num_rows() > 0) else {
        ctx.eval.warn(&Error::SpFetchNoData);
        return Ok(());
    };
    for ((name, column), array) in names.iter().zip(&schema.columns).zip(first.columns()) {
        let datum = rutile_types::array::datum_at(array, &column.ty, 0);
        frame.assign(name, datum, column.ty.clone())?;
    }
    if count > 1 {
        return Err(Error::TooManyRows);
    }
    ctx.effects.add_affected(count as u64);
    Ok(())
}
