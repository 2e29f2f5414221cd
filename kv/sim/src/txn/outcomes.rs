//! The check that a transaction has one outcome: at its client, in every response that reports its status, in
//! every request that acts on that status, and in the records of all its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::backoff::Backoff;
use rutile_client::sender::ClusterHandle;
use rutile_client::{Result, StoreRequest, StoreResponse};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{Action, MvccGetByKeyRequest, MvccInfo, MvccWrite, Op};
use rutile_proto::release::Release;

use super::checker::{Anomaly, AnomalyKind};
use super::history::{Outcome, Txn};
use super::network::Network;
use super::transport::SimTransport;

/// A statement about the outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Committed(Timestamp),
    RolledBack,
    /// A reader at this timestamp may ignore the transaction's locks.
    NotCommittedAt(Timestamp),
}

/// A write record in the MVCC history.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) key: Bytes,
    pub(super) op: Op,
    pub(super) start_ts: Timestamp,
    pub(super) commit_ts: Timestamp,
    pub(super) value: Option<Bytes>,
}

impl Record {
    pub(super) fn is_data(&self) -> bool {
        matches!(self.op, Op::Put | Op::Del)
    }
}

#[derive(Default)]
pub(super) struct Outcomes {
    /// The verdicts by start timestamp, each with its first source.
    verdicts: BTreeMap<Timestamp, BTreeMap<Verdict, String>>,
    /// The keys of all prewrite requests.
    keys: BTreeSet<Bytes>,
    /// The shared locks of async commits, by start timestamp and key. A rollback of such a key only stops its
    /// prewrite.
    shared: BTreeSet<(u64, Bytes)>,
}

/// Returns the start timestamp of a transaction, and what a request and its response say about it.
fn verdict(request: &StoreRequest, response: &StoreResponse) -> Option<(u64, Verdict)> {
    let decided = |ts| if ts == 0 { Verdict::RolledBack } else { Verdict::Committed(Timestamp(ts)) };
    match (request, response) {
        (StoreRequest::Prewrite(request), StoreResponse::Prewrite(response))
            if response.one_pc_commit_ts > 0 =>
        {
            Some((request.start_version, decided(response.one_pc_commit_ts)))
        }
        (StoreRequest::Commit(request), StoreResponse::Commit(response)) if response.commit_version > 0 => {
            Some((request.start_version, decided(response.commit_version)))
        }
        (StoreRequest::BatchRollback(request), StoreResponse::BatchRollback(response))
            if response.region_error.is_none() && response.error.is_none() =>
        {
            Some((request.start_version, Verdict::RolledBack))
        }
        (StoreRequest::ResolveLock(request), _) => {
            Some((request.start_version, decided(request.commit_version)))
        }
        (StoreRequest::CheckTxnStatus(request), StoreResponse::CheckTxnStatus(response))
            if response.region_error.is_none() && response.error.is_none() =>
        {
            let reader = Timestamp(request.caller_start_ts);
            match response.action() {
                Action::MinCommitTsPushed if reader != Timestamp::MAX => {
                    Some((request.lock_ts, Verdict::NotCommittedAt(reader)))
                }
                // These concern one pessimistic lock, not its transaction.
                Action::TtlExpirePessimisticRollback | Action::LockNotExistDoNothing => None,
                _ => (response.lock_ttl == 0).then(|| (request.lock_ts, decided(response.commit_version))),
            }
        }
        (StoreRequest::CheckSecondaryLocks(request), StoreResponse::CheckSecondaryLocks(response))
            if response.region_error.is_none() && response.error.is_none() && response.locks.is_empty() =>
        {
            Some((request.start_version, decided(response.commit_ts)))
        }
        _ => None,
    }
}

impl Outcomes {
    pub(super) fn add(&mut self, start_ts: Timestamp, verdict: Verdict, source: &str) {
        self.verdicts.entry(start_ts).or_default().entry(verdict).or_insert_with(|| source.to_owned());
    }

    /// Records a request before it runs, because it can take effect although its store crashes without a
    /// response.
    pub(super) fn observe_request(&mut self, request: &StoreRequest) {
        if let StoreRequest::Prewrite(request) = request {
            self.keys.extend(request.mutations.iter().map(|mutation| mutation.key.clone()));
            let shared =
                request.mutations.iter().filter(|m| request.use_async_commit && m.op() == Op::SharedLock);
            self.shared.extend(shared.map(|mutation| (request.start_version, mutation.key.clone())));
        }
    }

    /// Records a store's response. The status of a transaction up to `safe_point` may have been collected as
    /// garbage.
    pub(super) fn observe_response(
        &mut self,
        request: &StoreRequest,
        response: &StoreResponse,
        safe_point: Timestamp,
        source: &str,
    ) {
        if let Some((start_ts, verdict)) = verdict(request, response).filter(|(ts, _)| *ts > safe_point.0)
            && !(verdict == Verdict::RolledBack && self.asks_shared_key(start_ts, request))
        {
            self.add(Timestamp(start_ts), verdict, source);
        }
    }

    /// Returns whether a request asks a key with the shared lock of an async commit for the transaction's
    /// status.
    fn asks_shared_key(&self, start_ts: u64, request: &StoreRequest) -> bool {
        let is_shared = |key: &Bytes| self.shared.contains(&(start_ts, key.clone()));
        match request {
            StoreRequest::CheckSecondaryLocks(request) => request.keys.iter().any(is_shared),
            StoreRequest::CheckTxnStatus(request) => is_shared(&request.primary_key),
            _ => false,
        }
    }

    /// Returns the transactions whose verdicts disagree, and fills in the commit timestamps that no client
    /// knows.
    pub(super) fn check(
        mut self,
        history: &mut [Txn],
        records: &[Record],
        safe_point: Timestamp,
    ) -> Vec<Anomaly> {
        for Record { key, op, start_ts, commit_ts, .. } in records {
            let source = format!("the record of {}", String::from_utf8_lossy(&key[..key.len().min(4)]));
            match op {
                Op::Rollback
                    if *start_ts <= safe_point || self.shared.contains(&(start_ts.0, key.clone())) => {}
                Op::Rollback => self.add(*start_ts, Verdict::RolledBack, &source),
                _ => self.add(*start_ts, Verdict::Committed(*commit_ts), &source),
            }
        }
        let mut anomalies = Vec::new();
        for (index, txn) in history.iter_mut().enumerate() {
            match (txn.outcome, txn.commit_ts) {
                (Outcome::Aborted, _) => self.add(txn.start_ts, Verdict::RolledBack, "its client"),
                (_, Some(ts)) => self.add(txn.start_ts, Verdict::Committed(ts), "its client"),
                (_, None) => {}
            }
            let verdicts = self.verdicts.remove(&txn.start_ts).unwrap_or_default();
            let Some(Verdict::Committed(commit_ts)) = verdicts.keys().next().copied() else { continue };
            txn.commit_ts = Some(commit_ts);
            let agrees = |verdict: &Verdict| match *verdict {
                Verdict::Committed(ts) => ts == commit_ts,
                Verdict::RolledBack => false,
                Verdict::NotCommittedAt(ts) => ts < commit_ts,
            };
            if !verdicts.keys().all(agrees) {
                let message = format!("{verdicts:?}\n  T{index}: {txn}");
                anomalies.push(Anomaly { kind: AnomalyKind::TwoOutcomes, message });
            }
        }
        anomalies
    }
}

/// Reads the write records of all keys that have been prewritten.
pub(super) async fn read_records(network: &Arc<Network>) -> Result<Vec<Record>> {
    let transport = SimTransport {
        network: Arc::clone(network),
        release: Release::current(),
        bug: None,
        gate: None,
        local_store: None,
    };
    let cluster = ClusterHandle::new(Arc::new(transport));
    let keys = network.outcomes.lock().keys.clone();
    let reads = keys.into_iter().map(|key| read_key(&cluster, key));
    Ok(futures::future::try_join_all(reads).await?.into_iter().flatten().collect())
}

async fn read_key(cluster: &ClusterHandle, key: Bytes) -> Result<Vec<Record>> {
    let request = MvccGetByKeyRequest { key: key.clone(), ..Default::default() };
    let response =
        cluster.call(&txn_pd_key(&key), &request, |_| (), &mut Backoff::new(Backoff::READ_MS)).await?;
    let Some(MvccInfo { writes, values, .. }) = response.info else {
        return Err(rutile_client::Error::Protocol(response.error));
    };
    let record = |write: MvccWrite| {
        let op = write.r#type();
        let start_ts = Timestamp(write.start_ts);
        let commit_ts = Timestamp(write.commit_ts);
        let long = values.iter().find(|value| value.start_ts == write.start_ts);
        let value = (op == Op::Put).then(|| long.map_or(write.short_value, |long| long.value.clone()));
        Record { key: key.clone(), op, start_ts, commit_ts, value }
    };
    Ok(writes.into_iter().map(record).collect())
}
