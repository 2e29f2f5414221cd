//! Server-wide sums of the sessions' status counters, the origins of their transactions, and the descriptions
//! of the status variables that MySQL lacks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rutile_base::stage::IoTarget;
use rutile_monitor::activity::{Activity, Actor};
use rutile_monitor::origins::{Origin, RetiredOrigins};
use rutile_monitor::status::{Counter, RecentUses, StatusCounters, TableIoCounts};
use rutile_schema::model::TableId;

use super::Instance;
use super::connection::ConnectionHandle;
use super::usage::UseCounts;

/// Minimum growth in the number of table I/O entries before those of dropped tables are removed.
const PRUNE_ENTRIES_MIN: usize = 1024;
/// Maximum number of pairs of user and host whose past sessions are summed separately. The others share one
/// sum.
const ACCOUNTS_MAX: usize = 4096;

/// Returns the description of a status variable, or `None` for one of MySQL's. It becomes the help text of the
/// variable's metric, and so appears in `docs/reference/metrics.md`.
pub fn description(name: &str) -> Option<&'static str> {
    Some(match name {
        "Ddl_jobs_done" => "Schema jobs that have succeeded on this server",
        "Ddl_jobs_failed" => "Schema jobs that have ended on this server without success",
        "Ddl_jobs_running" => "Schema changes and clones that run on this server now",
        "Ddl_rows_done" => "Rows processed by the schema jobs that have ended on this server",
        "Ddl_schema_version" => "Version of the catalog that this server has loaded",
        "Rutile_admission_limit" => "Transactions that may run at once. The limit adapts to the load",
        "Rutile_admission_waiting" => "Transactions that wait for admission now",
        "Rutile_admission_waits" => "Transactions that have had to wait for admission",
        "Rutile_deadlocks" => "Statements that have failed as the victim of a deadlock",
        "Rutile_definitions_bytes" => "Estimated memory of all databases, tables, views and stored programs",
        "Rutile_definitions_limit_bytes" => {
            "Limit on the memory of all definitions, from `rutile_definitions_max_bytes`"
        }
        "Rutile_lock_wait_timeouts" => "Statements that have failed because a lock wait timed out",
        "Rutile_lost_locks" => "Statements that have failed because a lock was lost, usually in a failover",
        "Rutile_memory_limit_bytes" => "Memory quota of all statements, `memory-quota-total`",
        "Rutile_memory_pressure" => {
            "From 0 to 4, as resident memory nears the limit. From 3 on, new transactions wait"
        }
        "Rutile_memory_process_limit_bytes" => "The `memory-limit` of the process",
        "Rutile_memory_resident_bytes" => "Resident memory of the process",
        "Rutile_memory_used_bytes" => "Part of the memory quota of all statements that is in use",
        "Rutile_plans_kept" => "New plans that proved slower, so that their statement kept its baseline",
        "Rutile_plans_replaced" => "New plans that have replaced the baseline of their statement",
        "Rutile_spill_bytes" => "Size of the spill files, which `spill-limit` bounds",
        "Rutile_statement_retries" => "Times that the server has run a statement again after a conflict",
        "Xa_prepared" => "Prepared XA transactions in the cluster",
        "Xa_prepared_oldest_seconds" => "Age of the oldest prepared XA transaction",
        _ => return None,
    })
}

/// The counters that sessions have handed over, because they ended or ran FLUSH STATUS.
#[derive(Default)]
pub(super) struct RetiredStatus {
    counters: StatusCounters,
    table_io: TableIoCounts,
    recent_uses: RecentUses,
    accounts: BTreeMap<Actor, Activity>,
    origins: RetiredOrigins,
    /// Number of table I/O entries after those of dropped tables were last removed.
    pruned_entries: usize,
    flushed: Option<Instant>,
}

impl RetiredStatus {
    /// Takes over the counters of a connection, which start again from zero.
    fn absorb(&mut self, connection: &ConnectionHandle, has_ended: bool) {
        let mut counters = std::mem::take(&mut connection.status.lock().counters);
        counters.collect(&connection.stage);
        self.counters.add_counters(&counters);
        counters.add_table_io_to(&mut self.table_io);
        counters.take_recent_uses(&mut self.recent_uses);
        let Some(account) = account_of(connection) else { return };
        let has_room = self.accounts.len() < ACCOUNTS_MAX || self.accounts.contains_key(&account);
        let totals = self.accounts.entry(if has_room { account } else { Actor::default() }).or_default();
        totals.add_status(&counters);
        if has_ended {
            totals.ended_connections += 1;
            totals.events.merge(&connection.status.lock().events.totals());
        }
    }
}

/// Returns the user and host of a connection, once its client has logged in.
fn account_of(connection: &ConnectionHandle) -> Option<Actor> {
    let (user, host) = connection.account()?;
    Some(Actor { thread: None, user: Some(user), host: Some(host.to_owned()) })
}

/// Describes the commits of a connection whose start timestamps `is_wanted` accepts.
fn origins_of(connection: &ConnectionHandle, is_wanted: impl Fn(u64) -> bool) -> Vec<Origin> {
    if !connection.status.lock().events.has_commits() {
        return Vec::new();
    }
    let Some((user, host)) = connection.account() else { return Vec::new() };
    connection.status.lock().events.origins(&format!("{user}@{host}"), is_wanted)
}

impl Instance {
    /// Takes over the commits of a connection that ends, or that gets another user.
    pub(crate) fn retire_origins(&self, connection: &ConnectionHandle) {
        let origins = origins_of(connection, |_| true);
        if !origins.is_empty() {
            self.retired.lock().origins.extend(origins);
            connection.status.lock().events.clear_commits();
        }
    }

    /// Returns the accounts and statements of those transactions that this server remembers. One whose
    /// session is ending may be listed twice.
    pub(super) fn origins(&self, transactions: &HashSet<u64>) -> Vec<Origin> {
        let is_wanted = |transaction: u64| transactions.contains(&transaction);
        let mut origins = Vec::new();
        for connection in self.connection_list() {
            origins.extend(origins_of(&connection, is_wanted));
        }
        let retired = self.retired.lock();
        origins.extend(retired.origins.iter().filter(|origin| is_wanted(origin.transaction)).cloned());
        origins
    }

    /// Removes a connection from the registry, and adds its counters to the server's.
    pub fn disconnect(&self, id: u64) {
        if let Some(connection) = self.connections.get(&id).map(|entry| Arc::clone(&entry)) {
            self.retire_origins(&connection);
        }
        // Readers hold this lock too, so that they count the connection exactly once.
        let mut retired = self.retired.lock();
        let Some((_, connection)) = self.connections.remove(&id) else { return };
        if connection.is_client.load(Ordering::Relaxed) {
            self.clients.fetch_sub(1, Ordering::Relaxed);
        }
        retired.absorb(&connection, true);
        if retired.table_io.len() > 2 * retired.pruned_entries + PRUNE_ENTRIES_MIN {
            let schema = self.catalog.snapshot();
            let exists = |table: &i64| schema.owner_of(TableId(*table)).is_some();
            retired.table_io.retain(|IoTarget { table, .. }, _| exists(table));
            retired.recent_uses.retain(|table, _| exists(table));
            retired.pruned_entries = retired.table_io.len();
        }
    }

    /// Runs FLUSH STATUS, which resets the session's counters but not the global ones.
    pub fn flush_status(&self, connection: &ConnectionHandle) {
        let mut retired = self.retired.lock();
        retired.absorb(connection, false);
        retired.flushed = Some(Instant::now());
        self.counters.connections_max.store(self.connections.len() as u64, Ordering::Relaxed);
    }

    /// Returns the sum of the counters of all current and past sessions, without their table I/O.
    pub fn status_counters(&self) -> StatusCounters {
        let retired = self.retired.lock();
        let mut totals = StatusCounters::default();
        totals.add_counters(&retired.counters);
        self.connections
            .iter()
            .for_each(|connection| totals.add_counters(&connection.status.lock().counters));
        totals
    }

    /// Returns the status variable `Questions` of the server, and of each connection by its id.
    pub fn statement_counts(&self) -> (u64, HashMap<u64, u64>) {
        let retired = self.retired.lock();
        let mut counts = HashMap::<u64, u64>::new();
        for connection in &self.connections {
            counts.insert(*connection.key(), connection.status.lock().counters[Counter::Questions]);
        }
        (retired.counters[Counter::Questions] + counts.values().sum::<u64>(), counts)
    }

    /// Returns the use of each database and table since the last call.
    pub fn take_use_counts(&self) -> UseCounts {
        let schema = self.catalog.snapshot();
        let mut counts = UseCounts::default();
        let ended = std::mem::take(&mut self.retired.lock().recent_uses);
        counts.add(&ended, false, &schema);
        for connection in &self.connections {
            let mut uses = RecentUses::new();
            connection.status.lock().counters.take_recent_uses(&mut uses);
            counts.add(&uses, true, &schema);
        }
        counts
    }

    /// Returns the table I/O of all current and past sessions.
    pub fn table_io(&self) -> TableIoCounts {
        let retired = self.retired.lock();
        let mut totals = retired.table_io.clone();
        self.connections
            .iter()
            .for_each(|connection| connection.status.lock().counters.add_table_io_to(&mut totals));
        totals
    }

    /// Returns the activity of each session, or that of each account including its past sessions.
    pub(super) fn activity(&self, by_thread: bool) -> Vec<(Actor, Activity)> {
        let retired = self.retired.lock();
        let mut totals = if by_thread { BTreeMap::new() } else { retired.accounts.clone() };
        for connection in &self.connections {
            let Some(account) = account_of(&connection) else { continue };
            let actor = Actor { thread: by_thread.then_some(connection.id), ..account };
            connection.add_to(totals.entry(actor).or_default());
        }
        totals.into_iter().collect()
    }

    /// Returns the global status variables that count the work of sessions and their lock waits.
    pub(super) fn activity_status(&self) -> Vec<(&'static str, u64)> {
        let totals = self.status_counters();
        let locks = self.client.lock_wait_stats();
        let [waits, time_us, time_us_max, current] =
            [&locks.waits, &locks.time_us, &locks.time_us_max, &locks.current]
                .map(|counter| counter.load(Ordering::Relaxed));
        let since_flush = self.retired.lock().flushed.unwrap_or(self.started).elapsed();
        let derived = [
            ("Flush_commands", totals[Counter::ComFlush]),
            ("Innodb_row_lock_current_waits", current),
            ("Innodb_row_lock_time", time_us / 1000),
            ("Innodb_row_lock_time_avg", time_us / 1000 / waits.max(1)),
            ("Innodb_row_lock_time_max", time_us_max / 1000),
            ("Innodb_row_lock_waits", waits),
            ("Innodb_rows_deleted", totals[Counter::HandlerDelete]),
            ("Innodb_rows_inserted", totals[Counter::HandlerWrite]),
            ("Innodb_rows_updated", totals[Counter::HandlerUpdate]),
            ("Uptime_since_flush_status", since_flush.as_secs()),
        ];
        totals.list().chain(derived).collect()
    }
}
