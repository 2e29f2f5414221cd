//! Offline recovery of the surviving stores after regions have permanently lost their quorum, modelled on
//! CockroachDB's `debug recover`.
//!
//! 1. Each stopped survivor applies what it knows to be committed, and describes its replicas in a
//!    [`StoreReport`].
//! 2. [`Plan::new`] compares the reports, and cuts the key space into ranges with one successor each.
//! 3. Each survivor replaces all its regions by the ranges that the plan gives it.
//!
//! The plan is about keys rather than region IDs, so the survivors may disagree about splits, merges and
//! members.
//!
//! Invariant: each key belongs to one new region, whose peers start with the same data and empty logs, as
//! after a split. No store runs with the regions of one timeline under the cluster ID of another.

mod apply;
mod plan;
mod report;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use rutile_kv_engine::{Cf, Engine, RaftLog};
use rutile_kv_raftstore::command::{KIND_COMMIT_MERGE, KIND_INGEST};
use rutile_kv_raftstore::config::RaftConfig;
use rutile_kv_raftstore::pd_client::GrpcPdClient;
use rutile_kv_raftstore::{NoopTransport, RaftStore, RegionSnapshot, StoreOptions, keys};
use rutile_kv_txn::mvcc::scanner::MvccScanner;
use rutile_kv_txn::mvcc::{self, ReadOptions};
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::IsolationLevel;
use rutile_proto::raft_serverpb::StoreIdent;
use rutile_proto::{codec, key};

pub use self::plan::{Loss, Plan, PlannedRange};
pub use self::report::{LogPosition, Replica, StoreReport};
use super::node::OpenedStorage;
use super::salvage;
use crate::Error;
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without progress after which a merge or an ingestion is taken to need data that only other stores
/// have.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// The locked and opened data directory of a store that is not running.
pub struct StoppedStore {
    dir: PathBuf,
    storage: OpenedStorage,
    report: StoreReport,
}

impl StoppedStore {
    /// Opens a data directory, salvages damaged files and applies the committed entries, as any start of the
    /// store would.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use, incomplete or beyond salvage.
    pub async fn open(config: &Config) -> Result<Self, Error> {
        let storage = OpenedStorage::open(config, None).await?;
        let engine = &storage.engine;
        let log = &storage.raft_log;
        let (Some(log_ident), Some(engine_ident)) = (log.ident()?, engine.get(Cf::Raft, keys::STORE_IDENT)?)
        else {
            return Err(Error::Recovery(format!(
                "{} lacks the data or the Raft logs",
                config.data_dir.display()
            )));
        };
        // After an interrupted recovery, the log has a cluster ID that the data has not reached.
        let ident = StoreIdent::decode(engine_ident).unwrap_or(log_ident);
        if ident.store_id != log_ident.store_id {
            let dir = config.data_dir.display();
            return Err(Error::Recovery(format!(
                "the data and the Raft logs in {dir} are from different stores"
            )));
        }
        apply_committed(&config.raft, engine, log, ident.store_id()).await?;
        let is_outdated = salvage::outdated_note(&config.data_dir)?.is_some();
        let report = report::describe_store(engine, log, ident, is_outdated)?;
        Ok(StoppedStore { dir: config.data_dir.clone(), storage, report })
    }

    /// Returns the description of the store as it was opened.
    #[must_use]
    pub fn report(&self) -> &StoreReport {
        &self.report
    }

    /// Returns the transactional keys with this prefix and their newest applied values, ignoring locks.
    /// Returns none if some of them are lost.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read or a record is malformed.
    pub fn scan(&self, prefix: &[u8]) -> mvcc::Result<Vec<(Bytes, Bytes)>> {
        let all_keys = RegionSnapshot::new(Arc::new(self.storage.engine.snapshot()), Arc::default(), 0);
        let start = codec::encoded_bytes(prefix);
        let end = codec::encoded_bytes(&codec::prefix_next(prefix));
        if self.storage.engine.has_gap(&key::data_key(&start), &key::data_key(&end)) {
            return Ok(Vec::new());
        }
        let options = ReadOptions { isolation: IsolationLevel::Rc, ..ReadOptions::for_ts(Timestamp::MAX) };
        let mut scanner = MvccScanner::new(&all_keys, &start, &end, false, options);
        let mut pairs = Vec::new();
        while let Some((key, version)) = scanner.next()? {
            pairs.push((key, version?.value));
        }
        Ok(pairs)
    }

    /// Checks that the store has applied a plan, or still holds the data that the plan was made for.
    ///
    /// # Errors
    ///
    /// Fails with `Recovery` if it does not.
    pub fn check(&self, plan: &Plan) -> Result<(), Error> {
        let StoreReport { store_id, cluster_ids, replicas, .. } = &self.report;
        if self.has_applied(plan) {
            return Ok(());
        }
        let is_own =
            |report: &&StoreReport| report.store_id == *store_id && report.cluster_ids == *cluster_ids;
        let Some(planned) = plan.reports.iter().find(is_own) else {
            return Err(Error::Recovery(format!("store {store_id} is not in the plan")));
        };
        let is_unchanged = planned.replicas.len() == replicas.len()
            && planned.replicas.iter().zip(replicas).all(|(planned, own)| planned.agrees_with(own));
        if !is_unchanged {
            return Err(Error::Recovery(format!(
                "store {store_id} has changed since its report; write new reports on all survivors, and a new plan"
            )));
        }
        Ok(())
    }

    /// Replaces the store's regions as a plan says, unless that has been done, and closes the store. If this
    /// is interrupted, the store may refuse to start until it is repeated.
    ///
    /// # Errors
    ///
    /// Fails as [`StoppedStore::check`] does, before any change, or if the files cannot be written.
    pub fn apply(self, plan: &Plan) -> Result<(), Error> {
        self.check(plan)?;
        let engine = &self.storage.engine;
        let log = &self.storage.raft_log;
        if !self.has_applied(plan) {
            // This precedes the commit point, or a crash would leave a note that fences the new replicas.
            salvage::remove_outdated_note(&self.dir)?;
            apply::replace_regions(engine, log, &self.report, plan)?;
        }
        apply::remove_old_logs(log, plan)?;
        Ok(log.close()?)
    }

    fn has_applied(&self, plan: &Plan) -> bool {
        self.report.cluster_ids.last() == plan.cluster_ids.last()
    }
}

/// Runs the store in isolation until it has applied its snapshots and all committed entries that it can.
async fn apply_committed(
    config: &RaftConfig,
    engine: &Engine,
    log: &RaftLog,
    store_id: StoreId,
) -> rutile_kv_engine::Result<()> {
    let mut has_snapshots = false;
    for region_id in log.regions()? {
        has_snapshots |= log.applying(region_id)?.is_some();
    }
    if !has_snapshots && pending_entries(engine, log, store_id)?.is_empty() {
        return Ok(());
    }
    let store = RaftStore::start(StoreOptions {
        store_id,
        config: config.clone(),
        engine: engine.clone(),
        raft_log: log.clone(),
        pd: Arc::new(GrpcPdClient::new(Vec::new())),
        transport: Arc::new(NoopTransport),
        start_time_s: 0,
    })
    .await?;
    let applied = wait_until_applied(engine, log, store_id).await;
    store.stop().await;
    applied?;
    engine.flush()
}

/// Waits until no committed entry is left, or only entries that are blocked. There is no other timeout, so a
/// slow machine loses nothing.
async fn wait_until_applied(
    engine: &Engine,
    log: &RaftLog,
    store_id: StoreId,
) -> rutile_kv_engine::Result<()> {
    let may_block = |&(region_id, index): &(RegionId, u64)| {
        let kind = log.entry(region_id, index).ok().flatten().and_then(|entry| entry.data.first().copied());
        matches!(kind, Some(KIND_COMMIT_MERGE | KIND_INGEST))
    };
    let mut previous = Vec::new();
    let mut progressed_at = Instant::now();
    loop {
        if let Some(error) = engine.failure() {
            return Err(error);
        }
        let pending = pending_entries(engine, log, store_id)?;
        if pending != previous {
            progressed_at = Instant::now();
        }
        if pending.is_empty() || (progressed_at.elapsed() > BLOCKED_TIMEOUT && pending.iter().all(may_block))
        {
            return Ok(());
        }
        previous = pending;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the regions that have committed entries to apply, each with the index of its next entry. A fenced
/// replica applies none, so its committed entries are part of its tail.
fn pending_entries(
    engine: &Engine,
    log: &RaftLog,
    store_id: StoreId,
) -> rutile_kv_engine::Result<Vec<(RegionId, u64)>> {
    let mut pending = Vec::new();
    for local in report::local_regions(engine, store_id)? {
        let region_id = local.region.id();
        // A sole voter commits its whole log, and does not persist its commit index.
        let committed = if local.voters().iter().all(|voters| *voters == [local.peer_id]) {
            log.last_index(region_id)?
        } else {
            log.hard_state(region_id)?.map(|state| state.commit)
        };
        if committed.is_some_and(|committed| committed > local.applied_index) && !log.is_fenced(region_id)? {
            pending.push((region_id, local.applied_index + 1));
        }
    }
    Ok(pending)
}
