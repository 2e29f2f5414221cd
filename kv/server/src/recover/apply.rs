//! Applies a plan to a stopped store.

use prost::Message as _;
use rutile_kv_engine::{Cf, Engine, RaftLog, Result};
use rutile_kv_raftstore::bootstrap::put_initial_states;
use rutile_kv_raftstore::command::{ModifyRef, RaftCommand};
use rutile_kv_raftstore::keys;
use rutile_kv_raftstore::storage::ingest::sst_location;
use rutile_proto::key::{data_end_key, data_key};
use rutile_proto::raft_serverpb::StoreIdent;

use super::plan::{Plan, PlannedRange};
use super::report::{RegionLog, Replica, StoreReport};

/// Replaces the regions that `report` describes by the store's ranges in the plan, and deletes all other
/// data.
///
/// The log gets the new cluster ID first, and the engine in the last batch, which is the commit point. In
/// between, the two differ, so the store cannot start.
pub(super) fn replace_regions(
    engine: &Engine,
    log: &RaftLog,
    report: &StoreReport,
    plan: &Plan,
) -> Result<()> {
    let ident = StoreIdent { cluster_id: plan.cluster_id(), store_id: report.store_id.get() };
    let mut batch = log.batch();
    batch.put_ident(&ident)?;
    log.write(&mut batch, true)?;

    let is_own = |range: &PlannedRange| range.peers.iter().any(|(store_id, _)| *store_id == report.store_id);
    for replica in &report.replicas {
        let ranges = plan.overlapping(&replica.start, &replica.end);
        if ranges.iter().any(|range| is_own(range) && range.source == Some(replica.region_id)) {
            apply_tail(engine, log, replica)?;
        }
    }

    let mut batch = engine.batch();
    let is_kept = |range: &PlannedRange| is_own(range) && range.source.is_some();
    for run in plan.ranges.chunk_by(|a, b| is_kept(a) == is_kept(b)).filter(|run| !is_kept(&run[0])) {
        let start = data_key(&run[0].start);
        let end = data_end_key(&run[run.len() - 1].end);
        for cf in Cf::DATA {
            batch.delete_range(cf, &start, &end);
        }
    }
    batch.delete_range(Cf::Raft, keys::REGIONS_MIN, keys::REGIONS_MAX);
    for range in &plan.ranges {
        if is_own(range) {
            put_initial_states(&mut batch, &plan.region(range));
        }
    }
    let cluster_ids: Vec<u8> = plan.cluster_ids.iter().flat_map(|id| id.to_be_bytes()).collect();
    batch.put(Cf::Raft, keys::CLUSTER_IDS, &cluster_ids);
    batch.put(Cf::Raft, keys::STORE_IDENT, &ident.encode_to_vec());
    engine.write(batch)?;
    engine.flush()
}

/// Deletes the logs of the regions that a plan has replaced.
pub(super) fn remove_old_logs(log: &RaftLog, plan: &Plan) -> Result<()> {
    let mut batch = log.batch();
    for region_id in log.regions()?.into_iter().filter(|id| id.get() < plan.first_id) {
        batch.clean(region_id);
    }
    if batch.is_empty() { Ok(()) } else { log.write(&mut batch, true) }
}

/// Applies the data changes in the usable tail of a replica's log. The apply state stays as it is, so this
/// can be repeated. Membership changes are ignored, because one could remove the last replica.
fn apply_tail(engine: &Engine, log: &RaftLog, replica: &Replica) -> Result<()> {
    let log = RegionLog::open(log, replica.region_id)?;
    for entry in log.entries(replica.applied_index + 1..=replica.usable().index) {
        let entry = entry?;
        match log.decode(&entry)? {
            RaftCommand::Write { version, changes } if version == replica.version => {
                let mut batch = engine.batch();
                for change in changes {
                    match change.map_err(|_| log.malformed())? {
                        ModifyRef::Put(cf, key, value) => batch.put(cf, &data_key(key), value),
                        ModifyRef::Delete(cf, key) => batch.delete(cf, &data_key(key)),
                        ModifyRef::DeleteVersions(key) => {
                            for version_key in engine.versions().at_or_before(&data_key(key))? {
                                batch.delete(Cf::Write, &version_key);
                            }
                        }
                        ModifyRef::DeleteRange(cf, start, end) => {
                            let end = if end.is_empty() { &replica.end[..] } else { end };
                            batch.delete_range(cf, &data_key(start), &data_end_key(end));
                        }
                    }
                }
                engine.write(batch)?;
            }
            RaftCommand::Ingest { version, ingest } if version == replica.version => {
                let mut files: Vec<_> =
                    ingest.files.iter().filter_map(|meta| sst_location(engine, meta)).collect();
                files.sort_by_key(|(cf, _)| *cf);
                engine.ingest(&files)?;
            }
            _ => {}
        }
    }
    Ok(())
}
