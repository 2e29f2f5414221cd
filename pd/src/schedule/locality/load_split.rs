//! The choice of keys for a split by load, among the candidates that the region's leader has offered.

use bytes::Bytes;
use rutile_proto::pdpb::{RegionLoad, SplitCandidate};

/// Maximum number of pieces per split.
const PIECES_MAX: u64 = 16;
/// Least average load of the pieces. It is twice that of a hot region, so that they are not merged again.
const PIECE_LOAD_MIN: u64 = 400;
/// Largest share of the region's load that one piece may be expected to have.
const PIECE_SHARE_MAX: f64 = 0.75;
/// Largest share of the writes that may cross a key, if every store has a replica of the region.
const CROSSING_WRITES_MAX: f64 = 0.2;
/// Share of the whole load below which crossing writes are ignored.
const CROSSING_LOAD_MIN: f64 = 0.01;

/// Returns the keys that split a region into up to `pieces` of similar load, or `None` if no split is worth
/// its cost.
///
/// If the region `is_on_all_stores`, each of them already applies all its writes and serves reads. A split
/// then spreads only the leader's own work, which is less than what crossing writes add on every replica.
pub(super) fn split_keys(load: &RegionLoad, pieces: u64, is_on_all_stores: bool) -> Option<Vec<Bytes>> {
    let write_share = 1.0 - load.reads as f64 / load.leader_load().max(1) as f64;
    let crossing_max = CROSSING_LOAD_MIN.max(write_share * CROSSING_WRITES_MAX);
    let is_allowed = |candidate: &&SplitCandidate| !is_on_all_stores || candidate.crossing <= crossing_max;
    let candidates: Vec<SplitCandidate> = load.split_candidates.iter().filter(is_allowed).cloned().collect();
    let pieces = pieces.min(PIECES_MAX).min(load.leader_load() / PIECE_LOAD_MIN);
    let chosen = (2..=pieces).rev().map(|pieces| choose(&candidates, pieces)).find(|chosen| helps(chosen))?;
    Some(chosen.into_iter().map(|candidate| candidate.key.clone()).collect())
}

/// Returns the best candidate within half a piece of each ideal position, where there is one.
fn choose(candidates: &[SplitCandidate], pieces: u64) -> Vec<&SplitCandidate> {
    let mut chosen = Vec::new();
    for ideal in 1..pieces {
        let offset = |candidate: &SplitCandidate| candidate.position * pieces as f64 - ideal as f64;
        let cost = |candidate: &SplitCandidate| -> f64 {
            // Fewer transactions cross a key near either end of the region, whatever they access.
            let crossing = candidate.crossing / (2.0 * candidate.position * (1.0 - candidate.position));
            // A table's rows and indexes are also read together, which `crossing` does not show.
            crossing + offset(candidate).abs() + if candidate.is_between_tables { 0.0 } else { 1.0 }
        };
        let near = candidates.iter().filter(|candidate| (-0.5..0.5).contains(&offset(candidate)));
        chosen.extend(near.min_by(|a, b| cost(a).total_cmp(&cost(b))));
    }
    chosen
}

/// Returns whether the largest piece has clearly less load than the whole. A transaction that crosses a
/// boundary loses one-phase commit, and costs about twice as much.
fn helps(chosen: &[&SplitCandidate]) -> bool {
    let mut start = 0.0_f64;
    let mut largest = 0.0_f64;
    let mut crossing = 0.0_f64;
    for candidate in chosen {
        largest = largest.max(candidate.position - start);
        crossing = crossing.max(candidate.crossing);
        start = candidate.position;
    }
    largest.max(1.0 - start) * (1.0 + crossing) <= PIECE_SHARE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers keys at the given percentages of the load, and returns the chosen ones.
    fn split(
        positions: impl Iterator<Item = u8>,
        tables: &[u8],
        crossing: impl Fn(u8) -> f64,
        pieces: u64,
    ) -> Vec<u8> {
        let candidate = |percent: u8| SplitCandidate {
            key: vec![percent].into(),
            position: f64::from(percent) / 100.0,
            crossing: crossing(percent),
            is_between_tables: tables.contains(&percent),
        };
        let split_candidates = positions.map(candidate).collect();
        let load = RegionLoad { reads: 10_000, split_candidates, ..RegionLoad::default() };
        split_keys(&load, pieces, false).unwrap_or_default().iter().map(|key| key[0]).collect()
    }

    #[test]
    fn databases_are_preferred_to_tables_and_tables_to_rows() {
        assert_eq!(split(1..100, &[], |_| 0.0, 4), [25, 50, 75]);
        assert_eq!(split(1..100, &[35], |_| 0.0, 2), [35]);
        assert_eq!(split(1..100, &[35, 50], |percent| if percent == 35 { 0.0 } else { 0.3 }, 2), [35]);
    }

    #[test]
    fn tables_that_are_written_in_any_combination_are_divided_evenly() {
        let tables = [17, 33, 50, 67, 83];
        let crossing = |percent: u8| 3.0 * f64::from(percent) * f64::from(100 - percent) / 10_000.0;
        assert_eq!(split(1..100, &tables, crossing, 3), [33, 67]);
        assert_eq!(split(1..100, &tables, crossing, 6), tables);
    }

    #[test]
    fn region_on_all_stores_is_split_only_where_few_writes_cross() {
        let splits = |reads: u64, crossing: f64, is_on_all_stores: bool| {
            let candidate = SplitCandidate { position: 0.5, crossing, ..SplitCandidate::default() };
            let split_candidates = vec![candidate];
            let load = RegionLoad { reads, writes: 1_000, split_candidates, ..RegionLoad::default() };
            split_keys(&load, 2, is_on_all_stores).is_some()
        };
        assert!(splits(0, 0.4, false) && !splits(0, 0.4, true));
        assert!(splits(0, 0.1, true) && !splits(20_000, 0.1, true));
        assert!(splits(1_000_000, 0.003, true));
    }

    #[test]
    fn region_is_not_split_in_vain() {
        assert!(split((1..10).chain(90..100), &[], |_| 0.0, 6).is_empty(), "one hot key");
        let into_index = |percent: u8| f64::from(percent) / 50.0;
        assert!(split(1..50, &[], into_index, 6).is_empty(), "ascending rows with an index");
    }
}
