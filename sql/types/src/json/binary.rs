//! Binary storage format of JSON documents.
//!
//! A value is a tag followed by its body. Integers are little-endian.
//!
//! ```text
//! scalars   0 to 10   null, false, true: no body; number, date, time: 8 B;
//!                     decimal, string: length (4 B) and text
//! opaque    11        type (1 B), length (4 B), bytes
//! array     12        size (4 B), count (4 B), offset of each element (4 B), elements
//! object    13        size (4 B), count (4 B), per member the name offset, value offset
//!                     and name length (4 B each), names, values
//! timestamp 14        8 B
//! ```
//!
//! Offsets are relative to the container's tag, so every nested value is itself a valid document. Members are
//! sorted and are looked up by binary search.

use std::cmp::Ordering;

use rutile_base::checkpoint::checkpoint;

use super::{Json, name_order};
use crate::{Decimal, Duration, Time};

const NULL: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const INT: u8 = 3;
const UINT: u8 = 4;
const DOUBLE: u8 = 5;
const DECIMAL: u8 = 6;
const STRING: u8 = 7;
const DATE: u8 = 8;
const DATETIME: u8 = 9;
const TIME: u8 = 10;
const OPAQUE: u8 = 11;
const ARRAY: u8 = 12;
const OBJECT: u8 = 13;
const TIMESTAMP: u8 = 14;

/// Size of the header that precedes the offset table of an array or object.
const HEADER_BYTES: usize = 9;
const ELEMENT_ENTRY_BYTES: usize = 4;
const MEMBER_ENTRY_BYTES: usize = 12;

fn push_u32(out: &mut Vec<u8>, value: usize) {
    out.extend_from_slice(&(value as u32).to_le_bytes());
}

fn set_u32(out: &mut [u8], offset: usize, value: usize) {
    out[offset..offset + 4].copy_from_slice(&(value as u32).to_le_bytes());
}

fn push_text(out: &mut Vec<u8>, tag: u8, text: &[u8]) {
    out.push(tag);
    push_u32(out, text.len());
    out.extend_from_slice(text);
}

fn push_number(out: &mut Vec<u8>, tag: u8, bits: u64) {
    out.push(tag);
    out.extend_from_slice(&bits.to_le_bytes());
}

/// Appends the binary encoding of `value`.
pub fn encode(value: &Json, out: &mut Vec<u8>) {
    match value {
        Json::Null => out.push(NULL),
        Json::Bool(value) => out.push(if *value { TRUE } else { FALSE }),
        Json::Int(value) => push_number(out, INT, *value as u64),
        Json::UInt(value) => push_number(out, UINT, *value),
        Json::Double(value) => push_number(out, DOUBLE, value.to_bits()),
        Json::Date(value) => push_number(out, DATE, value.0),
        Json::DateTime(value) => push_number(out, DATETIME, value.0),
        Json::Timestamp(value) => push_number(out, TIMESTAMP, value.0),
        Json::Time(value) => push_number(out, TIME, value.0 as u64),
        Json::Decimal(value) => push_text(out, DECIMAL, value.to_string().as_bytes()),
        Json::String(value) => push_text(out, STRING, value.as_bytes()),
        Json::Opaque(tp, bytes) => {
            out.extend_from_slice(&[OPAQUE, *tp]);
            push_u32(out, bytes.len());
            out.extend_from_slice(bytes);
        }
        Json::Array(elements) => {
            let start = begin_container(out, ARRAY, elements.len(), ELEMENT_ENTRY_BYTES);
            for (index, element) in elements.iter().enumerate() {
                let offset = out.len() - start;
                set_u32(out, start + HEADER_BYTES + index * ELEMENT_ENTRY_BYTES, offset);
                encode(element, out);
            }
            end_container(out, start);
        }
        Json::Object(members) => {
            let start = begin_container(out, OBJECT, members.len(), MEMBER_ENTRY_BYTES);
            let entry = |index: usize| start + HEADER_BYTES + index * MEMBER_ENTRY_BYTES;
            for (index, (name, _)) in members.iter().enumerate() {
                let offset = out.len() - start;
                set_u32(out, entry(index), offset);
                set_u32(out, entry(index) + 8, name.len());
                out.extend_from_slice(name.as_bytes());
            }
            for (index, (_, value)) in members.iter().enumerate() {
                let offset = out.len() - start;
                set_u32(out, entry(index) + 4, offset);
                encode(value, out);
            }
            end_container(out, start);
        }
    }
}

fn begin_container(out: &mut Vec<u8>, tag: u8, count: usize, entry_bytes: usize) -> usize {
    let start = out.len();
    out.push(tag);
    push_u32(out, 0);
    push_u32(out, count);
    out.resize(out.len() + count * entry_bytes, 0);
    start
}

fn end_container(out: &mut [u8], start: usize) {
    let size = out.len() - start;
    set_u32(out, start + 1, size);
}

/// A zero-copy view of a binary JSON value. Corrupt data reads as null.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JsonView<'a>(&'a [u8]);

impl<'a> JsonView<'a> {
    /// Creates a view of the value at the start of `stored`.
    #[inline]
    #[must_use]
    pub fn new(stored: &'a [u8]) -> JsonView<'a> {
        JsonView(stored)
    }

    #[inline]
    fn tag(self) -> u8 {
        self.0.first().copied().unwrap_or(NULL)
    }

    #[inline]
    fn u32_at(self, offset: usize) -> usize {
        let bytes = self.0.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, u32::from_le_bytes) as usize
    }

    #[inline]
    fn part(self, from: usize, length: usize) -> &'a [u8] {
        self.0.get(from..from.saturating_add(length)).unwrap_or_default()
    }

    /// Returns the value's address, which identifies it within its document.
    #[inline]
    #[must_use]
    pub fn as_ptr(self) -> *const u8 {
        self.0.as_ptr()
    }

    /// Returns the bytes of this value, which form a standalone document.
    #[must_use]
    pub fn bytes(self) -> &'a [u8] {
        let length = match self.tag() {
            NULL | FALSE | TRUE => 1,
            DECIMAL | STRING => 5 + self.u32_at(1),
            OPAQUE => 6 + self.u32_at(2),
            ARRAY | OBJECT => self.u32_at(1),
            _ => 9,
        };
        self.0.get(..length).unwrap_or(self.0)
    }

    #[inline]
    #[must_use]
    pub fn is_array(self) -> bool {
        self.tag() == ARRAY
    }

    #[inline]
    #[must_use]
    pub fn is_object(self) -> bool {
        self.tag() == OBJECT
    }

    /// Returns the number of elements or members, or 0 for a scalar.
    #[inline]
    #[must_use]
    pub fn count(self) -> usize {
        if self.is_array() || self.is_object() { self.u32_at(5) } else { 0 }
    }

    #[inline]
    fn value_at(self, offset: usize) -> JsonView<'a> {
        JsonView(if offset == 0 { &[] } else { self.0.get(offset..).unwrap_or_default() })
    }

    /// Returns the array element at `index`.
    #[inline]
    #[must_use]
    pub fn element(self, index: usize) -> Option<JsonView<'a>> {
        let exists = self.is_array() && index < self.count();
        exists.then(|| self.value_at(self.u32_at(HEADER_BYTES + index * ELEMENT_ENTRY_BYTES)))
    }

    /// Returns the name and value of the member at `index`.
    #[must_use]
    pub fn member_at(self, index: usize) -> (&'a str, JsonView<'a>) {
        let entry = HEADER_BYTES + index * MEMBER_ENTRY_BYTES;
        let name = self.part(self.u32_at(entry), self.u32_at(entry + 8));
        (std::str::from_utf8(name).unwrap_or_default(), self.value_at(self.u32_at(entry + 4)))
    }

    /// Looks up a member by name.
    #[must_use]
    pub fn member(self, name: &str) -> Option<JsonView<'a>> {
        if !self.is_object() {
            return None;
        }
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low + (high - low) / 2;
            let (member_name, value) = self.member_at(middle);
            match name_order(member_name, name) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Some(value),
            }
        }
        None
    }

    /// Iterates over the elements of an array or the member values of an object.
    pub fn children(self) -> impl Iterator<Item = JsonView<'a>> {
        let is_object = self.is_object();
        (0..self.count()).map(move |index| {
            if is_object { self.member_at(index).1 } else { self.element(index).unwrap_or(JsonView(&[])) }
        })
    }

    /// Decodes the value to tree form.
    #[must_use]
    pub fn to_tree(self) -> Json {
        let bits = self.0.get(1..9).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes);
        let text = || std::str::from_utf8(self.part(5, self.u32_at(1))).unwrap_or_default();
        checkpoint(2);
        match self.tag() {
            FALSE => Json::Bool(false),
            TRUE => Json::Bool(true),
            INT => Json::Int(bits as i64),
            UINT => Json::UInt(bits),
            DOUBLE => Json::Double(f64::from_bits(bits)),
            DATE => Json::Date(Time(bits)),
            DATETIME => Json::DateTime(Time(bits)),
            TIMESTAMP => Json::Timestamp(Time(bits)),
            TIME => Json::Time(Duration(bits as i64)),
            DECIMAL => Decimal::parse_exact(text()).map_or(Json::Null, Json::Decimal),
            STRING => Json::String(text().to_owned()),
            OPAQUE => Json::Opaque(
                self.part(1, 1).first().copied().unwrap_or(0),
                self.part(6, self.u32_at(2)).to_vec(),
            ),
            ARRAY => Json::Array(self.children().map(JsonView::to_tree).collect()),
            OBJECT => {
                let members = (0..self.count()).map(|index| self.member_at(index));
                Json::Object(members.map(|(name, value)| (name.to_owned(), value.to_tree())).collect())
            }
            _ => Json::Null,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn view_supports_random_access() {
        let text = r#"{"a": 1, "bb": [true, null, "x"], "cc": {"d": -2.5, "long name": {}}}"#;
        let document = parse(text).unwrap();
        let stored = document.to_bytes();
        let view = JsonView::new(&stored);
        assert_eq!(view.to_tree(), document);
        assert_eq!(document.to_string(), text);
        let inner = view.member("cc").and_then(|inner| inner.member("d")).unwrap();
        assert_eq!(JsonView::new(inner.bytes()).to_tree(), Json::Double(-2.5));
        let last = view.member("bb").and_then(|array| array.element(2)).unwrap();
        assert_eq!(last.to_tree(), Json::String("x".into()));
        assert!(view.member("b").is_none() && view.element(0).is_none());
        for length in 0..stored.len() {
            // Reading a truncated document must not panic.
            let _ = JsonView::new(&stored[..length]).to_tree();
        }
    }
}
