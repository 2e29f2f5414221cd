//! Holds: everything that keeps the GC safe point from advancing.
//!
//! PD knows the service safe points. The service safe point of a SQL server stands for all its sessions,
//! which only the server can list.

use std::sync::atomic::Ordering;

use rutile_client::clock;
use rutile_client::pd_client::ServiceHold;
use rutile_cluster::peers::PeerRequest;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::Instance;
use super::connection::ConnectionHandle;

/// Maximum number of connections that a server lists. It chooses the oldest.
const CONNECTIONS_MAX: usize = 20;
/// Age below which a statement or a server's other work is not listed.
const AGE_MS_MIN: u64 = 1000;
/// Prefix of a SQL server's service safe point. The server's ID follows in hexadecimal.
const SQL_SERVER_PREFIX: &str = "rutile-sql-";
/// The prefixes with which the holders name their service safe points.
const SERVICE_PREFIXES: [(&str, HoldKind); 8] = [
    (SQL_SERVER_PREFIX, HoldKind::SqlServer),
    ("rutile-binlog", HoldKind::Binlog),
    ("rutile-log-", HoldKind::ContinuousBackup),
    ("rutile-pending-", HoldKind::Backup),
    ("rutile-backup-", HoldKind::NextIncrementalBackup),
    ("rutile-restore-", HoldKind::Restore),
    ("rutile-export-", HoldKind::Export),
    ("rutile-job-", HoldKind::SchemaChange),
];

/// The kind of work that needs old row versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldKind {
    /// A transaction that is running a statement.
    Transaction,
    IdleTransaction,
    /// A transaction that is exempt from `rutile_idle_transaction_timeout`.
    Dump,
    /// A statement outside a transaction.
    Statement,
    PreparedXa,
    /// The locks of a live transaction.
    Locks,
    /// A SQL server's other work, or anything on a server that does not answer.
    SqlServer,
    Binlog,
    ContinuousBackup,
    /// A backup that is running or can be resumed.
    Backup,
    /// The changes since the last backup. This is the only hold that yields to a full disk.
    NextIncrementalBackup,
    Restore,
    Export,
    SchemaChange,
    /// The service safe point of another program.
    Other,
}

impl HoldKind {
    /// Every kind.
    pub const ALL: [HoldKind; 15] = [
        HoldKind::Transaction,
        HoldKind::IdleTransaction,
        HoldKind::Dump,
        HoldKind::Statement,
        HoldKind::PreparedXa,
        HoldKind::Locks,
        HoldKind::SqlServer,
        HoldKind::Binlog,
        HoldKind::ContinuousBackup,
        HoldKind::Backup,
        HoldKind::NextIncrementalBackup,
        HoldKind::Restore,
        HoldKind::Export,
        HoldKind::SchemaChange,
        HoldKind::Other,
    ];

    /// Returns the name in reports and metrics.
    pub fn name(self) -> &'static str {
        match self {
            HoldKind::Transaction => "transaction",
            HoldKind::IdleTransaction => "idle_transaction",
            HoldKind::Dump => "dump",
            HoldKind::Statement => "statement",
            HoldKind::PreparedXa => "prepared_xa",
            HoldKind::Locks => "locks",
            HoldKind::SqlServer => "sql_server",
            HoldKind::Binlog => "binlog",
            HoldKind::ContinuousBackup => "continuous_backup",
            HoldKind::Backup => "backup",
            HoldKind::NextIncrementalBackup => "next_incremental_backup",
            HoldKind::Restore => "restore",
            HoldKind::Export => "export",
            HoldKind::SchemaChange => "schema_change",
            HoldKind::Other => "other",
        }
    }

    /// Returns the kind of a service safe point, and the rest of its name.
    pub fn of_service(service: &str) -> (HoldKind, &str) {
        SERVICE_PREFIXES
            .iter()
            .find_map(|(prefix, kind)| service.strip_prefix(*prefix).map(|rest| (*kind, rest)))
            .unwrap_or((HoldKind::Other, service))
    }
}

/// Something that needs the row versions from a timestamp on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GcHold {
    pub kind: HoldKind,
    pub ts: Timestamp,
    /// Identifies it among those of its kind. It contains neither SQL text nor credentials.
    pub subject: String,
    /// Seconds until a service safe point expires, unless it is renewed.
    pub expires_in_s: Option<i64>,
}

impl GcHold {
    pub(super) fn new(kind: HoldKind, ts: Timestamp, subject: String) -> GcHold {
        GcHold { kind, ts, subject, expires_in_s: None }
    }

    pub(super) fn of_service(hold: &ServiceHold) -> GcHold {
        let (kind, subject) = HoldKind::of_service(&hold.service);
        GcHold { kind, ts: hold.ts, subject: subject.to_owned(), expires_in_s: Some(hold.ttl_s) }
    }
}

/// The outcome of a server's last GC round. Only the rounds of the assigned server do anything.
#[derive(Clone, Default)]
pub(super) struct GcRound {
    /// The timestamp to which the locks of a live transaction have lowered the safe point.
    pub(super) lowered_to: Option<Timestamp>,
    pub(super) error: Option<String>,
}

/// Asks a server for its [`ServerHolds`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ListGcHolds {
    /// A fresh timestamp.
    pub(super) now: Timestamp,
}

impl PeerRequest for ListGcHolds {
    const METHOD: &'static str = "list_gc_holds";
    type Response = ServerHolds;
}

/// One server's garbage collection state.
#[derive(Serialize, Deserialize)]
pub(super) struct ServerHolds {
    pub(super) holds: Vec<GcHold>,
    pub(super) life_time_s: u64,
    /// Why its last round has failed.
    pub(super) error: Option<String>,
}

/// Returns the timestamp that is `ms` before `now`.
pub(super) fn before(now: Timestamp, ms: u64) -> Timestamp {
    Timestamp::compose(now.physical_ms().saturating_sub(ms), 0)
}

impl ConnectionHandle {
    /// Returns the age of the session's transaction or of its running statement or event, whichever is older.
    /// The dump of the binary log does not count.
    pub(super) fn hold_age_ms(&self) -> u64 {
        let transaction_ms = match self.snapshot_ts.load(Ordering::Relaxed) {
            0 => 0,
            ts => clock::age_ms(Timestamp(ts)),
        };
        let activity = self.activity.lock();
        if matches!(activity.command, "Query" | "Execute" | "Connect") && activity.statement.is_some() {
            transaction_ms.max(activity.since.elapsed().as_millis() as u64)
        } else {
            transaction_ms
        }
    }

    /// Returns the session's hold. `oldest` is the server's oldest open timestamp.
    fn gc_hold(&self, now: Timestamp, oldest: Timestamp) -> Option<GcHold> {
        let start_ts = self.transaction().and_then(|txn| txn.try_start_ts());
        let (command, elapsed_ms) = {
            let activity = self.activity.lock();
            (activity.command, activity.since.elapsed().as_millis() as u64)
        };
        let is_idle = command == "Sleep";
        let (kind, ts) = match start_ts {
            Some(ts) if self.is_dump.load(Ordering::Relaxed) => (HoldKind::Dump, ts),
            Some(ts) if is_idle => (HoldKind::IdleTransaction, ts),
            Some(ts) => (HoldKind::Transaction, ts),
            // The session does not know its statement's snapshots, so this assumes that one is as old as the
            // statement.
            None if matches!(command, "Query" | "Execute") && elapsed_ms >= AGE_MS_MIN => {
                (HoldKind::Statement, before(now, elapsed_ms).max(oldest))
            }
            None => return None,
        };
        let state = if is_idle { "idle" } else { "running" };
        let seconds = elapsed_ms / 1000;
        let subject =
            format!("connection {} of {}@{}, {state} for {seconds} s", self.id, self.user(), self.host());
        Some(GcHold::new(kind, ts, subject))
    }
}

impl Instance {
    /// Lists this server's holds from its memory.
    pub(super) fn gc_holds(&self, now: Timestamp) -> ServerHolds {
        let mut holds: Vec<GcHold> = Vec::new();
        if let Some(oldest) = self.client.oldest_open_timestamp() {
            holds.extend(self.connections.iter().filter_map(|connection| connection.gc_hold(now, oldest)));
            holds.sort_by_key(|hold| hold.ts);
            holds.truncate(CONNECTIONS_MAX);
            if oldest < before(holds.first().map_or(now, |hold| hold.ts), AGE_MS_MIN) {
                let subject =
                    format!("other work of the server at {}", self.catalog.peers().endpoint().address);
                holds.push(GcHold::new(HoldKind::SqlServer, oldest, subject));
            }
        }
        let GcRound { lowered_to, error } = self.last_gc_round.lock().clone();
        if let Some(ts) = lowered_to {
            holds.push(GcHold::new(
                HoldKind::Locks,
                ts,
                "an XA transaction or a key-value client".to_owned(),
            ));
        }
        ServerHolds { holds, life_time_s: self.history_retention().as_secs(), error }
    }
}

/// Returns the name of a SQL server's service safe point.
pub(super) fn service_of(server: u64) -> String {
    format!("{SQL_SERVER_PREFIX}{server:016x}")
}

/// Returns the holds that are released when a disk is full. These are the holds for the next incremental
/// backup, but only where releasing them lets the safe point move towards `target`.
pub(super) fn yielding_holds(holds: &[ServiceHold], target: Timestamp) -> Vec<&ServiceHold> {
    let (mut yielding, others): (Vec<&ServiceHold>, Vec<&ServiceHold>) = holds
        .iter()
        .partition(|hold| HoldKind::of_service(&hold.service).0 == HoldKind::NextIncrementalBackup);
    let reachable = others.iter().map(|hold| hold.ts).fold(target, Timestamp::min);
    yielding.retain(|hold| hold.ts < reachable);
    yielding
}

/// Returns the timestamp up to which purged data may be destroyed. The other holders read no dropped table,
/// or check that it is intact.
pub(super) fn purge_limit(holds: &[ServiceHold]) -> Timestamp {
    use HoldKind::{Backup, Binlog, ContinuousBackup, Export, Other};
    let reads_dropped = |hold: &&ServiceHold| {
        matches!(HoldKind::of_service(&hold.service).0, Binlog | ContinuousBackup | Backup | Export | Other)
    };
    holds.iter().filter(reads_dropped).map(|hold| hold.ts).fold(Timestamp::MAX, Timestamp::min)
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
