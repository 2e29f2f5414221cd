//! Character sets that are tables: which bytes stand for which character.
//!
//! `weights/charsets.bin` is a list as `tailorings.bin` is (`archive.rs`). For each set: what reads and writes alike, what is only read, what is only
//! written; each a count of runs in which both bytes and characters go up by one, `varint(distance of the bytes from the last run's end << 1 | is one
//! character) | zigzag varint(distance of the character) | varint(length, unless one)`. Bytes are numbers as [`number`] makes them.
//! `scripts/collations.py` writes the file.

use std::sync::OnceLock;

use smallvec::SmallVec;

use super::Charset;
use crate::types::archive::Reader;

static TABLES: &[u8] = include_bytes!("../weights/charsets.bin");

/// Neighbouring characters, in their bytes' order, too.
#[derive(Clone, Copy)]
struct Run {
    bytes: u32,
    char: u32,
    length: u32,
}

/// One character set's tables.
pub struct Codec {
    /// By bytes.
    reading: Vec<Run>,
    /// By character.
    writing: Vec<Run>,
    char_bytes_max: usize,
}

/// The tables of a character set that has some, read when they are first needed.
pub fn of(charset: Charset) -> &'static Codec {
    static CODECS: [OnceLock<Codec>; Charset::ALL.len()] = [const { OnceLock::new() }; Charset::ALL.len()];
    CODECS[charset as usize].get_or_init(|| Codec::read(charset))
}

const FOUR_BYTES: u32 = 1 << 24;

/// One to three bytes as a number; four, of which the second and the last are digits, as their place among such.
fn number(bytes: &[u8]) -> u32 {
    match *bytes {
        [a, b, c, d] => {
            let place = |byte: u8, first: u8| u32::from(byte.wrapping_sub(first));
            FOUR_BYTES + ((place(a, 0x81) * 10 + place(b, 0x30)) * 126 + place(c, 0x81)) * 10 + place(d, 0x30)
        }
        _ => bytes.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte)),
    }
}

fn bytes_of(number: u32) -> SmallVec<[u8; 4]> {
    let Some(place) = number.checked_sub(FOUR_BYTES) else {
        let bytes = number.to_be_bytes();
        return SmallVec::from_slice(&bytes[bytes.iter().position(|b| *b != 0).unwrap_or(3)..]);
    };
    let digit = |value: u32, first: u8| first + value as u8;
    let (rest, d) = (place / 10, digit(place % 10, 0x30));
    let (rest, c) = (rest / 126, digit(rest % 126, 0x81));
    SmallVec::from_slice(&[digit(rest / 10, 0x81), digit(rest % 10, 0x30), c, d])
}

/// The place of a character among those of four bytes in gb18030, if it is one.
pub fn gb18030_place(c: char) -> Option<u32> {
    of(Charset::Gb18030).number_of(c)?.checked_sub(FOUR_BYTES)
}

fn runs(reader: &mut Reader) -> Vec<Run> {
    let (mut bytes, mut char) = (0, 0);
    let count = reader.varint();
    let one = |_| {
        let head = reader.varint();
        bytes += head >> 1;
        let distance = reader.varint();
        char = (char as i32 + ((distance >> 1) as i32 ^ -((distance & 1) as i32))) as u32;
        let length = if head & 1 == 1 { 1 } else { reader.varint() };
        let run = Run { bytes, char, length };
        bytes += length;
        char += length;
        run
    };
    (0..count).map(one).collect()
}

impl Codec {
    fn read(charset: Charset) -> Codec {
        let mut reader = Reader::find(TABLES, charset.name());
        let both = runs(&mut reader);
        let mut reading = [both.clone(), runs(&mut reader)].concat();
        let mut writing = [both, runs(&mut reader)].concat();
        reading.sort_unstable_by_key(|run| run.bytes);
        writing.sort_unstable_by_key(|run| run.char);
        Codec { reading, writing, char_bytes_max: charset.char_bytes_max() as usize }
    }

    fn number_of(&self, c: char) -> Option<u32> {
        let code = c as u32;
        let run = self.writing[..self.writing.partition_point(|run| run.char <= code)].last()?;
        (code - run.char < run.length).then(|| run.bytes + code - run.char)
    }

    /// The bytes of a character.
    pub fn encode(&self, c: char) -> Option<SmallVec<[u8; 4]>> {
        self.number_of(c).map(bytes_of)
    }

    fn char_of(&self, bytes: &[u8]) -> Option<char> {
        let number = number(bytes);
        let run = self.reading[..self.reading.partition_point(|run| run.bytes <= number)].last()?;
        if number - run.bytes >= run.length { None } else { char::from_u32(run.char + number - run.bytes) }
    }

    /// The text that bytes stand for. What is formed as a character and is none becomes `?`; `None` when something is not formed so.
    pub fn decode(&self, mut bytes: &[u8]) -> Option<String> {
        let mut out = String::with_capacity(bytes.len() * 2);
        while !bytes.is_empty() {
            let mut lengths = 1..=self.char_bytes_max.min(bytes.len());
            let found = lengths.find_map(|length| Some((self.char_of(&bytes[..length])?, length)));
            let (char, length) = match (found, bytes) {
                (Some(found), _) => found,
                _ if self.char_bytes_max == 1 => ('?', 1),
                (None, [0x80..=0xFF, 0x40..=0xFF, ..]) => ('?', 2),
                (None, _) => return None,
            };
            out.push(char);
            bytes = &bytes[length..];
        }
        Some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_bytes_are_counted() {
        for bytes in [
            &[0x41][..],
            &[0xA1, 0x40],
            &[0x8F, 0xA2, 0xAF],
            &[0x81, 0x30, 0x81, 0x30],
            &[0xE3, 0x32, 0x9A, 0x35],
        ] {
            assert_eq!(&bytes_of(number(bytes))[..], bytes);
        }
        assert_eq!(number(&[0x81, 0x30, 0x82, 0x30]) - number(&[0x81, 0x30, 0x81, 0x39]), 1);
    }
}
