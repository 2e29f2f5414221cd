//! The status variables of a logged statement, which hold the settings of its session.
//!
//! The client library's decoder misreads the list of databases, loses the variables after it, and does not know
//! MariaDB's. Source: `Query_log_event` in the sources of MySQL and MariaDB.

use mysql_common::io::ParseBuf;

const FLAGS2: u8 = 0;
const SQL_MODE: u8 = 1;
const AUTO_INCREMENT: u8 = 3;
const CHARSET: u8 = 4;
const TIME_ZONE: u8 = 5;
const CATALOG: u8 = 6;
const LC_TIME_NAMES: u8 = 7;
const CHARSET_DATABASE: u8 = 8;
const TABLE_MAP_FOR_UPDATE: u8 = 9;
const MASTER_DATA_WRITTEN: u8 = 10;
const INVOKER: u8 = 11;
const DATABASES: u8 = 12;
const MICROSECONDS: u8 = 13;
const EXPLICIT_DEFAULTS_FOR_TIMESTAMP: u8 = 16;
const XID: u8 = 17;
const DEFAULT_COLLATION_FOR_UTF8MB4: u8 = 18;
const MARIADB_MICROSECONDS: u8 = 128;
/// The count that stands for too many databases, or for unknown ones.
const UNLISTED_DATABASES: u8 = 254;

/// The status variables that matter to the job. Collations are the source's ids.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StatusVariables {
    pub flags: u32,
    pub sql_mode: u64,
    /// Whether `auto_increment_increment` or `auto_increment_offset` is not 1.
    pub has_auto_increment_steps: bool,
    /// The collations of the client, the connection and the server.
    pub collations: Option<[u16; 3]>,
    /// `None` if the statement has not used the zone.
    pub time_zone: Option<String>,
    /// The id of `lc_time_names`.
    pub locale: u16,
    /// The databases of all tables that the statement has opened, also through triggers, views and stored
    /// functions. Only MySQL lists them, and not always.
    pub databases: Option<Vec<String>>,
    pub microseconds: u32,
    /// Whether MySQL has committed the statement as an atomic schema change.
    pub has_xid: bool,
    pub explicit_defaults_for_timestamp: Option<bool>,
    pub default_collation_for_utf8mb4: Option<u16>,
}

impl StatusVariables {
    /// Decodes the variables up to the first unknown one. Servers write newer variables last.
    pub fn decode(bytes: &[u8]) -> StatusVariables {
        let mut variables = StatusVariables::default();
        let mut data = ParseBuf(bytes);
        while variables.decode_next(&mut data).is_some() {}
        variables
    }

    fn decode_next(&mut self, data: &mut ParseBuf<'_>) -> Option<()> {
        match data.checked_eat_u8()? {
            FLAGS2 => self.flags = data.checked_eat_u32_le()?,
            SQL_MODE => self.sql_mode = data.checked_eat_u64_le()?,
            AUTO_INCREMENT => {
                self.has_auto_increment_steps =
                    [data.checked_eat_u16_le()?, data.checked_eat_u16_le()?] != [1, 1];
            }
            CHARSET => {
                self.collations = Some([
                    data.checked_eat_u16_le()?,
                    data.checked_eat_u16_le()?,
                    data.checked_eat_u16_le()?,
                ]);
            }
            TIME_ZONE => self.time_zone = Some(short_text(data)?),
            CATALOG => drop(short_text(data)?),
            LC_TIME_NAMES => self.locale = data.checked_eat_u16_le()?,
            CHARSET_DATABASE => skip(data, 2)?,
            TABLE_MAP_FOR_UPDATE => skip(data, 8)?,
            XID => self.has_xid = data.checked_eat_u64_le().map(|_| true)?,
            MASTER_DATA_WRITTEN => skip(data, 4)?,
            INVOKER => drop([short_text(data)?, short_text(data)?]),
            DATABASES => {
                let count = data.checked_eat_u8()?;
                if count != UNLISTED_DATABASES {
                    self.databases = Some((0..count).map(|_| terminated_text(data)).collect::<Option<_>>()?);
                }
            }
            MICROSECONDS | MARIADB_MICROSECONDS => self.microseconds = data.checked_eat_u24_le()?,
            EXPLICIT_DEFAULTS_FOR_TIMESTAMP => {
                self.explicit_defaults_for_timestamp = Some(data.checked_eat_u8()? != 0);
            }
            DEFAULT_COLLATION_FOR_UTF8MB4 => {
                self.default_collation_for_utf8mb4 = Some(data.checked_eat_u16_le()?)
            }
            _ => return None,
        }
        Some(())
    }
}

fn skip(data: &mut ParseBuf<'_>, bytes: usize) -> Option<()> {
    data.checked_eat(bytes).map(drop)
}

/// Reads text that follows its length.
fn short_text(data: &mut ParseBuf<'_>) -> Option<String> {
    let length = data.checked_eat_u8()?;
    Some(String::from_utf8_lossy(data.checked_eat(length.into())?).into_owned())
}

/// Reads text that ends with a zero byte.
fn terminated_text(data: &mut ParseBuf<'_>) -> Option<String> {
    let length = data.0.iter().position(|byte| *byte == 0)?;
    Some(String::from_utf8_lossy(&data.checked_eat(length + 1)?[..length]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_after_the_databases_are_read() {
        let listed = StatusVariables::decode(b"\x05\x06SYSTEM\x0c\x02a\0bc\0\x0d\x01\x02\x00");
        assert_eq!(listed.databases, Some(vec!["a".to_owned(), "bc".to_owned()]));
        assert_eq!((listed.time_zone.as_deref(), listed.microseconds), (Some("SYSTEM"), 0x201));
        let unlisted = StatusVariables::decode(b"\x0c\xfe\x0d\x01\x02\x00\x10\x01");
        assert_eq!((unlisted.databases, unlisted.microseconds), (None, 0x201));
        assert_eq!(unlisted.explicit_defaults_for_timestamp, Some(true));
        assert_eq!(StatusVariables::decode(b"\x0c\x02a\0b").databases, None);
    }
}
