//! The names of accounts, and the comparison of the names in grants.

use std::fmt;

use rutile_parser::NameCase;
use rutile_parser::ast::quote_name;
use serde::{Deserialize, Serialize};

/// The `'user'@'host'` name of an account or role. Names sort as in `mysql.user`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AccountName {
    /// The lowercase host pattern. `%` matches any number of characters and `_` matches one.
    pub host: String,
    /// The user name; empty for the anonymous user.
    pub user: String,
}

impl AccountName {
    /// Creates a name, converting the host to lowercase.
    pub fn new(user: impl Into<String>, host: impl Into<String>) -> AccountName {
        AccountName { user: user.into(), host: host.into().to_lowercase() }
    }

    /// `` `user`@`host` ``
    pub fn quoted(&self) -> String {
        format!("{}@{}", quote_name(&self.user), quote_name(&self.host))
    }
}

impl fmt::Display for AccountName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'@'{}'", self.user, self.host)
    }
}

/// Compares column or routine names, which always ignore case.
pub(super) fn names_equal(a: &str, b: &str) -> bool {
    NameCase::Insensitive.equal(a, b)
}
