//! Collation weight tables, including those of the Unicode Collation Algorithm (UCA).
//!
//! `weights/*.bin` has one record per code point with explicit weights: `varint(delta) | primary count +
//! secondary count << 4 | tertiary count | varint weights`. `uca900`, `uca520` and `uca400` are the Default
//! Unicode Collation Element Tables of UCA 9.0.0, 5.2.0 and 4.0.0. `general` is MySQL's single-weight
//! folding. Weights of Han, Hangul and unassigned characters are computed as the UCA specifies.

use std::cmp::Ordering;
use std::sync::OnceLock;

use rutile_base::checkpoint::checkpoint;

use super::contextual_weights;
use super::tailoring::Tailoring;
use crate::text::charset::{Charset, codec};

/// The weight table of a collation.
#[derive(Debug, Clone, Copy)]
pub enum WeightTable {
    /// UCA 9.0.0, primary weights.
    Uca900Ai,
    /// UCA 9.0.0, primary and secondary weights.
    Uca900AsCi,
    /// UCA 9.0.0, all three levels.
    Uca900AsCs,
    /// UCA 5.2.0, primary weights.
    Uca520,
    /// UCA 4.0.0, primary weights.
    Uca400,
    /// One weight per character of the Basic Multilingual Plane.
    General,
    Latin1Swedish,
    Latin1General,
    Latin1GeneralCs,
    Latin1Danish,
    Latin1German1,
    Latin1Spanish,
    /// Raw latin1 bytes.
    Latin1Bytes,
    /// Case-insensitive ASCII.
    AsciiUpper,
    /// The encoded bytes in this character set, two per weight.
    Encoded(Charset),
    /// GB18030 bytes, with four-byte characters sorted after all others.
    Gb18030Ordered,
    /// Thai: vowels and tone marks sort after their consonants.
    Thai,
    /// latin2_czech_cs: letters, then accents, then case, then punctuation and spaces.
    Latin2Czech(&'static Tailoring),
    /// A tailoring, primary level only.
    PrimaryOf(&'static Tailoring),
    /// A tailoring with all its levels.
    Tailored(&'static Tailoring),
    /// A tailoring with an additional level that sorts Hiragana before Katakana.
    KanaSensitive(&'static Tailoring),
}

static UCA900: &[u8] = include_bytes!("../weights/uca900.bin");
static UCA520: &[u8] = include_bytes!("../weights/uca520.bin");
static UCA400: &[u8] = include_bytes!("../weights/uca400.bin");
static GENERAL: &[u8] = include_bytes!("../weights/general.bin");
static LATIN1_SWEDISH: &[u8; 256] = include_bytes!("../weights/latin1_swedish.bin");
static LATIN1_GENERAL: &[u8; 256] = include_bytes!("../weights/latin1_general.bin");
static LATIN1_GENERAL_CS: &[u8; 256] = include_bytes!("../weights/latin1_general_cs.bin");
static LATIN1_DANISH: &[u8; 256] = include_bytes!("../weights/latin1_danish.bin");
static LATIN1_GERMAN1: &[u8; 256] = include_bytes!("../weights/latin1_german1.bin");
static LATIN1_SPANISH: &[u8; 256] = include_bytes!("../weights/latin1_spanish.bin");

const LEVELS: usize = 3;

#[derive(Clone, Copy)]
struct WeightEntry {
    offset: u32,
    counts: [u8; LEVELS],
}

const NO_ENTRY: WeightEntry = WeightEntry { offset: u32::MAX, counts: [0; LEVELS] };

/// Code points below this limit, which covers the Latin letters, have a direct lookup table.
pub(crate) const COMMON_CODES: usize = 0x300;

struct LoadedTable {
    entries: Vec<WeightEntry>,
    weights: Vec<u16>,
    /// Primary weight of each common character, or 0 if it has none or several.
    common: [u16; COMMON_CODES],
}

pub(crate) fn varint(data: &[u8], pos: &mut usize) -> u32 {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = data[*pos];
        *pos += 1;
        value |= u32::from(byte & 0x7F) << shift;
        shift += 7;
        if byte < 0x80 {
            return value;
        }
    }
}

fn load(data: &[u8]) -> LoadedTable {
    let mut loaded = LoadedTable { entries: Vec::new(), weights: Vec::new(), common: [0; COMMON_CODES] };
    let mut pos = 0;
    let mut code = 0usize;
    while pos < data.len() {
        code += varint(data, &mut pos) as usize;
        let counts = [data[pos] & 15, data[pos] >> 4, data[pos + 1]];
        pos += 2;
        let offset = loaded.weights.len() as u32;
        for _ in 0..counts.iter().sum::<u8>() {
            let weight = varint(data, &mut pos) as u16;
            loaded.weights.push(weight);
        }
        loaded.entries.resize(code, NO_ENTRY);
        loaded.entries.push(WeightEntry { offset, counts });
        if code < COMMON_CODES && counts[0] == 1 {
            loaded.common[code] = loaded.weights[offset as usize];
        }
    }
    loaded
}

fn uca900() -> &'static LoadedTable {
    static TABLE: OnceLock<LoadedTable> = OnceLock::new();
    TABLE.get_or_init(|| load(UCA900))
}

fn uca520() -> &'static LoadedTable {
    static TABLE: OnceLock<LoadedTable> = OnceLock::new();
    TABLE.get_or_init(|| load(UCA520))
}

fn uca400() -> &'static LoadedTable {
    static TABLE: OnceLock<LoadedTable> = OnceLock::new();
    TABLE.get_or_init(|| load(UCA400))
}

fn general() -> &'static LoadedTable {
    static TABLE: OnceLock<LoadedTable> = OnceLock::new();
    TABLE.get_or_init(|| {
        let mut loaded = load(GENERAL);
        for code in 0..COMMON_CODES {
            match u8::try_from(code) {
                Ok(byte @ 0..=0x7F) => loaded.common[code] = byte.to_ascii_uppercase().into(),
                _ if loaded.explicit(code as u32, 0).is_none() => loaded.common[code] = code as u16,
                _ => {}
            }
        }
        loaded
    })
}

/// Returns the single weight of a common character at the start of `text`, and the character's length.
#[inline]
fn first_common_weight(common: &[u16; COMMON_CODES], text: &[u8]) -> Option<(u16, usize)> {
    let (code, length) = match *text {
        [byte @ 0..=0x7F, ..] => (usize::from(byte), 1),
        [first @ 0xC2..=0xCB, second, ..] => (usize::from(first & 0x1F) << 6 | usize::from(second & 0x3F), 2),
        _ => return None,
    };
    Some((common[code], length)).filter(|(weight, _)| *weight != 0)
}

/// Decodes the first character of `text` and returns it with its length. An invalid byte counts as one
/// character.
#[inline]
pub(crate) fn next_char(text: &[u8]) -> (u32, usize) {
    let continuation_bits = |at: usize| text.get(at).map_or(0, |b| u32::from(b & 0x3F));
    match text[0] {
        b @ 0..=0x7F => (u32::from(b), 1),
        b @ 0xC0..=0xDF if text.len() > 1 => (u32::from(b & 0x1F) << 6 | continuation_bits(1), 2),
        b @ 0xE0..=0xEF if text.len() > 2 => {
            (u32::from(b & 0x0F) << 12 | continuation_bits(1) << 6 | continuation_bits(2), 3)
        }
        b @ 0xF0..=0xF7 if text.len() > 3 => (
            u32::from(b & 7) << 18
                | continuation_bits(1) << 12
                | continuation_bits(2) << 6
                | continuation_bits(3),
            4,
        ),
        b => (u32::from(b), 1),
    }
}

impl LoadedTable {
    /// Returns the explicit weights of one level.
    fn explicit(&self, code: u32, level: usize) -> Option<&[u16]> {
        let entry = self.entries.get(code as usize).filter(|e| e.offset != u32::MAX)?;
        let start =
            entry.offset as usize + entry.counts[..level].iter().map(|c| usize::from(*c)).sum::<usize>();
        Some(&self.weights[start..start + usize::from(entry.counts[level])])
    }
}

/// Emits the implicit weights of an unlisted character per UCA 9.0.0: two collation elements with one primary
/// weight each.
fn implicit900(code: u32, level: usize, push: &mut dyn FnMut(u16)) {
    match level {
        1 => return push(0x20),
        2 => return push(0x02),
        _ => {}
    }
    if (0x17000..=0x18AFF).contains(&code) {
        push(0xFB00);
        return push(((code - 0x17000) | 0x8000) as u16);
    }
    let base = match code {
        0x3400..=0x4DB5 | 0x20000..=0x2A6D6 | 0x2A700..=0x2B734 | 0x2B740..=0x2B81D | 0x2B820..=0x2CEA1 => {
            0xFB80
        }
        0x4E00..=0x9FD5 | 0xFA0E..=0xFA29 => 0xFB40,
        _ => 0xFBC0,
    };
    push((base + (code >> 15)) as u16);
    push((code & 0x7FFF | 0x8000) as u16);
}

/// Emits implicit weights as MySQL computes them for UCA 5.2.0, and for UCA 4.0.0 within the BMP.
fn implicit520(code: u32, push: &mut dyn FnMut(u16)) {
    let base = match code {
        0x4E00..=0x9FA5 => 0xFB40,
        0x3400..=0x4DB5 => 0xFB80,
        _ => 0xFBC0,
    };
    push((base + (code >> 15)) as u16);
    push((code & 0x7FFF | 0x8000) as u16);
}

fn hangul900(table: &LoadedTable, code: u32, level: usize, push: &mut dyn FnMut(u16)) {
    let syllable = code - 0xAC00;
    let jamos = [0x1100 + syllable / 588, 0x1161 + syllable % 588 / 28, 0x11A7 + syllable % 28];
    let count = if jamos[2] == 0x11A7 { 2 } else { 3 };
    for jamo in &jamos[..count] {
        table.explicit(*jamo, level).unwrap_or_default().iter().for_each(|w| push(*w));
    }
}

/// Emits a character's encoded bytes, two per weight.
fn encoded(charset: Charset, code: u32, push: &mut dyn FnMut(u16)) {
    let mut bytes = smallvec::SmallVec::<u8, 4>::new();
    charset.encode_char(char::from_u32(code).unwrap_or('?'), &mut bytes);
    for pair in bytes.chunks(2) {
        push(u16::from(pair[0]) << 8 | pair.get(1).map_or(0, |b| u16::from(*b)));
    }
}

/// Returns the quaternary weight for Japanese, which sorts Hiragana before Katakana.
fn kana(code: u32) -> Option<u16> {
    match code {
        0x3041..=0x3096 | 0x309D..=0x309E => Some(2),
        0x30A1..=0x30FA | 0x30FC..=0x30FE | 0xFF66..=0xFF9D => Some(8),
        _ => None,
    }
}

impl WeightTable {
    pub(crate) fn levels(self) -> usize {
        match self {
            WeightTable::Uca900AsCi => 2,
            WeightTable::Uca900AsCs => 3,
            WeightTable::Tailored(tailoring) | WeightTable::Latin2Czech(tailoring) => tailoring.levels,
            WeightTable::KanaSensitive(tailoring) => tailoring.levels + 1,
            _ => 1,
        }
    }

    /// Returns true if the weights are the encoded bytes of the character set.
    pub(crate) fn has_encoded_weights(self) -> bool {
        match self {
            WeightTable::Encoded(_) | WeightTable::Gb18030Ordered | WeightTable::Thai => true,
            WeightTable::PrimaryOf(tailoring) | WeightTable::Tailored(tailoring) => {
                tailoring.base.has_encoded_weights()
            }
            _ => false,
        }
    }

    /// Returns true if each weight is a single byte.
    pub(crate) fn has_single_byte_weights(self) -> bool {
        matches!(self, WeightTable::Latin1Bytes | WeightTable::AsciiUpper) || self.latin1().is_some()
    }

    /// Returns the primary weights of common characters, with 0 for a character that has no primary weight or
    /// several.
    fn common(self) -> Option<&'static [u16; COMMON_CODES]> {
        match self {
            WeightTable::Uca900Ai => Some(&uca900().common),
            WeightTable::Uca520 => Some(&uca520().common),
            WeightTable::Uca400 => Some(&uca400().common),
            WeightTable::General => Some(&general().common),
            WeightTable::PrimaryOf(tailoring) => Some(&tailoring.common().weights),
            _ => None,
        }
    }

    fn latin1(self) -> Option<&'static [u8; 256]> {
        match self {
            WeightTable::Latin1Swedish => Some(LATIN1_SWEDISH),
            WeightTable::Latin1General => Some(LATIN1_GENERAL),
            WeightTable::Latin1GeneralCs => Some(LATIN1_GENERAL_CS),
            WeightTable::Latin1Danish => Some(LATIN1_DANISH),
            WeightTable::Latin1German1 => Some(LATIN1_GERMAN1),
            WeightTable::Latin1Spanish => Some(LATIN1_SPANISH),
            _ => None,
        }
    }

    /// Returns the tailoring that applies at `level`.
    fn tailoring(self, level: usize) -> Option<&'static Tailoring> {
        match self {
            WeightTable::PrimaryOf(tailoring) | WeightTable::Tailored(tailoring) => Some(tailoring),
            WeightTable::Latin2Czech(tailoring) => (level < 3).then_some(tailoring),
            WeightTable::KanaSensitive(tailoring) => Some(tailoring).filter(|t| level < t.levels),
            _ => None,
        }
    }

    /// Returns the prefix of `text` whose weights cannot change when more text follows, by removing trailing
    /// characters that may start a contraction.
    pub(crate) fn stable_prefix(self, text: &[u8]) -> &[u8] {
        if matches!(self, WeightTable::Thai) {
            return &text[..text.iter().position(|b| !b.is_ascii()).unwrap_or(text.len())];
        }
        let Some(tailoring) = self.tailoring(0) else { return text };
        let Ok(text) = std::str::from_utf8(text) else { return text };
        text.trim_end_matches(|c| tailoring.may_continue(c)).as_bytes()
    }

    /// Emits the weights of a character at `level`.
    pub(crate) fn char_weights(self, code: u32, level: usize, push: &mut dyn FnMut(u16)) {
        if let Some(tailoring) = self.tailoring(level) {
            return tailoring.char_weights(code, level, push);
        }
        match self {
            WeightTable::PrimaryOf(_) | WeightTable::Tailored(_) | WeightTable::Latin2Czech(_) => {}
            WeightTable::Encoded(charset) => encoded(charset, code, push),
            WeightTable::Gb18030Ordered => {
                match char::from_u32(code).and_then(codec::gb18030_four_byte_index) {
                    Some(index) => {
                        push(0xFF00 | (index >> 16) as u16);
                        push(index as u16);
                    }
                    None => encoded(Charset::Gb18030, code, push),
                }
            }
            WeightTable::Thai => {
                let text = char::from_u32(code).map_or_else(String::new, String::from);
                contextual_weights::thai(&text).into_iter().for_each(push);
            }
            WeightTable::KanaSensitive(_) => kana(code).into_iter().for_each(push),
            WeightTable::Uca900Ai | WeightTable::Uca900AsCi | WeightTable::Uca900AsCs => {
                let table = uca900();
                match table.explicit(code, level) {
                    Some(weights) => weights.iter().for_each(|w| push(*w)),
                    None if (0xAC00..=0xD7A3).contains(&code) => hangul900(table, code, level, push),
                    None => implicit900(code, level, push),
                }
            }
            WeightTable::Uca400 => match uca400().explicit(code, 0) {
                Some(weights) => weights.iter().for_each(|w| push(*w)),
                None if code > 0xFFFF => push(0xFFFD),
                None => implicit520(code, push),
            },
            WeightTable::Uca520 => match uca520().explicit(code, 0) {
                Some(weights) => weights.iter().for_each(|w| push(*w)),
                None => implicit520(code, push),
            },
            WeightTable::General if code > 0xFFFF => push(0xFFFD),
            WeightTable::General => match general().explicit(code, 0) {
                Some(weights) => weights.iter().for_each(|w| push(*w)),
                None => push(code as u16),
            },
            WeightTable::AsciiUpper => push(u16::from((code as u8).to_ascii_uppercase())),
            WeightTable::Latin1Bytes
            | WeightTable::Latin1Swedish
            | WeightTable::Latin1General
            | WeightTable::Latin1GeneralCs
            | WeightTable::Latin1Danish
            | WeightTable::Latin1German1
            | WeightTable::Latin1Spanish => {
                let byte = char::from_u32(code).and_then(crate::text::charset::latin1_byte).unwrap_or(b'?');
                push(u16::from(self.latin1().map_or(byte, |table| table[usize::from(byte)])));
            }
        }
    }

    /// Returns the weight of a space, which pads the shorter string.
    fn space(self, level: usize) -> u16 {
        let mut weight = 0;
        self.char_weights(0x20, level, &mut |w| weight = w);
        weight
    }

    /// Returns true if a PAD SPACE collation pads the shorter string with spaces, rather than stripping
    /// trailing spaces.
    pub(crate) fn pads(self) -> bool {
        !matches!(self, WeightTable::Latin2Czech(_))
    }

    /// Compares two strings.
    #[must_use]
    pub fn compare(self, a: &[u8], b: &[u8], pad: bool) -> Ordering {
        let pad = pad && self.pads();
        let mut a = a;
        let mut b = b;
        if let Some(common) = self.common() {
            // Fast path: compare while both strings have common characters with a single weight.
            while let (Some((x, x_length)), Some((y, y_length))) =
                (first_common_weight(common, a), first_common_weight(common, b))
            {
                if x != y {
                    // Later characters cannot change this result: characters that start a contraction have no
                    // entry in `common`.
                    return x.cmp(&y);
                }
                a = &a[x_length..];
                b = &b[y_length..];
            }
            if a.is_empty() && b.is_empty() {
                return Ordering::Equal;
            }
        }
        for level in 0..self.levels() {
            let order = self.compare_level(a, b, level, pad);
            if order != Ordering::Equal {
                return order;
            }
        }
        Ordering::Equal
    }

    fn compare_level(self, a: &[u8], b: &[u8], level: usize, pad: bool) -> Ordering {
        let mut left = WeightIter::new(self, level, a);
        let mut right = WeightIter::new(self, level, b);
        let space = if pad { self.space(level) } else { 0 };
        loop {
            match (left.next(), right.next()) {
                (None, None) => return Ordering::Equal,
                (x, y) => {
                    let order = x.unwrap_or(space).cmp(&y.unwrap_or(space));
                    if order != Ordering::Equal {
                        return order;
                    }
                }
            }
        }
    }

    /// Appends the sort key: big-endian weights, with levels separated by a zero weight. With `pad`, trailing
    /// spaces must already have been removed.
    pub fn sort_key_into(self, text: &[u8], pad: bool, out: &mut Vec<u8>) {
        if pad && self.pads() {
            for level in 0..self.levels() {
                self.padded_key_into(text, level, out);
            }
            return;
        }
        for level in 0..self.levels() {
            if level > 0 {
                out.extend_from_slice(&[0, 0]);
            }
            self.level_key_into(text, level, out);
        }
    }

    /// Appends the weights of one level, in the form that sorts as if `text` were padded with spaces.
    fn padded_key_into(self, text: &[u8], level: usize, out: &mut Vec<u8>) {
        let space = self.space(level);
        let push = |weight: u16, out: &mut Vec<u8>| out.extend_from_slice(&weight.to_be_bytes());
        if let Some(table) = self.latin1().filter(|_| text.is_ascii()) {
            let weights = text.iter().map(|byte| u16::from(table[usize::from(*byte)]));
            return super::push_padded(weights, space, out, push);
        }
        if let Some(table) = self.ascii_weights(text, level) {
            let weights = text.iter().map(|byte| table[usize::from(*byte & 0x7f)]);
            if weights.clone().all(|weight| weight != 0) {
                return super::push_padded(weights, space, out, push);
            }
        }
        super::push_padded(WeightIter::new(self, level, text), space, out, push);
    }

    /// Returns the weight of each character code, provided that `text` is ASCII and has at most one weight for
    /// each character at this level. Zero is ambiguous: UCA ignores such a character, but in
    /// [`WeightTable::General`] it is the weight of NUL.
    fn ascii_weights(self, text: &[u8], level: usize) -> Option<&'static [u16; 0x80]> {
        let has_contractions = self.tailoring(level).is_some_and(|t| !t.common().is_simple);
        self.common().filter(|_| level == 0 && !has_contractions && text.is_ascii())?.first_chunk()
    }

    /// Appends the weights of one level.
    pub fn level_key_into(self, text: &[u8], level: usize, out: &mut Vec<u8>) {
        match self.ascii_weights(text, level) {
            Some(common) => {
                let start = out.len();
                out.resize(start + 2 * text.len(), 0);
                let mut has_ignored = false;
                for (slot, byte) in out[start..].as_chunks_mut::<2>().0.iter_mut().zip(text) {
                    let weight = common[usize::from(*byte & 0x7f)];
                    has_ignored |= weight == 0;
                    slot.copy_from_slice(&weight.to_be_bytes());
                }
                if has_ignored {
                    out.truncate(start);
                    let weights = text.iter().map(|byte| common[usize::from(*byte)]);
                    weights.filter(|w| *w != 0).for_each(|w| out.extend_from_slice(&w.to_be_bytes()));
                }
            }
            None => WeightIter::new(self, level, text).for_each(|w| out.extend_from_slice(&w.to_be_bytes())),
        }
    }
}

/// Length of a string whose weights are computed without checkpoints.
const UNINTERRUPTED_BYTES_MAX: usize = 64 << 10;

/// Iterator over the weights of a string at one level.
struct WeightIter<'a> {
    table: WeightTable,
    tailoring: Option<&'static Tailoring>,
    level: usize,
    text: &'a [u8],
    pending: smallvec::SmallVec<u16, 8>,
    pos: usize,
}

impl<'a> WeightIter<'a> {
    fn new(table: WeightTable, level: usize, text: &'a [u8]) -> WeightIter<'a> {
        let precomputed = |pending: Vec<u16>| WeightIter {
            table,
            tailoring: None,
            level,
            text: &[],
            pending: pending.into(),
            pos: 0,
        };
        let utf8 = || std::str::from_utf8(text).unwrap_or_default();
        match table {
            WeightTable::Thai => return precomputed(contextual_weights::thai(utf8())),
            WeightTable::Latin2Czech(tailoring) => {
                return precomputed(contextual_weights::czech(tailoring, utf8(), level));
            }
            _ => {}
        }
        WeightIter {
            table,
            tailoring: table.tailoring(level),
            level,
            text,
            pending: smallvec::SmallVec::new(),
            pos: 0,
        }
    }
}

impl Iterator for WeightIter<'_> {
    type Item = u16;

    fn next(&mut self) -> Option<u16> {
        while self.pos >= self.pending.len() {
            if self.text.is_empty() {
                return None;
            }
            if self.text.len() > UNINTERRUPTED_BYTES_MAX {
                checkpoint(1);
            }
            self.pending.clear();
            self.pos = 0;
            if let Some(tailoring) = self.tailoring
                && let Some((weights, len)) = tailoring.contraction(self.text)
            {
                self.pending.extend_from_slice_copy(weights.level(self.level));
                self.text = &self.text[len..];
                continue;
            }
            let (code, len) = next_char(self.text);
            self.text = &self.text[len..];
            let pending = &mut self.pending;
            self.table.char_weights(code, self.level, &mut |w| pending.push(w));
        }
        self.pos += 1;
        Some(self.pending[self.pos - 1])
    }
}

/// Returns true if two characters have the same weights at every level.
#[must_use]
pub fn char_weights_equal(table: WeightTable, a: char, b: char) -> bool {
    let common_weight = |c: char| table.common()?.get(c as usize).copied().filter(|weight| *weight != 0);
    if let (Some(a), Some(b)) = (common_weight(a), common_weight(b)) {
        return a == b;
    }
    (0..table.levels()).all(|level| {
        let weights = |c: char| {
            let mut collected = smallvec::SmallVec::<u16, 8>::new();
            table.char_weights(c as u32, level, &mut |w| collected.push(w));
            collected
        };
        weights(a) == weights(b)
    })
}

#[cfg(test)]
mod tests {
    use super::super::list::Algorithm;
    use super::super::{Collation, push_padded};
    use super::*;

    /// These keys are stored in indexes, so the loops for ASCII must not change a byte of them.
    #[test]
    fn padded_keys_of_ascii_text_have_the_weights_of_its_characters() {
        let push = |weight: u16, out: &mut Vec<u8>| out.extend_from_slice(&weight.to_be_bytes());
        for collation in Collation::ALL.iter().filter(|collation| collation.pads_space()) {
            let Algorithm::Weights(table) = collation.info().algorithm else { continue };
            for byte in 0..0x80 {
                // The letters form contractions in several languages.
                let text = [b'c', byte, byte, b'h', b' ', byte, b'a'];
                for level in 0..table.levels() {
                    let mut expected = Vec::new();
                    push_padded(
                        WeightIter::new(table, level, &text),
                        table.space(level),
                        &mut expected,
                        push,
                    );
                    let mut key = Vec::new();
                    table.padded_key_into(&text, level, &mut key);
                    assert_eq!(key, expected, "{collation:?} {text:?}");
                }
            }
        }
    }
}
