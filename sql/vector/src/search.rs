//! The search for candidates: reads partitions in the order of their centroids' distance from the query.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::stream::select_all;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{KvPair, ReadView, ScanOptions};
use rutile_error::Result;
use rutile_schema::model::TableId;
use rutile_schema::table::index_kind::vector::Point;
use rutile_schema::table::row::row_prefix;

use super::directory::PartitionId;
use super::keys::decode_entry;
use super::probes::{Probe, Probes};
use super::shared::{Layout, VectorIndex};

/// Number of entries in the first request for a partition. A store caches the keys of scans up to this
/// length.
const FIRST_PAGE_ENTRIES: usize = 512;
/// Maximum number of partitions that are read at the same time.
const CONCURRENT_PARTITIONS_MAX: usize = 16;

/// A row whose entry a search has read.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub row_key: Bytes,
    /// The bounds of the row's distance from the query, as [`Point`]s.
    pub lower: f32,
    pub upper: f32,
    /// The rank of the entry's partition, for [`Probes::extend`].
    pub rank: usize,
}

/// A search in one snapshot, which can be widened until it has read the whole index.
pub struct Search {
    index: Arc<VectorIndex>,
    row_prefix: Vec<u8>,
    query: Point,
    pub probes: Probes,
    partition_entries_max: usize,
    /// Number of entries read so far.
    pub entries_read: usize,
    /// An estimate of the number of entries in all partitions.
    pub entries_estimate: usize,
}

impl Search {
    /// Chooses the first partitions to read. Their number grows with `effort`, whose default is 20.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    pub async fn begin(
        index: Arc<VectorIndex>,
        table: TableId,
        query: Point,
        effort: usize,
        view: &ReadView,
    ) -> Result<Search> {
        let Layout { directory, markers } = index.layout(view).await?;
        let mut marked: BTreeSet<PartitionId> = markers.into_iter().map(|(partition, _)| partition).collect();
        // The server that should have deleted a marker may have crashed.
        marked.iter().for_each(|partition| index.request_visit(*partition));
        if directory.partitions() == 0 {
            marked.insert(PartitionId::UNASSIGNED);
        }
        let partition_entries_max = directory.entries_max();
        Ok(Search {
            index,
            row_prefix: row_prefix(table),
            partition_entries_max,
            entries_read: 0,
            entries_estimate: directory.partitions() as usize * partition_entries_max * 2 / 3,
            probes: Probes::new(directory, &marked, query.elements(), effort),
            query,
        })
    }

    /// Reads the partitions that have been chosen since the last call. Passes the candidates of each page to
    /// `accept`.
    ///
    /// # Errors
    ///
    /// Fails if the entries cannot be read, or with the error of `accept`.
    pub async fn read(
        &mut self,
        view: &ReadView,
        mut accept: impl FnMut(Vec<Candidate>) -> Result<()>,
    ) -> Result<()> {
        let mut sizes: HashMap<PartitionId, usize> = HashMap::new();
        for (position, probes) in self.probes.take().chunks(CONCURRENT_PARTITIONS_MAX).enumerate() {
            if position > 0 {
                // A store in the same process answers short scans without suspending the task.
                rutile_base::cpu::yield_turn().await;
            }
            let mut pages = select_all(probes.iter().map(|&probe| {
                let scanner = view.scan(self.index.keys.entries(probe.partition), ScanOptions::default());
                scanner
                    .with_first_page(FIRST_PAGE_ENTRIES)
                    .into_pages()
                    .map_ok(move |page| (probe, page))
                    .boxed()
            }));
            while let Some((probe, page)) = pages.try_next().await? {
                let candidates = self.candidates(probe, &page)?;
                *sizes.entry(probe.partition).or_default() += candidates.len();
                self.entries_read += candidates.len();
                accept(candidates)?;
            }
        }
        for (partition, _) in sizes.into_iter().filter(|(_, size)| *size > self.partition_entries_max) {
            self.index.request_visit(partition);
        }
        Ok(())
    }

    /// Returns the candidates in a page of entries. Their keys share one allocation.
    fn candidates(&self, probe: Probe, page: &[KvPair]) -> Result<Vec<Candidate>> {
        // An entry's key is longer than the key of its row.
        let mut keys = BytesMut::with_capacity(page.iter().map(|pair| pair.key.len()).sum());
        let mut candidates = Vec::with_capacity(page.len());
        for pair in page {
            let Some(entry) = decode_entry(pair)? else { continue };
            let (lower, upper) = entry.code.distance_bounds(self.query.elements());
            keys.extend_from_slice(&self.row_prefix);
            keys.extend_from_slice(entry.handle);
            candidates.push(Candidate { row_key: keys.split().freeze(), lower, upper, rank: probe.rank });
        }
        Ok(candidates)
    }
}
