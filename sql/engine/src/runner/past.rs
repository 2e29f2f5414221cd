//! The runner's steps for tables that are read `AS OF TIMESTAMP`.
//!
//! Planning does no I/O, so it fails for a past time that has not been opened yet. The runner then opens that
//! time and plans again. The plan holds the timestamps and is never cached. Its scans of the past take
//! neither row locks nor metadata locks.

use std::sync::Arc;

use rutile_catalog::history::{History, format_timestamp};
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_executor::context::{PastTime, StatementContext};
use rutile_planner::binder::evaluate_time;
use rutile_planner::plan::{AsOf, Plan};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{TableInfo, TableKind};
use rutile_types::Datum;

use super::{Frame, past_access};

/// Maximum number of different times in one statement. Each may hold a copy of the catalog.
const TIMES_MAX: usize = 64;

/// Returns error 8135, which TiDB uses for an invalid `AS OF` timestamp.
fn invalid_as_of(reason: impl std::fmt::Display) -> Error {
    Error::InvalidAsOfTimestamp { reason: reason.to_string() }
}

/// Converts the result of `UNIX_TIMESTAMP` to milliseconds.
pub(crate) fn wall_ms(seconds: &Datum) -> Result<u64> {
    let millis = match seconds {
        Datum::Int(seconds) => u64::try_from(*seconds).unwrap_or(0) * 1000,
        Datum::UInt(seconds) => seconds * 1000,
        Datum::Decimal(seconds) => (seconds.to_f64() * 1e6).round() as u64 / 1000,
        Datum::Double(seconds) => (seconds * 1000.0) as u64,
        _ => 0,
    };
    if millis == 0 {
        return Err(invalid_as_of("not a date and time"));
    }
    Ok(millis)
}

/// Converts a cluster time to a timestamp. Fails if the cluster's clock has skipped or repeated it.
pub(crate) async fn timestamp_at(client: &Client, wall_ms: u64) -> Result<Timestamp> {
    let history = client.clock_history().await?;
    history
        .timestamp_at(wall_ms)
        .map_err(|reason| invalid_as_of(rutile_backup::describe_unclear_time(reason)))
}

/// Opens the time for which the last planning in `ctx` has failed, if any.
pub(crate) async fn open_missing(frame: &Frame, ctx: &StatementContext) -> Result<()> {
    let Some(expr) = ctx.past.missing.lock().take() else { return Ok(()) };
    if ctx.past.times.lock().len() >= TIMES_MAX {
        return Err(invalid_as_of(format!("a statement can read at most {TIMES_MAX} different times")));
    }
    past_access::check_clock(frame)?;
    let instance = frame.instance();
    let time_ms = wall_ms(&evaluate_time(&expr, ctx.bind_context(&ctx.param_types()))?)?;
    let catalog = &instance.catalog;
    let zone = &ctx.eval.time_zone;
    let open = async {
        let ts = timestamp_at(&ctx.client, time_ms).await?;
        let access = ctx.environment.security_context();
        let history = History::open(catalog, &access, ts, instance.history_retention(), &ctx.eval).await?;
        let schema_version = history.schema_version;
        Ok::<_, Error>((history, AsOf { ts: ts.0, time: format_timestamp(ts, zone), schema_version }))
    };
    let (history, as_of) = ctx.cancel.run_until_cancelled(open).await.ok_or(Error::QueryInterrupted)??;
    ctx.past.times.lock().push(Arc::new(PastTime { expr: *expr, history, as_of: Arc::new(as_of) }));
    Ok(())
}

/// If the last planning in `ctx` failed because a past time was not open, substitutes the present for that
/// time and returns true. The next plan can be described, but must not be executed.
pub(crate) fn assume_present(ctx: &StatementContext) -> bool {
    let missing = ctx.past.missing.lock().take();
    let mut times = ctx.past.times.lock();
    let Some(expr) = missing.filter(|_| times.len() < TIMES_MAX) else { return false };
    let schema_version = i64::MAX;
    let history = History {
        schema_version,
        snapshot: ctx.client.snapshot(Timestamp::MAX),
        schema: Arc::clone(&ctx.schema),
    };
    let as_of = AsOf { ts: history.ts().0, time: String::new(), schema_version };
    times.push(Arc::new(PastTime { expr: *expr, history, as_of: Arc::new(as_of) }));
    true
}

/// Records the tables whose past a plan reads, and checks that none has been purged. In an `AS OF`
/// transaction, a plan reads the past of all its tables.
pub(super) async fn begin_reads(plan: &Plan, is_historical: bool, ctx: &StatementContext) -> Result<()> {
    let mut tables: Vec<Arc<TableInfo>> = Vec::new();
    for used in plan.uses.iter().filter(|used| is_historical || used.as_of.is_some()) {
        let table = &used.table;
        if table.kind == TableKind::Base
            && !table.id.is_temporary()
            && !tables.iter().any(|other| Arc::ptr_eq(other, table))
        {
            tables.push(Arc::clone(table));
        }
    }
    // For a table that still exists, the check after the reads suffices.
    let current = ctx.server_catalog()?.snapshot();
    let have_changed = tables
        .iter()
        .any(|table| current.table_by_id(table.id).is_none_or(|(_, now)| now.version != table.version));
    let _ = ctx.past.tables.set(tables);
    if have_changed { ctx.check_past_intact().await } else { Ok(()) }
}
