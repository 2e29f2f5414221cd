//! The schedule of a backup task, and the decisions that follow from it. Times are the physical parts of
//! timestamps.

use rutile_error::Result;
use rutile_parser::ast::{BackupKind, BackupOptions};
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::backup_error;
use super::segment::Segment;

/// Default retention of MVCC versions for the next incremental backup; enough for daily backups.
pub const KEEP_HOURS: u64 = 26;

const DAY_S: u64 = 86_400;
const PERIOD_S_MAX: u64 = 36_500 * DAY_S;
/// The interval between full backups that a retention period implies, unless the period is shorter.
const FULL_INTERVAL_S: u64 = 7 * DAY_S;
/// A log that is behind advances by at least this much per segment, and by at least its lag divided by
/// `LOG_STEPS`.
const LOG_STEP_MS: u64 = 30_000;
const LOG_STEPS: u64 = 8;

/// A recurring backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Timer {
    interval_s: u64,
    due_ms: u64,
}

/// The kinds of backups that a task takes, and their times. The default is a log without further full
/// backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Whether the task writes only full and incremental backups, and no log.
    pub is_periodic: bool,
    incremental: Option<Timer>,
    full: Option<Timer>,
    pub retention_s: Option<u64>,
}

impl Schedule {
    /// Returns the schedule that a BACKUP statement asks for, or `None` for a single backup.
    ///
    /// # Errors
    ///
    /// Fails if a period is out of range, or the options contradict each other.
    pub(super) fn of(kind: BackupKind, options: &BackupOptions) -> Result<Option<Schedule>> {
        let BackupOptions { every_s, full_every_s, retention_s, .. } = *options;
        if [every_s, full_every_s, retention_s].iter().flatten().any(|s| !(1..=PERIOD_S_MAX).contains(s)) {
            return Err(backup_error("EVERY and RETENTION must be between 1 SECOND and 36500 DAY"));
        }
        let (incremental_s, full_s) = match (kind, every_s, full_every_s) {
            (BackupKind::Full | BackupKind::Incremental, None, None) => return Ok(None),
            (BackupKind::Full | BackupKind::Continuous, None, full_s)
            | (BackupKind::Full | BackupKind::Continuous, full_s, None) => (None, full_s),
            (BackupKind::Incremental, Some(_), _) => (every_s, full_every_s),
            _ => {
                return Err(backup_error(
                    "a schedule is EVERY …, INCREMENTAL EVERY … [FULL EVERY …], or CONTINUOUS [FULL EVERY …]",
                ));
            }
        };
        // Without new full backups, nothing could ever expire.
        let full_s = full_s.or(retention_s.map(|retention_s| retention_s.min(FULL_INTERVAL_S)));
        let timer = |interval_s| Timer { interval_s, due_ms: 0 };
        Ok(Some(Schedule {
            is_periodic: kind != BackupKind::Continuous,
            incremental: incremental_s.map(timer),
            full: full_s.map(timer),
            retention_s,
        }))
    }

    /// Sets the first runs from the times of the location's newest backup and newest full backup.
    pub(super) fn start(&mut self, newest: Timestamp, newest_full: Timestamp) {
        for (timer, ts) in [(&mut self.incremental, newest), (&mut self.full, newest_full)] {
            if let Some(timer) = timer {
                timer.due_ms = ts.physical_ms() + timer.interval_s * 1000;
            }
        }
    }

    /// Returns the kind of backup that is due, however many of its runs have been missed.
    pub(super) fn due(&self, now: Timestamp) -> Option<BackupKind> {
        let is_due = |timer: Option<Timer>| timer.is_some_and(|timer| timer.due_ms <= now.physical_ms());
        if is_due(self.full) {
            Some(BackupKind::Full)
        } else {
            is_due(self.incremental).then_some(BackupKind::Incremental)
        }
    }

    /// Moves the runs that a finished backup stands for past its time. They keep their time of day.
    pub(super) fn complete(&mut self, segment: Segment) {
        let done_ms = Timestamp(segment.to).physical_ms();
        for timer in self.incremental.iter_mut().chain(self.full.iter_mut().filter(|_| segment.from == 0)) {
            if let Some(late_ms) = done_ms.checked_sub(timer.due_ms) {
                let interval_ms = timer.interval_s * 1000;
                timer.due_ms += (late_ms / interval_ms + 1) * interval_ms;
            }
        }
    }

    /// Returns the time of the next full or incremental backup. It is in the past while that backup is
    /// running or failing.
    pub fn next_run(&self) -> Option<Timestamp> {
        let due_ms = self.incremental.iter().chain(&self.full).map(|timer| timer.due_ms).min()?;
        Some(Timestamp::compose(due_ms, 0))
    }

    /// Returns the interval of the most frequent backup.
    pub fn interval_s(&self) -> Option<u64> {
        self.incremental.iter().chain(&self.full).map(|timer| timer.interval_s).min()
    }

    pub(super) fn has_incrementals(&self) -> bool {
        self.incremental.is_some()
    }
}

/// Formats the schedule as options of BACKUP.
impl std::fmt::Display for Schedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let clause = |name: &str, seconds: u64| {
            let units = [("DAY", DAY_S), ("HOUR", 3600), ("MINUTE", 60)];
            let (unit, size) =
                units.into_iter().find(|(_, size)| seconds.is_multiple_of(*size)).unwrap_or(("SECOND", 1));
            format!("{name} {} {unit}", seconds / size)
        };
        let clauses = [
            (!self.is_periodic).then(|| "CONTINUOUS".to_owned()),
            self.incremental.map(|timer| clause("INCREMENTAL EVERY", timer.interval_s)),
            self.full.map(|timer| clause("FULL EVERY", timer.interval_s)),
            self.retention_s.map(|seconds| clause("RETENTION =", seconds)),
        ];
        f.write_str(&clauses.into_iter().flatten().collect::<Vec<_>>().join(" "))
    }
}

/// Returns the end of the log segment after `from`. A backlog is divided, so that a failure repeats only one
/// part.
pub(super) fn log_step(from: Timestamp, now: Timestamp) -> Timestamp {
    let lag_ms = now.physical_ms().saturating_sub(from.physical_ms());
    now.min(Timestamp::compose(from.physical_ms() + LOG_STEP_MS.max(lag_ms / LOG_STEPS), 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::compose(seconds * 1000, 0)
    }

    #[test]
    fn missed_runs_are_made_up_once_and_keep_their_phase() {
        let options = BackupOptions { every_s: Some(10), retention_s: Some(60), ..BackupOptions::default() };
        let mut schedule = Schedule::of(BackupKind::Incremental, &options).unwrap().unwrap();
        assert_eq!(
            schedule.to_string(),
            "INCREMENTAL EVERY 10 SECOND FULL EVERY 1 MINUTE RETENTION = 1 MINUTE"
        );
        schedule.start(at(100), at(100));
        assert_eq!(schedule.due(at(109)), None);
        assert_eq!(schedule.due(at(145)), Some(BackupKind::Incremental));
        schedule.complete(Segment { from: at(100).0, to: at(145).0, is_log: false });
        assert_eq!(schedule.next_run(), Some(at(150)));
        assert_eq!(schedule.due(at(503)), Some(BackupKind::Full));
        schedule.complete(Segment { from: 0, to: at(503).0, is_log: false });
        let due = [509, 510, 520].map(|seconds| schedule.due(at(seconds)));
        assert_eq!(due, [None, Some(BackupKind::Incremental), Some(BackupKind::Full)]);
    }

    #[test]
    fn backlog_is_divided_into_few_segments() {
        assert_eq!(log_step(at(100), at(105)), at(105));
        assert_eq!(log_step(at(100), at(200)), at(130));
        let now = at(365 * DAY_S);
        let steps = std::iter::successors(Some(at(1)), |from| (*from < now).then(|| log_step(*from, now)));
        assert!((50..150).contains(&steps.count()));
    }
}
