//! Point gets that complete synchronously (`runner::point_read`). They update the session state as any
//! statement does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rutile_expr::types::Datum;

use super::monitoring::PointReadRecord;
use super::non_prepared::PlanCacheHit;
use super::{OkInfo, Session};
use crate::instance::Counters;
use crate::plan_cache::CachedPlan;
use crate::runner::point_read;
use rutile_executor::operator::scan::point_read::{PointRead, PointRow};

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
    /// Returns the point-get fast path of a prepared statement, if its cached plan has one.
    pub fn point_read(&self, id: u32) -> Option<Arc<PointRead>> {
        self.prepared.peek(id)?.plan.as_ref()?.point.clone()
    }

    /// Runs a prepared point get synchronously. Returns `None`, without side effects, if the statement must
    /// take the normal path.
    pub fn try_point_read(&mut self, id: u32, params: &[Datum]) -> Option<PointReadResult> {
        let start = Instant::now();
        let prepared = self.prepared.peek(id)?;
        let (read, row) = self.read_point(prepared.plan.as_ref()?, params)?;
        let record = PointReadRecord { summary: &prepared.summary, start, text: &prepared.text };
        let now = Instant::now();
        self.record_point_read(&record, now, u64::from(row.is_some()));
        Some(self.finish_point_read(read, row, now))
    }

    /// Runs a point get from the non-prepared plan cache synchronously. Returns `None` if the statement must
    /// take the normal path.
    pub fn try_non_prepared_point_read(
        &mut self,
        hit: &PlanCacheHit,
        text: &[u8],
    ) -> Option<PointReadResult> {
        let start = Instant::now();
        let (read, row) = self.read_point(hit.cached()?, &hit.params)?;
        let now = Instant::now();
        let record = PointReadRecord { summary: hit.summary()?, start, text };
        self.record_point_read(&record, now, u64::from(row.is_some()));
        Some(self.finish_point_read(read, row, now))
    }

    fn read_point(
        &self,
        cached: &CachedPlan,
        params: &[Datum],
    ) -> Option<(Arc<PointRead>, Option<PointRow>)> {
        if self.password_expired || self.connection_guard.is_some() {
            return None;
        }
        point_read::try_read(cached, params, &self.frame, &self.txn)
    }

    /// Updates the session state and counters as the end of a statement does, and builds the result.
    fn finish_point_read(
        &mut self,
        read: Arc<PointRead>,
        row: Option<PointRow>,
        now: Instant,
    ) -> PointReadResult {
        self.clear_warnings();
        self.frame.state.begin_statement();
        self.frame.state.plan_from_cache.store(true, Ordering::Relaxed);
        let rows = u64::from(row.is_some());
        let counters = &self.instance.counters;
        Counters::increment(&counters.questions);
        Counters::increment(&counters.com_select);
        counters.rows_sent.fetch_add(rows, Ordering::Relaxed);
        self.frame.found_rows = rows;
        self.frame.row_count = -1;
        self.connection.end(now);
        PointReadResult { read, row, ok: self.ok() }
    }
}
