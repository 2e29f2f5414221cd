//! History: the one gate through which statements read the past.
//!
//! - A time is admitted only for an account that [reaches it](SecurityContext::reaches_past).
//! - A time is admitted only within the history retention, and only if this server's service safe point
//!   protects it. The snapshot is opened before that check, so the GC safe point cannot pass it until the
//!   last [`History`] is dropped.
//! - The data of a table that was dropped, truncated or rebuilt is kept until the GC safe point has passed
//!   that, unless it is purged. Purged data would read as an empty table, so a reader calls
//!   [`History::check_intact`] before it reads, and again before it reports success.

use std::sync::Arc;
use std::time::Duration;

use rutile_auth::SecurityContext;
use rutile_client::Snapshot;
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{InfoSchema, TableInfo};
use rutile_types::TimeZone;

use crate::{Catalog, gc, meta};

/// The data and definitions of a past time. Garbage collection retains them while a clone of this value
/// exists.
#[derive(Clone)]
pub struct History {
    /// Reads the data of that time.
    pub snapshot: Snapshot,
    /// The definitions of that time, including tables that have since been dropped, truncated or rebuilt. Its
    /// accounts and variables are taken from the current schema.
    pub schema: Arc<InfoSchema>,
    /// The version of the catalog at that time.
    pub schema_version: i64,
}

impl History {
    /// Opens the past at `ts`. `eval` has the time zone of error messages, and
    /// is charged for the definitions that have changed since.
    ///
    /// # Errors
    ///
    /// Returns `InvalidAsOfTimestamp`, which names the earliest time, if `ts` is in the future or outside
    /// `retention`. Returns `BeforePrivileges` if `access` does not reach it. Also fails if PD or the catalog
    /// cannot be read.
    pub async fn open(
        catalog: &Catalog,
        access: &SecurityContext,
        ts: Timestamp,
        retention: Duration,
        eval: &EvalContext,
    ) -> Result<History> {
        let zone = &eval.time_zone;
        let client = catalog.client();
        let snapshot = client.snapshot(ts);
        let now = client.timestamp().await?;
        let earliest = earliest_timestamp(catalog, now, retention).await?;
        if ts < earliest || ts > now {
            let problem = if ts > now {
                "is in the future"
            } else {
                "is outside the history retention (see rutile_history_retention)"
            };
            // The earliest time is rounded up, so that it is itself readable.
            let earliest_ms = rutile_client::clock::wall_ms(earliest).next_multiple_of(1000);
            let time = format_timestamp(ts, zone);
            let earliest = format_wall_ms(earliest_ms, 0, zone);
            let reason = format!("'{time}' {problem}; the earliest time that can be read is '{earliest}'");
            return Err(Error::InvalidAsOfTimestamp { reason });
        }
        let schema_version = meta::latest_version(&snapshot).await?;
        access.check_past(schema_version)?;
        let schema = catalog.settled_schema_at(&snapshot, &eval.memory).await?;
        Ok(History { snapshot, schema_version, schema })
    }

    /// Returns the timestamp at which the past is read.
    pub fn ts(&self) -> Timestamp {
        self.snapshot.ts()
    }

    /// Checks that the data of a table of [`History::schema`] has not been purged.
    ///
    /// # Errors
    ///
    /// Returns `InvalidAsOfTimestamp` if it has, and fails if the catalog cannot be read.
    pub async fn check_intact(catalog: &Catalog, table: &TableInfo) -> Result<()> {
        if gc::is_intact(catalog, &table.physical_ids()).await? {
            return Ok(());
        }
        let reason = format!("the data that table '{}' had at that time has been purged", table.name);
        Err(Error::InvalidAsOfTimestamp { reason })
    }
}

/// Returns the earliest timestamp that [`History::open`] admits at `now`. For a while after the retention was
/// raised, this timestamp is later than `now - retention`.
///
/// # Errors
///
/// Fails if PD is unavailable.
pub async fn earliest_timestamp(catalog: &Catalog, now: Timestamp, retention: Duration) -> Result<Timestamp> {
    let client = catalog.client();
    let retained = Timestamp::compose(now.physical_ms().saturating_sub(retention.as_millis() as u64), 0);
    let safe_point = client.pd().gc_safe_point().await?;
    Ok(retained.max(safe_point).max(client.lowest_protected_timestamp()))
}

/// Formats a timestamp as a local date and time with milliseconds.
pub fn format_timestamp(ts: Timestamp, zone: &TimeZone) -> String {
    format_wall_ms(rutile_client::clock::wall_ms(ts), 3, zone)
}

fn format_wall_ms(wall_ms: u64, decimals: u8, zone: &TimeZone) -> String {
    let time = zone.from_unix_micros((wall_ms as i64).saturating_mul(1000));
    time.map_or_else(String::new, |time| time.format_datetime(decimals))
}
