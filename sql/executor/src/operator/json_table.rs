//! The JSON_TABLE operator: appends the rows of a JSON document to copies of the input row that holds it.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, OnBadValue};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::PhysicalJsonTable;
use rutile_types::Datum;
use rutile_types::array::{ColumnBuilder, datum_at};
use rutile_types::batch_size::BATCH_ROWS_MAX;
use rutile_types::json::JsonView;

use super::{ExecContext, RowStream, filter};
use crate::operator;

/// Number of rows between checks for cancellation.
const KILL_CHECK_ROWS: usize = 1024;

pub(crate) fn open(table: &PhysicalJsonTable, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let input = operator::open(&table.input, ctx)?;
    let table = Arc::new(table.clone());
    let schema = Arc::clone(schema);
    // Conversion errors are handled by each column's ON ERROR clause, not by the statement's SQL mode.
    let strict = Arc::new(EvalContext { on_bad_value: OnBadValue::Fail, ..ctx.eval.for_folding() });
    let eval = Arc::clone(&ctx.eval);
    let rows = input.map(move |batch| {
        let table = Arc::clone(&table);
        let schema = Arc::clone(&schema);
        let strict = Arc::clone(&strict);
        let batch = batch?;
        let documents = table.document.eval(&eval, &batch)?;
        let state = JsonTableBatch { table, schema, strict, batch, documents, next: 0 };
        let parts = futures::stream::try_unfold(state, |mut state| async move {
            Ok::<_, Error>(state.next()?.map(|rows| (rows, state)))
        });
        Ok::<_, Error>(parts.try_flatten())
    });
    Ok(rows.try_flatten().boxed())
}

/// An input batch that is partially processed.
struct JsonTableBatch {
    table: Arc<PhysicalJsonTable>,
    schema: SchemaRef,
    strict: Arc<EvalContext>,
    batch: RecordBatch,
    documents: ArrayRef,
    next: usize,
}

impl JsonTableBatch {
    /// Returns the rows of the next documents: about one batch, but always whole documents.
    fn next(&mut self) -> Result<Option<RowStream>> {
        if self.next >= self.batch.num_rows() {
            return Ok(None);
        }
        let json_columns = &self.schema.columns[self.schema.len() - self.table.table.width()..];
        let mut columns: Vec<ColumnBuilder> =
            json_columns.iter().map(|column| ColumnBuilder::new(&column.ty, 0)).collect();
        let mut input_indices: Vec<u32> = Vec::new();
        let mut reservation = self.strict.memory.reserve();
        while self.next < self.batch.num_rows() && input_indices.len() < BATCH_ROWS_MAX {
            let row = self.next;
            let before = input_indices.len();
            self.next += 1;
            let document = if self.documents.is_null(row) {
                Datum::Null
            } else {
                datum_at(&*self.documents, self.table.document.field_type(), row)
            };
            let mut add = |values: &[Datum]| {
                if input_indices.len().is_multiple_of(KILL_CHECK_ROWS) {
                    self.strict.check_killed()?;
                }
                let bytes = |value: &Datum| 8 + value.as_bytes().map_or(0, <[u8]>::len);
                reservation.grow(values.iter().map(bytes).sum())?;
                input_indices.push(row as u32);
                columns.iter_mut().zip(values).try_for_each(|(column, value)| column.push(value))
            };
            if let Datum::Bytes(document) = &document {
                self.table.table.rows(&self.strict, JsonView::new(document), &mut add)?;
            }
            if self.table.optional && input_indices.len() == before {
                input_indices.push(row as u32);
                columns.iter_mut().for_each(ColumnBuilder::push_null);
            }
        }
        let arrays = columns.iter_mut().map(ColumnBuilder::finish).collect();
        Ok(Some(filter::append_to_copies(self.batch.clone(), input_indices, arrays, self.schema.arrow())))
    }
}
