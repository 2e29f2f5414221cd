//! Spill files of the column cache, for columns that do not fit in memory.
//!
//! Arrays are appended in Arrow IPC format. The files are anonymous, so a crash leaves nothing behind, and
//! each is deleted when its last column is dropped.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::ArrayRef;
use parking_lot::Mutex;
use rutile_base::disk::DiskSpace;
use rutile_base::temp_file::TempFile;
use rutile_expr::expr::dictionary;
use rutile_operators::store_plan::wire;

/// A file is full at this size or at `1 / FILES_MAX` of the capacity, whichever is larger.
const FILE_BYTES_MIN: u64 = 8 << 20;
const FILES_MAX: u64 = 128;
/// One in this many bytes of the disk is left free.
const FREE_SPACE_DIVISOR: u64 = 10;

/// The column spill files of one store.
#[derive(Debug)]
pub struct SpillFiles {
    dir: PathBuf,
    bytes_max: u64,
    bytes: Arc<AtomicU64>,
    last: Mutex<Option<Arc<Segment>>>,
}

#[derive(Debug)]
struct Segment {
    file: TempFile,
    len: AtomicU64,
    /// Total size of all files.
    bytes: Arc<AtomicU64>,
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.bytes.fetch_sub(*self.len.get_mut(), Ordering::Relaxed);
    }
}

/// Location of an array in a spill file.
#[derive(Debug, Clone)]
pub struct SpillLocation {
    segment: Arc<Segment>,
    offset: u64,
    len: usize,
    checksum: u32,
}

impl SpillFiles {
    /// Creates a set of spill files in `dir`, with a total capacity of `bytes_max`.
    #[must_use]
    pub fn new(dir: PathBuf, bytes_max: u64) -> SpillFiles {
        SpillFiles { dir, bytes_max, bytes: Arc::default(), last: Mutex::default() }
    }

    /// Returns whether the files are below their capacity.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < self.bytes_max
    }

    /// Spills an array. Returns `None` if there is no space or the write fails; the column is then not
    /// cached.
    pub fn write(&self, array: &ArrayRef) -> Option<SpillLocation> {
        let segment = self.open()?;
        let batch = dictionary::batch_from_columns(vec![Arc::clone(array)], array.len()).ok()?;
        let bytes = wire::encode_batches(&batch.schema(), &[batch]).ok()?;
        self.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let offset = segment.len.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        segment.file.write_all_at(&bytes, offset).ok()?;
        Some(SpillLocation { segment, offset, len: bytes.len(), checksum: crc32fast::hash(&bytes) })
    }

    /// Returns the file to append to, creating one if necessary.
    fn open(&self) -> Option<Arc<Segment>> {
        let mut last = self.last.lock();
        let full = FILE_BYTES_MIN.max(self.bytes_max / FILES_MAX);
        last.take_if(|segment| segment.len.load(Ordering::Relaxed) >= full || !self.has_space());
        if last.is_none() && self.has_space() {
            let disk = DiskSpace::of(&self.dir).ok()?;
            // Leave a tenth of a small disk free, or the full spill capacity on a large disk.
            if disk.available_bytes > full + self.bytes_max.min(disk.total_bytes / FREE_SPACE_DIVISOR) {
                let file = TempFile::create_in(&self.dir).ok()?;
                let bytes = Arc::clone(&self.bytes);
                *last = Some(Arc::new(Segment { file, len: AtomicU64::new(0), bytes }));
            }
        }
        last.clone()
    }

    /// Overwrites the current file with garbage.
    #[cfg(test)]
    pub fn corrupt(&self) {
        let segment = self.last.lock().clone().expect("a file");
        segment.file.write_all_at(&vec![7; segment.len.load(Ordering::Relaxed) as usize], 0).unwrap();
    }
}

impl SpillLocation {
    /// Reads the array back.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, a checksum mismatch or invalid data.
    pub fn read(&self) -> io::Result<ArrayRef> {
        let mut bytes = vec![0; self.len];
        self.segment.file.read_exact_at(&mut bytes, self.offset)?;
        if crc32fast::hash(&bytes) != self.checksum {
            return Err(io::Error::other("wrong checksum"));
        }
        let batches = wire::decode_batches(bytes.into()).map_err(io::Error::other)?;
        let array = batches.first().and_then(|batch| batch.columns().first());
        array.cloned().ok_or_else(|| io::Error::other("no array"))
    }
}
