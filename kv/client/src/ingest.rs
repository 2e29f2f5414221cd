//! Bulk load: sends sorted key-value pairs to the stores as SST files, bypassing transactions and keeping the
//! data out of the Raft log.
//!
//! Every store with a peer of the region writes the file itself, and the leader then proposes its ingestion.
//! The data is committed at a timestamp that no transaction commits at ([`Client::ingest_timestamp`]), so it
//! is ordered below later writes to the same keys.
//!
//! The caller must prevent reads of the range during the load, and must keep a snapshot at that timestamp
//! open until the end. Otherwise GC could drop later delete markers.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use rutile_base::cpu;
use rutile_proto::codec;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::import_sstpb::{MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteResponse};
use rutile_proto::kvrpcpb::CommandPri;

use crate::Client;
use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result};
use crate::region_cache::Region;
use crate::sender::ReplicaRole;
use crate::txn::KvPair;

/// Number of pairs per message to a store.
const BATCH_PAIRS: usize = 4096;

/// SST files that a region's stores have written but not yet ingested.
struct UploadedFiles {
    region: Arc<Region>,
    files: Vec<SstMeta>,
}

impl Client {
    /// Allocates a timestamp for [`Client::ingest`]. Stores derive commit timestamps by adding one to other
    /// timestamps, so the preceding timestamp is reserved as well.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the TSO request fails.
    pub async fn ingest_timestamp(&self) -> Result<Timestamp> {
        let result = self.core.cluster.transport().tso(2).await;
        result.map_err(|error| Error::Pd(error.message))
    }

    /// Commits pairs, sorted by key, at `ts`. They become visible one region at a time. At low priority, or
    /// for a long statement, the stores write the files as background work.
    ///
    /// # Errors
    ///
    /// Fails if a store rejects the files or the backoff budget is exhausted. Some pairs may have been
    /// ingested, and the call can safely be repeated.
    pub fn ingest(
        &self,
        ts: Timestamp,
        pairs: Vec<KvPair>,
        priority: CommandPri,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut remaining = &pairs[..];
            let mut backoff = Backoff::new(Backoff::WRITE_MS);
            let mut uploaded: Option<UploadedFiles> = None;
            while let Some(first) = remaining.first() {
                let region =
                    self.core.cluster.locate(&codec::encoded_bytes(&first.key), &mut backoff).await?;
                let count = match region.end_key() {
                    end if end.is_empty() => remaining.len(),
                    end => {
                        let end = codec::decode_bytes_exact(end).map_err(|_| {
                            Error::Protocol(format!(
                                "region {} has a boundary that is not an encoded key",
                                region.id()
                            ))
                        })?;
                        remaining.partition_point(|pair| pair.key[..] < end[..])
                    }
                };
                // The files remain valid after a leader change.
                let is_same_region = |previous: &UploadedFiles| {
                    previous.region.id() == region.id() && previous.region.epoch() == region.epoch()
                };
                let files = match uploaded.take().filter(is_same_region) {
                    Some(previous) => previous.files,
                    None => {
                        match self
                            .write_files(&region, ts, &remaining[..count], priority, &mut backoff)
                            .await?
                        {
                            Some(files) => files,
                            None => continue,
                        }
                    }
                };
                let request = MultiIngestRequest { context: Some(region.context()), ssts: files.clone() };
                let Some(store) = region.leader_store() else {
                    return Err(Error::Protocol(format!(
                        "region {} has a peer without a store",
                        region.id()
                    )));
                };
                let cluster = &self.core.cluster;
                let call = cluster.transport().ingest(store, request);
                let result =
                    cluster.unless_replaced(&region, store, ReplicaRole::Leader, &mut backoff, call).await;
                match result {
                    Ok(response) if !response.refusal.is_empty() => {
                        return Err(Error::Store { store: store.get(), message: response.refusal });
                    }
                    Ok(response) => match response.error {
                        None => {
                            remaining = &remaining[count..];
                            backoff = Backoff::new(Backoff::WRITE_MS);
                        }
                        Some(error) => {
                            if error.not_leader.is_some() {
                                uploaded = Some(UploadedFiles { region: Arc::clone(&region), files });
                            }
                            cluster.on_region_error(&region, error, &mut backoff).await?;
                        }
                    },
                    Err(error) => {
                        cluster.on_transport_error(&region, store, error, &mut backoff).await?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Writes one region's pairs as SST files on the stores of all its peers. Returns `None` if too few
    /// succeeded, in which case the caller must locate the region again.
    async fn write_files(
        &self,
        region: &Arc<Region>,
        ts: Timestamp,
        pairs: &[KvPair],
        priority: CommandPri,
        backoff: &mut Backoff,
    ) -> Result<Option<Vec<SstMeta>>> {
        let meta = SstMeta {
            uuid: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
            region_id: region.id().get(),
            region_epoch: Some(region.epoch()),
            total_kvs: pairs.len() as u64,
            ..SstMeta::default()
        };
        let pair = |pair: &KvPair| Pair { key: pair.key.clone(), value: pair.value.clone() };
        let batch =
            |pairs: &[KvPair]| WriteBatch { commit_ts: ts.0, pairs: pairs.iter().map(pair).collect() };
        let batches: Vec<WriteBatch> = pairs.chunks(BATCH_PAIRS).map(batch).collect();
        let transport = self.core.cluster.transport();
        let priority =
            if cpu::current().is_some_and(|task| task.is_long()) { CommandPri::Low } else { priority };
        let stores: Vec<StoreId> =
            region.peers().iter().filter_map(|peer| peer.store_id().if_set()).collect();
        // One copy for each store; the last one takes the original.
        let copies = std::iter::repeat_n(batches, stores.len());
        let writes = stores.iter().zip(copies).map(|(&store, batches)| {
            let meta = meta.clone();
            async move { (store, transport.write_files(store, priority, meta, batches).await) }
        });
        let results = join_all(writes).await;
        let mut succeeded = 0;
        let mut files = None;
        let mut failure = None;
        for (store, result) in results {
            match result {
                Ok(WriteResponse { error: None, metas }) => {
                    succeeded += 1;
                    if Some(store) == region.leader_store() {
                        files = Some(metas);
                    }
                }
                Ok(WriteResponse { error: Some(error), .. }) => failure = Some((store, error.message)),
                Err(error) => {
                    transport.invalidate_store(store);
                    failure = Some((store, error.message));
                }
            }
        }
        // Peers without the file will receive a snapshot. With a majority, the file is as durable as the log
        // entry that refers to it.
        if files.is_some() && succeeded > region.peers().len() / 2 {
            return Ok(files);
        }
        if let Some((store, message)) = failure {
            backoff.outlast_stall(&**transport);
            backoff.wait(BackoffKind::Rpc, Error::Store { store: store.get(), message }).await?;
        }
        self.core.cluster.regions().invalidate(region);
        Ok(None)
    }
}
