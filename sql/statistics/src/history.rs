//! The analyses that this server is running or has recently run, for SHOW JOBS. They are kept only in memory.

use std::collections::VecDeque;

use parking_lot::Mutex;
use rutile_base::clock::now_ms;
use rutile_error::{Error, Result};
use rutile_schema::model::TableId;
use serde::{Deserialize, Serialize};

/// Number of ended analyses that are kept.
const ENDED_MAX: usize = 10;

/// One analysis of a table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AnalysisRecord {
    id: u64,
    pub table: TableId,
    pub is_automatic: bool,
    /// Milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// `None` while the analysis is running. A failure has the text of its error.
    pub outcome: Option<Result<(), String>>,
}

/// The analyses of one server, newest first.
#[derive(Debug, Default)]
pub struct AnalysisHistory(Mutex<VecDeque<AnalysisRecord>>);

impl AnalysisHistory {
    /// Returns the running analyses and the latest ended analyses, newest first.
    pub fn list(&self) -> Vec<AnalysisRecord> {
        self.0.lock().iter().cloned().collect()
    }

    /// Runs an analysis, and records it. An analysis whose future is dropped is recorded as interrupted.
    pub(crate) async fn record(
        &self,
        table: TableId,
        is_automatic: bool,
        analysis: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let mut running = RunningAnalysis { history: self, id: 0, outcome: Err(Error::QueryInterrupted) };
        {
            let mut records = self.0.lock();
            running.id = records.front().map_or(0, |newest| newest.id + 1);
            let id = running.id;
            records.push_front(AnalysisRecord {
                id,
                table,
                is_automatic,
                started_ms: now_ms(),
                outcome: None,
            });
        }
        running.outcome = analysis.await;
        running.outcome.clone()
    }
}

/// Records the outcome of an analysis when it is dropped.
struct RunningAnalysis<'a> {
    history: &'a AnalysisHistory,
    id: u64,
    outcome: Result<()>,
}

impl Drop for RunningAnalysis<'_> {
    fn drop(&mut self) {
        let mut ended = 0;
        self.history.0.lock().retain_mut(|record| {
            if record.id == self.id {
                record.outcome = Some(self.outcome.clone().map_err(|error| error.to_string()));
            }
            ended += usize::from(record.outcome.is_some());
            record.outcome.is_none() || ended <= ENDED_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn running_analysis_outlasts_the_history_and_ends_when_dropped() {
        let history = AnalysisHistory::default();
        let mut slow = Box::pin(history.record(TableId(1), true, std::future::pending()));
        assert!(slow.as_mut().now_or_never().is_none());
        for _ in 0..2 * ENDED_MAX {
            history.record(TableId(2), false, async { Ok(()) }).now_or_never().unwrap().unwrap();
        }
        let records = history.list();
        assert_eq!(records.len(), ENDED_MAX + 1);
        assert_eq!((records[ENDED_MAX].table, &records[ENDED_MAX].outcome), (TableId(1), &None));
        drop(slow);
        assert!(history.list().iter().all(|record| record.outcome.is_some()));
    }
}
