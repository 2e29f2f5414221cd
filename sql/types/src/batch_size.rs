//! The limits on the size of a record batch, and the measures that operators use to stay within them.

use arrow::array::{ArrayRef, AsArray, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::DataType;
use rutile_base::MemoryTracker;
use rutile_error::Result;

/// Maximum number of rows per batch.
pub const BATCH_ROWS_MAX: usize = 8192;
/// Size to which an operator that repeats or combines rows limits its batches.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

/// Returns the offsets of a column's values, if they are strings.
#[inline]
fn string_offsets(column: &ArrayRef) -> Option<&[i32]> {
    match column.data_type() {
        DataType::Utf8 => Some(column.as_string::<i32>().value_offsets()),
        DataType::Binary => Some(column.as_binary::<i32>().value_offsets()),
        _ => None,
    }
}

/// Returns the size of all strings in the columns.
#[must_use]
pub fn string_bytes(columns: &[ArrayRef]) -> usize {
    let total = |offsets: &[i32]| (offsets[offsets.len() - 1] - offsets[0]) as usize;
    columns.iter().filter_map(string_offsets).map(total).sum()
}

/// Returns an upper bound on the size of the strings in one row of a batch.
#[must_use]
pub fn row_bytes_max(batch: &RecordBatch) -> usize {
    let longest =
        |offsets: &[i32]| offsets.windows(2).map(|ends| ends[1] - ends[0]).max().unwrap_or(0) as usize;
    batch.columns().iter().filter_map(string_offsets).map(longest).sum()
}

/// Returns the values at `indices`, which may repeat, unless they would exceed the memory quota.
///
/// # Errors
///
/// Fails if the strings would exceed the memory quota.
pub fn take_within_quota(
    values: &ArrayRef,
    indices: &UInt32Array,
    memory: &MemoryTracker,
) -> Result<ArrayRef> {
    if let Some(offsets) = string_offsets(values) {
        let bytes = |row: u32| (offsets[row as usize + 1] - offsets[row as usize]) as usize;
        memory.check_available(indices.iter().flatten().map(bytes).sum())?;
    }
    Ok(take(values, indices, None)?)
}

/// Returns the number of rows of up to `row_bytes` that fit in a batch.
#[must_use]
pub fn rows_per_batch(row_bytes: usize) -> usize {
    let bytes_max = BATCH_BYTES_MAX.min(rutile_base::memory::limit_bytes() / 64);
    (bytes_max / row_bytes.max(1)).clamp(1, BATCH_ROWS_MAX)
}
