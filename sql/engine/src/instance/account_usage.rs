//! Account resource limits. Counters are local to each server and are reset when it restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;

use rutile_auth::{Account, AccountName, AccountOptions};
use rutile_error::{Error, Result};

const HOUR: Duration = Duration::from_secs(3600);

/// Resource usage of all accounts on this server.
#[derive(Default)]
pub struct AccountLimiter {
    usage: DashMap<AccountName, AccountUsage>,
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

/// Counts a connection against its account's limit until it is dropped.
pub struct ConnectionGuard {
    limiter: Arc<AccountLimiter>,
    account: AccountName,
    /// Whether the account has limits of its own, so that its statements are counted too.
    pub counts_statements: bool,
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

/// The way in which a session comes to this server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    Login,
    /// A proxy brings it from another connection. Its login has been counted there.
    Resumption,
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

    /// Counts a connection. Returns a guard if a limit applies. `default_connections_max` is the global
    /// `max_user_connections`, or 0.
    ///
    /// # Errors
    ///
    /// Fails with error 1226 if a limit of the account is exceeded, or with 1203 if the global one is.
    pub fn connect(
        self: &Arc<Self>,
        account: &Account,
        arrival: Arrival,
        default_connections_max: u64,
        now: Instant,
    ) -> Result<Option<ConnectionGuard>> {
        let name = &account.name;
        let options = &account.options;
        if !options.has_limits() && default_connections_max == 0 {
            return Ok(None);
        }
        self.with_usage(name, now, |usage| {
            if options.connections_max == 0 && (1..=usage.connections).contains(&default_connections_max) {
                return Err(Error::TooManyUserConnections { user: name.user.clone() });
            }
            if arrival == Arrival::Login {
                let hourly = options.connections_per_hour;
                increment(&mut usage.logins, hourly, &name.user, "max_connections_per_hour")?;
            }
            increment(&mut usage.connections, options.connections_max, &name.user, "max_user_connections")
        })?;
        let counts_statements = options.has_limits();
        Ok(Some(ConnectionGuard { limiter: Arc::clone(self), account: name.clone(), counts_statements }))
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
            if changes_rows {
                increment(&mut usage.updates, options.updates_per_hour, &name.user, "max_updates")
            } else {
                Ok(())
            }
        })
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
        let first = limiter.connect(&account, Arrival::Login, 0, now);
        assert!(first.is_ok() && limiter.connect(&account, Arrival::Login, 0, now).is_err());
        drop(first);
        assert!(limiter.connect(&account, Arrival::Login, 0, now).is_ok());
    }
}
