//! Point gets that complete synchronously (`runner::point_read`). They update the session state as any
//! statement does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rutile_base::stage::{IoTarget, TableIo};
use rutile_executor::operator::scan::point_read::{PointRead, PointRow};
use rutile_monitor::Execution;
use rutile_monitor::status::Counter;
use rutile_types::Datum;

use super::monitoring::FinishedStatement;
use super::statement_trace::TracedStatement;
use super::{OkInfo, Session};
use crate::plan_cache::CachedStatement;
use crate::runner::point_read;

/// The result of a fast-path point get.
pub struct PointReadResult {
    /// Describes how to decode the row's columns.
    pub read: Arc<PointRead>,
    /// The row, if there is one.
    pub row: Option<PointRow>,
    /// Contents of the packet that ends the result set.
    pub ok: OkInfo,
}

impl Session {
    /// Runs a cached point get synchronously. `prepared` is the statement's id, if it is prepared. Returns
    /// `None` if the statement must take the normal path. That has no side effects, except that the
    /// statement's trace may have begun.
    pub fn try_point_read(
        &mut self,
        cached: &CachedStatement,
        prepared: Option<u32>,
        text: &[u8],
        params: &[Datum],
    ) -> Option<PointReadResult> {
        if !cached.entry.has_point_read() || self.has_expired_password() || self.has_resource_limits() {
            return None;
        }
        if self.objects.prepared.in_other_database(prepared, &self.frame).is_some() || !self.is_admitted() {
            return None;
        }
        if self.has_lost_transaction() {
            return None;
        }
        // A point get is over too soon to need a permit, but it must not overtake the queue.
        if self.permit.is_none() && self.instance.admission.has_waiters() {
            return None;
        }
        self.follow_system_zone();
        self.enter_group(None);
        let options = cached.shape.options;
        self.begin_trace(text, options, prepared);
        let start = Instant::now();
        let (plan, read, row) = point_read::try_read(cached, text, params, &self.frame, &self.txn)?;
        let summary = match prepared {
            Some(id) => Arc::clone(&self.objects.prepared.peek(id)?.summary),
            None => plan.summary.get(|| self.frame.summary(text)),
        };
        let now = Instant::now();
        let rows = u64::from(row.is_some());
        let elapsed = now.saturating_duration_since(start);
        let execution = Execution { elapsed, rows_sent: rows, rows_examined: rows, ..Execution::default() };
        summary.add(&execution, now, text, options);
        let command = Some(Counter::ComSelect);
        if self.is_traced() {
            self.describe_trace(&TracedStatement { command, text, options, summary: &summary }, &execution);
        }
        self.end_trace();
        let settings = self.settings();
        let outcome = self.txn.outcome.take();
        self.log_if_slow(&settings, &execution, text, options, false);
        let mut status = self.connection.status.lock();
        let counters = &mut status.counters;
        counters[Counter::Questions] += 1;
        counters.count_command(Some(Counter::ComSelect));
        counters.count_execution(&execution, true);
        let io = TableIo { searches: 1, fetches: rows, ..TableIo::default() };
        counters.count_io(IoTarget { table: read.table().0, index: None }, io);
        let finished =
            FinishedStatement { command, prepared, text, options, summary, uses_storage: true, outcome };
        self.record_events(&mut status, &settings, finished, &execution, now);
        drop(status);

        self.clear_warnings();
        self.frame.state.begin_statement();
        self.frame.state.plan_from_cache.store(true, Ordering::Relaxed);
        self.frame.found_rows = rows;
        self.frame.row_count = -1;
        self.connection.end(now);
        Some(PointReadResult { read, row, ok: self.end_of_rows() })
    }
}
