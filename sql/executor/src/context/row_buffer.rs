//! Buffered rows of any size, like MySQL's internal temporary tables. Materialized CTEs and cursors keep
//! their rows here.
//!
//! The first batches stay in memory. All later batches are appended to a spill file.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::UInt32Array;
use arrow::compute::take;
use arrow::record_batch::RecordBatch;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;
use rutile_operators::memory_pool::may_buffer;
use rutile_types::array::from_arrays;

use super::batch_file::{BatchFile, BatchReader};

/// A sequence of batches that is written once, and may then be read any number of times.
pub struct RowBuffer {
    memory: Arc<MemoryTracker>,
    resident: Vec<RecordBatch>,
    /// The charge for `resident`.
    reservation: Reservation,
    file: BatchFile,
    rows: u64,
}

impl RowBuffer {
    /// Creates an empty buffer, which uses at most a quarter of the share of `memory`.
    pub fn new(memory: &Arc<MemoryTracker>) -> RowBuffer {
        let reservation = memory.reserve();
        let memory = Arc::clone(memory);
        RowBuffer { memory, resident: Vec::new(), reservation, file: BatchFile::default(), rows: 0 }
    }

    /// Appends a batch, unless it is empty.
    ///
    /// # Errors
    ///
    /// Returns `RecordFileFull` (1114) if there is no room for spill files.
    pub fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let rows = batch.num_rows() as u64;
        if rows == 0 {
            return Ok(());
        }
        if self.file.is_empty() && self.try_charge(batch.get_array_memory_size()) {
            self.resident.push(batch);
        } else {
            self.file.append(&batch)?;
        }
        self.rows += rows;
        Ok(())
    }

    /// Charges a batch if it may stay in memory.
    fn try_charge(&mut self, bytes: usize) -> bool {
        self.reservation.bytes() + bytes <= self.memory.share_bytes() / 4
            && may_buffer(&self.memory, self.reservation.bytes(), bytes)
            && self.reservation.grow(bytes).is_ok()
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the batches in order. None of them is empty.
    pub fn batches(self: Arc<Self>) -> BufferedBatches {
        BufferedBatches { spilled: self.file.reader(), buffer: self, position: 0 }
    }

    /// Returns a cursor before the first row.
    pub fn into_cursor(self) -> RowCursor {
        let reservation = self.memory.reserve();
        RowCursor { batches: Arc::new(self).batches(), current: None, next_row: 0, reservation }
    }
}

/// Copies the arrays of a spilled batch. They share one allocation, for which each of them would be charged.
fn with_own_buffers(batch: RecordBatch) -> Result<RecordBatch> {
    let all = UInt32Array::from_iter_values(0..batch.num_rows() as u32);
    let mut columns = Vec::with_capacity(batch.num_columns());
    for column in batch.columns() {
        columns.push(take(column, &all, None)?);
    }
    from_arrays(&batch.schema(), columns, batch.num_rows())
}

/// An iterator over the batches of a [`RowBuffer`].
pub struct BufferedBatches {
    buffer: Arc<RowBuffer>,
    /// The position of the next batch in memory.
    position: usize,
    spilled: BatchReader,
}

impl Iterator for BufferedBatches {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Result<RecordBatch>> {
        if let Some(batch) = self.buffer.resident.get(self.position) {
            self.position += 1;
            return Some(Ok(batch.clone()));
        }
        Some(self.spilled.next()?.and_then(with_own_buffers))
    }
}

/// Reads the rows of a [`RowBuffer`] once, any number at a time.
pub struct RowCursor {
    batches: BufferedBatches,
    current: Option<RecordBatch>,
    next_row: usize,
    /// The charge for `current`, if it was read from the file.
    reservation: Reservation,
}

impl RowCursor {
    /// Returns a batch and the positions of the next rows in it, at most `rows_max`. Returns `None` at the
    /// end.
    ///
    /// # Errors
    ///
    /// Fails if the spill file cannot be read.
    pub fn next_rows(&mut self, rows_max: usize) -> Result<Option<(&RecordBatch, Range<usize>)>> {
        if self.current.as_ref().is_none_or(|batch| self.next_row == batch.num_rows()) {
            self.current = self.batches.next().transpose()?;
            self.next_row = 0;
            let loaded = self.current.as_ref().filter(|_| self.batches.spilled.has_started());
            self.reservation.force_resize(loaded.map_or(0, RecordBatch::get_array_memory_size));
        }
        let Some(batch) = &self.current else { return Ok(None) };
        let start = self.next_row;
        self.next_row = batch.num_rows().min(start.saturating_add(rows_max));
        Ok(Some((batch, start..self.next_row)))
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, AsArray, Int64Array, StringArray};
    use arrow::datatypes::Int64Type;

    use super::*;

    fn batch(numbers: Range<i64>) -> RecordBatch {
        let texts: StringArray =
            numbers.clone().map(|number| (number % 3 != 0).then(|| number.to_string())).collect();
        let numbers = Int64Array::from_iter_values(numbers);
        RecordBatch::try_from_iter([("n", Arc::new(numbers) as ArrayRef), ("t", Arc::new(texts) as ArrayRef)])
            .unwrap()
    }

    #[test]
    fn open_cursors_leave_memory_for_other_statements() {
        let budget = rutile_base::MemoryBudget::new(64 << 20);
        let numbers = Arc::new(Int64Array::from_iter_values(0..1 << 16)) as ArrayRef;
        let part = RecordBatch::try_from_iter([("n", numbers)]).unwrap();
        let mut cursors = Vec::new();
        for _ in 0..10 {
            let mut buffer = RowBuffer::new(&Arc::new(MemoryTracker::with_budget(&budget, 32 << 20)));
            (0..15).for_each(|_| buffer.push(part.clone()).unwrap());
            cursors.push(buffer.into_cursor());
        }
        MemoryTracker::with_budget(&budget, usize::MAX).grow(16 << 20).unwrap();
        drop(cursors);
    }

    #[test]
    fn rows_beyond_the_quota_are_read_back_in_order() {
        let memory = Arc::new(MemoryTracker::with_quota(16 << 10));
        let mut batches: Vec<RecordBatch> = (0..50).map(|first| batch(first * 20..first * 20 + 20)).collect();
        batches.push(batch(990..1010).slice(10, 5));
        let fill = || {
            let mut buffer = RowBuffer::new(&memory);
            for part in &batches {
                buffer.push(part.clone()).unwrap();
                buffer.push(part.slice(0, 0)).unwrap();
            }
            buffer
        };

        let buffer = Arc::new(fill());
        assert_eq!(buffer.rows(), 1005);
        assert!((1..=4096).contains(&memory.used_bytes()), "{memory}");
        for reader in [Arc::clone(&buffer), buffer] {
            assert_eq!(reader.batches().collect::<Result<Vec<_>>>().unwrap(), batches);
        }

        let mut cursor = fill().into_cursor();
        let mut numbers = Vec::<i64>::new();
        while let Some((part, rows)) = cursor.next_rows(7).unwrap() {
            assert!((1..=7).contains(&rows.len()));
            numbers.extend(rows.map(|row| part.column(0).as_primitive::<Int64Type>().value(row)));
        }
        assert_eq!(numbers, (0..1005).collect::<Vec<i64>>());
        assert!(cursor.next_rows(1).unwrap().is_none());
        drop(cursor);
        assert_eq!(memory.used_bytes(), 0);
    }
}
