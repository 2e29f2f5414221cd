//! Each account's share of one server, which enforces the `ACCOUNT_LIMIT` of resource groups.
//!
//! A session uses the share of the account that has logged in, and an event uses the share of its definer.
//! The resource group in which a statement runs, the active roles and the definers of stored programs make no
//! difference. The server's own sessions have no share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use rutile_auth::AccountName;
use rutile_base::MemoryBudget;
use rutile_client::clock;
use rutile_error::{Error, Result};
use rutile_executor::context::MemoryQueue;
use rutile_parser::ast::AccountLimit;
use rutile_schema::model::resource_group::{AccountLimits, are_account_limits_enabled};

use super::Instance;
use super::input_window::InputWindow;
use crate::variables::value_by_name;

/// The default of `GC_HOLD_TIMEOUT`, which is long enough for a dump.
const DEFAULT_GC_HOLD_MS: u64 = 24 * 3_600_000;
/// Interval at which the shares are refreshed and the holds on garbage collection are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The limits of an account, and what its sessions use on this server.
pub struct AccountShare {
    account: AccountName,
    definition: RwLock<ShareDefinition>,
    /// The budget of the account's sessions, statements and transactions.
    pub(crate) memory: Arc<MemoryBudget>,
    /// The part of `memory` for large packets.
    pub input_memory: Arc<MemoryBudget>,
    /// The account's part of the server's window for large commands.
    pub input_window: InputWindow,
    pub(super) memory_queue: MemoryQueue,
    events: Arc<AtomicU64>,
    prepared_statements: Arc<AtomicU64>,
}

/// The limits of an account, as they were last read from the catalog.
#[derive(Default)]
struct ShareDefinition {
    /// The schema version from which the other fields were read.
    version: Option<i64>,
    /// `None` if the account is exempt.
    limits: Option<AccountLimits>,
    is_dropped: bool,
}

/// Counts one event run or prepared statement of an account until it is dropped.
pub(crate) struct UsageGuard(Arc<AtomicU64>);

impl UsageGuard {
    /// Increments the counter, unless it has reached `max`.
    fn new(counter: &Arc<AtomicU64>, max: u64) -> Option<UsageGuard> {
        counter
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |used| (used < max).then_some(used + 1))
            .ok()?;
        Some(UsageGuard(Arc::clone(counter)))
    }
}

impl Drop for UsageGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AccountShare {
    fn new(account: AccountName, instance: &Instance) -> AccountShare {
        let memory = MemoryBudget::child(&instance.memory, instance.memory.limit_bytes());
        AccountShare {
            account,
            definition: RwLock::default(),
            input_memory: MemoryBudget::child(&memory, memory.limit_bytes()),
            input_window: InputWindow::of_process().for_account(),
            memory_queue: instance.memory_queue.for_account(&memory),
            memory,
            events: Arc::default(),
            prepared_statements: Arc::default(),
        }
    }

    /// Reads the limits again if the catalog has changed.
    pub(super) fn refresh(&self, instance: &Instance) {
        if self.definition.read().version == Some(instance.catalog.version())
            || !are_account_limits_enabled()
            || instance.config.skip_grant_tables
        {
            return;
        }
        // The snapshot is taken first, because the catalog locks connections while it installs one.
        let schema = instance.catalog.snapshot();
        let mut definition = self.definition.write();
        if definition.version >= Some(schema.version()) {
            return;
        }
        definition.version = Some(schema.version());
        definition.is_dropped = schema.accounts().get(&self.account).is_none();
        // DROP USER must not free the remaining sessions from their limits.
        if !definition.is_dropped || definition.limits.is_none() {
            definition.limits = schema.resource_groups().account_limits(&self.account, schema.accounts());
        }
        let total_bytes = instance.memory.limit_bytes();
        let bytes = match definition.limits.as_ref().map(|limits| limits.get(&AccountLimit::Memory)) {
            Some(Some(bytes)) => total_bytes.min(*bytes as usize),
            Some(None) => total_bytes / 4 * 3,
            None => total_bytes,
        };
        self.memory.set_limit_bytes(bytes);
        self.input_memory.set_limit_bytes(bytes / 2);
    }

    /// Returns whether the account has limits, if only the built-in ones.
    pub fn is_limited(&self) -> bool {
        self.definition.read().limits.is_some()
    }

    /// Returns a limit that an administrator has set.
    pub(crate) fn limit(&self, limit: AccountLimit) -> Option<u64> {
        self.definition.read().limits.as_ref()?.get(&limit).copied()
    }

    /// Returns a limit or its default, or `u64::MAX` if the account is exempt.
    fn limit_or(&self, limit: AccountLimit, default: u64) -> u64 {
        if self.is_limited() { self.limit(limit).unwrap_or(default) } else { u64::MAX }
    }

    /// Returns the highest value to which a session may set a variable, if there is one.
    pub(crate) fn ceiling(&self, variable: &'static str, instance: &Instance) -> Option<u64> {
        let seconds = |limit| self.limit(limit).map(|ms| ms.div_ceil(1000));
        let global = || {
            let value = value_by_name(&instance.globals(), variable).as_u64();
            (self.is_limited() && value > 0).then_some(value)
        };
        match variable {
            "rutile_mem_quota_query" => self.limit(AccountLimit::Memory).or_else(global),
            "rutile_idle_transaction_timeout" => {
                seconds(AccountLimit::IdleTransactionTimeout).or_else(global)
            }
            "wait_timeout" => seconds(AccountLimit::WaitTimeout),
            "net_read_timeout" | "net_write_timeout" => seconds(AccountLimit::NetTimeout),
            _ => None,
        }
    }

    /// Lowers a session's timeouts to the account's limits.
    pub(crate) fn limit_timeouts(&self, timeouts: &mut ClientTimeouts) {
        for (limit, ms) in self.definition.read().limits.iter().flatten() {
            let max = Duration::from_millis(*ms);
            match limit {
                AccountLimit::WaitTimeout => timeouts.wait = timeouts.wait.min(max),
                AccountLimit::IdleTransactionTimeout => {
                    timeouts.idle_transaction =
                        Some(timeouts.idle_transaction.unwrap_or(timeouts.wait).min(max));
                }
                AccountLimit::NetTimeout => {
                    timeouts.read = timeouts.read.min(max);
                    timeouts.write = timeouts.write.min(max);
                }
                _ => {}
            }
        }
    }

    /// Counts a run of an event, or returns `None` if the run has to wait. Even if the server has no free
    /// connections, each account can run one event at a time.
    pub(crate) fn count_event(&self, instance: &Instance) -> Option<UsageGuard> {
        let clients_max = instance.clients_max();
        let max = self.limit_or(AccountLimit::Events, clients_max.div_ceil(4) as u64);
        let is_full = instance.connection_count() >= clients_max;
        UsageGuard::new(&self.events, if is_full { max.min(1) } else { max })
    }

    /// Counts a prepared statement. `server_max` is `max_prepared_stmt_count`.
    pub(crate) fn count_prepared(&self, server_max: u64) -> Result<UsageGuard> {
        let limit = AccountLimit::PreparedStatements;
        let max = self.limit_or(limit, server_max - server_max / 8);
        UsageGuard::new(&self.prepared_statements, max)
            .ok_or(Error::AccountLimitReached { limit: limit.name(), max })
    }

    /// Returns the time for which a session may hold back garbage collection.
    fn gc_hold_ms_max(&self) -> u64 {
        let is_dropped = self.definition.read().is_dropped;
        if is_dropped { 0 } else { self.limit_or(AccountLimit::GcHoldTimeout, DEFAULT_GC_HOLD_MS) }
    }
}

/// The times for which the server waits for a client.
pub struct ClientTimeouts {
    /// `wait_timeout`
    pub wait: Duration,
    /// `rutile_idle_transaction_timeout`, if it applies.
    pub idle_transaction: Option<Duration>,
    /// `net_read_timeout`
    pub read: Duration,
    /// `net_write_timeout`
    pub write: Duration,
}

impl Instance {
    /// Returns the share of an account. For an event's definer, such as `'root'@'localhost'`, this is the
    /// share of the account to which the definer resolves.
    pub(crate) fn share_of(&self, name: &AccountName) -> Arc<AccountShare> {
        let schema = self.catalog.snapshot();
        let account = schema.accounts().resolve_definer(name).map_or(name, |account| &account.name);
        let create = || Arc::new(AccountShare::new(account.clone(), self));
        let share = Arc::clone(&self.shares.entry(account.clone()).or_insert_with(create));
        share.refresh(self);
        share
    }

    /// Keeps the shares current and applies `GC_HOLD_TIMEOUT`, until the task is aborted.
    pub async fn watch_shares(self: Arc<Self>) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            self.shares
                .retain(|_, share| Arc::strong_count(share) > 1 || share.events.load(Ordering::Relaxed) > 0);
            for share in &self.shares {
                share.refresh(&self);
            }
            self.end_overdue_holds();
        }
    }

    /// Closes the connections that have held back garbage collection for longer than their accounts may.
    fn end_overdue_holds(&self) {
        let retention_ms = self.history_retention().as_millis() as u64;
        let oldest_ms = self.client.oldest_open_timestamp().map_or(0, clock::age_ms);
        if oldest_ms <= retention_ms {
            return;
        }
        for connection in &self.connections {
            let Some(share) = connection.share() else { continue };
            let held_ms = connection.hold_age_ms().min(oldest_ms).saturating_sub(retention_ms);
            if held_ms > share.gc_hold_ms_max() && !connection.ended.is_cancelled() {
                tracing::warn!(
                    connection = connection.id,
                    account = %share.account,
                    held_ms,
                    "closing a connection that holds back garbage collection; see GC_HOLD_TIMEOUT in ACCOUNT_LIMIT"
                );
                connection.kill();
            }
        }
    }
}
