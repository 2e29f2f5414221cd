//! System tables for server capabilities: character sets, collations, engines, plugins and keywords.

use rutile_expr::types::{Charset, Collation, Datum};

use super::{Row, s, u};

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

pub fn character_sets() -> Vec<Row> {
    let row = |charset: Charset| {
        vec![
            s(charset.name()),
            s(charset.default_collation().name()),
            s(charset.description()),
            u(u64::from(charset.char_bytes_max())),
        ]
    };
    charsets().into_iter().map(row).collect()
}

pub fn collations() -> Vec<Row> {
    let row = |collation: Collation| {
        vec![
            s(collation.name()),
            s(collation.charset().name()),
            u(u64::from(collation.id())),
            s(if collation.is_default() { "Yes" } else { "" }),
            s("Yes"),
            u(u64::from(collation.sort_length())),
            s(if collation.pads_space() { "PAD SPACE" } else { "NO PAD" }),
        ]
    };
    all_collations().into_iter().map(row).collect()
}

pub fn collation_applicability() -> Vec<Row> {
    all_collations()
        .into_iter()
        .map(|collation| vec![s(collation.name()), s(collation.charset().name())])
        .collect()
}

pub fn engines() -> Vec<Row> {
    let comment = "Supports transactions, row-level locking, and foreign keys";
    vec![vec![s("InnoDB"), s("DEFAULT"), s(comment), s("YES"), s("NO"), s("YES")]]
}

pub fn plugins() -> Vec<Row> {
    let plugin = |name: &str, kind: &str| {
        vec![
            s(name),
            s("1.0"),
            s("ACTIVE"),
            s(kind),
            s("1.0"),
            Datum::Null,
            Datum::Null,
            Datum::Null,
            Datum::Null,
            s("Apache-2.0"),
            s("FORCE"),
        ]
    };
    vec![
        plugin("mysql_native_password", "AUTHENTICATION"),
        plugin("caching_sha2_password", "AUTHENTICATION"),
        plugin("InnoDB", "STORAGE ENGINE"),
    ]
}

/// MySQL's keywords. Reserved keywords have the suffix `!`.
const KEYWORDS: &str = include_str!("keywords.txt");

pub fn keywords() -> Vec<Row> {
    let row = |word: &str| vec![s(word.trim_end_matches('!')), Datum::Int(i64::from(word.ends_with('!')))];
    KEYWORDS.split_ascii_whitespace().map(row).collect()
}
