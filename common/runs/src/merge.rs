//! The k-way merge of sorted sources, with a binary heap.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;

/// A position in a sequence of records that are sorted by key.
pub trait Source {
    /// Returns the key of the current record, or `None` at the end.
    fn key(&self) -> Option<&[u8]>;

    /// Moves to the next record. The source must not be at the end.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read. The source must not be used afterwards.
    fn next(&mut self) -> io::Result<()>;
}

/// Returns the *abbreviated key*: the 16 bytes after the first `prefix_len`, padded with zeros. Among keys
/// that share their first `prefix_len` bytes, a smaller abbreviated key means a smaller key.
#[inline]
#[must_use]
pub fn abbreviate_key(key: &[u8], prefix_len: usize) -> u128 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    match rest.first_chunk::<16>() {
        Some(head) => u128::from_be_bytes(*head),
        None => {
            let mut head = [0; 16];
            head[..rest.len()].copy_from_slice(rest);
            u128::from_be_bytes(head)
        }
    }
}

/// A source that is not at its end.
struct Head<S> {
    /// The abbreviation of the current key, which decides most comparisons.
    abbreviated_key: u128,
    /// The number of sources that were added before this source.
    number: u64,
    /// Boxed, so that the heap moves few bytes.
    source: Box<S>,
}

impl<S: Source> Ord for Head<S> {
    /// Reversed, so that the max-heap yields the smallest key.
    fn cmp(&self, other: &Self) -> Ordering {
        let by_abbreviation = other.abbreviated_key.cmp(&self.abbreviated_key);
        by_abbreviation
            .then_with(|| other.source.key().cmp(&self.source.key()))
            .then_with(|| other.number.cmp(&self.number))
    }
}

impl<S: Source> PartialOrd for Head<S> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<S: Source> PartialEq for Head<S> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<S: Source> Eq for Head<S> {}

/// Visits the records of several sources in key order, without copying them.
///
/// The merge is stable: records with equal keys come in the order in which their sources were added. A source
/// is dropped as soon as it ends, which frees its file.
pub struct Merge<S> {
    prefix_len: usize,
    heap: BinaryHeap<Head<S>>,
    added: u64,
}

impl<S: Source> Merge<S> {
    /// Creates an empty merge, for keys that share their first `prefix_len` bytes.
    #[must_use]
    pub fn new(prefix_len: usize) -> Self {
        Merge { prefix_len, heap: BinaryHeap::new(), added: 0 }
    }

    /// Adds the remaining records of a source. The merge may have begun already.
    pub fn add(&mut self, source: S) {
        let Some(key) = source.key() else { return };
        let abbreviated_key = abbreviate_key(key, self.prefix_len);
        self.heap.push(Head { abbreviated_key, number: self.added, source: Box::new(source) });
        self.added += 1;
    }

    /// Returns the number of sources that have not ended.
    #[must_use]
    pub fn source_count(&self) -> usize {
        self.heap.len()
    }

    /// Returns the source whose current record is the first of all remaining records, or `None` at the end.
    #[must_use]
    pub fn first(&self) -> Option<&S> {
        self.heap.peek().map(|head| &*head.source)
    }

    /// Moves past the [first](Merge::first) record, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the source does. The merge must not be used afterwards.
    pub fn next(&mut self) -> io::Result<()> {
        let Some(mut head) = self.heap.peek_mut() else { return Ok(()) };
        head.source.next()?;
        match head.source.key().map(|key| abbreviate_key(key, self.prefix_len)) {
            Some(abbreviated_key) => head.abbreviated_key = abbreviated_key,
            None => drop(PeekMut::pop(head)),
        }
        Ok(())
    }
}
