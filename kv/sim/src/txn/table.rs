//! The table of the workload, with a secondary index.
//!
//! A row holds a list of unique elements and exists from its first append on. Most rows have one index entry,
//! in the bucket of the last element, with a copy of the list. Their appends therefore delete one key and
//! insert another, which exercises gap locks, while the rows keep the order of their versions.

use std::ops::Range;

use bytes::Bytes;
use rutile_proto::key::KeyRange;

pub(super) type Row = usize;
pub(super) type Element = u16;
pub(super) type List = Vec<Element>;

pub(super) const ROWS: usize = 24;
pub(super) const BUCKETS: usize = 8;

/// Returns whether a row has an index entry. An append to any other row writes a single key.
pub(super) fn is_indexed(row: Row) -> bool {
    !row.is_multiple_of(3)
}

/// Returns the index bucket of a row that ends with `element`.
pub(super) fn bucket(element: Element) -> usize {
    usize::from(element) % BUCKETS
}

/// A sequence of keys, each at a numbered position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeySpace {
    /// The position is the row.
    Rows,
    /// The position is `bucket * ROWS + row`.
    Index,
}

impl KeySpace {
    pub(super) fn positions(self) -> Range<usize> {
        match self {
            KeySpace::Rows => 0..ROWS,
            KeySpace::Index => 0..BUCKETS * ROWS,
        }
    }

    pub(super) fn key(self, position: usize) -> Bytes {
        let prefix = if self == KeySpace::Rows { 'r' } else { 'i' };
        format!("{prefix}{position:03}").into()
    }

    pub(super) fn range(self, positions: &Range<usize>) -> KeyRange {
        KeyRange::new(self.key(positions.start), self.key(positions.end))
    }
}

pub(super) fn position(key: &[u8]) -> usize {
    String::from_utf8_lossy(&key[1..]).parse().expect("a key of the table")
}

/// Returns the row that a row key or an index key belongs to.
pub(super) fn row_of(key: &[u8]) -> Row {
    position(key) % ROWS
}

pub(super) fn index_key(row: Row, last: Element) -> Bytes {
    KeySpace::Index.key(bucket(last) * ROWS + row)
}

/// Encodes a list. Some rows are padded with zeros, which are not elements, so that their values need the
/// long inline format or are too long to be stored inline.
pub(super) fn encode(row: Row, list: &[Element]) -> Bytes {
    let padding = match row % 10 {
        0 => 256,
        5 => 4096,
        _ => 0,
    };
    let elements = list.iter().flat_map(|element| element.to_be_bytes());
    elements.chain(std::iter::repeat_n(0, padding)).collect()
}

pub(super) fn decode(value: &[u8]) -> List {
    let elements = value.as_chunks::<2>().0.iter().map(|bytes| Element::from_be_bytes(*bytes));
    elements.filter(|element| *element != 0).collect()
}
