//! The stored form of the binary log.
//!
//! All files form one byte stream, without their magic numbers. An *address* is an offset in that stream.
//! Addresses are never reused, not even after a reset. In keys they are 8 bytes, big-endian.
//!
//! ```text
//! mbinlog/c end_address    Chunk: a piece of the stream, cut without regard to events or files
//! mbinlog/f start_address  FileRecord as JSON
//! mbinlog/h                Head as JSON
//! ```
//!
//! Only the range `Head::start()..Head::end` is valid. Records before it await deletion. Records after it
//! belong to a transaction that is still being written, or were left by a deposed sequencer.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use rutile_client::{Client, KvPair, ScanOptions, Snapshot, TxnOptions};
use rutile_cluster::jobs::{Fence, FencedRecord, TokenKind};
use rutile_cluster::records;
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::reserved::BINLOG;
use serde::{Deserialize, Serialize};

use super::{FIRST_OFFSET, read_error};

/// Maximum size of the events in a chunk.
pub const CHUNK_BYTES_MAX: usize = 512 << 10;
const CHUNK: u8 = b'c';
const FILE: u8 = b'f';
const HEAD: u8 = b'h';
const MARK_BYTES: usize = 24;
const UPDATE_RETRIES_MAX: u64 = 100;
const DELETE_KEYS_MAX: usize = 1024;
/// Size of the values from which an update leaves half of a full disk's reserve to smaller ones, such as a
/// purge.
const LARGE_UPDATE_BYTES: usize = 64 << 10;

/// A key and its new value, or `None` to delete it.
pub type Write = (Bytes, Option<Bytes>);

/// The global variables that govern the log.
#[derive(Debug, Clone, Default)]
pub struct Settings(BTreeMap<String, u64>);

impl Settings {
    /// The names of the variables.
    pub const VARIABLES: [&'static str; 4] =
        ["server_id", "max_binlog_size", "binlog_expire_logs_seconds", "rutile_binlog_max_total_size"];

    /// Collects the values that `value_of` returns for the variables.
    pub fn new(value_of: impl Fn(&str) -> Option<u64>) -> Settings {
        Settings(
            Self::VARIABLES.into_iter().filter_map(|name| Some((name.to_owned(), value_of(name)?))).collect(),
        )
    }

    /// Returns the value of a variable, or `None` if it has its default.
    fn get(&self, variable: &str) -> Option<u64> {
        self.0.get(variable).copied()
    }

    /// Returns `server_id`. The default is that of the system variable.
    pub(super) fn server_id(&self) -> u32 {
        self.get("server_id").map_or(1_000_004_000, |id| id as u32)
    }

    /// Returns the size at which a file is closed. Retention removes whole files, so several must fit its
    /// limit.
    pub(super) fn file_bytes_max(&self) -> u64 {
        self.get("max_binlog_size").unwrap_or(1 << 30).min(self.total_bytes_max() / 4).max(4096)
    }

    fn total_bytes_max(&self) -> u64 {
        self.get("rutile_binlog_max_total_size").filter(|&bytes| bytes > 0).unwrap_or(u64::MAX)
    }

    /// Returns the oldest of `files` that retention keeps in a log that ends at the address `end`.
    pub(super) fn first_retained(&self, files: &[FileRecord], end: u64, now_ms: u64) -> Option<FileRecord> {
        let expire_ms = self.get("binlog_expire_logs_seconds").unwrap_or(30 * 24 * 3600).saturating_mul(1000);
        let is_retained = |pair: &&[FileRecord]| {
            let is_expired = expire_ms > 0 && now_ms.saturating_sub(pair[1].created_ms) > expire_ms;
            !is_expired && end - pair[0].start <= self.total_bytes_max()
        };
        files.windows(2).find(is_retained).map(|pair| pair[0]).or(files.last().copied())
    }
}

/// The index entry of a transaction. All fields ascend with the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub commit_ts: u64,
    /// The number of the GTID, from 1.
    pub gtid: u64,
    /// The address of the GTID event.
    pub start: u64,
}

/// A binlog file. It ends where the next one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecord {
    pub number: u32,
    /// The address of the FORMAT_DESCRIPTION event.
    pub start: u64,
    /// The number of the last GTID before the file.
    pub previous_gtid: u64,
    pub created_ms: u64,
}

impl FileRecord {
    /// Converts an address to an offset in this file.
    pub fn offset_of(&self, address: u64) -> u64 {
        address - self.start + FIRST_OFFSET
    }

    /// Encodes the record.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be encoded.
    pub fn to_write(self) -> Result<Write> {
        Ok((key(FILE, self.start), Some(records::encode(&self)?.into())))
    }
}

/// The root record of the log. Every append writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Head {
    /// The number of times that the record was written.
    pub revision: u64,
    /// The fencing token. Incrementing it deposes the sequencer.
    pub epoch: u64,
    pub enabled: bool,
    /// Why the log has stopped although it is on: it lacks a transaction before the checkpoint.
    pub incident: Option<String>,
    /// The timestamp since which the log has no gap.
    pub since: u64,
    /// Whether the sequencer has yet to open a file for the transactions after `since`.
    pub is_restarting: bool,
    /// The cluster's ID after its last recovery, or 0 if there was none.
    pub cluster_id: u64,
    /// The end of the log at that recovery. The events before it have another UUID, and may have holes.
    pub timeline_start: Option<u64>,
    /// Whether the sequencer has yet to report that recovery with an INCIDENT event.
    pub is_forked: bool,
    /// The log contains all transactions that committed at or before this timestamp, and no others.
    pub checkpoint: u64,
    /// A request to store the checkpoint promptly until it has reached this timestamp.
    pub wanted_ts: u64,
    /// A request to close the current file if it starts before this address.
    pub rotate_before: u64,
    /// The number of the first file after a reset.
    pub first_number: u32,
    /// The oldest retained file.
    pub first: Option<FileRecord>,
    pub current: Option<FileRecord>,
    /// The last transaction, or zeros.
    pub last: Mark,
    /// The address after the last event.
    pub end: u64,
    /// The records before this address have been deleted.
    pub swept: u64,
}

impl FencedRecord for Head {
    const TOKEN_KIND: TokenKind = TokenKind::Epoch;

    fn token(&self) -> Option<u64> {
        Some(self.epoch)
    }

    fn set_token(&mut self, token: u64) {
        self.epoch = token;
    }
}

impl Head {
    /// Returns the address of the oldest retained event.
    pub fn start(&self) -> u64 {
        self.first.map_or(self.end, |first| first.start)
    }

    /// Returns the number of the last purged GTID.
    pub fn purged_gtid(&self) -> u64 {
        let first = self.first.filter(|first| first.start >= self.timeline_start.unwrap_or(0));
        first.map_or(0, |first| first.previous_gtid)
    }

    /// Returns whether the log is on and has a file for new transactions.
    pub fn is_open(&self) -> bool {
        self.enabled && !self.is_restarting
    }

    /// Returns whether the log is on and no incident has stopped it.
    pub fn is_running(&self) -> bool {
        self.enabled && self.incident.is_none()
    }

    /// Checks that the log is running.
    ///
    /// # Errors
    ///
    /// Fails with `NoBinaryLogging` if it is off, or as [`Head::check_no_incident`] does.
    pub fn check_running(&self) -> Result<()> {
        if self.enabled { self.check_no_incident() } else { Err(Error::NoBinaryLogging) }
    }

    /// Checks that no incident has stopped the log.
    ///
    /// # Errors
    ///
    /// Fails with error 1236 if an incident has stopped the log.
    pub fn check_no_incident(&self) -> Result<()> {
        let Some(incident) = &self.incident else { return Ok(()) };
        Err(read_error(format!(
            "The binary log has stopped. {incident}. Turn rutile_binlog off and on, and provision the replicas again"
        )))
    }

    /// Checks that the sequencer of `epoch` may still write.
    ///
    /// # Errors
    ///
    /// Fails if a new epoch has begun.
    pub fn check_epoch(&self, epoch: Fence) -> Result<()> {
        if epoch.admits(self) { Ok(()) } else { Err(Error::internal("the sequencer has been deposed")) }
    }

    /// Skips the transactions up to `ts`, and deposes the sequencer.
    pub fn restart_at(&mut self, ts: Timestamp) {
        self.checkpoint = self.checkpoint.max(ts.0);
        self.since = self.checkpoint;
        self.is_restarting = true;
        self.incident = None;
        self.epoch += 1;
    }

    /// Continues at `ts` with the GTIDs of a new cluster ID, unless the log has that ID.
    pub fn enter_timeline(&mut self, cluster_id: u64, ts: Timestamp) {
        if self.cluster_id != cluster_id {
            self.restart_at(ts);
            self.cluster_id = cluster_id;
            self.timeline_start = Some(self.end);
            self.is_forked = true;
            self.last = Mark::default();
        }
    }

    /// Removes all files and GTIDs.
    pub fn reset(&mut self, first_number: u32, ts: Timestamp) {
        self.restart_at(ts);
        self.first = None;
        self.current = None;
        self.last = Mark::default();
        self.first_number = first_number;
        self.timeline_start = None;
        self.is_forked = false;
        // Skipping an address also invalidates the readers that are at the very end.
        self.end += 1;
    }
}

/// A piece of the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The address of the first byte.
    pub start: u64,
    /// The last transaction that starts before the chunk, followed by the transactions that start in the
    /// chunk.
    pub marks: Vec<Mark>,
    pub data: Vec<u8>,
}

impl Chunk {
    pub fn end(&self) -> u64 {
        self.start + self.data.len() as u64
    }

    /// Encodes the chunk: the data length, the number of marks, the marks, and the data compressed with zstd.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be compressed.
    pub fn to_write(&self) -> Result<Write> {
        let mut value = Vec::new();
        value.put_u32(self.data.len() as u32);
        value.put_u32(self.marks.len() as u32);
        for number in self.marks.iter().flat_map(|mark| [mark.commit_ts, mark.gtid, mark.start]) {
            value.put_u64(number);
        }
        let compressed = zstd::bulk::compress(&self.data, 1);
        value
            .extend(compressed.map_err(|error| Error::internal(format!("cannot compress events: {error}")))?);
        Ok((key(CHUNK, self.end()), Some(value.into())))
    }

    /// Returns `None` if the record is corrupt.
    pub fn decode(pair: &KvPair) -> Option<Chunk> {
        let end = u64::from_be_bytes(*pair.key.last_chunk::<8>()?);
        let (mut header, rest) = pair.value.split_at_checked(8)?;
        let length = header.get_u32();
        let count = header.get_u32();
        let (marks, compressed) = rest.split_at_checked(count as usize * MARK_BYTES)?;
        let mark = |mut bytes: &[u8]| Mark {
            commit_ts: bytes.get_u64(),
            gtid: bytes.get_u64(),
            start: bytes.get_u64(),
        };
        Some(Chunk {
            start: end.checked_sub(length.into())?,
            marks: marks.chunks(MARK_BYTES).map(mark).collect(),
            data: zstd::bulk::decompress(compressed, length as usize).ok()?,
        })
    }
}

fn key(kind: u8, address: u64) -> Bytes {
    [BINLOG, &[kind], &address.to_be_bytes()].concat().into()
}

fn range(kind: u8, start: u64, end: u64) -> KeyRange {
    KeyRange::new(key(kind, start), key(kind, end))
}

fn head_key() -> Vec<u8> {
    [BINLOG, &[HEAD]].concat()
}

fn decode_head(value: Option<Bytes>) -> Result<Head> {
    value.map_or_else(|| Ok(Head::default()), |value| records::decode(&head_key(), &value))
}

pub fn corrupt(address: u64) -> Error {
    Error::internal(format!("the binary log is corrupt at address {address}"))
}

/// Gives the log regions of its own, so that appends do not delay the catalog's requests.
pub async fn split_regions(client: &Client) {
    let KeyRange { start, end } = KeyRange::prefix(BINLOG);
    for key in [start, end] {
        let split = tokio::time::timeout(Duration::from_secs(2), client.split_region(&key)).await;
        if !matches!(split, Ok(Ok(()))) {
            tracing::debug!(?split, "did not split the binary log's region");
        }
    }
}

/// Reads the head.
///
/// # Errors
///
/// Fails if the head cannot be read or decoded.
pub async fn head(snapshot: &Snapshot) -> Result<Head> {
    decode_head(snapshot.get(&head_key()).await?)
}

/// Changes the head and applies `writes` in one transaction, and returns the new head. Such transactions
/// conflict with each other, so `change` can check the epoch.
///
/// # Errors
///
/// Fails if `change` does, if the head cannot be read, or if the commit fails. Conflicts are retried a
/// limited number of times.
pub async fn update(
    client: &Client,
    writes: &[Write],
    change: impl Fn(&mut Head) -> Result<()>,
) -> Result<Head> {
    let bytes: usize = writes.iter().map(|(_, value)| value.as_ref().map_or(0, Bytes::len)).sum();
    let spares_reserve = bytes >= LARGE_UPDATE_BYTES;
    let mut retries = 0;
    loop {
        let options = TxnOptions { allow_on_almost_full: true, spares_reserve, ..TxnOptions::default() };
        let txn = client.begin(options).await?;
        let stored = decode_head(txn.get(&head_key()).await?)?;
        let mut head = stored.clone();
        change(&mut head)?;
        if writes.is_empty() && head == stored {
            return Ok(head);
        }
        head.revision += 1;
        txn.put(head_key(), records::encode(&head)?)?;
        for (key, value) in writes {
            match value {
                Some(value) => txn.put(key.clone(), value.clone())?,
                None => txn.delete(key.clone())?,
            }
        }
        match txn.commit().await {
            Ok(_) => return Ok(head),
            Err(error) if error.is_retryable_transaction() && retries < UPDATE_RETRIES_MAX => retries += 1,
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(Duration::from_millis(retries.min(10))).await;
    }
}

/// Reads the retained files, oldest first.
///
/// # Errors
///
/// Fails if the records cannot be read or decoded.
pub async fn files(snapshot: &Snapshot, head: &Head) -> Result<Vec<FileRecord>> {
    if head.first == head.current {
        return Ok(head.current.into_iter().collect());
    }
    let pairs = snapshot.scan(range(FILE, head.start(), head.end), ScanOptions::default()).collect().await?;
    pairs.iter().map(|pair| records::decode(&pair.key, &pair.value)).collect()
}

/// Reads the file that contains a retained address.
///
/// # Errors
///
/// Fails as [`files`] does, or if no file contains the address.
pub async fn file_at(snapshot: &Snapshot, head: &Head, address: u64) -> Result<FileRecord> {
    if let Some(current) = head.current.filter(|current| current.start <= address) {
        return Ok(current);
    }
    let files = files(snapshot, head).await?;
    files.into_iter().rfind(|file| file.start <= address).ok_or_else(|| corrupt(address))
}

/// Reads at least one and at most `limit` consecutive chunks. The first contains `address`, which must be
/// valid.
///
/// # Errors
///
/// Fails if the chunks cannot be read, or if one is missing or corrupt.
pub async fn chunks(snapshot: &Snapshot, head: &Head, address: u64, limit: usize) -> Result<Vec<Chunk>> {
    let end = head.end.min(address + 4 * CHUNK_BYTES_MAX as u64);
    let options = ScanOptions { limit: Some(limit), ..ScanOptions::default() };
    let pairs = snapshot.scan(range(CHUNK, address + 1, end + 1), options).collect().await?;
    let chunks: Option<Vec<Chunk>> = pairs.iter().map(Chunk::decode).collect();
    let is_complete = |chunks: &Vec<Chunk>| {
        chunks.first().is_some_and(|first| first.start <= address)
            && chunks.windows(2).all(|pair| pair[0].end() == pair[1].start)
    };
    chunks.filter(is_complete).ok_or_else(|| corrupt(address))
}

/// Finds the first transaction that meets a condition which all later ones meet too, by binary search. If the
/// result starts before the retained log, an earlier one may meet it as well.
///
/// # Errors
///
/// Fails as [`chunks`] does.
pub async fn first_transaction(
    snapshot: &Snapshot,
    head: &Head,
    condition: impl Fn(&Mark) -> bool,
) -> Result<Option<Mark>> {
    if !condition(&head.last) {
        return Ok(None);
    }
    let mut low = head.start().max(head.timeline_start.unwrap_or(0));
    let mut high = head.end;
    let mut found = head.last;
    // Most searches are for a recent transaction.
    let mut probe = high.saturating_sub(1);
    while low < high {
        let chunk = chunks(snapshot, head, probe, 1).await?.remove(0);
        match chunk.marks.iter().position(&condition) {
            None => low = chunk.end(),
            Some(0) => (found, high) = (chunk.marks[0], chunk.start),
            Some(index) => return Ok(Some(chunk.marks[index])),
        }
        probe = low.midpoint(high);
    }
    Ok(Some(found))
}

/// Returns the key ranges of the records that were written beyond the end of the log.
pub fn unpublished(head: &Head) -> [KeyRange; 2] {
    [range(CHUNK, head.end + 1, u64::MAX), range(FILE, head.end, u64::MAX)]
}

/// Returns the key ranges of the purged records that have not been deleted.
pub fn purged(head: &Head) -> [KeyRange; 2] {
    [range(CHUNK, head.swept, head.start() + 1), range(FILE, head.swept.saturating_sub(1), head.start())]
}

/// Returns the key range of the chunks that have been purged and deleted. Their old versions remain until GC
/// removes them.
pub fn swept_chunks(head: &Head) -> KeyRange {
    range(CHUNK, 0, head.swept + 1)
}

/// Deletes all records in `ranges`. Each transaction calls `fence` on the head.
///
/// # Errors
///
/// Fails if the records cannot be read, or as [`update`] does.
pub async fn delete(
    client: &Client,
    ranges: [KeyRange; 2],
    fence: impl Fn(&mut Head) -> Result<()>,
) -> Result<()> {
    let options = ScanOptions { key_only: true, limit: Some(DELETE_KEYS_MAX), ..ScanOptions::default() };
    for mut range in ranges {
        while !range.is_empty() {
            let snapshot = client.snapshot(client.timestamp().await?);
            let pairs = snapshot.scan(range.clone(), options).collect().await?;
            let Some(last) = pairs.last() else { break };
            range.start = KeyRange::point(&last.key).end;
            let deletes: Vec<Write> = pairs.into_iter().map(|pair| (pair.key, None)).collect();
            update(client, &deletes, &fence).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(number: u32) -> FileRecord {
        let step = u64::from(number);
        FileRecord { number, start: step * 100, previous_gtid: step, created_ms: step * 1000 }
    }

    #[test]
    fn chunk_round_trips() {
        let marks = vec![Mark::default(), Mark { commit_ts: 7, gtid: 1, start: 120 }];
        let chunk = Chunk { start: 100, marks, data: b"events".repeat(50) };
        let (key, value) = chunk.to_write().unwrap();
        let value = value.unwrap();
        assert_eq!(Chunk::decode(&KvPair { key: key.clone(), value: value.slice(..20) }), None);
        assert_eq!(Chunk::decode(&KvPair { key, value }), Some(chunk));
    }

    #[test]
    fn retention_keeps_the_current_file() {
        let first = |variable: &str, value: u64| {
            let settings = Settings::new(|name| (name == variable).then_some(value));
            settings.first_retained(&[file(1), file(2), file(3)], 350, 10_000).unwrap().number
        };
        assert_eq!([0, 9, 7, 1].map(|seconds| first("binlog_expire_logs_seconds", seconds)), [1, 1, 2, 3]);
        assert_eq!([0, 250, 249, 1].map(|bytes| first("rutile_binlog_max_total_size", bytes)), [1, 1, 2, 3]);
    }

    #[test]
    fn new_timeline_starts_once_and_has_no_gtids() {
        let last = Mark { commit_ts: 5, gtid: 3, start: 220 };
        let mut head =
            Head { first: Some(file(1)), current: Some(file(2)), end: 250, last, ..Head::default() };
        assert_eq!(head.purged_gtid(), 1);
        head.enter_timeline(8, Timestamp(9));
        assert_eq!((head.purged_gtid(), head.last.gtid, head.timeline_start), (0, 0, Some(250)));
        let entered = head.clone();
        head.enter_timeline(8, Timestamp(10));
        assert_eq!(head, entered);
        head.first = Some(file(3));
        assert_eq!(head.purged_gtid(), 3);
    }

    #[test]
    fn reset_invalidates_every_address() {
        let mut head = Head { first: Some(file(1)), current: Some(file(2)), end: 250, ..Head::default() };
        head.reset(1, Timestamp(9));
        assert!(head.start() > 250 && head.is_restarting && head.epoch == 1);
        assert!(purged(&head)[0].contains(&key(CHUNK, 250)) && purged(&head)[1].contains(&key(FILE, 200)));
    }
}
