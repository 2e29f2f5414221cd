//! The source's `SYSTEM` time zone, under a name that the copy understands.
//!
//! MySQL and MariaDB do not reveal that name. Their `system_time_zone` is an abbreviation such as `CST`, which
//! is ambiguous and changes with daylight saving time. The zone is therefore recognized by its offsets, which
//! any account can read, even from a server without time zone tables.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_transfer::error::{Error, Result};
use rutile_types::{SystemZone, TimeZone};

use crate::source::{Source, text};

/// The name of a server's own zone.
pub const SYSTEM: &str = "SYSTEM";
/// The distance between the instants at which offsets are read. No offset has been in force for less.
const STEP_S: i64 = 7 * 86_400;
/// The end of the range of TIMESTAMP, in Unix seconds.
const TIMESTAMP_END_S: i64 = 1 << 31;
/// The time before and after the present in which even an inexact zone must have the source's offsets.
const PRESENT_S: i64 = 366 * 86_400;
/// The result of `TO_SECONDS('1970-01-01')`.
const UNIX_EPOCH_S: i64 = 719_528 * 86_400;
const INSTANTS_PER_QUERY: usize = 1000;
/// Prefixes of zone names, in order of preference. They decide between zones that have the same offsets.
const USUAL_NAMES: [&str; 8] = [
    "Europe/London",
    "Europe/Paris",
    "Asia/Shanghai",
    "Australia/Sydney",
    "Europe/",
    "America/",
    "Asia/",
    "Australia/",
];

/// The offset of a zone at an instant.
#[derive(Debug, Clone, Copy)]
struct Observation {
    unix_s: i64,
    offset_s: i32,
}

/// The offsets of a source's `SYSTEM` zone.
#[derive(Debug, Clone)]
pub struct SourceZone {
    /// One for every week in the range of TIMESTAMP, and for the seconds on both sides of each transition.
    observations: Vec<Observation>,
    /// The source's time.
    now_s: i64,
    /// The source's `system_time_zone`.
    abbreviation: String,
}

/// A value of `time_zone` that stands for the source's `SYSTEM` on the copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneName {
    pub name: String,
    /// Whether all offsets are the source's. Otherwise those around the present are. The two sides may have
    /// different releases of the tz database, for example.
    pub is_exact: bool,
}

impl SourceZone {
    /// Reads the offsets.
    pub async fn read(source: &Source) -> Result<SourceZone> {
        let mut conn = source.connect().await?;
        conn.query_drop("SET time_zone = 'SYSTEM'").await?;
        let now_s: Option<i64> = conn.query_first("SELECT UNIX_TIMESTAMP()").await?;
        let weeks: Vec<i64> = (1..TIMESTAMP_END_S / STEP_S).map(|week| week * STEP_S).collect();
        let mut observations = observe(&mut conn, &weeks).await?;
        let mut transitions: Vec<(Observation, Observation)> =
            observations.windows(2).map(|pair| (pair[0], pair[1])).collect();
        transitions.retain(|(before, after)| before.offset_s != after.offset_s);
        // This is a binary search for all transitions at once.
        while transitions.iter().any(|(before, after)| after.unix_s - before.unix_s > 1) {
            let middles: Vec<i64> =
                transitions.iter().map(|(before, after)| before.unix_s.midpoint(after.unix_s)).collect();
            for ((before, after), middle) in transitions.iter_mut().zip(observe(&mut conn, &middles).await?) {
                if middle.offset_s == before.offset_s {
                    *before = middle;
                } else {
                    *after = middle;
                }
            }
        }
        observations.extend(transitions.into_iter().flat_map(<[Observation; 2]>::from));
        let abbreviation = source.variable("system_time_zone").to_owned();
        Ok(SourceZone { observations, now_s: now_s.unwrap_or_default(), abbreviation })
    }

    /// Returns the name of the zone on the copy. That is `SYSTEM` if the copy's own zone is the same.
    ///
    /// # Errors
    ///
    /// Fails if no zone has the source's present offsets.
    pub async fn name_on(&self, copy: &mut Conn) -> Result<ZoneName> {
        let zones: Option<(String, String)> =
            copy.query_first("SELECT @@global.system_time_zone, @@global.time_zone").await?;
        let (system_zone, default_zone) = zones.unwrap_or_default();
        self.name(&[SYSTEM, &default_zone], &system_zone)
    }

    /// Returns the first of the names that are closest to the zone. The `preferred` names are tried first, on a
    /// cluster with this `system_time_zone`.
    ///
    /// # Errors
    ///
    /// Fails if no zone has the source's present offsets.
    pub fn name(&self, preferred: &[&str], system_zone: &str) -> Result<ZoneName> {
        let system_zone = SystemZone::parse(system_zone).unwrap_or(SystemZone::UTC);
        let present: Vec<Observation> = self
            .observations
            .iter()
            .copied()
            .filter(|seen| (seen.unix_s - self.now_s).abs() < PRESENT_S)
            .collect();
        let offset_s = present.first().map_or(0, |seen| seen.offset_s);
        let sign = if offset_s < 0 { '-' } else { '+' };
        let fixed = format!("{sign}{:02}:{:02}", offset_s.abs() / 3600, offset_s.abs() / 60 % 60);
        let mut known: Vec<&str> = TimeZone::names().collect();
        known.sort_by_key(|name| {
            USUAL_NAMES.iter().position(|usual| name.starts_with(usual)).unwrap_or(usize::MAX)
        });
        let names = preferred.iter().copied().chain([fixed.as_str(), &self.abbreviation]).chain(known);
        let mut closest: Option<(usize, TimeZone)> = None;
        for zone in names.filter_map(|name| TimeZone::resolve(name, &system_zone).ok()) {
            let differs = |seen: &&Observation| zone.offset_at(seen.unix_s) != seen.offset_s;
            if present.iter().any(|seen| differs(&seen)) {
                continue;
            }
            let fewest = closest.as_ref().map_or(usize::MAX, |(differences, _)| *differences);
            let differences = self.observations.iter().filter(differs).take(fewest).count();
            if differences < fewest {
                closest = Some((differences, zone));
            }
            if differences == 0 {
                break;
            }
        }
        let (differences, zone) = closest.ok_or_else(|| {
            Error::Import(format!(
                "no known time zone has the offsets of the source's system time zone ({}): give the cluster its \
                 rule with SET GLOBAL system_time_zone, as the source's TZ variable has it",
                self.abbreviation
            ))
        })?;
        Ok(ZoneName { name: zone.name().to_owned(), is_exact: differences == 0 })
    }
}

impl ZoneName {
    /// Returns a warning for the operator, unless the zone is exact.
    pub fn warning(&self) -> Option<String> {
        (!self.is_exact).then(|| {
            format!(
                "warning: the source's system time zone is taken for {}, which has other offsets in some earlier \
                 or later years",
                self.name
            )
        })
    }
}

/// Reads the offsets of the session's zone at some instants.
async fn observe(conn: &mut Conn, instants: &[i64]) -> Result<Vec<Observation>> {
    let mut observations = Vec::with_capacity(instants.len());
    for instants in instants.chunks(INSTANTS_PER_QUERY) {
        let list: Vec<String> =
            instants.iter().map(|unix_s| format!("TO_SECONDS(FROM_UNIXTIME({unix_s}))")).collect();
        let row: Option<Row> =
            conn.query_first(format!("SELECT CONCAT_WS(',', {}) AS t", list.join(","))).await?;
        let answer = row.map(|row| text(&row, 0)).unwrap_or_default();
        let local_times: Vec<i64> = answer.split(',').filter_map(|seconds| seconds.parse().ok()).collect();
        if local_times.len() != instants.len() {
            return Err(Error::Import("the source does not tell the offsets of its time zone".to_owned()));
        }
        for (&unix_s, local_s) in instants.iter().zip(local_times) {
            observations.push(Observation { unix_s, offset_s: (local_s - UNIX_EPOCH_S - unix_s) as i32 });
        }
    }
    Ok(observations)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names the zone of a source that has this `TZ` in 2025, on a cluster with `system_zone`.
    fn name(source_zone: &str, abbreviation: &str, system_zone: &str) -> Option<(String, bool)> {
        let zone = TimeZone::system(&SystemZone::parse(source_zone).unwrap());
        let observe = |unix_s| Observation { unix_s, offset_s: zone.offset_at(unix_s) };
        let observations = (1..TIMESTAMP_END_S / STEP_S).map(|week| observe(week * STEP_S)).collect();
        let source = SourceZone { observations, now_s: 1_750_000_000, abbreviation: abbreviation.to_owned() };
        source.name(&[SYSTEM], system_zone).ok().map(|found| (found.name, found.is_exact))
    }

    #[test]
    fn zone_is_recognized_by_its_offsets_and_not_by_its_abbreviation() {
        for (source_zone, abbreviation, system_zone, expected) in [
            ("Europe/Berlin", "CET", "UTC", "Europe/Berlin"),
            ("Europe/Berlin", "CEST", "Europe/Berlin", SYSTEM),
            ("America/New_York", "EST", "-05:00", "America/New_York"),
            ("Europe/London", "GMT", "UTC", "Europe/London"),
            ("Asia/Kolkata", "IST", "UTC", "+05:30"),
            ("UTC", "UTC", "Asia/Tokyo", "+00:00"),
        ] {
            assert_eq!(name(source_zone, abbreviation, system_zone), Some((expected.to_owned(), true)));
        }
    }

    #[test]
    fn rule_is_exact_only_on_a_cluster_that_has_it() {
        let european = "CET-1CEST,M3.5.0,M10.5.0/3";
        assert!(name(european, "CET", "UTC").is_some_and(|(_, is_exact)| !is_exact));
        let invented = "AAA-1BBB,M2.1.0,M7.1.0";
        assert_eq!(name(invented, "AAA", "UTC"), None);
        assert_eq!(name(invented, "AAA", invented), Some((SYSTEM.to_owned(), true)));
    }
}
