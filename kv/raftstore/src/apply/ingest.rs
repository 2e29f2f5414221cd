//! Applies SST ingestion entries. If a file is missing, the region pauses and waits for a snapshot.

use raft::eraftpb::Entry;
use rutile_kv_engine::{Error, Result};
use rutile_proto::raft_serverpb::IngestCommand;

use super::{Applier, ApplyDelegate};
use crate::command::{self, RaftCommand};
use crate::messages::{Callback, StoreMsg};
use crate::storage::ingest::{self, IngestRecord};
use crate::{metrics, threads};

impl Applier {
    /// Returns whether this store has all the files of an entry, or `None` if the engine failed. Writes the
    /// current batch first, because ingested files are ordered before any later write.
    pub(super) fn has_files(
        &mut self,
        delegate: Box<ApplyDelegate>,
        entry: &Entry,
    ) -> Option<(Box<ApplyDelegate>, bool)> {
        let Ok(RaftCommand::Ingest { version, ingest }) = command::decode(&entry.data) else {
            return Some((delegate, true));
        };
        if version != delegate.region.region_epoch.unwrap_or_default().version {
            // The entry has a stale epoch and no effect.
            return Some((delegate, true));
        }
        let delegate = self.flush_with_delegate(delegate)?;
        let missing = ingest.files.iter().find_map(|meta| ingest::check_file(&self.engine, meta).err());
        let Some(error) = missing else { return Some((delegate, true)) };
        let region_id = delegate.region.id();
        if delegate.region.peers.len() == 1 {
            // No other replica can provide the data.
            self.failed = true;
            self.engine.fail(Error::Corruption(format!("region {region_id}: {error}")));
            return None;
        }
        tracing::info!(%region_id, %error, "SST file is missing; requesting a snapshot");
        let store = threads::of_region(&self.stores, region_id);
        let _ = store.send(StoreMsg::NeedsSnapshot { region_id });
        Some((delegate, false))
    }

    /// Ingests the files. The batch has no data at this point; see `Applier::has_files`.
    pub(super) fn exec_ingest(
        &mut self,
        delegate: &mut ApplyDelegate,
        index: u64,
        ingest: &IngestCommand,
        callback: Option<Callback>,
    ) {
        delegate.assert_not_merging();
        delegate.handle.changes.begin(index).record_ingestion();
        self.count_written(delegate, ingest.files.iter().map(|meta| meta.total_kvs.max(1)).sum());
        let result = self.ingest_files(delegate, index, ingest);
        match (result, callback) {
            (Ok(()), Some(Callback::Ingest(callback))) => self.pending_callbacks.push(callback),
            (Ok(()), _) => {}
            (Err(error), callback) => {
                self.failed = true;
                let outcome = crate::region_error::undetermined("the store is stopping");
                callback.into_iter().for_each(|callback| callback.fail(outcome.clone()));
                self.engine.fail(error);
            }
        }
    }

    fn ingest_files(&self, delegate: &mut ApplyDelegate, index: u64, ingest: &IngestCommand) -> Result<()> {
        let malformed = || Error::Corruption(format!("entry {index} has invalid SST metadata"));
        let mut files = Vec::with_capacity(ingest.files.len());
        for meta in &ingest.files {
            files.push(ingest::sst_location(&self.engine, meta).ok_or_else(malformed)?);
            delegate.bytes += meta.total_bytes;
        }
        // Ingest values before the write records that reference them.
        files.sort_by_key(|(cf, _)| *cf);
        crash_point!("raftstore::ingest::before");
        self.engine.ingest(&files)?;
        crash_point!("raftstore::ingest::after");
        metrics::FILES_INGESTED.inc_by(files.len() as u64);
        self.ingested.add(IngestRecord { region_id: delegate.region.id(), index, files });
        Ok(())
    }
}
