//! Positions in the binary log of a replication source: file offsets and GTID sets.

use std::collections::BTreeMap;
use std::fmt;

use rutile_types::gtid::GtidSet;
use serde::{Deserialize, Serialize};

/// A position after a set of transactions. GTIDs mean the same on all replicas of a source, and a file offset
/// only on one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum BinlogPosition {
    /// A file name and an offset.
    File(String, u64),
    Mysql(GtidSet),
    /// The server id and the sequence number of the last transaction, by replication domain.
    Mariadb(BTreeMap<u32, (u32, u64)>),
}

impl BinlogPosition {
    /// Parses `file:offset`, a MySQL GTID set or a MariaDB GTID list. The empty text is MySQL's empty set.
    pub fn parse(text: &str) -> Option<BinlogPosition> {
        if let Ok(set) = GtidSet::parse(text) {
            return Some(BinlogPosition::Mysql(set));
        }
        match text.trim().rsplit_once(':') {
            Some((file, offset)) => Some(BinlogPosition::File(file.to_owned(), offset.parse().ok()?)),
            None => BinlogPosition::parse_mariadb(text),
        }
    }

    /// Parses a MariaDB GTID list such as `0-1-25,…`. The empty list becomes `0-0-0`, which stands for no
    /// transaction.
    pub fn parse_mariadb(list: &str) -> Option<BinlogPosition> {
        let list = if list.trim().is_empty() { "0-0-0" } else { list };
        let mut domains = BTreeMap::new();
        for gtid in list.split(',') {
            let (domain, rest) = gtid.trim().split_once('-')?;
            let (server, number) = rest.split_once('-')?;
            domains.insert(domain.parse().ok()?, (server.parse().ok()?, number.parse().ok()?));
        }
        Some(BinlogPosition::Mariadb(domains))
    }

    /// Returns whether this position includes all of `other`. Positions of different kinds include nothing of
    /// each other.
    pub fn contains(&self, other: &BinlogPosition) -> bool {
        match (self, other) {
            // The number in a file's name can gain a digit.
            (BinlogPosition::File(file, offset), BinlogPosition::File(other, other_offset)) => {
                (file.len(), file, offset) >= (other.len(), other, other_offset)
            }
            (BinlogPosition::Mysql(set), BinlogPosition::Mysql(other)) => other.is_subset(set),
            (BinlogPosition::Mariadb(domains), BinlogPosition::Mariadb(other)) => {
                other.iter().all(|(domain, gtid)| domains.get(domain).map_or(0, |last| last.1) >= gtid.1)
            }
            _ => false,
        }
    }

    /// Returns whether both positions follow the same transactions.
    pub fn is_at(&self, other: &BinlogPosition) -> bool {
        self.contains(other) && other.contains(self)
    }
}

/// Formats the position on one line, in the source's syntax.
impl fmt::Display for BinlogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BinlogPosition::File(file, offset) => write!(f, "{file}:{offset}"),
            BinlogPosition::Mysql(set) => f.write_str(&set.to_string().replace('\n', "")),
            BinlogPosition::Mariadb(domains) => {
                let gtids: Vec<String> = domains
                    .iter()
                    .map(|(domain, (server, number))| format!("{domain}-{server}-{number}"))
                    .collect();
                f.write_str(&gtids.join(","))
            }
        }
    }
}

impl From<BinlogPosition> for String {
    fn from(position: BinlogPosition) -> String {
        position.to_string()
    }
}

impl TryFrom<String> for BinlogPosition {
    type Error = String;

    fn try_from(text: String) -> Result<BinlogPosition, String> {
        BinlogPosition::parse(&text)
            .ok_or_else(|| format!("'{text}' is neither file:offset nor a set of GTIDs"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";

    fn at(text: &str) -> BinlogPosition {
        BinlogPosition::parse(&text.replace('U', UUID)).unwrap()
    }

    #[test]
    fn text_determines_the_kind() {
        assert_eq!(at("log.000002:157"), BinlogPosition::File("log.000002".to_owned(), 157));
        assert!(matches!([at("U:5"), at("")], [BinlogPosition::Mysql(_), BinlogPosition::Mysql(_)]));
        assert_eq!(at("1-2-3, 0-1-25").to_string(), "0-1-25,1-2-3");
        let empty = BinlogPosition::parse_mariadb("").unwrap();
        assert_eq!(at(&empty.to_string()), empty);
        assert_eq!(["log.000002", "log:x", "0-1"].map(BinlogPosition::parse), [None, None, None]);
    }

    #[test]
    fn position_contains_only_earlier_ones_of_its_kind() {
        for (position, other, expected) in [
            ("U:1-5:7", "U:2-5", true),
            ("U:1-5:7", "U:1-7", false),
            ("log.1000000:4", "log.999999:900", true),
            ("log.000001:4", "log.000001:900", false),
            ("0-2-9", "0-1-8", true),
            ("0-2-9", "0-2-9,1-1-1", false),
            ("1-1-1", "0-0-0", true),
            ("U:1", "log.000001:4", false),
        ] {
            assert_eq!(at(position).contains(&at(other)), expected, "{position} and {other}");
        }
    }
}
