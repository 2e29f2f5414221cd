//! Encodes the events of a file.

use rutile_error::Result;
use rutile_types::Datum;
use rutile_types::gtid::{GtidSet, SourceId};

use crate::encoding::{put_le, put_packed, put_short};
use crate::event::{
    CHECKSUM_BYTES, Event, FIRST_EVENT_POSITION, HEADER_BYTES, Header, IGNORABLE, MAGIC,
    SERVER_VERSION_BYTES, STATEMENT_END, SUPPRESS_USE, events, kind,
};
use crate::query::Query;
use crate::table_map::TableMap;

const BINLOG_VERSION: u16 = 4;
/// The MySQL version that GTID events name as their origin.
const MYSQL_VERSION_ID: u32 = 80_406;
/// Length of the fixed part of the body for each event type, starting with type 1.
const POST_HEADER_BYTES: [u8; 42] = [
    0, 13, 0, 8, 0, 0, 0, 0, 4, 0, 4, 0, 0, 0, 99, 0, 4, 26, 8, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 10, 10, 10, 42,
    42, 0, 18, 52, 0, 10, 40, 0, 0,
];
const CHECKSUM_CRC32: u8 = 1;
/// Marks the logical timestamps of a GTID event.
const LOGICAL_CLOCK: u8 = 2;
/// Length of a GTID event. The transaction length always has its longest encoding, so it can be set later.
const GTID_EVENT_BYTES: usize = HEADER_BYTES + 62 + CHECKSUM_BYTES;
/// Offset of the transaction length in a GTID event.
const TRANSACTION_LENGTH_OFFSET: usize = HEADER_BYTES + 50;
/// A rows event is longer than this only if it has a single row.
const ROWS_EVENT_BYTES_MAX: usize = 8192;
/// Rows event flag. The log contains the effects of referential actions, and its rows are not in statement
/// order, so a replica must neither check nor cascade foreign keys.
const NO_FOREIGN_KEY_CHECKS: u16 = 0x02;
const INCIDENT_LOST_EVENTS: u16 = 1;

/// The identity of a transaction or statement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Gtid {
    pub source: SourceId,
    /// The transaction number, starting at 1.
    pub number: u64,
    /// The commit time in microseconds since the Unix epoch.
    pub commit_time_micros: u64,
    /// The logical timestamp, which is at least 1 and increases by 1 within a file.
    pub sequence_number: u64,
    /// The `sequence_number` of the last transaction that a replica must commit before it starts this one.
    pub last_committed: u64,
    /// Whether a statement follows instead of row changes.
    pub is_statement: bool,
    /// The length of the transaction's other events, if it is known. Otherwise the transaction length is set
    /// when the transaction ends, or stays 0 (unknown) if [`EventWriter::take`] is called before that.
    pub events_bytes: Option<u64>,
}

/// A change of one row. A row has one value for each of the table's columns, logged or not.
#[derive(Debug, Clone, Copy)]
pub enum RowChange<'a> {
    Insert(&'a [Datum]),
    Update { before: &'a [Datum], after: &'a [Datum] },
    Delete(&'a [Datum]),
}

/// A rows event that can take more rows.
#[derive(Debug)]
struct PendingRows {
    table: TableMap,
    kind: u8,
    body: Vec<u8>,
}

/// Appends events to a buffer that starts at a given position of a file.
#[derive(Debug)]
pub struct EventWriter {
    server_id: u32,
    /// The time of new events in seconds since the Unix epoch.
    time: u32,
    /// The file position of the start of `buffer`.
    start: u64,
    buffer: Vec<u8>,
    /// The offset in `buffer` of the current transaction's GTID event.
    gtid_offset: Option<usize>,
    pending: Option<PendingRows>,
    /// The images of the row that is being added.
    images: Vec<u8>,
}

impl EventWriter {
    /// Creates a writer whose first byte is at `position`, which is 0 for a new file.
    #[must_use]
    pub fn new(server_id: u32, position: u64) -> EventWriter {
        EventWriter {
            server_id,
            time: 0,
            start: position,
            buffer: vec![],
            gtid_offset: None,
            pending: None,
            images: vec![],
        }
    }

    /// Sets the time of the following events, in seconds since the Unix epoch.
    pub fn set_time(&mut self, seconds: u32) {
        self.time = seconds;
    }

    /// Returns the file position after the last complete event.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.start + self.buffer.len() as u64
    }

    /// Returns the length of the complete events that have not been taken.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Removes and returns the complete events. The last rows event is complete only after the next event or
    /// [`EventWriter::end_statement`].
    pub fn take(&mut self) -> Vec<u8> {
        self.start = self.position();
        self.gtid_offset = None;
        std::mem::take(&mut self.buffer)
    }

    /// Starts a file with the magic number, FORMAT_DESCRIPTION, and the GTIDs of all earlier files.
    ///
    /// # Panics
    ///
    /// Panics unless the position is 0.
    pub fn file_header(&mut self, server_version: &str, previous: &GtidSet) {
        assert_eq!(self.position(), 0, "the header starts a file");
        self.buffer.extend(MAGIC);
        let mut body = BINLOG_VERSION.to_le_bytes().to_vec();
        body.extend(server_version.bytes().take(SERVER_VERSION_BYTES - 1));
        // The creation time stays 0. Any other value tells a replica that the source has restarted.
        body.resize(2 + SERVER_VERSION_BYTES + 4, 0);
        body.push(HEADER_BYTES as u8);
        body.extend(POST_HEADER_BYTES);
        body.push(CHECKSUM_CRC32);
        self.event(kind::FORMAT_DESCRIPTION, 0, &body);
        self.event(kind::PREVIOUS_GTIDS, IGNORABLE, &previous.encode());
    }

    /// Starts a transaction or statement, and sets the time to its commit time.
    pub fn gtid(&mut self, gtid: &Gtid) {
        self.end_statement();
        self.time = (gtid.commit_time_micros / 1_000_000) as u32;
        let mut body = Vec::with_capacity(GTID_EVENT_BYTES);
        body.push(u8::from(gtid.is_statement));
        body.extend(gtid.source);
        body.extend(gtid.number.to_le_bytes());
        body.push(LOGICAL_CLOCK);
        body.extend(gtid.last_committed.to_le_bytes());
        body.extend(gtid.sequence_number.to_le_bytes());
        // The original commit time and server version are omitted, which means that they equal these.
        put_le(&mut body, gtid.commit_time_micros, 7);
        body.push(0xfe);
        body.extend(gtid.events_bytes.map_or(0, |bytes| bytes + GTID_EVENT_BYTES as u64).to_le_bytes());
        body.extend(MYSQL_VERSION_ID.to_le_bytes());
        self.gtid_offset = Some(self.buffer.len());
        self.event(kind::GTID, 0, &body);
    }

    /// Writes the `BEGIN` that follows the GTID of a transaction.
    pub fn begin(&mut self) {
        self.event(kind::QUERY, SUPPRESS_USE, &Query::new("BEGIN").encode());
    }

    /// Writes the statement that follows a GTID and commits implicitly.
    pub fn query(&mut self, query: &Query<'_>) {
        self.event(kind::QUERY, 0, &query.encode());
        self.end_transaction();
    }

    /// Adds a row change. Consecutive changes with the same `table`, or clones of it, form one statement with
    /// one TABLE_MAP event, and share rows events.
    ///
    /// # Errors
    ///
    /// Fails, and writes nothing, if a row does not match the table's columns.
    pub fn row(&mut self, table: &TableMap, change: RowChange<'_>) -> Result<()> {
        let (kind, rows): (u8, &[&[Datum]]) = match change {
            RowChange::Insert(row) => (kind::WRITE_ROWS, &[row]),
            RowChange::Update { before, after } => (kind::UPDATE_ROWS, &[before, after]),
            RowChange::Delete(row) => (kind::DELETE_ROWS, &[row]),
        };
        self.images.clear();
        for row in rows {
            table.encode_row(row, &mut self.images)?;
        }
        match self.pending.as_ref().filter(|pending| pending.table.is_same(table)) {
            None => self.event(kind::TABLE_MAP, 0, table.body()),
            Some(pending) => {
                if pending.kind != kind || pending.body.len() + self.images.len() > ROWS_EVENT_BYTES_MAX {
                    self.flush_rows(0);
                }
            }
        }
        let pending = self.pending.get_or_insert_with(|| {
            let mut body = Vec::with_capacity(512);
            put_le(&mut body, table.id(), 6);
            // The flags, which are set later, and the length of the extra data including this field.
            body.extend([0, 0, 2, 0]);
            let columns = table.columns().len();
            put_packed(&mut body, columns as u64);
            // Every image has all columns.
            body.resize(body.len() + rows.len() * columns.div_ceil(8), 0xff);
            PendingRows { table: table.clone(), kind, body }
        });
        pending.body.extend_from_slice(&self.images);
        Ok(())
    }

    /// Completes the last rows event and marks it as the end of its statement. Any other event does this too.
    pub fn end_statement(&mut self) {
        self.flush_rows(STATEMENT_END);
    }

    /// Commits a transaction.
    pub fn xid(&mut self, xid: u64) {
        self.event(kind::XID, 0, &xid.to_le_bytes());
        self.end_transaction();
    }

    /// Reports that changes are missing from the log, which stops a replica. It follows a GTID like a
    /// statement.
    pub fn incident(&mut self, message: &str) {
        let mut body = INCIDENT_LOST_EVENTS.to_le_bytes().to_vec();
        put_short(&mut body, message);
        self.event(kind::INCIDENT, 0, &body);
        self.end_transaction();
    }

    /// Ends the file.
    pub fn rotate(&mut self, next_file: &str) {
        self.event(kind::ROTATE, 0, &[&FIRST_EVENT_POSITION.to_le_bytes(), next_file.as_bytes()].concat());
    }

    /// Copies events that were encoded for another position, with new positions and checksums. Returns the
    /// number of bytes consumed, which excludes an incomplete event at the end.
    pub fn append(&mut self, encoded: &[u8]) -> usize {
        self.end_statement();
        let mut source = events(encoded);
        for event in source.by_ref() {
            self.push(event.header(), event.body());
        }
        encoded.len() - source.rest().len()
    }

    fn flush_rows(&mut self, flags: u16) {
        if let Some(PendingRows { kind, mut body, .. }) = self.pending.take() {
            body[6..8].copy_from_slice(&(flags | NO_FOREIGN_KEY_CHECKS).to_le_bytes());
            self.push(Header { time: self.time, kind, server_id: self.server_id, flags: 0 }, &body);
        }
    }

    /// Sets the transaction length in the GTID event, if the event is still in the buffer.
    fn end_transaction(&mut self) {
        let Some(offset) = self.gtid_offset.take() else { return };
        let transaction = &mut self.buffer[offset..];
        debug_assert!(Event::parse(transaction).is_some_and(|event| event.bytes().len() == GTID_EVENT_BYTES));
        let length = transaction.len() as u64;
        let (event, checksum) =
            transaction[..GTID_EVENT_BYTES].split_at_mut(GTID_EVENT_BYTES - CHECKSUM_BYTES);
        event[TRANSACTION_LENGTH_OFFSET..][..8].copy_from_slice(&length.to_le_bytes());
        checksum.copy_from_slice(&crc32fast::hash(event).to_le_bytes());
    }

    fn event(&mut self, kind: u8, flags: u16, body: &[u8]) {
        self.end_statement();
        self.push(Header { time: self.time, kind, server_id: self.server_id, flags }, body);
    }

    fn push(&mut self, header: Header, body: &[u8]) {
        let next_position = self.position() + (HEADER_BYTES + body.len() + CHECKSUM_BYTES) as u64;
        header.encode(&mut self.buffer, next_position, body, true);
    }
}
