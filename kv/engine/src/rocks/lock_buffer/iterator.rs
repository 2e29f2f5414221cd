//! The engine's iterator, which merges the buffered locks into RocksDB's keys.
//!
//! Every move fails if RocksDB cannot be read.
#![allow(clippy::missing_errors_doc)]

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;

use super::BufferedLocks;
use crate::rocks::snapshot::StoredIterator;
use crate::{IterOptions, Result};

/// A cursor over one column family of an [`EngineSnapshot`](crate::EngineSnapshot). It is invalid until the
/// first seek.
pub struct EngineIterator {
    stored: StoredIterator,
    /// `None` unless a buffered lock lies within the bounds.
    buffered: Option<Box<BufferCursor>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

/// The position of an iterator among the buffered locks.
pub(in crate::rocks) struct BufferCursor {
    locks: BufferedLocks,
    /// Inclusive.
    lower: Vec<u8>,
    /// Exclusive, or empty if unbounded.
    upper: Vec<u8>,
    /// The direction of the last move. Both cursors are at or beyond the iterator's key in this direction.
    direction: Direction,
    /// The key and value of the nearest buffered lock in that direction.
    lock: Option<(Bytes, Bytes)>,
    /// Whether the iterator is on that lock rather than on a stored key.
    is_current: bool,
}

impl BufferCursor {
    /// Creates a cursor, unless no lock lies within the bounds.
    pub(in crate::rocks) fn new(locks: &BufferedLocks, options: &IterOptions) -> Option<Box<BufferCursor>> {
        let (first, _) = locks.range::<[u8], _>((Included(&options.lower[..]), Unbounded)).next()?;
        (options.upper.is_empty() || first[..] < options.upper[..]).then(|| {
            Box::new(BufferCursor {
                locks: locks.clone(),
                lower: options.lower.clone(),
                upper: options.upper.clone(),
                direction: Direction::Forward,
                lock: None,
                is_current: false,
            })
        })
    }

    /// Moves to the first lock within the bounds that a scan from `start` finds.
    fn seek(&mut self, start: Bound<&[u8]>, direction: Direction) {
        let is_too_low = |key: &[u8]| key < &self.lower[..];
        let is_too_high = |key: &[u8]| !self.upper.is_empty() && key >= &self.upper[..];
        let found = match direction {
            Direction::Forward => {
                let start = match start {
                    Included(key) | Excluded(key) if !is_too_low(key) => start,
                    _ => Included(&self.lower[..]),
                };
                self.locks.range::<[u8], _>((start, Unbounded)).next()
            }
            Direction::Backward => {
                let end = match start {
                    Included(key) | Excluded(key) if !is_too_high(key) => start,
                    _ if self.upper.is_empty() => Unbounded,
                    _ => Excluded(&self.upper[..]),
                };
                self.locks.range::<[u8], _>((Unbounded, end)).next_back()
            }
        };
        let found = found.filter(|(key, _)| !is_too_low(key) && !is_too_high(key));
        self.lock = found.map(|(key, lock)| (key.clone(), lock.value.clone()));
        self.direction = direction;
    }

    /// Puts the iterator on the nearer of the two cursors, given the result of the stored cursor's last move.
    fn choose(&mut self, stored: &StoredIterator, has_stored_key: Result<bool>) -> Result<bool> {
        self.is_current = false;
        let has_stored_key = has_stored_key?;
        self.is_current = match (&self.lock, self.direction) {
            (None, _) => false,
            (Some(_), _) if !has_stored_key => true,
            (Some((key, _)), Direction::Forward) => &key[..] < stored.key(),
            (Some((key, _)), Direction::Backward) => &key[..] > stored.key(),
        };
        Ok(self.is_current || has_stored_key)
    }
}

impl EngineIterator {
    pub(in crate::rocks) fn new(stored: StoredIterator, buffered: Option<Box<BufferCursor>>) -> Self {
        Self { stored, buffered }
    }

    /// Seeks to the first key at or after `key`. Returns whether there is one.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let has_stored_key = self.stored.seek(key);
        self.finish_seek(has_stored_key, Included(key), Direction::Forward)
    }

    /// Seeks to the last key at or before `key`. Returns whether there is one.
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        let has_stored_key = self.stored.seek_for_prev(key);
        self.finish_seek(has_stored_key, Included(key), Direction::Backward)
    }

    /// Seeks to the first key within the bounds. Returns whether there is one.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        let has_stored_key = self.stored.seek_to_first();
        self.finish_seek(has_stored_key, Unbounded, Direction::Forward)
    }

    /// Seeks to the last key within the bounds. Returns whether there is one.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        let has_stored_key = self.stored.seek_to_last();
        self.finish_seek(has_stored_key, Unbounded, Direction::Backward)
    }

    /// Moves to the next key and returns whether there is one. The cursor must be valid.
    #[allow(clippy::should_implement_trait)]
    #[inline]
    pub fn next(&mut self) -> Result<bool> {
        if self.buffered.is_none() { self.stored.next() } else { self.step(Direction::Forward) }
    }

    /// Moves to the previous key and returns whether there is one. The cursor must be valid.
    #[inline]
    pub fn prev(&mut self) -> Result<bool> {
        if self.buffered.is_none() { self.stored.prev() } else { self.step(Direction::Backward) }
    }

    /// Returns whether the cursor is on a key.
    #[must_use]
    #[inline]
    pub fn valid(&self) -> bool {
        self.stored.valid() || self.buffered_lock().is_some()
    }

    /// Returns the current key, or an empty slice if the cursor is invalid.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.buffered_lock().map_or_else(|| self.stored.key(), |(key, _)| key)
    }

    /// Returns the current value, or an empty slice if the cursor is invalid.
    #[must_use]
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.buffered_lock().map_or_else(|| self.stored.value(), |(_, value)| value)
    }

    /// Returns the buffered lock that the cursor is on.
    #[inline]
    fn buffered_lock(&self) -> Option<&(Bytes, Bytes)> {
        self.buffered.as_ref().filter(|buffered| buffered.is_current)?.lock.as_ref()
    }

    /// Repeats a seek of the stored cursor among the buffered locks.
    #[inline]
    fn finish_seek(
        &mut self,
        has_stored_key: Result<bool>,
        start: Bound<&[u8]>,
        direction: Direction,
    ) -> Result<bool> {
        let Some(buffered) = &mut self.buffered else { return has_stored_key };
        buffered.seek(start, direction);
        buffered.choose(&self.stored, has_stored_key)
    }

    /// Moves by one key, among both the stored keys and the buffered locks.
    fn step(&mut self, direction: Direction) -> Result<bool> {
        if self.buffered.as_ref().is_some_and(|buffered| buffered.direction != direction) {
            // This brings the other cursor to the other side of the current key.
            let key = self.key().to_vec();
            match direction {
                Direction::Forward => self.seek(&key)?,
                Direction::Backward => self.seek_for_prev(&key)?,
            };
        }
        let buffered = self.buffered.as_mut().expect("the caller has checked that there are buffered locks");
        let is_current = buffered.is_current;
        let has_stored_key = match (buffered.lock.take_if(|_| is_current), direction) {
            (Some((key, _)), _) => {
                buffered.seek(Excluded(&key), direction);
                Ok(self.stored.valid())
            }
            (None, Direction::Forward) => self.stored.next(),
            (None, Direction::Backward) => self.stored.prev(),
        };
        buffered.choose(&self.stored, has_stored_key)
    }
}
