//! The search for candidates: reads partitions in the order of their centroids' distance from the query.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{ReadView, ScanOptions};
use rutile_error::Result;

use super::Point;
use super::directory::{PartitionId, first_probes};
use super::keys::decode_entry;
use super::shared::{Layout, VectorIndex};
use crate::model::TableId;
use crate::table::row::row_prefix;

/// A row whose entry a search has read.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub row_key: Bytes,
    /// The bounds of the row's distance from the query, as [`Point`]s.
    pub lower: f32,
    pub upper: f32,
}

/// A search in one snapshot, which can be widened until it has read the whole index.
pub struct Search {
    index: Arc<VectorIndex>,
    row_prefix: Vec<u8>,
    query: Point,
    /// The partitions that have not been read, nearest last.
    unread: Vec<PartitionId>,
    /// Number of partitions that the next round reads.
    probes: usize,
    partitions_read: usize,
    partition_entries_max: usize,
    /// Number of entries read so far.
    pub entries_read: usize,
    /// An estimate of the number of entries in all partitions.
    pub entries_estimate: usize,
}

impl Search {
    /// Chooses the partitions to read. Their number grows with `effort`, whose default is 20.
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
        let ranked = directory.ranked(&query.0);
        let probes = first_probes(&ranked, effort) + marked.len();
        let mut unread: Vec<PartitionId> =
            ranked.into_iter().rev().map(|(_, id)| id).filter(|id| !marked.contains(id)).collect();
        unread.extend(marked);
        let partition_entries_max = directory.entries_max();
        Ok(Search {
            index,
            row_prefix: row_prefix(table),
            query,
            unread,
            probes,
            partitions_read: 0,
            partition_entries_max,
            entries_read: 0,
            entries_estimate: directory.partitions() as usize * partition_entries_max * 2 / 3,
        })
    }

    /// Returns whether every entry has been read.
    pub fn is_exhausted(&self) -> bool {
        self.unread.is_empty()
    }

    /// Reads the first partitions, or as many again as have been read. Passes the candidates of each page to `accept`.
    ///
    /// # Errors
    ///
    /// Fails if the entries cannot be read, or with the error of `accept`.
    pub async fn widen(
        &mut self,
        view: &ReadView,
        mut accept: impl FnMut(Vec<Candidate>) -> Result<()>,
    ) -> Result<()> {
        let mut partitions = self.unread.split_off(self.unread.len().saturating_sub(self.probes));
        partitions.sort_unstable();
        self.partitions_read += partitions.len();
        self.probes = self.partitions_read;
        let ranges = partitions.iter().map(|partition| self.index.keys.entries(*partition)).collect();
        let first_page = partitions.len() * self.partition_entries_max;
        let mut pages = view.scan_ranges(ranges, ScanOptions::default()).with_first_page(first_page);
        let mut sizes: HashMap<PartitionId, usize> = HashMap::new();
        while let Some(page) = pages.next_page().await? {
            let mut candidates = Vec::with_capacity(page.len());
            for pair in &page {
                let Some(entry) = decode_entry(pair)? else { continue };
                let (lower, upper) = entry.code.distance_bounds(&self.query.0);
                let row_key = [&self.row_prefix[..], entry.handle].concat().into();
                candidates.push(Candidate { row_key, lower, upper });
                *sizes.entry(entry.partition).or_default() += 1;
            }
            self.entries_read += candidates.len();
            accept(candidates)?;
        }
        for (partition, _) in sizes.into_iter().filter(|(_, size)| *size > self.partition_entries_max) {
            self.index.request_visit(partition);
        }
        Ok(())
    }
}
