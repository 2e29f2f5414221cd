//! Deprecation warnings raised during parsing. The messages match MySQL's verbatim.

use rutile_expr::context::{Warning, WarningLevel};

use super::cursor::Parser;
use crate::ast::{DataType, TypeName};

const UTF8: &str = "'utf8' is currently an alias for the character set UTF8MB3, but will be an alias for UTF8MB4 in a future release. Please consider using UTF8MB4 in order to be unambiguous.";
const NATIONAL: &str = "NATIONAL/NCHAR/NVARCHAR implies the character set UTF8MB3, which will be replaced by UTF8MB4 in a future release. Please consider using CHAR(x) CHARACTER SET UTF8MB4 in order to be unambiguous.";
const ZEROFILL: &str = "The ZEROFILL attribute is deprecated and will be removed in a future release. Use the LPAD function to zero-pad numbers, or store the formatted numbers in a CHAR column.";
const WIDTH: &str = "Integer display width is deprecated and will be removed in a future release.";
const DIGITS: &str = "Specifying number of digits for floating point data types is deprecated and will be removed in a future release.";
const UNSIGNED: &str = "UNSIGNED for decimal and floating point data types is deprecated and support for it will be removed in a future release.";

impl Parser<'_> {
    /// Raises warning 1681 for deprecated syntax that has no replacement.
    pub fn deprecated_without_replacement(&mut self, syntax: &str) {
        self.warn(1681, format!("'{syntax}' is deprecated and will be removed in a future release."));
    }

    /// Raises warning 1287 for deprecated syntax that has a replacement.
    pub fn deprecated(&mut self, syntax: &str, replacement: &str) {
        self.warn(1287, deprecation_message(syntax, replacement));
    }

    /// Raises a warning if `name` is a deprecated function.
    pub fn warn_deprecated_function(&mut self, name: &str) {
        let message = match name.to_ascii_lowercase().as_str() {
            "found_rows" => "FOUND_ROWS() is deprecated and will be removed in a future release. Consider using COUNT(*) instead.".to_owned(),
            "json_merge" => deprecation_message("JSON_MERGE", "JSON_MERGE_PRESERVE/JSON_MERGE_PATCH"),
            "master_pos_wait" => deprecation_message("MASTER_POS_WAIT", "SOURCE_POS_WAIT"),
            _ => return,
        };
        self.call_warnings.push(Warning { level: WarningLevel::Warning, code: 1287, message });
    }

    /// Raises a warning if `name` is a deprecated character set.
    pub fn warn_deprecated_charset(&mut self, name: &str) {
        self.warnings.extend(charset_warning(name));
    }

    /// Raises a warning if `name`, the collation of a column, table or connection, is deprecated.
    pub fn warn_deprecated_collation(&mut self, name: &str) {
        self.warnings.extend(collation_warning(name));
    }

    /// Raises the warning for NCHAR, NVARCHAR, NATIONAL types and `N'…'` literals.
    pub fn warn_national_charset(&mut self) {
        self.warn(3720, NATIONAL);
    }

    /// Raises warnings for deprecated attributes of a numeric type. `unsigned` is true if UNSIGNED was
    /// written explicitly.
    pub fn warn_deprecated_numeric_type(&mut self, ty: &DataType, unsigned: bool) {
        use TypeName as T;
        if ty.zerofill {
            self.warn(1681, ZEROFILL);
        }
        match ty.name {
            T::TinyInt | T::SmallInt | T::MediumInt | T::Int | T::BigInt if ty.length.is_some() => {
                self.warn(1681, WIDTH);
            }
            T::Float | T::Double | T::Decimal => {
                if ty.name != T::Decimal && ty.decimals.is_some() {
                    self.warn(1681, DIGITS);
                }
                if unsigned {
                    self.warn(1681, UNSIGNED);
                }
            }
            T::Year if ty.length == Some(4) => self.deprecated("YEAR(4)", "YEAR"),
            _ => {}
        }
    }
}

fn deprecation_message(syntax: &str, replacement: &str) -> String {
    format!(
        "'{syntax}' is deprecated and will be removed in a future release. Please use {replacement} instead"
    )
}

fn warning(code: u16, message: String) -> Warning {
    Warning { level: WarningLevel::Warning, code, message }
}

/// Returns the deprecation warning for a character set name, if any.
pub fn charset_warning(name: &str) -> Option<Warning> {
    match name {
        "utf8" => Some(warning(3719, UTF8.to_owned())),
        "utf8mb3" | "ucs2" | "macroman" | "macce" | "dec8" | "hp8" => {
            Some(warning(1287, deprecation_message(name, "utf8mb4")))
        }
        _ => None,
    }
}

/// Returns the deprecation warning for a collation name, if any.
pub fn collation_warning(name: &str) -> Option<Warning> {
    let rest = name.strip_prefix("utf8mb3_").or_else(|| name.strip_prefix("utf8_"))?;
    let message = format!(
        "'utf8mb3_{rest}' is a collation of the deprecated character set UTF8MB3. Please consider using UTF8MB4 with an appropriate collation instead."
    );
    Some(warning(3778, message))
}
