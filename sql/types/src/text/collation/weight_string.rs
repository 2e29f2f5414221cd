//! Computes weight strings in the format returned by WEIGHT_STRING().

use super::Collation;
use super::list::Algorithm;
use super::uca::{WeightTable, next_char};
use crate::text::charset::Charset;

impl Collation {
    /// Returns MySQL's sort key for a string, including trailing spaces.
    #[must_use]
    pub fn weight_string(self, text: &[u8]) -> Vec<u8> {
        match self.algorithm() {
            Algorithm::Weights(table) => table.weight_string(text, self.charset()),
            Algorithm::CodePoint if self.pads_space() => {
                // Code points, in as many bytes as the character set's largest one needs.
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

impl WeightTable {
    fn weight_string(self, text: &[u8], charset: Charset) -> Vec<u8> {
        let is_chinese = matches!(charset, Charset::Gbk | Charset::Gb18030);
        let mut out = Vec::with_capacity(text.len() * 2);
        for level in 0..self.levels() {
            let mut key = Vec::new();
            self.level_key_into(text, level, &mut key);
            match self {
                WeightTable::Latin2Czech(_) => {
                    out.extend(key.chunks(2).map(|weight| weight[1]));
                    out.push(u8::from(level < 3));
                }
                _ if self.has_encoded_weights() && charset.char_bytes_max() == 1 => {
                    out.extend(key.chunks(2).map(|weight| weight[0]));
                }
                _ if self.has_encoded_weights() => {
                    let mut is_first_of_two = false;
                    for weight in key.chunks(2) {
                        out.push(weight[0]);
                        // A single-byte weight has no second byte. Chinese weights always have two bytes, or
                        // four if they start with 0xFF.
                        let is_second = is_first_of_two;
                        is_first_of_two = !is_second && weight[0] == 0xFF;
                        if weight[1] != 0 || is_second || (is_chinese && weight[0] >= 0x80) {
                            out.push(weight[1]);
                        }
                    }
                }
                _ if self.has_single_byte_weights() => out.extend(key.chunks(2).map(|weight| weight[1])),
                _ => {
                    // A string without Kana has no fourth level.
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
