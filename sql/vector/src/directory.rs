//! The directory of a vector index: the centroid of each partition.
//!
//! It is stored as a log that only grows. A record sets the centroid of an existing partition or of the next
//! new partition. A cached directory is therefore brought up to date by reading the end of the log.

use std::sync::Arc;

use rutile_expr::vector::kernel::squared_distance;

/// A partition is split once it has more entries than this, or than [`Directory::entries_max`] in a large
/// index.
const ENTRIES_MAX: usize = 256;
/// Number of nearest centroids with which the entries of a partition are always compared.
const NEIGHBORS_MIN: usize = 24;
/// An entry is also compared with every centroid whose squared distance from the entry's own centroid is
/// within this multiple of the entry's. The triangle inequality gives 4, but in many dimensions the two
/// directions are almost orthogonal.
const NEIGHBOR_RADIUS: f32 = 1.5;

/// The number of a partition. Partitions are numbered from 1 and are never removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// The entries that belong to no partition yet.
    pub const UNASSIGNED: PartitionId = PartitionId(0);
}

/// A partition with the squared distance of its centroid from some point.
pub type Ranked = (f32, PartitionId);

/// The centroids of an index after a prefix of its log.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    centroids: Vec<Arc<[f32]>>,
    /// Number of records applied.
    records: u32,
}

impl Directory {
    /// Applies the next record of the log. Returns false if it skips a partition number.
    pub fn apply(&mut self, partition: PartitionId, centroid: Arc<[f32]>) -> bool {
        match (partition.0 as usize).checked_sub(1) {
            Some(position) if position < self.centroids.len() => self.centroids[position] = centroid,
            Some(position) if position == self.centroids.len() => self.centroids.push(centroid),
            _ => return false,
        }
        self.records += 1;
        true
    }

    /// Returns the number of records applied.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> u32 {
        self.centroids.len() as u32
    }

    /// Returns the size above which a partition is split. It grows with the index, so that comparing a vector
    /// with all centroids costs no more than reading a few partitions.
    pub fn entries_max(&self) -> usize {
        ENTRIES_MAX.max(self.centroids.len() / 4)
    }

    /// Returns the centroid of a partition. The unassigned entries have none.
    pub fn centroid(&self, partition: PartitionId) -> Option<&[f32]> {
        self.centroids.get((partition.0 as usize).checked_sub(1)?).map(|centroid| &**centroid)
    }

    fn distances(&self, point: &[f32]) -> impl Iterator<Item = Ranked> {
        self.centroids
            .iter()
            .zip(1..)
            .map(|(centroid, id)| (squared_distance(point, centroid), PartitionId(id)))
    }

    /// Returns the partition for a new entry, which is `UNASSIGNED` if there are none.
    pub fn nearest(&self, point: &[f32]) -> PartitionId {
        self.distances(point).min_by(|a, b| a.0.total_cmp(&b.0)).map_or(PartitionId::UNASSIGNED, |(_, id)| id)
    }

    /// Returns all partitions, nearest first.
    pub fn ranked(&self, point: &[f32]) -> Vec<Ranked> {
        let mut ranked: Vec<Ranked> = self.distances(point).collect();
        ranked.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
        ranked
    }

    /// Returns the partition in which each of the `points` that are now in `partition` belongs.
    pub fn reassign(&self, partition: PartitionId, points: &[Vec<f32>]) -> Vec<PartitionId> {
        let Some(own) = self.centroid(partition) else {
            return points.iter().map(|point| self.nearest(point)).collect();
        };
        let neighbors = self.ranked(own);
        let best = |point: &Vec<f32>| {
            let mut best = (squared_distance(point, own), partition);
            let within = neighbors.partition_point(|(distance, _)| *distance <= NEIGHBOR_RADIUS * best.0);
            for (_, id) in neighbors.iter().take(within.max(NEIGHBORS_MIN)) {
                let distance = squared_distance(point, &self.centroids[id.0 as usize - 1]);
                if distance < best.0 {
                    best = (distance, *id);
                }
            }
            best.1
        };
        points.iter().map(best).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_replace_or_append_centroids() {
        let mut directory = Directory::default();
        assert_eq!(directory.nearest(&[0.0]), PartitionId::UNASSIGNED);
        for (partition, centroid) in [(1, 0.0), (2, 10.0), (1, 20.0)] {
            assert!(directory.apply(PartitionId(partition), [centroid].into()));
        }
        assert!(!directory.apply(PartitionId(4), [0.0].into()));
        assert!(!directory.apply(PartitionId::UNASSIGNED, [0.0].into()));
        assert_eq!((directory.records(), directory.partitions()), (3, 2));
        // An entry that is equally far from two centroids stays where it is.
        let points = [vec![0.0], vec![15.0], vec![19.0]];
        assert_eq!(directory.reassign(PartitionId(2), &points), [2, 2, 1].map(PartitionId));
    }
}
