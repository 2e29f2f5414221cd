//! Sessions in replication: the binary log dump of a replica, and the sessions of the cluster's own
//! replication job.

use std::sync::Arc;
use std::time::Duration;

use rutile_auth::GlobalPrivilege as Global;
use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_error::{Error, Result};
use rutile_types::Datum;

use super::Session;
use crate::replica::Applier;
use crate::runner::Identity;
use crate::variables::definitions::{Scopes, find};
use crate::variables::{SessionVariables, VariableValue, VariableValues};

/// The shortest heartbeat period that MySQL accepts.
const HEARTBEAT_PERIOD_MIN: Duration = Duration::from_millis(1);
/// The largest value of `max_allowed_packet`.
const PACKET_BYTES_MAX: u64 = 1 << 30;

/// The settings that a replica makes with user variables before it requests a dump.
pub struct DumpSettings {
    /// The replica's `server_uuid`, or an empty string.
    pub uuid: String,
    /// Whether the first event must have a checksum. `None` if the replica knows nothing of checksums.
    pub has_checksum: Option<bool>,
    /// The heartbeat period, if the replica wants heartbeats.
    pub heartbeat: Option<Duration>,
}

impl Session {
    /// Turns a new session into one of the replication job. It has all privileges, and the default values of
    /// the session variables whatever SET GLOBAL has stored, except for the memory quota.
    pub fn become_applier(&mut self, applier: &Applier) {
        applier.add_connection(&self.connection);
        self.instance.assign_share(&self.connection, None);
        self.connection.leased_locks.set_replica_access(ReplicaAccess::Apply(Arc::clone(&applier.fence)));
        let mut globals = VariableValues::clone(&self.instance.globals());
        globals.retain(|name, _| {
            *name == "rutile_mem_quota_query"
                || find(name).is_none_or(|variable| variable.scopes != Scopes::Both)
        });
        globals.insert("max_allowed_packet", VariableValue::UInt(PACKET_BYTES_MAX));
        *self.frame.state.variables.write() = SessionVariables::new(Arc::new(globals));
        let identity = Identity::system(&self.frame.state, self.frame.identity.account.clone());
        self.frame.set_identity(identity);
    }

    /// Checks that the account may register as a replica and read the binary log.
    ///
    /// # Errors
    ///
    /// Fails without REPLICATION SLAVE, or if the password has expired.
    pub fn check_replication(&self) -> Result<()> {
        if self.has_expired_password() {
            return Err(Error::MustChangePassword);
        }
        self.frame.identity.security_context().check_global(&[Global::REPLICATION_SLAVE])
    }

    /// Returns the settings for a dump on this connection.
    pub fn dump_settings(&self) -> DumpSettings {
        let get = |names: [&str; 2]| {
            names.iter().find_map(|name| self.frame.user_vars.get(name).filter(|(value, _)| !value.is_null()))
        };
        let text = |value: &Datum| String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into_owned();
        let heartbeat_ns =
            get(["source_heartbeat_period", "master_heartbeat_period"]).map_or(0, |(value, _)| match value {
                Datum::Decimal(number) => number.to_f64() as u64,
                Datum::Double(number) => number as u64,
                other => other.as_u64().or_else(|| text(&other).parse().ok()).unwrap_or(0),
            });
        DumpSettings {
            uuid: get(["replica_uuid", "slave_uuid"]).map(|(value, _)| text(&value)).unwrap_or_default(),
            has_checksum: get(["source_binlog_checksum", "master_binlog_checksum"])
                .map(|(value, _)| text(&value).eq_ignore_ascii_case("CRC32")),
            heartbeat: (heartbeat_ns > 0)
                .then(|| Duration::from_nanos(heartbeat_ns).max(HEARTBEAT_PERIOD_MIN)),
        }
    }
}
