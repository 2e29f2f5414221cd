//! Parsing of data types.

use rutile_error::Result;
use rutile_spatial::GeometryType;
use rutile_types::geometry;

use super::cursor::Parser;
use crate::ast::{DataType, TypeName};
use crate::lexer::Tok;

/// Character set names that are valid as an introducer.
const CHARSETS: &[&str] = &[
    "armscii8", "ascii", "big5", "binary", "cp1250", "cp1251", "cp1256", "cp1257", "cp850", "cp852", "cp866",
    "cp932", "dec8", "eucjpms", "euckr", "gb18030", "gb2312", "gbk", "geostd8", "greek", "hebrew", "hp8",
    "keybcs2", "koi8r", "koi8u", "latin1", "latin2", "latin5", "latin7", "macce", "macroman", "sjis", "swe7",
    "tis620", "ucs2", "ujis", "utf16", "utf16le", "utf32", "utf8", "utf8mb3", "utf8mb4",
];

/// Returns whether MySQL has a character set called `name`, which must be in lower case.
pub fn is_charset(name: &str) -> bool {
    CHARSETS.contains(&name)
}

/// The parenthesized arguments that a type name accepts.
#[derive(Clone, Copy, PartialEq)]
enum TypeArgs {
    None,
    /// `[(n)]`
    Length,
    /// `(n)`
    Required,
    /// `[(p[, s])]`
    Precision,
    /// `[(m, d)]`
    Both,
}

impl Parser<'_> {
    /// Parses a data type with its attributes (UNSIGNED, CHARACTER SET, …).
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the type name is unknown or its arguments are malformed.
    pub fn data_type(&mut self) -> Result<DataType> {
        let offset = self.tok.start;
        let word = self.upper_word()?;
        use TypeName as T;
        let (name, args) = match word.as_str() {
            "TINYINT" | "INT1" => (T::TinyInt, TypeArgs::Length),
            "SMALLINT" | "INT2" => (T::SmallInt, TypeArgs::Length),
            "MEDIUMINT" | "INT3" | "MIDDLEINT" => (T::MediumInt, TypeArgs::Length),
            "INT" | "INTEGER" | "INT4" => (T::Int, TypeArgs::Length),
            "BIGINT" | "INT8" => (T::BigInt, TypeArgs::Length),
            "BOOL" | "BOOLEAN" => (T::Bool, TypeArgs::None),
            "SERIAL" => (T::Serial, TypeArgs::None),
            "DECIMAL" | "DEC" | "NUMERIC" | "FIXED" => (T::Decimal, TypeArgs::Precision),
            "FLOAT" | "FLOAT4" => (T::Float, TypeArgs::Precision),
            "DOUBLE" | "REAL" | "FLOAT8" => {
                self.eat_kw("PRECISION");
                (T::Double, TypeArgs::Both)
            }
            "BIT" => (T::Bit, TypeArgs::Length),
            "DATE" => (T::Date, TypeArgs::None),
            "TIME" => (T::Time, TypeArgs::Length),
            "DATETIME" => (T::DateTime, TypeArgs::Length),
            "TIMESTAMP" => (T::Timestamp, TypeArgs::Length),
            "YEAR" => (T::Year, TypeArgs::Length),
            "CHAR" | "CHARACTER" | "NCHAR" => return self.char_type(word == "NCHAR"),
            "NATIONAL" => return self.national_type(),
            "VARCHAR" | "VARCHARACTER" => (T::VarChar, TypeArgs::Required),
            "NVARCHAR" => return self.national_varchar(),
            "TINYTEXT" => (T::TinyText, TypeArgs::None),
            "TEXT" => (T::Text, TypeArgs::Length),
            "MEDIUMTEXT" => (T::MediumText, TypeArgs::None),
            "LONGTEXT" => (T::LongText, TypeArgs::None),
            "LONG" => return self.long_type(),
            "BINARY" => (T::Binary, TypeArgs::Length),
            "VARBINARY" => (T::VarBinary, TypeArgs::Required),
            "TINYBLOB" => (T::TinyBlob, TypeArgs::None),
            "BLOB" => (T::Blob, TypeArgs::Length),
            "MEDIUMBLOB" => (T::MediumBlob, TypeArgs::None),
            "LONGBLOB" => (T::LongBlob, TypeArgs::None),
            "ENUM" => return self.enum_or_set_type(T::Enum),
            "SET" => return self.enum_or_set_type(T::Set),
            "JSON" => (T::Json, TypeArgs::None),
            "VECTOR" => (T::Vector, TypeArgs::Length),
            "GEOMETRY" => (T::Geometry(None), TypeArgs::None),
            _ => match geometry_subtype(&word) {
                Some(subtype) => (T::Geometry(Some(subtype)), TypeArgs::None),
                None => return Err(self.error_at(offset)),
            },
        };
        let mut ty = DataType::plain(name);
        self.type_args(&mut ty, args)?;
        self.type_attributes(&mut ty)?;
        Ok(ty)
    }

    fn type_args(&mut self, ty: &mut DataType, args: TypeArgs) -> Result<()> {
        if args == TypeArgs::None || (args != TypeArgs::Required && !self.is(Tok::LParen)) {
            return Ok(());
        }
        self.expect(Tok::LParen)?;
        ty.length = Some(self.length()?);
        if args == TypeArgs::Both && !self.is(Tok::Comma) {
            return Err(self.error());
        }
        if matches!(args, TypeArgs::Precision | TypeArgs::Both) && self.eat(Tok::Comma) {
            ty.decimals = Some(self.unsigned()?);
        }
        self.expect(Tok::RParen)?;
        Ok(())
    }

    fn char_type(&mut self, national: bool) -> Result<DataType> {
        let varying = self.eat_kw("VARYING") || (national && self.eat_kw("VARCHAR"));
        let name = if varying { TypeName::VarChar } else { TypeName::Char };
        let mut ty = DataType::plain(name);
        self.type_args(&mut ty, if varying { TypeArgs::Required } else { TypeArgs::Length })?;
        if national {
            self.warn_national_charset();
            ty.charset = Some("utf8mb3".into());
        }
        self.type_attributes(&mut ty)?;
        Ok(ty)
    }

    fn national_type(&mut self) -> Result<DataType> {
        match self.eat_any(&["CHAR", "CHARACTER", "VARCHAR", "VARCHARACTER"]) {
            Some("CHAR" | "CHARACTER") => self.char_type(true),
            Some(_) => self.national_varchar(),
            None => Err(self.error()),
        }
    }

    fn national_varchar(&mut self) -> Result<DataType> {
        let mut ty = DataType::plain(TypeName::VarChar);
        self.type_args(&mut ty, TypeArgs::Required)?;
        self.warn_national_charset();
        ty.charset = Some("utf8mb3".into());
        self.type_attributes(&mut ty)?;
        Ok(ty)
    }

    /// `LONG [VARCHAR | VARBINARY | CHAR VARYING]`
    fn long_type(&mut self) -> Result<DataType> {
        if self.eat_kw("VARBINARY") {
            return Ok(DataType::plain(TypeName::MediumBlob));
        }
        let _ = self.eat_kw("VARCHAR") || self.eat_kws(&["CHAR", "VARYING"]);
        let mut ty = DataType::plain(TypeName::MediumText);
        self.type_attributes(&mut ty)?;
        Ok(ty)
    }

    fn enum_or_set_type(&mut self, name: TypeName) -> Result<DataType> {
        let mut ty = DataType::plain(name);
        ty.elems = self.paren_list(Self::string_bytes)?;
        self.type_attributes(&mut ty)?;
        Ok(ty)
    }

    fn type_attributes(&mut self, ty: &mut DataType) -> Result<()> {
        use TypeName as T;
        let is_number = matches!(
            ty.name,
            T::TinyInt
                | T::SmallInt
                | T::MediumInt
                | T::Int
                | T::BigInt
                | T::Decimal
                | T::Float
                | T::Double
                | T::Year
        );
        let is_text = matches!(
            ty.name,
            T::Char | T::VarChar | T::TinyText | T::Text | T::MediumText | T::LongText | T::Enum | T::Set
        );
        let mut is_unsigned = false;
        while self.is(Tok::Word) {
            if is_number {
                match self.eat_any(&["UNSIGNED", "SIGNED", "ZEROFILL"]) {
                    Some("UNSIGNED") => (ty.unsigned, is_unsigned) = (true, true),
                    Some("ZEROFILL") => (ty.zerofill, ty.unsigned) = (true, true),
                    Some(_) => {}
                    None => break,
                }
            } else if is_text {
                if !self.text_attribute(ty)? {
                    break;
                }
            } else {
                break;
            }
        }
        self.warn_deprecated_numeric_type(ty, is_unsigned);
        Ok(())
    }

    /// One of `CHARACTER SET c`, `BINARY`, `ASCII`, `UNICODE`, `BYTE`, `COLLATE c`.
    fn text_attribute(&mut self, ty: &mut DataType) -> Result<bool> {
        if self.eat_charset_keyword() {
            ty.charset = Some(self.charset_name()?);
        } else if self.eat_kw("BINARY") {
            self.deprecated("BINARY as attribute of a type", "a CHARACTER SET clause with _bin collation");
            ty.binary = true;
        } else if self.eat_kw("ASCII") {
            self.deprecated("ASCII", "CHARACTER SET charset_name");
            ty.charset = Some("latin1".into());
        } else if self.eat_kw("UNICODE") {
            self.deprecated("UNICODE", "CHARACTER SET charset_name");
            ty.charset = Some("ucs2".into());
        } else if self.eat_kw("BYTE") {
            ty.charset = Some("binary".into());
        } else if self.eat_kw("COLLATE") {
            ty.collate = Some(self.collation_name()?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// `CHARACTER SET`, `CHAR SET` or `CHARSET`.
    pub fn eat_charset_keyword(&mut self) -> bool {
        self.eat_kw("CHARSET") || self.eat_kws(&["CHARACTER", "SET"]) || self.eat_kws(&["CHAR", "SET"])
    }
}

/// Returns the geometry subtype that a keyword names, in any case.
pub(super) fn geometry_subtype(word: &str) -> Option<GeometryType> {
    let is_named = |subtype: &GeometryType| {
        word.eq_ignore_ascii_case(subtype.name()) || word.eq_ignore_ascii_case(geometry::cast_name(*subtype))
    };
    GeometryType::ALL.into_iter().find(is_named)
}
