//! Writes to vector indexes. A row's entry cannot be computed from the row, because maintenance moves entries
//! between partitions. A writer finds it through the row's locator, which it locks first.

use std::sync::Arc;

use bytes::Bytes;
use rutile_error::Result;
use rutile_schema::model::{IndexId, IndexInfo};
use rutile_schema::table::index_kind::vector::Point;
use rutile_schema::table::row::Handle;
use rutile_types::Datum;
use rutile_vector::{Directory, Keys, VectorIndex};

use super::{KeyMode, TableWriter};

/// The vector indexes that a writer has added entries to, each with the directory that it found first.
pub(super) type Directories = Vec<(IndexId, Arc<VectorIndex>, Arc<Directory>)>;

impl TableWriter<'_> {
    /// Adds the entry of a row that has none.
    pub(super) async fn add_vector(
        &mut self,
        info: &IndexInfo,
        row: &[Datum],
        handle: &Handle,
    ) -> Result<()> {
        let Some(point) = Point::of_row(self.table, info, row)? else { return Ok(()) };
        let position = match self.directories.iter().position(|(id, ..)| *id == info.id) {
            Some(position) => position,
            None => {
                let index = self.ctx.vector_indexes.get(self.table, info);
                let directory = index.latest_directory(&self.ctx.client).await?;
                self.directories.push((info.id, index, directory));
                self.directories.len() - 1
            }
        };
        let (_, index, directory) = &self.directories[position];
        let partition = directory.nearest(point.elements());
        index.record_write(self.ctx.txn.downgrade(), partition);
        index.keys.put(self.txn, partition, &encoded(handle), point.entry_value()).await
    }

    /// Deletes the entry of a row, if it has one.
    pub(super) async fn remove_vector(&mut self, info: &IndexInfo, handle: &Handle) -> Result<()> {
        let keys = Keys::new(self.table, info);
        let handle = encoded(handle);
        let locator = self.locks.lock(&keys.locator(&handle), KeyMode::Overwrite).await?;
        keys.unlink(self.txn, &handle, locator.as_deref())
    }

    /// Locks the locators of rows that will be deleted or changed, with few requests and without waiting.
    ///
    /// # Errors
    ///
    /// Fails if a store is unavailable.
    pub(crate) async fn prefetch_locators(
        &mut self,
        handles_in: impl Fn(&IndexInfo) -> Vec<Handle>,
    ) -> Result<()> {
        let mut locators: Vec<Bytes> = Vec::new();
        for info in self.entry_indexes().filter(|info| info.kind.is_vector()) {
            let keys = Keys::new(self.table, info);
            locators.extend(handles_in(info).iter().map(|handle| keys.locator(&encoded(handle))));
        }
        if locators.len() > 1 {
            Box::pin(self.locks.prefetch(locators, KeyMode::Overwrite)).await?;
        }
        Ok(())
    }
}

fn encoded(handle: &Handle) -> Vec<u8> {
    let mut bytes = Vec::new();
    handle.encode(&mut bytes);
    bytes
}
