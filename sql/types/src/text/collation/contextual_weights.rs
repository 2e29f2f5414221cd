//! Context-sensitive collations, in which the weight of a character depends on the surrounding text.

use super::tailoring::Tailoring;
use crate::text::charset::Charset;

const CONSONANTS: std::ops::RangeInclusive<u8> = 0xA1..=0xCE;
/// Vowels that are written before the consonant they follow in pronunciation.
const LEADING_VOWELS: std::ops::RangeInclusive<u8> = 0xE0..=0xE4;
/// Tone marks and diacritics, in weight order.
const MARKS: [u8; 6] = [0xEC, 0xE7, 0xE8, 0xE9, 0xEA, 0xEB];

/// Returns the weights of tis620_thai_ci. A leading vowel is swapped with its consonant, and marks move to
/// the end with a weight that encodes their position. With several marks, earlier ones are not shifted to
/// make room for later ones, which reproduces MySQL's order.
pub fn thai(text: &str) -> Vec<u16> {
    let mut bytes = Charset::Tis620.encode(text).into_owned();
    let last = bytes.len().saturating_sub(1);
    let mut pos = 0;
    let mut remaining = bytes.len();
    let mut position_weight = 0xF8u8;
    while remaining > 0 {
        let byte = bytes[pos];
        if CONSONANTS.contains(&byte) || byte.is_ascii() {
            position_weight = position_weight.wrapping_sub(8);
        }
        if let Some(sign) = MARKS.iter().position(|sign| *sign == byte) {
            bytes.copy_within(pos + 1..pos + remaining, pos);
            bytes[last] = position_weight.wrapping_add(sign as u8 + 1);
            remaining -= 1;
            continue;
        }
        if remaining > 1 && LEADING_VOWELS.contains(&byte) && CONSONANTS.contains(&bytes[pos + 1]) {
            bytes.swap(pos, pos + 1);
            pos += 2;
            remaining -= 2;
            continue;
        }
        if byte.is_ascii() {
            bytes[pos] = if byte == 0 { b' ' } else { byte.to_ascii_lowercase() };
        }
        pos += 1;
        remaining -= 1;
    }
    bytes.into_iter().map(|byte| u16::from(byte) << 8).collect()
}

/// Weight of a space at the first three levels of latin2_czech_cs. Consecutive spaces count as one.
const SPACE_WEIGHT: u16 = 2;

/// Returns the weights of latin2_czech_cs at one level: letters, accents, case, or all characters.
/// Non-letters have a weight only at the last level.
pub fn czech(tailoring: &Tailoring, text: &str, level: usize) -> Vec<u16> {
    let mut out: Vec<u16> = Vec::new();
    // Spaces and tabs both weigh as spaces and are ignored at the end.
    let mut rest = text.trim_end_matches([' ', '\t']);
    while let Some(first) = rest.chars().next() {
        let mut letter = Vec::new();
        let mut weight = Vec::new();
        match tailoring.contraction(rest.as_bytes()) {
            Some((weights, length)) => {
                letter.extend_from_slice(weights.level(0));
                weight.extend_from_slice(weights.level(level.min(2)));
                rest = &rest[length..];
            }
            None => {
                tailoring.char_weights(first as u32, 0, &mut |w| letter.push(w));
                tailoring.char_weights(first as u32, level.min(2), &mut |w| weight.push(w));
                rest = &rest[first.len_utf8()..];
            }
        }
        let is_weighted = level == 3 || !letter.is_empty();
        if is_weighted && !(weight == [SPACE_WEIGHT] && out.last() == Some(&SPACE_WEIGHT)) {
            out.append(&mut weight);
        }
    }
    out
}
