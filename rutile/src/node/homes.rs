//! Connects a node's SQL server with PD's [homes of the databases](rutile_pd::schedule::locality). SQL supplies the
//! placement groups and their use, and PD the homes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_cluster::homes::{Home, HomeDirectory, HomeReason};
use rutile_engine::instance::Instance;
use rutile_engine::instance::usage::{UseCount, UseCounts};
use rutile_pd::schedule::demand::Usage;
use rutile_pd::schedule::locality::DatabaseUsage;
use rutile_pd::schedule::locality::groups::{GroupId, PartitionNumber, PlacementGroups};
use rutile_pd::{DatabaseHome, PdService};
use rutile_proto::ids::StoreId;
use rutile_schema::model::partition::Partitioning;
use rutile_schema::model::replica::is_system_database;
use rutile_schema::model::{InfoSchema, TableKind};

/// Maximum number of tables in a report. A database is reported if one of its tables is.
const REPORTED_TABLES_MAX: usize = 1024;
/// Least interval at which PD gets new groups.
const GROUPS_INTERVAL: Duration = Duration::from_millis(500);
/// Building the groups visits every table, so the pause afterwards is at least this many times as long.
const GROUPS_PAUSE_FACTOR: u32 = 50;

/// Returns the homes as the node of `store` knows them.
pub(super) fn directory(pd: Arc<PdService>, store: StoreId) -> HomeDirectory {
    Box::new(move |id, name| {
        let DatabaseHome { home, sql_address, is_preferred_node, is_gathered } =
            pd.database_home(id.map(|id| id.0), name)?;
        let reason = match (is_preferred_node, home.is_near_clients) {
            (true, _) => HomeReason::Preferred,
            (false, true) => HomeReason::Clients,
            (false, false) => HomeReason::Balance,
        };
        let is_local = home.store == store;
        Some(Home {
            store: home.store,
            sql_address,
            reason,
            is_local,
            is_spread: home.is_spread,
            is_gathered,
        })
    })
}

/// Converts the use in the last `elapsed_ms` into a report for PD.
pub(super) fn report(counts: &UseCounts, elapsed_ms: u64) -> Vec<DatabaseUsage> {
    let usage = |count: &UseCount| Usage {
        statement_rate: (count.statements * 1000).div_ceil(elapsed_ms),
        busy_connections: count.busy_connections,
    };
    let mut tables: Vec<_> = counts.tables.iter().collect();
    tables.sort_unstable_by_key(|(_, count)| Reverse(count.statements));
    let mut databases = BTreeMap::new();
    for ((database, table), count) in tables.into_iter().take(REPORTED_TABLES_MAX) {
        let report = databases.entry(database.0).or_insert_with(|| DatabaseUsage {
            database: database.0,
            usage: usage(&counts.databases[database]),
            tables: Vec::new(),
        });
        report.tables.push((table.0, usage(count)));
    }
    databases.into_values().collect()
}

/// Gives PD the groups of each new schema while this node leads it. Runs until dropped.
pub(super) async fn publish_groups(
    pd: &PdService,
    instance: impl Fn() -> Option<Arc<Instance>>,
) -> std::convert::Infallible {
    loop {
        let started = Instant::now();
        let schema = instance().map(|instance| instance.catalog.snapshot());
        if let Some(schema) = schema.filter(|schema| pd.needs_placement_groups(schema.version())) {
            let version = schema.version();
            if let Ok(groups) = tokio::task::spawn_blocking(move || groups(&schema)).await {
                pd.set_placement_groups(version, groups);
            }
        }
        let pause = (started.elapsed() * GROUPS_PAUSE_FACTOR).clamp(GROUPS_INTERVAL, GROUPS_INTERVAL * 20);
        tokio::time::sleep(pause).await;
    }
}

/// Returns the groups of the users' databases. The system's own tables stay with the catalog.
fn groups(schema: &InfoSchema) -> PlacementGroups {
    let databases = || schema.databases().filter(|database| !is_system_database(&database.info.name));
    let mut tables = Vec::new();
    for entry in databases() {
        let database = entry.info.id.0;
        for table in entry.tables.values().filter(|table| table.kind == TableKind::Base) {
            let Some(layout) = &table.partitioning else {
                tables.push((table.id.0, GroupId::of_database(database)));
                continue;
            };
            let partitioning = partitioning_hash(layout);
            for (number, partition) in (0..).zip(layout.physical()) {
                let group = GroupId { database, partition: Some(PartitionNumber { partitioning, number }) };
                tables.push((partition.id.0, group));
            }
        }
    }
    PlacementGroups::new(databases().map(|database| database.info.id.0), tables)
}

/// Hashes what makes two tables partitioned alike: the methods, and the number and bounds of the partitions. The
/// columns usually have different names in the two tables. If a release changes the hash, PD only assigns the homes
/// of partitions again.
fn partitioning_hash(layout: &Partitioning) -> u32 {
    let methods = (layout.function.method, layout.sub.as_ref().map(|sub| sub.method));
    let bounds: Vec<_> = layout.partitions.iter().map(|partition| &partition.values).collect();
    let mut hasher = DefaultHasher::new();
    serde_json::to_vec(&(methods, layout.subpartition_count(), bounds)).unwrap_or_default().hash(&mut hasher);
    hasher.finish() as u32
}
