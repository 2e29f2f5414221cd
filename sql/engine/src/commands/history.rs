//! Opens the [`History`] that the `AS OF TIMESTAMP` clause of a command names.

use rutile_client::{Client, Timestamp};
use rutile_expr::types::Datum;

use super::Caller;
use crate::instance::Instance;
use rutile_catalog::history::History;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{Expr, Function};

/// Returns error 8135, which TiDB uses for an invalid `AS OF` timestamp.
fn invalid_as_of(reason: impl std::fmt::Display) -> Error {
    Error::InvalidAsOfTimestamp { reason: reason.to_string() }
}

/// Converts a datetime in the session's time zone to Unix milliseconds.
pub(crate) async fn wall_ms_of(caller: &mut Caller<'_>, expr: &Expr, ctx: &StatementContext) -> Result<u64> {
    // UNIX_TIMESTAMP handles time zones and parses datetime strings.
    let seconds = Function::call("UNIX_TIMESTAMP", vec![expr.clone()]);
    let (datum, _) = caller.evaluate_one(&seconds, ctx).await?;
    let millis = match &datum {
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

/// Opens the past for `AS OF TIMESTAMP`, given a datetime in the session's time zone.
pub(crate) async fn open(caller: &mut Caller<'_>, expr: &Expr, ctx: &StatementContext) -> Result<History> {
    let wall_ms = wall_ms_of(caller, expr, ctx).await?;
    let ts = timestamp_at(&caller.frame.client, wall_ms).await?;
    open_at(caller.frame.instance(), ts, ctx).await
}

/// Opens the past at a timestamp. Fails if that is in the future or outside the history retention.
pub(crate) async fn open_at(instance: &Instance, ts: Timestamp, ctx: &StatementContext) -> Result<History> {
    Box::pin(History::open(&instance.catalog, ts, instance.history_retention(), &ctx.eval.time_zone)).await
}
