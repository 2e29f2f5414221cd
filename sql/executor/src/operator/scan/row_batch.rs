//! Decodes stored rows and index entries into batches of the requested columns.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use rutile_base::Reservation;
use rutile_base::stage::{ExecutionStage, IoTarget};
use rutile_client::KvPair;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_planner::plan::logical::{ROW_KEY_OFFSET, row_key_type};
use rutile_planner::plan::physical::TableAccess;
use rutile_schema::model::{HandleKind, IndexColumnInfo, IndexInfo, TableInfo};
use rutile_schema::table::constraint::origin_default;
use rutile_types::array;
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanDecoder, ScanIndexPart, ScanSource, ScanSpec};

use super::io_counts;

/// Initial capacity of a decoder that does not know the size of its first page.
pub(super) const FEW_ROWS: usize = 8;

/// Returns the specification for decoding the columns of `access` from table rows.
///
/// # Errors
///
/// Fails if a column's original default cannot be evaluated.
pub fn rows_spec(access: &TableAccess, eval: &EvalContext) -> Result<Arc<ScanSpec>> {
    let table = &access.table;
    let mut columns = Vec::with_capacity(access.offsets.len());
    for &offset in &access.offsets {
        if offset == ROW_KEY_OFFSET {
            columns.push(ScanColumn { field_type: row_key_type(), from: ScanColumnSource::RowKey });
            continue;
        }
        let column = &table.columns[offset];
        let from = if table.handle == (HandleKind::Int { offset }) {
            ScanColumnSource::Handle
        } else {
            let missing = origin_default(eval, column)?;
            ScanColumnSource::Stored { id: column.id.0, missing }
        };
        columns.push(ScanColumn { field_type: column.ty.clone(), from });
    }
    Ok(Arc::new(ScanSpec { source: ScanSource::Rows, columns }))
}

/// Returns the specification for decoding the columns of `access` from the entries of a covering index.
pub fn entries_spec(access: &TableAccess, index: &IndexInfo) -> Arc<ScanSpec> {
    let table = &access.table;
    let holds = |part: &IndexColumnInfo, offset: usize| part.offset == offset && part.prefix.is_none();
    let mut parts: Vec<&IndexColumnInfo> = index.columns.iter().collect();
    if let (HandleKind::Common, Some(primary)) = (&table.handle, table.primary())
        && !access.offsets.iter().all(|offset| index.columns.iter().any(|part| holds(part, *offset)))
    {
        parts.extend(&primary.columns);
    }
    let column = |offset: &usize| {
        let part_index = parts.iter().position(|part| holds(part, *offset));
        let field_type = table.columns[*offset].ty.clone();
        ScanColumn { field_type, from: part_index.map_or(ScanColumnSource::Handle, ScanColumnSource::Part) }
    };
    let columns = access.offsets.iter().map(column).collect();
    Arc::new(ScanSpec { source: index_source(table, parts), columns })
}

/// Returns the specification for decoding row keys from index entries.
pub fn row_keys_spec(table: &TableInfo, index: &IndexInfo) -> Arc<ScanSpec> {
    let key = ScanColumn { field_type: row_key_type(), from: ScanColumnSource::RowKey };
    Arc::new(ScanSpec { source: index_source(table, &index.columns), columns: vec![key] })
}

fn index_source<'a>(table: &TableInfo, parts: impl IntoIterator<Item = &'a IndexColumnInfo>) -> ScanSource {
    let part = |part: &IndexColumnInfo| ScanIndexPart {
        column_id: part.column.0,
        field_type: table.columns[part.offset].key_type().clone(),
        prefix_len: part.prefix,
        descending: part.desc,
    };
    ScanSource::Entries(parts.into_iter().map(part).collect())
}

/// Decodes key-value pairs into batches of one schema.
pub struct BatchDecoder {
    decoder: ScanDecoder,
    spec: Arc<ScanSpec>,
    schema: SchemaRef,
    /// Memory reserved for the last pairs and their batch, which the caller uses until the next call.
    reservation: Reservation,
    /// Receives the count of examined rows.
    stage: Arc<ExecutionStage>,
    target: IoTarget,
}

impl BatchDecoder {
    /// Creates a decoder for table rows, sized for about `capacity` rows per batch.
    ///
    /// # Errors
    ///
    /// Fails if a column's original default cannot be evaluated.
    pub fn for_rows(
        access: &TableAccess,
        schema: SchemaRef,
        eval: &Arc<EvalContext>,
        capacity: usize,
    ) -> Result<Self> {
        let target = io_counts::target(&access.table, None);
        Ok(BatchDecoder::new(rows_spec(access, eval)?, target, schema, eval, capacity))
    }

    /// Creates a decoder for the entries of a covering index.
    pub fn for_index_entries(
        access: &TableAccess,
        index: &IndexInfo,
        schema: SchemaRef,
        eval: &Arc<EvalContext>,
    ) -> Self {
        let target = io_counts::target(&access.table, Some(index));
        BatchDecoder::new(entries_spec(access, index), target, schema, eval, FEW_ROWS)
    }

    /// Attributes the decoded rows to the index through which they are found, if any.
    #[must_use]
    pub fn found_through(self, table: &TableInfo, index: Option<&IndexInfo>) -> Self {
        BatchDecoder { target: io_counts::target(table, index), ..self }
    }

    fn new(
        spec: Arc<ScanSpec>,
        target: IoTarget,
        schema: SchemaRef,
        eval: &EvalContext,
        capacity: usize,
    ) -> Self {
        let decoder = ScanDecoder::new(Arc::clone(&spec), capacity);
        BatchDecoder {
            decoder,
            spec,
            schema,
            reservation: eval.memory.reserve(),
            stage: Arc::clone(&eval.stage),
            target,
        }
    }

    /// Returns the specification of the decoded columns.
    pub fn spec(&self) -> Arc<ScanSpec> {
        Arc::clone(&self.spec)
    }

    /// Returns the schema of the batches.
    pub fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// Returns whether the keys alone are enough to decode the columns.
    pub fn keys_only(&self) -> bool {
        !self.decoder.needs_value()
    }

    /// Counts `pairs` as examined, and reserves memory for them and their decoded form. Returns their size in
    /// bytes.
    ///
    /// # Errors
    ///
    /// Fails if the memory quota is exceeded.
    pub fn account_for(&mut self, pairs: &[KvPair]) -> Result<usize> {
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        self.reservation.resize(2 * bytes)?;
        self.stage.add_fetched(self.target, pairs.len() as u64);
        Ok(bytes)
    }

    /// Decodes `pairs` into a batch.
    ///
    /// # Errors
    ///
    /// Fails if a pair is corrupt or the memory quota is exceeded.
    pub fn decode(&mut self, pairs: &[KvPair]) -> Result<RecordBatch> {
        let bytes = self.account_for(pairs)?;
        self.decoder.reserve(pairs.len());
        for pair in pairs {
            self.decoder.push(&pair.key, &pair.value)?;
            if self.decoder.default_bytes() > bytes {
                self.reservation.resize(bytes + self.decoder.default_bytes())?;
            }
        }
        let arrays = self.decoder.finish();
        array::from_arrays(&self.schema, arrays, pairs.len())
    }
}
