//! State shared by all sessions of one SQL server: the KV client, the catalog, global variables, account
//! limits, and the connection registry for SHOW PROCESSLIST and KILL.

pub mod account_share;
pub mod account_usage;
pub mod admission_queue;
mod audit;
pub mod connection;
mod connection_ids;
pub mod cutover;
pub mod drain;
pub mod failed_logins;
pub mod gc;
pub mod gc_holds;
pub mod gc_report;
mod globals;
mod handlers;
pub mod input_window;
mod inspection;
pub mod kill;
mod lock_holders;
mod lock_waits;
mod memory_backstop;
pub mod named_locks;
pub mod proxied;
pub mod replicas;
pub mod resource_groups;
pub mod routing;
pub mod rsa_key;
pub mod status;
mod tls;
pub mod usage;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_base::{MemoryBudget, cpu, memory, spill, system_memory};
use rutile_client::Client;
use rutile_vector::VectorIndexes;
use tokio_util::sync::CancellationToken;

use self::account_share::AccountShare;
use self::account_usage::AccountLimiter;
use self::admission_queue::AdmissionQueue;
use self::connection::{ConnectionActivity, ConnectionHandle};
use self::connection_ids::ConnectionIds;
use self::failed_logins::FailedLogins;
use self::gc_holds::GcRound;
use self::globals::Globals;
pub use self::globals::Modes;
use self::named_locks::NamedLockManager;
use self::resource_groups::{GroupStates, Membership, STALE_VERSION};
use self::rsa_key::RsaKey;
use self::status::RetiredStatus;
use super::variables::VariableValue;
use crate::config::Config;
use crate::plan_cache::PlanCache;
use crate::plan_cache::baseline::PlanBaselines;
use crate::xa::XaManager;
use rutile_auth::{AccountName, GlobalPrivilege as Global, SecurityContext};
use rutile_binlog::service::Binlog;
use rutile_catalog::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::{MemoryQueue, ProcessInfo};
use rutile_executor::system_tables::cluster::DeadlockReport;
use rutile_monitor::audit::AuditLog;
use rutile_monitor::events::SessionStatus;
use rutile_monitor::lock_waits::LockWaitHistory;
use rutile_monitor::slow_log::SlowLog;
use rutile_monitor::statements::StatementSummaries;
use rutile_net::logins;
use rutile_planner::plan::Plan;
use rutile_schema::model::job::JobState;
use rutile_statistics::Statistics;
use rutile_statistics::auto_analyze::AutoAnalyze;

/// Server version string: the compatible MySQL version followed by the Rutile version.
pub const VERSION: &str = concat!("8.4.6-rutile-", env!("CARGO_PKG_VERSION"));
/// Value of `@@version_comment`.
pub const VERSION_COMMENT: &str = "Rutile, a distributed SQL database (Apache License 2.0)";

/// Number of logins that can be in progress while `max_connections` clients are connected.
const SPARE_LOGINS: usize = 256;
/// The part of them for which clients must leave file descriptors.
const SPARE_LOGINS_MIN: usize = 32;

/// State shared by all sessions of one SQL server.
pub struct Instance {
    /// KV client for the cluster.
    pub client: Client,
    /// Databases and tables, reloaded as the schema changes.
    pub catalog: Arc<Catalog>,
    /// The locks of `GET_LOCK()`.
    pub named_locks: Arc<NamedLockManager>,
    /// Prepared XA transactions.
    pub xa: Arc<XaManager>,
    /// The cluster's binary log.
    pub binlog: Arc<Binlog>,
    /// Table statistics for the optimizer.
    pub statistics: Arc<Statistics>,
    /// The cached directories and maintenance backlogs of vector indexes.
    pub vector_indexes: Arc<VectorIndexes>,
    /// Cached plans of text and prepared statements.
    pub plan_cache: Arc<PlanCache>,
    /// Startup configuration.
    pub config: Config,
    /// Resource usage of accounts that have limits.
    pub account_limiter: Arc<AccountLimiter>,
    /// Queues new transactions under overload.
    pub admission: Arc<AdmissionQueue>,
    /// Queues large statements for working memory.
    pub memory_queue: MemoryQueue,
    /// Blocks accounts after failed logins.
    pub failed_logins: Arc<FailedLogins>,
    /// The key pair for password exchange.
    pub rsa_key: Arc<RsaKey>,
    /// Counters for SHOW STATUS.
    pub counters: Counters,
    /// Statement summaries by digest.
    pub statements: Arc<StatementSummaries>,
    /// Plan baselines by digest.
    pub baselines: PlanBaselines,
    /// The slow-query log.
    pub slow_log: Arc<SlowLog>,
    /// Audit log of logins and administrative changes.
    pub audit: AuditLog,
    /// Memory quota shared by all statements.
    pub memory: Arc<MemoryBudget>,
    /// Description of the last deadlock whose victim ran on this server.
    pub last_deadlock: Mutex<Option<DeadlockReport>>,
    /// The latest long lock waits and deadlocks of this server's sessions.
    pub lock_waits: LockWaitHistory,
    last_gc_round: Mutex<GcRound>,
    retired: Mutex<RetiredStatus>,
    globals: Globals,
    groups: Mutex<GroupStates>,
    /// The shares of the accounts that have sessions or running events.
    shares: DashMap<AccountName, Arc<AccountShare>>,
    connections: DashMap<u64, Arc<ConnectionHandle>>,
    /// The number of connections whose client has logged in.
    clients: AtomicUsize,
    connection_ids: ConnectionIds,
    proxied_ids: tokio::sync::Mutex<proxied::IdBlock>,
    started: Instant,
    /// The progress of closing the connections before the server stops.
    pub drain: drain::Drain,
    /// Whether this server's node is the preferred one.
    pub routing: routing::Routing,
    /// Cancelled when the server stops, after its last connection has closed.
    pub shutdown: CancellationToken,
}

/// Server-wide counters for SHOW STATUS and `/metrics`. Frequent events are counted per session instead.
#[derive(Debug, Default)]
pub struct Counters {
    /// Total number of connection attempts.
    pub connections: AtomicU64,
    /// Connections that were rejected or closed before login completed.
    pub aborted_connects: AtomicU64,
    /// Connections that ended without COM_QUIT, because of a network error or a timeout.
    pub aborted_clients: AtomicU64,
    /// Connections that were rejected because of `max_connections`.
    pub excess_connections: AtomicU64,
    /// The highest number of simultaneous connections since the last FLUSH STATUS.
    pub connections_max: AtomicU64,
    /// Statements that failed.
    pub errors: AtomicU64,
    /// Prepared statements that are currently open.
    pub prepared: AtomicU64,
    /// Statements retried after a conflict.
    pub retries: AtomicU64,
}

impl Counters {
    /// Increments a counter.
    pub fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

impl Instance {
    /// Creates the shared state of a server that is connected to a cluster.
    pub fn new(config: Config, client: Client, catalog: Arc<Catalog>) -> Arc<Instance> {
        let globals = Globals::new(&config, &catalog);
        let statistics = Arc::<Statistics>::default();
        // The budget of the process makes room for a `memory-quota-total` above the default.
        let process = MemoryBudget::process();
        process.set_limit_bytes(process.limit_bytes().max(config.memory_limit_bytes()));
        let budget = MemoryBudget::child(process, config.memory_limit_bytes());
        let instance = Arc::new(Instance {
            rsa_key: RsaKey::new(client.clone()),
            failed_logins: FailedLogins::new(&catalog),
            client,
            named_locks: NamedLockManager::new(Arc::clone(&catalog)),
            xa: XaManager::new(Arc::clone(&catalog), Arc::clone(&statistics)),
            connection_ids: ConnectionIds::new(catalog.peers().number()),
            proxied_ids: Default::default(),
            binlog: Binlog::new(Arc::clone(&catalog)),
            catalog,
            statistics,
            vector_indexes: Arc::default(),
            plan_cache: Arc::default(),
            audit: AuditLog::new(config.audit_log_file.clone()),
            memory_queue: MemoryQueue::new(&budget),
            memory: budget,
            config,
            account_limiter: Arc::default(),
            admission: AdmissionQueue::new(memory::pressure),
            statements: Arc::default(),
            baselines: PlanBaselines::default(),
            slow_log: Arc::default(),
            counters: Counters::default(),
            last_deadlock: Mutex::default(),
            lock_waits: LockWaitHistory::default(),
            last_gc_round: Mutex::default(),
            retired: Mutex::default(),
            groups: Mutex::default(),
            shares: DashMap::new(),
            globals,
            connections: DashMap::new(),
            clients: AtomicUsize::new(0),
            started: Instant::now(),
            drain: drain::Drain::default(),
            routing: routing::Routing::default(),
            shutdown: CancellationToken::new(),
        });
        memory::register_cache(Arc::<PlanCache>::downgrade(&instance.plan_cache));
        memory::register_cache(Arc::<Statistics>::downgrade(&instance.statistics));
        instance.register_handlers();
        instance.follow_stored_variables();
        instance
    }

    /// Returns `rutile_history_retention`: the time for which old row versions stay readable.
    pub fn history_retention(&self) -> std::time::Duration {
        let seconds = super::variables::value_by_name(&self.globals(), "rutile_history_retention").as_u64();
        std::time::Duration::from_secs(seconds)
    }

    /// Returns the auto-analyze settings from the global variables.
    pub fn auto_analyze(&self) -> AutoAnalyze {
        let globals = self.globals();
        let value = |name: &str| {
            super::variables::lookup(name).ok().map(|variable| super::variables::value_in(&globals, variable))
        };
        let ratio = match value("rutile_auto_analyze_ratio") {
            Some(VariableValue::Double(ratio)) => ratio,
            _ => 0.5,
        };
        AutoAnalyze {
            enabled: value("rutile_auto_analyze").is_some_and(|on| on.is_on()),
            ratio,
            rows_min: value("rutile_auto_analyze_min_rows").map_or(1, |rows| rows.as_u64()),
        }
    }

    /// Returns `max_connections`, or less if the file descriptors would not last.
    pub(crate) fn clients_max(&self) -> usize {
        let max = self
            .globals()
            .get("max_connections")
            .map_or(self.config.max_connections.into(), |max| max.as_u64());
        (max as usize).min(rutile_net::descriptors::for_mysql_port().saturating_sub(SPARE_LOGINS_MIN))
    }

    fn too_many_connections(&self) -> Error {
        Counters::increment(&self.counters.excess_connections);
        Error::TooManyConnections
    }

    /// Counts a connection whose client has logged in. One beyond `max_connections` is reserved for an
    /// administrator.
    ///
    /// # Errors
    ///
    /// Fails with `TooManyConnections` (1040) if the limit has been reached.
    pub fn admit_client(&self, connection: &ConnectionHandle) -> Result<()> {
        if connection.is_client.load(Ordering::Relaxed) {
            return Ok(());
        }
        let max = self.clients_max() + usize::from(connection.is_admin_session.load(Ordering::Relaxed));
        let admitted = |clients: usize| (clients < max).then_some(clients + 1);
        let counted = self.clients.try_update(Ordering::Relaxed, Ordering::Relaxed, admitted);
        counted.map_err(|_| self.too_many_connections())?;
        connection.is_client.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Registers a new connection. If the server is full, an [unfinished login](logins) makes room for it, so
    /// that clients without an account cannot keep an administrator out. The connection adopts the caller's
    /// [`cpu::Task`], if it has one.
    ///
    /// # Errors
    ///
    /// Fails with `TooManyConnections` (1040) if there is no room.
    pub fn connect(&self, host: String) -> Result<Arc<ConnectionHandle>> {
        Counters::increment(&self.counters.connections);
        self.make_room()?;
        let id = self.connection_ids.next(|id| self.connections.contains_key(&id));
        self.register(id.ok_or(Error::TooManyConnections)?, host).ok_or(Error::TooManyConnections)
    }

    /// Like [`Instance::connect`], for a session of a proxy. Returns `None` if this server has a connection with
    /// that id.
    ///
    /// # Errors
    ///
    /// Fails with `TooManyConnections` (1040) if there is no room.
    pub fn connect_proxied(&self, id: u64, host: String) -> Result<Option<Arc<ConnectionHandle>>> {
        self.make_room()?;
        Ok(self.register(id, host))
    }

    fn make_room(&self) -> Result<()> {
        let descriptors = rutile_net::descriptors::for_mysql_port();
        if self.connections.len() >= descriptors.min(self.clients_max() + SPARE_LOGINS) {
            let pending = self.connections.iter().filter_map(|entry| entry.pending_login()).collect();
            match logins::victim(pending) {
                Some(id) => {
                    if let Some(victim) = self.connection(id) {
                        victim.kill();
                    }
                }
                // After `max_connections` has been lowered, there can be more clients than it allows.
                None if self.connections.len() < descriptors => {}
                None => return Err(self.too_many_connections()),
            }
        }
        Ok(())
    }

    /// Adds a connection, unless its id is in use.
    fn register(&self, id: u64, host: String) -> Option<Arc<ConnectionHandle>> {
        let ended = CancellationToken::new();
        let activity = ConnectionActivity {
            user: connection::UNAUTHENTICATED.to_owned(),
            database: None,
            command: "Connect",
            since: Instant::now(),
            statement: None,
            transaction: Weak::new(),
            properties: Default::default(),
            user_vars: Weak::new(),
            metadata_locks: Weak::new(),
            session: None,
            attributes: Vec::new(),
            plan: None,
            memory: Vec::new(),
            is_out_of_memory: false,
            admission_wait: Default::default(),
            runaway: None,
            cancel: ended.child_token(),
        };
        let connection = Arc::new(ConnectionHandle {
            id,
            peer: host,
            client: OnceLock::new(),
            ended,
            killed: Arc::new(AtomicBool::new(false)),
            stage: Arc::default(),
            cpu: cpu::current().unwrap_or_else(cpu::Task::new),
            status: Arc::new(Mutex::new(SessionStatus::new(self.started))),
            compression: OnceLock::new(),
            is_system_session: AtomicBool::new(false),
            is_admin_session: AtomicBool::new(false),
            has_answered: AtomicBool::new(false),
            is_client: AtomicBool::new(false),
            disconnected: AtomicBool::new(false),
            is_dump: AtomicBool::new(false),
            snapshot_ts: AtomicU64::new(0),
            activity: Mutex::new(activity),
            leased_locks: Arc::default(),
            replica: Mutex::default(),
            proxy: OnceLock::new(),
            group: Mutex::new(Membership::new(&self.memory)),
            group_version: STALE_VERSION.into(),
        });
        match self.connections.entry(id) {
            dashmap::Entry::Vacant(entry) => drop(entry.insert(Arc::clone(&connection))),
            dashmap::Entry::Occupied(_) => return None,
        }
        self.counters.connections_max.fetch_max(self.connections.len() as u64, Ordering::Relaxed);
        Some(connection)
    }

    /// The connection with this id.
    pub fn connection(&self, id: u64) -> Option<Arc<ConnectionHandle>> {
        self.connections.get(&id).map(|entry| Arc::clone(&entry))
    }

    /// Returns the text and plan of the statement that a connection of this server runs, for EXPLAIN FOR
    /// CONNECTION.
    pub(crate) fn running_plan(&self, id: u64, access: &SecurityContext) -> Result<(String, Arc<Plan>)> {
        let target = self.connection(id).ok_or(Error::NoSuchThread { id })?;
        if target.user() != access.account.user {
            access.check_global(&[Global::PROCESS])?;
        }
        let plan = target.plan().ok_or(Error::ExplainNotSupported)?;
        Ok((target.statement().unwrap_or_default(), plan))
    }

    /// Returns the number of connections.
    pub fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Returns the number of connections that are running a statement.
    pub fn running_count(&self) -> usize {
        self.connections.iter().filter(|entry| entry.is_busy()).count()
    }

    /// Closes the connections that have lost a named lock or a table lock, until the task is aborted.
    pub async fn disconnect_former_lock_holders(self: Arc<Self>) {
        let mut generation = 0;
        loop {
            generation = self.catalog.membership().next_generation(generation).await;
            for connection in
                self.connections.iter().filter(|entry| entry.leased_locks.are_lost(&self.catalog))
            {
                tracing::warn!(connection = connection.id, "closing a connection that has lost its locks");
                connection.kill();
            }
        }
    }

    /// Kills every connection at shutdown.
    pub fn kill_all(&self) {
        for entry in &self.connections {
            entry.abandon();
        }
    }

    /// Returns this server's rows of SHOW PROCESSLIST, ordered by id.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        let mut processes: Vec<_> = self.connections.iter().map(|entry| entry.process()).collect();
        processes.sort_by_key(|process| process.id);
        processes
    }

    /// Seconds since the server started.
    pub fn uptime_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// Returns the global status variables that the server measures.
    pub fn status(&self) -> Vec<(String, String)> {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.counters;
        let ended = self.catalog.job_counters.totals();
        let done = |(_, end, _): &&(_, &str, _)| *end == JobState::Done.name();
        let jobs_done = ended.iter().filter(done).map(|(_, _, ended)| ended.jobs).sum();
        let numbers = [
            ("Aborted_clients", get(&counters.aborted_clients)),
            ("Aborted_connects", get(&counters.aborted_connects)),
            ("Connection_errors_max_connections", get(&counters.excess_connections)),
            ("Connections", get(&counters.connections)),
            ("Ddl_jobs_done", jobs_done),
            ("Ddl_jobs_failed", ended.iter().map(|(_, _, ended)| ended.jobs).sum::<u64>() - jobs_done),
            ("Ddl_jobs_running", self.catalog.job_count() as u64),
            ("Ddl_rows_done", ended.iter().map(|(_, _, ended)| ended.rows).sum()),
            ("Ddl_schema_version", self.catalog.snapshot().version() as u64),
            ("Max_used_connections", get(&counters.connections_max)),
            ("Prepared_stmt_count", get(&counters.prepared)),
            ("Rutile_definitions_bytes", self.catalog.snapshot().definition_bytes() as u64),
            ("Rutile_definitions_limit_bytes", self.catalog.definition_limits().total_bytes as u64),
            ("Rutile_memory_limit_bytes", self.memory.limit_bytes() as u64),
            ("Rutile_memory_pressure", memory::pressure() as u64),
            ("Rutile_memory_process_limit_bytes", memory::limit_bytes() as u64),
            ("Rutile_memory_resident_bytes", system_memory::resident_bytes() as u64),
            ("Rutile_memory_used_bytes", self.memory.used_bytes() as u64),
            ("Rutile_plans_kept", get(&self.baselines.rejected)),
            ("Rutile_plans_replaced", get(&self.baselines.replaced)),
            ("Rutile_spill_bytes", spill::used_bytes()),
            ("Rutile_statement_retries", get(&counters.retries)),
            ("Slow_queries", get(&self.slow_log.queries)),
            ("Threads_connected", self.connections.len() as u64),
            ("Threads_running", self.running_count() as u64),
            ("Uptime", self.uptime_seconds()),
            ("Xa_prepared", self.xa.backlog().count),
            ("Xa_prepared_oldest_seconds", self.xa.backlog().oldest_seconds),
        ];
        let numbers = numbers.into_iter().chain(self.admission.status()).chain(self.activity_status());
        numbers.map(|(name, value)| (name.to_owned(), value.to_string())).collect()
    }
}

/// Returns the cluster time in microseconds since the Unix epoch.
pub fn now_micros() -> i64 {
    rutile_base::clock::now_us()
}
