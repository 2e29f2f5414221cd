//! Synchronous execution of a cached point get. It is authorized like any other plan, but needs no statement
//! context, operators or future.

use std::sync::Arc;

use rutile_client::{ReadFrom, ReadView, Timestamp};
use rutile_executor::operator::scan::point_read::{PointRead, PointRow};
use rutile_expr::types::Datum;
use rutile_planner::context::IsolationLevel;

use super::Frame;
use super::authorize::authorize;
use crate::plan_cache::CachedPlan;
use crate::transaction::TransactionState;

/// Reads the row of a cached point get, if it exists. Returns `None` if the statement would have to wait or
/// fail; `Runner::run` then handles it.
pub fn try_read(
    cached: &CachedPlan,
    params: &[Datum],
    frame: &Frame,
    txn: &TransactionState,
) -> Option<(Arc<PointRead>, Option<PointRow>)> {
    let read = Arc::clone(cached.point.as_ref()?);
    let (settings, instance) = (frame.settings(), frame.instance());
    if settings.read_from != ReadFrom::Leader
        || settings.read_staleness_s != 0
        || settings.max_execution_ms != 0
        || settings.traces_plans
        || txn.next != (None, None)
    {
        return None;
    }
    let view = match &txn.open {
        None if settings.autocommit => ReadView::from(frame.client.snapshot(Timestamp::MAX)),
        None => return None,
        Some(open) if open.isolation() == IsolationLevel::RepeatableRead => {
            let txn = open.started_transaction()?;
            txn.view(txn.try_read_ts()?)
        }
        Some(_) => return None,
    };
    // Pin the schema so that DDL can see that it is in use.
    let pin = instance.catalog.pin();
    if !Arc::ptr_eq(&pin.schema, &frame.schema(txn)) {
        return None;
    }
    let versions = (pin.schema.version(), instance.statistics.generation());
    if !cached.key.matches_parts(versions, frame.database.as_deref(), &settings.plan, txn.open.is_some())
        || !cached.plan.accepts(params)
        || authorize(&cached.plan, frame, txn).is_err()
    {
        return None;
    }
    if let Some(open) = &txn.open {
        open.touch(cached.plan.tables());
    }
    let row = read.read(params, &view)?;
    Some((read, row))
}
