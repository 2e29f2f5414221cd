//! Scans the newest version of every key in a range, including deleted keys and ignoring locks.

use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::ids::Timestamp;

use super::changes::{is_at_key, skip_key};
use super::key::{Key, append_ts, split_ts};
use super::write::{Write, WriteRef, WriteType};
use super::{Result, STEPS_BEFORE_SEEK_MAX};

/// The timestamp of a key's newest record of any type, and its newest version if the key exists.
pub type Newest = (Timestamp, Option<Write>);

/// Iterates over the keys that have write records.
pub struct NewestScanner {
    writes: RegionIterator,
    reverse: bool,
    /// The key that was returned last.
    encoded: Vec<u8>,
}

impl NewestScanner {
    /// Creates a scanner over `[lower, upper)` (encoded keys; empty means unbounded), clamped to the region.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read.
    pub fn new(snapshot: &RegionSnapshot, lower: &[u8], upper: &[u8], reverse: bool) -> Result<Self> {
        let bounds = IterOptions { lower: lower.to_vec(), upper: upper.to_vec(), ..IterOptions::default() };
        let mut writes = snapshot.iter(Cf::Write, bounds);
        if reverse {
            writes.seek_to_last()?;
        } else {
            writes.seek_to_first()?;
        }
        Ok(NewestScanner { writes, reverse, encoded: Vec::new() })
    }

    /// Returns the key that `next` returned last.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be decoded.
    pub fn key(&self) -> Result<Key> {
        Ok(Key::from_encoded(&self.encoded)?)
    }

    /// Returns the encoded form of the key that `next` returned last.
    #[must_use]
    pub fn encoded_key(&self) -> &[u8] {
        &self.encoded
    }

    /// Moves to the next key. Returns `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn next(&mut self) -> Result<Option<Newest>> {
        if !self.writes.valid() {
            return Ok(None);
        }
        self.encoded.clear();
        self.encoded.extend_from_slice(split_ts(self.writes.key())?.0);
        if self.reverse {
            return self.read_from_oldest().map(Some);
        }
        let newest = self.read_from_newest()?;
        skip_key(&mut self.writes, &self.encoded)?;
        Ok(Some(newest))
    }

    /// Reads the key from its newest record, on which the cursor must be.
    fn read_from_newest(&mut self) -> Result<Newest> {
        let (_, newest_ts) = split_ts(self.writes.key())?;
        while is_at_key(&self.writes, &self.encoded) {
            let write = WriteRef::parse(self.writes.value())?;
            match write.write_type {
                WriteType::Put => return Ok((newest_ts, Some(write.to_owned()))),
                WriteType::Delete => break,
                WriteType::Lock | WriteType::Rollback => {}
            }
            self.writes.next()?;
        }
        Ok((newest_ts, None))
    }

    /// Reads the key from its oldest record, on which the cursor must be, and moves to the previous key.
    fn read_from_oldest(&mut self) -> Result<Newest> {
        let mut put = None;
        for _ in 0..STEPS_BEFORE_SEEK_MAX {
            let (_, commit_ts) = split_ts(self.writes.key())?;
            let write = WriteRef::parse(self.writes.value())?;
            match write.write_type {
                WriteType::Put => put = Some(write.to_owned()),
                WriteType::Delete => put = None,
                WriteType::Lock | WriteType::Rollback => {}
            }
            self.writes.prev()?;
            if !is_at_key(&self.writes, &self.encoded) {
                return Ok((commit_ts, put));
            }
        }
        let before_newest = append_ts(&self.encoded, Timestamp::MAX);
        self.writes.seek(&before_newest)?;
        let newest = self.read_from_newest()?;
        self.writes.seek_for_prev(&before_newest)?;
        // Only a record committed at `Timestamp::MAX` is not after that position.
        if is_at_key(&self.writes, &self.encoded) {
            self.writes.prev()?;
        }
        Ok(newest)
    }
}
