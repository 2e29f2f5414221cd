//! Opens the [`History`] that the `AS OF TIMESTAMP` clause of a command names.

use super::Caller;
pub(crate) use crate::runner::past::timestamp_at;
use crate::runner::{past, past_access};
use rutile_catalog::history::History;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{Expr, Function};

/// Converts a datetime in the session's time zone to Unix milliseconds.
pub(crate) async fn wall_ms_of(caller: &mut Caller<'_>, expr: &Expr, ctx: &StatementContext) -> Result<u64> {
    past_access::check_clock(caller.frame)?;
    // UNIX_TIMESTAMP handles time zones and parses datetime strings.
    let seconds = Function::call("UNIX_TIMESTAMP", vec![expr.clone()]);
    let (datum, _) = caller.evaluate_one(&seconds, ctx).await?;
    past::wall_ms(&datum)
}

/// Opens the past for `AS OF TIMESTAMP`, given a datetime in the session's time zone. Fails if that is in the
/// future or outside the history retention.
pub(crate) async fn open(caller: &mut Caller<'_>, expr: &Expr, ctx: &StatementContext) -> Result<History> {
    let wall_ms = wall_ms_of(caller, expr, ctx).await?;
    let ts = timestamp_at(&caller.frame.client, wall_ms).await?;
    let instance = caller.frame.instance();
    let access = caller.frame.identity.security_context();
    Box::pin(History::open(&instance.catalog, &access, ts, instance.history_retention(), &ctx.eval)).await
}
