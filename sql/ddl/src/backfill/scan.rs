//! The backfill scan: reads the indexed columns through the coprocessor and encodes index entries.

use std::sync::Arc;

use arrow::array::AsArray;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use prost::Message as _;
use rutile_client::CoprRequest;
use rutile_expr::EvalContext;
use rutile_operators::store_plan::{StorePlan, wire};
use rutile_proto::copr;
use rutile_types::array::DatumReader;
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanSource, ScanSpec};
use rutile_types::{Datum, FieldType};

use rutile_error::{Error, Result};
use rutile_executor::bulk::sort::{Chunk, ChunkBuilder};
use rutile_planner::plan::logical::row_key_type;
use rutile_schema::model::{HandleKind, IndexInfo, TableInfo};
use rutile_schema::table::constraint::origin_default;
use rutile_schema::table::index_kind::{self, EntryBuffer, INDEX_PREFIX_LEN};
use rutile_schema::table::{Handle, index, row};

/// Encodes index entries from scanned rows.
pub struct EntryEncoder {
    table: Arc<TableInfo>,
    indexes: Vec<Arc<IndexInfo>>,
    /// Offsets of the indexed columns. In scan results the handle follows them.
    offsets: Vec<usize>,
    eval: Arc<EvalContext>,
}

impl EntryEncoder {
    /// Creates an encoder for these indexes of a table.
    pub fn new(table: &Arc<TableInfo>, indexes: Vec<Arc<IndexInfo>>, eval: &EvalContext) -> Self {
        let mut offsets: Vec<usize> =
            indexes.iter().flat_map(|index| index.columns.iter().map(|part| part.offset)).collect();
        offsets.extend(
            indexes.iter().flat_map(|index| index::restored_parts(table, index)).map(|part| part.offset),
        );
        offsets.sort_unstable();
        offsets.dedup();
        let eval = Arc::new(eval.for_folding());
        EntryEncoder { table: Arc::clone(table), indexes, offsets, eval }
    }

    /// Builds the coprocessor request that scans the indexed columns and the handle.
    ///
    /// # Errors
    ///
    /// Fails if a column's original default cannot be converted.
    pub fn request(&self) -> Result<CoprRequest> {
        let mut columns = Vec::with_capacity(self.offsets.len() + 1);
        for &offset in &self.offsets {
            let column = &self.table.columns[offset];
            let from = if self.table.handle == (HandleKind::Int { offset }) {
                ScanColumnSource::Handle
            } else {
                let missing = origin_default(&self.eval, column)?;
                ScanColumnSource::Stored { id: column.id.0, missing }
            };
            columns.push(ScanColumn { field_type: column.ty.clone(), from });
        }
        columns.push(match &self.table.handle {
            HandleKind::Common => ScanColumn { field_type: row_key_type(), from: ScanColumnSource::RowKey },
            _ => ScanColumn { field_type: self.handle_type(), from: ScanColumnSource::Handle },
        });
        let scan = Arc::new(ScanSpec { source: ScanSource::Rows, columns });
        let plan = StorePlan { scan, desc: false, steps: Vec::new() };
        Ok(CoprRequest {
            kind: wire::REQUEST_KIND,
            plan: wire::encode_plan(&plan, &self.eval, self.eval.memory.quota_bytes() as u64),
            desc: false,
            keep_order: false,
            concurrency: 1,
            first_page_rows: 0,
            use_cache: false,
            memory: Arc::clone(&self.eval.memory),
        })
    }

    fn handle_type(&self) -> FieldType {
        match self.table.handle {
            HandleKind::Int { offset } => self.table.columns[offset].ty.clone(),
            HandleKind::Common | HandleKind::Hidden => FieldType::bigint(),
        }
    }

    /// Decodes a coprocessor response. Returns its row count and the sorted entries for each index.
    ///
    /// # Errors
    ///
    /// Fails if the response is malformed or carries an error, or an entry cannot be encoded.
    pub fn encode_page(&self, page: Bytes) -> Result<(u64, Vec<Chunk>)> {
        let response = copr::Answer::decode(page)
            .map_err(|e| Error::internal(format!("failed to decode a coprocessor response: {e}")))?;
        if let Some(error) = response.error {
            return Err(wire::decode_error(error));
        }
        let batches =
            if response.rows.is_empty() { Vec::new() } else { wire::decode_batches(response.rows)? };
        let rows: usize = batches.iter().map(RecordBatch::num_rows).sum();
        let mut chunks: Vec<ChunkBuilder> =
            self.indexes.iter().map(|_| ChunkBuilder::with_capacity(INDEX_PREFIX_LEN, rows)).collect();
        batches.iter().try_for_each(|batch| self.add(batch, &mut chunks))?;
        Ok((rows as u64, chunks.into_iter().map(ChunkBuilder::sorted).collect()))
    }

    fn add(&self, batch: &RecordBatch, chunks: &mut [ChunkBuilder]) -> Result<()> {
        let columns: Vec<(usize, DatumReader<'_>)> = self
            .offsets
            .iter()
            .zip(batch.columns())
            .map(|(&offset, array)| (offset, DatumReader::new(&**array, &self.table.columns[offset].ty)))
            .collect();
        let handles = batch.column(self.offsets.len());
        let keys = handles.as_binary_opt::<i32>();
        let handle_type = self.handle_type();
        let numbers = keys.is_none().then(|| DatumReader::new(&**handles, &handle_type));
        let mut row = vec![Datum::Null; self.table.columns.len()];
        let mut buffer = EntryBuffer::default();
        for i in 0..batch.num_rows() {
            for (offset, column) in &columns {
                row[*offset] = column.get(i);
            }
            let handle = match (&numbers, keys) {
                (Some(numbers), _) => Handle::from_datum(&numbers.get(i)),
                (None, Some(keys)) => Some(row::handle_of_row_key(&self.table, keys.value(i))?),
                (None, None) => None,
            };
            let handle = handle.ok_or_else(|| Error::internal("scanned row has no handle"))?;
            for (index, chunk) in self.indexes.iter().zip(&mut *chunks) {
                index_kind::for_each_entry(&self.table, index, &row, &handle, &mut buffer, |entry| {
                    chunk.push(entry.key, entry.value)
                })?;
            }
        }
        Ok(())
    }
}
