//! The plan of a recovery, as a pure function of the survivors' reports.

use std::collections::{BTreeMap, BTreeSet};

use rutile_catalog::meta;
use rutile_kv_server::recover::{Loss, Plan, StoreReport};
use rutile_pd::recover::{ID_MARGIN, MemberReport};
use rutile_proto::ids::StoreId;
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::reserved::{ACCOUNTS, CATALOG};
use rutile_schema::model::{CatalogChange, DatabaseId, TableId, TableKind};
use serde::{Deserialize, Serialize};

use super::summary::{self, TableName, loss_under};
use crate::error::{Error, Result};

const STEPS: &str = "run `rutile recover` with --write-report on each surviving machine, once with --reports and \
                     --write-plan, and then with --plan on each machine";

/// The description of the survivors on one machine. It holds names and region boundaries, but no rows.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) members: Vec<MemberReport>,
    /// The stores, each with the names in its replicas of the catalog.
    pub(super) stores: Vec<(StoreReport, Vec<CatalogName>)>,
}

/// The name of a database or a base table.
#[derive(Serialize, Deserialize)]
pub(super) struct CatalogName {
    /// The key of its record in the catalog.
    key: Vec<u8>,
    database: DatabaseId,
    name: String,
    /// The IDs under which a table stores its rows. A database has none.
    physical_ids: Vec<TableId>,
}

impl CatalogName {
    /// Returns the name in a record of the catalog, if it has one and can be decoded.
    pub(super) fn from_record(key: &[u8], value: &[u8]) -> Option<CatalogName> {
        let (database, name, physical_ids) = match meta::change_from_record(key, value).ok()?? {
            CatalogChange::PutDatabase(database) => (database.id, database.name, Vec::new()),
            CatalogChange::PutTable(database, table) if table.kind == TableKind::Base => {
                (database, table.name.clone(), table.physical_ids())
            }
            _ => return None,
        };
        Some(CatalogName { key: key.to_vec(), database, name, physical_ids })
    }
}

/// The action for each survivor.
#[derive(Serialize, Deserialize)]
pub(super) struct RecoveryPlan {
    /// The PD member that continues.
    pub(super) member: MemberReport,
    /// The incarnations and cluster IDs of the other members.
    pub(super) retired: Vec<(u64, Vec<u64>)>,
    /// The new timeline, or `None` if only PD is recovered.
    pub(super) stores: Option<Plan>,
    /// The lines that tell the operator what may be lost.
    pub(super) summary: Vec<String>,
}

impl RecoveryPlan {
    /// Makes a plan, which must include the `expected` stores.
    pub(super) fn new(
        reports: Vec<Report>,
        expected: &[StoreId],
        new_cluster_id: u64,
    ) -> Result<RecoveryPlan> {
        let mut members: Vec<MemberReport> = Vec::new();
        let mut stores: Vec<StoreReport> = Vec::new();
        let mut names: Vec<(StoreId, CatalogName)> = Vec::new();
        for report in reports {
            members.extend(report.members);
            for (store, catalog) in report.stores {
                names.extend(catalog.into_iter().map(|name| (store.store_id, name)));
                stores.push(store);
            }
        }
        let with_state = members.iter().filter(|member| !member.cluster_ids.is_empty());
        let Some(member) =
            with_state.max_by_key(|member| (member.cluster_ids.len(), member.last_entry)).cloned()
        else {
            return Err(Error::Ctl(format!(
                "no placement driver is among the survivors; add its directory, restore a backup, or {STEPS}"
            )));
        };
        check_reports(&member, &members, &stores, expected).map_err(Error::Ctl)?;
        let mut summary = vec![format!("The placement driver {} continues.", member.name)];
        let stores = if stores.is_empty() {
            summary.push("No store is among the survivors, so all stores are taken to be intact.".into());
            None
        } else {
            let last_ids =
                members.iter().map(|member| member.last_id).chain(stores.iter().map(|store| store.last_id));
            let first_id = last_ids.max().unwrap_or(0) + ID_MARGIN;
            let plan = Plan::new(stores, &member.cluster_ids, new_cluster_id, first_id);
            // An empty catalog would hand out the IDs of existing tables, and leave root without a password.
            if loss_under(&plan, &[CATALOG, ACCOUNTS]) == Loss::All {
                return Err(Error::Ctl(format!(
                    "no survivor has the catalog; restore a backup into a new cluster, or if others survive, {STEPS}"
                )));
            }
            summary.extend(summary::describe(&member, &plan, &table_names(&plan, names)));
            Some(plan)
        };
        members.retain(|other| other.incarnation != member.incarnation);
        let retired = members.into_iter().map(|other| (other.incarnation, other.cluster_ids)).collect();
        Ok(RecoveryPlan { member, retired, stores, summary })
    }
}

/// Checks that the reports come from distinct survivors of the `chosen` member's cluster.
fn check_reports(
    chosen: &MemberReport,
    members: &[MemberReport],
    stores: &[StoreReport],
    expected: &[StoreId],
) -> std::result::Result<(), String> {
    let is_foreign = |ids: &[u64]| !ids.is_empty() && !ids.iter().any(|id| chosen.cluster_ids.contains(id));
    let mut incarnations = BTreeSet::new();
    let mut store_ids = BTreeSet::new();
    for MemberReport { name, incarnation, cluster_ids, .. } in members {
        if is_foreign(cluster_ids) {
            return Err(format!(
                "the placement drivers {name} and {} belong to different clusters",
                chosen.name
            ));
        }
        if !incarnations.insert(*incarnation) {
            return Err(format!("the placement driver {name} is given twice"));
        }
    }
    for StoreReport { store_id, cluster_ids, .. } in stores {
        if is_foreign(cluster_ids) {
            return Err(format!("store {store_id} belongs to another cluster than the placement driver"));
        }
        if !store_ids.insert(*store_id) {
            return Err(format!("store {store_id} is given twice"));
        }
        if chosen.stores.iter().any(|known| known.id == *store_id && known.is_tombstone) {
            return Err(format!("store {store_id} has been removed from the cluster; leave it out"));
        }
    }
    match expected.iter().find(|id| !store_ids.contains(*id)) {
        Some(id) => Err(format!("store {id} has no report; {STEPS}")),
        None => Ok(()),
    }
}

/// Returns the tables in the catalog of the new timeline. Each name counts only if it is from its record's
/// successor.
fn table_names(plan: &Plan, mut names: Vec<(StoreId, CatalogName)>) -> Vec<TableName> {
    names.retain(|(store_id, name)| {
        let key = KeyRange::point(&txn_pd_key(&name.key));
        plan.overlapping(&key.start, &key.end).iter().any(|range| range.peers[0].0 == *store_id)
    });
    let (databases, tables): (Vec<CatalogName>, Vec<CatalogName>) =
        names.into_iter().map(|(_, name)| name).partition(|name| name.physical_ids.is_empty());
    let databases: BTreeMap<DatabaseId, String> =
        databases.into_iter().map(|database| (database.database, database.name)).collect();
    let qualify = |table: CatalogName| {
        let database = databases.get(&table.database).map_or("?", String::as_str);
        TableName { name: format!("{database}.{}", table.name), physical_ids: table.physical_ids }
    };
    tables.into_iter().map(qualify).collect()
}

#[cfg(test)]
mod tests {
    use rutile_kv_server::recover::{LogPosition, Replica};
    use rutile_pd::recover::KnownStore;
    use rutile_proto::ids::{PeerId, RegionId, Timestamp};

    use super::*;
    use crate::ctl::keys::table_range;

    fn member(incarnation: u64, cluster_ids: &[u64], last_entry: (u64, u64)) -> Report {
        let store =
            |id| KnownStore { id: StoreId(id), address: format!("host{id}:1"), is_tombstone: id == 3 };
        let member = MemberReport {
            name: format!("pd{incarnation}"),
            incarnation,
            cluster_ids: cluster_ids.to_vec(),
            last_entry,
            stores: (1..=3).map(store).collect(),
            ..MemberReport::default()
        };
        Report { members: vec![member], ..Report::default() }
    }

    /// Returns a replica of the tables with the IDs `start..end`, where 0 is unbounded, in a region of
    /// `voters` peers.
    fn replica(start: i64, end: i64, voters: u64) -> Replica {
        let bound = |id: i64| if id == 0 { Vec::new() } else { txn_pd_key(&table_range(id).0) };
        let voters: Vec<PeerId> = (1..=voters).map(PeerId).collect();
        Replica {
            region_id: RegionId(100 + start as u64),
            peer_id: PeerId(1),
            start: bound(start),
            end: bound(end),
            voters: [voters.clone(), voters],
            positions: vec![LogPosition::default()],
            ..Replica::default()
        }
    }

    fn store(id: u64, cluster_id: u64, replicas: Vec<Replica>) -> Report {
        let store = StoreReport {
            store_id: StoreId(id),
            cluster_ids: vec![cluster_id],
            last_id: 200,
            is_outdated: false,
            replicas,
        };
        Report { stores: vec![(store, Vec::new())], ..Report::default() }
    }

    fn name(name: &str, physical_ids: &[i64]) -> CatalogName {
        let physical_ids = physical_ids.iter().copied().map(TableId).collect();
        CatalogName { key: b"m/t".to_vec(), database: DatabaseId(1), name: name.into(), physical_ids }
    }

    #[test]
    fn member_of_the_latest_timeline_with_the_latest_log_continues() {
        let chosen = |reports| RecoveryPlan::new(reports, &[], 9).unwrap().member.incarnation;
        assert_eq!(
            chosen(vec![member(1, &[7], (2, 90)), member(2, &[7], (3, 10)), member(3, &[], (4, 1))]),
            2
        );
        assert_eq!(chosen(vec![member(1, &[7, 8], (2, 10)), member(2, &[7], (3, 90))]), 1);
    }

    #[test]
    fn inconsistent_or_insufficient_reports_are_refused() {
        let pd = || member(1, &[7], (2, 10));
        let whole = |id, cluster| store(id, cluster, vec![replica(0, 0, 3)]);
        for (reports, expected, words) in [
            (vec![whole(1, 7)], 1, "no placement driver"),
            (vec![pd(), pd(), whole(1, 7)], 1, "pd1 is given twice"),
            (vec![pd(), member(2, &[8], (1, 1)), whole(1, 7)], 1, "different clusters"),
            (vec![pd(), whole(1, 7), whole(1, 7)], 1, "store 1 is given twice"),
            (vec![pd(), whole(1, 8)], 1, "another cluster"),
            (vec![pd(), whole(3, 7)], 3, "has been removed"),
            (vec![pd(), whole(1, 7)], 2, "store 2 has no report"),
            (vec![pd(), store(1, 7, vec![replica(10, 0, 3)])], 1, "no survivor has the catalog"),
        ] {
            let error = RecoveryPlan::new(reports, &[StoreId(expected)], 9).err().expect(words).to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn summary_names_the_tables_that_may_have_lost_data() {
        let behind = Replica { newest_commit: Timestamp::compose(86_400_500, 0), ..replica(20, 30, 3) };
        let mut survivor = store(1, 7, vec![replica(0, 20, 1), behind, replica(40, 0, 1)]);
        survivor.stores[0].1 =
            vec![name("d", &[]), name("intact", &[19]), name("parts", &[11, 20]), name("gone", &[30])];
        let plan = RecoveryPlan::new(vec![member(1, &[7], (2, 10)), survivor], &[], 9).unwrap();
        let summary = plan.summary.join("\n");
        for line in [
            "Taken as lost: store 2 at host2:1.",
            "d.gone   rows or index entries that no survivor has",
            "d.parts  writes after 1970-01-02 00:00:00.500 UTC",
        ] {
            assert!(summary.contains(line), "{summary}");
        }
        assert!(!summary.contains("d.intact") && !summary.contains("schema"), "{summary}");
    }
}
