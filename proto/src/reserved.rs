//! The key prefixes that are reserved for the SQL layer.
//!
//! Every key that a SQL server writes to the cluster starts with one of [`PREFIXES`]. Stores hide these keys
//! from callers with a client certificate, so a new kind of SQL record must use an existing prefix or add one
//! here.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::codec;

/// Schema, DDL jobs, plan bindings and the registry of SQL servers.
pub const CATALOG: &[u8] = b"m/";
/// Accounts and their privileges.
pub const ACCOUNTS: &[u8] = b"m_account/";
/// AUTO_INCREMENT and row id sequences.
pub const AUTO_IDS: &[u8] = b"mauto";
/// The binary log.
pub const BINLOG: &[u8] = b"mbinlog/";
/// Continuous backup tasks, including their credentials.
pub const LOG_BACKUPS: &[u8] = b"mbackup";
/// The console's history and session key.
pub const CONSOLE: &[u8] = b"mconsole/";
/// Locks of `GET_LOCK()`.
pub const NAMED_LOCKS: &[u8] = b"mlock";
/// Checkpoints of running restores.
pub const RESTORES: &[u8] = b"mrestore";
/// Table statistics.
pub const STATISTICS: &[u8] = b"mstat/";
/// Progress of background tasks.
pub const TASKS: &[u8] = b"mtask";
/// Rows and index entries: `t` and the first byte of an encoded table id below 2^56. The ids of system tables
/// and temporary tables are outside this range, but their rows are not stored in the cluster.
pub const TABLES: &[u8] = b"t\x80";

/// All reserved prefixes.
pub const PREFIXES: [&[u8]; 11] = [
    CATALOG,
    ACCOUNTS,
    AUTO_IDS,
    LOG_BACKUPS,
    BINLOG,
    CONSOLE,
    NAMED_LOCKS,
    RESTORES,
    STATISTICS,
    TASKS,
    TABLES,
];

/// The reserved keys of transactional requests.
pub static TXN_KEYS: LazyLock<KeySet> = LazyLock::new(|| KeySet::from_prefixes(PREFIXES.map(<[u8]>::to_vec)));

/// The reserved keys of raw API V1 requests. These requests address stored keys directly, so the set also
/// covers the memcomparable encoding of every reserved key, with or without a timestamp.
pub static RAW_KEYS: LazyLock<KeySet> = LazyLock::new(|| {
    KeySet::from_prefixes(PREFIXES.into_iter().flat_map(|prefix| [prefix.to_vec(), encoded_prefix(prefix)]))
});

/// Returns the bytes that the memcomparable encodings of all keys with this prefix start with.
fn encoded_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut encoded = codec::encoded_bytes(prefix);
    // A marker byte follows each group of 8 bytes. The last one depends on the rest of the key.
    encoded.truncate(prefix.len() + (prefix.len() - 1) / 8);
    encoded
}

/// A set of keys, as sorted and disjoint ranges.
#[derive(Debug)]
pub struct KeySet(Vec<(Bytes, Bytes)>);

impl KeySet {
    /// Builds the set from prefixes that do not extend each other or end with `0xFF`.
    fn from_prefixes(prefixes: impl IntoIterator<Item = Vec<u8>>) -> KeySet {
        let range = |start: Vec<u8>| {
            let mut end = start.clone();
            *end.last_mut().expect("prefixes are not empty") += 1;
            (Bytes::from(start), Bytes::from(end))
        };
        let mut ranges: Vec<_> = prefixes.into_iter().map(range).collect();
        ranges.sort();
        ranges.dedup();
        KeySet(ranges)
    }

    /// Returns the ranges `[start, end)` of the set in key order.
    #[must_use]
    pub fn ranges(&self) -> &[(Bytes, Bytes)] {
        &self.0
    }

    /// Returns whether the set contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|(prefix, _)| key.starts_with(prefix))
    }

    /// Returns the parts of `[start, end)` that are outside the set, in key order. An empty end is unbounded.
    #[must_use]
    pub fn gaps(&self, start: &Bytes, end: &Bytes) -> Vec<(Bytes, Bytes)> {
        let is_before_end = |key: &Bytes| end.is_empty() || key < end;
        let mut gaps = Vec::new();
        let mut from = start;
        for (lower, upper) in self.0.iter().take_while(|(lower, _)| is_before_end(lower)) {
            if from < lower {
                gaps.push((from.clone(), lower.clone()));
            }
            from = from.max(upper);
        }
        if is_before_end(from) {
            gaps.push((from.clone(), end.clone()));
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::in_range;

    /// Returns keys at and around the boundaries of all reserved ranges.
    fn boundary_keys() -> Vec<Bytes> {
        let bounds = RAW_KEYS.ranges().iter().flat_map(|(start, end)| [start.to_vec(), end.to_vec()]);
        let around = |key: Vec<u8>| [key[..key.len() - 1].to_vec(), [&key[..], &[0]].concat(), key];
        bounds.flat_map(around).chain([Vec::new(), b"z".to_vec()]).map(Bytes::from).collect()
    }

    #[test]
    fn ordinary_keys_are_not_reserved() {
        for key in ["", "m", "m0", "mykey", "m_accounting", "mstatus", "t", "table", "té"] {
            assert!(!TXN_KEYS.contains(key.as_bytes()) && !RAW_KEYS.contains(key.as_bytes()), "{key}");
        }
    }

    #[test]
    fn raw_keys_cover_the_stored_form_of_reserved_keys() {
        assert!(RAW_KEYS.ranges().windows(2).all(|pair| pair[0].1 <= pair[1].0));
        for prefix in PREFIXES {
            for suffix in [&b""[..], b"\0", b"a", &[0xFF; 20]] {
                let key = [prefix, suffix].concat();
                assert!(TXN_KEYS.contains(&key) && RAW_KEYS.contains(&key), "{key:?}");
                assert!(RAW_KEYS.contains(&codec::encoded_bytes(&key)), "{key:?}");
            }
        }
    }

    #[test]
    fn gaps_hold_exactly_the_unreserved_keys_of_a_range() {
        let keys = boundary_keys();
        for start in &keys {
            for end in &keys {
                let gaps = RAW_KEYS.gaps(start, end);
                for key in &keys {
                    let is_expected = in_range(key, start, end) && !RAW_KEYS.contains(key);
                    let count = gaps.iter().filter(|(lower, upper)| in_range(key, lower, upper)).count();
                    assert_eq!(count, usize::from(is_expected), "{key:?} in {start:?}..{end:?}");
                }
            }
        }
    }
}
