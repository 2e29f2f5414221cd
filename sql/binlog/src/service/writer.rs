//! Turns transactions into the log's stream: assigns GTIDs and positions, rotates files and cuts chunks.
//!
//! The writer only queues the chunks for the `appender`, and waits while that queue is full. Readers see them
//! once a later [`LogWriter::publish`] has been stored, which moves the end of the log and the checkpoint
//! together.

use parking_lot::RwLock;
use rutile_client::{Snapshot, clock};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::LoggedStatement;
use rutile_types::gtid::GtidSet;
use tokio::sync::mpsc;

use super::appender::{Append, Publication};
use super::file_name;
use super::rows::{TableContents, TransactionRows};
use super::storage::{CHUNK_BYTES_MAX, Chunk, FileRecord, Head, Mark, Settings};
use super::tables::LoggedTable;
use crate::{EventWriter, Gtid, MAGIC, Query};

/// Size of the tail from which it is queued in the middle of a transaction.
const TAIL_BYTES: usize = 4 * CHUNK_BYTES_MAX;
/// Size of the unpublished events from which the sequencer publishes them without waiting for a resolved
/// timestamp.
const PUBLISH_BYTES: u64 = 1 << 20;
/// Increase of the file number at a recovery, so that no name of a lost file is used again.
const TIMELINE_FILE_STEP: u32 = 100_000;

/// The end of the stream, which has not been queued yet.
struct Tail {
    /// The address of `data`.
    start: u64,
    data: Vec<u8>,
    /// The last transaction that starts before `data`, followed by the transactions that start in `data`.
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
    settings: &'a RwLock<Settings>,
    uuid: [u8; 16],
    server_version: &'static str,
    queue: mpsc::Sender<Append>,
    /// The last publication that has been queued, or at first the state of the head.
    published: Publication,
    file: FileRecord,
    /// The files that have been opened but not queued.
    new_files: Vec<FileRecord>,
    tail: Tail,
    /// The size of a transaction's BEGIN and XID events.
    framing_bytes: u64,
}

impl<'a> LogWriter<'a> {
    /// Continues the log at the end address of `head`.
    ///
    /// # Errors
    ///
    /// Fails as [`LogWriter::publish`] does.
    pub async fn open(
        settings: &'a RwLock<Settings>,
        uuid: [u8; 16],
        server_version: &'static str,
        head: &Head,
        queue: mpsc::Sender<Append>,
    ) -> Result<LogWriter<'a>> {
        let checkpoint = Timestamp(head.checkpoint);
        let file = head.current.unwrap_or(FileRecord {
            number: head.first_number.max(1),
            start: head.end,
            previous_gtid: 0,
            created_ms: checkpoint.physical_ms(),
        });
        let mut framing = EventWriter::new(0, 0);
        framing.begin();
        framing.xid(0);
        let mut writer = LogWriter {
            settings,
            uuid,
            server_version,
            queue,
            published: Publication { checkpoint, end: head.end, last: head.last, first: file, current: file },
            file,
            new_files: Vec::new(),
            tail: Tail { start: head.end, data: Vec::new(), marks: vec![head.last] },
            framing_bytes: framing.position(),
        };
        if head.is_restarting {
            if head.current.is_none() {
                writer.start_file(file);
            }
            if head.is_forked {
                // The file has no GTID of the new timeline before it.
                writer.file.previous_gtid = 0;
                writer.incident(checkpoint, "changes may be missing because the cluster was recovered");
                writer.rotate(checkpoint, TIMELINE_FILE_STEP);
            } else if head.current.is_some() {
                writer.incident(checkpoint, "changes are missing because the binary log was off");
                writer.rotate(checkpoint, 1);
            }
            writer.publish(checkpoint).await?;
        }
        Ok(writer)
    }

    /// Returns the checkpoint that the head will have once the queue has been stored.
    pub fn checkpoint(&self) -> Timestamp {
        self.published.checkpoint
    }

    pub fn server_id(&self) -> u32 {
        self.settings.read().server_id()
    }

    pub fn has_unpublished(&self) -> bool {
        self.tail.end() > self.published.end
    }

    pub fn is_full(&self) -> bool {
        self.tail.end() - self.published.end >= PUBLISH_BYTES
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
        self.rotate_if_full(commit_ts);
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

    /// Appends a transaction that inserts the rows of a table, if it has any, at the timestamp of `snapshot`.
    /// The table is read twice, because the transaction's first event holds its length.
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
        let commit_ts = snapshot.ts();
        let server_id = self.server_id();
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

    /// Begins a transaction whose row events take `rows_bytes`, unless the size is 0. `None` stands for a row
    /// that could not be encoded, and appends an incident instead.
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

    /// Appends row events, and queues the tail unpublished once it is large.
    async fn append_rows(&mut self, events: &mut EventWriter, encoded: &[u8]) -> Result<()> {
        events.append(encoded);
        self.tail.data.extend(events.take());
        if self.tail.data.len() >= TAIL_BYTES {
            self.queue_tail(None).await?;
        }
        Ok(())
    }

    fn end_rows(&mut self, mut events: EventWriter, commit_ts: Timestamp) {
        events.xid(self.tail.last().gtid);
        self.tail.data.extend(events.take());
        self.rotate_if_full(commit_ts);
    }

    fn rotate_if_full(&mut self, now: Timestamp) {
        let is_full = self.file.offset_of(self.tail.end()) >= self.settings.read().file_bytes_max();
        if is_full {
            self.rotate(now, 1);
        }
    }

    /// Starts a new file if the current one is full, or starts before the address that FLUSH BINARY LOGS has
    /// requested.
    pub fn rotate_if_due(&mut self, now: Timestamp, rotate_before: u64) {
        if self.file.start < rotate_before {
            self.rotate(now, 1);
        } else {
            self.rotate_if_full(now);
        }
    }

    /// Queues everything appended, to be made visible. It must be exactly the transactions up to
    /// `checkpoint`.
    ///
    /// # Errors
    ///
    /// Fails if the appender has stopped.
    pub async fn publish(&mut self, checkpoint: Timestamp) -> Result<()> {
        let publication = Publication {
            checkpoint: checkpoint.max(self.published.checkpoint),
            end: self.tail.end(),
            last: self.tail.last(),
            first: self.published.first,
            current: self.file,
        };
        self.published = publication;
        self.queue_tail(Some(publication)).await
    }

    /// Queues the tail. The new files and the publication go with its last chunk.
    async fn queue_tail(&mut self, publication: Option<Publication>) -> Result<()> {
        let mut chunks = self.tail.cut(CHUNK_BYTES_MAX);
        let last = chunks.pop();
        let files = std::mem::take(&mut self.new_files);
        for chunk in chunks {
            self.send(Append::new(Some(chunk), Vec::new(), None)).await?;
        }
        self.send(Append::new(last, files, publication)).await
    }

    async fn send(&self, append: Append) -> Result<()> {
        self.queue.send(append).await.map_err(|_| Error::internal("the binary log's appender has stopped"))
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
            source: self.uuid,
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

    /// Closes the file, and starts a file whose number is larger by `step`.
    fn rotate(&mut self, now: Timestamp, step: u32) {
        let number = self.file.number.saturating_add(step);
        let created_ms = now.physical_ms();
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
        events.file_header(self.server_version, &GtidSet::from_range(self.uuid, 1..=file.previous_gtid));
        self.tail.data.extend_from_slice(&events.take()[MAGIC.len()..]);
        self.new_files.push(file);
        self.file = file;
    }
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
        default_collation_for_utf8mb4: match statement.default_collation_for_utf8mb4 {
            0 => defaults.default_collation_for_utf8mb4,
            collation => collation,
        },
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
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use rutile_client::KvPair;

    use super::super::appender::{APPENDS_MAX, Batch};
    use super::super::storage;
    use super::*;

    /// The sizes of the statements, which commit at the timestamps from 1.
    const STATEMENT_BYTES: [usize; 6] = [10, 2 * CHUNK_BYTES_MAX, 10, 5000, CHUNK_BYTES_MAX, 10];

    /// The records of a log, in memory.
    struct Stored {
        head: Head,
        records: BTreeMap<Bytes, Bytes>,
    }

    impl Stored {
        fn new() -> Stored {
            Stored {
                head: Head { enabled: true, is_restarting: true, ..Head::default() },
                records: BTreeMap::new(),
            }
        }

        /// Runs a new sequencer, which fails after `batches_max` storage transactions of up to `appends_max`
        /// appends.
        async fn run_epoch(&mut self, appends_max: usize, batches_max: usize) {
            self.head.epoch += 1;
            let head = self.head.clone();
            for range in storage::unpublished(&head) {
                self.records.retain(|key, _| !range.contains(key));
            }
            let settings = RwLock::new(Settings::new(|name| (name == "max_binlog_size").then_some(4096)));
            let (sender, queue) = mpsc::channel(APPENDS_MAX);
            let write = async {
                let mut writer = LogWriter::open(&settings, [1; 16], "8.4.0", &head, sender).await?;
                for (ts, bytes) in (1u64..).zip(STATEMENT_BYTES).skip(head.checkpoint as usize) {
                    let statement =
                        LoggedStatement { sql: ts.to_string().repeat(bytes), ..LoggedStatement::default() };
                    writer.statement(Timestamp(ts), &statement);
                    writer.publish(Timestamp(ts)).await?;
                }
                Ok::<(), Error>(())
            };
            let (_, ()) = tokio::join!(write, self.store(queue, appends_max, batches_max));
        }

        async fn store(&mut self, mut queue: mpsc::Receiver<Append>, appends_max: usize, batches_max: usize) {
            let epoch = rutile_cluster::jobs::Fence::of(&self.head);
            for _ in 0..batches_max {
                let Some(batch) = Batch::receive(&mut queue, appends_max).await.unwrap() else { break };
                batch.apply(&mut self.head, epoch).unwrap();
                self.records.extend(batch.writes.into_iter().map(|(key, value)| (key, value.unwrap())));
                assert_eq!(self.head.last.gtid, self.head.checkpoint);
                let Some(current) = self.head.current else { continue };
                assert!(self.records.contains_key(&current.to_write().unwrap().0));
                assert_eq!(self.published().len() as u64, self.head.end);
            }
        }

        /// Returns the stream that readers see, and checks that it has no gap or overlap.
        fn published(&self) -> Vec<u8> {
            let pairs =
                self.records.iter().map(|(key, value)| KvPair { key: key.clone(), value: value.clone() });
            let chunks = pairs.filter_map(|pair| Chunk::decode(&pair));
            let mut stream = Vec::new();
            for chunk in chunks.filter(|chunk| chunk.end() <= self.head.end) {
                assert_eq!(chunk.start, stream.len() as u64);
                stream.extend(chunk.data);
            }
            stream
        }
    }

    #[tokio::test]
    async fn failover_after_any_storage_transaction_leaves_the_same_log() {
        let mut expected = Stored::new();
        expected.run_epoch(1, usize::MAX).await;
        assert_eq!(expected.head.last.gtid, STATEMENT_BYTES.len() as u64);
        assert_eq!(expected.head.first.map(|file| file.number), Some(1));
        assert_eq!(expected.head.current.map(|file| file.number), Some(4));
        // There are ten appends.
        for appends_max in [1, 2, 3, APPENDS_MAX] {
            for batches_max in 0..=10usize.div_ceil(appends_max) {
                let mut stored = Stored::new();
                stored.run_epoch(appends_max, batches_max).await;
                stored.run_epoch(appends_max, usize::MAX).await;
                assert_eq!(stored.head, Head { epoch: 2, ..expected.head.clone() });
                assert!(stored.records == expected.records, "after {batches_max} batches of {appends_max}");
            }
        }
    }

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
