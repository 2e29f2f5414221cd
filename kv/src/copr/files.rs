//! Where columns are kept that memory has no room for.
//!
//! Arrays are appended to files as Arrow IPC. A file has no name, so that nothing is left of it after a crash; it goes with the last
//! column that is in it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::ArrayRef;
use parking_lot::Mutex;
use rutile_expr::expr::dictionary;
use rutile_expr::store_plan::wire;

/// A file is full with so much, or with its share of all.
const FILE_BYTES_MIN: u64 = 8 << 20;
const FILES_MAX: u64 = 128;
/// So great a part of the disk stays free.
const FREE_PART: u64 = 10;

/// The files of one store.
#[derive(Debug)]
pub struct Files {
    dir: PathBuf,
    bytes_max: u64,
    bytes: Arc<AtomicU64>,
    last: Mutex<Option<Arc<Segment>>>,
}

#[derive(Debug)]
struct Segment {
    file: File,
    len: AtomicU64,
    /// Of all files.
    bytes: Arc<AtomicU64>,
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.bytes.fetch_sub(*self.len.get_mut(), Ordering::Relaxed);
    }
}

/// Where an array is.
#[derive(Debug, Clone)]
pub struct Place {
    segment: Arc<Segment>,
    offset: u64,
    len: usize,
    checksum: u32,
}

impl Files {
    /// In a directory, of so many bytes together.
    #[must_use]
    pub fn new(dir: PathBuf, bytes_max: u64) -> Files {
        Files { dir, bytes_max, bytes: Arc::default(), last: Mutex::default() }
    }

    /// Whether more may be written.
    #[must_use]
    pub fn have_room(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < self.bytes_max
    }

    /// `None` if there is no room, or the disk fails: the column is not kept then.
    pub fn write(&self, array: &ArrayRef) -> Option<Place> {
        let segment = self.open()?;
        let batch = dictionary::batch_of(vec![Arc::clone(array)], array.len()).ok()?;
        let bytes = wire::encode_batches(&batch.schema(), &[batch]).ok()?;
        self.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let offset = segment.len.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        segment.file.write_all_at(&bytes, offset).ok()?;
        Some(Place { segment, offset, len: bytes.len(), checksum: crc32fast::hash(&bytes) })
    }

    /// The file to append to.
    fn open(&self) -> Option<Arc<Segment>> {
        let mut last = self.last.lock();
        let full = FILE_BYTES_MIN.max(self.bytes_max / FILES_MAX);
        last.take_if(|segment| segment.len.load(Ordering::Relaxed) >= full || !self.have_room());
        if last.is_none() && self.have_room() {
            let disk = fs2::statvfs(&self.dir).ok()?;
            // Small disks keep a part of themselves free, large ones as much as all files may take.
            if disk.available_space() > full + self.bytes_max.min(disk.total_space() / FREE_PART) {
                let (file, bytes) = (tempfile::tempfile_in(&self.dir).ok()?, Arc::clone(&self.bytes));
                *last = Some(Arc::new(Segment { file, len: AtomicU64::new(0), bytes }));
            }
        }
        last.clone()
    }

    /// Overwrites the last file.
    #[cfg(test)]
    pub fn damage(&self) {
        let segment = self.last.lock().clone().expect("a file");
        segment.file.write_all_at(&vec![7; segment.len.load(Ordering::Relaxed) as usize], 0).unwrap();
    }
}

impl Place {
    /// The array, as it was written.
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
