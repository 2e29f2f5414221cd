//! The session in which an event runs.

use std::sync::Arc;

use rutile_auth::AccountName;
use rutile_error::Result;
use rutile_schema::model::StoredProgram;
use tokio_util::sync::CancellationToken;

use super::{Login, ResultSink, Session};
use crate::commands::program::call;
use crate::instance::Instance;
use crate::instance::connection::ConnectionHandle;
use crate::variables::VariableValue;

impl Session {
    /// Creates a session of the event's definer, with the event's time zone.
    pub(crate) fn for_event(
        instance: Arc<Instance>,
        connection: Arc<ConnectionHandle>,
        event: &StoredProgram,
    ) -> Session {
        let (user, host) = &event.definer;
        let login = Login {
            collation_id: event.connection_collation.id(),
            ..Login::internal(AccountName::new(user, host), host.clone())
        };
        let session = Session::new(instance, connection, login);
        if let Some(info) = event.event() {
            let time_zone = VariableValue::text(info.time_zone.as_str());
            session
                .frame
                .state
                .variables
                .write()
                .set([("time_zone", time_zone), ("autocommit", VariableValue::Bool(true))]);
        }
        session
    }

    /// Runs the body of an event as its definer, and discards its result sets.
    ///
    /// # Errors
    ///
    /// Returns the error that the body does not handle, or fails if the definer may not run the event.
    pub(crate) async fn run_event(
        &mut self,
        database: &str,
        event: &Arc<StoredProgram>,
        cancel: CancellationToken,
    ) -> Result<()> {
        self.frame.cancel = cancel;
        self.programs.sink = ResultSink::Discarded;
        self.enter_group(None);
        call::run_event(&mut self.caller(), database, event).await
    }
}
