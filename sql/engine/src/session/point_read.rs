//! Point gets that complete synchronously (`runner::point_read`). They update the session state as any
//! statement does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rutile_expr::types::Datum;

use super::monitoring::PointReadRecord;
use super::{OkInfo, Session};
use crate::plan_cache::CachedStatement;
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
    /// Runs a cached point get synchronously. `prepared` is the statement's id, if it is prepared. Returns `None`,
    /// without side effects, if the statement must take the normal path.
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
        let start = Instant::now();
        let (plan, read, row) = point_read::try_read(cached, text, params, &self.frame, &self.txn)?;
        let summary = match prepared {
            Some(id) => Arc::clone(&self.objects.prepared.peek(id)?.summary),
            None => plan.summary.get(|| self.frame.summary(text)),
        };
        let now = Instant::now();
        self.record_point_read(
            &PointReadRecord { summary: &summary, start, text, table: read.table() },
            now,
            u64::from(row.is_some()),
        );
        Some(self.finish_point_read(read, row, now))
    }

    /// Updates the session state as the end of a statement does, and builds the result.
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
        self.frame.found_rows = rows;
        self.frame.row_count = -1;
        self.connection.end(now);
        PointReadResult { read, row, ok: self.end_of_rows() }
    }
}
