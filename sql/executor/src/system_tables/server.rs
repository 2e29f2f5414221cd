//! System tables for server capabilities: character sets, collations, engines, plugins and keywords.

use rutile_types::{Charset, Collation, Datum, TimeZone};

use super::{Row, string, uint};

/// Returns all character sets, ordered by the ID of their default collation.
fn charsets() -> Vec<Charset> {
    let mut defaults: Vec<Collation> = Collation::ALL.iter().copied().filter(|c| c.is_default()).collect();
    defaults.sort_by_key(|collation| collation.id());
    defaults.into_iter().map(Collation::charset).collect()
}

/// Returns all collations, grouped by character set.
fn all_collations() -> Vec<Collation> {
    let mut collations = Collation::ALL.to_vec();
    collations.sort_by_key(|collation| (collation.charset().name(), collation.id()));
    collations
}

/// `utf8mb4` is the collation to show as the default of that character set.
pub fn character_sets(utf8mb4: Collation) -> Vec<Row> {
    let row = |charset: Charset| {
        vec![
            string(charset.name()),
            string(charset.default_collation_with(utf8mb4).name()),
            string(charset.description()),
            uint(u64::from(charset.char_bytes_max())),
        ]
    };
    charsets().into_iter().map(row).collect()
}

/// `utf8mb4` is the collation to show as the default of that character set.
pub fn collations(utf8mb4: Collation) -> Vec<Row> {
    let row = |collation: Collation| {
        let is_default = collation == collation.charset().default_collation_with(utf8mb4);
        vec![
            string(collation.name()),
            string(collation.charset().name()),
            uint(u64::from(collation.id())),
            string(if is_default { "Yes" } else { "" }),
            string("Yes"),
            uint(u64::from(collation.sort_length())),
            string(if collation.pads_space() { "PAD SPACE" } else { "NO PAD" }),
        ]
    };
    all_collations().into_iter().map(row).collect()
}

pub fn collation_applicability() -> Vec<Row> {
    all_collations()
        .into_iter()
        .map(|collation| vec![string(collation.name()), string(collation.charset().name())])
        .collect()
}

pub fn engines() -> Vec<Row> {
    let comment = "Supports transactions, row-level locking, and foreign keys";
    vec![vec![
        string("InnoDB"),
        string("DEFAULT"),
        string(comment),
        string("YES"),
        string("YES"),
        string("YES"),
    ]]
}

pub fn plugins() -> Vec<Row> {
    let plugin = |name: &str, kind: &str, description: &str| {
        vec![
            string(name),
            string("1.0"),
            string("ACTIVE"),
            string(kind),
            string("1.0"),
            Datum::Null,
            Datum::Null,
            string("Rutile"),
            string(description),
            string("Apache-2.0"),
            string("FORCE"),
        ]
    };
    vec![
        plugin("mysql_native_password", "AUTHENTICATION", "Native MySQL authentication"),
        plugin("caching_sha2_password", "AUTHENTICATION", "Caching sha2 authentication"),
        plugin("InnoDB", "STORAGE ENGINE", "Transactional tables in the replicated key-value store"),
    ]
}

/// MySQL's keywords. Reserved keywords have the suffix `!`.
const KEYWORDS: &str = include_str!("keywords.txt");

pub fn keywords() -> Vec<Row> {
    let row =
        |word: &str| vec![string(word.trim_end_matches('!')), Datum::Int(i64::from(word.ends_with('!')))];
    KEYWORDS.split_ascii_whitespace().map(row).collect()
}

/// Returns the rows of `mysql.time_zone`.
pub fn time_zones() -> Vec<Row> {
    TimeZone::names().zip(1..).map(|(_, id)| vec![uint(id), string("N")]).collect()
}

/// Returns the rows of `mysql.time_zone_name`, in which applications check that named time zones are
/// available.
pub fn time_zone_names() -> Vec<Row> {
    TimeZone::names().zip(1..).map(|(name, id)| vec![string(name), uint(id)]).collect()
}
