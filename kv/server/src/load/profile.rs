//! The distribution of a region's load over its keys, estimated from sampled requests.
//!
//! A key is offered for a split only if it divides the load in the same way in both halves of the window.
//! None is offered among the SQL layer's own records, inside a table with few accessed keys, or among keys
//! that are written in ascending order, where all further load would go to the last piece.

use std::time::Duration;

use bytes::Bytes;
use rutile_proto::key::{in_range, txn_pd_key};
use rutile_proto::metapb::Region;
use rutile_proto::pdpb::hot_spot::Pattern;
use rutile_proto::pdpb::{HotSpot, SplitCandidate};
use rutile_proto::{codec, reserved};

use crate::key_samples::{KEY_BYTES_MAX, KeyAccess, SampledRequest};

/// Lengths of `t` and a table id, of that and `_r`, and of that, `_i` and an index id.
const TABLE_PREFIX_BYTES: usize = 9;
const ROWS_PREFIX_BYTES: usize = 11;
const INDEX_PREFIX_BYTES: usize = 19;

/// The load of a written key, relative to one that is read.
const WRITTEN_KEY_LOAD: f64 = 4.0;
/// Number of samples below which they say too little.
const SAMPLES_MIN: usize = 48;
/// Requests per second below which a region is not split. A high load from so few requests comes from a bulk
/// operation.
const REQUEST_RATE_MIN: f64 = 50.0;
/// Number of distinct sampled keys below which a table is not divided.
const TABLE_KEYS_MIN: usize = 32;
/// Maximum difference between the shares of the load that precede a split key in the two halves of the
/// window.
const DRIFT_MAX: f64 = 0.15;
/// Number of equal parts of the load, for each of which the best split key is offered.
const PARTS: f64 = 64.0;
/// Distance up to which row ids may come from the ranges that several SQL servers have reserved at the same
/// time.
const RESERVED_IDS_SPAN_MAX: u64 = 1 << 20;
/// Load from which a table's rows or an index are reported. It is low, so that the reports also show a load
/// that is spread.
const HOT_SPOT_LOAD_MIN: f64 = 200.0;

/// One sampled key.
struct Access<'a> {
    key: &'a [u8],
    /// The load that it stands for.
    load: f64,
    is_write: bool,
    /// The position of its request in time.
    order: usize,
}

/// The samples of one region.
pub(super) struct Profile<'a> {
    /// In key order.
    accesses: Vec<Access<'a>>,
    /// The first key of each write request with its load, and the last key with the negated load, in key
    /// order.
    span_ends: Vec<(&'a [u8], f64)>,
    sampled_requests: usize,
    request_rate: f64,
}

impl<'a> Profile<'a> {
    /// Selects a region's part of the `requests` of one window. Returns `None` if there are too few, or if
    /// its bounds are not transactional keys.
    pub(super) fn of_region(
        region: &Region,
        requests: &'a [SampledRequest],
        window: Duration,
    ) -> Option<Self> {
        let decode = |bound: &[u8]| {
            if bound.is_empty() { Some(Vec::new()) } else { codec::decode_bytes_exact(bound).ok() }
        };
        let start = decode(&region.start_key[..])?;
        let end = decode(&region.end_key[..])?;
        let mut profile =
            Profile { accesses: Vec::new(), span_ends: Vec::new(), sampled_requests: 0, request_rate: 0.0 };
        for request in requests {
            if !request.keys.iter().all(|key| in_range(key, &start, &end)) {
                continue;
            }
            let is_write = request.access == KeyAccess::Write;
            let order = profile.sampled_requests;
            let rate = request.weight as f64 / window.as_secs_f64();
            let load = rate * request.keys_per_sample as f64 * if is_write { WRITTEN_KEY_LOAD } else { 1.0 };
            profile.accesses.extend(request.keys.iter().map(|key| Access {
                key: &key[..],
                load,
                is_write,
                order,
            }));
            if let Some((first, last)) = &request.span {
                let total = load * request.keys.len() as f64;
                profile.span_ends.extend([(&first[..], total), (&last[..], -total)]);
            }
            profile.sampled_requests += 1;
            profile.request_rate += rate;
        }
        profile.accesses.sort_by_key(|access| access.key);
        profile.span_ends.sort_by_key(|span_end| span_end.0);
        (profile.sampled_requests >= SAMPLES_MIN).then_some(profile)
    }

    /// Returns the keys at which the region could be split, in key order.
    pub(super) fn split_candidates(&self) -> Vec<SplitCandidate> {
        let mut candidates: Vec<SplitCandidate> = Vec::new();
        if self.request_rate < REQUEST_RATE_MIN {
            return candidates;
        }
        let half_of = |access: &Access<'_>| usize::from(access.order >= self.sampled_requests / 2);
        let mut totals = [0.0_f64; 2];
        let mut before = [0.0_f64; 2];
        for access in &self.accesses {
            totals[half_of(access)] += access.load;
        }
        let total = totals[0] + totals[1];
        let mut span_ends = self.span_ends.iter().peekable();
        let mut crossing_load = 0.0_f64;
        let mut passed = 0;
        for (index, is_between_tables) in self.boundaries() {
            for access in &self.accesses[passed..index] {
                before[half_of(access)] += access.load;
            }
            passed = index;
            let key = self.accesses[index].key;
            let key = if is_between_tables { table_prefix(key) } else { key };
            while let Some((_, load)) = span_ends.next_if(|span_end| span_end.0 < key) {
                crossing_load += *load;
            }
            if (before[0] / totals[0] - before[1] / totals[1]).abs() > DRIFT_MAX {
                continue;
            }
            candidates.push(SplitCandidate {
                key: txn_pd_key(key).into(),
                position: (before[0] + before[1]) / total,
                crossing: crossing_load.max(0.0) / total,
                is_between_tables,
            });
        }
        let part_of = |candidate: &SplitCandidate| (candidate.position * PARTS) as u32;
        let best = candidates.chunk_by(|a, b| part_of(a) == part_of(b)).filter_map(|part| {
            part.iter().min_by(|a, b| {
                b.is_between_tables.cmp(&a.is_between_tables).then(a.crossing.total_cmp(&b.crossing))
            })
        });
        best.cloned().collect()
    }

    /// Returns the indexes of the accesses before which a split is allowed, and whether each begins another
    /// table.
    fn boundaries(&self) -> Vec<(usize, bool)> {
        let mut boundaries = Vec::new();
        let mut index = 0;
        for table in self.accesses.chunk_by(|a, b| table_prefix(a.key) == table_prefix(b.key)) {
            let table_start = index;
            let is_table = !table_prefix(table[0].key).is_empty();
            let has_many_keys = table.chunk_by(|a, b| a.key == b.key).count() >= TABLE_KEYS_MIN;
            for range in table.chunk_by(|a, b| range_prefix(a.key) == range_prefix(b.key)) {
                let is_divisible = has_many_keys && !is_appended_to(range);
                for equal in range.chunk_by(|a, b| a.key == b.key) {
                    let is_between_tables = is_table && index == table_start;
                    let is_internal = !is_table && reserved::TXN_KEYS.contains(equal[0].key);
                    if index > 0 && !is_internal && (is_between_tables || is_divisible) {
                        boundaries.push((index, is_between_tables));
                    }
                    index += equal.len();
                }
            }
        }
        boundaries
    }

    /// Returns the tables' rows and indexes that have much load.
    pub(super) fn hot_spots(&self) -> Vec<HotSpot> {
        let mut spots = Vec::new();
        for range in self.accesses.chunk_by(|a, b| range_prefix(a.key) == range_prefix(b.key)) {
            let prefix = range_prefix(range[0].key);
            let load = load_of(range);
            if prefix.is_empty() || load < HOT_SPOT_LOAD_MIN {
                continue;
            }
            // The prefix itself is the start of a scan, and a truncated key may stand for many.
            let is_hot_key = |equal: &[Access<'_>]| {
                (prefix.len() + 1..KEY_BYTES_MAX).contains(&equal[0].key.len())
                    && load_of(equal) >= load / 2.0
            };
            let pattern = if range.chunk_by(|a, b| a.key == b.key).any(is_hot_key) {
                Pattern::OneKey
            } else if is_appended_to(range) {
                Pattern::Ascending
            } else {
                Pattern::Spread
            };
            spots.push(HotSpot {
                prefix: Bytes::copy_from_slice(prefix),
                pattern: pattern as i32,
                load: load as u64,
            });
        }
        spots
    }
}

fn load_of(accesses: &[Access<'_>]) -> f64 {
    accesses.iter().map(|access| access.load).sum()
}

/// Returns the prefix of the table that a key belongs to, which is empty for other keys.
fn table_prefix(key: &[u8]) -> &[u8] {
    key.get(..TABLE_PREFIX_BYTES).filter(|_| key.starts_with(reserved::TABLES)).unwrap_or_default()
}

/// Returns the prefix of the rows or the index that a key belongs to, which is empty for other keys.
fn range_prefix(key: &[u8]) -> &[u8] {
    let is_index = key.get(TABLE_PREFIX_BYTES..).is_some_and(|rest| rest.starts_with(b"_i"));
    let length = if is_index { INDEX_PREFIX_BYTES } else { ROWS_PREFIX_BYTES };
    key.get(..length).filter(|_| key.starts_with(reserved::TABLES)).unwrap_or_default()
}

/// Returns whether most of the load of some accesses, in key order, comes from writes whose keys ascend with
/// time.
fn is_appended_to(accesses: &[Access<'_>]) -> bool {
    let mut writes: Vec<&Access<'_>> = accesses.iter().filter(|access| access.is_write).collect();
    let write_load: f64 = writes.iter().map(|write| write.load).sum();
    if writes.len() < SAMPLES_MIN || write_load < load_of(accesses) / 2.0 {
        return false;
    }
    let row_id = |write: &Access<'_>| {
        let handle: [u8; 8] = write.key.get(ROWS_PREFIX_BYTES..)?.try_into().ok()?;
        Some(u64::from_be_bytes(handle))
    };
    let ids = row_id(writes[0]).zip(row_id(writes[writes.len() - 1]));
    let has_close_ids = ids.is_some_and(|(first, last)| first.abs_diff(last) <= RESERVED_IDS_SPAN_MAX);

    // Leaving out the middle third separates the others, although concurrent requests arrive out of order.
    writes.sort_by_key(|write| write.order);
    let third = writes.len() / 3;
    let early = &writes[..third];
    let late = &writes[writes.len() - third..];
    let highest = early.iter().map(|write| write.key).max().unwrap_or_default();
    if late.iter().filter(|write| write.key > highest).count() * 2 >= third {
        return true;
    }
    // If each server ascends in its own range of ids, early and late keys form a few runs instead of
    // alternating.
    let mut keys: Vec<(&[u8], bool)> = early.iter().map(|write| (write.key, false)).collect();
    keys.extend(late.iter().map(|write| (write.key, true)));
    keys.sort_unstable();
    let changes: Vec<_> = keys.windows(2).filter(|pair| pair[0].1 != pair[1].1).collect();
    has_close_ids && changes.len() * 8 <= third && changes.iter().all(|pair| pair[0].0 != pair[1].0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(id: u64) -> Vec<u8> {
        [&b"t"[..], &((1_u64 << 63) | id).to_be_bytes()[..]].concat()
    }

    fn row(table_id: u64, id: u64) -> Bytes {
        [&table(table_id)[..], &b"_r"[..], &id.to_be_bytes()[..]].concat().into()
    }

    /// Returns a number below 1009 that jumps about as `n` grows.
    fn scattered(n: u64) -> u64 {
        n * 389 % 1009
    }

    /// Analyzes 1200 write requests within one second. `keys` returns the ascending keys of each.
    fn analyze(keys: impl Fn(u64) -> Vec<Bytes>) -> (Vec<SplitCandidate>, Vec<Pattern>) {
        let request = |keys: Vec<Bytes>| SampledRequest {
            access: KeyAccess::Write,
            weight: 1,
            keys_per_sample: 1,
            span: Some((keys[0].clone(), keys[keys.len() - 1].clone())),
            keys,
        };
        let requests: Vec<SampledRequest> = (0..1200).map(keys).map(request).collect();
        let profile = Profile::of_region(&Region::default(), &requests, Duration::from_secs(1)).unwrap();
        (profile.split_candidates(), profile.hot_spots().iter().map(HotSpot::pattern).collect())
    }

    #[test]
    fn transactions_cross_the_boundaries_within_a_database() {
        // Tables 1 and 2 are written together, and so are 3 and 4.
        let (candidates, patterns) =
            analyze(|n| vec![row(1 + n % 2 * 2, scattered(n)), row(2 + n % 2 * 2, scattered(n))]);
        let percent = |share: f64| (share * 100.0).round() as u64;
        let between: Vec<(Vec<u8>, u64, u64)> = candidates
            .iter()
            .filter(|candidate| candidate.is_between_tables)
            .map(|found| (found.key.to_vec(), percent(found.position), percent(found.crossing)))
            .collect();
        let key = |id: u64| txn_pd_key(&table(id));
        assert_eq!(between, [(key(2), 25, 50), (key(3), 50, 0), (key(4), 75, 50)]);
        assert!((32..=64).contains(&candidates.len()), "{}", candidates.len());
        assert_eq!(patterns, [Pattern::Spread; 4]);
    }

    #[test]
    fn ascending_keys_are_not_divided() {
        assert_eq!(analyze(|n| vec![row(1, n)]), (vec![], vec![Pattern::Ascending]));
        let by_three_servers = analyze(|n| vec![row(1, n % 3 * 8192 + n / 3)]);
        assert_eq!(by_three_servers, (vec![], vec![Pattern::Ascending]));

        let (candidates, patterns) = analyze(|n| vec![row(1, ((n % 32) << 58) | n)]);
        assert!(candidates.len() >= 32, "ids with random high bits are spread");
        assert_eq!(patterns, [Pattern::Spread]);
    }

    #[test]
    fn useless_boundaries_are_not_offered() {
        assert_eq!(analyze(|n| vec![row(1, (n % 10).saturating_sub(7))]), (vec![], vec![Pattern::OneKey]));
        let catalog = analyze(|n| vec![Bytes::from(format!("m/s{}", scattered(n)))]);
        assert_eq!(catalog, (vec![], vec![]));
        let (candidates, _) = analyze(|n| vec![row(1 + n / 600, scattered(n))]);
        let is_marginal = |candidate: &SplitCandidate| !(0.1..0.9).contains(&candidate.position);
        assert!(candidates.iter().all(is_marginal), "one table is written after the other");
    }
}
