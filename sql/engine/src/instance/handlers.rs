//! This server's answers to the requests of statements that cover the cluster, including its own statements.
//!
//! The handlers read only local memory, so they work without a lease or a quorum. The server that runs the
//! statement checks the privileges for a table.

use std::sync::Arc;

use rutile_cluster::peers::PeerRequest;
use rutile_executor::context::SessionInfo;
use rutile_executor::system_tables::cluster::{
    CountInstruments, IoCount, LastDeadlock, ListActivity, ListLockWaits, ListMetadataLocks, ListOrigins,
    ListPrepared, ListProcesses, ListSessionVariables, ListSessions, ListSlowQueries, ListStatementDetails,
    ListStatementEvents, ListStatements, ListTableIo, ListThreads, ListTransactionEvents, Truncate,
};

use super::Instance;
use super::connection::ConnectionHandle;
use super::gc_holds::ListGcHolds;
use super::kill::KillRequest;
use super::proxied::ListProxied;
use super::replicas::{EndDumps, ListReplicas};

impl Instance {
    pub(super) fn register_handlers(self: &Arc<Self>) {
        let instance = Arc::clone(self);
        self.catalog.peers().handle(move |request: KillRequest| {
            let instance = Arc::clone(&instance);
            async move { instance.kill_local(request).await }
        });
        self.handle(|instance, ListProxied(ids)| instance.list_proxied(&ids));
        self.handle(|instance, ListProcesses { user }| {
            let mut processes = instance.processes();
            processes.retain(|process| user.as_ref().is_none_or(|user| *user == process.user));
            processes
        });
        self.handle(|instance, request: ListSessions| instance.sessions(&request));
        self.handle(|instance, ListMetadataLocks| instance.catalog.list_metadata_locks());
        self.handle(|instance, LastDeadlock| instance.last_deadlock.lock().clone());
        self.handle(|instance, ListThreads| {
            instance.connection_list().iter().map(|connection| connection.thread()).collect()
        });
        self.handle(|instance, ListActivity { by_thread }| instance.activity(by_thread));
        self.handle(|instance, ListStatementEvents { history }| {
            instance.by_connection(|connection| connection.statement_events(history))
        });
        self.handle(|instance, ListTransactionEvents { history }| {
            instance.by_connection(|connection| connection.transaction_events(history))
        });
        self.handle(|instance, ListOrigins { transactions }| instance.origins(&transactions));
        self.handle(|instance, ListPrepared| instance.by_connection(ConnectionHandle::prepared_statements));
        self.handle(|instance, ListSessionVariables| {
            instance.by_connection(ConnectionHandle::session_variables)
        });
        self.handle(|instance, CountInstruments| (instance.connection_count(), instance.statements.count()));
        self.handle(|instance, ListTableIo| {
            instance.table_io().into_iter().map(|(target, io)| IoCount { target, io }).collect()
        });
        self.handle(|instance, ListStatements| instance.statements.report(false));
        self.handle(|instance, ListStatementDetails| instance.statements.report(true));
        self.handle(|instance, ListLockWaits| instance.lock_waits.list());
        self.handle(|instance, ListSlowQueries| instance.slow_log.table());
        self.handle(|instance, table: Truncate| match table {
            Truncate::Statements => instance.statements.clear(),
            Truncate::SlowQueries => instance.slow_log.clear_table(),
        });
        self.handle(|instance, ListGcHolds { now }| instance.gc_holds(now));
        self.handle(|instance, ListReplicas| instance.replicas());
        self.handle(|instance, request: EndDumps| instance.end_dumps(&request));
        super::cutover::register_handlers(self);
    }

    /// Registers the handler of a request that can be answered at once.
    pub(crate) fn handle<R: PeerRequest>(self: &Arc<Self>, answer: fn(&Instance, R) -> R::Response) {
        let instance = Arc::clone(self);
        self.catalog.peers().handle(move |request: R| std::future::ready(answer(&instance, request)));
    }

    pub(super) fn connection_list(&self) -> Vec<Arc<ConnectionHandle>> {
        self.connections.iter().map(|entry| Arc::clone(&entry)).collect()
    }

    /// Returns the items of all connections, each with the id of its connection.
    fn by_connection<T>(&self, items: impl Fn(&ConnectionHandle) -> Vec<T>) -> Vec<(u64, T)> {
        let mut all = Vec::new();
        for connection in self.connection_list() {
            all.extend(items(&connection).into_iter().map(|item| (connection.id, item)));
        }
        all
    }

    pub(super) fn sessions(&self, request: &ListSessions) -> Vec<SessionInfo> {
        self.connection_list().iter().filter_map(|connection| connection.session(request)).collect()
    }
}
