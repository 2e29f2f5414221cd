//! Collations: string comparison, hashing, sorting and matching.
//!
//! Invariant: for every collation, `compare(a, b)` equals the bytewise order of `sort_key(a)` and
//! `sort_key(b)`.

pub(crate) mod contextual_weights;
mod letter_case;
pub(crate) mod list;
pub(crate) mod tailoring;
pub mod uca;
pub(crate) mod weight_string;

use std::cmp::Ordering;

use rutile_error::{Error, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::letter_case::LetterCase;
pub use self::list::Collation;
use self::list::{Algorithm, CollationInfo, INFO, Pad};
use super::charset::Charset;

impl Collation {
    #[inline]
    fn info(self) -> &'static CollationInfo {
        &INFO[self as usize]
    }

    /// Returns the MySQL collation id, as used in the protocol.
    #[inline]
    #[must_use]
    pub fn id(self) -> u16 {
        self.info().id
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        self.info().name
    }

    #[inline]
    #[must_use]
    pub fn charset(self) -> Charset {
        self.info().charset
    }

    /// Returns the Sortlen value that MySQL reports: sort key bytes per byte of text.
    #[must_use]
    pub fn sort_length(self) -> u8 {
        self.info().sort_length
    }

    #[inline]
    pub(super) fn algorithm(self) -> Algorithm {
        self.info().algorithm
    }

    /// Returns true if trailing spaces are ignored in comparisons (PAD SPACE).
    #[inline]
    #[must_use]
    pub fn pads_space(self) -> bool {
        matches!(self.info().pad, Pad::Space)
    }

    /// The default collation of a new database.
    pub const DEFAULT: Collation = Collation::Utf8mb4_0900AiCi;

    /// Finds a collation by name, case-insensitively. `utf8_…` is an alias of `utf8mb3_…`.
    ///
    /// # Errors
    ///
    /// Returns `UnknownCollation` if there is none.
    pub fn from_name(name: &str) -> Result<Collation> {
        let lower = name.to_ascii_lowercase();
        let lower = match lower.strip_prefix("utf8_") {
            Some(rest) => format!("utf8mb3_{rest}"),
            None => lower,
        };
        let collation = Collation::ALL.iter().copied().find(|c| c.name() == lower);
        collation.ok_or_else(|| Error::UnknownCollation { collation: name.to_string() })
    }

    /// Finds a collation by its MySQL id.
    #[must_use]
    pub fn from_id(id: u16) -> Option<Collation> {
        Collation::ALL.iter().copied().find(|c| c.id() == id)
    }

    /// Returns true if this is the default collation of its character set.
    #[must_use]
    pub fn is_default(self) -> bool {
        self.charset().default_collation() == self
    }

    /// Returns true for `binary` and the code point `_bin` collations, in which equal strings are identical
    /// apart from padding.
    #[inline]
    #[must_use]
    pub fn is_bin(self) -> bool {
        matches!(self.algorithm(), Algorithm::Bytes | Algorithm::CodePoint) || self == Collation::Latin1Bin
    }

    /// Returns true for `binary` and every `_bin` collation, including those that order by a legacy encoding.
    #[inline]
    #[must_use]
    pub fn has_binary_order(self) -> bool {
        self.is_bin() || self.name().ends_with("_bin")
    }

    /// Returns true if equal strings always have equal bytes, so that the bytes can be compared, hashed and
    /// grouped directly.
    #[inline]
    #[must_use]
    pub fn is_bytewise(self) -> bool {
        !self.pads_space() && matches!(self.algorithm(), Algorithm::Bytes | Algorithm::CodePoint)
    }

    /// Compares two strings given as their UTF-8 (or binary) bytes.
    #[inline]
    #[must_use]
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        match self.algorithm() {
            Algorithm::Bytes => a.cmp(b),
            Algorithm::CodePoint if self.pads_space() => compare_padded(a, b),
            Algorithm::CodePoint => a.cmp(b),
            Algorithm::Weights(table) => table.compare(a, b, self.pads_space()),
        }
    }

    /// Returns true if two strings are equal in this collation.
    #[inline]
    #[must_use]
    pub fn equal(self, a: &[u8], b: &[u8]) -> bool {
        a == b || (!self.is_bytewise() && self.compare(a, b) == Ordering::Equal)
    }

    /// Appends the sort key. The byte order of sort keys is the collation order.
    pub fn sort_key_into(self, text: &[u8], out: &mut Vec<u8>) {
        let text = if self.pads_space() { trim_spaces(text) } else { text };
        match self.algorithm() {
            Algorithm::Bytes => out.extend_from_slice(text),
            // With PAD SPACE, `"a\t"` sorts before `"a"`, which equals `"a "`, so the key needs an end
            // marker.
            Algorithm::CodePoint if self.pads_space() => {
                push_padded(text.iter().copied(), b' ', out, |byte, out| out.push(byte));
            }
            Algorithm::CodePoint => out.extend_from_slice(text),
            Algorithm::Weights(table) => table.sort_key_into(text, self.pads_space(), out),
        }
    }

    /// Returns the sort key.
    #[must_use]
    pub fn sort_key(self, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(text.len() * 2 + 2);
        self.sort_key_into(text, &mut out);
        out
    }

    /// Appends a sort key for a string without spaces, which needs no padding. With `as_prefix`, appends only
    /// the primary weights, with which the keys of longer strings start.
    pub fn word_key_into(self, word: &[u8], as_prefix: bool, out: &mut Vec<u8>) {
        match self.algorithm() {
            Algorithm::Bytes | Algorithm::CodePoint => out.extend_from_slice(word),
            Algorithm::Weights(table) if as_prefix => table.level_key_into(word, 0, out),
            Algorithm::Weights(table) => table.sort_key_into(word, false, out),
        }
    }

    /// Returns whether a word starts with `prefix`, given the complete keys of both from
    /// [`Collation::word_key_into`]. The weights must agree on every level, so accents count if they are
    /// significant.
    #[must_use]
    pub fn word_key_starts_with(self, key: &[u8], prefix: &[u8]) -> bool {
        fn levels(key: &[u8]) -> impl Iterator<Item = &[[u8; 2]]> {
            key.as_chunks().0.split(|weight| *weight == [0, 0])
        }
        match self.algorithm() {
            Algorithm::Weights(table) if table.levels() > 1 => {
                levels(key).zip(levels(prefix)).all(|(weights, leading)| weights.starts_with(leading))
            }
            _ => key.starts_with(prefix),
        }
    }

    /// Returns a prefix shared by the sort keys of all strings that start with `text`.
    #[must_use]
    pub fn sort_key_prefix(self, text: &[u8]) -> Vec<u8> {
        let text = match self.algorithm() {
            // A multi-level padded key has no usable prefix, so match any string.
            Algorithm::Weights(table) if self.pads_space() && table.levels() > 1 => return Vec::new(),
            Algorithm::Weights(table) => table.stable_prefix(text),
            _ => text,
        };
        match self.algorithm() {
            Algorithm::Weights(table) if !self.pads_space() => {
                let mut out = Vec::new();
                table.level_key_into(text, 0, &mut out);
                out
            }
            _ => {
                let mut out = self.sort_key(text);
                if self.pads_space() {
                    out.truncate(out.len() - PADDED_END.len());
                }
                out
            }
        }
    }

    /// Returns true if two characters are equal for LIKE.
    #[inline]
    #[must_use]
    pub fn chars_equal(self, a: char, b: char) -> bool {
        if a == b {
            return true;
        }
        match self.algorithm() {
            Algorithm::Bytes | Algorithm::CodePoint => false,
            Algorithm::Weights(table) => uca::char_weights_equal(table, a, b),
        }
    }
}

fn trim_spaces(text: &[u8]) -> &[u8] {
    let end = text.iter().rposition(|b| *b != b' ').map_or(0, |at| at + 1);
    &text[..end]
}

/// Compares as if the shorter string were padded with spaces.
fn compare_padded(a: &[u8], b: &[u8]) -> Ordering {
    let common = a.len().min(b.len());
    a[..common].cmp(&b[..common]).then_with(|| {
        let tail_order =
            |tail: &[u8]| tail.iter().find(|x| **x != b' ').map_or(Ordering::Equal, |x| x.cmp(&b' '));
        if a.len() >= b.len() { tail_order(&a[common..]) } else { tail_order(&b[common..]).reverse() }
    })
}

/// Writes a PAD SPACE sort key for weights whose trailing spaces have been removed:
///
/// - `00 01 n x`: `n` spaces followed by a weight `x` below that of a space
/// - `00 02`: the end of the string
/// - `00 03 !n x`: `n > 0` spaces followed by a weight `x` above that of a space
/// - `x`: such a weight without preceding spaces
pub(super) fn push_padded<W: Ord + Copy>(
    weights: impl Iterator<Item = W>,
    space: W,
    out: &mut Vec<u8>,
    push: impl Fn(W, &mut Vec<u8>),
) {
    // Markers have two bytes so that they cannot be confused with the first byte of a two-byte weight.
    let count = |mut n: usize, flip: u8, out: &mut Vec<u8>| {
        while n >= 0xFF {
            out.push(0xFF ^ flip);
            n -= 0xFF;
        }
        out.push(n as u8 ^ flip);
    };
    let mut spaces = 0;
    for weight in weights {
        match weight.cmp(&space) {
            Ordering::Equal => spaces += 1,
            Ordering::Less => {
                out.extend_from_slice(&[0, 1]);
                count(spaces, 0, out);
                push(weight, out);
                spaces = 0;
            }
            Ordering::Greater => {
                if spaces > 0 {
                    out.extend_from_slice(&[0, 3]);
                    count(spaces, 0xFF, out);
                    spaces = 0;
                }
                push(weight, out);
            }
        }
    }
    out.extend_from_slice(&PADDED_END);
}

/// End marker of every key written by [`push_padded`].
const PADDED_END: [u8; 2] = [0, 2];

impl Serialize for Collation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Collation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Collation, D::Error> {
        let name = String::deserialize(deserializer)?;
        Collation::from_name(&name).map_err(serde::de::Error::custom)
    }
}

impl std::fmt::Display for Collation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Collation {
    /// Returns true if the collation is case-sensitive.
    #[must_use]
    pub fn is_case_sensitive(self) -> bool {
        self.has_binary_order() || self.name().ends_with("_cs") || self.name().ends_with("_ks")
    }
}
