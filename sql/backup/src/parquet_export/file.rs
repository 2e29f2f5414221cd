//! Encodes the stored rows of a table as a Parquet file in memory.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::datatypes::{Field, Schema, SchemaRef};
use arrow::record_batch::RecordBatch;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use rutile_client::KvPair;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_schema::model::{HandleKind, TableInfo};
use rutile_schema::table::constraint::origin_default;
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanDecoder, ScanSource, ScanSpec};

use super::columns::{convert, output_type};
use crate::backup_error;

/// Memory of a file, including the buffers of its encoders, at which it is full.
const FILE_BYTES: usize = 16 << 20;
/// Maximum number of rows that are decoded together.
const BATCH_ROWS_MAX: usize = 1024;
/// Limit on the part of a decoded batch that does not show in the size of the stored rows.
const BATCH_GROWTH_BYTES_MAX: usize = 4 << 20;
/// Size of the widest value of a fixed size, which a NULL takes too.
const FIXED_VALUE_BYTES_MAX: usize = 32;
/// Size at which a data page is compressed. Each column buffers one page.
const PAGE_BYTES: usize = 256 << 10;
/// Size at which a column stops using a dictionary.
const DICTIONARY_BYTES: usize = 64 << 10;
/// Wider tables are written without dictionaries, whose buffers would leave no room for rows.
const DICTIONARY_COLUMNS_MAX: usize = 32;

/// A Parquet file that is being written.
pub(super) struct ParquetFile {
    spec: Arc<ScanSpec>,
    schema: SchemaRef,
    writer: ArrowWriter<Vec<u8>>,
    batch_rows: usize,
    pub(super) rows: u64,
    /// For each column, the number of values that were written as NULL because they are not in the calendar.
    pub(super) invalid_dates: Vec<u64>,
}

impl ParquetFile {
    /// Starts a file with all columns that a statement could name.
    pub(super) fn new(table: &TableInfo, eval: &EvalContext, dates_as_text: bool) -> Result<ParquetFile> {
        let mut columns = Vec::new();
        let mut fields = Vec::new();
        for (offset, column) in table.public_columns() {
            let from = if table.handle == (HandleKind::Int { offset }) {
                ScanColumnSource::Handle
            } else {
                ScanColumnSource::Stored { id: column.id.0, missing: origin_default(eval, column)? }
            };
            columns.push(ScanColumn { field_type: column.ty.clone(), from });
            fields.push(Field::new(column.name.as_str(), output_type(&column.ty, dates_as_text), true));
        }
        let properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_data_page_size_limit(PAGE_BYTES)
            .set_dictionary_enabled(columns.len() <= DICTIONARY_COLUMNS_MAX)
            .set_dictionary_page_size_limit(DICTIONARY_BYTES)
            .build();
        let schema: SchemaRef = Arc::new(Schema::new(fields));
        let writer =
            ArrowWriter::try_new(Vec::new(), Arc::clone(&schema), Some(properties)).map_err(backup_error)?;
        let batch_rows = rows_per_batch(&columns);
        let invalid_dates = vec![0; columns.len()];
        let spec = Arc::new(ScanSpec { source: ScanSource::Rows, columns });
        Ok(ParquetFile { spec, schema, writer, batch_rows, rows: 0, invalid_dates })
    }

    /// Appends stored rows. This is CPU-bound.
    pub(super) fn append(&mut self, pairs: &[KvPair]) -> Result<()> {
        let mut decoder = ScanDecoder::new(Arc::clone(&self.spec), pairs.len().min(self.batch_rows));
        for batch in pairs.chunks(self.batch_rows) {
            for pair in batch {
                decoder.push(&pair.key, &pair.value)?;
            }
            let mut arrays: Vec<ArrayRef> = Vec::with_capacity(self.spec.columns.len());
            for (index, stored) in decoder.finish().iter().enumerate() {
                let output = self.schema.field(index).data_type();
                let converted = convert(stored, &self.spec.columns[index].field_type, output)?;
                self.invalid_dates[index] += (converted.null_count() - stored.null_count()) as u64;
                arrays.push(converted);
            }
            let converted = RecordBatch::try_new(Arc::clone(&self.schema), arrays)?;
            self.writer.write(&converted).map_err(backup_error)?;
            self.rows += batch.len() as u64;
        }
        Ok(())
    }

    pub(super) fn is_full(&self) -> bool {
        self.writer.bytes_written() + self.writer.memory_size() >= FILE_BYTES
    }

    /// Returns the contents of the file. This is CPU-bound.
    pub(super) fn finish(self) -> Result<Vec<u8>> {
        self.writer.into_inner().map_err(backup_error)
    }
}

/// Returns how many rows to decode together. NULLs, the defaults of added columns, and the members of an ENUM
/// or SET take much more space decoded than stored.
fn rows_per_batch(columns: &[ScanColumn]) -> usize {
    let mut growth_bytes = 0;
    for column in columns {
        growth_bytes += FIXED_VALUE_BYTES_MAX;
        if let ScanColumnSource::Stored { missing, .. } = &column.from {
            growth_bytes += missing.as_bytes().unwrap_or_default().len();
        }
        if column.field_type.elems.is_some() {
            growth_bytes += column.field_type.display_bytes() as usize;
        }
    }
    (BATCH_GROWTH_BYTES_MAX / growth_bytes.max(1)).clamp(1, BATCH_ROWS_MAX)
}

#[cfg(test)]
mod tests {
    use rutile_types::{Datum, FieldType, MysqlType};

    use super::*;

    #[test]
    fn rows_that_grow_are_decoded_in_smaller_batches() {
        let rows = |field_type: FieldType, missing: Datum| {
            rows_per_batch(&[ScanColumn { field_type, from: ScanColumnSource::Stored { id: 1, missing } }])
        };
        assert_eq!(rows(FieldType::bigint(), Datum::Null), BATCH_ROWS_MAX);
        assert_eq!(rows(FieldType::new(MysqlType::Varchar), Datum::Bytes(vec![0; 60_000])), 69);
        let set = FieldType::new(MysqlType::Set).with_elems(vec!["x".repeat(255); 64]);
        assert!(rows(set, Datum::Null) <= 256);
    }
}
