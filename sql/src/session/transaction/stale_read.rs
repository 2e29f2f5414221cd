//! Reads of the past: which timestamp a point in time is.

use rutile_client::Timestamp;
use rutile_expr::types::Datum;

use crate::session::Session;
use rutile_error::{Error, Result};
use rutile_parser::ast::{Expr, Function};
use rutile_planner::context::StatementContext;

/// TiDB's number for what cannot be a time to read at.
fn refused(why: impl std::fmt::Display) -> Error {
    Error::InvalidAsOfTimestamp { reason: why.to_string() }
}

impl Session {
    /// Of a date and time in the session's time zone.
    pub(crate) fn timestamp_of(&self, expr: &Expr, ctx: &StatementContext) -> Result<Timestamp> {
        // The function knows time zones and what text is a time.
        let seconds = Function::call("UNIX_TIMESTAMP", vec![expr.clone()]);
        let (datum, _) = self.constant(&seconds, ctx)?;
        let millis = match &datum {
            Datum::Int(seconds) => u64::try_from(*seconds).unwrap_or(0) * 1000,
            Datum::UInt(seconds) => seconds * 1000,
            Datum::Decimal(seconds) => (seconds.to_f64() * 1e6).round() as u64 / 1000,
            Datum::Double(seconds) => (seconds * 1000.0) as u64,
            _ => 0,
        };
        if millis == 0 {
            return Err(refused("not a date and time"));
        }
        Ok(Timestamp::compose(millis, 0))
    }

    /// What `AS OF TIMESTAMP` names: a date and time in the session's time zone. Refused when it lies in the future, or so far back
    /// that versions of then may be gone.
    pub(crate) async fn past_timestamp(&self, expr: &Expr, ctx: &StatementContext) -> Result<Timestamp> {
        let ts = self.timestamp_of(expr, ctx)?;
        let client = &self.client;
        if ts > client.timestamp().await? {
            return Err(refused("cannot set read timestamp to a future time"));
        }
        let safe_point = client.pd().gc_safe_point().await?;
        if ts < safe_point {
            return Err(refused("the versions of then have been removed (gc_life_time_seconds)"));
        }
        Ok(ts)
    }
}
