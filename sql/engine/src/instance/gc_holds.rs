//! Holds: everything that keeps the GC safe point from advancing.

use rutile_client::Timestamp;
use rutile_client::pd_client::ServiceHold;
use serde::{Deserialize, Serialize};

/// Prefix of a SQL server's service safe point. The server's ID follows in hexadecimal.
const SQL_SERVER_PREFIX: &str = "rutile-sql-";
/// The prefixes with which the holders name their service safe points.
const SERVICE_PREFIXES: [(&str, HoldKind); 7] = [
    (SQL_SERVER_PREFIX, HoldKind::SqlServer),
    ("rutile-binlog", HoldKind::Binlog),
    ("rutile-log-", HoldKind::ContinuousBackup),
    ("rutile-pending-", HoldKind::Backup),
    ("rutile-backup-", HoldKind::NextIncrementalBackup),
    ("rutile-restore-", HoldKind::Restore),
    ("rutile-job-", HoldKind::SchemaChange),
];

/// The kind of work that needs old row versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldKind {
    /// A SQL server's background work, or anything on a server that does not answer.
    SqlServer,
    Binlog,
    ContinuousBackup,
    /// A backup that is running or can be resumed.
    Backup,
    /// The changes since the last backup. This is the only hold that yields to a full disk.
    NextIncrementalBackup,
    Restore,
    SchemaChange,
    /// The service safe point of another program.
    Other,
}

impl HoldKind {
    /// Returns the kind of a service safe point, and the rest of its name.
    pub fn of_service(service: &str) -> (HoldKind, &str) {
        SERVICE_PREFIXES
            .iter()
            .find_map(|(prefix, kind)| service.strip_prefix(*prefix).map(|rest| (*kind, rest)))
            .unwrap_or((HoldKind::Other, service))
    }
}

/// Returns the name of a SQL server's service safe point.
pub(super) fn service_of(server: u64) -> String {
    format!("{SQL_SERVER_PREFIX}{server:016x}")
}

/// Returns the holds that a full disk releases: those for the next incremental backup, if that lets the safe point move
/// towards `target`.
pub(super) fn yielding_holds(holds: &[ServiceHold], target: Timestamp) -> Vec<&ServiceHold> {
    let (mut yielding, others): (Vec<&ServiceHold>, Vec<&ServiceHold>) = holds
        .iter()
        .partition(|hold| HoldKind::of_service(&hold.service).0 == HoldKind::NextIncrementalBackup);
    let reachable = others.iter().map(|hold| hold.ts).fold(target, Timestamp::min);
    yielding.retain(|hold| hold.ts < reachable);
    yielding
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, ts: u64) -> ServiceHold {
        ServiceHold { service: name.to_owned(), ts: Timestamp(ts), ttl_s: 60 }
    }

    #[test]
    fn services_are_recognized_by_name() {
        assert_eq!(HoldKind::of_service("rutile-log-s3://b/x"), (HoldKind::ContinuousBackup, "s3://b/x"));
        assert_eq!(HoldKind::of_service("rutile-binlog"), (HoldKind::Binlog, ""));
        assert_eq!(HoldKind::of_service(&service_of(10)), (HoldKind::SqlServer, "000000000000000a"));
        assert_eq!(HoldKind::of_service("ticdc"), (HoldKind::Other, "ticdc"));
    }

    #[test]
    fn only_the_next_incremental_backup_yields_and_only_if_that_helps() {
        let backup = service("rutile-backup-x", 50);
        for other in
            ["rutile-sql-1", "rutile-binlog", "rutile-log-x", "rutile-pending-x", "rutile-job-1", "ticdc"]
        {
            for (other_ts, target, yields) in
                [(40, 90, false), (50, 90, false), (60, 90, true), (60, 50, false)]
            {
                let holds = [backup.clone(), service(other, other_ts)];
                let expected = if yields { vec![&backup] } else { Vec::new() };
                assert_eq!(yielding_holds(&holds, Timestamp(target)), expected, "{other} at {other_ts}");
            }
        }
    }
}
