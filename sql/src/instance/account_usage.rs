//! Account resource limits and failed-login tracking. Counters are local to each server and are reset when it
//! restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;

use rutile_catalog::privilege::{Account, AccountName, AccountOptions};
use rutile_error::{Error, Result};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// Resource usage and failed logins of all accounts on this server.
#[derive(Default)]
pub struct AccountLimiter {
    usage: DashMap<AccountName, AccountUsage>,
    failures: DashMap<AccountName, LoginFailures>,
}

/// Resource usage of one account.
struct AccountUsage {
    connections: u64,
    /// Start of the current one-hour window.
    window_start: Instant,
    questions: u64,
    updates: u64,
    logins: u64,
}

/// Consecutive failed logins of one account.
struct LoginFailures {
    /// The account definition at the time of the failures. Altering the account unblocks it.
    account: Arc<Account>,
    count: u64,
    last: Instant,
}

/// Counts a connection against its account's limit until it is dropped.
pub struct ConnectionGuard {
    limiter: Arc<AccountLimiter>,
    account: AccountName,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Some(mut usage) = self.limiter.usage.get_mut(&self.account) {
            usage.connections -= 1;
        }
    }
}

/// Increments `counter`, or fails with error 1226 if it has reached `max`. A `max` of 0 means unlimited.
fn increment(counter: &mut u64, max: u64, user: &str, resource: &str) -> Result<()> {
    if max > 0 && *counter >= max {
        return Err(Error::UserLimitReached { user: user.to_owned(), resource: resource.to_owned(), max });
    }
    *counter += 1;
    Ok(())
}

impl AccountLimiter {
    fn with_usage<T>(&self, name: &AccountName, now: Instant, f: impl FnOnce(&mut AccountUsage) -> T) -> T {
        let fresh =
            || AccountUsage { connections: 0, window_start: now, questions: 0, updates: 0, logins: 0 };
        let mut usage = self.usage.entry(name.clone()).or_insert_with(fresh);
        if now.duration_since(usage.window_start) >= HOUR {
            *usage = AccountUsage { connections: usage.connections, ..fresh() };
        }
        f(&mut usage)
    }

    /// Counts a login. Returns a guard if the account has resource limits.
    ///
    /// # Errors
    ///
    /// Fails with error 1226 if `max_connections_per_hour` or `max_user_connections` is exceeded.
    pub fn connect(self: &Arc<Self>, account: &Account, now: Instant) -> Result<Option<ConnectionGuard>> {
        let (name, options) = (&account.name, &account.options);
        if !options.has_limits() {
            return Ok(None);
        }
        self.with_usage(name, now, |usage| {
            let hourly = options.connections_per_hour;
            increment(&mut usage.logins, hourly, &name.user, "max_connections_per_hour")?;
            increment(&mut usage.connections, options.connections_max, &name.user, "max_user_connections")
        })?;
        Ok(Some(ConnectionGuard { limiter: Arc::clone(self), account: name.clone() }))
    }

    /// Counts a statement against the account's hourly limits.
    ///
    /// # Errors
    ///
    /// Fails with error 1226 if `max_questions` or `max_updates` is exceeded.
    pub fn count_statement(
        &self,
        name: &AccountName,
        options: &AccountOptions,
        changes_rows: bool,
        now: Instant,
    ) -> Result<()> {
        self.with_usage(name, now, |usage| {
            increment(&mut usage.questions, options.queries_per_hour, &name.user, "max_questions")?;
            match changes_rows {
                true => increment(&mut usage.updates, options.updates_per_hour, &name.user, "max_updates"),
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
        let options = &account.options;
        if options.failed_logins == 0 || options.lock_days == 0 {
            return Ok(());
        }
        let Some(failures) = self.failures.get(&account.name).filter(|known| known.account == *account)
        else {
            return Ok(());
        };
        let elapsed_days = now.duration_since(failures.last).as_secs() / DAY.as_secs();
        let remaining_days = options.lock_days - elapsed_days as i64;
        if failures.count < options.failed_logins || (options.lock_days > 0 && remaining_days <= 0) {
            return Ok(());
        }
        let days = |days: i64| if options.lock_days < 0 { "unlimited".to_owned() } else { days.to_string() };
        Err(Error::AccountBlockedByPasswordLock {
            user: account.name.user.clone(),
            host: host.to_owned(),
            days: days(options.lock_days),
            remaining: days(remaining_days),
            failures: failures.count,
        })
    }

    /// Records the result of a password check.
    pub fn record_login_attempt(&self, account: &Arc<Account>, succeeded: bool, now: Instant) {
        if account.options.failed_logins == 0 {
            return;
        }
        if succeeded {
            self.failures.remove(&account.name);
            return;
        }
        let fresh = || LoginFailures { account: Arc::clone(account), count: 0, last: now };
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

    fn account(change: impl FnOnce(&mut AccountOptions)) -> Arc<Account> {
        let mut account = Account::new(AccountName::new("app", "%"));
        change(&mut account.options);
        Arc::new(account)
    }

    #[test]
    fn hourly_statement_limits_reset_each_hour() {
        let limiter = AccountLimiter::default();
        let account = account(|options| (options.queries_per_hour, options.updates_per_hour) = (3, 1));
        let start = Instant::now();
        let is_allowed =
            |changes, now| limiter.count_statement(&account.name, &account.options, changes, now).is_ok();
        assert!(
            is_allowed(true, start)
                && !is_allowed(true, start)
                && is_allowed(false, start)
                && !is_allowed(false, start)
        );
        assert!(is_allowed(true, start + HOUR));
    }

    #[test]
    fn connection_counts_until_dropped() {
        let limiter = Arc::<AccountLimiter>::default();
        let account = account(|options| options.connections_max = 1);
        let now = Instant::now();
        let first = limiter.connect(&account, now);
        assert!(first.is_ok() && limiter.connect(&account, now).is_err());
        drop(first);
        assert!(limiter.connect(&account, now).is_ok());
    }

    #[test]
    fn failed_logins_block_until_lock_expires_or_account_changes() {
        let limiter = AccountLimiter::default();
        let blocked = account(|options| (options.failed_logins, options.lock_days) = (2, 3));
        let now = Instant::now();
        let is_open = |account: &Arc<Account>, now| limiter.check_blocked(account, "localhost", now).is_ok();
        limiter.record_login_attempt(&blocked, false, now);
        assert!(is_open(&blocked, now));
        limiter.record_login_attempt(&blocked, false, now);
        assert!(!is_open(&blocked, now + DAY) && is_open(&blocked, now + 3 * DAY));
        let mut changed = Account::clone(&blocked);
        changed.auth = vec![1];
        let changed = Arc::new(changed);
        assert!(is_open(&changed, now));
        limiter.record_login_attempt(&blocked, true, now);
        assert!(is_open(&blocked, now));
    }
}
