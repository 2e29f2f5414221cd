//! Compares the time zones of both sides. `SYSTEM` can mean another zone on each.

use mysql_async::prelude::Queryable;
use rutile_replication::source::Source;
use rutile_replication::zone::{SYSTEM, SourceZone};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::literal;

/// The outcome of the comparison. Each text ends with advice.
#[derive(Default)]
pub struct ZoneComparison {
    /// Whether the source's `time_zone` is `SYSTEM`, and the cluster's has the same offsets.
    pub is_same_as_system: bool,
    /// The difference between the cluster's `time_zone` and the source's, if that is `SYSTEM`.
    pub difference: Option<String>,
    /// The reason why the source could not follow a schema change in the cluster's `time_zone`.
    pub way_back_obstacle: Option<String>,
}

/// Compares the source with a cluster that has this `time_zone` and `system_time_zone`.
pub async fn compare(source: &Source, own_zone: &str, own_system_zone: &str) -> Result<ZoneComparison> {
    let system_zone = SourceZone::read(source).await?;
    let is_system =
        |zone: &str| system_zone.name(&[zone], own_system_zone).is_ok_and(|found| found.name == zone);
    let advice = match system_zone.name(&[], own_system_zone) {
        Ok(found) if own_zone == SYSTEM => format!("SET GLOBAL system_time_zone = '{}';", found.name),
        Ok(found) => format!("SET GLOBAL system_time_zone = '{}', GLOBAL time_zone = 'SYSTEM';", found.name),
        Err(Error::Import(reason)) => reason,
        Err(error) => return Err(error),
    };
    let mut comparison = ZoneComparison::default();
    if source.variable("time_zone") == SYSTEM {
        comparison.is_same_as_system = is_system(own_zone);
        let own = if own_zone == SYSTEM { own_system_zone } else { own_zone };
        comparison.difference = (!comparison.is_same_as_system).then(|| {
            let abbreviation = source.variable("system_time_zone");
            format!(
                "time_zone is the system's ({abbreviation}) on the source and '{own}' on Rutile\n{advice}"
            )
        });
    }
    if own_zone == SYSTEM {
        // After a cutover, the log has the offset in place of SYSTEM, if that is fixed.
        let is_fixed = own_system_zone == "UTC" || own_system_zone.starts_with(['+', '-']);
        comparison.way_back_obstacle = (!is_fixed && !is_system(SYSTEM)).then(|| {
            format!(
                "the source would apply schema changes in its own system time zone instead of {own_system_zone}; \
                 give time_zone a name on the cluster"
            )
        });
    } else {
        let query = format!("SELECT CONVERT_TZ('2020-01-01', '+00:00', {}) IS NULL", literal(own_zone));
        let is_unknown: Option<bool> = source.connect().await?.query_first(query).await?;
        comparison.way_back_obstacle = (is_unknown == Some(true)).then(|| {
            format!(
                "the source does not know the time zone {own_zone}, so a schema change on the cluster would stop \
                 the way back. Load its time zone tables, or on the cluster run\n{advice}"
            )
        });
    }
    Ok(comparison)
}
