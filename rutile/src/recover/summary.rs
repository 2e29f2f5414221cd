//! The summary of a plan: who survives, and which data may be lost.

use std::collections::BTreeMap;

use rutile_kv_server::recover::{Loss, Plan, PlannedRange};
use rutile_pd::recover::MemberReport;
use rutile_proto::codec::prefix_next;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::key::txn_pd_key;
use rutile_proto::reserved::{ACCOUNTS, AUTO_IDS, CATALOG};
use rutile_schema::model::TableId;

use crate::ctl::keys::{show_bound, table_range};

/// A table's qualified name, and the IDs under which it stores its rows.
pub(super) struct TableName {
    pub(super) name: String,
    pub(super) physical_ids: Vec<TableId>,
}

/// Returns the lines of the summary.
pub(super) fn describe(member: &MemberReport, plan: &Plan, tables: &[TableName]) -> Vec<String> {
    let mut lines = describe_stores(member, plan);
    if !plan.newest_commit().is_zero() {
        lines.push(format!(
            "The newest commit on the survivors is from {}.",
            format_utc(member, plan.newest_commit())
        ));
    }
    let has_schema_loss = loss_under(plan, &[CATALOG, ACCOUNTS]) != Loss::None;
    let losses: BTreeMap<&str, String> = tables
        .iter()
        .filter_map(|table| Some((table.name.as_str(), describe_loss(member, plan, table)?)))
        .collect();
    if !losses.is_empty() {
        lines.push("Tables that may have lost data:".into());
        let width = losses.keys().map(|name| name.chars().count()).max().unwrap_or(0);
        lines.extend(losses.iter().map(|(name, loss)| format!("  {name:width$}  {loss}")));
    } else if !has_schema_loss {
        lines.push("The survivors show no sign that a table has lost data.".into());
    }
    lines.push(
        "A data directory from an older copy cannot always be detected. With one, any table may lack later writes."
            .into(),
    );
    if has_schema_loss {
        lines.push(
            "Recent schema and account changes may be lost, and new tables missing. Check XA RECOVER.".into(),
        );
    }
    if loss_under(plan, &[AUTO_IDS]) != Loss::None {
        lines.push("If inserts fail with duplicate keys, run ALTER TABLE … AUTO_INCREMENT = 1.".into());
    }
    if plan.ranges.iter().any(|range| range.loss != Loss::None) {
        lines.push("Writes through the key-value API may be lost too.".into());
    }
    for range in plan.ranges.iter().filter(|range| range.loss == Loss::All) {
        let start = show_bound(&range.start, "the start");
        let end = show_bound(&range.end, "the end");
        lines.push(format!("No survivor has the keys from {start} to {end}."));
    }
    lines
}

/// Returns the worst loss among the transactional keys with these prefixes.
pub(super) fn loss_under(plan: &Plan, prefixes: &[&[u8]]) -> Loss {
    let ranges = prefixes.iter().flat_map(|prefix| ranges_under(plan, prefix));
    ranges.map(|range| range.loss).max().unwrap_or(Loss::None)
}

fn ranges_under<'a>(plan: &'a Plan, prefix: &[u8]) -> &'a [PlannedRange] {
    plan.overlapping(&txn_pd_key(prefix), &txn_pd_key(&prefix_next(prefix)))
}

fn describe_stores(member: &MemberReport, plan: &Plan) -> Vec<String> {
    let survives = |id: StoreId| plan.reports.iter().any(|report| report.store_id == id);
    let mut lines = Vec::new();
    for store_id in plan.reports.iter().map(|report| report.store_id) {
        let count = plan.ranges.iter().filter(|range| range.peers[0].0 == store_id).count();
        lines.push(format!(
            "Store {store_id} survives, and is the successor of {count} of {} ranges.",
            plan.ranges.len()
        ));
    }
    for store in member.stores.iter().filter(|store| !store.is_tombstone && !survives(store.id)) {
        lines.push(format!("Taken as lost: store {} at {}.", store.id, store.address));
    }
    lines
}

/// Returns what a table may have lost, if anything.
fn describe_loss(member: &MemberReport, plan: &Plan, table: &TableName) -> Option<String> {
    let ranges: Vec<&PlannedRange> =
        table.physical_ids.iter().flat_map(|id| ranges_under(plan, &table_range(id.0).0)).collect();
    let behind = ranges.iter().filter(|range| range.loss == Loss::RecentWrites);
    let oldest = behind.map(|range| range.newest_commit).min().filter(|oldest| !oldest.is_zero());
    match (ranges.iter().map(|range| range.loss).max()?, oldest) {
        (Loss::None, _) => None,
        (Loss::Transactions, _) => Some("parts of unfinished transactions".into()),
        (Loss::RecentWrites, Some(oldest)) => Some(format!("writes after {}", format_utc(member, oldest))),
        (Loss::RecentWrites, None) => Some("recent writes".into()),
        (Loss::DamagedKeys, _) => Some("rows or index entries in a damaged file, and recent writes".into()),
        (Loss::All, _) => Some("rows or index entries that no survivor has".into()),
    }
}

fn format_utc(member: &MemberReport, ts: Timestamp) -> String {
    chrono::DateTime::from_timestamp_millis(member.wall_ms(ts) as i64).unwrap_or_default().to_string()
}
