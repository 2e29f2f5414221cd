//! The replicas that read the binary log from this server. Other servers do not know them.

use rutile_error::Error;

use super::Instance;
use super::connection::ConnectionHandle;

/// The address that a replica reports with COM_REGISTER_REPLICA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRegistration {
    pub server_id: u32,
    pub host: String,
    pub port: u16,
}

/// The replication state of a connection.
#[derive(Debug, Default)]
pub struct ReplicaState {
    registration: Option<ReplicaRegistration>,
    /// The replica's `server_uuid`, or an empty string.
    uuid: String,
    /// The `server_id` of the connection's dump command.
    dump_server_id: Option<u32>,
    /// Whether this replica has started a newer dump on another connection.
    is_replaced: bool,
}

impl ReplicaState {
    /// Lists the connection in SHOW REPLICAS.
    pub fn register(&mut self, registration: ReplicaRegistration, uuid: String) {
        (self.registration, self.uuid) = (Some(registration), uuid);
    }

    /// Returns the error that ends a cancelled dump.
    pub fn interruption(&self) -> Error {
        let message =
            "A replica with the same server_uuid/server_id as this replica has connected to the source";
        if self.is_replaced {
            Error::BinlogRead { message: message.to_owned() }
        } else {
            Error::QueryInterrupted
        }
    }

    /// Returns whether this is a dump of the given replica. The ID identifies only replicas without a UUID.
    fn is_dump_of(&self, server_id: u32, uuid: &str) -> bool {
        let has_same_id = |own| !uuid.is_empty() || (own == server_id && own != 0);
        self.uuid == uuid && self.dump_server_id.is_some_and(has_same_id)
    }
}

impl Instance {
    /// Records the start of a dump, and ends earlier dumps of the same replica.
    pub fn begin_dump(&self, connection: &ConnectionHandle, server_id: u32, uuid: String) {
        for other in &self.connections {
            let mut replica = other.replica.lock();
            if replica.is_dump_of(server_id, &uuid) {
                (replica.is_replaced, replica.registration) = (true, None);
                drop(replica);
                other.kill_query();
            }
        }
        let mut replica = connection.replica.lock();
        (replica.dump_server_id, replica.uuid) = (Some(server_id), uuid);
    }

    /// Returns the registered replicas and their UUIDs, ordered by server ID.
    pub fn replicas(&self) -> Vec<(ReplicaRegistration, String)> {
        let registered = self.connections.iter().filter_map(|connection| {
            let replica = connection.replica.lock();
            Some((replica.registration.clone()?, replica.uuid.clone()))
        });
        let mut replicas: Vec<_> = registered.collect();
        replicas.sort_by_key(|(registration, _)| registration.server_id);
        replicas
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_identified_by_uuid_or_else_by_a_nonzero_id() {
        let dump = |id, uuid: &str| ReplicaState {
            dump_server_id: id,
            uuid: uuid.into(),
            ..ReplicaState::default()
        };
        assert!(dump(Some(1), "a").is_dump_of(2, "a"));
        assert!(dump(Some(1), "").is_dump_of(1, ""));
        assert!(!dump(Some(1), "a").is_dump_of(1, "b"));
        assert!(!dump(Some(1), "").is_dump_of(2, ""));
        assert!(!dump(Some(0), "").is_dump_of(0, ""));
        assert!(!dump(None, "a").is_dump_of(1, "a"));
    }
}
