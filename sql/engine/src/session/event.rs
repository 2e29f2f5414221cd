//! The session in which an event runs.

use std::sync::Arc;

use rutile_auth::AccountName;
use rutile_catalog::model::StoredProgram;

use super::{Login, Session};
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
            user: user.clone(),
            account: AccountName::new(user, host),
            host: host.clone(),
            password_expired: false,
            connection_guard: None,
            collation_id: event.connection_collation.id(),
            client_found_rows: false,
            deprecate_eof: false,
            interactive: false,
            tls: None,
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
}
