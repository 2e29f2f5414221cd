//! GTID set functions (GTID_SUBSET, GTID_SUBTRACT) on strings of the form `source:[tag:]first-last…`, and the
//! replication wait functions.
//!
//! Rutile has no replication source, so only the GTIDs of its own binary log can be waited for.

use std::time::{Duration, Instant};

use rutile_error::{Error, Result};
use rutile_types::Datum;
use rutile_types::gtid::{GtidSet, malformed};

use super::info::interruptible_sleep;
use crate::expr::{CallContext, ScalarFunction, SideEffect};
use crate::func::registry::{Arg, FunctionEntry, ret};
use crate::func::string::text;

const fn blocking(name: &'static str, scalar: crate::expr::ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).side_effect(SideEffect::Blocks)
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("gtid_subset", subset), 2, 2, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("gtid_subtract", subtract), 2, 2, &[Arg::Str], ret::text),
    FunctionEntry::fixed(
        blocking("wait_for_executed_gtid_set", wait_for_set),
        1,
        2,
        &[Arg::Str, Arg::Real],
        ret::int,
    ),
    FunctionEntry::fixed(blocking("source_pos_wait", wait_for_source), 2, 4, SOURCE_ARGS, ret::int),
    FunctionEntry::fixed(blocking("master_pos_wait", wait_for_source), 2, 4, SOURCE_ARGS, ret::int),
];

/// Interval at which WAIT_FOR_EXECUTED_GTID_SET compares the sets.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SOURCE_ARGS: &[Arg] = &[Arg::Str, Arg::Int, Arg::Real, Arg::Str];

fn subset(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let candidate = GtidSet::parse(text(&args[0]))?;
    let superset = GtidSet::parse(text(&args[1]))?;
    Ok(Datum::bool(candidate.is_subset(&superset)))
}

fn subtract(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let from = GtidSet::parse(text(&args[0]))?;
    let removed = GtidSet::parse(text(&args[1]))?;
    Ok(Datum::String(from.subtract(&removed).to_string()))
}

fn wait_for_set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Err(malformed("NULL"));
    }
    let Ok(set) = GtidSet::parse(text(&args[0])) else { return Err(malformed(text(&args[0]))) };
    let seconds = match args.get(1) {
        Some(Datum::Double(seconds)) if *seconds < 0.0 => {
            let function = "WAIT_FOR_EXECUTED_GTID_SET.".to_owned();
            return Err(Error::WrongArguments { to: function });
        }
        Some(Datum::Double(seconds)) if *seconds > 0.0 => *seconds,
        _ => f64::MAX,
    };
    let executed = || scope.ctx.server.as_ref().map(|server| server.executed_gtids()).unwrap_or_default();
    let start = Instant::now();
    while !set.is_subset(&GtidSet::parse(&executed())?) {
        if start.elapsed().as_secs_f64() >= seconds {
            return Ok(Datum::Int(1));
        }
        interruptible_sleep(scope, POLL_INTERVAL);
        scope.ctx.check_killed()?;
    }
    Ok(Datum::Int(0))
}

/// Returns NULL, because there is no replication source.
fn wait_for_source(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if matches!(args.get(2), Some(Datum::Double(seconds)) if *seconds < 0.0) {
        let function = format!("{}.", scope.call.func.name.to_ascii_uppercase());
        return Err(Error::WrongArguments { to: function });
    }
    Ok(Datum::Null)
}
