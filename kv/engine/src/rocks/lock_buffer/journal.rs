//! The journal of the lock buffer, from which the buffer is restored when the engine is opened.
//!
//! Each batch that changes the buffer also writes one numbered record with those changes into the `raft` column
//! family. RocksDB flushes all families together, so it may flush at any moment without losing a buffered lock.
//!
//! The records use a fixed set of keys in rotation. A flush therefore writes only the latest records, and none
//! is ever deleted.
//!
//! Invariant: a lock leaves the buffer before its record is overwritten ([`expiring_records`]). Replaying the
//! remaining records in order thus yields the contents of the buffer.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use rocksdb::Snapshot;

use crate::rocks::Inner;
use crate::{Cf, Engine, Error, IterOptions, Result, WriteBatch, in_unit_tests};

/// The first byte of the journal's keys. It follows that of the regions' records.
const KEY_PREFIX: u8 = 0x02;

/// Returns the number of records that the journal keeps. It is part of the format.
fn record_count() -> u64 {
    if in_unit_tests!() { 8 } else { 512 }
}

/// The changes that one batch has made to the buffer, in order.
#[derive(Message)]
pub(super) struct Record {
    /// Consecutive, starting at 1.
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(message, repeated, tag = "2")]
    pub(super) changes: Vec<LockChange>,
}

/// Sets or removes the lock on one key.
#[derive(Message)]
pub(super) struct LockChange {
    /// The data key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The new lock, or `None` for a removal.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) value: Option<Bytes>,
}

fn record_key(number: u64) -> [u8; 3] {
    let [high, low] = ((number % record_count()) as u16).to_be_bytes();
    [KEY_PREFIX, high, low]
}

/// Returns the number of the last record whose locks must leave the buffer with the record `number`, if any must.
///
/// The buffer is searched only twice in each rotation. With 512 keys, record 768 removes the locks of the
/// records 257 to 512, the first of which is overwritten by record 769.
pub(super) fn expiring_records(number: u64) -> Option<u64> {
    let interval = record_count() / 2;
    number.is_multiple_of(interval).then(|| number - interval)
}

/// Adds a record to a batch.
pub(super) fn append(batch: &mut WriteBatch, record: &Record) {
    batch.put(Cf::Raft, &record_key(record.number), &record.encode_to_vec());
}

/// Returns whether a snapshot has the record with this number.
pub(super) fn has_record(inner: &Inner, snapshot: &Snapshot<'_>, number: u64) -> Result<bool> {
    let stored =
        snapshot.get_cf(inner.handle(Cf::Raft), record_key(number)).map_err(|e| inner.read_failed(e))?;
    let record = stored.and_then(|stored| Record::decode(Bytes::from(stored)).ok());
    Ok(record.is_some_and(|record| record.number == number))
}

/// Returns all records, oldest first.
pub(super) fn read(engine: &Engine) -> Result<Vec<Record>> {
    let corrupt = || {
        Error::Corruption(format!("{}: the journal of the lock buffer is damaged", engine.dir().display()))
    };
    let bounds =
        IterOptions { lower: vec![KEY_PREFIX], upper: vec![KEY_PREFIX + 1], ..IterOptions::default() };
    let mut cursor = Arc::new(engine.snapshot()).iter(Cf::Raft, bounds);
    let mut records = Vec::new();
    cursor.seek_to_first()?;
    while cursor.valid() {
        records.push(Record::decode(cursor.value()).map_err(|_| corrupt())?);
        cursor.next()?;
    }
    records.sort_by_key(|record| record.number);
    let is_complete = records.windows(2).all(|pair| pair[0].number + 1 == pair[1].number);
    if is_complete { Ok(records) } else { Err(corrupt()) }
}
