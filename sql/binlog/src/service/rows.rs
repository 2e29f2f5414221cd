//! Orders the row changes of a transaction so that a replica can apply them one by one.
//!
//! The change feed has each row's net change, in key order rather than statement order. The log has all
//! deletes first, then the updates, then the inserts, so a unique value is always released before it is
//! inserted again. An update is logged as a delete and an insert if an earlier update takes a unique value
//! that it releases.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use ahash::{AHashSet, RandomState};
use rutile_base::spill::SpillFile;
use rutile_client::{ScanOptions, Snapshot, TxnScanner, clock};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{IndexInfo, TableId, TableInfo};
use rutile_schema::table::index_kind;
use rutile_schema::table::row::{self, Handle};
use rutile_types::Datum;

use super::tables::LoggedTable;
use crate::{EventWriter, RowChange};

/// Size at which a spool's events move to its spill file.
const SPOOL_MEMORY_BYTES_MAX: usize = 4 << 20;
/// Number of unique values tracked per transaction. Further updates of unique values are split.
const TRACKED_VALUES_MAX: usize = 1 << 20;

/// The row events of one transaction.
pub struct TransactionRows {
    /// The deletes, updates and inserts.
    spools: [Spool; 3],
    unique: UniqueValues,
    is_complete: bool,
}

impl TransactionRows {
    pub fn new(server_id: u32, commit_ts: Timestamp) -> TransactionRows {
        let spool = |_| {
            let mut events = EventWriter::new(server_id, 0);
            events.set_time((clock::wall_ms(commit_ts) / 1000) as u32);
            Spool { events, file: None, pieces: VecDeque::new() }
        };
        TransactionRows {
            spools: std::array::from_fn(spool),
            unique: UniqueValues::default(),
            is_complete: true,
        }
    }

    /// Adds the change of a stored row. A change that leaves all logged columns as they were is dropped.
    ///
    /// A row that cannot be decoded or encoded makes the transaction incomplete. A retry would fail again,
    /// and stall the log.
    pub fn add(
        &mut self,
        eval: &EvalContext,
        table: &LoggedTable,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) {
        if self.is_complete
            && let Err(error) = self.encode(eval, table, key, old, new)
        {
            tracing::error!(table = %table.info.name, %error, "cannot log a row; the binary log gets an incident instead");
            self.is_complete = false;
        }
    }

    fn encode(
        &mut self,
        eval: &EvalContext,
        table: &LoggedTable,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<()> {
        let info = &*table.info;
        let map = &table.map;
        let handle = row::handle_of_row_key(info, key)?;
        let decode =
            |value: Option<&[u8]>| value.map(|value| row::decode_row(eval, info, &handle, value)).transpose();
        let before = decode(old)?;
        let after = decode(new)?;
        let [deletes, updates, inserts] = &mut self.spools;
        if let (Some(before), Some(after)) = (&before, &after) {
            if map.columns().iter().all(|&offset| before[offset].is_identical(&after[offset])) {
                return Ok(());
            }
            let mut released = Vec::new();
            let mut taken = Vec::new();
            for index in &info.indexes {
                let is_changed =
                    || index.columns.iter().any(|part| before[part.offset] != after[part.offset]);
                if index.unique && index.state.is_public() && !info.is_clustered(index) && is_changed() {
                    hash_unique_keys(info, index, before, &handle, &mut released)?;
                    hash_unique_keys(info, index, after, &handle, &mut taken)?;
                }
            }
            // Without a primary key, MySQL applies the rows of an event in the order in which its scan finds
            // them.
            if info.primary().is_none() {
                released.append(&mut taken);
                taken.clone_from(&released);
            }
            if self.unique.admits_update(&released, &taken) {
                return updates.events.row(map, RowChange::Update { before, after });
            }
        }
        if let Some(before) = &before {
            deletes.events.row(map, RowChange::Delete(before))?;
        }
        if let Some(after) = &after {
            inserts.events.row(map, RowChange::Insert(after))?;
        }
        Ok(())
    }

    /// Moves events to spill files if they take too much memory.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be written.
    pub async fn spill_if_large(&mut self) -> Result<()> {
        for spool in &mut self.spools {
            if spool.events.buffered_bytes() >= SPOOL_MEMORY_BYTES_MAX {
                spool.spill().await.map_err(spill_error)?;
            }
        }
        Ok(())
    }

    /// Completes the events and returns their total size, or `None` if a change could not be encoded.
    pub fn finish(&mut self) -> Option<u64> {
        let mut bytes = 0;
        for spool in &mut self.spools {
            spool.events.end_statement();
            bytes += spool.events.position();
        }
        self.is_complete.then_some(bytes)
    }

    /// Removes the next whole events, in the order of the log. Call [`TransactionRows::finish`] first.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub async fn next_events(&mut self) -> Result<Option<Vec<u8>>> {
        for spool in &mut self.spools {
            let events = spool.read().await.map_err(spill_error)?;
            if !events.is_empty() {
                return Ok(Some(events));
            }
        }
        Ok(None)
    }
}

/// The row events that insert the rows of a table, encoded page by page from a snapshot. They take no disk
/// space, and are the same each time that they are read.
pub struct TableContents<'a> {
    snapshot: &'a Snapshot,
    table: &'a LoggedTable,
    eval: &'a EvalContext,
    /// The physical tables after that of `scanner`.
    remaining: std::vec::IntoIter<TableId>,
    scanner: Option<TxnScanner>,
    rows: TransactionRows,
}

impl<'a> TableContents<'a> {
    pub fn new(
        snapshot: &'a Snapshot,
        table: &'a LoggedTable,
        eval: &'a EvalContext,
        server_id: u32,
    ) -> Self {
        let remaining = table.info.physical_ids().into_iter();
        let rows = TransactionRows::new(server_id, snapshot.ts());
        TableContents { snapshot, table, eval, remaining, scanner: None, rows }
    }

    /// Returns the next whole events, which may be none for a page of few rows. Ends early at a row that
    /// cannot be logged.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub async fn next_events(&mut self) -> Result<Option<Vec<u8>>> {
        while self.rows.is_complete {
            if let Some(scanner) = &mut self.scanner
                && let Some(page) = scanner.next_page().await?
            {
                for pair in page {
                    self.rows.add(self.eval, self.table, &pair.key, None, Some(&pair.value[..]));
                }
                tokio::task::yield_now().await;
                let [_, _, inserts] = &mut self.rows.spools;
                return Ok(Some(inserts.events.take()));
            }
            let Some(id) = self.remaining.next() else { break };
            self.scanner = Some(self.snapshot.scan(row::row_range(id), ScanOptions::default()));
        }
        self.rows.finish();
        self.rows.next_events().await
    }

    /// Skips the remaining events and returns the size of all events, or `None` if a row cannot be logged.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub async fn measure(mut self) -> Result<Option<u64>> {
        while self.next_events().await?.is_some() {}
        Ok(self.rows.finish())
    }
}

/// Events in memory, preceded by the events in a spill file.
struct Spool {
    events: EventWriter,
    file: Option<Arc<SpillFile>>,
    /// The unread pieces of the file.
    pieces: VecDeque<Piece>,
}

impl Spool {
    async fn spill(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => Arc::new(SpillFile::create()?),
        };
        self.file = Some(Arc::clone(&file));
        let events = self.events.take();
        let piece = tokio::task::spawn_blocking(move || Piece::write(&file, &events));
        self.pieces.push_back(piece.await.map_err(io::Error::other)??);
        Ok(())
    }

    /// Removes the oldest events. The result is empty at the end.
    async fn read(&mut self) -> io::Result<Vec<u8>> {
        let (Some(file), Some(piece)) = (self.file.clone(), self.pieces.pop_front()) else {
            return Ok(self.events.take());
        };
        tokio::task::spawn_blocking(move || piece.read(&file)).await.map_err(io::Error::other)?
    }
}

/// The location of compressed whole events in a spill file.
struct Piece {
    offset: u64,
    stored_bytes: usize,
    events_bytes: usize,
    /// The CRC32 of the stored bytes. The events' own checksums are replaced unchecked when they enter the
    /// log.
    checksum: u32,
}

impl Piece {
    fn write(file: &SpillFile, events: &[u8]) -> io::Result<Piece> {
        let stored = zstd::bulk::compress(events, 1)?;
        Ok(Piece {
            offset: file.append(&stored)?,
            stored_bytes: stored.len(),
            events_bytes: events.len(),
            checksum: crc32fast::hash(&stored),
        })
    }

    fn read(self, file: &SpillFile) -> io::Result<Vec<u8>> {
        let mut stored = vec![0u8; self.stored_bytes];
        file.read_exact_at(&mut stored, self.offset)?;
        if crc32fast::hash(&stored) != self.checksum {
            return Err(io::Error::other("spilled events have a wrong checksum"));
        }
        zstd::bulk::decompress(&stored, self.events_bytes)
    }
}

fn spill_error(error: io::Error) -> Error {
    Error::internal(format!("cannot spill a transaction of the binary log: {error}"))
}

/// The hashes of the unique values that the updates so far have taken. A hash collision only splits an
/// update.
#[derive(Default)]
struct UniqueValues(AHashSet<u64>);

impl UniqueValues {
    /// Returns whether an update can follow the earlier ones, and records its values if so.
    fn admits_update(&mut self, released: &[u64], taken: &[u64]) -> bool {
        let is_admitted = !released.iter().any(|value| self.0.contains(value))
            && self.0.len() + taken.len() <= TRACKED_VALUES_MAX;
        if is_admitted {
            self.0.extend(taken.iter().copied());
        }
        is_admitted
    }
}

/// Appends the hashes of a row's keys in a unique index. Keys with a NULL cannot collide and are left out.
fn hash_unique_keys(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
    hashes: &mut Vec<u64>,
) -> Result<()> {
    let hasher = RandomState::with_seeds(1, 2, 3, 4);
    let keys = index_kind::entry_keys(table, index, row, handle)?;
    hashes.extend(keys.filter(|(_, distinct)| *distinct).map(|(key, _)| hasher.hash_one(&key)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies updates of a unique column as a replica would, and returns the number that were split.
    fn replay(updates: &[(u64, u64)]) -> usize {
        let mut unique = UniqueValues::default();
        let (kept, split): (Vec<_>, Vec<_>) =
            updates.iter().copied().partition(|&(old, new)| unique.admits_update(&[old], &[new]));
        // The split updates have been deleted.
        let mut values: AHashSet<u64> = kept.iter().map(|&(old, _)| old).collect();
        for (old, new) in kept {
            assert!(values.remove(&old) && values.insert(new), "{updates:?}");
        }
        assert!(split.iter().all(|&(_, new)| values.insert(new)), "{updates:?}");
        split.len()
    }

    #[test]
    fn only_colliding_updates_are_split() {
        assert_eq!(replay(&[(1, 10), (2, 20)]), 0);
        assert_eq!(replay(&[(1, 0), (2, 1), (3, 2)]), 0);
        assert_eq!(replay(&[(1, 2), (2, 1)]), 1);
        assert_eq!(replay(&[(1, 2), (2, 3), (3, 4)]), 1);
    }

    #[test]
    fn every_assignment_of_unique_values_can_be_applied() {
        for digits in 0..5u64.pow(4) {
            let updates: Vec<_> = (0..4u32).map(|row| (u64::from(row), digits / 5u64.pow(row) % 5)).collect();
            if updates.iter().map(|&(_, new)| new).collect::<AHashSet<_>>().len() == updates.len() {
                replay(&updates);
            }
        }
    }

    #[tokio::test]
    async fn spilled_events_come_back_in_order() {
        let mut rows = TransactionRows::new(1, Timestamp::ZERO);
        for (xid, spool) in [(3, 2), (0, 0), (1, 0), (4, 2), (2, 0)] {
            rows.spools[spool].events.xid(xid);
            if xid % 2 == 1 {
                rows.spools[spool].spill().await.unwrap();
            }
        }
        let size = rows.finish();
        let mut bytes = Vec::new();
        while let Some(events) = rows.next_events().await.unwrap() {
            bytes.extend(events);
        }
        assert_eq!(Some(bytes.len() as u64), size);
        assert_eq!(crate::events(&bytes).map(|event| event.body()[0]).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn damaged_piece_is_an_error() {
        let file = SpillFile::create().unwrap();
        let piece = Piece::write(&file, b"original").unwrap();
        let file = SpillFile::create().unwrap();
        let replaced = Piece::write(&file, b"replaced").unwrap();
        assert!(piece.read(&file).is_err());
        assert_eq!(replaced.read(&file).unwrap(), b"replaced");
    }
}
