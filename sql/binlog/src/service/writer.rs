//! Appends transactions to the stored log: assigns GTIDs and positions, rotates files and cuts chunks.
//!
//! Every storage transaction checks the epoch in the head, so a deposed sequencer cannot write. Readers see new
//! chunks only when [`LogWriter::publish`] moves the end of the log and the checkpoint together.

use std::sync::Arc;
use std::time::Duration;

use crate::{EventWriter, Gtid, MAGIC, Query};
use rutile_catalog::meta::binlog::LoggedStatement;
use rutile_client::{Snapshot, Timestamp, clock};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_expr::types::gtid::GtidSet;

use super::rows::{TableContents, TransactionRows};
use super::storage::{self, CHUNK_BYTES_MAX, Chunk, FileRecord, Head, Mark};
use super::tables::LoggedTable;
use super::{Binlog, file_name};

/// Maximum number of chunks in one storage transaction.
const APPEND_CHUNKS_MAX: usize = 4;
/// Size of the unpublished events from which the sequencer publishes them without waiting for a resolved timestamp.
const PUBLISH_BYTES: u64 = 1 << 20;
/// Increase of the file number at a recovery, so that no name of a lost file is used again.
const TIMELINE_FILE_STEP: u32 = 100_000;
/// Interval between the attempts to append on a full disk.
const DISK_FULL_INTERVAL: Duration = Duration::from_secs(2);

/// The end of the stream, which has not been stored yet.
struct Tail {
    /// The address of `data`.
    start: u64,
    data: Vec<u8>,
    /// The last transaction that starts before `data`, followed by those that start in it.
    marks: Vec<Mark>,
}

impl Tail {
    fn end(&self) -> u64 {
        self.start + self.data.len() as u64
    }

    fn last(&self) -> Mark {
        self.marks[self.marks.len() - 1]
    }

    /// Removes the data as chunks.
    fn cut(&mut self, chunk_bytes_max: usize) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for data in std::mem::take(&mut self.data).chunks(chunk_bytes_max) {
            let end = self.start + data.len() as u64;
            let count = self.marks.partition_point(|mark| mark.start < end);
            chunks.push(Chunk {
                start: self.start,
                marks: self.marks[..count].to_vec(),
                data: data.to_vec(),
            });
            self.marks.drain(..count - 1);
            self.start = end;
        }
        chunks
    }
}

/// The only writer of the log during one epoch. After an error it must be dropped.
pub struct LogWriter<'a> {
    binlog: &'a Binlog,
    server_version: &'static str,
    /// The head as last read or written, in this writer's epoch.
    head: Arc<Head>,
    file: FileRecord,
    /// The files that have been opened but not published.
    new_files: Vec<FileRecord>,
    tail: Tail,
    /// The size of a transaction's BEGIN and XID events.
    framing_bytes: u64,
}

impl<'a> LogWriter<'a> {
    /// Continues the log in the epoch of `head`.
    ///
    /// # Errors
    ///
    /// Fails if a new epoch has begun, or if the log cannot be read or written.
    pub async fn open(
        binlog: &'a Binlog,
        server_version: &'static str,
        head: Arc<Head>,
    ) -> Result<LogWriter<'a>> {
        storage::delete(binlog.client(), storage::unpublished(&head), |stored| fence(stored, head.epoch))
            .await?;
        let checkpoint = Timestamp(head.checkpoint);
        let first_file = FileRecord {
            number: head.first_number.max(1),
            start: head.end,
            previous_gtid: 0,
            created_ms: checkpoint.physical_ms(),
        };
        let mut framing = EventWriter::new(0, 0);
        framing.begin();
        framing.xid(0);
        let mut writer = LogWriter {
            binlog,
            server_version,
            file: head.current.unwrap_or(first_file),
            new_files: Vec::new(),
            tail: Tail { start: head.end, data: Vec::new(), marks: vec![head.last] },
            framing_bytes: framing.position(),
            head,
        };
        if writer.head.is_restarting {
            if writer.head.current.is_none() {
                writer.start_file(first_file);
            }
            if writer.head.is_forked {
                // The file has no GTID of the new timeline before it.
                writer.file.previous_gtid = 0;
                writer.incident(checkpoint, "changes may be missing because the cluster was recovered");
                writer.rotate(checkpoint, TIMELINE_FILE_STEP);
            } else if writer.head.current.is_some() {
                writer.incident(checkpoint, "changes are missing because the binary log was off");
                writer.rotate(checkpoint, 1);
            }
            writer.publish(checkpoint).await?;
        }
        Ok(writer)
    }

    pub fn head(&self) -> &Head {
        &self.head
    }

    pub fn server_id(&self) -> u32 {
        self.binlog.settings.read().server_id()
    }

    /// Reads the head for new requests.
    ///
    /// # Errors
    ///
    /// Fails if the head cannot be read, or if a new epoch has begun.
    pub async fn refresh(&mut self) -> Result<()> {
        let head = self.binlog.poll().await?;
        fence(&head, self.head.epoch)?;
        self.head = head;
        Ok(())
    }

    pub fn has_unpublished(&self) -> bool {
        self.tail.end() > self.head.end
    }

    pub fn is_full(&self) -> bool {
        self.tail.end() - self.head.end >= PUBLISH_BYTES
    }

    /// Appends a statement with a GTID of its own.
    pub fn statement(&mut self, commit_ts: Timestamp, statement: &LoggedStatement) {
        let mut events = self.start_transaction(commit_ts, None);
        // A replica evaluates NOW() with the time of the event.
        if statement.time_us > 0 {
            events.set_time((statement.time_us / 1_000_000) as u32);
        }
        events.query(&query(statement));
        self.tail.data.extend(events.take());
        self.rotate_if_due(commit_ts);
    }

    /// Appends an INCIDENT event, which stops the consumers that reach it.
    pub fn incident(&mut self, commit_ts: Timestamp, message: &str) {
        let mut events = self.start_transaction(commit_ts, None);
        events.incident(message);
        self.tail.data.extend(events.take());
    }

    /// Appends a transaction, unless it has no rows.
    ///
    /// # Errors
    ///
    /// Fails if spilled rows cannot be read, or as [`LogWriter::publish`] does.
    pub async fn transaction(&mut self, commit_ts: Timestamp, mut rows: TransactionRows) -> Result<()> {
        let Some(mut events) = self.begin_rows(commit_ts, rows.finish()) else { return Ok(()) };
        while let Some(encoded) = rows.next_events().await? {
            self.append_rows(&mut events, &encoded).await?;
        }
        self.end_rows(events, commit_ts);
        Ok(())
    }

    /// Appends a transaction that inserts the rows of a table, if it has any, at the timestamp of `snapshot`. The table is
    /// read twice, because the transaction's first event holds its length.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read, or as [`LogWriter::publish`] does.
    pub async fn table_contents(
        &mut self,
        snapshot: &Snapshot,
        table: &LoggedTable,
        eval: &EvalContext,
    ) -> Result<()> {
        let (commit_ts, server_id) = (snapshot.ts(), self.server_id());
        let rows_bytes = TableContents::new(snapshot, table, eval, server_id).measure().await?;
        let Some(mut events) = self.begin_rows(commit_ts, rows_bytes) else { return Ok(()) };
        let mut contents = TableContents::new(snapshot, table, eval, server_id);
        while let Some(encoded) = contents.next_events().await? {
            self.append_rows(&mut events, &encoded).await?;
        }
        if contents.measure().await? != rows_bytes {
            return Err(Error::internal("two reads of a snapshot have returned different rows"));
        }
        self.end_rows(events, commit_ts);
        Ok(())
    }

    /// Begins a transaction whose row events take `rows_bytes`, unless that is 0. `None` stands for a row that could not be
    /// encoded, and appends an incident instead.
    fn begin_rows(&mut self, commit_ts: Timestamp, rows_bytes: Option<u64>) -> Option<EventWriter> {
        match rows_bytes {
            None => {
                self.incident(commit_ts, "a transaction is missing because a row could not be logged");
                None
            }
            Some(0) => None,
            Some(_) => {
                let mut events = self.start_transaction(commit_ts, rows_bytes);
                events.begin();
                Some(events)
            }
        }
    }

    /// Appends row events, and stores the tail unpublished once it fills a storage transaction.
    async fn append_rows(&mut self, events: &mut EventWriter, encoded: &[u8]) -> Result<()> {
        events.append(encoded);
        self.tail.data.extend(events.take());
        if self.tail.data.len() >= APPEND_CHUNKS_MAX * CHUNK_BYTES_MAX {
            self.store(None).await?;
        }
        Ok(())
    }

    fn end_rows(&mut self, mut events: EventWriter, commit_ts: Timestamp) {
        events.xid(self.tail.last().gtid);
        self.tail.data.extend(events.take());
        self.rotate_if_due(commit_ts);
    }

    /// Starts a new file if the current one is full or FLUSH BINARY LOGS has asked for it.
    pub fn rotate_if_due(&mut self, now: Timestamp) {
        let is_full = self.file.offset_of(self.tail.end()) >= self.binlog.settings.read().file_bytes_max();
        if is_full || self.file.start < self.head.rotate_before {
            self.rotate(now, 1);
        }
    }

    /// Makes everything appended visible. It must be exactly the transactions up to `checkpoint`.
    ///
    /// # Errors
    ///
    /// Fails if a new epoch has begun, or if the log cannot be written.
    pub async fn publish(&mut self, checkpoint: Timestamp) -> Result<()> {
        self.store(Some(checkpoint)).await
    }

    /// Stores the tail. With a checkpoint, the last storage transaction also publishes it.
    async fn store(&mut self, checkpoint: Option<Timestamp>) -> Result<()> {
        let epoch = self.head.epoch;
        let mut writes = Vec::new();
        for chunk in self.tail.cut(CHUNK_BYTES_MAX) {
            if writes.len() == APPEND_CHUNKS_MAX {
                update_when_space(self.binlog, &writes, |head| fence(head, epoch)).await?;
                writes.clear();
            }
            writes.push(chunk.to_write()?);
        }
        let first_new_file = self.new_files.first().copied();
        for file in self.new_files.drain(..) {
            writes.push(file.to_write()?);
        }
        let (file, last, end) = (self.file, self.tail.last(), self.tail.end());
        let append = |head: &mut Head| {
            fence(head, epoch)?;
            if let Some(checkpoint) = checkpoint {
                (head.current, head.last, head.end) = (Some(file), last, end);
                head.first = head.first.or(first_new_file);
                head.checkpoint = head.checkpoint.max(checkpoint.0);
                (head.is_restarting, head.is_forked) = (false, false);
            }
            Ok(())
        };
        self.head = update_when_space(self.binlog, &writes, append).await?;
        Ok(())
    }

    /// Returns an encoder at the end of the current file.
    fn events(&self) -> EventWriter {
        EventWriter::new(self.server_id(), self.file.offset_of(self.tail.end()))
    }

    /// Assigns the next GTID, and returns an encoder that holds its event. A statement has no `rows_bytes`.
    fn start_transaction(&mut self, commit_ts: Timestamp, rows_bytes: Option<u64>) -> EventWriter {
        let number = self.tail.last().gtid + 1;
        self.tail.marks.push(Mark { commit_ts: commit_ts.0, gtid: number, start: self.tail.end() });
        let sequence_number = number - self.file.previous_gtid;
        let mut events = self.events();
        events.gtid(&Gtid {
            source: self.binlog.uuid,
            number,
            commit_time_micros: clock::wall_ms(commit_ts) * 1000,
            sequence_number,
            // Each transaction depends on its predecessor, so a replica applies them in order.
            last_committed: sequence_number - 1,
            is_statement: rows_bytes.is_none(),
            events_bytes: rows_bytes.map(|bytes| bytes + self.framing_bytes),
        });
        events
    }

    /// Closes the file, and starts one whose number is larger by `step`.
    fn rotate(&mut self, now: Timestamp, step: u32) {
        let (number, created_ms) = (self.file.number.saturating_add(step), now.physical_ms());
        let mut events = self.events();
        events.set_time((clock::wall_ms(now) / 1000) as u32);
        events.rotate(&file_name(number));
        self.tail.data.extend(events.take());
        let previous_gtid = self.tail.last().gtid;
        self.start_file(FileRecord { number, start: self.tail.end(), previous_gtid, created_ms });
    }

    fn start_file(&mut self, file: FileRecord) {
        let mut events = EventWriter::new(self.server_id(), 0);
        events.set_time((clock::wall_ms(Timestamp::compose(file.created_ms, 0)) / 1000) as u32);
        events
            .file_header(self.server_version, &GtidSet::from_range(self.binlog.uuid, 1..=file.previous_gtid));
        self.tail.data.extend_from_slice(&events.take()[MAGIC.len()..]);
        self.new_files.push(file);
        self.file = file;
    }
}

/// Repeats an update while a disk is full. A new epoch would delete and rewrite the stored part of a large transaction,
/// and GC could not remove that garbage before the log has passed it.
async fn update_when_space(
    binlog: &Binlog,
    writes: &[storage::Write],
    change: impl Fn(&mut Head) -> Result<()>,
) -> Result<Arc<Head>> {
    let mut has_warned = false;
    loop {
        match binlog.update(writes, &change).await {
            Err(error @ Error::DiskFull { .. }) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "the binary log waits for disk space");
                }
            }
            result => return result,
        }
        tokio::time::sleep(DISK_FULL_INTERVAL).await;
    }
}

fn fence(head: &Head, epoch: u64) -> Result<()> {
    if head.epoch == epoch { Ok(()) } else { Err(Error::internal("the sequencer has been deposed")) }
}

fn query(statement: &LoggedStatement) -> Query<'_> {
    let defaults = Query::new(&statement.sql);
    let or_default = |collation: u16| if collation == 0 { defaults.client_collation } else { collation };
    Query {
        database: statement.database.as_deref().unwrap_or_default(),
        connection_id: statement.connection_id,
        sql_mode: statement.sql_mode,
        client_collation: or_default(statement.character_set_client),
        connection_collation: or_default(statement.collation_connection),
        server_collation: or_default(statement.collation_server),
        time_zone: Some(statement.time_zone.as_str()).filter(|zone| !zone.is_empty()),
        microseconds: Some((statement.time_us % 1_000_000) as u32),
        invoker: statement.invoker.as_ref().map(|(user, host)| (user.as_str(), host.as_str())),
        foreign_key_checks: statement.foreign_key_checks,
        explicit_defaults_for_timestamp: Some(statement.explicit_defaults_for_timestamp),
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_chunk_lists_the_transactions_that_it_overlaps() {
        let mark = |(gtid, start): (u64, u64)| Mark { commit_ts: gtid, gtid, start };
        let marks = [(1, 90), (2, 100), (3, 105), (4, 130)].map(mark).to_vec();
        let mut tail = Tail { start: 100, data: vec![0; 35], marks };
        let chunks = tail.cut(10);
        let gtids: Vec<Vec<u64>> =
            chunks.iter().map(|chunk| chunk.marks.iter().map(|mark| mark.gtid).collect()).collect();
        assert_eq!(gtids, [vec![1, 2, 3], vec![3], vec![3], vec![3, 4]]);
        assert_eq!(chunks.iter().map(Chunk::end).collect::<Vec<_>>(), [110, 120, 130, 135]);
        assert_eq!((tail.end(), tail.marks), (135, vec![mark((4, 130))]));
    }
}
