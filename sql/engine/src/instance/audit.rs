//! The server's use of the [audit log](rutile_monitor::audit).

use std::sync::Arc;

use rutile_monitor::audit::{Event, TICK_INTERVAL};

use super::Instance;

impl Instance {
    /// Records an event. Its rate limit is that of the account which the client matches, because a client can
    /// choose any number of user names. The event is recorded even if the future is dropped.
    pub fn add_audit_event(&self, event: &Event<'_>) -> impl Future<Output = ()> + Send + use<> {
        let schema = self.catalog.snapshot();
        let account = schema.accounts().find(event.user, event.host);
        self.audit.add(event, account.map(|account| (account.name.user.clone(), account.name.host.clone())))
    }

    /// Writes the numbers of suppressed audit events at regular intervals. Never returns.
    pub async fn tick_audit_log(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            self.audit.tick().await;
        }
    }
}
