//! The types `UUID`, `INET4` and `INET6`, which MariaDB implements as plugins. They become strings that hold
//! the text that MariaDB shows, so clients and dumps see the same values.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::rewrite::Rewrite;

/// A type that MariaDB stores and logs as bytes, but shows as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PluginType {
    Uuid,
    Inet4,
    Inet6,
}

impl PluginType {
    const ALL: [PluginType; 3] = [PluginType::Uuid, PluginType::Inet4, PluginType::Inet6];

    /// Finds a type by its name in MariaDB.
    pub fn from_name(name: &str) -> Option<PluginType> {
        Self::ALL.into_iter().find(|ty| ty.name().eq_ignore_ascii_case(name))
    }

    /// Recognizes a translated column without asking the source. The binlog describes the column as
    /// `MYSQL_TYPE_STRING` of `logged_bytes`, and `column_type` is its `COLUMN_TYPE` on the target.
    pub fn of_column(logged_bytes: usize, column_type: &str) -> Option<PluginType> {
        Self::ALL
            .into_iter()
            .find(|ty| ty.size_bytes() == logged_bytes && ty.column_type().eq_ignore_ascii_case(column_type))
    }

    fn name(self) -> &'static str {
        match self {
            PluginType::Uuid => "UUID",
            PluginType::Inet4 => "INET4",
            PluginType::Inet6 => "INET6",
        }
    }

    fn size_bytes(self) -> usize {
        if self == PluginType::Inet4 { 4 } else { 16 }
    }

    fn column_type(self) -> &'static str {
        match self {
            PluginType::Uuid => "CHAR(36)",
            PluginType::Inet4 => "VARCHAR(15)",
            PluginType::Inet6 => "VARCHAR(45)",
        }
    }

    /// Converts a value of a row event, which lacks its trailing zero bytes, to the text that MariaDB shows.
    /// Returns `None` if it is too long for the type.
    pub fn text(self, logged: &[u8]) -> Option<String> {
        let mut bytes = [0_u8; 16];
        bytes[..self.size_bytes()].get_mut(..logged.len())?.copy_from_slice(logged);
        Some(match self {
            PluginType::Uuid => uuid::Uuid::from_bytes(bytes).to_string(),
            PluginType::Inet4 => Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]).to_string(),
            PluginType::Inet6 => inet6_text(bytes),
        })
    }
}

/// Formats an address as MariaDB does. Unlike RFC 5952, it also abbreviates a single group of zeros.
fn inet6_text(bytes: [u8; 16]) -> String {
    let groups = Ipv6Addr::from(bytes).segments();
    let zeros = |start: usize| groups[start..].iter().take_while(|group| **group == 0).count();
    // Of equally long runs, the first is abbreviated.
    let start = (0..groups.len()).rev().max_by_key(|&start| zeros(start)).unwrap_or(0);
    let hex = |groups: &[u16]| groups.iter().map(|group| format!("{group:x}")).collect::<Vec<_>>().join(":");
    let inet4 = Ipv4Addr::new(bytes[12], bytes[13], bytes[14], bytes[15]);
    match (start, zeros(start)) {
        (_, 0) => hex(&groups),
        (0, 6) => format!("::{inet4}"),
        (0, 5) if groups[5] == 0xffff => format!("::ffff:{inet4}"),
        (_, len) => format!("{}::{}", hex(&groups[..start]), hex(&groups[start + len..])),
    }
}

/// Translates the type of a column, parameter or variable, if it is one of these.
pub(super) fn translate(sql: &mut Rewrite<'_>, at: usize, part: Option<&str>) {
    let Some(ty) = PluginType::from_name(&sql.word(at)) else { return };
    sql.replace(at..at + 1, &format!("{} CHARACTER SET ascii", ty.column_type()));
    let effect = "values compare and sort as text, and new ones are neither validated nor normalized, so two \
                  spellings of a value are not duplicates";
    sql.warn(part, &format!("type {} becomes {}: {effect}", ty.name(), ty.column_type()));
}
