//! All accounts of the cluster as of one schema version.

use std::collections::BTreeSet;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;

use super::account::Account;
use super::pattern;
use super::privileges::Privileges;
use crate::names::AccountName;

/// All accounts as of one schema version. A clone shares them, so the cost of a change does not grow with
/// their number.
#[derive(Debug, Clone)]
pub struct AccountSet {
    /// The last schema version that changed the accounts.
    version: i64,
    /// Whether any account has ever been stored.
    stored: bool,
    accounts: RedBlackTreeMapSync<AccountName, Arc<Account>>,
    /// The accounts that may have changed since `version`.
    modified: BTreeSet<AccountName>,
    name_case: NameCase,
    /// A copy of the variable `partial_revokes`, on which the meaning of database grants depends.
    partial_revokes: bool,
    /// A copy of the [horizon](crate::past) that applies to all accounts, which is stored with the variables.
    pub(super) common_horizon: Option<i64>,
}

impl Default for AccountSet {
    fn default() -> AccountSet {
        AccountSet::new(0, Vec::new())
    }
}

impl AccountSet {
    /// Creates the set from stored accounts. Without any, it contains only root.
    pub fn new(version: i64, accounts: Vec<Account>) -> AccountSet {
        let stored = !accounts.is_empty();
        let accounts = if stored { accounts } else { vec![Account::root()] };
        let accounts = accounts.into_iter().map(|account| (account.name.clone(), Arc::new(account)));
        AccountSet {
            version,
            stored,
            accounts: accounts.collect(),
            modified: BTreeSet::new(),
            name_case: NameCase::default(),
            partial_revokes: false,
            common_horizon: None,
        }
    }

    /// Returns this set for a cluster with this `lower_case_table_names`.
    #[must_use]
    pub fn with_name_case(self, name_case: NameCase) -> AccountSet {
        AccountSet { name_case, ..self }
    }

    /// Returns the rules for the names of databases and tables in grants.
    pub fn name_case(&self) -> NameCase {
        self.name_case
    }

    /// Returns the last schema version that changed the accounts.
    pub fn version(&self) -> i64 {
        self.version
    }

    /// Returns a number that differs between two sets of a cluster if their privileges may differ.
    pub fn privileges_version(&self) -> i64 {
        let version = self.version.max(self.common_horizon.unwrap_or(0));
        (version << 1) | i64::from(self.partial_revokes)
    }

    /// Returns whether `partial_revokes` is on.
    pub fn partial_revokes(&self) -> bool {
        self.partial_revokes
    }

    /// Sets the copies of `partial_revokes` and the common horizon. The set stays shared if that does not
    /// change it.
    pub fn set_variables(set: &mut Arc<AccountSet>, partial_revokes: bool, common_horizon: Option<i64>) {
        if set.partial_revokes != partial_revokes || set.common_horizon != common_horizon {
            let set = Arc::make_mut(set);
            set.partial_revokes = partial_revokes;
            set.common_horizon = common_horizon;
        }
    }

    /// Returns whether any account has a partial revoke.
    pub fn has_restrictions(&self) -> bool {
        self.iter().any(|account| !account.grants.restrictions.is_empty())
    }

    /// Returns whether no account has ever been changed.
    pub fn is_untouched(&self) -> bool {
        !self.stored
    }

    /// The account with this name.
    pub fn get(&self, name: &AccountName) -> Option<&Arc<Account>> {
        self.accounts.get(name)
    }

    /// Returns the account with this name, mutably.
    pub fn get_mut(&mut self, name: &AccountName) -> Option<&mut Account> {
        self.modified.insert(name.clone());
        self.accounts.get_mut(name).map(Arc::make_mut)
    }

    /// Iterates over all accounts, ordered by host and user.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.accounts.values()
    }

    /// Applies `change` to the accounts that satisfy `is_affected`.
    pub fn update(&mut self, is_affected: impl Fn(&Account) -> bool, mut change: impl FnMut(&mut Account)) {
        let affected = self.iter().filter(|account| is_affected(account));
        let names: Vec<AccountName> = affected.map(|account| account.name.clone()).collect();
        for name in &names {
            change(self.get_mut(name).expect("the account was just found"));
        }
    }

    /// Inserts or replaces an account.
    pub fn put(&mut self, account: Account) {
        self.modified.insert(account.name.clone());
        self.accounts.insert_mut(account.name.clone(), Arc::new(account));
    }

    /// Removes an account.
    pub fn remove(&mut self, name: &AccountName) -> Option<Arc<Account>> {
        let removed = Arc::clone(self.accounts.get(name)?);
        self.modified.insert(name.clone());
        self.accounts.remove_mut(name);
        Some(removed)
    }

    /// Finds the account for a client login. Specific hosts take precedence over patterns, and named users
    /// over the anonymous user.
    pub fn find(&self, user: &str, host: &str) -> Option<&Arc<Account>> {
        let is_match = |pattern: &&str| host_matches(pattern, host);
        let candidates = self.hosts().filter(is_match).flat_map(|pattern| {
            ["", user].into_iter().filter_map(move |user| {
                self.get(&AccountName { host: pattern.to_owned(), user: user.to_owned() })
            })
        });
        let rank = |account: &&Arc<Account>| {
            (std::cmp::Reverse(pattern::specificity(&account.name.host)), account.name.user.is_empty())
        };
        candidates.min_by_key(rank)
    }

    /// Returns the distinct host patterns in order, without visiting every account.
    fn hosts(&self) -> impl Iterator<Item = &str> {
        let first = self.accounts.keys().next();
        let names = std::iter::successors(first, move |previous| {
            let after = AccountName { host: format!("{}\0", previous.host), user: String::new() };
            self.accounts.range(after..).next().map(|(name, _)| name)
        });
        names.map(|name| name.host.as_str())
    }

    /// Returns these accounts and all roles granted to them, transitively.
    pub fn with_roles<'n>(&self, names: impl IntoIterator<Item = &'n AccountName>) -> Vec<&Arc<Account>> {
        let mut reachable: Vec<&Arc<Account>> = Vec::new();
        let mut pending: Vec<&Arc<Account>> = names.into_iter().filter_map(|name| self.get(name)).collect();
        while let Some(account) = pending.pop() {
            if !reachable.iter().any(|visited| Arc::ptr_eq(visited, account)) {
                reachable.push(account);
                pending.extend(account.roles.keys().filter_map(|role| self.get(role)));
            }
        }
        reachable
    }

    /// Resolves a definer to the account with this name, or else to the account that such a client would log
    /// in to. Views imported from other servers typically have the definer `root@localhost`.
    pub fn resolve_definer(&self, name: &AccountName) -> Option<&Arc<Account>> {
        let definer = self.get(name).or_else(|| self.find(&name.user, &name.host));
        definer.filter(|account| account.name.user == name.user)
    }

    /// Returns whether an account may log in from this host. An account that has no password and could grant
    /// itself all privileges is restricted to localhost.
    pub fn allows_login_from(&self, account: &Account, host: &str) -> bool {
        let admin_privileges = Privileges::SUPER.or(Privileges::CREATE_USER).or(Privileges::GRANT);
        let is_admin = || {
            self.with_roles([&account.name])
                .iter()
                .any(|holder| holder.grants.global.has_any(admin_privileges))
        };
        host == "localhost" || !account.auth.is_empty() || !is_admin()
    }

    /// Returns whether `new`, a modified clone of this set, differs from it.
    pub fn differs_from(&self, new: &AccountSet) -> bool {
        new.modified.iter().any(|name| self.get(name) != new.get(name))
    }

    /// Compares with `new`, a modified clone of this set. Returns the accounts that were added or changed,
    /// and the names of the accounts that were dropped.
    pub fn changes(&self, new: &AccountSet) -> (Vec<Arc<Account>>, Vec<AccountName>) {
        if !self.stored {
            return (new.iter().cloned().collect(), Vec::new());
        }
        let mut put = Vec::new();
        let mut dropped = Vec::new();
        for name in new.modified.iter().filter(|name| self.get(name) != new.get(name)) {
            match new.get(name) {
                Some(account) => put.push(Arc::clone(account)),
                None => dropped.push(name.clone()),
            }
        }
        (put, dropped)
    }

    /// Marks the set as stored by schema version `version`.
    pub fn mark_stored(&mut self, version: i64) {
        self.version = version;
        self.stored = true;
        self.modified.clear();
    }

    /// Revokes the privileges on a dropped routine from all accounts.
    pub fn revoke_on_routine(&mut self, kind: ProgramKind, database: &str, name: &str) {
        let case = self.name_case();
        self.update(
            |account| account.grants.routines.iter().any(|grant| grant.is_on(case, kind, database, name)),
            |account| account.grants.routines.retain(|grant| !grant.is_on(case, kind, database, name)),
        );
    }
}

/// Returns whether a client host matches a host pattern.
pub fn host_matches(pattern: &str, host: &str) -> bool {
    if pattern.eq_ignore_ascii_case("localhost") && matches!(host, "127.0.0.1" | "::1") {
        return true;
    }
    pattern::matches(pattern, host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &[(&str, &str)]) -> AccountSet {
        let account = |(user, host): &(&str, &str)| Account::new(AccountName::new(*user, *host));
        AccountSet::new(1, names.iter().map(account).collect())
    }

    #[test]
    fn most_specific_host_wins_then_named_user() {
        let set = set(&[("app", "%"), ("app", "10.0.%"), ("", "10.0.0.1"), ("app", "localhost")]);
        let found = |user, host| set.find(user, host).map(|a| (a.name.user.as_str(), a.name.host.as_str()));
        assert_eq!(found("app", "10.0.0.2"), Some(("app", "10.0.%")));
        assert_eq!(found("app", "10.0.0.1"), Some(("", "10.0.0.1")));
        assert_eq!(found("app", "127.0.0.1"), Some(("app", "localhost")));
        assert_eq!(found("app", "10.1.0.1"), Some(("app", "%")));
        assert_eq!(found("other", "10.1.0.1"), None);
    }

    #[test]
    fn passwordless_admin_is_restricted_to_localhost() {
        let mut set = set(&[("root", "%"), ("app", "%"), ("admin", "%")]);
        let root = AccountName::new("root", "%");
        let app = AccountName::new("app", "%");
        let admin = AccountName::new("admin", "%");
        set.put(Account::root());
        set.get_mut(&admin).unwrap().roles.insert(root.clone(), false);
        let admits = |set: &AccountSet, name, host| set.allows_login_from(set.get(name).unwrap(), host);
        assert!(admits(&set, &root, "localhost") && !admits(&set, &root, "10.0.0.1"));
        assert!(admits(&set, &app, "10.0.0.1") && !admits(&set, &admin, "10.0.0.1"));
        set.get_mut(&root).unwrap().auth = vec![1];
        assert!(admits(&set, &root, "10.0.0.1"));
    }

    #[test]
    fn changes_list_only_accounts_that_differ() {
        let old = set(&[("a", "%"), ("b", "%"), ("c", "%")]);
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|user| AccountName::new(user, "%"));
        let mut new = old.clone();
        assert!(new.get_mut(&a).is_some());
        new.put(Account::new(d.clone()));
        new.remove(&d);
        assert!(!old.differs_from(&new));
        new.update(|account| account.name == b, |account| account.auth = vec![1]);
        new.remove(&c);
        assert_eq!(old.changes(&new), (vec![Arc::clone(new.get(&b).unwrap())], vec![c]));
        assert!(old.get(&b).unwrap().auth.is_empty());
    }

    #[test]
    fn first_change_also_stores_root() {
        let old = AccountSet::default();
        let mut new = old.clone();
        new.put(Account::new(AccountName::new("app", "%")));
        assert_eq!(old.changes(&new).0.len(), 2);
        new.mark_stored(5);
        let mut later = new.clone();
        later.remove(&AccountName::new("app", "%"));
        assert_eq!(new.changes(&later), (vec![], vec![AccountName::new("app", "%")]));
    }
}
