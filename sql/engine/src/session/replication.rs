//! The privilege check and the settings of a replica's binary log dump.

use std::time::Duration;

use rutile_auth::GlobalPrivilege as Global;
use rutile_error::{Error, Result};
use rutile_expr::types::Datum;

use super::Session;

/// The shortest heartbeat period that MySQL accepts.
const HEARTBEAT_PERIOD_MIN: Duration = Duration::from_millis(1);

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
