//! The replicas that read the binary log. A replica may connect to any server, but has only one dump at a
//! time.

use rutile_cluster::peers::PeerRequest;
use rutile_error::{Error, Result};
use rutile_executor::system_tables::cluster;
use serde::{Deserialize, Serialize};

use super::Instance;
use super::connection::ConnectionHandle;

/// The address that a replica reports with COM_REGISTER_REPLICA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The timestamp at which the dump started.
    dump_ts: u64,
    /// Whether this replica has started a newer dump on another connection.
    is_replaced: bool,
}

impl ReplicaState {
    /// Returns whether the connection is listed in SHOW REPLICAS.
    pub fn is_registered(&self) -> bool {
        self.registration.is_some()
    }

    /// Lists the connection in SHOW REPLICAS.
    pub fn register(&mut self, registration: ReplicaRegistration, uuid: String) {
        self.registration = Some(registration);
        self.uuid = uuid;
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

/// Lists the registered replicas and their UUIDs.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListReplicas;

impl PeerRequest for ListReplicas {
    const METHOD: &'static str = "list_replicas";
    type Response = Vec<(ReplicaRegistration, String)>;
}

/// Ends the dumps of a replica that started before a timestamp. A late request therefore spares newer ones.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct EndDumps {
    server_id: u32,
    uuid: String,
    before_ts: u64,
}

impl PeerRequest for EndDumps {
    const METHOD: &'static str = "end_dumps";
    type Response = ();
}

impl Instance {
    /// Records the start of a dump, and ends earlier dumps of the same replica on the servers that can be
    /// reached.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained.
    pub async fn begin_dump(
        &self,
        connection: &ConnectionHandle,
        server_id: u32,
        uuid: String,
    ) -> Result<()> {
        let ts = self.client.timestamp().await?.0;
        let request = EndDumps { server_id, uuid: uuid.clone(), before_ts: ts };
        {
            let mut replica = connection.replica.lock();
            replica.dump_server_id = Some(server_id);
            replica.dump_ts = ts;
            replica.uuid = uuid;
        }
        self.end_dumps(&request);
        self.catalog.peers().call_others(request, cluster::TIMEOUT).await;
        Ok(())
    }

    pub(super) fn end_dumps(&self, request: &EndDumps) {
        for connection in &self.connections {
            let mut replica = connection.replica.lock();
            if replica.is_dump_of(request.server_id, &request.uuid) && replica.dump_ts < request.before_ts {
                replica.is_replaced = true;
                replica.registration = None;
                drop(replica);
                connection.kill_query();
            }
        }
    }

    /// Returns the replicas that have registered with this server, and their UUIDs.
    pub(super) fn replicas(&self) -> Vec<(ReplicaRegistration, String)> {
        let registered = self.connections.iter().filter_map(|connection| {
            let replica = connection.replica.lock();
            Some((replica.registration.clone()?, replica.uuid.clone()))
        });
        registered.collect()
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
