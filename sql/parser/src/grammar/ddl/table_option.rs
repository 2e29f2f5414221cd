//! Table options of CREATE and ALTER TABLE.

use rutile_error::Result;
use rutile_types::time::interval::IntervalUnit;

use crate::ast::TableOption;
use crate::extension::Extension;
use crate::grammar::cursor::{Parser, Secret};
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses table options separated by whitespace or commas.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if an option is malformed or a comma is not followed by an option.
    pub fn table_options(&mut self) -> Result<Vec<TableOption>> {
        let mut options = Vec::new();
        while let Some(option) = self.table_option()? {
            options.push(option);
            if self.is(Tok::Comma) {
                self.bump();
                if !self.at_table_option() {
                    return Err(self.error());
                }
            }
        }
        Ok(options)
    }

    /// Returns whether the current token starts a table option.
    pub fn at_table_option(&self) -> bool {
        const OPTIONS: &[&str] = &[
            "ENGINE",
            "AUTO_INCREMENT",
            "AUTO_ID_CACHE",
            "AUTO_RANDOM_BASE",
            "DEFAULT",
            "CHARSET",
            "CHARACTER",
            "CHAR",
            "COLLATE",
            "COMMENT",
            "ROW_FORMAT",
            "CHECKSUM",
            "AVG_ROW_LENGTH",
            "MAX_ROWS",
            "MIN_ROWS",
            "PACK_KEYS",
            "PRE_SPLIT_REGIONS",
            "DELAY_KEY_WRITE",
            "KEY_BLOCK_SIZE",
            "STATS_AUTO_RECALC",
            "STATS_PERSISTENT",
            "STATS_SAMPLE_PAGES",
            "COMPRESSION",
            "CONNECTION",
            "DATA",
            "INDEX",
            "ENCRYPTION",
            "INSERT_METHOD",
            "PASSWORD",
            "TABLESPACE",
            "UNION",
            "TABLE_CHECKSUM",
            "AUTOEXTEND_SIZE",
            "ENGINE_ATTRIBUTE",
            "SECONDARY_ENGINE_ATTRIBUTE",
            "SECONDARY_ENGINE",
            "SHARD_ROW_ID_BITS",
            "STORAGE",
            "START",
            "TTL",
            "TTL_ENABLE",
            "TTL_JOB_INTERVAL",
        ];
        self.is_any(OPTIONS)
    }

    /// Parses one table option, or returns `None` if the current token does not start one.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the option is malformed.
    pub fn table_option(&mut self) -> Result<Option<TableOption>> {
        if !self.at_table_option() {
            return Ok(None);
        }
        let option_start = self.tok.start;
        let default = self.eat_kw("DEFAULT");
        if self.eat_charset_keyword() {
            self.eat(Tok::Eq);
            let charset = if self.eat_kw("DEFAULT") { "default".into() } else { self.charset_name()? };
            return Ok(Some(TableOption::Charset(charset)));
        }
        if self.eat_kw("COLLATE") {
            self.eat(Tok::Eq);
            return Ok(Some(TableOption::Collate(self.collation_name()?)));
        }
        if default || self.is_any(&["CHARACTER", "CHAR"]) {
            return Err(self.error());
        }
        let mut name = self.upper_word()?;
        if matches!(name.as_str(), "DATA" | "INDEX") {
            self.expect_kw("DIRECTORY")?;
            name.push_str(" DIRECTORY");
        }
        if name == "START" {
            self.expect_kw("TRANSACTION")?;
            return Ok(Some(TableOption::Other { name: "START TRANSACTION".into(), value: String::new() }));
        }
        self.eat(Tok::Eq);
        let extension = match name.as_str() {
            "AUTO_ID_CACHE" => Some(Extension::AutoIdCache),
            "AUTO_RANDOM_BASE" => Some(Extension::AutoRandomBase),
            "PRE_SPLIT_REGIONS" => Some(Extension::AutoRandom),
            "TTL" | "TTL_ENABLE" | "TTL_JOB_INTERVAL" => Some(Extension::Ttl),
            _ => None,
        };
        let option = self.table_option_value(name)?;
        if let Some(extension) = extension {
            self.record_clause(extension, option_start);
        }
        Ok(Some(option))
    }

    /// Parses the value of the table option with this name in upper case.
    fn table_option_value(&mut self, name: String) -> Result<TableOption> {
        Ok(match name.as_str() {
            "ENGINE" => TableOption::Engine(self.ident_or_string()?),
            "AUTO_INCREMENT" => TableOption::AutoIncrement(self.unsigned()?),
            "AUTO_RANDOM_BASE" => TableOption::AutoRandomBase(self.unsigned()?),
            "AUTO_ID_CACHE" | "PRE_SPLIT_REGIONS" => {
                TableOption::Other { name, value: self.unsigned()?.to_string() }
            }
            "SHARD_ROW_ID_BITS" => {
                return self.unsupported("SHARD_ROW_ID_BITS; use an AUTO_RANDOM primary key");
            }
            "COMMENT" => TableOption::Comment(self.catalog_string()?),
            "TTL" => self.ttl()?,
            "TTL_ENABLE" => {
                let offset = self.tok.start;
                match self.string()?.to_ascii_uppercase().as_str() {
                    "ON" => TableOption::TtlEnable(true),
                    "OFF" => TableOption::TtlEnable(false),
                    _ => return Err(self.error_at(offset)),
                }
            }
            "TTL_JOB_INTERVAL" => TableOption::TtlJobInterval(self.string()?),
            "ROW_FORMAT" => {
                let formats = ["DEFAULT", "DYNAMIC", "FIXED", "COMPRESSED", "REDUNDANT", "COMPACT"];
                let format = self.eat_any(&formats).ok_or_else(|| self.error())?;
                TableOption::RowFormat(format.to_owned())
            }
            "PACK_KEYS" | "STATS_PERSISTENT" | "STATS_AUTO_RECALC" => {
                let value = if self.eat_kw("DEFAULT") {
                    "DEFAULT".to_owned()
                } else {
                    let offset = self.tok.start;
                    let value = self.unsigned()?;
                    if value > 1 {
                        return Err(self.error_at(offset));
                    }
                    value.to_string()
                };
                TableOption::Other { name, value }
            }
            "UNION" => {
                let start = self.tok.start;
                self.expect(Tok::LParen)?;
                if !self.is(Tok::RParen) {
                    self.object_names()?;
                }
                self.expect(Tok::RParen)?;
                TableOption::Other { name, value: self.text_from(start) }
            }
            _ => {
                let start = self.tok.start;
                if !matches!(self.tok.kind, Tok::Word | Tok::QuotedIdent | Tok::Str | Tok::Int) {
                    return Err(self.error());
                }
                match name.as_str() {
                    "PASSWORD" => self.record_secret(Secret::Password),
                    "CONNECTION" => self.record_secret(Secret::Url),
                    _ => {}
                }
                self.bump();
                TableOption::Other { name, value: self.text_from(start) }
            }
        })
    }

    /// `column + INTERVAL number unit`
    fn ttl(&mut self) -> Result<TableOption> {
        let column = self.ident()?;
        self.expect(Tok::Plus)?;
        self.expect_kw("INTERVAL")?;
        let offset = self.tok.start;
        let value = u32::try_from(self.unsigned()?).map_err(|_| self.error_at(offset))?;
        let unit = self.interval_unit()?;
        if unit == IntervalUnit::Microsecond || unit.fields().is_some() {
            return self.unsupported(&format!("TTL in {}", unit.name()));
        }
        Ok(TableOption::Ttl { column, value, unit })
    }
}
