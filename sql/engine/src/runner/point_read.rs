//! Synchronous execution of a cached point get. It is authorized like any other plan, but needs no statement
//! context, operators or future.

use std::sync::Arc;

use rutile_client::{ReadFrom, ReadView};
use rutile_executor::context::IsolationLevel;
use rutile_executor::operator::scan::point_read::{PointRead, PointRow};
use rutile_planner::binder::generic::ShapedText;
use rutile_planner::context::FastPath;
use rutile_proto::ids::Timestamp;
use rutile_types::Datum;

use super::Frame;
use super::authorize::authorize;
use super::locks::StatementLocks;
use crate::plan_cache::CachedStatement;
use crate::plan_cache::cached_plan::CachedPlan;
use crate::plan_cache::dependencies::Conditions;
use crate::transaction::TransactionState;

/// Reads the row of a cached point get, if it exists. Returns `None` if the statement would have to wait or
/// fail; `Runner::run` then handles it.
pub fn try_read(
    cached: &CachedStatement,
    text: &[u8],
    params: &[Datum],
    frame: &Frame,
    txn: &TransactionState,
) -> Option<(Arc<CachedPlan>, Arc<PointRead>, Option<PointRow>)> {
    let settings = frame.settings();
    let instance = frame.instance();
    if !matches!(settings.read_from, ReadFrom::Leader | ReadFrom::Local)
        || settings.read_staleness_s != 0
        || settings.max_execution_ms != 0
        || settings.traces_plans
        || !settings.plan.fast_paths.has(FastPath::PointRead)
        || txn.next != (None, None)
    {
        return None;
    }
    let (view, lease) = match &txn.open {
        None if settings.autocommit && !frame.holds_leased_locks() => {
            (ReadView::from(frame.client.snapshot(Timestamp::MAX)), instance.catalog.membership().lease())
        }
        None => return None,
        Some(open) if open.isolation() == IsolationLevel::RepeatableRead => {
            let txn = open.started_transaction()?;
            (txn.view(txn.try_read_ts()?), open.lease)
        }
        Some(_) => return None,
    };
    // Pin the schema so that DDL can see that it is in use.
    let pin = instance.catalog.pin();
    let schema = frame.schema(txn);
    if !Arc::ptr_eq(&pin.schema, &schema) {
        return None;
    }
    let conditions = Conditions {
        database: frame.database.as_deref(),
        settings: &settings,
        locks_reads: false,
        schema: &schema,
        statistics: &instance.statistics,
        environment: &*frame.identity,
    };
    let text = ShapedText { shape: &cached.shape, text };
    let (found, read, values) = cached.entry.find_point_read(&conditions, text, params)?;
    authorize(&found.plan, frame, txn).ok()?;
    let set = frame.locks.new_set();
    StatementLocks { set: &set, frame, txn, pinned: &schema }
        .try_lock(&found.plan, Some(&found.locks), &schema, None)
        .ok()?;
    if let Some(open) = &txn.open {
        open.touch(found.plan.tables().map(|table| (table, false)));
    }
    let row = if values.is_empty() || params.is_empty() {
        read.read(if params.is_empty() { &values } else { params }, &view)?
    } else {
        read.read(&[params, &values].concat(), &view)?
    };
    instance.catalog.membership().lease_covers_read(&lease).then_some((found, read, row))
}
