//! Lets DataFusion operators spill to the [spill files](rutile_base::spill) of the process.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use datafusion_common::{DataFusionError, Result};
use datafusion_execution::{DiskManager, SpillFile as DfSpillFile, SpillWriter, TempFileFactory};
use futures::Stream;
use rutile_base::spill::SpillFile;

/// Size of the chunks in which a file is read.
const READ_BYTES: u64 = 128 << 10;
/// Maximum number of spill files that are merged at once. Without it, a merge takes all the memory that it
/// can get.
pub const MERGE_FILES_MAX: usize = 16;

/// Returns a disk manager that creates its files with [`SpillFile::create`].
pub fn disk_manager() -> Arc<DiskManager> {
    let builder = DiskManager::builder()
        .with_temp_file_factory(Arc::new(Factory))
        .with_max_spill_merge_fan_in(MERGE_FILES_MAX);
    Arc::new(builder.build().expect("a factory needs no directory"))
}

struct Factory;

impl TempFileFactory for Factory {
    fn create_temp_file(&self, _: &str) -> Result<Arc<dyn DfSpillFile>> {
        Ok(Arc::new(OperatorFile(Arc::new(SpillFile::create()?))))
    }
}

/// A file and its writer. Writes are not buffered, because a file may be read before it is finished.
struct OperatorFile(Arc<SpillFile>);

impl DfSpillFile for OperatorFile {
    fn size(&self) -> Option<u64> {
        Some(self.0.len())
    }

    fn read_stream(&self) -> Result<Pin<Box<dyn Stream<Item = Result<Bytes>> + Send>>> {
        Ok(Box::pin(futures::stream::try_unfold((Arc::clone(&self.0), 0), read_chunk)))
    }

    fn open_writer(&self) -> Result<Box<dyn SpillWriter>> {
        Ok(Box::new(OperatorFile(Arc::clone(&self.0))))
    }
}

/// A file and an offset in it.
type Position = (Arc<SpillFile>, u64);

/// Returns the next chunk and the position after it, or `None` at the current end of the file.
async fn read_chunk((file, offset): Position) -> Result<Option<(Bytes, Position)>> {
    let size = (file.len() - offset).min(READ_BYTES);
    if size == 0 {
        return Ok(None);
    }
    let read = move || -> Result<Option<(Bytes, Position)>> {
        let mut chunk = vec![0; size as usize];
        file.read_exact_at(&mut chunk, offset)?;
        Ok(Some((Bytes::from(chunk), (file, offset + size))))
    };
    tokio::task::spawn_blocking(read).await.map_err(|error| DataFusionError::External(Box::new(error)))?
}

impl io::Write for OperatorFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.append(bytes).map(|_| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SpillWriter for OperatorFile {
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}
