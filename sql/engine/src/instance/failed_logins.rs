//! Blocks an account after `FAILED_LOGIN_ATTEMPTS` consecutive failed logins, on whichever servers they
//! happen.
//!
//! Each server remembers the cluster timestamps of its own attempts. After a failure, it asks the other
//! servers for theirs and counts the failures since the last success. It records its failure before it asks,
//! so of two concurrent failures at least one sees both. Only the block itself is written, as part of the
//! account.
//!
//! The attempts of a server that has restarted or is unreachable are not counted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use rutile_auth::{Account, AccountName, AccountOptions};
use rutile_catalog::Catalog;
use rutile_catalog::service::now_ms;
use rutile_cluster::peers::PeerRequest;
use rutile_error::{Error, Result};
use serde::{Deserialize, Serialize};

const DAY_MS: i64 = 86_400_000;
/// Maximum time that a login waits for a timestamp, or for the attempts on other servers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The failed-login tracking of one server.
pub struct FailedLogins {
    catalog: Arc<Catalog>,
    attempts: DashMap<AccountName, Attempts>,
}

/// Identifies the period in which attempts count together. The time of the last password change tells apart
/// accounts that have had the same name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Epoch {
    login_epoch: u64,
    changed_ms: i64,
}

impl Epoch {
    fn of(options: &AccountOptions) -> Epoch {
        Epoch { login_epoch: options.login_epoch, changed_ms: options.changed_ms }
    }
}

/// The timestamps of the attempts on one account and one server.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Attempts {
    epoch: Epoch,
    last_success: u64,
    /// The latest failures, at most as many as block the account.
    failures: VecDeque<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
struct GetAttempts(AccountName);

impl PeerRequest for GetAttempts {
    const METHOD: &'static str = "login_attempts";
    type Response = Option<Attempts>;
}

impl FailedLogins {
    /// Creates the tracker, and offers its attempts to the other servers.
    pub fn new(catalog: &Arc<Catalog>) -> Arc<FailedLogins> {
        let tracker = Arc::new(FailedLogins { catalog: Arc::clone(catalog), attempts: DashMap::new() });
        let served = Arc::clone(&tracker);
        catalog.peers().handle(move |GetAttempts(name)| std::future::ready(served.local_attempts(&name)));
        tracker
    }

    /// Records the result of a password check for a client on `host`.
    ///
    /// # Errors
    ///
    /// Fails with error 3955 if the account is blocked, whatever the result.
    pub async fn record(self: &Arc<Self>, name: &AccountName, host: &str, succeeded: bool) -> Result<()> {
        let Some(account) = self.tracked_account(name) else { return Ok(()) };
        check_blocked(&account, host, now_ms())?;
        // The task survives a login that times out.
        let counted = tokio::spawn(Arc::clone(self).count(account, succeeded)).await;
        if let Ok(Err(error)) = counted {
            tracing::warn!(account = %name, %error, "cannot track a login attempt");
        }
        self.tracked_account(name).map_or(Ok(()), |account| check_blocked(&account, host, now_ms()))
    }

    /// Unblocks all accounts and forgets their failed logins, for FLUSH PRIVILEGES.
    ///
    /// # Errors
    ///
    /// Fails if the catalog change cannot be committed.
    pub async fn reset_all(&self) -> Result<()> {
        let schema = self.catalog.snapshot();
        let tracked = schema.accounts().iter().filter(|account| account.options.tracks_failed_logins());
        let names: Vec<_> = tracked.map(|account| account.name.clone()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let reset = self.catalog.change_accounts(|accounts| {
            for name in &names {
                if let Some(account) = accounts.get_mut(name) {
                    account.options.reset_failed_logins(None);
                }
            }
            Ok(())
        });
        reset.await
    }

    fn tracked_account(&self, name: &AccountName) -> Option<Arc<Account>> {
        self.catalog
            .snapshot()
            .accounts()
            .get(name)
            .filter(|found| found.options.tracks_failed_logins())
            .cloned()
    }

    fn local_attempts(&self, name: &AccountName) -> Option<Attempts> {
        self.attempts.get(name).map(|attempts| attempts.clone())
    }

    /// Adds an attempt, and blocks the account if it is one failure too many.
    async fn count(self: Arc<Self>, account: Arc<Account>, succeeded: bool) -> Result<()> {
        let name = &account.name;
        let epoch = Epoch::of(&account.options);
        let limit = account.options.failed_logins as usize;
        let ts = tokio::time::timeout(CLUSTER_TIMEOUT, self.catalog.client().timestamp()).await;
        let ts = ts.map_err(|_| Error::internal("timed out waiting for a timestamp"))??.0;
        self.attempts.entry(name.clone()).or_default().add(epoch, ts, succeeded, limit);
        if succeeded {
            return Ok(());
        }
        let remote = self.catalog.peers().call_others(GetAttempts(name.clone()), CLUSTER_TIMEOUT).await;
        let remote = remote.into_iter().filter_map(|(_, response)| response.ok().flatten());
        let all: Vec<_> =
            remote.chain(self.local_attempts(name)).filter(|known| known.epoch == epoch).collect();
        if consecutive_failures(&all) < limit {
            return Ok(());
        }
        let blocked = self.catalog.change_accounts(|accounts| {
            if let Some(account) = accounts.get_mut(name).filter(|found| Epoch::of(&found.options) == epoch) {
                account.options.reset_failed_logins(Some(now_ms()));
            }
            Ok(())
        });
        blocked.await
    }
}

impl Attempts {
    fn add(&mut self, epoch: Epoch, ts: u64, succeeded: bool, limit: usize) {
        if self.epoch != epoch {
            *self = Attempts { epoch, ..Attempts::default() };
        }
        if succeeded {
            self.last_success = self.last_success.max(ts);
            self.failures.retain(|failure| *failure > ts);
            return;
        }
        if self.failures.len() >= limit {
            self.failures.pop_front();
        }
        self.failures.push_back(ts);
    }
}

/// Counts the failures since the last success on any server.
fn consecutive_failures(servers: &[Attempts]) -> usize {
    let last_success = servers.iter().map(|attempts| attempts.last_success).max().unwrap_or(0);
    servers.iter().flat_map(|attempts| &attempts.failures).filter(|failure| **failure > last_success).count()
}

fn check_blocked(account: &Account, host: &str, now_ms: i64) -> Result<()> {
    let options = &account.options;
    let Some(blocked_ms) = options.blocked_ms else { return Ok(()) };
    let remaining_days = options.lock_days - (now_ms - blocked_ms) / DAY_MS;
    if options.lock_days > 0 && remaining_days <= 0 {
        return Ok(());
    }
    let days = |days: i64| if options.lock_days < 0 { "unlimited".to_owned() } else { days.to_string() };
    Err(Error::AccountBlockedByPasswordLock {
        user: account.name.user.as_str().into(),
        host: host.into(),
        days: days(options.lock_days).into(),
        remaining: days(remaining_days).into(),
        failures: options.failed_logins,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_on_any_server_ends_a_series_of_failures() {
        let mut servers = [Attempts::default(), Attempts::default()];
        let attempts =
            [(0, false, 1), (1, false, 2), (1, true, 0), (0, false, 1), (1, false, 2), (0, false, 3)];
        for (ts, (server, succeeded, expected)) in (1..).zip(attempts) {
            servers[server].add(Epoch::default(), ts, succeeded, 3);
            assert_eq!(consecutive_failures(&servers), expected, "attempt {ts}");
        }
    }

    #[test]
    fn block_ends_after_the_lock_time() {
        let mut account = Account::new(AccountName::new("app", "%"));
        account.options.failed_logins = 2;
        account.options.lock_days = 3;
        account.options.reset_failed_logins(Some(0));
        assert!(check_blocked(&account, "localhost", 3 * DAY_MS - 1).is_err());
        assert!(check_blocked(&account, "localhost", 3 * DAY_MS).is_ok());
        account.options.lock_days = -1;
        assert!(check_blocked(&account, "localhost", 1000 * DAY_MS).is_err());
    }
}
