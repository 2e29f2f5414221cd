//! Deprecation warnings raised during parsing.

use rutile_error::{Error, Warning, WarningLevel};

use super::cursor::Parser;
use crate::ast::{DataType, TypeName};

impl Parser<'_> {
    /// Raises `error` as a warning.
    pub fn warn(&mut self, error: &Error) {
        self.warnings.push(warning(error));
    }

    /// Raises warning 1681 for deprecated syntax that has no replacement.
    pub fn deprecated_without_replacement(&mut self, syntax: &str) {
        self.warn(&Error::DeprecatedSyntax { syntax: syntax.to_owned() });
    }

    /// Raises warning 1287 for deprecated syntax that has a replacement.
    pub fn deprecated(&mut self, syntax: &str, replacement: &str) {
        self.warn(&replaced_by(syntax, replacement));
    }

    /// Raises a warning if `name` is a deprecated function.
    pub fn warn_deprecated_function(&mut self, name: &str) {
        let deprecation = match name.to_ascii_lowercase().as_str() {
            "found_rows" => Error::DeprecatedFoundRows,
            "json_merge" => replaced_by("JSON_MERGE", "JSON_MERGE_PRESERVE/JSON_MERGE_PATCH"),
            "master_pos_wait" => replaced_by("MASTER_POS_WAIT", "SOURCE_POS_WAIT"),
            _ => return,
        };
        self.call_warnings.push(warning(&deprecation));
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
        self.warn(&Error::DeprecatedNational);
    }

    /// Raises warnings for deprecated attributes of a numeric type. `unsigned` is true if UNSIGNED was
    /// written explicitly.
    pub fn warn_deprecated_numeric_type(&mut self, ty: &DataType, unsigned: bool) {
        use TypeName as T;
        if ty.zerofill {
            self.warn(&Error::DeprecatedZerofill);
        }
        match ty.name {
            T::TinyInt | T::SmallInt | T::MediumInt | T::Int | T::BigInt if ty.length.is_some() => {
                self.warn(&Error::DeprecatedDisplayWidth);
            }
            T::Float | T::Double | T::Decimal => {
                if ty.name != T::Decimal && ty.decimals.is_some() {
                    self.warn(&Error::DeprecatedFloatDigits);
                }
                if unsigned {
                    self.warn(&Error::DeprecatedUnsigned);
                }
            }
            T::Year if ty.length == Some(4) => self.deprecated("YEAR(4)", "YEAR"),
            _ => {}
        }
    }
}

fn replaced_by(syntax: &str, replacement: &str) -> Error {
    Error::DeprecatedWithReplacement { syntax: syntax.to_owned(), replacement: replacement.to_owned() }
}

fn warning(error: &Error) -> Warning {
    Warning { level: WarningLevel::Warning, code: error.code(), message: error.to_string() }
}

/// Returns the deprecation warning for a character set name, if any.
pub fn charset_warning(name: &str) -> Option<Warning> {
    match name {
        "utf8" => Some(warning(&Error::DeprecatedUtf8Alias)),
        "utf8mb3" | "ucs2" | "macroman" | "macce" | "dec8" | "hp8" => {
            Some(warning(&replaced_by(name, "utf8mb4")))
        }
        _ => None,
    }
}

/// Returns the deprecation warning for a collation name, if any.
pub fn collation_warning(name: &str) -> Option<Warning> {
    let rest = name.strip_prefix("utf8mb3_").or_else(|| name.strip_prefix("utf8_"))?;
    Some(warning(&Error::DeprecatedUtf8mb3Collation { suffix: rest.to_owned() }))
}
