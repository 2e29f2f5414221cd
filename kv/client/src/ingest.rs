//! Fills ranges with much committed data at once: sorted pairs go to the stores as table files, past transactions and the raft log.
//!
//! Every store that has a peer of a region writes the file itself; then the region's leader has all of them take it in. What a file holds
//! is committed at one timestamp at which nobody else commits ([`Client::ingest_timestamp`]), so it takes its place beneath what was
//! written to the same keys later. Who fills a range sees to it that nobody reads it in between, and keeps a snapshot of that timestamp open
//! until the end: garbage collection would forget later deletions otherwise.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use rutile_proto::codec;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::import_sstpb::{MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteResponse};
use rutile_proto::kvrpcpb::CommandPri;

use crate::Client;
use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result};
use crate::region_cache::Region;
use crate::txn::KvPair;

/// Pairs in one message to a store.
const BATCH_PAIRS: usize = 4096;

/// Files that the stores of a region have written.
struct Written {
    region: Arc<Region>,
    files: Vec<SstMeta>,
}

impl Client {
    /// A timestamp for [`Client::ingest`]. Stores compute commit timestamps one above timestamps that others have, so the one below
    /// it is nobody's either.
    pub async fn ingest_timestamp(&self) -> Result<Timestamp> {
        let taken = self.core.cluster.transport().tso(2).await;
        taken.map_err(|error| Error::Pd(error.message))
    }

    /// Commits pairs, whose keys ascend, at `ts`. They become visible region by region.
    /// An error may leave some of them: the call can be repeated. At low priority the stores give way to what clients wait for.
    pub async fn ingest(&self, ts: Timestamp, pairs: Vec<KvPair>, priority: CommandPri) -> Result<()> {
        let mut left = &pairs[..];
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut written: Option<Written> = None;
        while let Some(first) = left.first() {
            let region = self.core.cluster.locate(&codec::encoded_bytes(&first.key), &mut backoff).await?;
            let count = match region.end_key() {
                end if end.is_empty() => left.len(),
                end => {
                    let end = codec::decode_bytes_exact(end).map_err(|_| {
                        Error::Protocol(format!("region {} has a bound that is no key", region.id()))
                    })?;
                    left.partition_point(|pair| pair.key[..] < end[..])
                }
            };
            // With another leader the files are still good.
            let same =
                |known: &Written| known.region.id() == region.id() && known.region.epoch() == region.epoch();
            let files = match written.take().filter(same) {
                Some(known) => known.files,
                None => match self.write_files(&region, ts, &left[..count], priority, &mut backoff).await? {
                    Some(files) => files,
                    None => continue,
                },
            };
            let request = MultiIngestRequest { context: Some(region.context()), ssts: files.clone() };
            let Some(store) = region.leader_store() else {
                return Err(Error::Protocol(format!("region {} has a peer without a store", region.id())));
            };
            match self.core.cluster.transport().ingest(store, request).await {
                Ok(answer) if !answer.refusal.is_empty() => {
                    return Err(Error::Store { store, message: answer.refusal });
                }
                Ok(answer) => match answer.error {
                    None => {
                        left = &left[count..];
                        backoff = Backoff::new(Backoff::WRITE_MS);
                    }
                    Some(error) => {
                        if error.not_leader.is_some() {
                            written = Some(Written { region: Arc::clone(&region), files });
                        }
                        self.core.cluster.on_region_error(&region, error, &mut backoff).await?;
                    }
                },
                Err(error) => {
                    self.core.cluster.on_transport_error(&region, store, error, &mut backoff).await?;
                }
            }
        }
        Ok(())
    }

    /// Has the stores of all peers write pairs of one region. `None`: too few of them could, look the region up again.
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
            ..SstMeta::default()
        };
        let pair = |pair: &KvPair| Pair { key: pair.key.clone(), value: pair.value.clone() };
        let batch =
            |pairs: &[KvPair]| WriteBatch { commit_ts: ts.0, pairs: pairs.iter().map(pair).collect() };
        let batches: Vec<WriteBatch> = pairs.chunks(BATCH_PAIRS).map(batch).collect();
        let transport = self.core.cluster.transport();
        let stores: Vec<StoreId> =
            region.peers().iter().filter_map(|peer| peer.store_id().if_set()).collect();
        // One list for each store; the last one gets the original.
        let copies = std::iter::repeat_n(batches, stores.len());
        let writes = stores.iter().zip(copies).map(|(&store, batches)| {
            let meta = meta.clone();
            async move { (store, transport.write_files(store, priority, meta, batches).await) }
        });
        let answers = join_all(writes).await;
        let (mut done, mut files, mut failure) = (0, None, None);
        for (store, answer) in answers {
            match answer {
                Ok(WriteResponse { error: None, metas }) => {
                    done += 1;
                    if Some(store) == region.leader_store() {
                        files = Some(metas);
                    }
                }
                Ok(WriteResponse { error: Some(error), .. }) => failure = Some((store, error.message)),
                Err(error) => {
                    transport.forget_store(store);
                    failure = Some((store, error.message));
                }
            }
        }
        // Peers without the file get a snapshot. With most of them it outlives whatever the entry that names it does.
        if files.is_some() && done > region.peers().len() / 2 {
            return Ok(files);
        }
        if let Some((store, message)) = failure {
            backoff.wait(BackoffKind::Rpc, Error::Store { store, message }).await?;
        }
        self.core.cluster.regions().invalidate(region);
        Ok(None)
    }
}
