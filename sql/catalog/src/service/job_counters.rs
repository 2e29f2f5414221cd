//! Counters of the DDL jobs finished by this server, for metrics.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rutile_schema::model::CatalogChange;
use rutile_schema::model::job::DdlJob;

/// Totals for the jobs of one type and final state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobTotals {
    pub jobs: u64,
    pub milliseconds: u64,
    /// Rows processed.
    pub rows: u64,
}

/// Job totals by type and final state, as named by ADMIN SHOW DDL JOBS.
#[derive(Default)]
pub struct JobCounters(Mutex<BTreeMap<(String, &'static str), JobTotals>>);

impl JobCounters {
    /// Counts the jobs that these changes finish.
    pub fn record(&self, changes: &[CatalogChange]) {
        let jobs = changes.iter().filter_map(|change| match change {
            CatalogChange::PutJob(job) if job.state.is_finished() => Some(&**job),
            _ => None,
        });
        for DdlJob { kind, state, created_ms, ended_ms, rows_done, .. } in jobs {
            let mut counters = self.0.lock();
            let totals = counters.entry((kind.clone(), state.name())).or_default();
            totals.jobs += 1;
            totals.milliseconds +=
                ended_ms.map_or(0, |end_ms| end_ms.saturating_sub(*created_ms).max(0) as u64);
            totals.rows += rows_done;
        }
    }

    /// Returns the totals for each job type and final state.
    pub fn totals(&self) -> Vec<(String, &'static str, JobTotals)> {
        let counters = self.0.lock();
        counters.iter().map(|((kind, state), totals)| (kind.clone(), *state, *totals)).collect()
    }
}
