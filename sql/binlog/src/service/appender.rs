//! The last stage of the sequencer: compresses chunks in parallel, and stores them while later events are
//! encoded.
//!
//! Appends are stored in the order of the queue, one storage transaction at a time, and nothing is stored
//! after a failure. What has been stored is therefore always a prefix of the queue, and a publication never
//! precedes its chunks. Every storage transaction checks the epoch in the head, so a deposed sequencer cannot
//! write.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_cluster::jobs::Fence;
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};

use super::Binlog;
use super::storage::{Chunk, FileRecord, Head, Mark, Write};

/// Capacity of the queue, and the maximum number of appends in one storage transaction.
pub const APPENDS_MAX: usize = 16;
/// Compressed size from which a storage transaction takes no further append.
const BATCH_BYTES: usize = 1 << 20;
/// Interval between the attempts to append on a full disk.
const DISK_FULL_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the head that makes the stream visible up to `end`. It supersedes all earlier ones of its
/// epoch.
#[derive(Clone, Copy)]
pub struct Publication {
    /// The stream up to `end` has exactly the transactions up to this timestamp.
    pub checkpoint: Timestamp,
    pub end: u64,
    pub last: Mark,
    /// The file in which the epoch began. It is the oldest one if the head names none.
    pub first: FileRecord,
    pub current: FileRecord,
}

/// An entry of the queue, with at most one chunk.
pub struct Append {
    writes: JoinHandle<Result<Vec<Write>>>,
    publication: Option<Publication>,
}

impl Append {
    /// Starts to encode and compress the records on another thread.
    pub fn new(chunk: Option<Chunk>, files: Vec<FileRecord>, publication: Option<Publication>) -> Append {
        let encode = move || -> Result<Vec<Write>> {
            chunk.iter().map(Chunk::to_write).chain(files.into_iter().map(FileRecord::to_write)).collect()
        };
        Append { writes: tokio::task::spawn_blocking(encode), publication }
    }
}

/// Consecutive appends that share a storage transaction.
#[derive(Default)]
pub struct Batch {
    pub writes: Vec<Write>,
    publication: Option<Publication>,
}

impl Batch {
    /// Waits for an append, and adds the appends that are already queued, up to `count_max` in all. Returns
    /// `None` at the end of the queue.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be encoded. The queue then has a gap, and must be dropped.
    pub async fn receive(queue: &mut mpsc::Receiver<Append>, count_max: usize) -> Result<Option<Batch>> {
        let Some(first) = queue.recv().await else { return Ok(None) };
        let mut batch = Batch::default();
        let mut count = 1;
        batch.add(first).await?;
        while count < count_max
            && batch.size_bytes() < BATCH_BYTES
            && let Ok(next) = queue.try_recv()
        {
            batch.add(next).await?;
            count += 1;
        }
        Ok(Some(batch))
    }

    async fn add(&mut self, append: Append) -> Result<()> {
        let writes = append.writes.await.map_err(task_error)??;
        self.writes.extend(writes);
        self.publication = append.publication.or(self.publication);
        Ok(())
    }

    fn size_bytes(&self) -> usize {
        self.writes.iter().filter_map(|(_, value)| value.as_ref()).map(|value| value.len()).sum()
    }

    /// Changes the head in the transaction that stores the batch.
    ///
    /// # Errors
    ///
    /// Fails if a new epoch has begun.
    pub fn apply(&self, head: &mut Head, epoch: Fence) -> Result<()> {
        head.check_epoch(epoch)?;
        if let Some(Publication { checkpoint, end, last, first, current }) = self.publication {
            head.current = Some(current);
            head.last = last;
            head.end = end;
            head.first = head.first.or(Some(first));
            head.checkpoint = head.checkpoint.max(checkpoint.0);
            head.is_restarting = false;
            head.is_forked = false;
        }
        Ok(())
    }
}

/// Stores the appends of an epoch until the queue ends or one fails.
pub fn run(
    binlog: Arc<Binlog>,
    epoch: Fence,
    mut queue: mpsc::Receiver<Append>,
) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        while let Some(batch) = Batch::receive(&mut queue, APPENDS_MAX).await? {
            store(&binlog, epoch, &batch).await?;
        }
        Ok(())
    })
}

/// Stores a batch, and waits while a disk is full. A new epoch would delete and rewrite the stored part of a
/// large transaction, and GC could not remove that garbage before the log has passed it.
async fn store(binlog: &Binlog, epoch: Fence, batch: &Batch) -> Result<()> {
    let mut has_warned = false;
    loop {
        match binlog.update(&batch.writes, |head| batch.apply(head, epoch)).await {
            Err(error @ Error::DiskFull { .. }) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "the binary log waits for disk space");
                }
            }
            result => return result.map(drop),
        }
        tokio::time::sleep(DISK_FULL_INTERVAL).await;
    }
}

pub fn task_error(error: JoinError) -> Error {
    Error::internal(format!("a task of the binary log has failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(start: u64, data: Vec<u8>, is_published: bool) -> Append {
        let file = FileRecord { number: 1, start: 0, previous_gtid: 0, created_ms: 0 };
        let chunk = Chunk { start, marks: vec![Mark::default()], data };
        let end = chunk.end();
        let last = Mark::default();
        let publication = Publication { checkpoint: Timestamp(end), end, last, first: file, current: file };
        Append::new(Some(chunk), Vec::new(), is_published.then_some(publication))
    }

    #[tokio::test]
    async fn batch_publishes_its_last_complete_part_and_only_in_its_epoch() {
        let (sender, mut queue) = mpsc::channel(APPENDS_MAX);
        for (start, is_published) in [(0, true), (10, true), (20, false), (30, true)] {
            assert!(sender.try_send(append(start, vec![0; 10], is_published)).is_ok());
        }
        let batch = Batch::receive(&mut queue, 3).await.unwrap().unwrap();
        let mut head = Head { epoch: 2, ..Head::default() };
        let deposed = Fence::of(&Head { epoch: 1, ..Head::default() });
        let current = Fence::of(&head);
        assert!(batch.apply(&mut head, deposed).is_err() && head.end == 0);
        batch.apply(&mut head, current).unwrap();
        assert_eq!((batch.writes.len(), head.end, head.checkpoint), (3, 20, 20));
    }

    #[tokio::test]
    async fn batch_is_limited_by_its_compressed_size() {
        let mut state = 1u64;
        let mut random_byte = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        let data: Vec<u8> = (0..BATCH_BYTES * 2 / 5).map(|_| random_byte()).collect();
        let (sender, mut queue) = mpsc::channel(APPENDS_MAX);
        for index in 0..5u64 {
            assert!(sender.try_send(append(index * data.len() as u64, data.clone(), false)).is_ok());
        }
        drop(sender);
        let mut counts = Vec::new();
        while let Some(batch) = Batch::receive(&mut queue, APPENDS_MAX).await.unwrap() {
            counts.push(batch.writes.len());
        }
        assert_eq!(counts, [3, 2]);
    }
}
