//! The account that a name in a statement stands for.

use rutile_auth::{AccountName, AccountSet};
use rutile_parser::ast::AccountRef;

/// Resolves a name, or `CURRENT_USER` to `current`.
///
/// MySQL ignores white space around the user and the host, and a replica must change the same account as its
/// source. Release 0.5 kept the white space, so an existing account can still be named with it.
pub fn resolve(account: &AccountRef, current: &AccountName, accounts: &AccountSet) -> AccountName {
    if account.current {
        return current.clone();
    }
    let exact = AccountName::new(&account.user, &account.host);
    if accounts.get(&exact).is_some() {
        return exact;
    }
    let is_space = |character: char| character.is_ascii() && character.is_whitespace();
    AccountName::new(account.user.trim_matches(is_space), account.host.trim_matches(is_space))
}
