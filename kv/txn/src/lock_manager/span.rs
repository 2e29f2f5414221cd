//! Half-open key ranges, as used by range locks and range latches.

use std::ops::Bound;

use bytes::Bytes;
use rutile_proto::key::in_range;
use rutile_proto::{codec, metapb};

/// The keys in `[start, end)`, either raw or encoded. An empty end is unbounded, so the default span holds
/// every key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySpan {
    pub start: Bytes,
    pub end: Bytes,
}

/// Returns the smallest key that is greater than `key`.
#[must_use]
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The bounds of a range query on an ordered map.
pub type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Converts `[start, end)` to range bounds. An empty end is unbounded, and an end before the start gives an
/// empty range.
#[must_use]
pub fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> Bounds<'a> {
    (Bound::Included(start), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) })
}

impl KeySpan {
    /// Returns `[start, end)`, or `None` if it holds no key.
    #[must_use]
    pub fn new(start: &Bytes, end: &Bytes) -> Option<Self> {
        (end.is_empty() || start < end).then(|| KeySpan { start: start.clone(), end: end.clone() })
    }

    /// Returns the span that holds only `key`.
    #[must_use]
    pub fn point(key: &Bytes) -> Self {
        KeySpan { start: key.clone(), end: successor(key) }
    }

    /// Returns the encoded keys of a region.
    #[must_use]
    pub fn of_region(region: &metapb::Region) -> Self {
        KeySpan { start: region.start_key.clone(), end: region.end_key.clone() }
    }

    /// Converts a span of raw keys to one of encoded keys.
    #[must_use]
    pub fn encoded(&self) -> Self {
        let encode =
            |raw: &Bytes| if raw.is_empty() { Bytes::new() } else { codec::encoded_bytes(raw).into() };
        KeySpan { start: encode(&self.start), end: encode(&self.end) }
    }

    /// Returns the bounds for a range query on an ordered map.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = if self.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&self.end[..]) };
        (Bound::Included(&self.start[..]), end)
    }

    /// Returns whether `key` lies in the span.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        in_range(key, &self.start, &self.end)
    }

    /// Returns whether a span of encoded keys lies entirely in a region.
    #[must_use]
    pub fn is_within(&self, region: &metapb::Region) -> bool {
        self.intersection(&KeySpan::of_region(region)).as_ref() == Some(self)
    }

    /// Returns whether the spans have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &KeySpan) -> bool {
        self.contains(&other.start) || other.contains(&self.start)
    }

    /// Returns the keys that lie in both spans.
    #[must_use]
    pub fn intersection(&self, other: &KeySpan) -> Option<KeySpan> {
        let ends_first = !self.end.is_empty() && (other.end.is_empty() || self.end < other.end);
        KeySpan::new((&self.start).max(&other.start), if ends_first { &self.end } else { &other.end })
    }

    /// Returns the smallest span that includes both.
    #[must_use]
    pub fn hull(&self, other: &KeySpan) -> KeySpan {
        let is_unbounded = self.end.is_empty() || other.end.is_empty();
        let end = if is_unbounded { Bytes::new() } else { (&self.end).max(&other.end).clone() };
        KeySpan { start: (&self.start).min(&other.start).clone(), end }
    }

    /// Returns the keys below `boundary`, and the others.
    #[must_use]
    pub fn split_at(&self, boundary: &Bytes) -> (Option<KeySpan>, Option<KeySpan>) {
        if *boundary <= self.start {
            return (None, Some(self.clone()));
        }
        match KeySpan::new(boundary, &self.end) {
            Some(upper) => (KeySpan::new(&self.start, boundary), Some(upper)),
            None => (Some(self.clone()), None),
        }
    }

    /// Returns the parts of the span that lie in none of `others`, which must be ordered by their start.
    #[must_use]
    pub fn subtract(&self, others: &[KeySpan]) -> Vec<KeySpan> {
        let mut parts = Vec::new();
        let mut rest = Some(self.clone());
        for other in others {
            let Some(span) = rest else { break };
            parts.extend(span.split_at(&other.start).0);
            rest = if other.end.is_empty() { None } else { span.split_at(&other.end).1 };
        }
        parts.extend(rest);
        parts
    }
}
