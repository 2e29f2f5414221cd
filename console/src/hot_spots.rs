//! Names the tables and indexes whose load stays on one store, with the remedy.

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_catalog::meta;
use rutile_client::Client;
use rutile_health::checks::HOT_SPOT;
use rutile_health::{Finding, Severity};
use rutile_history::keys::{self, KeyOwner};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::InfoSchema;
use serde::Deserialize;

use crate::survey::{Survey, get};
use crate::timeout::with_timeout;

/// Maximum number of findings.
const FINDINGS_MAX: usize = 5;
/// Load from which a table or index is named.
const LOAD_MIN: u64 = 1000;
/// Load from which a table or index is named although nothing prevents its split.
const SPREAD_LOAD_MIN: u64 = 5000;

/// The distribution of the accesses over the keys.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Pattern {
    Spread,
    Ascending,
    OneKey,
}

/// The load of a table's rows or of an index in one region, as reported by PD's HTTP API.
#[derive(Deserialize)]
struct HotSpot {
    /// The common prefix of the keys, in hexadecimal.
    prefix: String,
    pattern: Pattern,
    load: u64,
}

/// Returns a finding for each hot spot, hottest first. It reads the whole catalog if there are any, so it is
/// not part of the periodic assessments. TiKV's PD reports none.
pub async fn findings(client: &Client, survey: &Survey) -> Vec<Finding> {
    let Some((_, leader)) = survey.topology.members.first().filter(|_| !client.is_on_tikv()) else {
        return Vec::new();
    };
    let reported: Vec<HotSpot> = get(leader, "/pd/api/v1/hotspot/tables").await.unwrap_or_default();
    let spots = concentrated(&reported, survey.topology.stores.len());
    if spots.is_empty() {
        return Vec::new();
    }
    let snapshot = client.snapshot(Timestamp::MAX);
    let Ok(loaded) = with_timeout(meta::load(&snapshot)).await else { return Vec::new() };
    let databases = loaded.databases.into_iter();
    let schema = InfoSchema::new(
        loaded.version,
        databases.map(|(database, tables)| (database, tables.into_iter().map(Arc::new).collect::<Vec<_>>())),
    );
    let owner = |spot: &HotSpot| keys::split(&hex::decode(&spot.prefix).unwrap_or_default()).0;
    let existing = spots.into_iter().filter(|spot| keys::exists(owner(spot), &schema));
    existing.take(FINDINGS_MAX).map(|spot| describe(spot, owner(spot), &schema)).collect()
}

/// Returns the spots that have most of the load of their table or index, hottest first.
fn concentrated(reported: &[HotSpot], stores: usize) -> Vec<&HotSpot> {
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    for spot in reported {
        *totals.entry(spot.prefix.as_str()).or_default() += spot.load;
    }
    let total: u64 = totals.values().sum();
    let mut spots = Vec::new();
    for spot in reported.iter().filter(|spot| spot.load >= LOAD_MIN) {
        let needs_split = stores > 1 && spot.load >= SPREAD_LOAD_MIN && spot.load * 2 > total;
        let is_concentrated = spot.load * 3 >= totals[spot.prefix.as_str()] * 2;
        if is_concentrated && (spot.pattern != Pattern::Spread || needs_split) {
            spots.push(spot);
        }
    }
    spots.sort_by_key(|spot| std::cmp::Reverse(spot.load));
    spots
}

fn describe(spot: &HotSpot, owner: KeyOwner, schema: &InfoSchema) -> Finding {
    let (cause, remedy) = match spot.pattern {
        Pattern::Ascending if matches!(owner, KeyOwner::Table(_, Some(_))) => (
            "its keys ascend, so one store takes all inserts",
            "Put a column with scattered values first in the index, and run SPLIT TABLE with INDEX.",
        ),
        Pattern::Ascending => (
            "its keys ascend, so one store takes all inserts",
            "Give it an AUTO_RANDOM primary key, and run SPLIT TABLE.",
        ),
        Pattern::OneKey => (
            "most requests go to one key, which no split can spread",
            "Cache its value, or divide it among several rows. information_schema.RUTILE_HOT_KEYS has the key.",
        ),
        Pattern::Spread => (
            "one region serves most of the cluster's requests",
            "Connect the clients to several nodes, and PD splits it. SPLIT TABLE does so in advance.",
        ),
    };
    HOT_SPOT.finding(Severity::Info, format!("{} is hot: {cause}. {remedy}", keys::name(owner, schema)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_load_that_stays_in_one_region_is_named() {
        let spot =
            |prefix: &str, pattern: Pattern, load: u64| HotSpot { prefix: prefix.into(), pattern, load };
        let reported = [
            spot("01", Pattern::Ascending, 2000),
            spot("02", Pattern::Ascending, 3000),
            spot("02", Pattern::Ascending, 3000),
            spot("03", Pattern::Spread, 6000),
            spot("04", Pattern::Spread, 20_000),
            spot("05", Pattern::Ascending, 900),
        ];
        let named = |stores: usize| -> Vec<String> {
            concentrated(&reported, stores).iter().map(|spot| spot.prefix.clone()).collect()
        };
        assert_eq!(named(3), ["04", "01"]);
        assert_eq!(named(1), ["01"]);
    }
}
