//! MySQL's row hash for PARTITION BY KEY. Each column is hashed in MySQL's storage format, so rows land in
//! the same partitions as in MySQL.

use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, Decimal, FieldType, MysqlType, Time, index_key};

const FNV_OFFSET: u64 = 14_695_981_039_346_656_037;
const FNV_PRIME: u64 = 1_099_511_628_211;
/// Offset added to packed DATETIME and TIME values so that byte order matches value order.
const DATETIME_OFFSET: u64 = 0x80_0000_0000;
const TIME_OFFSET: i64 = 0x80_0000;

/// Weights of `latin1_swedish_ci` starting at À. Lowercase letters share the uppercase weights.
const LATIN1_LETTERS: [u8; 32] = [
    65, 65, 65, 65, 92, 91, 92, 67, 69, 69, 69, 69, 73, 73, 73, 73, 68, 78, 79, 79, 79, 79, 93, 215, 216, 85,
    85, 85, 89, 89, 222, 223,
];
/// Weight of a space in the Unicode 4 collation tables.
const SPACE_WEIGHT: u16 = 0x0209;

/// Returns the weight of a byte in `latin1_swedish_ci`.
fn latin1_weight(byte: u8) -> u8 {
    match byte {
        b'a'..=b'z' => byte.to_ascii_uppercase(),
        0xF7 | 0xFF => byte,
        0xC0.. => LATIN1_LETTERS[usize::from(byte & 0x1F)],
        _ => byte,
    }
}

/// Hash state: MySQL's `nr1` and `nr2`.
pub struct KeyHash {
    nr1: u64,
    nr2: u64,
}

impl Default for KeyHash {
    fn default() -> Self {
        KeyHash { nr1: 1, nr2: 4 }
    }
}

impl KeyHash {
    /// Returns the hash of the values added so far.
    pub fn finish(&self) -> u32 {
        self.nr1 as u32
    }

    /// Hashes the stored bytes of a number as if they were a latin1 string, as MySQL does.
    fn add_number(&mut self, bytes: &[u8]) {
        let end = bytes.iter().rposition(|byte| *byte != b' ').map_or(0, |at| at + 1);
        self.add_bytes(bytes[..end].iter().copied().map(latin1_weight));
    }

    fn add_bytes(&mut self, bytes: impl IntoIterator<Item = u8>) {
        for byte in bytes {
            let mixed = (self.nr1 & 63).wrapping_add(self.nr2).wrapping_mul(u64::from(byte));
            self.nr1 ^= mixed.wrapping_add(self.nr1 << 8);
            self.nr2 = self.nr2.wrapping_add(3);
        }
    }

    /// Adds a column value in stored form to the hash.
    pub fn add(&mut self, value: &Datum, ty: &FieldType) {
        match (ty.family(), value) {
            (_, Datum::Null) => self.nr1 ^= (self.nr1 << 1) | 1,
            (Family::String, value) => self.add_text(value.as_bytes().unwrap_or_default(), ty),
            (Family::Time, Datum::Time(time)) if ty.tp == MysqlType::Date => {
                let packed = time.day() | time.month() << 5 | time.year() << 9;
                self.add_number(&packed.to_le_bytes()[..3]);
            }
            (Family::Time, Datum::Time(time)) => self.add_bytes(time_bytes(*time, ty)),
            (Family::Duration, Datum::Duration(time)) => self.add_bytes(duration_bytes(time.0, ty.fsp())),
            (Family::Double, Datum::Double(value)) if ty.tp == MysqlType::Float => {
                self.add_number(&(*value as f32).to_le_bytes());
            }
            (Family::Double, Datum::Double(value)) => self.add_number(&value.to_le_bytes()),
            (_, Datum::UInt(value)) if ty.tp == MysqlType::Bit => self.add_bytes(value.to_be_bytes()),
            (Family::Decimal, Datum::Decimal(value)) => self.add_number(&decimal_bytes(value, ty)),
            (Family::Int | Family::Enum, Datum::Int(value)) => {
                self.add_number(&value.to_le_bytes()[..width(ty)]);
            }
            (Family::Int | Family::Enum, Datum::UInt(value)) => {
                let value = if ty.tp == MysqlType::Year { value.saturating_sub(1900) } else { *value };
                self.add_number(&value.to_le_bytes()[..width(ty)]);
            }
            (_, value) => {
                // Equal values have equal keys.
                let mut key = Vec::with_capacity(16);
                let _ = index_key::encode(value, &index_key::KeyPart::new(ty), &mut key);
                self.add_bytes(key);
            }
        }
    }

    /// Hashes a string so that strings that are equal under the collation hash equally.
    fn add_text(&mut self, text: &[u8], ty: &FieldType) {
        let collation = ty.collation;
        if collation == Collation::Binary {
            return self.add_bytes(text.iter().copied());
        }
        if collation.pads_space() || is_bytewise(collation) {
            return self.add_padded_text(String::from_utf8_lossy(text).trim_end_matches(' '), collation);
        }
        let mut text = text.to_vec();
        if ty.tp == MysqlType::Char {
            // CHAR is stored with trailing spaces, which are significant in NO PAD collations.
            let bytes_max = ty.flen as usize * collation.charset().char_bytes_max() as usize;
            text.resize(bytes_max.max(text.len()), b' ');
        }
        let mut hash = self.nr1 ^ FNV_OFFSET;
        for weight in collation.sort_key(&text).chunks(2) {
            let weight = weight.iter().fold(0, |weight, byte| weight << 8 | u64::from(*byte));
            hash = (hash ^ weight).wrapping_mul(FNV_PRIME);
        }
        self.nr1 = hash;
    }

    /// Hashes a string, with trailing spaces already removed, by the weights of its characters.
    fn add_padded_text(&mut self, text: &str, collation: Collation) {
        let charset = collation.charset();
        if is_bytewise(collation) {
            return self.add_bytes(charset.encode(text).iter().copied());
        }
        if collation == Collation::Latin1SwedishCi {
            return self.add_bytes(charset.encode(text).iter().copied().map(latin1_weight));
        }
        let is_general = collation.name().ends_with("general_ci");
        for char in text.chars() {
            let key = collation.sort_key_prefix(char.encode_utf8(&mut [0; 4]).as_bytes());
            let weight = match key.get(..2) {
                Some(weight) => u16::from_be_bytes([weight[0], weight[1]]),
                None if charset.char_bytes_max() > 1 && !is_general => SPACE_WEIGHT,
                None => u16::from(b' '),
            };
            let [high, low] = weight.to_be_bytes();
            match (charset.char_bytes_max(), is_general) {
                (1, _) => self.add_bytes([low]),
                (_, true) => self.add_bytes([low, high]),
                (_, false) => self.add_bytes([high, low]),
            }
        }
    }
}

fn is_bytewise(collation: Collation) -> bool {
    collation.name().ends_with("_bin")
}

/// Returns the storage size of an integer, ENUM or SET column in bytes.
fn width(ty: &FieldType) -> usize {
    let members = ty.elems.as_ref().map_or(0, |elems| elems.len());
    match ty.tp {
        MysqlType::Tiny | MysqlType::Year => 1,
        MysqlType::Short => 2,
        MysqlType::Int24 => 3,
        MysqlType::Long => 4,
        MysqlType::Enum => 1 + usize::from(members > 255),
        MysqlType::Set => match members.div_ceil(8) {
            bytes @ 0..=4 => bytes.max(1),
            _ => 8,
        },
        _ => 8,
    }
}

/// Encodes a DECIMAL in MySQL's binary format: four bytes per nine digits, counted outwards from the decimal
/// point, with leftover digits in as few bytes as possible. Negative values have all bits inverted.
fn decimal_bytes(value: &Decimal, ty: &FieldType) -> Vec<u8> {
    const BYTES: [usize; 10] = [0, 1, 1, 2, 2, 3, 3, 4, 4, 4];
    let integer_digits = ty.flen as usize - usize::from(ty.decimals);
    let scale = usize::from(ty.decimals);
    let digits = value.rescale(ty.decimals).unscaled().unsigned_abs().to_string();
    let digits = format!("{digits:0>width$}", width = integer_digits + scale);
    let (left, right) = digits.split_at(integer_digits);
    let (first, groups) = left.split_at(integer_digits % 9);
    let mut bytes = Vec::with_capacity(16);
    let mut push = |digits: &str| {
        let number: u32 = digits.parse().unwrap_or_default();
        bytes.extend_from_slice(&number.to_be_bytes()[4 - BYTES[digits.len()]..]);
    };
    push(first);
    for group in [groups, right] {
        let mut rest = group;
        while !rest.is_empty() {
            let (digits, tail) = rest.split_at(rest.len().min(9));
            push(digits);
            rest = tail;
        }
    }
    if value.is_negative() {
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
    }
    if let Some(first) = bytes.first_mut() {
        *first ^= 0x80;
    }
    bytes
}

/// Encodes the fractional seconds that follow a temporal value, in as many bytes as the precision needs.
fn fraction(micros: i64, fsp: u8) -> Vec<u8> {
    match fsp {
        0 => Vec::new(),
        1 | 2 => vec![(micros / 10_000) as u8],
        3 | 4 => ((micros / 100) as i16).to_be_bytes().to_vec(),
        _ => (micros as i32).to_be_bytes()[1..].to_vec(),
    }
}

fn time_bytes(time: Time, ty: &FieldType) -> Vec<u8> {
    let mut bytes = match ty.tp {
        MysqlType::Timestamp if time.0 == 0 => vec![0; 4],
        MysqlType::Timestamp => {
            let epoch = Time::date(1970, 1, 1).to_micros();
            let seconds = (time.to_micros() - epoch).div_euclid(1_000_000);
            (seconds as u32).to_be_bytes().to_vec()
        }
        _ => ((time.0 >> 24) + DATETIME_OFFSET).to_be_bytes()[3..].to_vec(),
    };
    bytes.extend(fraction(time.micros().into(), ty.fsp()));
    bytes
}

fn duration_bytes(micros: i64, fsp: u8) -> Vec<u8> {
    let seconds = micros.abs() / 1_000_000;
    let clock = (seconds / 3600) << 12 | (seconds / 60 % 60) << 6 | (seconds % 60);
    let packed = ((clock << 24) + micros.abs() % 1_000_000) * micros.signum();
    if fsp > 4 {
        return (packed + (TIME_OFFSET << 24)).to_be_bytes()[2..].to_vec();
    }
    let mut bytes = ((packed >> 24) + TIME_OFFSET).to_be_bytes()[5..].to_vec();
    bytes.extend(fraction(packed % (1 << 24), fsp));
    bytes
}
