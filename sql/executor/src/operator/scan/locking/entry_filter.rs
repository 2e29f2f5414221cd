//! Index condition pushdown for locking reads: an entry that fails the conditions on the index's own columns
//! is rejected before its row is locked, as in MySQL.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, UInt32Array};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef, UInt32Type};
use arrow::record_batch::RecordBatch;
use rutile_client::KvPair;
use rutile_error::Result;
use rutile_expr::{EvalContext, Expr, batch};
use rutile_planner::plan::physical::{IndexLookup, TableAccess};
use rutile_schema::model::HandleKind;
use rutile_types::array;

use crate::operator::scan::key_ranges::SpatialSearch;
use crate::operator::scan::row_batch::BatchDecoder;

/// The conditions of an index lookup that its entries can decide.
pub(super) enum EntryFilter {
    Columns { decoder: Box<BatchDecoder>, predicates: Vec<Expr> },
    Spatial(SpatialSearch),
}

impl EntryFilter {
    /// Splits the filter of a lookup with this output schema into the conditions on entries, if any, and the
    /// rest.
    ///
    /// # Errors
    ///
    /// Fails if `schema` lacks a column of the lookup.
    pub fn split(
        lookup: &IndexLookup,
        schema: &SchemaRef,
        eval: &Arc<EvalContext>,
    ) -> Result<(Option<EntryFilter>, Vec<Expr>)> {
        let access = &lookup.access;
        let index = &lookup.index;
        let is_in_entry = |position: &usize| {
            let offset = access.offsets[*position];
            access.table.handle == (HandleKind::Int { offset })
                || index.columns.iter().any(|part| part.offset == offset && part.prefix.is_none())
        };
        let positions: Vec<usize> = (0..access.offsets.len()).filter(is_in_entry).collect();
        let (on_entries, on_rows): (Vec<Expr>, Vec<Expr>) =
            lookup.filter.iter().cloned().partition(|predicate| {
                let columns = predicate.columns();
                !columns.is_empty() && columns.iter().all(|column| positions.contains(column))
            });
        if on_entries.is_empty() {
            return Ok((None, on_rows));
        }
        let offsets = positions.iter().map(|position| access.offsets[*position]).collect();
        let entry_access = TableAccess { offsets, ..access.clone() };
        let entry_schema = Arc::new(schema.project(&positions)?);
        let decoder = BatchDecoder::for_index_entries(&entry_access, index, entry_schema, eval);
        let position_of = |column: usize| positions.binary_search(&column).unwrap_or(column);
        let predicates =
            on_entries.into_iter().map(|predicate| predicate.map_columns(&position_of)).collect();
        Ok((Some(EntryFilter::Columns { decoder: Box::new(decoder), predicates }), on_rows))
    }

    /// Returns the indexes of the entries that pass.
    ///
    /// # Errors
    ///
    /// Fails if an entry cannot be decoded or a condition cannot be evaluated.
    pub fn passing(&mut self, entries: &[KvPair], eval: &EvalContext) -> Result<Vec<usize>> {
        Ok(match self {
            EntryFilter::Columns { decoder, predicates } => {
                filter_with_indexes(decoder.decode(entries)?, predicates, eval)?.1
            }
            EntryFilter::Spatial(search) => {
                (0..entries.len()).filter(|i| search.admits(&entries[*i])).collect()
            }
        })
    }
}

/// Returns the rows for which all predicates are true, and their indexes in `batch`.
pub(super) fn filter_with_indexes(
    batch: RecordBatch,
    predicates: &[Expr],
    eval: &EvalContext,
) -> Result<(RecordBatch, Vec<usize>)> {
    let rows = batch.num_rows();
    let schema = batch.schema();
    if rows <= 1 || predicates.is_empty() {
        let passed = batch::filter(batch, predicates, eval)?;
        let indexes = (0..passed.num_rows()).collect();
        return Ok((passed, indexes));
    }
    let mut fields = schema.fields().to_vec();
    fields.push(Arc::new(Field::new("", DataType::UInt32, false)));
    let mut columns: Vec<ArrayRef> = batch.columns().to_vec();
    columns.push(Arc::new(UInt32Array::from_iter_values(0..rows as u32)));
    let numbered = array::from_arrays(&Arc::new(Schema::new(fields)), columns, rows)?;
    let passed = batch::filter(numbered, predicates, eval)?;
    let (columns, numbers) = passed.columns().split_at(schema.fields().len());
    let indexes = numbers[0].as_primitive::<UInt32Type>().values().iter().map(|row| *row as usize).collect();
    Ok((array::from_arrays(&schema, columns.to_vec(), passed.num_rows())?, indexes))
}
