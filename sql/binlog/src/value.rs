//! Column types and values in row events. Values have MySQL's storage formats.

use std::borrow::Cow;

use rutile_types::json::JsonView;
use rutile_types::{Charset, Datum, FieldType, MysqlType, Time};

use crate::encoding::{packed_time, put_be, put_decimal, put_le};
use crate::json;

/// Column type codes.
mod code {
    pub const TINY: u8 = 1;
    pub const SHORT: u8 = 2;
    pub const LONG: u8 = 3;
    pub const FLOAT: u8 = 4;
    pub const DOUBLE: u8 = 5;
    pub const LONGLONG: u8 = 8;
    pub const INT24: u8 = 9;
    pub const DATE: u8 = 10;
    pub const YEAR: u8 = 13;
    pub const VARCHAR: u8 = 15;
    pub const BIT: u8 = 16;
    pub const TIMESTAMP2: u8 = 17;
    pub const DATETIME2: u8 = 18;
    pub const TIME2: u8 = 19;
    pub const VECTOR: u8 = 242;
    pub const JSON: u8 = 245;
    pub const NEWDECIMAL: u8 = 246;
    pub const ENUM: u8 = 247;
    pub const SET: u8 = 248;
    pub const BLOB: u8 = 252;
    pub const STRING: u8 = 254;
    pub const GEOMETRY: u8 = 255;
}

/// The encoding of one column.
#[derive(Debug)]
pub struct ColumnFormat {
    ty: FieldType,
    /// The length of an integer, BIT, ENUM or SET value, of a string's length prefix, or of fractional
    /// seconds.
    width: usize,
}

impl ColumnFormat {
    pub fn new(ty: &FieldType) -> ColumnFormat {
        use MysqlType as T;
        let members = ty.elems.as_deref().map_or(0, <[String]>::len);
        let width = match ty.tp {
            T::Null | T::Date | T::Decimal => 0,
            T::Tiny | T::Year | T::TinyBlob => 1,
            T::Short | T::Blob => 2,
            T::Int24 | T::MediumBlob => 3,
            T::Long | T::Float | T::LongBlob | T::Json | T::Geometry | T::Vector => 4,
            T::LongLong | T::Double => 8,
            T::Bit => ty.flen.div_ceil(8) as usize,
            T::DateTime | T::Timestamp | T::Time => usize::from(ty.decimals.div_ceil(2)),
            T::Char | T::Varchar => 1 + usize::from(ty.display_bytes() > 255),
            T::Enum => 1 + usize::from(members > 255),
            T::Set if members > 32 => 8,
            T::Set => members.div_ceil(8),
        };
        ColumnFormat { ty: ty.clone(), width }
    }

    /// Appends the type's parameters to `metadata` and returns its code.
    pub fn describe(&self, metadata: &mut Vec<u8>) -> u8 {
        use MysqlType as T;
        let ty = &self.ty;
        let width = self.width as u8;
        let [low, high] = u16::try_from(ty.display_bytes()).unwrap_or(u16::MAX).to_le_bytes();
        let (code, parameters): (u8, &[u8]) = match ty.tp {
            T::Tiny => (code::TINY, &[]),
            T::Short => (code::SHORT, &[]),
            T::Int24 => (code::INT24, &[]),
            T::Long => (code::LONG, &[]),
            T::LongLong => (code::LONGLONG, &[]),
            T::Year => (code::YEAR, &[]),
            T::Float => (code::FLOAT, &[width]),
            T::Double => (code::DOUBLE, &[width]),
            T::Decimal => (code::NEWDECIMAL, &[ty.decimal_precision() as u8, ty.decimals]),
            T::Bit => (code::BIT, &[(ty.flen % 8) as u8, (ty.flen / 8) as u8]),
            T::Date => (code::DATE, &[]),
            T::DateTime => (code::DATETIME2, &[ty.decimals]),
            T::Timestamp => (code::TIMESTAMP2, &[ty.decimals]),
            T::Time => (code::TIME2, &[ty.decimals]),
            // The two high bits of the length are stored inverted in the type code.
            T::Char | T::Null => (code::STRING, &[code::STRING ^ ((high & 3) << 4), low]),
            T::Varchar => (code::VARCHAR, &[low, high]),
            T::TinyBlob | T::Blob | T::MediumBlob | T::LongBlob => (code::BLOB, &[width]),
            T::Enum => (code::STRING, &[code::ENUM, width]),
            T::Set => (code::STRING, &[code::SET, width]),
            T::Json => (code::JSON, &[width]),
            T::Geometry => (code::GEOMETRY, &[width]),
            T::Vector => (code::VECTOR, &[width]),
        };
        metadata.extend_from_slice(parameters);
        code
    }

    /// Appends a value, or nothing for NULL. Returns `None` if the type cannot represent the value.
    pub fn encode(&self, value: &Datum, out: &mut Vec<u8>) -> Option<()> {
        use MysqlType as T;
        let ty = &self.ty;
        let width = self.width;
        match (ty.tp, value) {
            (_, Datum::Null) => {}
            (T::Tiny | T::Short | T::Int24 | T::Long | T::LongLong | T::Enum | T::Set, _) => {
                put_le(out, value.as_u64().or_else(|| value.as_i64().map(i64::cast_unsigned))?, width);
            }
            (T::Year, _) => put_le(out, value.as_u64()?.saturating_sub(1900), width),
            (T::Bit, _) => put_be(out, value.as_u64()?, width),
            (T::Float, Datum::Double(number)) => out.extend((*number as f32).to_le_bytes()),
            (T::Double, Datum::Double(number)) => out.extend(number.to_le_bytes()),
            (T::Decimal, Datum::Decimal(number)) => {
                put_decimal(out, &number.rescale(ty.decimals), ty.decimal_precision())?;
            }
            (T::Date, Datum::Time(date)) => {
                put_le(out, ((date.year() << 9) | (date.month() << 5) | date.day()).into(), 3);
            }
            (T::DateTime, Datum::Time(time)) => {
                put_be(out, (time.0 >> 24) | (1 << 39), 5);
                put_be(out, self.fraction(time.micros()), width);
            }
            (T::Timestamp, Datum::Time(time)) => {
                let epoch = Time::date(1970, 1, 1);
                let micros = if time.is_zero_date() { 0 } else { time.to_micros() - epoch.to_micros() };
                out.extend(u32::try_from(micros / 1_000_000).ok()?.to_be_bytes());
                put_be(out, self.fraction(time.micros()), width);
            }
            (T::Time, Datum::Duration(time)) => {
                let seconds = packed_time(*time).unsigned_abs() >> 24;
                let magnitude = (seconds << (8 * width)) | self.fraction(time.micros());
                let zero = 1 << (23 + 8 * width);
                put_be(out, if time.is_negative() { zero - magnitude } else { zero + magnitude }, 3 + width);
            }
            // MySQL reads an empty value as the JSON null.
            (T::Json, Datum::Bytes(stored)) if stored.is_empty() => self.put_string(out, stored)?,
            (T::Json, Datum::Bytes(stored)) => {
                self.put_string(out, &json::encode(&JsonView::new(stored).to_tree())?)?;
            }
            _ if ty.is_string() => self.put_string(out, &self.string_bytes(value)?)?,
            _ => return None,
        }
        Some(())
    }

    /// Converts microseconds to fractional seconds with two digits for each byte.
    fn fraction(&self, micros: u32) -> u64 {
        u64::from(micros) / 100u64.pow(3 - self.width as u32)
    }

    /// Returns a string in the column's character set, without the padding of CHAR and BINARY.
    fn string_bytes<'a>(&self, value: &'a Datum) -> Option<Cow<'a, [u8]>> {
        let charset = self.ty.collation.charset();
        let is_padded = self.ty.tp == MysqlType::Char;
        if charset != Charset::Binary {
            let text = value.as_str()?;
            return Some(charset.encode(if is_padded { text.trim_end_matches(' ') } else { text }));
        }
        let bytes = value.as_bytes()?;
        let padding = bytes.iter().rev().take_while(|byte| is_padded && **byte == 0).count();
        Some(Cow::Borrowed(&bytes[..bytes.len() - padding]))
    }

    fn put_string(&self, out: &mut Vec<u8>, bytes: &[u8]) -> Option<()> {
        let length = bytes.len() as u64;
        (length >> (8 * self.width) == 0).then(|| {
            put_le(out, length, self.width);
            out.extend_from_slice(bytes);
        })
    }
}
