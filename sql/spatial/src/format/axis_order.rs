//! The `axis-order` option of the functions that read and write well-known text and binary.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::shape::Shape;
use crate::srs::Srs;

/// The order of longitude and latitude in an external format. Cartesian systems ignore it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AxisOrder {
    #[default]
    SridDefined,
    LatitudeFirst,
    LongitudeFirst,
}

impl AxisOrder {
    /// Parses an options argument: comma-separated, case-insensitive `key=value` pairs.
    ///
    /// # Errors
    ///
    /// Returns one of the `Option` errors for bad syntax, and for any key or value that is unknown.
    pub fn from_options(options: &str) -> Result<Self> {
        let options = options.to_ascii_lowercase();
        let mut pairs = BTreeMap::new();
        for pair in split(&options, ',')? {
            let [key, value] = split(pair, '=')?[..] else { return Err(Error::OptionPair(pair.to_owned())) };
            if pairs.insert(key, value).is_some() {
                return Err(Error::OptionDuplicateKey(key.to_owned()));
            }
        }
        pairs.into_iter().try_fold(Self::default(), |_, pair| match pair {
            ("axis-order", "srid-defined") => Ok(Self::SridDefined),
            ("axis-order", "lat-long") => Ok(Self::LatitudeFirst),
            ("axis-order", "long-lat") => Ok(Self::LongitudeFirst),
            (key @ "axis-order", value) => Err(Error::OptionValue { key: key.into(), value: value.into() }),
            (key, _) => Err(Error::OptionKey(key.to_owned())),
        })
    }

    /// Converts between this order and the storage order, in either direction.
    pub(super) fn apply(self, mut shape: Shape, srs: &Srs) -> Shape {
        let latitude_first = match self {
            Self::SridDefined => srs.is_latitude_first(),
            Self::LatitudeFirst => srs.geographic().is_some(),
            Self::LongitudeFirst => false,
        };
        if latitude_first {
            shape.swap_xy();
        }
        shape
    }
}

/// Splits `text` into trimmed parts, none of which may be empty. Blank text has no parts.
fn split(text: &str, separator: char) -> Result<Vec<&str>> {
    let parts: Vec<_> = text.split(separator).map(str::trim_ascii).collect();
    match parts[..] {
        [""] => Ok(Vec::new()),
        ["", ..] => Err(Error::OptionStartCharacter(separator)),
        [.., ""] => Err(Error::OptionEndCharacter(separator)),
        _ if parts.contains(&"") => Err(Error::OptionCharacters(format!("{separator}{separator}"))),
        _ => Ok(parts),
    }
}
