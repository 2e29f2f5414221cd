//! Allocator of cluster-wide unique ids for stores, regions and peers.
//!
//! Ids are reserved in batches in the replicated store; a restart skips the unused rest of a batch.

use std::sync::Arc;

use tokio::sync::Mutex;

use crate::error::{Error, Result};
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;

pub(crate) const RESERVED_KEY: &[u8] = b"id/reserved";
const BATCH_SIZE: u64 = 128;

/// Allocates unique ids.
pub struct IdAllocator {
    store: Arc<ReplicatedStore>,
    range: Mutex<IdRange>,
}

/// Ids `last + 1 ..= reserved` are available.
struct IdRange {
    last: u64,
    reserved: u64,
}

impl IdAllocator {
    /// Creates an allocator that starts after all previously reserved ids.
    #[must_use]
    pub fn open(store: Arc<ReplicatedStore>) -> Self {
        let reserved = store.system_get_u64(RESERVED_KEY);
        IdAllocator { store, range: Mutex::new(IdRange { last: reserved, reserved }) }
    }

    /// Allocates `count` consecutive ids and returns the largest.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if `count` is 0 or above 2^20. Also fails if a reservation cannot be
    /// replicated.
    pub async fn allocate(&self, count: u64) -> Result<u64> {
        if count == 0 || count > 1 << 20 {
            return Err(Error::Invalid(format!("cannot allocate {count} ids at once")));
        }
        let mut range = self.range.lock().await;
        if range.last + count > range.reserved {
            let reserved = range.last + count.max(BATCH_SIZE);
            self.store
                .write_system(SystemBatch::default().put(RESERVED_KEY, reserved.to_be_bytes().to_vec()))
                .await?;
            range.reserved = reserved;
        }
        range.last += count;
        assert!(range.last <= range.reserved, "id {} is not reserved", range.last);
        Ok(range.last)
    }

    /// Releases the unused reserved ids on a clean shutdown. No ids may be allocated afterwards.
    ///
    /// # Errors
    ///
    /// Fails if the update cannot be replicated.
    pub async fn close(&self) -> Result<()> {
        let mut range = self.range.lock().await;
        let last = range.last.to_be_bytes().to_vec();
        self.store.write_system(SystemBatch::default().put(RESERVED_KEY, last)).await?;
        range.reserved = range.last;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ids_are_unique_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let mut last = 0;
        for restart in 0..4 {
            let store = Arc::new(ReplicatedStore::open(dir.path(), 1 << 20).unwrap());
            let ids = IdAllocator::open(store.clone());
            for count in [1, 3, 300, 1] {
                let id = ids.allocate(count).await.unwrap();
                assert!(id >= last + count, "{id} after {last}");
                last = id;
            }
            if restart % 2 == 1 {
                ids.close().await.unwrap();
            }
        }
    }
}
