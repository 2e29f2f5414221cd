//! `lower_case_table_names`: how the names of databases, tables, views, table aliases and common table
//! expressions are compared and stored.
//!
//! | Value | Stored | Compared |
//! |---|---|---|
//! | 0 | as written | exactly |
//! | 1 | in lower case | ignoring case |
//! | 2 | as written | ignoring case |
//!
//! The value is fixed when a cluster is created. It does not apply to `information_schema` and its tables,
//! nor to columns, indexes, constraints, partitions, triggers, routines and events, whose names always ignore
//! case.
//!
//! Source: the MySQL manual, "Identifier Case Sensitivity".

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// A value of `lower_case_table_names`. It is serialized as that number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub enum NameCase {
    /// 0, the default of a new cluster.
    #[default]
    Sensitive,
    /// 1
    Lowercase,
    /// 2
    Insensitive,
}

impl NameCase {
    /// Returns the rules for the name of `database` and the names of its tables.
    #[must_use]
    pub fn within(self, database: &str) -> NameCase {
        if self == NameCase::Sensitive && database.eq_ignore_ascii_case("information_schema") {
            NameCase::Insensitive
        } else {
            self
        }
    }

    /// Returns whether two names are the same. For databases and their tables, use
    /// [`NameCase::same_database`] and [`NameCase::same_table`].
    pub fn equal(self, a: &str, b: &str) -> bool {
        match self {
            NameCase::Sensitive => a == b,
            _ if a.is_ascii() && b.is_ascii() => a.eq_ignore_ascii_case(b),
            _ => a.to_lowercase() == b.to_lowercase(),
        }
    }

    /// Returns whether two names denote the same database.
    pub fn same_database(self, a: &str, b: &str) -> bool {
        self.within(a).equal(a, b)
    }

    /// Returns whether two pairs of a database and a name denote the same table.
    pub fn same_table(self, a: (&str, &str), b: (&str, &str)) -> bool {
        let case = self.within(a.0);
        case.equal(a.1, b.1) && case.equal(a.0, b.0)
    }

    /// Returns the form of a name that all [equal](NameCase::equal) names share.
    pub fn key(self, name: &str) -> Cow<'_, str> {
        let is_lowercase = || name.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase());
        if self == NameCase::Sensitive || is_lowercase() {
            Cow::Borrowed(name)
        } else {
            Cow::Owned(name.to_lowercase())
        }
    }

    /// Returns the [key](NameCase::key) of a database.
    pub fn database_key(self, database: &str) -> Cow<'_, str> {
        self.within(database).key(database)
    }

    /// Returns the [key](NameCase::key) of a table among those of its database.
    pub fn table_key<'a>(self, database: &str, table: &'a str) -> Cow<'a, str> {
        self.within(database).key(table)
    }

    /// Returns a name as it is stored and reported.
    pub fn stored(self, name: impl Into<String>) -> String {
        let name: String = name.into();
        if self == NameCase::Lowercase { name.to_lowercase() } else { name }
    }
}

impl From<NameCase> for u64 {
    fn from(case: NameCase) -> u64 {
        match case {
            NameCase::Sensitive => 0,
            NameCase::Lowercase => 1,
            NameCase::Insensitive => 2,
        }
    }
}

const INVALID_VALUE: &str = "lower-case-table-names must be 0, 1 or 2";

impl TryFrom<u64> for NameCase {
    type Error = &'static str;

    fn try_from(value: u64) -> Result<NameCase, &'static str> {
        match value {
            0 => Ok(NameCase::Sensitive),
            1 => Ok(NameCase::Lowercase),
            2 => Ok(NameCase::Insensitive),
            _ => Err(INVALID_VALUE),
        }
    }
}

impl std::str::FromStr for NameCase {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<NameCase, &'static str> {
        NameCase::try_from(text.parse::<u64>().map_err(|_| INVALID_VALUE)?)
    }
}

impl std::fmt::Display for NameCase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", u64::from(*self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_equal_exactly_if_their_keys_are() {
        let names = ["users", "Users", "über", "ÜBER", "uber", "information_schema", "INFORMATION_SCHEMA"];
        for case in [NameCase::Sensitive, NameCase::Lowercase, NameCase::Insensitive] {
            assert_eq!(case.to_string().parse::<NameCase>(), Ok(case));
            for (a, b) in names.into_iter().flat_map(|a| names.map(|b| (a, b))) {
                assert_eq!(case.equal(a, b), case.key(a) == case.key(b), "{case} {a} {b}");
                assert_eq!(case.same_database(a, b), case.database_key(a) == case.database_key(b));
            }
            assert_eq!(case.equal("über", "ÜBER"), case != NameCase::Sensitive);
            assert!(!case.equal("über", "uber"));
            assert!(case.same_table(("information_schema", "TABLES"), ("Information_Schema", "tables")));
            assert_eq!(case.stored("Users") == "users", case == NameCase::Lowercase);
        }
        assert!("3".parse::<NameCase>().is_err());
    }
}
