//! Priority inheritance: a long statement stops yielding the CPU when others wait for the locks of its
//! session.
//!
//! The waiters may be on any server, so the stores are asked for row lock waits. Nobody tracks the waiters
//! for named locks and table locks, so their holders never yield.

use std::sync::Arc;
use std::time::Duration;

use super::Instance;
use super::connection::ConnectionHandle;

/// Interval between checks.
const TICK: Duration = Duration::from_millis(100);
/// Time after which the lock waits count as unknown.
const LOCK_WAITS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether others may be waiting for a named lock, a table lock or a metadata lock of the connection.
fn holds_awaited_lock(connection: &ConnectionHandle) -> bool {
    let owner = connection.activity.lock().metadata_locks.upgrade();
    connection.leased_locks.generation().is_some() || owner.is_some_and(|owner| owner.is_awaited())
}

impl Instance {
    /// Makes the long statements urgent whose locks others wait for, until the task is aborted.
    pub async fn expedite_lock_holders(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            let holders = self.long_row_lock_holders();
            if holders.is_empty() {
                continue;
            }
            let waits = tokio::time::timeout(LOCK_WAITS_TIMEOUT, self.client.lock_waits()).await;
            for (connection, start_ts) in holders {
                let is_awaited = match &waits {
                    Ok(Ok(waits)) => waits.iter().any(|wait| wait.wait_for_txn == start_ts),
                    _ => true,
                };
                if is_awaited {
                    connection.cpu.set_urgent();
                }
            }
        }
    }

    /// Expedites the long statements that hold other awaited locks. Returns the connections of the remaining
    /// ones that may hold row locks, with the start timestamps of their transactions.
    fn long_row_lock_holders(&self) -> Vec<(Arc<ConnectionHandle>, u64)> {
        let long: Vec<Arc<ConnectionHandle>> = self
            .connections
            .iter()
            .filter(|entry| entry.cpu.is_long())
            .map(|entry| Arc::clone(&entry))
            .collect();
        let mut holders = Vec::new();
        for connection in long {
            if holds_awaited_lock(&connection) {
                connection.cpu.set_urgent();
            } else if let Some(txn) = connection.transaction()
                && let Some(start_ts) = txn.try_start_ts()
                && (!txn.is_read_only() || txn.locker().lock_count() > 0)
            {
                holders.push((connection, start_ts.0));
            }
        }
        holders
    }
}
