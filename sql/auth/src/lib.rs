//! Accounts, authentication data and privileges. This crate does no I/O: the catalog stores the accounts,
//! and the session executes the statements that change them.
//!
//! [`AccountSet`] holds all accounts as of one schema version. [`SecurityContext`] holds the effective
//! privileges of one account and its roles; it is built at login and rebuilt when accounts change. A
//! statement checks it once per table, or not at all if the account has the privilege globally.

mod access;
mod account;
mod account_set;
mod dynamic;
mod effects;
mod hex_bytes;
mod names;
mod options;
pub mod password;
mod past;
pub mod pattern;
mod privileges;
mod restrictions;
mod routine;
mod show;
#[cfg(test)]
mod tests;

pub use self::options::{AccountOptions, PastPassword, Tls};
pub use access::SecurityContext;
pub use account::{Account, AuthPlugin, Grants, TableGrant};
pub use account_set::{AccountSet, host_matches};
pub use dynamic::{DYNAMIC, dynamic};
pub use names::AccountName;
pub use privileges::{GlobalPrivilege, Privileges};
pub use restrictions::Restrictions;
pub use routine::RoutineGrant;
