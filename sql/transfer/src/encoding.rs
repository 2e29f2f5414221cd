//! The form in which values are written to the lines of a LOAD DATA statement.

/// The encoding in which a column's values are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnEncoding {
    /// Sent as escaped text.
    Text,
    /// JSON, sent as escaped text.
    Json,
    /// JSON with the types of its values, sent as the escaped argument of RUTILE_FROM_TYPED_JSON().
    TypedJson,
    /// Binary data, sent as hexadecimal.
    Bytes,
    /// BIT values, sent as hexadecimal without leading zero bytes.
    Bits,
}

impl ColumnEncoding {
    /// Returns whether values are sent as escaped text.
    #[inline]
    pub fn is_text(self) -> bool {
        matches!(self, ColumnEncoding::Text | ColumnEncoding::Json | ColumnEncoding::TypedJson)
    }
}

/// Returns whether LOAD DATA requires this byte to be escaped.
#[inline]
pub fn is_special(byte: u8) -> bool {
    matches!(byte, b'\\' | b'\t' | b'\n')
}

/// Appends a value in the encoding that LOAD DATA expects.
pub fn encode_value(bytes: &[u8], encoding: ColumnEncoding, line: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    match encoding {
        ColumnEncoding::Text | ColumnEncoding::Json | ColumnEncoding::TypedJson => {
            let mut start = 0;
            for position in memchr::memchr3_iter(b'\t', b'\n', b'\\', bytes) {
                line.extend_from_slice(&bytes[start..position]);
                line.extend_from_slice(match bytes[position] {
                    b'\t' => b"\\t",
                    b'\n' => b"\\n",
                    _ => b"\\\\",
                });
                start = position + 1;
            }
            line.extend_from_slice(&bytes[start..]);
        }
        ColumnEncoding::Bytes | ColumnEncoding::Bits => {
            let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
            let skipped =
                if encoding == ColumnEncoding::Bits { zeros.min(bytes.len().saturating_sub(1)) } else { 0 };
            for byte in &bytes[skipped..] {
                line.push(DIGITS[usize::from(byte >> 4)]);
                line.push(DIGITS[usize::from(byte & 15)]);
            }
        }
    }
}
