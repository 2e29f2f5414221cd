//! Adaptive probing: chooses the partitions that a search reads, from the distances that it has found so far.
//!
//! 1. The search starts with the partitions whose centroids are almost as near as the nearest one (Chen et
//!    al., "SPANN", NeurIPS 2021, section 3.2.3).
//! 2. The entries of any other partition lie beyond the plane halfway between its centroid and the nearest
//!    one. The partition is skipped if that plane cuts off little of the ball around the query that holds the
//!    results (Mohoney et al., "Quake", OSDI 2025).
//! 3. In many dimensions, few planes are that far away. The search therefore also stops at a multiple of the
//!    rank of the last partition that has contributed a result.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_expr::vector::kernel::squared_distance;

use super::directory::{Directory, PartitionId, Ranked};

/// The effort for which the following numbers hold. The numbers of partitions are proportional to the effort.
const DEFAULT_EFFORT: f32 = 20.0;
/// A search starts with the partitions whose centroids' squared distances are within this multiple of the
/// least.
const FIRST_RADIUS: f32 = 1.5;
/// The least and the greatest number of partitions that a search starts with. After a split, some entries
/// remain in neighboring partitions for a while.
const FIRST_PARTITIONS: (usize, usize) = (4, 50);
/// A partition is skipped if its plane is farther from the query than this fraction of the results' radius.
/// At 1, no result is lost.
const PLANE_FRACTION: f32 = 0.6;
/// A search considers this many times as many partitions as there are up to the last partition with a result.
const REACH_FACTOR: usize = 3;
/// The least and the greatest number of partitions that a search considers, unless it is widened.
const REACH_PARTITIONS: (usize, usize) = (13, 80);

/// A partition to read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Probe {
    pub partition: PartitionId,
    /// Number of centroids that are nearer to the query, or 0 for a marked partition.
    pub rank: usize,
}

/// The partitions that one search has yet to read.
pub struct Probes {
    directory: Arc<Directory>,
    ranked: Vec<Ranked>,
    /// The effort as a multiple of the default.
    scale: f32,
    /// The partitions that have not been chosen, nearest first.
    remaining: Vec<Probe>,
    /// The partitions that have been chosen, but not read.
    chosen: Vec<Probe>,
}

impl Probes {
    /// Chooses the `marked` partitions and the nearest partitions.
    pub(super) fn new(
        directory: Arc<Directory>,
        marked: &BTreeSet<PartitionId>,
        query: &[f32],
        effort: usize,
    ) -> Probes {
        let ranked = directory.ranked(query);
        let nearest = ranked.first().map_or(0.0, |(distance, _)| *distance);
        let within = ranked.partition_point(|(distance, _)| *distance <= FIRST_RADIUS * nearest);
        let all = ranked.iter().enumerate().map(|(rank, &(_, partition))| Probe { partition, rank });
        let remaining = all.filter(|probe| !marked.contains(&probe.partition)).collect();
        let chosen = marked.iter().map(|&partition| Probe { partition, rank: 0 }).collect();
        let mut probes =
            Probes { directory, ranked, scale: effort as f32 / DEFAULT_EFFORT, remaining, chosen };
        probes.choose_nearest(probes.clamp(within, FIRST_PARTITIONS));
        probes
    }

    /// Returns whether every partition has been chosen.
    pub fn is_exhausted(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Chooses the partitions that are likely to have entries within `radius` of the query, and returns
    /// whether there are any. `rank_max` is the highest rank of the partitions in which such entries were
    /// found.
    pub fn extend(&mut self, radius: f32, rank_max: usize) -> bool {
        let reach = self.clamp(REACH_FACTOR * (rank_max + 1), REACH_PARTITIONS);
        let end = self.remaining.partition_point(|probe| probe.rank < reach);
        let plane_max = radius * (PLANE_FRACTION * self.scale.sqrt()).min(1.0);
        let directory = &self.directory;
        let ranked = &self.ranked;
        let is_beyond_plane = |probe: &Probe| {
            let [(near, a), (far, b)] = [ranked[0], ranked[probe.rank]];
            let centroids = directory.centroid(a).zip(directory.centroid(b));
            centroids.is_some_and(|(a, b)| far - near > 2.0 * squared_distance(a, b).sqrt() * plane_max)
        };
        self.chosen.extend(self.remaining.extract_if(..end, |probe| !is_beyond_plane(probe)));
        !self.chosen.is_empty()
    }

    /// Doubles the number of partitions that the search reads.
    pub fn widen(&mut self) {
        self.choose_nearest((self.ranked.len() - self.remaining.len()).max(1));
    }

    /// Removes and returns the partitions to read next.
    pub(super) fn take(&mut self) -> Vec<Probe> {
        std::mem::take(&mut self.chosen)
    }

    fn choose_nearest(&mut self, count: usize) {
        self.chosen.extend(self.remaining.drain(..count.min(self.remaining.len())));
    }

    /// Clamps a number of partitions to bounds that are given for the default effort.
    fn clamp(&self, partitions: usize, (least, greatest): (usize, usize)) -> usize {
        let scaled = |bound: usize| (bound as f32 * self.scale).ceil() as usize;
        partitions.clamp(scaled(least), scaled(greatest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the probes for the query 0 in partitions 1 to 100, whose centroids are 10 times their numbers.
    fn probes(marked: &[u32]) -> Probes {
        let mut directory = Directory::default();
        for id in 1..=100 {
            assert!(directory.apply(PartitionId(id), [id as f32 * 10.0].into()));
        }
        Probes::new(Arc::new(directory), &marked.iter().copied().map(PartitionId).collect(), &[0.0], 20)
    }

    fn take(probes: &mut Probes) -> Vec<u32> {
        probes.take().iter().map(|probe| probe.partition.0).collect()
    }

    #[test]
    fn partitions_beyond_the_results_are_skipped() {
        let mut probes = probes(&[]);
        assert_eq!(take(&mut probes), [1, 2, 3, 4]);
        // The planes of partitions 5, 6 and 7 are at 30, 35 and 40.
        assert!(!probes.extend(45.0, 3));
        assert!(probes.extend(60.0, 3));
        assert_eq!(take(&mut probes), [5, 6]);
    }

    #[test]
    fn the_reach_follows_the_last_result() {
        let mut probes = probes(&[]);
        for (rank_max, last) in [(0, 13), (9, 30), (29, 80)] {
            assert!(probes.extend(f32::INFINITY, rank_max));
            assert_eq!(take(&mut probes).last(), Some(&last));
        }
        assert!(!probes.extend(f32::INFINITY, 79));
    }

    #[test]
    fn widening_reads_each_partition_once() {
        let mut probes = probes(&[0, 2, 70]);
        let mut read = take(&mut probes);
        assert_eq!(read, [0, 2, 70, 1, 3, 4, 5]);
        while !probes.is_exhausted() {
            probes.widen();
            read.extend(take(&mut probes));
        }
        read.sort_unstable();
        assert_eq!(read, (0..=100).collect::<Vec<_>>());
    }
}
