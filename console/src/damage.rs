//! Names the tables whose keys a store has lost to damaged files.

use std::collections::BTreeSet;

use rutile_catalog::meta;
use rutile_client::Client;
use rutile_net::checks::DATA_DAMAGED;
use rutile_net::damage::LostKeys;
use rutile_net::health::{Finding, Severity};
use rutile_proto::codec;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::key::{data_key, txn_pd_key};
use rutile_proto::reserved::{ACCOUNTS, AUTO_IDS, CATALOG};

use crate::survey::{Store, Survey, get};
use crate::timeout::with_timeout;

/// Maximum number of tables that a finding names.
const NAMES_MAX: usize = 50;

/// Returns a finding for each store that reports damage and has gaps.
pub(crate) async fn findings(client: &Client, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Store { store, .. } in &survey.topology.stores {
        let reported =
            survey.vitals(&store.address).map(|vitals| vitals.findings.as_slice()).unwrap_or_default();
        if !reported.iter().any(|finding| finding.check == DATA_DAMAGED.name) {
            continue;
        }
        let lost = get::<LostKeys>(&store.address, LostKeys::PATH).await.unwrap_or_default();
        if !lost.gaps.is_empty() {
            let tables = affected_tables(client, &lost).await;
            findings.push(describe(store.id, &lost, tables));
        }
    }
    findings
}

/// Returns whether a gap may hold keys with a prefix.
fn overlaps(lost: &LostKeys, prefix: &[u8]) -> bool {
    let (first, after) = (data_key(&txn_pd_key(prefix)), data_key(&txn_pd_key(&codec::prefix_next(prefix))));
    lost.gaps.iter().any(|(start, end)| *start < after && first < *end)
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

fn describe(store_id: StoreId, lost: &LostKeys, tables: Option<BTreeSet<String>>) -> Finding {
    let forget = format!("rutile ctl store forget-damage {store_id}");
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
            (names, format!("Drop these tables, restore them with RESTORE TABLE, and run {forget}."))
        }
    };
    let message = format!("the keys that store {store_id} has lost belong to {subject}");
    match lost.is_final {
        true => DATA_DAMAGED.finding(Severity::Problem, message).with_advice(advice),
        false => DATA_DAMAGED.finding(Severity::Info, message),
    }
}
