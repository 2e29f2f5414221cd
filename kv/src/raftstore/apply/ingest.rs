//! Takes in table files that an entry names. The region waits for a snapshot where a file is missing.

use prost::Message as _;
use raft::eraftpb::Entry;
use rutile_proto::import_sstpb::SstMeta;
use rutile_proto::raft_serverpb::IngestCommand;

use super::{Applier, Delegate};
use crate::engine::{Error, Result};
use crate::metrics;
use crate::raftstore::command::{self, Command};
use crate::raftstore::messages::Callback;
use crate::raftstore::messages::StoreMsg;
use crate::raftstore::storage::ingest::{self, Ingested};

impl Applier {
    /// Whether this store has the files of an entry. What was applied before is written then: files go beneath whatever is written later.
    /// `None` when the engine failed.
    pub(super) fn has_files(
        &mut self,
        delegate: Box<Delegate>,
        entry: &Entry,
    ) -> Option<(Box<Delegate>, bool)> {
        let Ok(Command::Ingest { version, ingest }) = command::decode(&entry.data) else {
            return Some((delegate, true));
        };
        if version != delegate.region.region_epoch.unwrap_or_default().version {
            // Has no effect.
            return Some((delegate, true));
        }
        let delegate = self.write_effects(delegate)?;
        let missing = ingest.files.iter().find_map(|meta| ingest::check_file(&self.engine, meta).err());
        let Some(error) = missing else { return Some((delegate, true)) };
        let region_id = delegate.region.id();
        if delegate.region.peers.len() == 1 {
            // Nobody else can have it.
            self.failed = true;
            self.engine.fail(Error::Corruption(format!("region {region_id}: {error}")));
            return None;
        }
        tracing::info!(%region_id, %error, "needs a snapshot");
        let store = &self.stores[(region_id.get() % self.stores.len() as u64) as usize];
        let _ = store.send(StoreMsg::NeedsSnapshot { region_id });
        Some((delegate, false))
    }

    /// The batch is empty: see [`Applier::has_files`].
    pub(super) fn exec_ingest(
        &mut self,
        delegate: &mut Delegate,
        index: u64,
        ingest: &IngestCommand,
        callback: Option<Callback>,
    ) {
        let result = self.take_in(delegate, index, ingest);
        match (result, callback) {
            (Ok(()), Some(Callback::Ingest(callback))) => self.done.push(callback),
            (Ok(()), _) => {}
            (Err(error), callback) => {
                self.failed = true;
                let outcome = crate::raftstore::region_error::undetermined("the store stops");
                callback.into_iter().for_each(|callback| callback.fail(outcome.clone()));
                self.engine.fail(error);
            }
        }
    }

    fn take_in(&self, delegate: &mut Delegate, index: u64, ingest: &IngestCommand) -> Result<()> {
        let malformed =
            |meta: &SstMeta| Error::Corruption(format!("a table file {:?}", meta.encode_to_vec()));
        let mut files = Vec::with_capacity(ingest.files.len());
        for meta in &ingest.files {
            files.push(ingest::file_of(&self.engine, meta).ok_or_else(|| malformed(meta))?);
            delegate.bytes += meta.total_bytes;
            delegate.keys += meta.total_kvs;
        }
        // Values before the records that point at them.
        files.sort_by_key(|(cf, _)| *cf);
        edge!("raftstore::ingest::before");
        self.engine.ingest(&files)?;
        edge!("raftstore::ingest::after");
        metrics::FILES_INGESTED.inc_by(files.len() as u64);
        self.ingested.add(Ingested { region_id: delegate.region.id(), index, files });
        Ok(())
    }
}
