//! Binlog positions: file offsets and GTID sets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A position after a set of transactions. GTIDs are the same on all replicas of a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BinlogPosition {
    /// File name and offset, for MySQL without GTIDs.
    File(String, u64),
    /// MySQL GTID set: inclusive ranges of transaction numbers by server UUID.
    Mysql(BTreeMap<String, Vec<(u64, u64)>>),
    /// MariaDB GTIDs: the server id and sequence number of the last transaction, by domain.
    Mariadb(BTreeMap<u32, (u32, u64)>),
}

fn parts(set: &str) -> impl Iterator<Item = &str> {
    set.split(',').map(str::trim).filter(|part| !part.is_empty())
}

impl BinlogPosition {
    /// Parses a MySQL GTID set such as `uuid:1-5:7,…`. Returns `None` if it has tags.
    pub fn parse_mysql(set: &str) -> Option<BinlogPosition> {
        let run = |run: &str| {
            let (first, last) = run.split_once('-').unwrap_or((run, run));
            Some((first.parse().ok()?, last.parse().ok()?))
        };
        let server = |part: &str| {
            let (server, runs) = part.split_once(':')?;
            Some((server.to_owned(), runs.split(':').map(run).collect::<Option<_>>()?))
        };
        parts(set).map(server).collect::<Option<_>>().map(BinlogPosition::Mysql)
    }

    /// Parses a MariaDB GTID list such as `0-1-25,…`.
    pub fn parse_mariadb(set: &str) -> Option<BinlogPosition> {
        let domain = |part: &str| {
            let mut numbers = part.split('-');
            Some((
                numbers.next()?.parse().ok()?,
                (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?),
            ))
        };
        parts(set).map(domain).collect::<Option<_>>().map(BinlogPosition::Mariadb)
    }

    /// Advances this position to include `other`, if both are of the same kind.
    pub fn add(&mut self, other: &BinlogPosition) {
        match (self, other) {
            (BinlogPosition::File(file, offset), BinlogPosition::File(next, next_offset))
                if (next.len(), next, next_offset) > (file.len(), file, offset) =>
            {
                (*file, *offset) = (next.clone(), *next_offset)
            }
            (BinlogPosition::Mariadb(domains), BinlogPosition::Mariadb(more)) => {
                for (domain, gtid) in more {
                    domains
                        .entry(*domain)
                        .and_modify(|last| *last = std::cmp::max_by_key(*last, *gtid, |gtid| gtid.1))
                        .or_insert(*gtid);
                }
            }
            (BinlogPosition::Mysql(servers), BinlogPosition::Mysql(more)) => {
                for (server, more) in more {
                    let runs = servers.entry(server.clone()).or_default();
                    runs.extend(more);
                    runs.sort_unstable();
                    runs.dedup_by(|next, run| {
                        let touches = next.0 <= run.1 + 1;
                        if touches {
                            run.1 = run.1.max(next.1);
                        }
                        touches
                    });
                }
            }
            _ => {}
        }
    }

    /// Returns whether this position includes all of `other`.
    pub fn contains(&self, other: &BinlogPosition) -> bool {
        let mut union = self.clone();
        union.add(other);
        union == *self && std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}

/// Formats the position in the source server's syntax.
impl std::fmt::Display for BinlogPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts: Vec<String> = match self {
            BinlogPosition::File(file, offset) => vec![format!("{file}:{offset}")],
            BinlogPosition::Mysql(servers) => servers
                .iter()
                .map(|(server, runs)| {
                    runs.iter().fold(server.clone(), |text, (first, last)| format!("{text}:{first}-{last}"))
                })
                .collect(),
            BinlogPosition::Mariadb(domains) => domains
                .iter()
                .map(|(domain, (server, number))| format!("{domain}-{server}-{number}"))
                .collect(),
        };
        f.write_str(&parts.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gtid_set_with_gap_is_incomplete_until_filled() {
        let set = |text| BinlogPosition::parse_mysql(text).unwrap();
        let mut position = set("a:1-5:7,\nb:1");
        assert!(position.contains(&set("a:2-5")) && !position.contains(&set("a:1-7")));
        position.add(&set("a:6"));
        assert_eq!(position.to_string(), "a:1-7,b:1-1");
        assert!(
            BinlogPosition::File("log.1000000".into(), 4)
                .contains(&BinlogPosition::File("log.999999".into(), 900))
        );
    }
}
