//! Accounts: who may log in, how they prove it, and what they may do. No I/O: the catalog stores accounts beside tables, the session
//! runs the statements that change them.
//!
//! [`AccountSet`] is all accounts as of one schema version. [`Access`] is what one of them may do, roles included: made when somebody
//! logs in, and again when accounts have changed. A statement asks it once per table, and nothing at all where the account has
//! the privilege on everything.

mod access;
mod account;
mod account_set;
mod dynamic;
pub mod password;
mod pattern;
mod privileges;
mod show;
mod terms;

pub use access::Access;
pub use account::{Account, AccountName, AuthPlugin, Grants, TableGrant};
pub use account_set::{AccountSet, host_matches};
pub use dynamic::{DYNAMIC, dynamic};
pub use privileges::Privileges;
pub use terms::{PastPassword, Terms, Tls};
