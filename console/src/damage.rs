//! Names the tables whose keys a store has lost to damaged files.

use std::collections::{BTreeMap, BTreeSet};

use rutile_catalog::meta;
use rutile_client::Client;
use rutile_health::checks::{DATA_DAMAGED, OUTDATED_DIRECTORY};
use rutile_health::damage::LostKeys;
use rutile_health::{Finding, Severity};
use rutile_proto::codec;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::key::{data_end_key, data_key, txn_pd_key};
use rutile_proto::metapb::{Peer, PeerRole, Region};
use rutile_proto::reserved::{ACCOUNTS, AUTO_IDS, CATALOG};

use crate::survey::{Store, Survey, get};
use crate::timeout::with_timeout;

/// Maximum number of tables that a finding names.
const NAMES_MAX: usize = 50;

/// Replaces a store's own advice, which is to wait for the other replicas.
const ALL_DAMAGED_ADVICE: &str = "Check the disk. The other replicas are damaged or outdated too, so waiting does not help. See the finding about the lost keys.";

/// Adds a finding for each store that reports damage and has gaps.
pub(crate) async fn add_findings(client: &Client, survey: &Survey, findings: &mut Vec<Finding>) {
    let mut damaged = BTreeMap::new();
    for Store { store, .. } in &survey.topology.stores {
        let reported =
            survey.vitals(&store.address).map(|vitals| vitals.findings.as_slice()).unwrap_or_default();
        if !reported
            .iter()
            .any(|finding| finding.check == DATA_DAMAGED.name || finding.check == OUTDATED_DIRECTORY.name)
        {
            continue;
        }
        let lost = get::<LostKeys>(&store.address, LostKeys::PATH).await.unwrap_or_default();
        if !lost.gaps.is_empty() || !lost.fenced_peers.is_empty() {
            damaged.insert(store.id, lost);
        }
    }
    let mut regions: Vec<Region> = Vec::new();
    if damaged.len() > 1 {
        let scan = client.pd().scan_regions(Default::default(), Default::default(), 0);
        regions.extend(with_timeout(scan).await.unwrap_or_default().into_iter().map(|found| found.region));
    }
    for (store_id, lost) in damaged.iter().filter(|(_, lost)| !lost.gaps.is_empty()) {
        let needs_force = !lost.is_final && has_no_intact_source(*store_id, &damaged, &regions);
        if needs_force {
            let subject = format!("store {store_id} has damaged data");
            for finding in findings.iter_mut().filter(|finding| finding.message.contains(&subject)) {
                ALL_DAMAGED_ADVICE.clone_into(&mut finding.advice);
            }
        }
        findings.push(describe(*store_id, lost, affected_tables(client, lost).await, needs_force));
    }
}

/// Returns whether all voters are damaged or fenced in every region that is damaged on a store. A store
/// forgets all its gaps at once, so it must first get back the keys of any other region. A region without a
/// majority that is not fenced needs an unsafe recovery instead, which may find the keys in a fenced replica.
fn has_no_intact_source(
    store_id: StoreId,
    damaged: &BTreeMap<StoreId, LostKeys>,
    regions: &[Region],
) -> bool {
    let is_damaged = |region: &Region, peer: &Peer| {
        let first = data_key(&region.start_key);
        let after = data_end_key(&region.end_key);
        damaged.get(&peer.store_id()).is_some_and(|lost| has_gap(lost, &first, &after))
    };
    let is_fenced =
        |peer: &Peer| damaged.get(&peer.store_id()).is_some_and(|lost| lost.fenced_peers.contains(&peer.id));
    let mut affected = regions
        .iter()
        .filter(|region| {
            region.peers.iter().any(|peer| peer.store_id() == store_id && is_damaged(region, peer))
        })
        .peekable();
    affected.peek().is_some()
        && affected.all(|region| {
            let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
            let (fenced, voting): (Vec<&Peer>, Vec<&Peer>) = voters.partition(|peer| is_fenced(peer));
            voting.len() > fenced.len() && voting.iter().all(|peer| is_damaged(region, peer))
        })
}

/// Returns whether a gap overlaps a range of data keys.
fn has_gap(lost: &LostKeys, first: &[u8], after: &[u8]) -> bool {
    lost.gaps.iter().any(|(start, end)| start.as_slice() < after && first < end.as_slice())
}

/// Returns whether a gap may hold keys with a prefix.
fn overlaps(lost: &LostKeys, prefix: &[u8]) -> bool {
    let first = data_key(&txn_pd_key(prefix));
    let after = data_key(&txn_pd_key(&codec::prefix_next(prefix)));
    has_gap(lost, &first, &after)
}

/// Returns the names of the affected tables, or `None` if the catalog cannot be read.
async fn affected_tables(client: &Client, lost: &LostKeys) -> Option<BTreeSet<String>> {
    let snapshot = client.snapshot(Timestamp::MAX);
    let schema = with_timeout(meta::load(&snapshot)).await.ok()?;
    let mut names = BTreeSet::new();
    for (database, tables) in &schema.databases {
        for table in tables {
            for id in table.physical_ids() {
                let mut prefix = vec![b't'];
                codec::encode_i64(&mut prefix, id.0);
                if overlaps(lost, &prefix) {
                    names.insert(format!("{}.{}", database.name, table.name));
                }
            }
        }
    }
    Some(names)
}

fn describe(
    store_id: StoreId,
    lost: &LostKeys,
    tables: Option<BTreeSet<String>>,
    needs_force: bool,
) -> Finding {
    let flag = if needs_force { " --force" } else { "" };
    let forget = format!("rutile ctl store forget-damage {store_id}{flag}");
    let (subject, advice) = match tables {
        _ if [CATALOG, ACCOUNTS, AUTO_IDS].iter().any(|prefix| overlaps(lost, prefix)) => {
            ("the catalog".to_owned(), "Restore a backup into an empty directory.".to_owned())
        }
        None => ("unknown tables".to_owned(), "Check again when the catalog can be read.".to_owned()),
        Some(tables) if tables.is_empty() => ("no current table".to_owned(), format!("Run {forget}.")),
        Some(tables) => {
            let mut names = tables.iter().take(NAMES_MAX).cloned().collect::<Vec<_>>().join(", ");
            if tables.len() > NAMES_MAX {
                names += &format!(" and {} more tables", tables.len() - NAMES_MAX);
            }
            (
                names,
                format!("Drop these tables, PURGE them, restore them with RESTORE TABLE, and run {forget}."),
            )
        }
    };
    let message = format!("the keys that store {store_id} has lost belong to {subject}");
    if lost.is_final || needs_force {
        DATA_DAMAGED.finding(Severity::Problem, message).with_advice(advice)
    } else {
        DATA_DAMAGED.finding(Severity::Info, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(start: &'static str, end: &'static str) -> Region {
        let peers = (1..=3).map(|id| Peer { id, store_id: id, ..Peer::default() }).collect();
        Region { start_key: start.into(), end_key: end.into(), peers, ..Region::default() }
    }

    /// Returns gaps that each hold one key.
    fn lost(keys: &[u8]) -> LostKeys {
        let gaps = keys.iter().map(|key| (data_key(&[*key]), data_key(&[*key, 0]))).collect();
        LostKeys { gaps, ..LostKeys::default() }
    }

    #[test]
    fn fenced_replica_is_not_an_intact_source() {
        let regions = [region("", "")];
        let fenced = |peer_id: u64| LostKeys { fenced_peers: vec![peer_id], ..LostKeys::default() };
        let mut damaged = BTreeMap::from([(StoreId(1), lost(b"a")), (StoreId(3), fenced(3))]);
        assert!(!has_no_intact_source(StoreId(1), &damaged, &regions));
        damaged.insert(StoreId(2), lost(b"b"));
        assert!(has_no_intact_source(StoreId(1), &damaged, &regions));
        damaged.insert(StoreId(2), fenced(2));
        assert!(!has_no_intact_source(StoreId(1), &damaged, &regions), "the region has no majority");
    }

    #[test]
    fn forgetting_is_advised_only_if_no_replica_is_intact() {
        let regions = [region("", "m"), region("m", "")];
        let mut damaged = BTreeMap::from([(StoreId(1), lost(b"a")), (StoreId(2), lost(b"bx"))]);
        assert!(!has_no_intact_source(StoreId(1), &damaged, &regions));
        damaged.insert(StoreId(3), lost(b"c"));
        assert!(has_no_intact_source(StoreId(1), &damaged, &regions));
        assert!(!has_no_intact_source(StoreId(2), &damaged, &regions), "its second region can be repaired");
        assert!(!has_no_intact_source(StoreId(1), &damaged, &[]));

        let finding = describe(StoreId(1), &lost(b"a"), Some(BTreeSet::from(["test.a".to_owned()])), true);
        assert_eq!(finding.severity, Severity::Problem);
        assert!(finding.advice.contains("forget-damage 1 --force"), "{finding:?}");
    }
}
