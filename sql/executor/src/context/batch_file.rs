//! A spill file of record batches. Row buffers, the partitions of hash joins and windows all spill through
//! it.
//!
//! Each batch is stored as its length in bytes, followed by an Arrow IPC stream.

use std::sync::Arc;

use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use arrow::record_batch::RecordBatch;
use rutile_base::spill::SpillFile;
use rutile_error::{Error, Result};

/// Size of the length that precedes a batch in the file. The length includes these bytes.
const LENGTH_BYTES: usize = size_of::<u64>();

/// A sequence of batches on disk. The file is created for the first batch, and is deleted when this value and
/// all its readers have been dropped.
#[derive(Default)]
pub(crate) struct BatchFile {
    file: Option<Arc<SpillFile>>,
}

impl BatchFile {
    /// Returns whether no batch has been appended.
    pub(crate) fn is_empty(&self) -> bool {
        self.file.as_ref().is_none_or(|file| file.is_empty())
    }

    /// Appends a batch.
    ///
    /// # Errors
    ///
    /// Returns `RecordFileFull` (1114) if there is no room for spill files.
    pub(crate) fn append(&mut self, batch: &RecordBatch) -> Result<()> {
        let mut writer = StreamWriter::try_new(vec![0_u8; LENGTH_BYTES], &batch.schema())?;
        writer.write(batch)?;
        let mut frame = writer.into_inner()?;
        let length = frame.len() as u64;
        frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(Arc::new(SpillFile::create().map_err(Error::spill)?)),
        };
        file.append(&frame).map_err(Error::spill)?;
        Ok(())
    }

    /// Returns a reader of the batches, which must all have been appended by now.
    pub(crate) fn reader(&self) -> BatchReader {
        BatchReader { file: self.file.clone(), offset: 0 }
    }
}

/// An iterator over the batches of a [`BatchFile`], in order. The arrays of a batch share one allocation.
#[derive(Default)]
pub(crate) struct BatchReader {
    file: Option<Arc<SpillFile>>,
    /// The offset of the next batch.
    offset: u64,
}

impl BatchReader {
    /// Returns whether a batch has been read.
    pub(crate) fn has_started(&self) -> bool {
        self.offset > 0
    }
}

impl Iterator for BatchReader {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Result<RecordBatch>> {
        let file = self.file.as_ref().filter(|file| self.offset < file.len())?;
        Some(read_batch(file, &mut self.offset))
    }
}

/// Reads the batch at `offset`, and advances `offset` to the next batch.
fn read_batch(file: &Arc<SpillFile>, offset: &mut u64) -> Result<RecordBatch> {
    let mut length = [0; LENGTH_BYTES];
    file.read_exact_at(&mut length, *offset).map_err(Error::spill)?;
    let mut reader = StreamReader::try_new(file.reader(*offset + LENGTH_BYTES as u64), None)?;
    let batch = reader.next().ok_or_else(|| Error::internal("a spilled batch is missing"))??;
    *offset += u64::from_le_bytes(length);
    Ok(batch)
}
