//! Records the long lock waits of this server's sessions, while the holder of each lock can still be asked
//! for its statements.

use std::sync::Arc;

use rutile_base::clock::now_ms;
use rutile_client::txn::LongWait;
use rutile_executor::system_tables::cluster::{ListSessions, sessions_of};
use rutile_monitor::lock_waits::{Outcome, Party, PastWait};

use super::Instance;

impl Instance {
    /// Records the waits that the client reports, until the task is aborted.
    pub async fn record_lock_waits(self: Arc<Self>) {
        loop {
            let waits = self.client.lock_wait_stats().take_long_waits().await;
            let transactions = Some(waits.iter().map(|wait| wait.waiter).collect());
            let waiters = self.sessions(&ListSessions { transactions, ..ListSessions::default() });
            let mut holders = Vec::new();
            for LongWait { waiter, holder, key, elapsed } in waits {
                // Background work has no session.
                let Some(session) = waiters.iter().find(|session| session.transaction_id() == Some(waiter))
                else {
                    continue;
                };
                let is_new = self.lock_waits.add(PastWait {
                    started_ms: now_ms().saturating_sub(elapsed.as_millis() as u64),
                    elapsed,
                    key: key.to_vec(),
                    waiter: session.as_waiter(),
                    holder: Party { transaction: holder, ..Party::default() },
                    outcome: Outcome::Waiting,
                    deadlock: None,
                });
                if is_new && !holders.contains(&holder) {
                    holders.push(holder);
                }
            }
            if !holders.is_empty() {
                for session in sessions_of(holders, self.catalog.peers()).await {
                    self.lock_waits.describe_holder(session.as_holder());
                }
            }
        }
    }
}
