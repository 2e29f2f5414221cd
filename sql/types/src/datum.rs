//! An owned SQL value. It is always accompanied by a `FieldType`, because the datum does not carry its
//! collation, declared scale or fsp.

use super::decimal::Decimal;
use super::time::Time;
use super::time::duration::Duration;

/// A SQL value. The variants follow the Arrow representation:
///
/// - `Int`: all signed integers.
/// - `UInt`: unsigned integers, YEAR, BIT, ENUM (index) and SET (bits).
/// - `Double`: FLOAT and DOUBLE.
/// - `Time`: DATE, DATETIME and TIMESTAMP.
/// - `Duration`: TIME.
/// - `String`: strings with a character set.
/// - `Bytes`: binary strings and JSON documents.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Datum {
    #[default]
    Null,
    Int(i64),
    UInt(u64),
    Double(f64),
    Decimal(Decimal),
    String(String),
    Bytes(Vec<u8>),
    Time(Time),
    Duration(Duration),
}

impl Datum {
    #[inline]
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self, Datum::Null)
    }

    /// Returns whether two values of a column are stored alike. Unlike `==`, this tells 0 from -0.
    #[inline]
    #[must_use]
    pub fn is_identical(&self, other: &Datum) -> bool {
        match (self, other) {
            (Datum::Double(a), Datum::Double(b)) => a.to_bits() == b.to_bits(),
            _ => self == other,
        }
    }

    /// Returns the bytes of a string.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Datum::String(s) => Some(s.as_bytes()),
            Datum::Bytes(b) => Some(b),
            _ => None,
        }
    }

    /// Returns a string as text, or `None` for other values and for bytes that are not UTF-8.
    #[inline]
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Datum::String(s) => Some(s),
            Datum::Bytes(b) => std::str::from_utf8(b).ok(),
            _ => None,
        }
    }

    /// Returns an integer value if it fits in `i64`.
    #[inline]
    #[must_use]
    pub fn as_i64(&self) -> Option<i64> {
        match self {
            Datum::Int(v) => Some(*v),
            Datum::UInt(v) => i64::try_from(*v).ok(),
            _ => None,
        }
    }

    /// Returns an integer value if it fits in `u64`.
    #[inline]
    #[must_use]
    pub fn as_u64(&self) -> Option<u64> {
        match self {
            Datum::Int(v) => u64::try_from(*v).ok(),
            Datum::UInt(v) => Some(*v),
            _ => None,
        }
    }

    /// Converts a boolean to 1 or 0.
    #[inline]
    #[must_use]
    pub fn bool(v: bool) -> Datum {
        Datum::Int(i64::from(v))
    }
}

impl From<i64> for Datum {
    #[inline]
    fn from(v: i64) -> Datum {
        Datum::Int(v)
    }
}

impl From<u64> for Datum {
    #[inline]
    fn from(v: u64) -> Datum {
        Datum::UInt(v)
    }
}

impl From<f64> for Datum {
    #[inline]
    fn from(v: f64) -> Datum {
        Datum::Double(v)
    }
}

impl From<&str> for Datum {
    #[inline]
    fn from(v: &str) -> Datum {
        Datum::String(v.to_string())
    }
}

impl From<String> for Datum {
    #[inline]
    fn from(v: String) -> Datum {
        Datum::String(v)
    }
}

impl From<Vec<u8>> for Datum {
    #[inline]
    fn from(v: Vec<u8>) -> Datum {
        Datum::Bytes(v)
    }
}

impl From<Decimal> for Datum {
    #[inline]
    fn from(v: Decimal) -> Datum {
        Datum::Decimal(v)
    }
}

impl From<Time> for Datum {
    #[inline]
    fn from(v: Time) -> Datum {
        Datum::Time(v)
    }
}

impl From<Duration> for Datum {
    #[inline]
    fn from(v: Duration) -> Datum {
        Datum::Duration(v)
    }
}

impl<T: Into<Datum>> From<Option<T>> for Datum {
    #[inline]
    fn from(v: Option<T>) -> Datum {
        v.map_or(Datum::Null, Into::into)
    }
}
