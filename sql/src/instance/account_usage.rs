//! Account resource limits and failed-login tracking. Counters are local to each server and are reset when it
//! restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;

use rutile_catalog::privilege::{Account, AccountName, Terms};
use rutile_error::{Error, Result};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// Resource usage and failed logins of all accounts on this server.
#[derive(Default)]
pub struct AccountUse {
    counted: DashMap<AccountName, Counted>,
    failures: DashMap<AccountName, Failures>,
}

/// Resource usage of one account.
struct Counted {
    connections: u64,
    /// Start of the current one-hour window.
    hour: Instant,
    questions: u64,
    updates: u64,
    logins: u64,
}

/// Consecutive failed logins of one account.
struct Failures {
    /// The account definition at the time of the failures. Altering the account unblocks it.
    account: Arc<Account>,
    count: u64,
    last: Instant,
}

/// Counts a connection against its account's limit until it is dropped.
pub struct CountedConnection {
    all: Arc<AccountUse>,
    account: AccountName,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        if let Some(mut counted) = self.all.counted.get_mut(&self.account) {
            counted.connections -= 1;
        }
    }
}

/// Increments `counter`, or fails with error 1226 if it has reached `max`. A `max` of 0 means unlimited.
fn count(counter: &mut u64, max: u64, user: &str, resource: &str) -> Result<()> {
    if max > 0 && *counter >= max {
        return Err(Error::UserLimitReached { user: user.to_owned(), resource: resource.to_owned(), max });
    }
    *counter += 1;
    Ok(())
}

impl AccountUse {
    fn with<T>(&self, name: &AccountName, now: Instant, act: impl FnOnce(&mut Counted) -> T) -> T {
        let fresh = || Counted { connections: 0, hour: now, questions: 0, updates: 0, logins: 0 };
        let mut counted = self.counted.entry(name.clone()).or_insert_with(fresh);
        if now.duration_since(counted.hour) >= HOUR {
            *counted = Counted { connections: counted.connections, ..fresh() };
        }
        act(&mut counted)
    }

    /// Counts a login. Returns a guard if the account has resource limits.
    ///
    /// # Errors
    ///
    /// Fails with error 1226 if `max_connections_per_hour` or `max_user_connections` is exceeded.
    pub fn connect(self: &Arc<Self>, account: &Account, now: Instant) -> Result<Option<CountedConnection>> {
        let (name, terms) = (&account.name, &account.terms);
        if !terms.has_limits() {
            return Ok(None);
        }
        self.with(name, now, |counted| {
            let hourly = terms.connections_per_hour;
            count(&mut counted.logins, hourly, &name.user, "max_connections_per_hour")?;
            count(&mut counted.connections, terms.connections_max, &name.user, "max_user_connections")
        })?;
        Ok(Some(CountedConnection { all: Arc::clone(self), account: name.clone() }))
    }

    /// Counts a statement against the account's hourly limits.
    ///
    /// # Errors
    ///
    /// Fails with error 1226 if `max_questions` or `max_updates` is exceeded.
    pub fn ask(&self, name: &AccountName, terms: &Terms, changes_rows: bool, now: Instant) -> Result<()> {
        self.with(name, now, |counted| {
            count(&mut counted.questions, terms.queries_per_hour, &name.user, "max_questions")?;
            match changes_rows {
                true => count(&mut counted.updates, terms.updates_per_hour, &name.user, "max_updates"),
                false => Ok(()),
            }
        })
    }

    /// Checks that the account is not blocked after too many failed logins.
    ///
    /// # Errors
    ///
    /// Fails with error 3955 while the account is blocked.
    pub fn check_blocked(&self, account: &Arc<Account>, host: &str, now: Instant) -> Result<()> {
        let terms = &account.terms;
        if terms.failed_logins == 0 || terms.lock_days == 0 {
            return Ok(());
        }
        let Some(failures) = self.failures.get(&account.name).filter(|known| known.account == *account)
        else {
            return Ok(());
        };
        let passed_days = now.duration_since(failures.last).as_secs() / DAY.as_secs();
        let left_days = terms.lock_days - passed_days as i64;
        if failures.count < terms.failed_logins || (terms.lock_days > 0 && left_days <= 0) {
            return Ok(());
        }
        let days = |days: i64| if terms.lock_days < 0 { "unlimited".to_owned() } else { days.to_string() };
        Err(Error::AccountBlockedByPasswordLock {
            user: account.name.user.clone(),
            host: host.to_owned(),
            days: days(terms.lock_days),
            remaining: days(left_days),
            failures: failures.count,
        })
    }

    /// Records the result of a password check.
    pub fn tried(&self, account: &Arc<Account>, succeeded: bool, now: Instant) {
        if account.terms.failed_logins == 0 {
            return;
        }
        if succeeded {
            self.failures.remove(&account.name);
            return;
        }
        let fresh = || Failures { account: Arc::clone(account), count: 0, last: now };
        let mut failures = self.failures.entry(account.name.clone()).or_insert_with(fresh);
        if failures.account != *account {
            *failures = fresh();
        }
        failures.count += 1;
        failures.last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(change: impl FnOnce(&mut Terms)) -> Arc<Account> {
        let mut account = Account::new(AccountName::new("app", "%"));
        change(&mut account.terms);
        Arc::new(account)
    }

    #[test]
    fn an_hour_has_so_many_statements() {
        let all = AccountUse::default();
        let account = account(|terms| (terms.queries_per_hour, terms.updates_per_hour) = (3, 1));
        let start = Instant::now();
        let ask = |changes, now| all.ask(&account.name, &account.terms, changes, now).is_ok();
        assert!(ask(true, start) && !ask(true, start) && ask(false, start) && !ask(false, start));
        assert!(ask(true, start + HOUR));
    }

    #[test]
    fn connections_count_while_they_last() {
        let all = Arc::<AccountUse>::default();
        let account = account(|terms| terms.connections_max = 1);
        let now = Instant::now();
        let first = all.connect(&account, now);
        assert!(first.is_ok() && all.connect(&account, now).is_err());
        drop(first);
        assert!(all.connect(&account, now).is_ok());
    }

    #[test]
    fn wrong_passwords_block_for_days_or_until_the_account_changes() {
        let all = AccountUse::default();
        let blocked = account(|terms| (terms.failed_logins, terms.lock_days) = (2, 3));
        let now = Instant::now();
        let is_open = |account: &Arc<Account>, now| all.check_blocked(account, "localhost", now).is_ok();
        all.tried(&blocked, false, now);
        assert!(is_open(&blocked, now));
        all.tried(&blocked, false, now);
        assert!(!is_open(&blocked, now + DAY) && is_open(&blocked, now + 3 * DAY));
        let mut changed = Account::clone(&blocked);
        changed.auth = vec![1];
        let changed = Arc::new(changed);
        assert!(is_open(&changed, now));
        all.tried(&blocked, true, now);
        assert!(is_open(&blocked, now));
    }
}
