//! Fast path for point gets with a cached plan. It reads the row and updates the session state as a normal
//! statement would, but bypasses dispatch and the executor.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rutile_client::{ReadFrom, ReadView, Timestamp};
use rutile_expr::types::Datum;

use super::monitoring::PointReadRecord;
use super::planning::non_prepared::PlanCacheHit;
use super::{OkInfo, Session};
use crate::instance::Counters;
use crate::plan_cache::CachedPlan;
use rutile_executor::operator::scan::point_read::{PointRead, PointRow};
use rutile_planner::context::IsolationLevel;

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
        let read = Arc::clone(cached.point.as_ref()?);
        let settings = self.settings();
        if settings.read_from != ReadFrom::Leader
            || settings.read_staleness_s != 0
            || settings.max_execution_ms != 0
            || settings.traces_plans
            || self.next_transaction != (None, None)
            || self.time_limit.is_some()
            || self.password_expired
            || self.connection_guard.is_some()
        {
            return None;
        }
        let view = match &self.open_txn {
            None if settings.autocommit => ReadView::from(self.client.snapshot(Timestamp::MAX)),
            None => return None,
            Some(open) if open.isolation() == IsolationLevel::RepeatableRead => {
                let txn = open.started_transaction()?;
                txn.view(txn.try_start_ts()?)
            }
            Some(_) => return None,
        };
        // Pin the schema so that DDL can see that it is in use.
        let pin = self.instance.catalog.pin();
        let schema = &pin.schema;
        if !Arc::ptr_eq(schema, &self.schema()) {
            return None;
        }
        let database = self.database.as_deref();
        let versions = (schema.version(), self.instance.statistics.generation());
        if !cached.key.matches_parts(versions, database, &settings.plan, self.open_txn.is_some())
            || !cached.plan.accepts(params)
            || self.check_plan(&cached.plan).is_err()
        {
            return None;
        }
        if let Some(open) = &self.open_txn {
            open.touch(cached.plan.tables());
        }
        let row = read.read(params, &view)?;
        Some((read, row))
    }

    /// Updates the session state and counters as the end of a statement does, and builds the result.
    fn finish_point_read(
        &mut self,
        read: Arc<PointRead>,
        row: Option<PointRow>,
        now: Instant,
    ) -> PointReadResult {
        self.clear_warnings();
        self.state.begin_statement();
        self.record_plan_cache_hit();
        let rows = u64::from(row.is_some());
        let counters = &self.instance.counters;
        Counters::increment(&counters.questions);
        Counters::increment(&counters.com_select);
        counters.rows_sent.fetch_add(rows, Ordering::Relaxed);
        self.found_rows = rows;
        self.row_count = -1;
        self.connection.end(now);
        PointReadResult { read, row, ok: self.ok() }
    }
}
