//! Counters of the DDL jobs finished by this server, for metrics.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::model::Change;
use crate::model::job::Job;

/// Totals for the jobs of one type and final state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ended {
    pub jobs: u64,
    pub milliseconds: u64,
    /// Rows processed.
    pub rows: u64,
}

/// Job totals by type and final state, as named by ADMIN SHOW DDL JOBS.
#[derive(Default)]
pub struct JobTally(Mutex<BTreeMap<(String, &'static str), Ended>>);

impl JobTally {
    /// Counts the jobs that these changes finish.
    pub fn note(&self, changes: &[Change]) {
        let jobs = changes.iter().filter_map(|change| match change {
            Change::PutJob(job) if job.state.is_over() => Some(&**job),
            _ => None,
        });
        for Job { kind, state, created_ms, ended_ms, rows_done, .. } in jobs {
            let mut all = self.0.lock();
            let ended = all.entry((kind.clone(), state.name())).or_default();
            ended.jobs += 1;
            ended.milliseconds += ended_ms.map_or(0, |at| at.saturating_sub(*created_ms).max(0) as u64);
            ended.rows += rows_done;
        }
    }

    /// Returns the totals for each job type and final state.
    pub fn all(&self) -> Vec<(String, &'static str, Ended)> {
        let all = self.0.lock();
        all.iter().map(|((kind, end), ended)| (kind.clone(), *end, *ended)).collect()
    }
}
