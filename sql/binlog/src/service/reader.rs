//! Reads the binary log from a file position or a GTID set, as the dump commands and SHOW BINLOG EVENTS do.

use std::ops::Range;
use std::sync::Arc;

use crate::{Event, kind};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use rutile_client::Snapshot;
use rutile_error::Result;

use super::storage::{self, FileRecord, Head};
use super::{Binlog, FIRST_OFFSET, file_name, find_file, read_error};

const CHUNKS_PER_READ_MAX: usize = 1024;

/// Consecutive events of one file.
#[derive(Debug)]
pub struct EventBatch {
    pub file: String,
    /// The offset of the first event.
    pub offset: u64,
    /// At least one event, each with its header and checksum. A ROTATE event can only be the last.
    pub events: Vec<Bytes>,
}

/// A cursor that returns the stored events in order, across files.
pub struct BinlogReader {
    binlog: Arc<Binlog>,
    cursor: Cursor,
    format_description: Bytes,
}

/// Splits the byte stream into events.
struct Cursor {
    file_number: u32,
    /// The address at which the file starts.
    file_start: u64,
    /// The address of the next event.
    address: u64,
    /// The bytes from `address` on that have been read.
    buffer: BytesMut,
    /// The GTID numbers of the transactions to leave out.
    excluded: Vec<Range<u64>>,
    is_skipping: bool,
}

impl Binlog {
    /// Opens a reader at a position. An empty `file` means the oldest one.
    ///
    /// # Errors
    ///
    /// Returns error 1236 if the file does not exist or no event starts at `offset`.
    pub fn read_from<'a>(
        self: &'a Arc<Self>,
        file: &'a str,
        offset: u64,
    ) -> BoxFuture<'a, Result<BinlogReader>> {
        Box::pin(async move {
            let (snapshot, head) = self.snapshot().await?;
            let first = head.first.ok_or_else(|| read_error("Binary log is not open"))?;
            let files = storage::files(&snapshot, &head).await?;
            let file = if file.is_empty() { Some(first) } else { find_file(&files, file) };
            let file = file
                .ok_or_else(|| read_error("Could not find first log file name in binary log index file"))?;
            let end = files.iter().find(|next| next.start > file.start).map_or(head.end, |next| next.start);
            if offset < FIRST_OFFSET {
                return Err(read_error("Client requested source to start replication from position < 4"));
            }
            if offset > file.offset_of(end) {
                return Err(read_error(
                    "Client requested source to start replication from position > file size",
                ));
            }
            let address = file.start + offset - FIRST_OFFSET;
            if head.timeline_start.is_some_and(|start| file.start <= start && address > start) {
                return Err(read_error(
                    "The position is from before the cluster was recovered; provision the replica again",
                ));
            }
            if address == end {
                let file = storage::file_at(&snapshot, &head, address).await?;
                return self.open(&snapshot, &head, file, address).await;
            }
            // Walk from the start of the transaction, which is known to be an event boundary.
            let chunk = storage::chunks(&snapshot, &head, address, 1).await?.remove(0);
            let starts = chunk.marks.iter().map(|mark| mark.start).filter(|&start| start <= address);
            let mut reader = self.open(&snapshot, &head, file, starts.fold(file.start, u64::max)).await?;
            while reader.cursor.address < address {
                if reader.cursor.next_event().is_none() {
                    reader.cursor.fill(&snapshot, &head, 1).await?;
                }
            }
            if reader.cursor.address > address {
                let name = file_name(file.number);
                return Err(read_error(format!(
                    "bogus data in log event; the first event '{name}' at {offset}"
                )));
            }
            Ok(reader)
        })
    }

    /// Opens a reader that returns the transactions that a replica lacks. `executed` holds the numbers of the
    /// replica's GTIDs with [`Binlog::uuid`], as intervals with exclusive ends.
    ///
    /// # Errors
    ///
    /// Returns error 1236 if the replica lacks a purged transaction or has a transaction that the log lacks.
    pub fn read_after(
        self: &Arc<Self>,
        mut executed: Vec<Range<u64>>,
    ) -> BoxFuture<'_, Result<BinlogReader>> {
        Box::pin(async move {
            let (snapshot, head) = self.snapshot().await?;
            head.first.ok_or_else(|| read_error("Binary log is not open"))?;
            executed.retain(|interval| !interval.is_empty());
            if executed.iter().any(|interval| interval.end > head.last.gtid + 1) {
                return Err(read_error(
                    "Replica has more GTIDs than the source has, using the source's SERVER_UUID. This may indicate \
                     that the end of the binary log was truncated or that the last binary log file was lost, e.g., \
                     after a power or disk failure when sync_binlog != 1. The source may or may not have rolled back \
                     transactions that were already replicated to the replica. Suggest to replicate any transactions \
                     that source has rolled back from replica to source, and/or commit empty transactions on source \
                     to account for transactions that have been committed on source but are not included in \
                     GTID_EXECUTED.",
                ));
            }
            let missing = first_missing(&mut executed);
            if missing <= head.purged_gtid() {
                return Err(read_error(format!(
                    "Cannot replicate because the source purged required binary logs. Replicate the missing \
                     transactions from elsewhere, or provision a new replica from backup. Consider increasing the \
                     source's binary log expiration period. The first missing transaction is '{}:{missing}'.",
                    self.server_uuid()
                )));
            }
            let next = storage::first_transaction(&snapshot, &head, |mark| mark.gtid >= missing).await?;
            let address = next.map_or(head.end, |next| next.start);
            let file = storage::file_at(&snapshot, &head, address).await?;
            let mut reader = self.open(&snapshot, &head, file, address).await?;
            executed.retain(|interval| interval.end > missing);
            reader.cursor.excluded = executed;
            Ok(reader)
        })
    }

    async fn open(
        self: &Arc<Self>,
        snapshot: &Snapshot,
        head: &Head,
        file: FileRecord,
        address: u64,
    ) -> Result<BinlogReader> {
        let mut header = Cursor::new(file, file.start);
        let format_description = loop {
            header.fill(snapshot, head, 1).await?;
            if let Some(event) = header.next_event() {
                break Bytes::copy_from_slice(&event);
            }
        };
        Ok(BinlogReader { binlog: Arc::clone(self), cursor: Cursor::new(file, address), format_description })
    }
}

impl BinlogReader {
    /// Returns the file and the offset of the next event.
    pub fn position(&self) -> (String, u64) {
        self.cursor.position()
    }

    /// Returns the stored FORMAT_DESCRIPTION event of the file in which the reader started. The reader
    /// returns that event itself only if it started at [`FIRST_OFFSET`].
    pub fn format_description(&self) -> &Bytes {
        &self.format_description
    }

    /// Returns the next events, or `None` at the end of the log. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns error 1236 if the position has been purged, or the log has been reset or has stopped.
    pub async fn try_next(&mut self) -> Result<Option<EventBatch>> {
        loop {
            if let Some(batch) = self.cursor.next_batch() {
                return Ok(Some(batch));
            }
            let (snapshot, head) = self.binlog.snapshot().await?;
            // The gap lies before the end of the log, so even a reader that is behind must not go on.
            head.check_no_incident()?;
            self.cursor.check_retained(&head)?;
            if self.cursor.read_end() >= head.end {
                return Ok(None);
            }
            if let Err(error) = self.cursor.fill(&snapshot, &head, CHUNKS_PER_READ_MAX).await {
                // On a full disk, purged chunks also disappear from older snapshots.
                let latest = self.binlog.poll().await?;
                self.cursor.check_retained(&latest)?;
                return Err(error);
            }
        }
    }

    /// Returns the next events, and waits for them at the end of the log. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns error 1236 if the position has been purged, or the log has been reset, turned off or stopped.
    pub async fn next(&mut self) -> Result<EventBatch> {
        loop {
            if let Some(batch) = self.cursor.next_batch() {
                return Ok(batch);
            }
            let end = self.cursor.read_end();
            self.binlog.watch(|head| head.end > end || !head.is_running()).await?;
            match self.try_next().await? {
                Some(batch) => return Ok(batch),
                None if self.binlog.cached().enabled => {}
                None => return Err(read_error("Binary log is not open")),
            }
        }
    }
}

impl Cursor {
    fn new(file: FileRecord, address: u64) -> Cursor {
        Cursor {
            file_number: file.number,
            file_start: file.start,
            address,
            buffer: BytesMut::new(),
            excluded: Vec::new(),
            is_skipping: false,
        }
    }

    fn position(&self) -> (String, u64) {
        (file_name(self.file_number), self.address - self.file_start + FIRST_OFFSET)
    }

    /// Returns the address after the bytes that have been read.
    fn read_end(&self) -> u64 {
        self.address + self.buffer.len() as u64
    }

    fn check_retained(&self, head: &Head) -> Result<()> {
        if self.read_end() < head.start() {
            return Err(read_error("could not find next log; the binary log was purged or reset"));
        }
        Ok(())
    }

    /// Appends up to `limit` chunks to the buffer.
    fn fill<'a>(
        &'a mut self,
        snapshot: &'a Snapshot,
        head: &'a Head,
        limit: usize,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for chunk in storage::chunks(snapshot, head, self.read_end(), limit).await? {
                let known = (self.read_end() - chunk.start) as usize;
                self.buffer.extend_from_slice(&chunk.data[known..]);
            }
            Ok(())
        })
    }

    /// Takes the next event if the buffer holds all of it.
    fn next_event(&mut self) -> Option<Bytes> {
        let event = Event::parse(&self.buffer)?;
        let length = event.bytes().len();
        self.address += length as u64;
        if let Some(number) = event.gtid_number() {
            self.is_skipping = self.excluded.iter().any(|interval| interval.contains(&number));
        } else if event.kind() == kind::ROTATE {
            let number = next_file_number(event).unwrap_or(self.file_number + 1);
            self.file_number = number;
            self.file_start = self.address;
            self.is_skipping = false;
        }
        Some(self.buffer.split_to(length).freeze())
    }

    /// Takes the buffered events up to the end of the file or the next excluded transaction.
    fn next_batch(&mut self) -> Option<EventBatch> {
        let (file, mut offset) = self.position();
        let file_number = self.file_number;
        let mut events = Vec::new();
        while self.file_number == file_number
            && let Some(event) = self.next_event()
        {
            if !self.is_skipping {
                events.push(event)
            } else if events.is_empty() {
                offset += event.len() as u64;
            } else {
                break;
            }
        }
        (!events.is_empty()).then_some(EventBatch { file, offset, events })
    }
}

/// Returns the number of the file that a ROTATE event names.
fn next_file_number(rotate: Event<'_>) -> Option<u32> {
    let name = std::str::from_utf8(rotate.body().get(size_of::<u64>()..)?).ok()?;
    name.rsplit_once('.')?.1.parse().ok()
}

/// Returns the smallest GTID number that is in none of the intervals.
fn first_missing(intervals: &mut [Range<u64>]) -> u64 {
    intervals.sort_by_key(|interval| interval.start);
    intervals.iter().fold(1, |next, interval| if interval.contains(&next) { interval.end } else { next })
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT_BYTES: usize = 50;
    const TYPE_OFFSET: usize = 4;
    const LENGTH_OFFSET: usize = 9;
    const GTID_NUMBER_OFFSET: usize = 36;

    fn event(kind: u8, gtid: u8) -> [u8; EVENT_BYTES] {
        let mut event = [0; EVENT_BYTES];
        event[TYPE_OFFSET] = kind;
        event[LENGTH_OFFSET] = EVENT_BYTES as u8;
        event[GTID_NUMBER_OFFSET] = gtid;
        event
    }

    #[test]
    fn batches_hold_whole_events_of_one_file_without_excluded_transactions() {
        let mut cursor =
            Cursor::new(FileRecord { number: 1, start: 10, previous_gtid: 0, created_ms: 0 }, 10);
        cursor.excluded = vec![2..3, 9..10];
        let transaction = |gtid| [event(kind::GTID, gtid), event(kind::QUERY, 0)].concat();
        let stream =
            [transaction(1), transaction(2), event(kind::ROTATE, 0).to_vec(), transaction(3)].concat();
        cursor.buffer.extend_from_slice(&stream[..stream.len() - 1]);
        let batches: Vec<_> = std::iter::from_fn(|| cursor.next_batch())
            .map(|batch| format!("{} {} {}", batch.file, batch.offset, batch.events.len()))
            .collect();
        assert_eq!(batches, ["binlog.000001 4 2", "binlog.000001 204 1", "binlog.000002 4 1"]);
        assert_eq!(cursor.position(), ("binlog.000002".to_owned(), 54));
    }

    #[test]
    fn file_numbers_follow_the_rotate_event() {
        let mut cursor =
            Cursor::new(FileRecord { number: 2, start: 10, previous_gtid: 0, created_ms: 0 }, 10);
        let mut events = crate::EventWriter::new(1, FIRST_OFFSET);
        events.rotate("binlog.100002");
        cursor.buffer.extend_from_slice(&events.take());
        assert!(cursor.next_event().is_some());
        assert_eq!(cursor.position(), ("binlog.100002".to_owned(), FIRST_OFFSET));
    }

    #[test]
    fn first_missing_gtid() {
        assert_eq!(first_missing(&mut []), 1);
        assert_eq!(first_missing(&mut [2..5, 7..9]), 1);
        assert_eq!(first_missing(&mut [4..6, 8..9, 1..4]), 6);
    }
}
