//! All health checks. Each has a section of the same name in `docs/operating/runbooks.md`.

use crate::{Check, Finding, Severity};

/// Every check.
pub const ALL: &[Check] = &[
    NO_QUORUM,
    UNREACHABLE,
    LINK_BROKEN,
    UNAVAILABLE,
    DRAINING,
    NO_REDUNDANCY,
    CATCHING_UP,
    REPLICAS_BEHIND,
    REPLICAS_MISSING,
    REPLICAS_DIFFER,
    OUTDATED_DIRECTORY,
    DATA_DAMAGED,
    ZONES,
    CLOCK_OFFSET,
    CLOCK_STEPPED,
    TIME_ZONE,
    DISK_STALLED,
    DISK_FULL,
    DISK_FILLING,
    DISK_SLOW,
    ENCRYPTION,
    FILE_PERMISSIONS,
    GC_HELD,
    GC_STALLED,
    XA_PREPARED,
    HOT_SPOT,
    PLAN_REGRESSION,
    OPEN_FILES,
    MIXED_VERSIONS,
    UPGRADE_NOT_FINALIZED,
    UNAUTHENTICATED,
    CERTIFICATE,
    SKIP_GRANT_TABLES,
    BACKUP_AGE,
    BACKUP_BEHIND,
    BINLOG_BEHIND,
    BINLOG_STOPPED,
    REPLICATION_STOPPED,
    REPLICATION_BEHIND,
    WAY_BACK,
    JOB_FAILING,
];

/// The topics of the checks, in the order in which they are shown.
pub const TOPICS: &[&str] = &[
    "processes",
    "replicas",
    "clocks",
    "disks",
    "gc",
    "load",
    "limits",
    "versions",
    "certificates",
    "accounts",
    "backups",
    "binlog",
    "replication",
    "jobs",
];

/// PD or a region of the catalog has no leader.
pub const NO_QUORUM: Check = Check::new(
    "no-quorum",
    "processes",
    "An election takes a few seconds. If this lasts, start the processes that are down, and check the disks and the \
     network. Only if a majority is permanently lost, run rutile recover.",
);

/// A process does not answer, or a store sends PD no heartbeats.
pub const UNREACHABLE: Check = Check::new("unreachable", "processes", "Restart it or check the network.");

/// A process cannot reach another, although both are up.
pub const LINK_BROKEN: Check =
    Check::new("link-broken", "processes", "Check the network, firewall and name resolution between them.");

/// A SQL server has no schema lease or no current catalog.
pub const UNAVAILABLE: Check =
    Check::new("unavailable", "processes", "Check its connections to the other nodes, and its log.")
        .failing_ready();

/// A process is shutting down.
pub const DRAINING: Check = Check::new(
    "draining",
    "processes",
    "Wait until it has exited, and start it again before you stop another.",
)
.failing_ready()
.disqualifying();

/// Stopping one process of three or more would interrupt the service.
pub const NO_REDUNDANCY: Check = Check::new(
    "no-redundancy",
    "replicas",
    "Do not stop these. Follow the other findings, and ask rutile ctl node can-stop.",
);

/// A node has not caught up since it started.
pub const CATCHING_UP: Check =
    Check::new("catching-up", "replicas", "Wait until it is ready before you stop another node.")
        .failing_ready();

/// A store or PD member lacks entries that its leaders have.
pub const REPLICAS_BEHIND: Check = Check::new(
    "replicas-behind",
    "replicas",
    "It catches up by itself. If this lasts, check its log, disk and network.",
);

/// Regions have fewer replicas than configured.
pub const REPLICAS_MISSING: Check = Check::new(
    "replicas-missing",
    "replicas",
    "Do not stop any store. Missing replicas are rebuilt on stores with free space.",
);

/// A replica has failed a consistency check.
pub const REPLICAS_DIFFER: Check =
    Check::new("replicas-differ", "replicas", "Replace the node, and report this as a bug.").disqualifying();

/// A store was started from an old copy of its directory, and its replicas are being replaced.
pub const OUTDATED_DIRECTORY: Check = Check::new(
    "outdated-directory",
    "replicas",
    "Wait, and do not stop another node. If the number does not fall, see the runbook.",
)
.disqualifying();

/// A store has found a damaged file, and has not yet replaced all replicas that it affects.
pub const DATA_DAMAGED: Check = Check::new(
    "data-damaged",
    "replicas",
    "Check the disk. With other replicas, wait, and do not stop another node. Otherwise see the runbook.",
)
.disqualifying();

/// The loss of one location would stop regions or PD, or a store has no location.
pub const ZONES: Check = Check::new(
    "zones",
    "replicas",
    "PD moves replicas and votes by itself. If this lasts, give every zone a running node with free space.",
)
.cluster_wide();

/// A machine's clock differs from the cluster's time.
pub const CLOCK_OFFSET: Check =
    Check::new("clock-offset", "clocks", "Run chrony or another NTP client on that machine.");

/// The cluster's time has been set back.
pub const CLOCK_STEPPED: Check =
    Check::new("clock-stepped", "clocks", "Check what ran while the clocks were wrong.").cluster_wide();

/// The time zone of a SQL server's process is not the cluster's, or not that of the other servers.
pub const TIME_ZONE: Check = Check::new(
    "time-zone",
    "clocks",
    "Start all nodes with the same TZ. If the cluster's zone is the wrong one, see the runbook.",
);

/// A disk does not complete writes.
pub const DISK_STALLED: Check = Check::new(
    "disk-stalled",
    "disks",
    "Check the volume and the kernel log. Do not stop another node until it is back.",
)
.failing_ready()
.disqualifying();

/// A disk is too full for writes. The process stays ready, because reads work and freeing space takes a
/// connection.
pub const DISK_FULL: Check = Check::new("disk-full", "disks", "Enlarge the disk, add a store, DROP or DELETE data, or run PURGE BINARY LOGS. Writes then resume by themselves.").disqualifying();

/// A disk is nearly full.
pub const DISK_FILLING: Check =
    Check::new("disk-filling", "disks", "Add a store or free disk space. A full store rejects writes.");

/// A disk's syncs are slow.
pub const DISK_SLOW: Check = Check::new("disk-slow", "disks", "Check the volume, and what else uses it.");

/// Only some processes encrypt their files, or they have different master keys.
pub const ENCRYPTION: Check = Check::new(
    "encryption",
    "disks",
    "Convert the other nodes, and start every process with --encryption-key.",
);

/// Data, logs, a key or backups are open to every user of a machine.
pub const FILE_PERMISSIONS: Check =
    Check::new("file-permissions", "disks", "Make it private with chmod go-rwx. No restart is needed.");

/// Something holds back garbage collection.
pub const GC_HELD: Check =
    Check::new("gc-held", "gc", "End it if it is not needed. Old row versions pile up until then.")
        .cluster_wide();

/// Garbage collection does not advance, although nothing holds it back.
pub const GC_STALLED: Check =
    Check::new("gc-stalled", "gc", "See the logs of the SQL servers.").cluster_wide();

/// An XA transaction has been prepared for long.
pub const XA_PREPARED: Check = Check::new(
    "xa-prepared",
    "gc",
    "Run XA RECOVER, and let its transaction manager commit it or roll it back.",
)
.cluster_wide();

/// The load of a table or index stays on one store.
pub const HOT_SPOT: Check =
    Check::new("hot-spot", "load", "Spread its keys if that store is the limit.").cluster_wide();

/// A new plan has at least doubled the median latency of a statement.
pub const PLAN_REGRESSION: Check =
    Check::new("plan-regression", "load", "Compare its plans on the console's Statements page.")
        .cluster_wide();

/// A process may open too few files.
pub const OPEN_FILES: Check =
    Check::new("open-files", "limits", "Raise it to 65536 with ulimit -n or systemd's LimitNOFILE.");

/// Processes run different releases.
pub const MIXED_VERSIONS: Check = Check::new(
    "mixed-versions",
    "versions",
    "Upgrade the remaining processes, or take the others back. See rutile ctl upgrade status.",
);

/// All processes run a release that the cluster has not enabled.
pub const UPGRADE_NOT_FINALIZED: Check = Check::new(
    "upgrade-not-finalized",
    "versions",
    "Once you no longer need the way back, run rutile ctl upgrade finalize.",
);

/// A process accepts connections from other machines without certificates.
pub const UNAUTHENTICATED: Check = Check::new(
    "unauthenticated",
    "certificates",
    "Create certificates (rutile cert) and start all processes with --certs.",
);

/// A certificate is invalid or expires soon.
pub const CERTIFICATE: Check = Check::new(
    "certificate",
    "certificates",
    "Put a new certificate in its directory (rutile cert node). No restart is needed.",
);

/// A SQL server checks no passwords and no privileges.
pub const SKIP_GRANT_TABLES: Check =
    Check::new("skip-grant-tables", "accounts", "Restart it without that setting.");

/// The age of the last backup.
pub const BACKUP_AGE: Check =
    Check::new("backup-age", "backups", "Take backups regularly, or run a continuous or scheduled one.")
        .cluster_wide();

/// A continuous or scheduled backup lags, fails or has stopped.
pub const BACKUP_BEHIND: Check = Check::new(
    "backup-behind",
    "backups",
    "It resumes when the destination is reachable. Rerun its BACKUP statement to update its credentials.",
);

/// The binary log lags.
pub const BINLOG_BEHIND: Check = Check::new(
    "binlog-behind",
    "binlog",
    "See the logs of the SQL servers. It holds back garbage collection until it has caught up.",
)
.cluster_wide();

/// The binary log has missed a transaction and stopped.
pub const BINLOG_STOPPED: Check = Check::new(
    "binlog-stopped",
    "binlog",
    "Set rutile_binlog to OFF and then to ON, and provision its replicas and other consumers again.",
);

/// The job of a migration or a standby cluster does not run.
pub const REPLICATION_STOPPED: Check = Check::new(
    "replication-stopped",
    "replication",
    "Remove the cause, and run rutile migrate start. If the copy is no longer needed, run rutile migrate discard.",
);

/// The job of a migration or a standby cluster lags, or cannot reach its source.
pub const REPLICATION_BEHIND: Check = Check::new(
    "replication-behind",
    "replication",
    "Check the source and the network. The job continues by itself, for as long as the source keeps its binary log.",
);

/// After a cutover, the former source lags or does not follow the cluster.
pub const WAY_BACK: Check = Check::new(
    "way-back",
    "replication",
    "See SHOW REPLICA STATUS on the former source. If you no longer need the way back, retire it.",
);

/// A background job fails, or an error has stopped it.
pub const JOB_FAILING: Check =
    Check::new("job-failing", "jobs", "Remove the cause of the error. SHOW JOBS has the details.")
        .cluster_wide();

/// Returns the gauge that counts the warnings and the problems of each check, in the Prometheus text format.
#[must_use]
pub fn metrics(findings: &[Finding]) -> String {
    let mut text = "# HELP rutile_health_findings Warnings and problems that each health check has found\n\
                    # TYPE rutile_health_findings gauge\n"
        .to_owned();
    for name in ALL.iter().map(|check| check.name) {
        for (severity, label) in [(Severity::Warning, "warning"), (Severity::Problem, "problem")] {
            let count = findings
                .iter()
                .filter(|finding| finding.check == name && finding.severity == severity)
                .count();
            text += &format!("rutile_health_findings{{check=\"{name}\",severity=\"{label}\"}} {count}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_has_a_listed_topic() {
        for check in ALL {
            assert!(TOPICS.contains(&check.topic), "{}", check.name);
        }
    }
}
