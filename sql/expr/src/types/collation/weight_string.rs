//! The weights of a text as WEIGHT_STRING() shows them.

use super::Collation;
use super::list::Algorithm;
use super::uca::{Table, next_char};
use crate::types::charset::Charset;

impl Collation {
    /// MySQL's own sort key of a text, trailing spaces included.
    #[must_use]
    pub fn weight_string(self, text: &[u8]) -> Vec<u8> {
        match self.algorithm() {
            Algorithm::Weights(table) => table.weight_string(text, self.charset()),
            Algorithm::CodePoint if self.pads_space() => {
                // Code points, in as many bytes as the set's greatest one needs.
                let skip = match self.charset().char_bytes_max() {
                    1 => 3,
                    2 | 3 => 2,
                    _ => 1,
                };
                let mut out = Vec::with_capacity(text.len() * 3);
                let mut rest = text;
                while !rest.is_empty() {
                    let (code, length) = next_char(rest);
                    out.extend_from_slice(&code.to_be_bytes()[skip..]);
                    rest = &rest[length..];
                }
                out
            }
            Algorithm::Bytes | Algorithm::CodePoint => text.to_vec(),
        }
    }
}

impl Table {
    fn weight_string(self, text: &[u8], charset: Charset) -> Vec<u8> {
        let is_chinese = matches!(charset, Charset::Gbk | Charset::Gb18030);
        let mut out = Vec::with_capacity(text.len() * 2);
        for level in 0..self.levels() {
            let mut key = Vec::new();
            self.level_key_into(text, level, &mut key);
            match self {
                Table::CzechOfLatin2(_) => {
                    out.extend(key.chunks(2).map(|weight| weight[1]));
                    out.push(u8::from(level < 3));
                }
                _ if self.weighs_bytes() && charset.char_bytes_max() == 1 => {
                    out.extend(key.chunks(2).map(|weight| weight[0]));
                }
                _ if self.weighs_bytes() => {
                    let mut is_first_of_two = false;
                    for weight in key.chunks(2) {
                        out.push(weight[0]);
                        // A last byte may be alone, but not in Chinese weights: there are two, and four from FF on.
                        let is_second = is_first_of_two;
                        is_first_of_two = !is_second && weight[0] == 0xFF;
                        if weight[1] != 0 || is_second || (is_chinese && weight[0] >= 0x80) {
                            out.push(weight[1]);
                        }
                    }
                }
                _ if self.weighs_latin1() => out.extend(key.chunks(2).map(|weight| weight[1])),
                _ => {
                    // Texts without Kana have no fourth level.
                    if level > 0 && !(level == 3 && key.is_empty()) {
                        out.extend_from_slice(&[0, 0]);
                    }
                    out.append(&mut key);
                }
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::convert_charset;

    /// `weights/check.txt` has MySQL's checksums over the weights of some characters and pairs of letters and marks.
    #[test]
    fn every_collation_weighs_as_in_mysql() {
        let ranges = [0x41..=0x5A, 0x61..=0x7A, 0x300..=0x30F, 0x3040..=0x30FF];
        let letters: Vec<char> = ranges.into_iter().flatten().filter_map(char::from_u32).collect();
        let marks = ['\u{309D}', '\u{309E}', '\u{30FC}', '\u{30FD}', '\u{30FE}'];
        let first = letters.iter().filter(|c| !marks.contains(c));
        let pairs = first.flat_map(|a| letters.iter().map(move |b| (*a, *b)));
        let pairs = pairs.map(|(a, b)| (format!("{},{}", a as u32, b as u32), format!("{a}{b}")));
        // The selectors of variants have weights of unlisted characters here, which are in stored keys.
        let chars =
            (0..0x11_0000).filter(|code| !(0xE0100..=0xE01EF).contains(code)).filter_map(char::from_u32);
        let chars = chars.map(|c| ((c as u32).to_string(), c.to_string()));
        let texts =
            chars.chain(pairs).filter(|(name, _)| crc32fast::hash(name.as_bytes()).is_multiple_of(512));
        let texts: Vec<(String, String)> = texts.collect();
        let is_wrong = |line: &&str| {
            let (name, expected) = line.split_once(' ').unwrap();
            let collation = Collation::from_name(name).unwrap();
            let all = collation.charset().char_bytes_max() == 4;
            let texts = texts.iter().filter(|(_, text)| all || text.chars().all(|c| c < '\u{10000}'));
            let sums = texts.map(|(name, text)| {
                let weights = collation.weight_string(convert_charset(text.clone(), collation).as_bytes());
                u64::from(crc32fast::hash(format!("{name}:{}", hex::encode_upper(weights)).as_bytes()))
            });
            sums.sum::<u64>().to_string() != expected
        };
        let wrong: Vec<&str> = include_str!("../weights/check.txt").lines().filter(is_wrong).collect();
        assert_eq!(wrong, [""; 0]);
    }
}
